"""Counts the rows whose siblings make a read raise `ConflictError`.

A partition's Merkle tree carries one entry for each such row, in a sorted array:

    32 bits of the hash of the bucket's name | the second in which expiry ends the conflict

An entry follows from its row alone, so a write replaces it without a lookup. Bucket properties and
the time change without a write, and are applied when the entries are counted. The entries are
saved, rebuilt and verified with their tree (see `tree_rebuild`).

Cost: 8 bytes per conflict. A write that neither creates nor replaces siblings does no work here.
"""

from __future__ import annotations

import re
import struct
from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable

import mmh3

from dynamo.core.base import groups
from dynamo.core.base.messages import Malformed
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.values import crdt, dvv
from dynamo.core.values.records import CHECKSUM_BYTES

TIME_BITS = 32
NEVER_S = (1 << TIME_BITS) - 1
CRDT_TYPE_BYTES = 3  # the start of a CRDT payload: its tag, an array header and its type
# Matches an encoded clock of one entry with a counter below 128 and one value.
_ONE_VALUE = re.compile(rb"\x91\x93\xc4\x0c.{12}[\x01-\x7f]\x91", re.DOTALL).match


def conflict_end_s(values: list[dvv.Value], superseded: Iterable[bytes] = ()) -> int:
    """The Unix time at which expiry ends the values' conflict, or NEVER_S, or 0 if there is none.

    As for a reader, each of these is one value: CRDT states of one type, plain puts of the same
    bytes, and the dots of one put.
    """
    if len(values) < 2:
        return 0
    if not superseded and _differ_permanently(values[0], values[1]):  # as nearly all siblings do
        return NEVER_S
    ends: dict[tuple[int, bytes], int] = {}
    by_put: dict[bytes, tuple[int, bytes]] = {}
    permanent: set[tuple[int, bytes]] = set()
    for put_id, flags, _, expires_ms, payload in dvv.not_superseded(values, superseded):
        if flags & dvv.TOMBSTONE:
            continue
        if payload[:1] == crdt.CRDT_TAG:
            same = dvv.CRDT, payload[:CRDT_TYPE_BYTES]
        else:
            same = (dvv.PLAIN, payload) if flags & dvv.PLAIN else (0, put_id)
            same = by_put.setdefault(put_id, same)
        end_s = min((expires_ms + 999) // 1000, NEVER_S) if expires_ms else NEVER_S
        ends[same] = max(ends.get(same, 0), end_s)
        if end_s == NEVER_S:
            permanent.add(same)
            if len(permanent) > 1:
                return NEVER_S  # no further value can change the result
    return sorted(ends.values())[-2] if len(ends) > 1 else 0


def _differ_permanently(one: dvv.Value, other: dvv.Value) -> bool:
    """Whether the first two values of a row conflict forever, whichever others follow."""
    for _, flags, _, expires_ms, payload in (one, other):
        if flags & dvv.TOMBSTONE or expires_ms or payload[:1] == crdt.CRDT_TAG:
            return False
    return one[dvv.PUT_ID] != other[dvv.PUT_ID] and one[dvv.PAYLOAD] != other[dvv.PAYLOAD]


def bucket_tag(bucket: bytes) -> int:
    """The part of an entry that identifies a bucket."""
    return mmh3.mmh3_32_uintdigest(bucket) << TIME_BITS


def conflict_entry(storage_key: bytes, clock: dvv.Clock, superseded: Iterable[bytes] = ()) -> int:
    """The entry of a row, or 0 if it has no conflict."""
    end_s = conflict_end_s(dvv.values_of(clock), superseded)
    return end_s and bucket_tag(groups.split(full_key_of(storage_key)).bucket) + end_s


def entry_of_record(storage_key: bytes, record: bytes, superseded: Iterable[bytes] = ()) -> int:
    """The entry of a stored row. A corrupt row has its tree rebuilt once it is found."""
    if _ONE_VALUE(record, CHECKSUM_BYTES):  # nearly every row; decoding slows a rebuild by 25%
        return 0
    try:
        return conflict_entry(storage_key, dvv.decode(record[CHECKSUM_BYTES:]), superseded)
    except Malformed:
        return 0


def is_counted(entry: int, wall_s: int, ignored_tags: frozenset[int]) -> bool:
    """Whether `ConflictCounts.count` includes this entry."""
    return entry & NEVER_S > wall_s and entry & ~NEVER_S not in ignored_tags


class ConflictCounts:
    """The conflicts of one partition."""

    __slots__ = ("_count", "_entries", "_ignored_tags", "_valid_s")

    def __init__(self, packed: bytes = b"") -> None:
        self._entries = array("Q", struct.unpack(f"<{len(packed) // 8}Q", packed))
        # The last result of `count`, and the times and ignored buckets for which it holds.
        self._count = 0
        self._valid_s = range(0)
        self._ignored_tags: frozenset[int] = frozenset()

    def replace(self, old: int, new: int) -> None:
        """Replace the entry of a row. Either may be 0, for none."""
        entries, self._valid_s = self._entries, range(0)
        at = bisect_right(entries, old) - 1
        if at >= 0 and entries[at] == old:
            del entries[at]
        if new:
            insort(entries, new)

    def count(self, wall_s: int, ignored_tags: frozenset[int]) -> int:
        """Count the conflicts at this time, with two binary searches for each bucket."""
        if wall_s in self._valid_s and ignored_tags == self._ignored_tags:
            return self._count
        entries, count, start, until_s = self._entries, 0, 0, NEVER_S
        while start < len(entries):
            tag = entries[start] & ~NEVER_S
            end = bisect_right(entries, tag + NEVER_S, start)
            first = bisect_left(entries, tag + wall_s + 1, start, end)
            if first < end and tag not in ignored_tags:
                count += end - first
                until_s = min(until_s, entries[first] - tag)
            start = end
        self._count, self._valid_s, self._ignored_tags = count, range(wall_s, until_s), ignored_tags
        return count

    def pack(self) -> bytes:
        return struct.pack(f"<{len(self._entries)}Q", *self._entries)
