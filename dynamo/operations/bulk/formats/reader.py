"""Opens a data file and chooses its parser from the content."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from typing import IO

from dynamo.operations.bulk.formats.column_types import MixedColumn, infer_types
from dynamo.operations.bulk.formats.csv_rows import DELIMITERS, CsvTable
from dynamo.operations.bulk.formats.json_rows import (
    SCAN_OUTPUT,
    JsonDocument,
    is_redis_object,
    is_truncated,
    line_rows,
)
from dynamo.operations.bulk.formats.rows import DataFileError, ReadOptions, Row
from dynamo.operations.bulk.formats.source import TextSource
from dynamo.operations.bulk.formats.wrappers import Wrapper, find_wrapper

SAMPLE_LINES = 20
_COMPRESSED = r"(\.(gz|bz2|xz|zst))?"
_STARTS_AS_JSON = re.compile(r'\{\s*(["}]|$)|\[\s*([{\["\]]|$)')
_IN_CELL = rf"[^{DELIMITERS}\r\n]"
_QUOTED_CELL = rf'(?<!{_IN_CELL}) *"(?>(?:[^"]+|"")*)(?:" *(?!{_IN_CELL})|\Z)'  # or its start
_CSV_RECORD = re.compile(rf'(?:{_QUOTED_CELL}|[^\r\n" ]+|[^\r\n])+')


class Records:
    """The records of an open file, to be iterated once. Raises DataFileError.

    `format` is jsonl, json, csv or tsv. `table` describes the header of the last two.
    """

    def __init__(self, stream: IO[bytes], options: ReadOptions, name: str = "") -> None:
        source = self._source = TextSource(stream, options.encoding)
        self._bytes = os.path.getsize(name) if os.path.isfile(name) else 0
        redis = options.key in ((), ("key",)) and is_redis_object(source.head)
        self.format = options.format or ("json" if redis else _detect(source.head, name, options))
        if options.records:
            self.format = "json"
        self._may_be_wrapped = not (redis or options.records or SCAN_OUTPUT.match(source.head))
        self.is_empty = not source.head.strip()
        self.table: CsvTable | None = None
        self.mixed_columns: list[MixedColumn] = []  # among those with the type "auto"
        self._rows: Iterable[Row]
        with self._decoding():
            if self.format == "jsonl":
                self._rows = line_rows(source, options.record_size_max)
            elif self.format == "json":
                self._rows = JsonDocument(source, options.record_size_max, redis, options.records)
            else:
                self._rows = self.table = CsvTable(source, options)
                self.format = "tsv" if self.table.delimiter == "\t" else "csv"

    def __iter__(self) -> Iterator[Row]:
        with self._decoding():
            yield from self._rows

    @property
    def share(self) -> float | None:
        """The fraction of the file that has been read, or None for a pipe."""
        return self._source.position / self._bytes if self._bytes else None

    @property
    def has_more_pages(self) -> bool:
        """Whether the file, once it is read, ends with an unfinished DynamoDB scan."""
        return isinstance(self._rows, JsonDocument) and self._rows.has_more_pages

    def wrapper(self) -> Wrapper | None:
        """Describe the array of records inside the file's first JSON object, if it has one."""
        return find_wrapper(self._source.head) if self._may_be_wrapped and not self.table else None

    @contextmanager
    def _decoding(self) -> Iterator[None]:
        """Report errors of multi-byte encodings, whose invalid bytes cannot all be escaped."""
        try:
            yield
        except UnicodeError as error:
            raise DataFileError(
                f"the file is truncated or is not {self._source.encoding.upper()} ({error}): "
                "check --encoding, or save it as UTF-8"
            ) from None


@contextmanager
def open_records(
    file: str | os.PathLike[str],
    options: ReadOptions | None = None,
    on_examined: Callable[[int], object] = lambda count: None,
) -> Iterator[Records]:
    """Open a file, or stdin for "-". Raises OSError and DataFileError.

    If a column has the type "auto", this reads the whole file first, and calls `on_examined` with
    the number of each record.
    """
    options, name = options or ReadOptions(), "" if file == "-" else os.fspath(file)
    with ExitStack() as stack:
        stream = stack.enter_context(open(name, "rb")) if name else sys.stdin.buffer
        if "auto" not in options.types.values():
            yield Records(stream, options, name)
            return
        if not stream.seekable():
            pipe, stream = stream, stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(pipe, stream)
            stream.seek(0)
        start, examined = stream.tell(), Records(stream, options, name)
        names = examined.table.auto_columns if examined.table else []
        types, mixed = infer_types(_readable_rows(examined, on_examined) if names else (), names)
        stream.seek(start)
        records = Records(stream, options, name)
        if records.table:
            records.table.set_types(types)
        records.mixed_columns = mixed
        yield records


def _readable_rows(records: Records, on_row: Callable[[int], object]) -> Iterator[Row]:
    with suppress(DataFileError):  # it is raised when the file is read again
        for count, row in enumerate(records, 1):
            on_row(count)
            yield row


def _detect(head: str, name: str, options: ReadOptions) -> str:
    """Return the format. JSON Lines is recognised even if its first lines are invalid."""
    head = head.strip()
    records = re.finditer(r"[^\r\n]+" if _STARTS_AS_JSON.match(head) else _CSV_RECORD, head)
    lines = [record[0].strip() for record in islice(records, SAMPLE_LINES)] or [""]
    first, end = lines[0], _json_end(head)
    if head and _is_table(lines, end, name, options):
        return "csv"
    objects = any(line.startswith("{") and _json_end(line) == len(line) for line in lines)
    if SCAN_OUTPUT.match(head):
        return "json"
    if re.match(r"\[\s*(\{|$)", head) or (first.startswith("[") and end >= len(first)):
        return "jsonl" if objects and end == len(first) else "json"
    if first.startswith("{"):
        indented = first == "{" and len(lines) > 1 and not lines[1].startswith("{")
        # A value that is longer than `head` has no end there. Two lines could also be JSON Lines
        # whose first line is cut off.
        is_long = len(lines) > 1 and is_truncated(head) and (len(lines) > 2 or find_wrapper(head))
        return "json" if indented or is_long or end > len(first) else "jsonl"
    if not head or objects or re.search(rf"\.(nd)?jsonl?{_COMPRESSED}$", name, re.IGNORECASE):
        return "jsonl"
    return "csv"


def _is_table(lines: list[str], json_end: int, name: str, options: ReadOptions) -> bool:
    """Whether a file's name, options or header show that it is CSV, whatever its cells contain."""
    is_named = re.search(rf"\.[ct]sv{_COMPRESSED}$", name, re.IGNORECASE)
    declared = bool(options.columns or options.escapes or is_named)
    if _STARTS_AS_JSON.match(lines[0]):
        return declared and 0 < json_end < len(lines[0]) and lines[0][json_end] in DELIMITERS
    separator = f"[{re.escape(options.delimiter or DELIMITERS)}]"
    rows = (re.split(separator, line) for line in lines if not _STARTS_AS_JSON.match(line))
    names = ({cell.strip(' "').casefold() for cell in row} for row in rows)
    keys = {key.casefold() for key in options.key}
    return declared or any(keys and keys <= each for each in names)


def _json_end(text: str) -> int:
    """Return the length of the JSON value with which `text` begins, or 0."""
    try:
        return json.JSONDecoder().raw_decode(text)[1]
    except ValueError, RecursionError:
        return 0
