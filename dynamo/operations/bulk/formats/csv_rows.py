"""CSV and TSV: detection of the delimiter and header, and rows as dicts."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from statistics import median_low
from typing import Any, NamedTuple

from dynamo.operations.bulk.formats import advice, cells, escapes
from dynamo.operations.bulk.formats.rows import (
    DataFileError,
    ReadOptions,
    Row,
    find_field,
    stop_at,
    too_long,
)
from dynamo.operations.bulk.formats.source import TextSource, has_invalid_bytes
from dynamo.osutil.textfile import BOM

DELIMITERS = ",\t;|"
SAMPLE_ROWS = 100
_DECLARED = re.compile(r'"?sep=(.)"?[\r\n]', re.IGNORECASE)  # Excel's optional first line
_TOTAL = re.compile(r"\s*(grand |sub)?totals?:?\s*", re.IGNORECASE)
_USE_NO_QUOTES = "If quotes are ordinary characters in this file, use --no-quotes"


class _Layout(NamedTuple):
    score: tuple[bool, bool, float, int]  # the highest is the most plausible
    delimiter: str
    line: int  # of the header
    spaced: bool  # whether a space follows every delimiter
    titled: bool  # whether there is text above the header
    sample: Sequence[list[str]] = ()  # the first rows


def _width(row: list[str]) -> int:
    """Count the cells up to the last one that is not blank."""
    width = len(row)
    while width and not row[width - 1].strip():
        width -= 1
    return width


def _parse(
    lines: Iterable[str], delimiter: str, options: ReadOptions, spaced: bool, strict: bool
) -> Iterator[tuple[int, list[str]]]:
    """Yield each row with the number of lines that precede it."""
    style = options.escapes
    no_quotes = options.no_quotes or style == escapes.POSTGRES
    if style == escapes.DSBULK and no_quotes:
        style = None  # it escapes only inside quotes
    reader = csv.reader(
        escapes.for_csv_reader(lines, style, delimiter) if style else lines,
        delimiter=delimiter,
        escapechar=None if style in (None, escapes.DSBULK) else "\\",
        quoting=csv.QUOTE_NONE if no_quotes else csv.QUOTE_MINIMAL,
        skipinitialspace=spaced,
        strict=strict,
    )
    before = 0
    for row in reader:
        yield before, row
        before = reader.line_num


def _layout(head: str, delimiter: str, first: int, options: ReadOptions) -> _Layout:
    """Find the header at or after line `first`, assuming this delimiter."""
    lines = islice(io.StringIO(head, newline=""), first - 1, None)
    sample: list[tuple[int, list[str]]] = []
    with suppress(csv.Error):
        parsed = _parse(lines, delimiter, options, spaced=False, strict=False)
        sample.extend(islice((each for each in parsed if _width(each[1])), SAMPLE_ROWS))
    if not sample:
        return _Layout((False, False, 0, 0), delimiter, first, False, False)
    rows = [row for _, row in sample]
    wanted = {name.strip().casefold() for name in options.key}
    places = range(1 if options.header_line or options.columns else len(rows))
    keyed = [at for at in places if wanted <= {cell.strip(' "').casefold() for cell in rows[at]}]
    # A title is narrower than the rows below it. The last row alone proves nothing.
    widths = [_width(row) for row in rows]
    candidates = keyed or places
    wide = (
        at for at in candidates if rows[at + 1 :] and widths[at] >= median_low(widths[at + 1 :])
    )
    at = next(wide, candidates[0])
    header = options.columns or rows[at]
    regular = sum(len(row) == len(header) for row in rows[at:]) / len(rows)
    spaced = len(header) > 1 and all(cell.startswith(" ") for cell in header[1:])
    score = (bool(keyed), len(header) > 1, regular, len(header))
    return _Layout(score, delimiter, first + sample[at][0], spaced, at > 0, rows[at:])


class CsvTable:
    """A delimited file. The constructor reads up to the header and raises DataFileError."""

    def __init__(self, source: TextSource, options: ReadOptions) -> None:
        self._source = source
        self._options = options
        # The csv module has one limit for the whole process. `_lines` enforces ours.
        csv.field_size_limit(max(csv.field_size_limit(), options.record_size_max + 2))
        declared = _DECLARED.match(source.head)
        is_tsv = options.format == "tsv" or options.escapes == escapes.POSTGRES
        delimiters = declared[1] if declared else "\t" if is_tsv else DELIMITERS
        if options.escapes and "\\" in (options.delimiter or delimiters):
            raise DataFileError("with --escapes, the delimiter cannot be a backslash")
        first = options.header_line or (2 if declared else 1)
        layout = max(
            (_layout(source.head, d, first, options) for d in options.delimiter or delimiters),
            key=lambda each: each.score,
        )
        self.delimiter, self.header_line, self.titled = layout.delimiter, layout.line, layout.titled
        self._line, self._size = 1, 0  # of the record being read
        self._record_lines: list[str] = []
        self.escape_style = options.escapes
        self._detector = escapes.EscapeDetector(self.delimiter)
        self._rows = self._read(layout)
        self._header = list(options.columns) or next(self._rows, [])
        names = [name.strip() for name in self._header]
        if options.lowercase_header:
            names = [name.lower() for name in names]
        self.columns = [name for name in names if name]
        self._names = [name or f"column {at}" for at, name in enumerate(names, 1)]
        self._unnamed = [name for name, given in zip(self._names, names, strict=True) if not given]
        if repeated := [name for name, count in Counter(self._names).items() if count > 1]:
            raise DataFileError(
                f"line {self.header_line:,}: the header has more than one column named "
                f"{repeated[0][:40]!r}. Rename one, or use --header-line or --columns"
            )
        self._types = self._column_types()
        self._is_mark_certain = any(
            name in self._types and advice.proves_decimal_mark(cell.strip(), options.decimal_comma)
            for row in layout.sample
            for name, cell in zip(self._names, row, strict=False)
        )

    @property
    def escaped_cell(self) -> tuple[int, str] | None:
        """The line and text of a cell that seems to need other `escapes`, once it is read."""
        return self._detector.example

    @property
    def auto_columns(self) -> list[str]:
        """The columns in which each cell gets its own type, until `set_types` is called."""
        return [name for name, kind in self._types.items() if kind == "auto"]

    def set_types(self, types: dict[str, str]) -> None:
        self._types |= types

    def _column_types(self) -> dict[str, str]:
        asked = dict(self._options.types)
        others = asked.pop("*", "text")
        keys = [find_field(self.columns, name) or "_id" for name in self._options.key]
        types = {name: others for name in self.columns if others != "auto" or name not in keys}
        for wanted, kind in asked.items():
            if (name := find_field(self.columns, wanted)) is None:
                available = ", ".join(self.columns)[:300]
                raise DataFileError(f"--types names {wanted!r}, but the columns are: {available}")
            types[name] = kind
        return {name: kind for name, kind in types.items() if kind != "text"}

    def _lines(self) -> Iterator[str]:
        limit, line = self._options.record_size_max, 0
        while text := self._source.text.readline(limit + 2):
            line += 1
            if not self._size:
                self._line = line
                text = text.lstrip(BOM)
            if self._size + len(text.rstrip("\r\n")) > limit:
                raise stop_at(too_long(self._line, limit))
            if line >= self.header_line and text != "\x1a":
                if has_invalid_bytes(text):
                    raise stop_at(self._source.misencoded(line))
                self._size += len(text)
                self._record_lines.append(text)
                yield text

    def _read(self, layout: _Layout) -> Iterator[list[str]]:
        rows = _parse(self._lines(), layout.delimiter, self._options, layout.spaced, strict=True)
        has_ended = False
        try:
            for _, row in rows:
                if self._options.escapes and row == [escapes.END_OF_COPY]:
                    has_ended = True
                elif has_ended and row and row[0].startswith("COPY "):
                    raise DataFileError(
                        f"line {self._line:,}: another table of a PostgreSQL dump begins here. "
                        "Export each table to a file of its own, with COPY ... TO"
                    )
                elif _width(row):
                    yield row
                self._size = 0
                self._record_lines.clear()
        except csv.Error as error:
            fix = f"{escapes.ADVICE}. " * self._may_have_escaped_quote() + _USE_NO_QUOTES
            if self._options.escapes:
                fix = "Check that --escapes names the program that last saved the file"
            raise DataFileError(
                f"line {self._line:,}: unbalanced quotes in a CSV cell ({error}). {fix}"
            ) from None

    def _may_have_escaped_quote(self) -> bool:
        """Whether an escape could explain why the current record was misread."""
        return not self._options.escapes and any('\\"' in line for line in self._record_lines)

    def __iter__(self) -> Iterator[Row]:
        for row in map(self._row, self._rows):
            is_doubtful = len(self._record_lines) > 1 and self._has_enclosed_rows()
            yield self._with_quote_warning(row) if is_doubtful else row

    def _with_quote_warning(self, row: Row) -> Row:
        option = escapes.ADVICE if self._may_have_escaped_quote() else _USE_NO_QUOTES
        last = row.line + len(self._record_lines) - 1
        label = "quotes that enclose whole rows"
        fix = f"lines {row.line:,} to {last:,} were read as one record. {option}"
        if row.problem:
            return row._replace(problem=label, warning=fix)
        return row._replace(warning=label, advice=fix)

    def _has_enclosed_rows(self) -> bool:
        """Whether most lines of this record would be whole rows without quoting."""
        counts = [line.count(self.delimiter) for line in self._record_lines[1:] if line.strip()]
        whole = [count for count in counts if count == len(self._names) - 1]
        # One comma proves nothing, because the second line of an address has one.
        return sum(whole) >= (1 if self.delimiter == "\t" else 2) and 2 * len(whole) > len(counts)

    def _row(self, row: list[str]) -> Row:
        line, names, warning = self._line, self._names, ""
        if row == self._header:
            return Row(line, None, 0, "a repeated header")
        if len(row) != len(names):
            if _width(row) > len(names):
                fix = f"quote cells that contain {self.delimiter!r}, or use --delimiter"
                fix += f". {escapes.ADVICE}" * self._may_have_escaped_quote()
                return Row(line, None, 0, "more cells than columns", fix)
            if len(row) < _width(self._header):
                if len(row) == 1:
                    return Row(line, None, 0, "a row without delimiters", f"found {row[0][:40]!r}")
                warning = "fewer cells than columns, so the rest are empty"
            row += [""] * (len(names) - len(row))
        if _TOTAL.fullmatch(row[0]):
            warning = "a row that looks like a total, read as a record"
        text: dict[str, Any] = dict(zip(names, row, strict=False))
        for name in self._unnamed:
            if not text[name].strip():
                del text[name]
        fix = ""
        if "\\" in (record := "".join(self._record_lines)):
            escaped = self._unescaped(text, record)
            if escaped.problem:
                return escaped
            text, warning, fix = escaped.value, escaped.warning or warning, escaped.advice
        return self._typed(text, warning, fix)

    def _unescaped(self, text: dict[str, str], record: str) -> Row:
        """Decode the escapes of a row, or look for signs of them if no style was named."""
        style, warning, fix = self._options.escapes, "", ""
        decoded: dict[str, str | None] = dict(text)
        for name, cell in text.items():
            if "\\" not in cell:
                continue
            if not style:
                if cell != escapes.NULL or self._types.get(name) in (
                    None,
                    "auto",
                    cells.INFERRED_TEXT,
                ):
                    self._detector.add(self._line, cell, record)
                continue
            if style == escapes.CQLSH:
                self._detector.add_cqlsh(self._line, cell, record)
            check = f"found {cell[:60]}: check that --escapes names the program that wrote the file"
            check += ", or try --escapes backslash" * (style != escapes.BACKSLASH)
            try:
                decoded[name] = escapes.unescape(cell, style, self.delimiter)
            except ValueError:
                return Row(
                    self._line, None, 0, f"an escape that is invalid with --escapes {style}", check
                )
            if escapes.is_doubtful(cell, style, record):
                warning, fix = f"backslashes that are unusual with --escapes {style}", check
        return Row(self._line, decoded, 0, warning=warning, advice=fix)

    def _typed(self, text: dict[str, Any], warning: str, fix: str) -> Row:
        """Convert the cells of a row to the types of their columns."""
        line, typed = self._line, {}
        decimal_comma, is_certain = self._options.decimal_comma, self._is_mark_certain
        for name, kind in self._types.items():
            if text[name] is None:
                continue
            try:
                typed[name] = cells.convert(text[name], kind, decimal_comma, is_certain)
            except ValueError as error:
                return Row(line, None, 0, f"column {name!r} is not of type {kind}", str(error))
            is_text = kind in ("auto", cells.INFERRED_TEXT) and typed[name] is text[name]
            cell = text[name].strip()
            if is_text and (about := advice.about_number(cell, decimal_comma, not is_certain)):
                warning = f"a number with separators stays text in column {name!r}"
                fix = f"found {cell!r}: {about}"
        return Row(line, text | typed if typed else text, self._size, "", warning, text, fix)
