"""Lists one page of a group's keys from this node's store, for `ranges`.

A page skips the ranges that are known to hold only tombstones, and records those that it finds (see
`deleted_spans`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import chain, groupby
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import CORRUPT, HINTS, OBJECTS
from dynamo.core.coordinator.row_search import PAGE_BYTES, RESPONSE_BYTES
from dynamo.core.coordinator.scanning import ROWS_MAX, VALUE_BYTES, Scanning
from dynamo.core.rows.coverage import KeyRange
from dynamo.core.rows.deleted_spans import has_only_tombstones
from dynamo.core.rows.replica import Replica
from dynamo.core.values.records import CHECKSUM_BYTES

# Once a step has examined STEP_ROWS, its further pages are short, so that gets are not held up.
STEP_ROWS = 4 * ROWS_MAX
SHORT_ROWS = 32
GAP_ROWS = 3  # each further gap of a page counts as this many rows, one for each seek
RUN_ROWS_MIN = 32  # consecutive tombstones that make a span; fewer can only extend one
UNCHECKED_SPANS = 4  # a page forgets its further spans if they are empty

Row = tuple[bytes, int, bytes]  # storage key, space, record


class KeyPage(NamedTuple):
    """Sort keys in the requested order, complete up to and including `upto`, or b"" at the end."""

    keys: list[bytes]
    upto: bytes
    largest: int = 0  # the size of the largest listed row
    # For each key, its record or only the checksum of that; b"" if the key needs a get in any case.
    records: Sequence[bytes] = ()


class TombstoneRuns:
    """Collects the runs of tombstones and spans that one page passes, in either direction."""

    def __init__(self) -> None:
        self.long_runs: list[KeyRange] = []  # those that have ended, and are worth a span
        self._start = self._end = b""
        self._rows = 0

    def extend(self, start: bytes, end: bytes, rows: int) -> None:
        """Add a range without values to the current run."""
        if self._rows:
            start, end = min(start, self._start), max(end, self._end)
        self._start, self._end = start, end
        self._rows += rows

    def end_run(self) -> None:
        if self._rows >= RUN_ROWS_MIN:
            self.long_runs.append((self._start, self._end))
        self._rows = 0


class GroupPages:
    """Reads pages of up to ROWS_MAX rows, including the tombstones that are not in a span."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._stats = context.stats
        self._replica = context.component(Replica)
        self._scanning = context.component(Scanning)
        self._step = self._step_rows = 0

    def gaps(self, head: bytes, span: m.Span) -> list[KeyRange]:
        """Return the ranges that a listing has to read, in its order (see `DeletedSpans.gaps`)."""
        gaps = self._replica.deleted_spans.gaps(head + span.low, head + span.high)
        return gaps[::-1] if span.reverse else gaps

    def read(self, head: bytes, span: m.Span, value_bytes: int) -> KeyPage:
        """List the keys that may have a value. `head` is the storage key of the group prefix.

        Unless `value_bytes` is 0, the page has the small records, and ends at this size of those.
        """
        if self._step != self._replica.turn.step:
            self._step, self._step_rows = self._replica.turn.step, 0
        rows_max = ROWS_MAX if self._step_rows < STEP_ROWS else SHORT_ROWS
        runs = TombstoneRuns()
        span = replace(span, limit=min(span.limit, rows_max))
        page = self._list(head, span, value_bytes, rows_max, runs)
        runs.end_run()
        if not self._replica.has_damage:  # which this page may have found
            for start, end in runs.long_runs:
                self._replica.deleted_spans.add(start, end)
        return page

    def _list(
        self, head: bytes, span: m.Span, value_bytes: int, rows_max: int, runs: TombstoneRuns
    ) -> KeyPage:
        """Read the gaps until the page is full or has cost `rows_max`, and report to `runs`."""
        keys: list[bytes] = []
        records: list[bytes] = []
        size = listed = carried = largest = 0
        rows_end = self._step_rows + rows_max
        gaps = self.gaps(head, span)
        for index, gap in enumerate(gaps):
            if index:
                previous = gaps[index - 1]
                skipped = (gap[1], previous[0]) if span.reverse else (previous[1], gap[0])
                self._skip(skipped, index, runs)
                if gap[0] < gap[1] and previous[0] < previous[1]:
                    self._step_rows += GAP_ROWS
                    if self._step_rows >= rows_end:
                        upto = previous[0] if span.reverse else previous[1]
                        return KeyPage(keys, upto[len(head) :], largest, records)
            for storage_key, rows in self._keys(gap, span):
                self._step_rows += 1
                key, before, has_value = storage_key[len(head) :], size, False
                for _, space, record in rows:
                    size += len(record)
                    if space != CORRUPT and not has_value:
                        has_value = self._scanning.has_live_value(storage_key, space, record)
                # A quarantined row is unknown rather than absent, so its key is listed.
                if has_value or storage_key in self._replica.missing:
                    runs.end_run()
                    keys.append(key)
                    listed += len(key)
                    largest = max(largest, size - before)
                    if not has_value or len(rows) > 1 or space != OBJECTS:
                        records.append(b"")
                    elif value_bytes > 0 and len(record) <= VALUE_BYTES:
                        records.append(record)
                        carried += len(key) + len(record)
                    else:
                        records.append(record[:CHECKSUM_BYTES])
                elif all(has_only_tombstones(space, storage_key, x) for _, space, x in rows):
                    runs.extend(storage_key, storage_key + b"\0", 1)
                else:
                    runs.end_run()
                is_large = size >= PAGE_BYTES or listed >= RESPONSE_BYTES or carried > value_bytes
                if is_large or self._step_rows >= rows_end or len(keys) >= span.limit:
                    return KeyPage(keys, key, largest, records)
        return KeyPage(keys, b"", largest, records)

    def _skip(self, skipped: KeyRange, number: int, runs: TombstoneRuns) -> None:
        """Pass a page's span with this number, counted from 1."""
        self._stats["spans_skipped"] += 1
        if number <= UNCHECKED_SPANS or self._store.keys(OBJECTS, *skipped, 1):
            runs.extend(*skipped, RUN_ROWS_MIN)
        else:  # its keys were purged or written again, so it only costs seeks
            self._replica.deleted_spans.forget(skipped[0])

    def _keys(self, gap: KeyRange, span: m.Span) -> Iterator[tuple[bytes, list[Row]]]:
        """Return the storage keys in a gap, each with its rows in all spaces."""
        if gap[0] >= gap[1]:
            return iter(())
        objects = self._rows(OBJECTS, gap, span)
        spaces = (HINTS, CORRUPT) if self._replica.missing else (HINTS,)
        others = merge(*[self._rows(space, gap, span) for space in spaces], reverse=span.reverse)
        if (first := next(others, None)) is None:  # as usual, and much faster
            return ((row[0], [row]) for row in objects)
        rows = merge(objects, chain([first], others), reverse=span.reverse)
        return ((storage_key, list(same)) for storage_key, same in groupby(rows, itemgetter(0)))

    def _rows(self, space: int, gap: KeyRange, span: m.Span) -> Iterator[Row]:
        """Yield a space's rows. The first read is small, because it usually fills the page."""
        scan = self._store.scan_reverse if span.reverse else self._store.scan
        (low, high), first = gap, span.limit + 1
        for storage_key, record in scan(space, low, high, first):
            yield storage_key, space, record
            first -= 1
        if not first:
            low, high = (low, storage_key) if span.reverse else (storage_key + b"\0", high)
            for storage_key, record in scan(space, low, high):
                yield storage_key, space, record


def merged(pages: list[KeyPage], span: m.Span) -> KeyPage:
    """Combine replicas' pages as far as all of them reach: beyond that, there is no quorum."""
    ends = sorted([page.upto for page in pages if page.upto], reverse=span.reverse)
    keys = sorted({key for page in pages for key in page.keys}, reverse=span.reverse)
    upto = ends[0] if ends else b""
    if upto:
        keys = [key for key in keys if (key >= upto if span.reverse else key <= upto)]
    return KeyPage(keys, upto, max(page.largest for page in pages))


def agreed_records(pages: list[KeyPage]) -> dict[bytes, bytes]:
    """Return the keys that all pages list with the same checksum, each with its longest record."""
    first, *others = sorted(pages, key=lambda page: -sum(map(len, page.records)))
    agreed = {key: record for key, record in zip(first.keys, first.records, strict=False) if record}
    for page in others:
        agreed = {
            key: agreed[key]
            for key, record in zip(page.keys, page.records, strict=False)
            if key in agreed and record[:CHECKSUM_BYTES] == agreed[key][:CHECKSUM_BYTES]
        }
    return agreed
