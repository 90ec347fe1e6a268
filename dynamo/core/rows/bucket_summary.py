"""Records which Merkle leaves of a partition have rows of which bucket.

Rows are stored in the order of their hashes, so a bucket is spread over the whole store. Within a
leaf, however, its plain keys are one range, and its groups are another. With the leaves known, a
scan seeks to these ranges and reads no other rows.

    tag      20 bits of the hash of a bucket's name; its groups have a tag of their own
    entry    tag | leaf, one per row
    shard    the entries that share their first 6 bits; unsorted, which keeps puts cheap
    table    a row count per leaf, which replaces the entries of a tag once it is smaller

It also counts the rows by bucket, and so knows the names of the partition's buckets.

A summary may name too many leaves, because tags collide, or because a count has reached COUNT_MAX
and is no longer decremented. That costs a seek which finds nothing.

Invariant
  M4  A complete summary names the leaf and the bucket of every row. Scans use no other summary.

Cost: 4 bytes per row, at most 4 kB per tag, and about 100 bytes per bucket. A summary above
BYTES_MAX is abandoned until its tree is next rebuilt.
"""

from __future__ import annotations

import heapq
import re
import struct
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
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
BUCKET_BYTES = 100

KeyRange = tuple[bytes, bytes]

_hash = mmh3.mmh3_32_uintdigest
_NONZERO = re.compile(rb"[^\0]")
_decode = msgspec.msgpack.Decoder(
    tuple[bool, bytes, list[tuple[int, int, bytearray]], dict[bytes, int]]
).decode


def bucket_of(storage_key: bytes) -> bytes:
    """The `groups.bucket_prefix` of a row, or b"" if its key is invalid."""
    try:
        return groups.bucket_prefix(full_key_of(storage_key))
    except IndexError:
        return b""


def _tag(bucket: bytes) -> int:
    return _hash(bucket) & TAG_MASK


def _position(shard: array[int], entry: int) -> int:
    """Like `shard.index`, which is far slower, but -1 if the entry is absent."""
    raw, wanted = shard.tobytes(), array("I", [entry]).tobytes()
    at = raw.find(wanted)
    while at > 0 and at % ENTRY_BYTES:
        at = raw.find(wanted, at + 1)
    return at // ENTRY_BYTES


def bucket_prefixes(match: bytes) -> tuple[bytes, ...]:
    """The full-key prefixes of the groups and plain keys of the bucket that `match` names."""
    plain = match[1:] if groups.is_grouped(match) else match
    if groups.covers_all_buckets(plain) or not 0 < plain[0] < len(plain):
        return ()
    head = groups.bucket_prefix(plain)
    return b"\0" + head, head


@lru_cache(maxsize=4)  # a page needs them for each partition
def _prefixes(match: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """The `groups.prefixes_of_matches` after their buckets, or () if `match` names no bucket."""
    prefixes = groups.prefixes_of_matches(match) if bucket_prefixes(match) else ()
    return tuple([(groups.bucket_prefix(prefix), prefix) for prefix in prefixes])


class _LeafCounts:
    __slots__ = ("counts", "rows")

    def __init__(self, rows: int, counts: bytearray) -> None:
        self.rows = rows
        self.counts = counts


class BucketSummary:
    """The leaves of each bucket in one partition."""

    __slots__ = ("_shards", "_tables", "bucket_rows", "is_complete", "is_wrong")

    def __init__(self) -> None:
        self._shards: dict[int, array[int]] = {}
        self._tables: dict[int, _LeafCounts] = {}
        self.bucket_rows: dict[bytes, int] = {}  # by `bucket_of`
        self.is_complete = True
        self.is_wrong = False  # a row was removed that had never been added

    # --- updates

    def add(self, bucket: bytes, leaf: int) -> None:
        """Record a new row, given its `bucket_of` and its `leaf_of`."""
        if not self.is_complete:
            return
        self.bucket_rows[bucket] = self.bucket_rows.get(bucket, 0) + 1
        if (tag := _hash(bucket) & TAG_MASK) in self._tables:
            table = self._tables[tag]
            table.rows += 1
            if (count := table.counts[leaf]) < COUNT_MAX:
                table.counts[leaf] = count + 1
        elif (shard := self._shards.get(tag >> SHARD_SHIFT)) is not None:
            shard.append(tag + leaf)
            if not len(shard) % COMPACT_EVERY:
                self._compact(tag)
        else:
            self._shards[tag >> SHARD_SHIFT] = array("I", [tag + leaf])

    def remove(self, storage_key: bytes) -> None:
        """Record the removal of a row."""
        bucket = bucket_of(storage_key)
        rows = self.bucket_rows.get(bucket, 0)
        if rows and self._remove_entry(_tag(bucket), leaf_of(storage_key)):
            self.bucket_rows[bucket] = rows - 1
            if rows == 1:
                del self.bucket_rows[bucket]
        elif self.is_complete:
            self.is_wrong = True
            self._abandon()

    def _remove_entry(self, tag: int, leaf: int) -> bool:
        table, shard = self._tables.get(tag), self._shards.get(tag >> SHARD_SHIFT)
        if table is not None and table.counts[leaf]:
            table.rows -= 1
            if not table.rows:
                del self._tables[tag]
            elif table.counts[leaf] < COUNT_MAX:
                table.counts[leaf] -= 1
        elif shard and (at := _position(shard, tag + leaf)) >= 0:
            del shard[at]
        else:
            return False
        return True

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
        size = ENTRY_BYTES * self._entry_count() + LEAVES * len(self._tables)
        if size + BUCKET_BYTES * len(self.bucket_rows) > BYTES_MAX:
            self._abandon()

    def _abandon(self) -> None:
        self._shards, self._tables, self.bucket_rows, self.is_complete = {}, {}, {}, False

    # --- queries

    @property
    def total_rows(self) -> int:
        """The rows of all buckets, if the summary is complete."""
        return sum(self.bucket_rows.values())

    def rows(self, match: bytes) -> int | None:
        """The rows of the bucket that `match` names, or None if that is unknown."""
        return self.search(match)[0]

    def search(self, match: bytes) -> tuple[int | None, int]:
        """Return `rows(match)`, and the number of entries that `ranges` would search."""
        if not self.is_complete or not (prefixes := _prefixes(match)):
            return None, 0
        rows = searched = 0
        for bucket, _ in prefixes:
            if bucket in self.bucket_rows:
                rows += self.bucket_rows[bucket]
                if (tag := _tag(bucket)) not in self._tables:
                    searched += len(self._shards[tag >> SHARD_SHIFT])
        return rows, searched

    def ranges(self, match: bytes, start: bytes) -> Iterator[KeyRange]:
        """Yield, in order, the ranges from the storage key `start` on that may have a match.

        `rows(match)` must be known, and the summary must not change during the iteration.
        """
        return self.prefix_ranges(_prefixes(match), start)

    def prefix_ranges(
        self, prefixes: Iterable[tuple[bytes, bytes]], start: bytes
    ) -> Iterator[KeyRange]:
        """Like `ranges`, for pairs of a `bucket_of` and a full-key prefix in it."""
        partition, first = partition_prefix_of(start), leaf_of(start.ljust(POSITION_BYTES, b"\0"))
        spots = [
            zip(self._leaves(_tag(bucket), min(first, LEAVES)), repeat(prefix))
            for bucket, prefix in prefixes
            if bucket in self.bucket_rows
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
        has_buckets = self.bucket_rows.keys() >= rebuilt.bucket_rows.keys()
        return has_buckets and self._distinct_entries() >= rebuilt._distinct_entries()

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
        return msgspec.msgpack.encode((self.is_complete, entries, tables, self.bucket_rows))

    @classmethod
    def unpack(cls, packed: bytes) -> BucketSummary:
        summary = cls()
        summary.is_complete, raw, tables, summary.bucket_rows = _decode(packed)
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
    """Yield the `rows_in` the `candidate_ranges`."""
    return rows_in(store, candidate_ranges(summary, start, match), start, limit)


def rows_in(
    store: Store, ranges: Iterable[KeyRange], start: bytes, limit: int | None
) -> Iterator[Row]:
    """Yield the object rows of ranges in the partition of `start`, up to `limit` from each.

    Each seek also yields its position with an empty record, so that callers can count it as work.
    """
    end = partition_range(partition_of_storage_key(start))[1]
    for low, high in ranges:
        if (low, high) != (start, end):
            yield low, b""
        yield from store.scan(OBJECTS, low, high, limit)
