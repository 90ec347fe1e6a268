"""Turns the rows of a file into the items that an import stores, and counts what is wrong."""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import msgspec

from dynamo.operations.bulk.formats import Row
from dynamo.operations.bulk.mapping import RecordMapper
from dynamo.operations.bulk.records import BadLine, Record, key_label

LINES_LISTED = 5  # line numbers reported per reason
REASONS_MAX = 50  # reasons can contain field names, of which a file may have any number
KEYS_BUFFERED = 1000
DUPLICATE = "duplicate key"


class RecordPosition(NamedTuple):
    """The position of a record. A JSON array may have all its records on one line."""

    line: int
    record: int


class ImportItem(msgspec.Struct, frozen=True, gc=False):
    """A record to store. `ttl_ms` counts from the time of the write."""

    position: RecordPosition
    record: Record
    size: int
    ttl_ms: int = 0


class RecordProblems:
    """Skipped records or warnings by reason: their count, first lines and first explanation."""

    def __init__(self) -> None:
        self.reasons: dict[str, list[int]] = {}
        self.counts: Counter[str] = Counter()
        self.examples: dict[str, tuple[int, str]] = {}  # record number and advice

    def add(self, reason: str, line: int, record: int = 0, advice: str = "") -> None:
        if reason not in self.counts and len(self.counts) >= REASONS_MAX and reason != DUPLICATE:
            reason, advice = "other", reason
        self.counts[reason] += 1
        lines = self.reasons.setdefault(reason, [])
        if len(lines) < LINES_LISTED:
            lines.append(line)
            self.examples.setdefault(reason, (record, advice))

    def as_json(self) -> dict[str, Any]:
        return {
            reason: {"count": self.counts[reason], "lines": lines}
            for reason, lines in self.reasons.items()
        }


class ItemReader:
    """Reads items from `start` onwards. `read` counts the records, including invalid ones."""

    def __init__(
        self,
        mapper: RecordMapper,
        start: RecordPosition,
        scratch: sqlite3.Connection,
        skips: RecordProblems,
        warnings: RecordProblems,
    ) -> None:
        self._mapper = mapper
        self._start = self._position = start
        self._scratch = scratch
        self._keys: list[tuple[bytes, int, int]] = []
        self._skips = skips
        self._warnings = warnings
        self.read = 0
        scratch.execute("CREATE TABLE seen (key BLOB, line INTEGER, record INTEGER)")

    def items(self, rows: Iterable[Row]) -> Iterator[ImportItem]:
        mapper, start = self._mapper, self._start
        for number, row in enumerate(rows, 1):
            position = self._position = RecordPosition(row.line, number)
            if not mapper.dialect and type(row.value) is dict:
                mapper.start(row.value, self._warn)
            if row.line < start.line or number < start.record or not mapper.selects(row.value):
                continue
            self.read += 1
            try:
                if row.problem:
                    raise BadLine(row.problem, row.warning)
                record, ttl_ms = mapper.map(row.value, self._warn, row.source)
            except BadLine as error:
                self._skips.add(error.reason, *position, error.advice)
                continue
            if row.warning:
                self._warn(row.warning, row.advice)
            self._keys.append((record.full[:4096], row.line, number))
            if len(self._keys) >= KEYS_BUFFERED:
                self._flush()
            yield ImportItem(position, record, row.size, ttl_ms)

    def find_duplicates(self) -> None:
        """Report each record that repeats an earlier key."""
        self._flush()
        for key, line, record, first in self._scratch.execute(
            """
            SELECT key, line, record, first_line FROM (
                SELECT *, min(record) OVER same AS first, min(line) OVER same AS first_line
                FROM seen WHERE key IN (SELECT key FROM seen GROUP BY key HAVING count(*) > 1)
                WINDOW same AS (PARTITION BY key)
            ) WHERE record > first ORDER BY record
            """
        ):
            advice = f"{key_label(key)} is also on line {first:,}; records are applied in order"
            self._warnings.add(DUPLICATE, line, record, advice)

    def _flush(self) -> None:
        keys, self._keys = self._keys, []
        self._scratch.executemany("INSERT INTO seen VALUES (?, ?, ?)", keys)

    def _warn(self, reason: str, advice: str) -> None:
        self._warnings.add(reason, *self._position, advice)
