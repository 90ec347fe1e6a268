"""Remembers ranges of storage keys that hold only tombstones, so that range reads can skip them.

A group that is used as a queue begins with the tombstones of its finished entries. None is purged
while a member is down, and each range read would examine all of them. `group_pages` records the
runs of tombstones that it reads as *spans*, and later reads only the *gaps* between the spans.

Invariant
  Y11 No row or hint in a span has a value. Every write removes its key from the spans, and a
      tombstone cannot become visible in any other way. An expired value can, if the clock goes
      back, so it counts only once it has been released.

Deleting a row cannot add a value, so purges and dropped partitions leave the spans as they are. A
lost or corrupt row clears them. They are in memory only, so they end with the process, as after a
failed commit or before a restore. Forgetting a span costs time, and changes no result.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import pairwise

from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.base.store import Store
from dynamo.core.rows.coverage import KeyRange
from dynamo.core.rows.quarantine import has_live_value
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint, intact

SPANS_MAX = 1_024  # each has two storage keys


class DeletedSpans:
    """A bounded set of ranges, start <= key < end. None is empty, and no two touch."""

    def __init__(self) -> None:
        self._edges: list[bytes] = []  # in order: start, end, start, end and so on

    def __len__(self) -> int:
        return len(self._edges) // 2

    def add(self, start: bytes, end: bytes) -> None:
        """Record a range that was just seen to hold no value, and join it to its neighbours."""
        first, last = bisect_left(self._edges, start), bisect_right(self._edges, end)
        new_start = [] if first % 2 else [start]
        new_end = [] if last % 2 else [end]
        self._edges[first:last] = new_start + new_end
        self._evict(first // 2)

    def on_write(self, storage_key: bytes) -> None:
        """Remove a key from its span."""
        at = bisect_right(self._edges, storage_key)
        if at % 2:
            start, end = self._edges[at - 1 : at + 1]
            following = storage_key + b"\0"
            before = [start, storage_key] if start < storage_key else []
            after = [following, end] if following < end else []
            self._edges[at - 1 : at + 1] = before + after
            self._evict(at // 2)

    def _evict(self, used: int) -> None:
        """If there are too many spans, forget the one that is furthest from the index `used`."""
        if len(self) > SPANS_MAX:
            furthest = (used + len(self) // 2) % len(self)
            del self._edges[2 * furthest : 2 * furthest + 2]

    def forget(self, storage_key: bytes) -> None:
        """Forget the span that covers a key, if any."""
        at = bisect_right(self._edges, storage_key)
        if at % 2:
            del self._edges[at - 1 : at + 1]

    def clear(self) -> None:
        """Forget all spans."""
        self._edges.clear()

    def gaps(self, start: bytes, end: bytes) -> list[KeyRange]:
        """Return the parts of a range that no span covers, in order.

        Exactly one whole span lies between any two of them. If a span covers or touches a bound of
        the range, the result therefore has an empty gap on the outer side of that span.
        """
        if start >= end:
            return []
        edges = self._edges
        first, last = bisect_left(edges, start), bisect_right(edges, end)
        lower = [edges[first - 1]] * 2 if first % 2 else [start]
        upper = [edges[last]] * 2 if last % 2 else [end]
        points = lower + edges[first:last] + upper
        return list(zip(points[::2], points[1::2], strict=True))

    def check(self, store: Store) -> None:
        """Assert that the spans are bounded and have no value. Reads all their rows."""
        assert len(self) <= SPANS_MAX, "B1: the spans are bounded"
        assert all(low < high for low, high in pairwise(self._edges)), "the spans are in order"
        for start, end in zip(self._edges[::2], self._edges[1::2], strict=True):
            for space in (OBJECTS, HINTS):
                for storage_key, record in store.scan(space, start, end):
                    assert has_only_tombstones(space, storage_key, record), (
                        "Y11: no row or hint in a span has a value"
                    )


def has_only_tombstones(space: int, storage_key: bytes, record: bytes) -> bool:
    """Return whether a record is an intact row or hint without a value, even an expired one."""
    if space not in (OBJECTS, HINTS) or not intact(storage_key, record):
        return False
    body = record[CHECKSUM_BYTES:]
    return not has_live_value(dvv.decode(body if space == OBJECTS else decode_hint(body).obj))
