"""Finds the rows of one partition that match a scan, with bounded work.

A scan of one bucket seeks to the leaves that have its rows (see `bucket_summary`). It reads the
partition in order instead while there is no summary, or if that is cheaper: the bucket has a good
share of the rows, and the rows that such pages skip have been small.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from msgspec import Struct

from dynamo.core.base import groups
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.storage_keys import POSITION_BYTES
from dynamo.core.base.store import Row, Store
from dynamo.core.rows.bucket_summary import BucketSummary, KeyRange, bucket_prefixes

PAGE_BYTES = 1 << 20  # of rows examined
RESPONSE_BYTES = 256 << 10  # of keys
SAMPLE_ROWS = 16
SKIPS_PER_ROW = 8  # this many keys can be skipped for the cost of listing one
SKIPPED_BYTES = 4 << 20  # the expected size of the rows skipped per page, which RocksDB reads
SEEK_ROWS = 16  # a seek costs as much as skipping this many small rows
SEEK_BYTES = 4 << 10  # or this many bytes
FEW_ROWS = 4  # seeking to this many is always cheap enough


class Plan(Struct, gc=False):
    """How to find the matching rows of a partition in one space."""

    seeks: list[KeyRange] | None  # None to read in order
    rows: int | None  # an upper bound on the scanned bucket's rows, if one is known
    searched: int = 0  # the entries of the summary that were searched


NO_ROWS = Plan([], 0)


class Selection(Struct, gc=False):
    """The matching rows of one space. `upto` is the last key examined, or b"" at the end."""

    rows: list[Row]
    upto: bytes
    cost: int  # in matching rows
    size: int  # the bytes examined
    saved: int = 0  # by not seeking, in bytes; negative if rows of other buckets outweigh that


class RowSearch:
    """Chooses between seeking and reading in order, and reads the rows."""

    def __init__(self, store: Store, read_ahead: ReadAhead) -> None:
        self._store = store
        self._read_ahead = read_ahead
        self._skip_budget = 0  # bytes of other buckets that may be read; see `Selection.saved`

    def plan(self, summary: BucketSummary | None, start: bytes, match: bytes, limit: int) -> Plan:
        """Plan a search from the storage key `start` on. It reads no rows."""
        if summary is None or not summary.is_complete or match[:1] == b"\0":
            return Plan(None, None)  # a group is a single range already
        is_all = groups.covers_all_buckets(match)
        rows, searched = (summary.total_rows, 0) if is_all else summary.search(match)
        if rows == 0:
            return NO_ROWS
        if rows is None or rows >= (total_rows := summary.total_rows):
            return Plan(None, rows)
        if rows > FEW_ROWS and rows * SEEK_ROWS >= total_rows and self._skip_budget >= 0:
            return Plan(None, rows)
        return Plan(list(islice(summary.ranges(match, start), limit)), rows, 2 * searched)

    def find(self, space: int, span: KeyRange, match: bytes, limit: int, plan: Plan) -> Selection:
        """Return up to `limit` matching rows."""
        if plan.seeks is not None:
            selection = self._seek_rows(space, plan.seeks, span[1], match, limit)
            saved = selection.cost * SEEK_BYTES
        else:
            selection = self._select(space, *span, match, limit)
            had_choice = plan.rows is not None and not groups.covers_all_buckets(match)
            saved = selection.saved if had_choice else 0
        self._skip_budget = min(self._skip_budget + saved, PAGE_BYTES)
        return selection

    def _seek_rows(
        self, space: int, ranges: Iterable[KeyRange], end: bytes, match: bytes, limit: int
    ) -> Selection:
        """Read the ranges below `end`. An empty one counts toward `limit` like a row."""
        rows: list[Row] = []
        examined = size = key_bytes = 0
        for low, high in ranges:
            if low >= end:
                break
            before = examined
            for row in self._store.scan(space, low, min(high, end), limit - examined):
                examined += 1
                size += len(row[1])
                if groups.matches(row[0][POSITION_BYTES:], match):
                    rows.append(row)
                    key_bytes += len(row[0])
                if examined == limit or size >= PAGE_BYTES or key_bytes >= RESPONSE_BYTES:
                    return Selection(rows, row[0], examined, size)
            examined += examined == before
            if examined == limit:  # `high` itself is no match
                return Selection(rows, high if high < end else b"", examined, size)
        return Selection(rows, b"", examined, size)

    def _select(self, space: int, start: bytes, end: bytes, match: bytes, limit: int) -> Selection:
        """Return up to `limit` matching rows. A sample decides whether to search by key alone."""
        if not match or limit <= SAMPLE_ROWS:
            return self._read_rows(space, start, end, match, limit)
        sample = self._read_rows(space, start, end, match, SAMPLE_ROWS)
        if not sample.upto or sample.size >= PAGE_BYTES:
            return sample
        is_sparse = len(sample.rows) * SKIPS_PER_ROW <= SAMPLE_ROWS
        are_small = sample.size * SKIPS_PER_ROW * limit <= SAMPLE_ROWS * SKIPPED_BYTES
        read = self._search_keys if is_sparse and are_small else self._read_rows
        if self._read_ahead.has_requests:  # a search would go beyond the rows that are loaded
            read = self._read_rows
        rest = read(space, sample.upto + b"\0", end, match, limit - SAMPLE_ROWS)
        cost, size = sample.cost + rest.cost, sample.size + rest.size
        return Selection(sample.rows + rest.rows, rest.upto, cost, size, sample.saved + rest.saved)

    def _read_rows(
        self, space: int, start: bytes, end: bytes, match: bytes, limit: int
    ) -> Selection:
        rows: list[Row] = []
        examined = size = key_bytes = other_rows = other_bytes = 0
        upto, bucket = b"", bucket_prefixes(match)
        for row in self._store.scan(space, start, end, limit):
            examined += 1
            size += len(row[1])
            if not match or groups.matches(row[0][POSITION_BYTES:], match):
                rows.append(row)
                key_bytes += len(row[0])
            elif not row[0].startswith(bucket, POSITION_BYTES):
                other_rows += 1
                other_bytes += len(row[1])
            if examined == limit or size >= PAGE_BYTES or key_bytes >= RESPONSE_BYTES:
                upto = row[0]
                break
        saved = (examined - other_rows) * SEEK_BYTES - other_bytes
        return Selection(rows, upto, examined, size, saved)

    def _search_keys(
        self, space: int, start: bytes, end: bytes, match: bytes, limit: int
    ) -> Selection:
        keys = self._store.keys(space, start, end, limit * SKIPS_PER_ROW)
        upto = keys[-1] if len(keys) == limit * SKIPS_PER_ROW else b""
        prefixes = groups.prefixes_of_matches(match)
        rows: list[Row] = []
        size = 0
        for key in [key for key in keys if key.startswith(prefixes, POSITION_BYTES)]:
            if groups.matches(key[POSITION_BYTES:], match) and (row := self._store.get(space, key)):
                rows.append((key, row))
                size += len(key) + len(row)
                if len(rows) == limit or size >= RESPONSE_BYTES:
                    upto = key
                    break
        return Selection(rows, upto, len(rows) + len(keys) // SKIPS_PER_ROW, size)
