"""Records which Merkle leaves of a partition have rows of which bucket.

Rows are stored in the order of their hashes, so a bucket is spread over the whole store. Within a
leaf, however, its plain keys are one range, and its groups are another. With the leaves known, a
scan seeks to these ranges and reads no other rows.

    tag      20 bits of the hash of a bucket's name; its groups have a tag of their own
    entry    tag | leaf, one per row
    shard    the entries that share their first 6 bits; unsorted, which keeps puts cheap
    table    a row count per leaf, which replaces the entries of a tag once it is smaller

A summary may name too many leaves, because tags collide, or because a count has reached COUNT_MAX
and is no longer decremented. That costs a seek which finds nothing.

Invariant
  M4  A complete summary names the leaf of every row. Scans use no other summary.

Cost: 4 bytes per row, and at most 4 kB per tag. A summary above BYTES_MAX is abandoned until its
tree is next rebuilt.
"""

from __future__ import annotations

import heapq
import re
import struct
import sys
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from itertools import chain, compress, repeat

import mmh3
import msgspec

from dynamo.core.base import groups
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.storage_keys import (
    POSITION_BYTES,
    full_key_of,
    key_after,
    leaf_of,
    partition_of_storage_key,
    partition_prefix_of,
)
from dynamo.core.base.store import Row, Store
from dynamo.core.cluster.ring import LEAVES, partition_range

TAG_MASK = 0xFFFF_F000
SHARD_SHIFT = 26
ENTRY_BYTES = 4
TABLE_ROWS = LEAVES // ENTRY_BYTES  # a tag with this many rows gets a table
COUNT_MAX = 255
BYTES_MAX = 512 << 10
COMPACT_EVERY = 256  # entries of a shard
RULED_OUT_PER_ENTRY = 32  # `_may_have` passes this many entries for the cost of searching one

KeyRange = tuple[bytes, bytes]

_hash = mmh3.mmh3_32_uintdigest
_SECOND_BYTE = 2 if sys.byteorder == "little" else 1  # its index in an entry
_NONZERO = re.compile(rb"[^\0]")
_decode = msgspec.msgpack.Decoder(tuple[bool, bytes, list[tuple[int, int, bytearray]]]).decode


def _tag(full: bytes) -> int:
    """The tag of a full key, or of a full-key prefix."""
    try:
        return _hash(groups.bucket_prefix(full)) & TAG_MASK
    except IndexError:
        return 0


def tag_of(storage_key: bytes) -> int:
    """The tag of a row."""
    return _tag(full_key_of(storage_key))


def _position(shard: array[int], entry: int) -> int:
    """Like `shard.index`, which is far slower, but -1 if the entry is absent."""
    raw, wanted = shard.tobytes(), array("I", [entry]).tobytes()
    at = raw.find(wanted)
    while at > 0 and at % ENTRY_BYTES:
        at = raw.find(wanted, at + 1)
    return at // ENTRY_BYTES


def _may_have(shard: array[int], tag: int) -> bool:
    """Whether an entry has the second byte of a tag. This is far faster than a search."""
    return tag >> 16 & 255 in shard.tobytes()[_SECOND_BYTE::ENTRY_BYTES]


def bucket_prefixes(match: bytes) -> tuple[bytes, ...]:
    """The full-key prefixes of the groups and plain keys of the bucket that `match` names."""
    plain = match[1:] if groups.is_grouped(match) else match
    if not plain or not 0 < plain[0] < len(plain):
        return ()
    head = groups.bucket_prefix(plain)
    return b"\0" + head, head


@lru_cache(maxsize=4)  # a page needs them for each partition
def _tagged(match: bytes) -> tuple[tuple[int, bytes], ...]:
    """The `groups.prefixes_of_matches` with their tags, or () if `match` names no bucket."""
    prefixes = groups.prefixes_of_matches(match) if bucket_prefixes(match) else ()
    return tuple([(_tag(prefix), prefix) for prefix in prefixes])


class _LeafCounts:
    __slots__ = ("counts", "rows")

    def __init__(self, rows: int, counts: bytearray) -> None:
        self.rows = rows
        self.counts = counts


class BucketSummary:
    """The leaves of each bucket in one partition."""

    __slots__ = ("_shards", "_tables", "is_complete", "is_wrong")

    def __init__(self) -> None:
        self._shards: dict[int, array[int]] = {}
        self._tables: dict[int, _LeafCounts] = {}
        self.is_complete = True
        self.is_wrong = False  # a row was removed that had never been added

    # --- updates

    def add(self, tag: int, leaf: int) -> None:
        """Record a new row, given its `tag_of` and its `leaf_of`."""
        if tag in self._tables:
            table = self._tables[tag]
            table.rows += 1
            if (count := table.counts[leaf]) < COUNT_MAX:
                table.counts[leaf] = count + 1
        elif (shard := self._shards.get(tag >> SHARD_SHIFT)) is not None:
            shard.append(tag + leaf)
            if not len(shard) % COMPACT_EVERY:
                self._compact(tag)
        elif self.is_complete:
            self._shards[tag >> SHARD_SHIFT] = array("I", [tag + leaf])

    def remove(self, storage_key: bytes) -> None:
        """Record the removal of a row."""
        tag, leaf = tag_of(storage_key), leaf_of(storage_key)
        table, shard = self._tables.get(tag), self._shards.get(tag >> SHARD_SHIFT)
        if table is not None and table.counts[leaf]:
            table.rows -= 1
            if not table.rows:
                del self._tables[tag]
            elif table.counts[leaf] < COUNT_MAX:
                table.counts[leaf] -= 1
        elif shard and (at := _position(shard, tag + leaf)) >= 0:
            del shard[at]
        elif self.is_complete:
            self.is_wrong = True
            self._abandon()

    def _compact(self, tag: int) -> None:
        """Give a tag a table if that saves memory, and enforce BYTES_MAX."""
        shard = self._shards[tag >> SHARD_SHIFT]
        if len(shard) >= TABLE_ROWS and len(leaves := self._entry_leaves(tag)) >= TABLE_ROWS:
            counts = bytearray(LEAVES)
            for leaf, count in Counter(leaves).items():
                counts[leaf] = min(count, COUNT_MAX)
            self._tables[tag] = _LeafCounts(len(leaves), counts)
            others = [entry for entry in shard if entry & TAG_MASK != tag]
            self._shards[tag >> SHARD_SHIFT] = array("I", others)
        if ENTRY_BYTES * self._entry_count() + LEAVES * len(self._tables) > BYTES_MAX:
            self._abandon()

    def _abandon(self) -> None:
        self._shards, self._tables, self.is_complete = {}, {}, False

    # --- queries

    @property
    def total_rows(self) -> int:
        """The rows of all buckets, if the summary is complete."""
        return self._entry_count() + sum([table.rows for table in self._tables.values()])

    def rows(self, match: bytes) -> int | None:
        """An upper bound on the rows of the bucket that `match` names, or None if it is unknown."""
        return self.search(match)[0]

    def search(self, match: bytes) -> tuple[int | None, int]:
        """Return `rows(match)`, and what it has cost in entries searched."""
        if not self.is_complete or not (tagged := _tagged(match)):
            return None, 0
        rows = searched = 0
        for tag, _ in tagged:
            if tag in self._tables:
                rows += self._tables[tag].rows
            elif shard := self._shards.get(tag >> SHARD_SHIFT):
                if _may_have(shard, tag):
                    rows += len(self._entry_leaves(tag))
                    searched += len(shard)
                else:
                    searched += len(shard) // RULED_OUT_PER_ENTRY
        return rows, searched

    def ranges(self, match: bytes, start: bytes) -> Iterator[KeyRange]:
        """Yield, in order, the ranges from the storage key `start` on that may have a match.

        `rows(match)` must be known, and the summary must not change during the iteration.
        """
        partition, first = partition_prefix_of(start), leaf_of(start.ljust(POSITION_BYTES, b"\0"))
        spots = [
            zip(self._leaves(tag, min(first, LEAVES)), repeat(prefix))
            for tag, prefix in _tagged(match)
            if tag in self._tables or tag >> SHARD_SHIFT in self._shards
        ]
        for leaf, prefix in spots[0] if len(spots) == 1 else heapq.merge(*spots):
            low = partition + leaf.to_bytes(2, "big") + prefix
            if (high := key_after(low)) > start:
                yield max(low, start), high

    def _entry_count(self) -> int:
        return sum(map(len, self._shards.values()))

    def _entry_leaves(self, tag: int) -> list[int]:
        """The leaf of each entry with this tag."""
        shard, end = self._shards.get(tag >> SHARD_SHIFT, ()), tag + LEAVES
        return [entry - tag for entry in shard if tag <= entry < end]

    def _leaves(self, tag: int, first: int) -> Iterator[int]:
        if tag in self._tables:
            return (count.start() for count in _NONZERO.finditer(self._tables[tag].counts, first))
        return iter(sorted({leaf for leaf in self._entry_leaves(tag) if leaf >= first}))

    # --- verification

    def covers(self, rebuilt: BucketSummary) -> bool:
        """Whether M4 holds, given a summary that was just built from the rows."""
        if not self.is_complete:
            return not self.is_wrong
        return self._distinct_entries() >= rebuilt._distinct_entries()

    def _distinct_entries(self) -> set[int]:
        entries = set(chain(*self._shards.values()))
        for tag, table in self._tables.items():
            entries.update(compress(range(tag, tag + LEAVES), table.counts))
        return entries

    # --- saving and loading

    def pack(self) -> bytes:
        shards = [shard for _, shard in sorted(self._shards.items())]
        entries = struct.pack(f"<{self._entry_count()}I", *chain(*shards))
        tables = [(tag, table.rows, table.counts) for tag, table in self._tables.items()]
        return msgspec.msgpack.encode((self.is_complete, entries, tables))

    @classmethod
    def unpack(cls, packed: bytes) -> BucketSummary:
        summary = cls()
        summary.is_complete, raw, tables = _decode(packed)
        entries, start = struct.unpack(f"<{len(raw) // ENTRY_BYTES}I", raw), 0
        while start < len(entries):
            number = entries[start] >> SHARD_SHIFT
            end = bisect_left(entries, (number + 1) << SHARD_SHIFT, start)
            summary._shards[number], start = array("I", entries[start:end]), end
        summary._tables = {tag: _LeafCounts(rows, counts) for tag, rows, counts in tables}
        return summary


def candidate_ranges(
    summary: BucketSummary | None, start: bytes, match: bytes
) -> Iterator[KeyRange]:
    """Yield the ranges whose rows may match, from `start` to the end of its partition."""
    rows = None if summary is None else summary.rows(match)
    if summary is None or rows is None or 2 * rows > summary.total_rows:
        yield start, partition_range(partition_of_storage_key(start))[1]
    else:
        yield from summary.ranges(match, start)


def candidate_rows(
    store: Store,
    summary: BucketSummary | None,
    start: bytes,
    match: bytes,
    limit: int | None = None,
) -> Iterator[Row]:
    """Yield the object rows of the `candidate_ranges`, up to `limit` from each.

    Each seek also yields its position with an empty record, so that callers can count it as work.
    """
    end = partition_range(partition_of_storage_key(start))[1]
    for low, high in candidate_ranges(summary, start, match):
        if (low, high) != (start, end):
            yield low, b""
        yield from store.scan(OBJECTS, low, high, limit)
