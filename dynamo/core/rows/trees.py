"""Merkle trees, which locate the differences between two replicas.

    partition ── root ── 64 parents ── 4096 leaves (rows that share 12 bits of their hash)

A leaf is the XOR of its rows' 8-byte checksums, a parent of its leaves, and the root of its
parents. Each non-empty partition has a tree, and equal roots mean equal rows. Parents are computed
on first use and then updated incrementally. A tree changes in the same step as the row:

    change(storage key, checksum, 1)        insert
    change(storage key, old ^ new, 0)       replace
    change(storage key, checksum, -1)       delete, or exclude from comparison

Both updates and rebuilds use `records.tree_hash`, so they produce the same tree.

Invariants
  M1  Equal sets of rows give equal trees, regardless of history. If an emptied leaf differed from
      an unused one, equal replicas would repair each other forever (riak_core#828, #830).
  M2  A tree that may be older than its rows is not used, because it could hide a missing row
      (riak_kv#473).
  M3  A partition with an unknown tree is neither equal to nor different from another replica.

A rebuild reads slices in key order while writes continue. Changes below the cursor `at` update the
new tree; later rows are still to be read. The old tree stays in use (`start_rebuild`) unless it is
known to be wrong (`forget`).

Each tree carries a summary of the buckets in its leaves, for scans (see `bucket_summary`), and
the counts of its rows with unresolved siblings (see `conflict_counts`).

Cost: 0.6 us per change; 0.6 kB per non-empty parent, and at most 39 kB per partition, or twice
that with key groups.

Source: Dynamo §4.7.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable

from dynamo.core.base import groups
from dynamo.core.base.storage_keys import (
    POSITION_BYTES,
    leaf_of,
    partition_of_storage_key,
)
from dynamo.core.rows.bucket_summary import BucketSummary, bucket_of
from dynamo.core.rows.conflict_counts import ConflictCounts
from dynamo.core.values.records import tree_hash, tree_hashes

FANOUT = 64  # parents per root, and leaves per parent
GROUP_BYTES = 8 * FANOUT

_NOTHING = bytes(GROUP_BYTES)
_ZEROS = array("Q", [0]) * FANOUT
_HEAD = struct.Struct("<QI")
_GROUP = struct.Struct(f"<{FANOUT}Q")
_FOLDS = [32 * FANOUT >> i for i in range(FANOUT.bit_length() - 1)]  # bits: a half, a quarter, ...


def _sum(group: array[int]) -> int:
    """XOR a group's leaves by folding one large integer: 2.5 us, compared with 6 in a loop."""
    total = int.from_bytes(group, sys.byteorder)
    for bits in _FOLDS:
        total ^= total >> bits
    return total & 0xFFFF_FFFF_FFFF_FFFF


def unequal(mine: bytes, theirs: bytes) -> list[int]:
    """Return the positions at which two groups of 64 hashes differ."""
    if mine == theirs:
        return []
    pairs = zip(_GROUP.unpack(mine), _GROUP.unpack(theirs), strict=True)
    return [at for at, (one, other) in enumerate(pairs) if one != other]


class MerkleTree:
    """The Merkle tree of one partition."""

    __slots__ = (
        "_parents",
        "buckets",
        "conflicts",
        "grouped_rows",
        "groups",
        "large",
        "root",
        "rows",
    )

    def __init__(self) -> None:
        self.root = 0
        self.rows = 0
        # Each parent's leaves, or None if it has never had a row.
        self.groups: list[array[int] | None] = [None] * FANOUT
        # For `large_groups`: per parent, each leaf's number of rows that belong to key groups, and
        # the leaves that have more than a group should.
        self.grouped_rows: dict[int, array[int]] = {}
        self.large: dict[int, int] = {}
        self.buckets: BucketSummary | None = BucketSummary()  # None if loaded without one
        self.conflicts: ConflictCounts | None = ConflictCounts()  # likewise
        # Computed on first use and then maintained. Recomputing them for each request was a third
        # of the cost of syncing a partition.
        self._parents: array[int] | None = None

    def change(self, storage_key: bytes, delta: int, rows: int) -> None:
        """Apply a checksum delta and a change in row count."""
        leaf = self.change_hashes(storage_key, delta)
        if not rows:
            return
        self.rows += rows
        if storage_key[4:5] == b"\0":
            self._count_grouped(leaf, rows)
        if self.buckets is not None:
            if rows > 0:
                self.buckets.add(bucket_of(storage_key), leaf)
            else:
                self.buckets.remove(storage_key)

    def change_hashes(self, storage_key: bytes, delta: int) -> int:
        """Apply a checksum delta, and return the row's leaf."""
        leaf = leaf_of(storage_key)
        number = leaf >> 6
        group = self.groups[number]
        if group is None:
            group = self.groups[number] = _ZEROS[:]
        group[leaf & 63] ^= delta
        if self._parents is not None:
            self._parents[number] ^= delta
        self.root ^= delta
        return leaf

    def _count_grouped(self, leaf: int, rows: int) -> None:
        counts = self.grouped_rows.get(leaf >> 6)
        if counts is None:
            counts = self.grouped_rows[leaf >> 6] = _ZEROS[:]
        count = counts[leaf & 63] = max(0, counts[leaf & 63] + rows)
        if count > groups.GROUP_ROWS_SUPPORTED:
            self.large[leaf] = count
        elif self.large:
            self.large.pop(leaf, None)

    def leaves(self, parent: int) -> bytes:
        """The 64 leaves of a parent, 8 bytes each."""
        group = self.groups[parent]
        return _NOTHING if group is None else _GROUP.pack(*group)

    def parents(self) -> bytes:
        """The 64 parents, 8 bytes each."""
        if self._parents is None:
            self._parents = array("Q", [_sum(group) if group else 0 for group in self.groups])
        return _GROUP.pack(*self._parents)

    def summary_covers(self, rebuilt: MerkleTree) -> bool:
        """Whether the bucket summary, if there is one, agrees with a tree built from the rows."""
        assert rebuilt.buckets is not None, "only a loaded tree lacks a summary"
        return self.buckets is None or self.buckets.covers(rebuilt.buckets)

    def pack(self) -> bytes:
        """Serialize the tree, without its summary and counts. Equal trees give equal bytes."""
        parts = [
            b"%c%b" % (number, _GROUP.pack(*group))
            for number, group in enumerate(self.groups)
            if group is not None and any(group)  # M1: an emptied group equals an unused one
        ]
        parts += [
            b"%c%b" % (FANOUT + number, _GROUP.pack(*counts))
            for number, counts in sorted(self.grouped_rows.items())
            if any(counts)
        ]
        return _HEAD.pack(self.root, self.rows) + b"".join(parts)

    @classmethod
    def unpack(cls, packed: bytes) -> MerkleTree:
        tree = cls()
        tree.buckets = tree.conflicts = None
        tree.root, tree.rows = _HEAD.unpack_from(packed)
        for at in range(_HEAD.size, len(packed), 1 + GROUP_BYTES):
            number, values = packed[at], array("Q", _GROUP.unpack_from(packed, at + 1))
            if number < FANOUT:
                tree.groups[number] = values
                continue
            tree.grouped_rows[number - FANOUT] = values
            if max(values) > groups.GROUP_ROWS_SUPPORTED:
                for leaf in range((number - FANOUT) * FANOUT, (number - FANOUT + 1) * FANOUT):
                    tree._count_grouped(leaf, 0)
        return tree


class PartialTree:
    """A tree being rebuilt, which includes the rows below `at`."""

    __slots__ = ("at", "tree")

    def __init__(self, at: bytes) -> None:
        self.at = at
        self.tree = MerkleTree()


_EMPTY = MerkleTree()


class MerkleTrees:
    """A store's Merkle trees, including those being rebuilt."""

    def __init__(self) -> None:
        self._trees: dict[int, MerkleTree] = {}
        self.loaded = False  # all trees were loaded from the previous run
        self.rebuilding: dict[int, PartialTree] = {}
        # Partition with an unknown tree (M3) -> its expected row count, kept up to date with each
        # change, or None if that is unknown too.
        self.unknown: dict[int, int | None] = {}
        # Partition -> the number of rows that a rebuild found missing.
        self.missing_rows: dict[int, int] = {}

    # --- queries

    def known(self, partition: int) -> bool:
        """Return whether a partition's tree is complete and can be compared."""
        return partition not in self.unknown

    def root(self, partition: int) -> int:
        """The root hash of a known tree, or 0 for an empty partition."""
        tree = self._trees.get(partition)
        return 0 if tree is None else tree.root

    def tree(self, partition: int) -> MerkleTree:
        """A partition's known tree. Do not modify it."""
        return self._trees.get(partition, _EMPTY)

    def buckets(self, partition: int) -> BucketSummary | None:
        """A partition's bucket summary, or None until it has been built."""
        return None if partition in self.unknown else self.tree(partition).buckets

    def conflicts(self) -> dict[int, ConflictCounts]:
        """The conflict counts of the non-empty partitions in which they are complete."""
        return {at: x.conflicts for at, x in self._trees.items() if x.conflicts is not None}

    @property
    def uncounted(self) -> int:
        """The number of partitions whose conflicts have yet to be counted."""
        return sum(x in self.unknown or self.tree(x).conflicts is None for x in self.rebuilding)

    def roots(self) -> dict[int, int]:
        """The root hashes of all known, non-empty partitions, in order."""
        return {partition: self._trees[partition].root for partition in sorted(self._trees)}

    def large_leaves(self) -> list[tuple[int, bytes]]:
        """Return the grouped rows and storage key prefix of leaves that may hold a large group."""
        return [
            (rows, (partition << 16 | leaf).to_bytes(4, "big"))
            for partition, tree in self._trees.items()
            for leaf, rows in tree.large.items()
        ]

    def rows_of(self, partition: int) -> int:
        """A partition's row count, or 0 if its tree is unknown."""
        return self.tree(partition).rows

    @property
    def rows(self) -> int:
        """The total row count, which is an underestimate while trees are unknown."""
        unknown = (
            rebuild.tree
            for partition, rebuild in self.rebuilding.items()
            if partition in self.unknown
        )
        return sum(tree.rows for tree in (*self._trees.values(), *unknown))

    # --- updates

    def change(self, storage_key: bytes, delta: int, rows: int) -> None:
        """Apply a checksum delta and a change in row count."""
        partition = partition_of_storage_key(storage_key)
        if partition not in self.unknown:
            tree = self._trees.get(partition)
            if tree is None:
                tree = self._trees[partition] = MerkleTree()
            tree.change(storage_key, delta, rows)
            if not tree.rows:
                del self._trees[partition]
        elif (expected := self.unknown[partition]) is not None:
            self.unknown[partition] = expected + rows
        if self.rebuilding:
            rebuild = self.rebuilding.get(partition)
            if rebuild is not None and storage_key < rebuild.at:
                rebuild.tree.change(storage_key, delta, rows)

    def write_many(self, changes: list[tuple[bytes, bytes, bytes]], checksums: list[bytes]) -> None:
        """Apply the `change` for each `replica.RowChange`, given the checksum of its new record."""
        trees, rebuilding, bucket = self._trees, self.rebuilding, b""
        for (storage_key, old, _), delta in zip(changes, tree_hashes(checksums), strict=True):
            partition = partition_of_storage_key(storage_key)
            tree = trees.get(partition)
            if tree is None or partition in rebuilding:
                self.change(storage_key, delta ^ tree_hash(old), 0 if old else 1)
            elif old:
                tree.change_hashes(storage_key, delta ^ tree_hash(old))
            elif bucket and storage_key.startswith(bucket, POSITION_BYTES) and tree.buckets:
                tree.rows += 1  # another plain key of the last bucket
                tree.buckets.add(bucket, tree.change_hashes(storage_key, delta))
            else:
                tree.change(storage_key, delta, 1)
                bucket = bucket_of(storage_key)
                if not bucket or not 0 < bucket[0] < len(bucket):
                    bucket = b""

    def change_conflict(self, storage_key: bytes, old: int, new: int) -> None:
        """Replace a row's `conflict_entry`, after its `change`."""
        partition = partition_of_storage_key(storage_key)
        tree, rebuild = self._trees.get(partition), self.rebuilding.get(partition)
        rebuilt = rebuild.tree if rebuild is not None and storage_key < rebuild.at else None
        for each in (tree, rebuilt):
            if each is not None and each.conflicts is not None:
                each.conflicts.replace(old, new)

    def drop(self, partition: int) -> None:
        """Remove a partition's tree."""
        for known in (self._trees, self.rebuilding, self.missing_rows, self.unknown):
            known.pop(partition, None)

    def clear(self) -> None:
        """Remove all trees."""
        for known in (self._trees, self.rebuilding, self.missing_rows, self.unknown):
            known.clear()

    def forget(self, partition: int, missing_rows: int = 0) -> None:
        """Invalidate a tree until it is rebuilt. `missing_rows` are known to be lost."""
        expected = self.unknown.get(partition, self.rows_of(partition))
        self._trees.pop(partition, None)
        self.unknown[partition] = None if expected is None else expected - missing_rows
        self.start_rebuild(partition)

    def begin(self, partition: int) -> None:
        """Start building a tree whose expected row count is unknown."""
        self._trees.pop(partition, None)
        self.unknown[partition] = None
        self.start_rebuild(partition)

    def start_rebuild(self, partition: int) -> None:
        """Rebuild a tree, using the existing one until the rebuild completes."""
        self.rebuilding[partition] = PartialTree(partition.to_bytes(2, "big"))

    def rebuild_slice(
        self, partition: int, rows: Iterable[tuple[bytes, int]], at: bytes
    ) -> bool | None:
        """Add the next (storage key, checksum) pairs, up to the cursor `at`.

        An empty `at` completes the rebuild and returns whether the old tree was correct. Returns
        None before that, or if there was no old tree.
        """
        rebuild = self.rebuilding[partition]
        for storage_key, delta in rows:
            rebuild.tree.change(storage_key, delta, 1)
        rebuild.at = at
        if at:
            return None
        del self.rebuilding[partition]
        known = partition not in self.unknown
        before = self._trees.pop(partition, _EMPTY)
        expected = self.unknown.pop(partition, None)
        if expected is not None and expected > rebuild.tree.rows:
            self.missing_rows[partition] = expected - rebuild.tree.rows
        if rebuild.tree.rows:
            self._trees[partition] = rebuild.tree
        if not known:
            return None
        return before.pack() == rebuild.tree.pack() and before.summary_covers(rebuild.tree)

    # --- saving and loading

    def pack(self) -> dict[int, bytes]:
        """Serialize all trees for the next startup."""
        return {partition: tree.pack() for partition, tree in self._trees.items()}

    def unpack(self, packed: dict[int, bytes]) -> None:
        self._trees = {partition: MerkleTree.unpack(tree) for partition, tree in packed.items()}
        self.loaded = True
