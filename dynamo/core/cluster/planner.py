"""Replica placement: computes a new ownership table from the previous one and the members.

    plan([()] * 64, {"n1": ("", 1), "n2": ("", 1), "n3": ("", 1), "n4": ("", 1)}, n=3)

Placement is a stored table, not a function of the member set. In measurements, such functions
(tokens, rendezvous hashing, bounded loads) either gave some node 1.3 times its share or moved 1.3
to 2.5 times as many replicas as necessary on a join. Starting from the previous table gives every
node its share to within one replica and moves only what is needed.

    1  shares   compute exact replicas per node by weight, within the limits of zones and N
    2  keep     drop departed and duplicate owners, and those over the zone cap or list length
    3  fill     give each vacancy to the node furthest below its share whose zone has room
    4  level    shift replicas along shortest paths until every load equals its rounded share
    5  order    remaining owners keep their positions, and new owners fill the gaps

`primaries` then decides which owner comes first.

Step 4 finds an augmenting path in the flow network node - (partition, zone) - partition. One always
exists, because giving every partition the same fraction of every node is a valid flow with exactly
these shares. A shortest path stays valid while it is applied, since two of its edges that
conflicted at a partition would be joined by a shorter edge.

Invariants, held for any table and members, and tested on random histories of changes
  P1  Lists hold min(n, members) distinct members, and of one zone at most its cap.
  P2  Every load is floor or ceil of the node's share.
  P3  Same arguments, in whatever order of members: same plan. Nothing depends on hash() or sets.
  P4  A plan of a planned table changes nothing.

Ties go to the node that shares the fewest partitions with the other owners, then by a hash of
(node, load). Breaking ties by name balances load but yields few distinct owner lists: each node has
few peers to rebuild from, and a leave moves more than the leaving node's load.

Sources: Dynamo §6.2, strategy 3; Oulamara and Auvolat 2022 (Garage), placement as a flow.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Mapping, Sequence
from fractions import Fraction
from heapq import heapify, heappop, heappush
from typing import NamedTuple

import mmh3

Owners = tuple[str, ...]
Table = Sequence[Sequence[str]]
Members = Mapping[str, tuple[str, int]]  # name -> (zone, weight)


def plan(table: Table, members: Members, n: int) -> list[Owners]:
    """Return the target owners of each partition, in order of preference.

    `table` has one owner list per partition, all empty to bootstrap. `members` maps name to (zone,
    weight); other nodes lose their partitions. Lists are shorter than `n` only if there are fewer
    members. Raises ValueError if there are no members, or if `n` or a weight is below 1.

    Cost: about 10 us per replica placed and up to 0.1 ms per replica moved on a join.
    """
    quota = Quota(members, n, len(table))
    order = sorted(range(len(table)), key=_scatter)
    layout = _Layout([tuple(table[partition]) for partition in order], quota)
    _Filler(layout).fill()
    _level(quota, layout.load, layout.can_shift, layout.shift)
    planned: list[Owners] = [()] * len(table)
    for partition, owners in zip(order, _ordered(layout), strict=True):
        planned[partition] = owners
    return planned


def tie_of(current: Sequence[str], next_owners: Sequence[str]) -> int:
    """Return a 63-bit hash of two owner lists that is the same on every node.

    It orders records that two sides of a network partition wrote under the same version.
    """
    # Lengths come first, so that different pairs of lists never encode to the same bytes.
    names = [name.encode() for name in (*current, *next_owners)]
    head = ",".join(map(str, (len(current), len(next_owners), *map(len, names))))
    return mmh3.hash64(head.encode() + b";" + b"".join(names), signed=False)[0] >> 1


class _Rank(NamedTuple):
    """A node's position when nodes are sorted by load."""

    excess: int
    tie: int
    name: str


class Quota:
    """Each member's exact share of replicas, by weight, within the zone and partition limits.

    `share` is scaled by `scale`, a common denominator, so that loads and shares compare as
    integers. Zones take priority: a zone holds at most `zone_cap` replicas of a partition, the
    smallest number with which every partition can get all its owners.
    """

    __slots__ = ("high", "length", "low", "names", "scale", "share", "zone", "zone_cap")

    def __init__(self, members: Members, n: int, partitions: int) -> None:
        _check(members, n)
        self.names = sorted(members)
        self.zone = {name: members[name][0] for name in self.names}
        self.length = min(n, len(members))
        zones: dict[str, dict[str, int]] = {}
        for name in self.names:
            zones.setdefault(self.zone[name], {})[name] = members[name][1]
        sizes = [len(nodes) for nodes in zones.values()]
        self.zone_cap = -(-self.length // min(len(zones), self.length))
        while sum(min(self.zone_cap, size) for size in sizes) < self.length:
            self.zone_cap += 1
        totals = split_by_weight(
            Fraction(self.length * partitions),
            {zone: sum(nodes.values()) for zone, nodes in zones.items()},
            {zone: min(self.zone_cap, len(nodes)) * partitions for zone, nodes in zones.items()},
        )
        exact: dict[str, Fraction] = {}
        for zone, nodes in zones.items():
            exact |= split_by_weight(totals[zone], nodes, dict.fromkeys(nodes, partitions))
        self.scale = math.lcm(*(share.denominator for share in exact.values()))
        self.share = {name: int(share * self.scale) for name, share in exact.items()}
        self.low = {name: math.floor(share) for name, share in exact.items()}
        self.high = {name: math.ceil(share) for name, share in exact.items()}

    def of_first(self) -> Quota:
        """Return the quota for the first position of the lists: 1/`length` of each share."""
        first = Quota.__new__(Quota)
        first.names, first.zone, first.zone_cap = self.names, self.zone, self.zone_cap
        first.length, first.share, first.scale = 1, self.share, self.scale * self.length
        first.low = {name: self.share[name] // first.scale for name in self.names}
        first.high = {name: -(-self.share[name] // first.scale) for name in self.names}
        return first

    def excess(self, name: str, load: int) -> int:
        """Return how far a load is above the node's share, scaled. It is negative if below."""
        return load * self.scale - self.share[name]

    def key(self, name: str, load: int) -> _Rank:
        """Sorts nodes from most under their share to most over; ties by hash, not by name."""
        return _Rank(self.excess(name, load), mmh3.hash(f"{name} {load}"), name)


def _check(members: Members, n: int) -> None:
    if not members:
        raise ValueError("a ring needs at least one member")
    if n < 1:
        raise ValueError(f"n must be at least 1, not {n}")
    for name, (_, weight) in members.items():
        if weight < 1:
            raise ValueError(f"the weight of {name} must be at least 1, not {weight}")


def split_by_weight(
    total: Fraction, weights: Mapping[str, int], caps: Mapping[str, int]
) -> dict[str, Fraction]:
    """Divide `total` by weight; what exceeds a cap goes to the others."""
    shares: dict[str, Fraction] = {}
    rest = dict(weights)
    while rest:
        unit = total / sum(rest.values())
        full = [name for name, weight in rest.items() if unit * weight >= caps[name]]
        if not full:
            shares |= {name: unit * weight for name, weight in rest.items()}
            break
        for name in full:
            shares[name] = Fraction(caps[name])
            total -= caps[name]
            del rest[name]
    return shares


def _scatter(partition: int) -> int:
    """A fixed shuffle of the partitions, so that work spreads over the ring."""
    return partition * 0x9E3779B1 % (1 << 32)


class _Layout:
    """Owner lists being planned. Partitions are indexed in scattered order, which breaks ties."""

    __slots__ = ("held", "load", "moved", "old", "owners", "quota")

    def __init__(self, old: list[Owners], quota: Quota) -> None:
        self.quota = quota
        self.old = old
        self.owners = [self._kept(owners) for owners in old]
        self.moved = [0] * len(old)  # new owners per partition, each of which needs a transfer
        self.held: dict[str, list[int]] = {name: [] for name in quota.names}  # sorted partitions
        for partition, owners in enumerate(self.owners):
            for name in owners:
                self.held[name].append(partition)
        self.load = {name: len(partition_ids) for name, partition_ids in self.held.items()}

    def _kept(self, owners: Owners) -> list[str]:
        kept: list[str] = []
        for name in owners:
            if name in self.quota.zone and name not in kept and self.room(kept, name):
                kept.append(name)
        return kept[: self.quota.length]

    def room(self, owners: Iterable[str], name: str) -> bool:
        """Whether the zone of `name` may hold one more of these owners."""
        zone = self.quota.zone
        return sum(zone[owner] == zone[name] for owner in owners) < self.quota.zone_cap

    def give(self, partition: int, name: str) -> None:
        self.owners[partition].append(name)
        self.moved[partition] += name not in self.old[partition]
        insort(self.held[name], partition)
        self.load[name] += 1

    def _take(self, partition: int, name: str) -> None:
        self.owners[partition].remove(name)
        self.moved[partition] -= name not in self.old[partition]
        held = self.held[name]
        del held[bisect_left(held, partition)]
        self.load[name] -= 1

    def _legal(self, partition: int, src: str, dst: str) -> bool:
        owners, zone = self.owners[partition], self.quota.zone
        if dst in owners:
            return False
        return zone[src] == zone[dst] or self.room(owners, dst)

    def can_shift(self, src: str, dst: str) -> bool:
        """Return whether any partition of `src` can move to `dst`."""
        return any(self._legal(partition, src, dst) for partition in self.held[src])

    def shift(self, src: str, dst: str) -> None:
        """Move a partition from `src` to `dst`: one that needs no transfer, or the least moved."""
        best, best_moved = -1, self.quota.length + 1
        for partition in self.held[src]:
            old, moved = self.old[partition], self.moved[partition]
            free = (moved > 0 and src not in old) or dst in old
            if (free or moved < best_moved) and self._legal(partition, src, dst):
                best, best_moved = partition, moved
                if free:
                    break
        assert best >= 0, "a shortest path stays legal while it is applied"
        self._take(best, src)
        self.give(best, dst)


class _Filler:
    """Assigns vacancies to the nodes furthest below their share, emptiest partitions first.

    There is one heap per zone, so a partition skips a full zone in one step, and otherwise skips
    only its own owners, which are fewer than the cap. (A single heap took 11 s for 1,000 nodes.)

    Among the first `LOOK` nodes that are equally far below, the one that shares the fewest
    partitions with the existing owners wins, so each node shares data with as many peers as
    possible. (Random choice gave some of 100 nodes 40 peers where 61 were possible.)
    """

    LOOK = 8

    __slots__ = ("heaps", "layout", "quota", "shared")

    def __init__(self, layout: _Layout) -> None:
        self.layout = layout
        self.quota = layout.quota
        self.heaps: dict[str, list[_Rank]] = {}
        for name in self.quota.names:
            key = self.quota.key(name, layout.load[name])
            self.heaps.setdefault(self.quota.zone[name], []).append(key)
        for heap in self.heaps.values():
            heapify(heap)
        # How many partitions a node shares with each other node.
        self.shared: dict[str, dict[str, int]] = {name: {} for name in self.quota.names}

    def fill(self) -> None:
        for owners in self.layout.owners:
            for i, name in enumerate(owners):
                self._count_shared(name, owners[:i])
        for count in range(self.quota.length):
            for partition, owners in enumerate(self.layout.owners):
                if len(owners) == count:
                    self._fill_one(partition, owners)

    def _count_shared(self, name: str, owners: list[str]) -> None:
        for owner in owners:
            for a, b in ((name, owner), (owner, name)):
                self.shared[a][b] = self.shared[a].get(b, 0) + 1

    def _fill_one(self, partition: int, owners: list[str]) -> None:
        popped = self._neediest(owners)
        free = [entry for entry in popped if entry.name not in owners]
        # Below `length` owners, some zone is below both its cap and its size.
        assert free, "P1"
        best = min(free, key=lambda entry: (self._shared_with(entry.name, owners), entry))
        name = best.name
        self._count_shared(name, owners)
        self.layout.give(partition, name)
        for entry in popped:
            back = entry if entry is not best else self.quota.key(name, self.layout.load[name])
            heappush(self.heaps[self.quota.zone[back.name]], back)

    def _shared_with(self, name: str, owners: list[str]) -> int:
        shared = self.shared[name]
        return sum(shared.get(owner, 0) for owner in owners)

    def _neediest(self, owners: list[str]) -> list[_Rank]:
        """Pop up to `LOOK` equally underloaded nodes from zones with room, plus any owners passed.

        The caller pushes them back.
        """
        popped: list[_Rank] = []
        candidates: list[_Rank] = []
        look = self.LOOK if owners else 1
        inside = [self.quota.zone[owner] for owner in owners]
        cap = self.quota.zone_cap
        tops = [heap[0] for zone, heap in self.heaps.items() if heap and inside.count(zone) < cap]
        heapify(tops)
        while (
            tops
            and len(candidates) < look
            and (not candidates or tops[0].excess == candidates[0].excess)
        ):
            entry = heappop(tops)
            heap = self.heaps[self.quota.zone[entry.name]]
            popped.append(heappop(heap))
            if entry.name not in owners:
                candidates.append(entry)
            if heap:
                heappush(tops, heap[0])
        return popped


def _level(
    quota: Quota,
    load: dict[str, int],
    can_shift: Callable[[str, str], bool],
    shift: Callable[[str, str], None],
) -> None:
    """Shift units until every load is floor or ceil of its share, or no path is left.

    Loads above their ceiling push first, then those below their floor pull. Each path ends where it
    helps most: at a node past the other bound if one can be reached, otherwise at one with slack.
    """
    for forward in (True, False):
        wanting = _beyond(quota, load, forward)
        while wanting:
            start = wanting[0]
            path = _path(start, _beyond(quota, load, not forward), load, quota, can_shift, forward)
            path = path or _path(
                start, _slack(quota, load, forward), load, quota, can_shift, forward
            )
            for src, dst in path:
                shift(src, dst)
            # Without a path, this node is left unchanged (only first positions can get stuck).
            stuck = wanting[1:]
            wanting = _beyond(quota, load, forward) if path else stuck


def _beyond(quota: Quota, load: Mapping[str, int], above: bool) -> list[str]:
    """Nodes outside their bounds on one side, worst first."""
    if above:
        names = [name for name in quota.names if load[name] > quota.high[name]]
    else:
        names = [name for name in quota.names if load[name] < quota.low[name]]
    return sorted(names, key=lambda name: quota.key(name, load[name]), reverse=above)


def _slack(quota: Quota, load: Mapping[str, int], forward: bool) -> list[str]:
    """Nodes that can take a unit (forward) or give one and stay within their bounds."""
    if forward:
        return [name for name in quota.names if load[name] < quota.high[name]]
    return [name for name in quota.names if load[name] > quota.low[name]]


def _path(
    start: str,
    goals: Sequence[str],
    load: Mapping[str, int],
    quota: Quota,
    can_shift: Callable[[str, str], bool],
    forward: bool,
) -> list[tuple[str, str]]:
    """Return the shortest chain of shifts between `start` and a goal, in the order to apply them.

    Forward, units leave `start`; backward, they move to it. The search is breadth first, most
    imbalanced nodes first, so a direct shift is found immediately. The chain starts at the
    receiving end, so each node gives a unit before it gets one.
    """
    if not goals:
        return []
    wanted = dict.fromkeys(goals)
    unseen = sorted(
        (name for name in quota.names if name != start),
        key=lambda name: quota.key(name, load[name]),
        reverse=not forward,
    )
    came: dict[str, str] = {}
    queue = [start]
    for node in queue:
        for name in unseen:
            if can_shift(node, name) if forward else can_shift(name, node):
                came[name] = node
                queue.append(name)
                if name in wanted:
                    return _steps(name, came, forward)
        unseen = [name for name in unseen if name not in came]
    return []


def _steps(end: str, came: Mapping[str, str], forward: bool) -> list[tuple[str, str]]:
    steps: list[tuple[str, str]] = []
    while end in came:
        steps.append((came[end], end) if forward else (end, came[end]))
        end = came[end]
    return steps if forward else steps[::-1]


def _ordered(layout: _Layout) -> list[Owners]:
    """Return ordered owner lists: remaining owners keep their positions, new ones fill the gaps."""
    length = layout.quota.length
    seats: list[list[str]] = []
    late: list[list[str]] = []
    for partition, (old, owners) in enumerate(zip(layout.old, layout.owners, strict=True)):
        row = [name if name in owners else "" for name in dict.fromkeys(old)][:length]
        row += [""] * (length - len(row))
        seats.append(row)
        added = [name for name in owners if name not in row]
        late.append(
            [name for _, name in sorted((mmh3.hash(f"{name} {partition}"), name) for name in added)]
        )
    _Firsts(seats, late, layout.quota).level()
    planned: list[Owners] = []
    for row, added in zip(seats, late, strict=True):
        queue = iter(added)
        planned.append(tuple(name or next(queue) for name in row))
    return planned


class _Firsts:
    """Chooses the first owner where that position is vacant and several new owners could fill it.

    Clients send requests to the first owner. At bootstrap, when every list is empty, each node
    therefore comes first in its share of the lists.
    """

    __slots__ = ("held", "late", "load", "open", "quota")

    def __init__(self, seats: list[list[str]], late: list[list[str]], quota: Quota) -> None:
        self.quota = quota.of_first()
        self.late = late
        self.load = dict.fromkeys(quota.names, 0)
        self.held: dict[str, list[int]] = {name: [] for name in quota.names}
        for row, added in zip(seats, late, strict=True):
            if row[0] or len(added) == 1:
                self.load[row[0] or added[0]] += 1
        self.open = [
            partition
            for partition, row in enumerate(seats)
            if not row[0] and len(late[partition]) > 1
        ]

    def level(self) -> None:
        for partition in self.open:
            first = min(
                self.late[partition], key=lambda name: self.quota.key(name, self.load[name])
            )
            self._put_first(partition, first)
        if self.open:
            _level(self.quota, self.load, self._can_shift, self._shift)

    def _put_first(self, partition: int, name: str) -> None:
        self.late[partition].remove(name)
        self.late[partition].insert(0, name)
        self.held[name].append(partition)
        self.load[name] += 1

    def _can_shift(self, src: str, dst: str) -> bool:
        return any(dst in self.late[partition] for partition in self.held[src])

    def _shift(self, src: str, dst: str) -> None:
        partition = next(partition for partition in self.held[src] if dst in self.late[partition])
        self.held[src].remove(partition)
        self.load[src] -= 1
        self._put_first(partition, dst)
