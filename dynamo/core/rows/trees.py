"""Merkle trees, which locate the differences between two replicas.

    arc ── root ── 64 parents ── 4096 leaves     a leaf: rows that share 12 bits of their hash

A leaf is the XOR of its rows' 8-byte checksums, a parent of its leaves, and the root of its
parents. Each non-empty partition has a tree, and equal roots mean equal rows. Parents are computed
on first use and then updated incrementally. A tree changes in the same step as the row:

    change(storage key, checksum, 1)        insert
    change(storage key, old ^ new, 0)       replace
    change(storage key, checksum, -1)       delete, or exclude from comparison

Both updates and rebuilds use `records.counted`, so they produce the same tree.

Invariants
  M1  Equal sets of rows give equal trees, regardless of history. If an emptied leaf differed from
      an unused one, equal replicas would repair each other forever (riak_core#828, #830).
  M2  A tree that may be older than its rows is not used, because it could hide a missing row
      (riak_kv#473).
  M3  A partition with an unknown tree is neither equal to nor different from another replica.

A rebuild reads slices in key order while writes continue. Changes below the cursor `at` update the
new tree; later rows are still to be read. The old tree stays in use (`recount`) unless it is known
to be wrong (`forget`).

Cost: 0.6 us per change; 0.6 kB per non-empty parent, and at most 39 kB per partition.

Source: Dynamo §4.7.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable

from dynamo.core.base.storage_keys import skey_arc, skey_leaf

FAN = 64  # parents of a root, and leaves of a parent
GROUP_BYTES = 8 * FAN

_NOTHING = bytes(GROUP_BYTES)
_ZEROS = array("Q", [0]) * FAN
_HEAD = struct.Struct("<QI")
_GROUP = struct.Struct(f"<{FAN}Q")
_FOLDS = [32 * FAN >> i for i in range(FAN.bit_length() - 1)]  # in bits: a half, a quarter, ...


def _sum(group: array[int]) -> int:
    """All leaves of a group XORed: as one long number, folded (2.5 us; one by one it took 6)."""
    total = int.from_bytes(group, sys.byteorder)
    for bits in _FOLDS:
        total ^= total >> bits
    return total & 0xFFFF_FFFF_FFFF_FFFF


def unequal(mine: bytes, theirs: bytes) -> list[int]:
    """Which of the 64 parents, or of the 64 leaves of one, are not the same."""
    if mine == theirs:
        return []
    pairs = zip(_GROUP.unpack(mine), _GROUP.unpack(theirs), strict=True)
    return [at for at, (one, other) in enumerate(pairs) if one != other]


class Tree:
    """The rows of one arc, added up."""

    __slots__ = ("_parents", "groups", "root", "rows")

    def __init__(self) -> None:
        self.root = 0
        self.rows = 0
        # Of each parent its leaves; None as long as it never had a row.
        self.groups: list[array[int] | None] = [None] * FAN
        # None until they are needed, and kept: added up for each question, they were a third of all
        # the work that owners had with an arc that differed.
        self._parents: array[int] | None = None

    def change(self, skey: bytes, delta: int, rows: int) -> None:
        leaf = skey_leaf(skey)
        number = leaf >> 6
        group = self.groups[number]
        if group is None:
            group = self.groups[number] = _ZEROS[:]
        group[leaf & 63] ^= delta
        if self._parents is not None:
            self._parents[number] ^= delta
        self.root ^= delta
        self.rows += rows

    def leaves(self, parent: int) -> bytes:
        """The 64 leaves of a parent, 8 bytes each."""
        group = self.groups[parent]
        return _NOTHING if group is None else _GROUP.pack(*group)

    def parents(self) -> bytes:
        """The 64 parents, 8 bytes each."""
        if self._parents is None:
            self._parents = array("Q", [_sum(group) if group else 0 for group in self.groups])
        return _GROUP.pack(*self._parents)

    def pack(self) -> bytes:
        """All of it, for `unpack`: equal trees give equal bytes."""
        found = [
            b"%c%b" % (number, _GROUP.pack(*group))
            for number, group in enumerate(self.groups)
            if group is not None and any(group)  # M1: one that was emptied is as one never used
        ]
        return _HEAD.pack(self.root, self.rows) + b"".join(found)

    @classmethod
    def unpack(cls, packed: bytes) -> Tree:
        tree = cls()
        tree.root, tree.rows = _HEAD.unpack_from(packed)
        for at in range(_HEAD.size, len(packed), 1 + GROUP_BYTES):
            tree.groups[packed[at]] = array("Q", _GROUP.unpack_from(packed, at + 1))
        return tree


class Growth:
    """A tree that is being added up: rows below `at` are in it."""

    __slots__ = ("at", "tree")

    def __init__(self, at: bytes) -> None:
        self.at = at
        self.tree = Tree()


_EMPTY = Tree()


class Trees:
    """The trees of all arcs of one store, and those that are being added up."""

    __slots__ = ("_trees", "growing", "loaded", "short", "unknown")

    def __init__(self) -> None:
        self._trees: dict[int, Tree] = {}
        self.loaded = False  # they began as an earlier life of the store had left them
        self.growing: dict[int, Growth] = {}
        # Arcs of which nothing can be said (M3) -> how many rows there should be, which follows
        # each change; None where nobody knows.
        self.unknown: dict[int, int | None] = {}
        # Arcs that turned out to have fewer rows than they should, and how many fewer.
        self.short: dict[int, int] = {}

    # --- what is known ------------------------------------------------------------------------

    def known(self, arc: int) -> bool:
        """Whether the tree of an arc can be compared with another one."""
        return arc not in self.unknown

    def root(self, arc: int) -> int:
        """The root of a known arc; 0 for one without rows."""
        tree = self._trees.get(arc)
        return 0 if tree is None else tree.root

    def tree(self, arc: int) -> Tree:
        """The tree of a known arc, to be read."""
        return self._trees.get(arc, _EMPTY)

    def roots(self) -> dict[int, int]:
        """The roots of all arcs that are known to have rows, in order."""
        return {arc: self._trees[arc].root for arc in sorted(self._trees)}

    def rows_of(self, arc: int) -> int:
        """How many rows an arc has; 0 for one whose tree is not known."""
        return self.tree(arc).rows

    @property
    def rows(self) -> int:
        """How many rows are in the trees; fewer than there are while arcs are unknown."""
        unknown = (growth.tree for arc, growth in self.growing.items() if arc in self.unknown)
        return sum(tree.rows for tree in (*self._trees.values(), *unknown))

    # --- what changes -------------------------------------------------------------------------

    def change(self, skey: bytes, delta: int, rows: int) -> None:
        """A row came, went or changed; see above."""
        arc = skey_arc(skey)
        if arc not in self.unknown:
            tree = self._trees.get(arc)
            if tree is None:
                tree = self._trees[arc] = Tree()
            tree.change(skey, delta, rows)
            if not tree.rows:
                del self._trees[arc]
        elif (should := self.unknown[arc]) is not None:
            self.unknown[arc] = should + rows
        if self.growing:
            growth = self.growing.get(arc)
            if growth is not None and skey < growth.at:
                growth.tree.change(skey, delta, rows)

    def drop(self, arc: int) -> None:
        """All rows of an arc are gone."""
        for known in (self._trees, self.growing, self.short, self.unknown):
            known.pop(arc, None)

    def clear(self) -> None:
        """All rows of all arcs are gone."""
        for known in (self._trees, self.growing, self.short, self.unknown):
            known.clear()

    def forget(self, arc: int, gone: int = 0) -> None:
        """The tree of an arc is wrong: nothing is said until it is whole again.

        `gone` of its rows are known to be missing.
        """
        should = self.unknown.get(arc, self.rows_of(arc))
        self._trees.pop(arc, None)
        self.unknown[arc] = None if should is None else should - gone
        self.recount(arc)

    def begin(self, arc: int) -> None:
        """There is no tree of an arc, and nobody knows how many rows it should have."""
        self._trees.pop(arc, None)
        self.unknown[arc] = None
        self.recount(arc)

    def recount(self, arc: int) -> None:
        """Add an arc up anew, from its first row; what was known counts until that is done."""
        self.growing[arc] = Growth(arc.to_bytes(2, "big"))

    def grow(self, arc: int, rows: Iterable[tuple[bytes, int]], at: bytes) -> bool | None:
        """Take in the next rows of an arc, (storage key, what it adds): all there are below `at`.

        `at` b"" says that these were the last. Then the new tree takes the place of the old one,
        and the answer is whether that was right; None before, and where none was known.
        """
        growth = self.growing[arc]
        for skey, delta in rows:
            growth.tree.change(skey, delta, 1)
        growth.at = at
        if at:
            return None
        del self.growing[arc]
        known = arc not in self.unknown
        before = self._trees.pop(arc, _EMPTY)
        should = self.unknown.pop(arc, None)
        if should is not None and should > growth.tree.rows:
            self.short[arc] = should - growth.tree.rows
        if growth.tree.rows:
            self._trees[arc] = growth.tree
        return before.pack() == growth.tree.pack() if known else None

    # --- what a clean end leaves --------------------------------------------------------------

    def pack(self) -> dict[int, bytes]:
        """Every tree, for `unpack` in another life of the store."""
        return {arc: tree.pack() for arc, tree in self._trees.items()}

    def unpack(self, packed: dict[int, bytes]) -> None:
        self._trees = {arc: Tree.unpack(tree) for arc, tree in packed.items()}
        self.loaded = True
