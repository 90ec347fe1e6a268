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
from typing import NamedTuple

from dynamo.datafiles import advice, cells
from dynamo.datafiles.rows import DataFileError, ReadOptions, Row, find_field, stop_at, too_long
from dynamo.datafiles.source import TextSource, has_invalid_bytes
from dynamo.textfile import BOM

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
    reader = csv.reader(
        lines,
        delimiter=delimiter,
        quoting=csv.QUOTE_NONE if options.no_quotes else csv.QUOTE_MINIMAL,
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
        delimiters = declared[1] if declared else "\t" if options.format == "tsv" else DELIMITERS
        first = options.header_line or (2 if declared else 1)
        layout = max(
            (_layout(source.head, d, first, options) for d in options.delimiter or delimiters),
            key=lambda each: each.score,
        )
        self.delimiter, self.header_line, self.titled = layout.delimiter, layout.line, layout.titled
        self._line, self._size = 1, 0  # of the record being read
        self._record_lines: list[str] = []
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
        try:
            for _, row in rows:
                if _width(row):
                    yield row
                self._size = 0
                self._record_lines.clear()
        except csv.Error as error:
            raise DataFileError(
                f"line {self._line:,}: unbalanced quotes in a CSV cell ({error}). {_USE_NO_QUOTES}"
            ) from None

    def __iter__(self) -> Iterator[Row]:
        for row in map(self._row, self._rows):
            is_doubtful = len(self._record_lines) > 1 and self._has_enclosed_rows()
            yield self._with_quote_warning(row) if is_doubtful else row

    def _with_quote_warning(self, row: Row) -> Row:
        last = row.line + len(self._record_lines) - 1
        label = "quotes that enclose whole rows"
        fix = f"lines {row.line:,} to {last:,} were read as one record. {_USE_NO_QUOTES}"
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
                return Row(line, None, 0, "more cells than columns", fix)
            if len(row) < _width(self._header):
                if len(row) == 1:
                    return Row(line, None, 0, "a row without delimiters", f"found {row[0][:40]!r}")
                warning = "fewer cells than columns, so the rest are empty"
            row += [""] * (len(names) - len(row))
        if _TOTAL.fullmatch(row[0]):
            warning = "a row that looks like a total, read as a record"
        text = dict(zip(names, row, strict=False))
        for name in self._unnamed:
            if not text[name].strip():
                del text[name]
        typed, fix = {}, ""
        decimal_comma, is_certain = self._options.decimal_comma, self._is_mark_certain
        for name, kind in self._types.items():
            try:
                typed[name] = cells.convert(text[name], kind, decimal_comma, is_certain)
            except ValueError as error:
                return Row(line, None, 0, f"column {name!r} is not of type {kind}", str(error))
            is_text = kind == "auto" and typed[name] is text[name]
            cell = text[name].strip()
            if is_text and (about := advice.about_number(cell, decimal_comma, not is_certain)):
                warning = f"a number with separators stays text in column {name!r}"
                fix = f"found {cell!r}: {about}"
        return Row(line, text | typed if typed else text, self._size, "", warning, text, fix)
