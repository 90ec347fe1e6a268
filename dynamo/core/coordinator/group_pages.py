"""Lists one page of a group's keys from this node's store, for `ranges`."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import CORRUPT, HINTS, OBJECTS
from dynamo.core.coordinator.scanning import PAGE_BYTES, RESPONSE_BYTES, ROWS_MAX, Scanning
from dynamo.core.rows.replica import Replica

# Once a step has examined STEP_ROWS, its further pages are short, so that gets are not held up.
STEP_ROWS = 4 * ROWS_MAX
SHORT_ROWS = 32

Row = tuple[bytes, int, bytes]  # storage key, space, record


class KeyPage(NamedTuple):
    """Sort keys in the requested order. `upto` is the last one examined, or b"" at the end."""

    keys: list[bytes]
    upto: bytes
    largest: int = 0  # the size of the largest listed row


class GroupPages:
    """Reads pages of up to ROWS_MAX rows, including the tombstones that it skips."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._replica = context.component(Replica)
        self._scanning = context.component(Scanning)
        self._step = self._step_rows = 0

    def read(self, head: bytes, span: m.Span) -> KeyPage:
        """List the keys that may have a value. `head` is the storage key of the group prefix."""
        if self._step != self._replica.turn.step:
            self._step, self._step_rows = self._replica.turn.step, 0
        rows_max = ROWS_MAX if self._step_rows < STEP_ROWS else SHORT_ROWS
        span = replace(span, limit=min(span.limit, rows_max))
        # A quarantined row is unknown rather than absent, so its key is listed.
        spaces = (OBJECTS, HINTS, CORRUPT) if self._replica.missing else (OBJECTS, HINTS)
        rows = merge(*[self._rows(space, head, span) for space in spaces], reverse=span.reverse)
        keys: list[bytes] = []
        size = listed = largest = 0
        for examined, (storage_key, same) in enumerate(groupby(rows, key=itemgetter(0)), 1):
            self._step_rows += 1
            key, live, before = storage_key[len(head) :], False, size
            for _, space, record in same:
                size += len(record)
                live = live or (
                    space != CORRUPT and self._scanning.has_live_value(storage_key, space, record)
                )
            if live or storage_key in self._replica.missing:
                keys.append(key)
                listed += len(key)
                largest = max(largest, size - before)
            costly = examined >= rows_max or size >= PAGE_BYTES or listed >= RESPONSE_BYTES
            if costly or len(keys) >= span.limit:
                return KeyPage(keys, key, largest)
        return KeyPage(keys, b"", largest)

    def _rows(self, space: int, head: bytes, span: m.Span) -> Iterator[Row]:
        """Yield a space's rows. The first read is small, because it usually fills the page."""
        scan = self._store.scan_reverse if span.reverse else self._store.scan
        low, high, first = head + span.low, head + span.high, span.limit + 1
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
