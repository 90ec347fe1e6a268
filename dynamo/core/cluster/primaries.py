"""Chooses each partition's primary: the first replica in its list, which coordinates its writes.

Most of a put's CPU time is a fixed cost per frame, step and disk sync. Partitions with the same
replica set therefore share a primary, so that a client's batch stays together on its way to the
same disks. Only the order of the lists changes, so no data moves.

In a ring of up to N nodes there is one replica set, and its primary is a node with the highest
weight. In a larger ring:

    1  keep     each set keeps its most common primary, if that node has room for the whole set
    2  fill     the other sets go to the replica furthest below its share
    3  level    whole sets shift along chains of nodes until every load is near its share
    4  split    if that is not enough, single partitions shift in the same way

The result is deterministic and idempotent, like the planner's (P3, P4). It is also part of the
first ownership table, so it must not change between releases (R1).

A site with a scatter width uses `concentrate` instead.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import NamedTuple

from dynamo.core.cluster.planner import Members, Owners, split_by_weight

TOLERANCE = Fraction(1, 10)  # how far a node's load may be from its share, to keep sets whole


def assign(table: Sequence[Owners], members: Members) -> list[Owners]:
    """Return a planned table with each partition's primary moved to the front of its list."""
    if len(table[0]) == len(members):
        loads = Counter(owners[0] for owners in table)
        primary = min(members, key=lambda name: (-members[name][1], -loads[name], name))
        return [_led_by(primary, owners) for owners in table]
    shares, best = _Shares(table, members), list(table)
    while True:
        candidate = _Assignment(best, shares).balanced()
        if shares.cost(candidate) >= shares.cost(best):
            return best
        best = candidate


def concentrate(table: Sequence[Owners], members: Members) -> list[Owners]:
    """Like `assign`, with few primaries instead of balanced ones, so that batches are larger.

    As in a ring of N nodes, about one node in N then coordinates all the partitions that it stores.
    The primaries are spread over the zones, even if that takes a few more of them.
    """
    if len(table[0]) == len(members):
        return assign(table, members)
    unassigned = Counter(tuple(sorted(owners)) for owners in table)
    loads = Counter(name for owners in table for name in owners)  # unassigned partitions
    room = _zone_limits(loads, members, len(table[0]))
    primary_of: dict[Owners, str] = {}

    def rank(name: str) -> tuple[int, int, int]:
        left = room[members[name][0]]
        return min(0, left - loads[name]), loads[name], left

    while unassigned:
        # Starting next to the assigned sets leaves no gaps that would need primaries of their own.
        start = min(unassigned, key=lambda replicas: (sum(loads[x] for x in replicas), replicas))
        primary = max(start, key=rank)
        room[members[primary][0]] -= loads[primary]
        for replicas in [x for x in unassigned if primary in x]:
            primary_of[replicas] = primary
            loads.subtract(dict.fromkeys(replicas, unassigned.pop(replicas)))
    return [_led_by(primary_of[tuple(sorted(owners))], owners) for owners in table]


def _zone_limits(stored: Counter[str], members: Members, n: int) -> dict[str, int]:
    """Return how many partitions each zone should coordinate at most: at least one node's."""
    zones: dict[str, list[int]] = {}
    for name, count in stored.items():
        zones.setdefault(members[name][0], []).append(count)
    return {
        zone: max(*counts, math.ceil(sum(counts) * (1 + TOLERANCE) / n))
        for zone, counts in zones.items()
    }


def _led_by(primary: str, owners: Owners) -> Owners:
    return (primary, *(name for name in owners if name != primary))


class _Shares:
    """How many partitions each node should coordinate: by weight, and at most those it stores."""

    __slots__ = ("exact", "high", "low")

    def __init__(self, table: Sequence[Owners], members: Members) -> None:
        stored = Counter(name for owners in table for name in owners)
        weights = {name: members[name][1] for name in sorted(stored)}
        self.exact = split_by_weight(Fraction(len(table)), weights, stored)
        self.low = {name: math.floor(x * (1 - TOLERANCE)) for name, x in self.exact.items()}
        self.high = {name: math.ceil(x * (1 + TOLERANCE)) for name, x in self.exact.items()}

    def error(self, name: str, load: int) -> int:
        """The number of partitions by which `load` is outside the node's bounds."""
        return max(0, self.low[name] - load, load - self.high[name])

    def cost(self, table: Sequence[Owners]) -> tuple[int, int]:
        """Rank a table by imbalance, then by its number of (primary, replica set) pairs."""
        loads = Counter(owners[0] for owners in table)
        pairs = {(owners[0], *sorted(owners)) for owners in table}
        return sum(self.error(name, loads[name]) for name in self.exact), len(pairs)


class _Shift(NamedTuple):
    """A change of primary for `size` partitions of one replica set."""

    replicas: Owners
    source: str
    target: str
    size: int


class _Assignment:
    """How many partitions of each replica set each node coordinates."""

    __slots__ = ("_led", "_load", "_partition_ids", "_shares", "_table")

    def __init__(self, table: Sequence[Owners], shares: _Shares) -> None:
        self._table = table
        self._shares = shares
        self._partition_ids: dict[Owners, list[int]] = {}  # by sorted replica set
        for partition, owners in enumerate(table):
            self._partition_ids.setdefault(tuple(sorted(owners)), []).append(partition)
        self._load = dict.fromkeys(shares.exact, 0)
        self._led: dict[str, dict[Owners, int]] = {name: {} for name in shares.exact}
        for replicas in self._partition_ids:
            for name in replicas:
                self._led[name][replicas] = 0

    def balanced(self) -> list[Owners]:
        """Run the four steps and return the reordered table."""
        self._keep_and_fill()
        for whole in (True, False):
            for name in self._load:
                while chain := self._chain(name, whole):
                    for shift in chain:
                        self._add(shift.source, shift.replicas, -shift.size)
                        self._add(shift.target, shift.replicas, shift.size)
        return self._reordered()

    def _add(self, name: str, replicas: Owners, size: int) -> None:
        self._led[name][replicas] += size
        self._load[name] += size

    def _keep_and_fill(self) -> None:
        unassigned = []
        for replicas, partition_ids in sorted(
            self._partition_ids.items(), key=lambda item: -len(item[1])
        ):
            usual, _ = Counter(
                self._table[partition][0] for partition in partition_ids
            ).most_common(1)[0]
            if self._load[usual] + len(partition_ids) <= self._shares.high[usual]:
                self._add(usual, replicas, len(partition_ids))
            else:
                unassigned.append(replicas)
        for replicas in unassigned:
            name = min(replicas, key=lambda name: self._load[name] - self._shares.exact[name])
            self._add(name, replicas, len(self._partition_ids[replicas]))

    def _chain(self, start: str, whole: bool) -> list[_Shift]:
        """A shortest chain of shifts that lowers the total error, starting at a node with one."""
        load, error = self._load, self._shares.error
        if not error(start, load[start]):
            return []
        sign = 1 if load[start] > self._shares.high[start] else -1  # 1: partitions leave `start`
        seen = {start}
        queue: list[tuple[str, list[_Shift], int]] = [(start, [], 0)]  # with the gain so far
        for name, chain, gain in queue:
            held = load[name] + (sign * chain[-1].size if chain else 0)
            for other, shift in self._shifts(name, sign > 0, whole):
                gained = gain + error(name, load[name]) - error(name, held - sign * shift.size)
                if other in seen or gained <= 0:
                    continue
                lost = error(other, load[other] + sign * shift.size) - error(other, load[other])
                if gained > lost:
                    return [*chain, shift]
                seen.add(other)
                queue.append((other, [*chain, shift], gained))
        return []

    def _shifts(self, name: str, outward: bool, whole: bool) -> Iterator[tuple[str, _Shift]]:
        """The possible shifts from or to a node, each with the node at its other end."""
        for replicas in self._led[name]:
            for other in replicas:
                source, target = (name, other) if outward else (other, name)
                if other != name and (size := self._led[source][replicas]):
                    yield other, _Shift(replicas, source, target, size if whole else 1)

    def _reordered(self) -> list[Owners]:
        """Apply the counts to the table, changing as few partitions as possible."""
        table = list(self._table)
        for replicas, partition_ids in self._partition_ids.items():
            room = Counter({name: self._led[name][replicas] for name in replicas})
            changed = []
            for partition in partition_ids:
                if room[table[partition][0]]:
                    room[table[partition][0]] -= 1
                else:
                    changed.append(partition)
            for partition, name in zip(changed, room.elements(), strict=True):
                table[partition] = _led_by(name, table[partition])
        return table
