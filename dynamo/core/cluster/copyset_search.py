"""Chooses few replica sets, and how many partitions each one stores (see `copysets`).

An *order* of the nodes defines a layout. The first N nodes form a set and fill up together. A node
that reaches its share is succeeded by the next one, so it shares data only with its neighbours in
the order. For six equal nodes and N=3:

    aligned     ABC DEF                     N - 1 peers per node
    staggered   ABC BCD CDE DEF EFA FAB     2 (N - 1) peers per node

With weights or zones, the number of peers depends on the order. A local search of bounded length
starts from the order of the previous layout. It minimizes the peers above the limit, and then the
data to move. It can miss a layout that exists.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from itertools import combinations
from typing import NamedTuple

import mmh3

from dynamo.core.cluster.planner import Owners, Quota

Layout = Counter[Owners]  # sorted replica set -> number of partitions
TRIALS_PER_NODE = 20
WORK_MAX = 30_000  # trials times replica pairs, which bounds the time in a large ring
ROUNDINGS = 8  # ways of rounding a layout to whole partitions


def peer_counts(sets: Iterable[Owners]) -> dict[str, int]:
    """Return the number of other nodes with which each node shares a replica set."""
    peers: dict[str, set[str]] = {}
    for owners in sets:
        for name in owners:
            peers.setdefault(name, set()).update(owners)
    return {name: len(names) - 1 for name, names in peers.items()}


def excess_peers(layout: Layout, width: int) -> int:
    """Return the number of peers above `width`, summed over all nodes."""
    return sum(max(0, count - width) for count in peer_counts(layout).values())


def imbalance(layout: Layout, quota: Quota) -> int:
    """Return the number of replicas by which the nodes miss their rounded shares (P2)."""
    loads = dict.fromkeys(quota.names, 0)
    for owners, size in layout.items():
        for name in owners:
            loads[name] += size
    return sum(max(0, quota.low[x] - load, load - quota.high[x]) for x, load in loads.items())


class _Trial(NamedTuple):
    excess: int
    kept: int  # how many partitions each pair of nodes still shares, summed over all pairs
    order: list[str]
    is_staggered: bool
    layout: Layout


def search(previous: Layout, quota: Quota, width: int) -> Layout:
    """Return a layout that resembles `previous`. It obeys P1, but rounding may violate P2."""
    shared_before = _shared_partitions(previous)

    def trial(order: list[str], is_staggered: bool) -> _Trial:
        layout = _rounded(_Sweep(order, is_staggered, quota).sets(), quota, previous.total())
        # Correcting the balance by one replica can add a peer to each node of a set.
        excess = excess_peers(layout, width) + imbalance(layout, quota) * quota.length
        kept = (_shared_partitions(layout) & shared_before).total()
        return _Trial(excess, kept, order, is_staggered, layout)

    def improved(order: list[str]) -> _Trial:
        best = min(trial(order, True), trial(order, False), key=_cost)
        pairs = len(order) * math.comb(quota.length, 2)
        for number in range(min(TRIALS_PER_NODE * len(order), WORK_MAX // pairs)):
            varied = _varied(best.order, quota.length, number)
            best = min(trial(varied, best.is_staggered), best, key=_cost)
        return best

    known = [name for name in _order_of(previous, quota) if name in quota.share]
    order = list(dict.fromkeys(known + _spread(quota.names, quota)))
    best = improved(order)
    if best.excess:
        best = min(best, improved(_spread(order, quota)), key=_cost)
    return best.layout


def _cost(trial: _Trial) -> tuple[int, int]:
    return trial.excess, -trial.kept


def _shared_partitions(layout: Layout) -> Counter[tuple[str, str]]:
    shared: Counter[tuple[str, str]] = Counter()
    for owners, size in layout.items():
        for pair in combinations(owners, 2):
            shared[pair] += size
    return shared


def _spread(order: list[str], quota: Quota) -> list[str]:
    """Reorder the nodes so that each zone is evenly spread, with its largest nodes first."""
    totals, placed, position = Counter[str](), Counter[str](), {}
    for name, share in quota.share.items():
        totals[quota.zone[name]] += share
    for name in sorted(order, key=lambda name: -quota.share[name]):
        zone = quota.zone[name]
        position[name] = placed[zone] / totals[zone], zone
        placed[zone] += quota.share[name]
    return sorted(position, key=position.__getitem__)


def _order_of(layout: Layout, quota: Quota) -> list[str]:
    """Recover a layout's order by walking from each set to the most similar remaining one.

    Isolated sets of equal nodes come first, so that a change to the others does not shift them.
    """
    remaining = sorted(layout, key=lambda x: (-layout[x], x))[: 2 * len(quota.names)]
    uses = Counter(name for owners in remaining for name in owners)
    is_uneven = {owners: len({*map(quota.share.get, owners)}) > 1 for owners in remaining}
    walk: list[Owners] = []
    while remaining:
        last = {*walk[-1]} if walk else set()
        adjacent = [owners for owners in remaining if not last.isdisjoint(owners)]
        owners = min(
            adjacent or remaining,
            key=lambda x: (-len(last.intersection(x)), is_uneven[x], sum(map(uses.__getitem__, x))),
        )
        remaining.remove(owners)
        uses.subtract(owners)
        walk.append(owners)
    order: list[str] = []
    for index, owners in enumerate(walk):
        following = walk[index : index + len(owners)]
        order += sorted(owners, key=lambda name: [name in other for other in following])
    return list(dict.fromkeys(order))


def _varied(order: list[str], n: int, number: int) -> list[str]:
    """Rotate the order or move up to `n` nodes, usually near the end, where new nodes are."""

    def draw(purpose: str, limit: int) -> int:
        return mmh3.hash(f"{purpose} {number}", signed=False) % limit

    def position(purpose: str) -> int:
        span = len(order) if draw(f"{purpose} span", 2) else min(len(order), 4 * n)
        return len(order) - 1 - draw(purpose, span)

    start, target = position("start"), position("target")
    if not draw("rotate", 4):
        return order[start:] + order[:start]
    end = start + 1 + draw("size", n)
    rest = order[:start] + order[end:]
    return rest[:target] + order[start:end] + rest[target:]


class _Sweep:
    """Turns an order into replica sets of exact, fractional sizes.

    No node's remaining share exceeds the remaining partitions, and no zone's exceeds `zone_cap`
    times as many. A node or zone that reaches this limit is in every later set. A valid set
    therefore always exists, and every node gets exactly its share.
    """

    def __init__(self, order: list[str], is_staggered: bool, quota: Quota) -> None:
        self._quota = quota
        n, cap = quota.length, quota.zone_cap
        scale = n * math.lcm(*range(1, cap + 1)) ** (n // cap)  # makes every division exact
        self._node_left = {name: quota.share[name] * scale for name in order}
        self._left = sum(self._node_left.values()) // n
        self._zone_left: Counter[str] = Counter()
        for name, share in self._node_left.items():
            self._zone_left[quota.zone[name]] += share
        # Staggering defers part of the first nodes' shares to the end of the queue.
        self._queue = dict(self._node_left)
        first = order[: n - 1] if is_staggered else []
        self._deferred = {x: self._queue[x] * (n - 1 - i) // n for i, x in enumerate(first)}

    def sets(self) -> list[tuple[Owners, int]]:
        """Return the sets in order, with their relative sizes."""
        sets = []
        while self._left:
            owners = self._next_set()
            size = self._largest_size(owners)
            sets.append((tuple(sorted(owners)), size))
            self._left -= size
            for name in owners:
                self._zone_left[self._quota.zone[name]] -= size
                self._node_left[name] -= size
                if self._node_left[name] == self._deferred.get(name, 0):
                    del self._queue[name]
                    if self._deferred.pop(name, 0):
                        self._queue[name] = 0
        return sets

    def _next_set(self) -> list[str]:
        zone, cap = self._quota.zone, self._quota.zone_cap
        owners = [name for name, left in self._node_left.items() if left == self._left]
        zones = [zone[name] for name in owners]
        required = [x for x, left in self._zone_left.items() if left == cap * self._left]
        for wanted in (*required, None):
            for name in self._queue:
                if len(owners) == self._quota.length:
                    return owners
                has_room = zones.count(zone[name]) < cap
                if wanted in (zone[name], None) and has_room and name not in owners:
                    owners.append(name)
                    zones.append(zone[name])
        return owners

    def _largest_size(self, owners: list[str]) -> int:
        """Return the size at which an owner is full, or another node or a zone is required."""
        cap, zones = self._quota.zone_cap, [self._quota.zone[name] for name in owners]
        others = [left for name, left in self._node_left.items() if name not in owners]
        limits = [self._node_left[name] - self._deferred.get(name, 0) for name in owners]
        for zone, left in self._zone_left.items():
            if absent := cap - zones.count(zone):
                limits.append((cap * self._left - left) // absent)
        return min(*limits, self._left - max(others, default=0))


def _rounded(sets: list[tuple[Owners, int]], quota: Quota, partitions: int) -> Layout:
    """Round the boundaries between the sets, which gives a node in consecutive sets P2."""
    total, layouts = sum(size for _, size in sets), []
    for offset in range(ROUNDINGS):
        layout, position, start = Layout(), 0, 0
        for owners, size in sets:
            position += size
            end = (position * partitions + total * offset // ROUNDINGS) // total
            layout[owners] += end - start
            start = end
        layouts.append((imbalance(layout, quota), +layout))
        if not layouts[-1][0]:
            break
    return min(layouts, key=lambda pair: pair[0])[1]
