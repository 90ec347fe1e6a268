"""Replica placement with a limited scatter width: the number of peers that share a node's data.

`planner` spreads each node's partitions over as many peers as possible, so a large ring has many
replica sets, and a batch of writes is split among all of them. This module plans a table with few
sets (copysets). `copyset_search` chooses them, and each partition goes to the most similar one.

P1 to P4 of `planner` hold, and take priority over the width.

Source: Cidon et al., Copysets: reducing the frequency of data loss in cloud storage, 2013.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from dynamo.core.cluster import planner
from dynamo.core.cluster.copyset_search import Layout, excess_peers, imbalance, search
from dynamo.core.cluster.planner import Members, Owners, Quota


def plan(
    table: Sequence[Owners], members: Members, n: int, width: int, target: Sequence[Owners] = ()
) -> list[Owners]:
    """Like `planner.plan`, with at most `width` peers per node if possible. 0 is unlimited.

    `target` is the table towards which `table` is moving, if any. Its sets are preferred.
    """
    unlimited = planner.plan(table, members, n)
    if not width:
        return unlimited
    quota = Quota(members, n, len(table))
    first = best = layout_of(unlimited)
    previous = layout_of(target or table)
    while excess := excess_peers(best, width):
        layout = search(previous, quota, width)
        if imbalance(layout, quota):
            layout = layout_of(planner.plan(sorted(layout.elements()), members, n))
        if excess_peers(layout, width) < excess:
            best = layout
        elif previous == best:  # planning the result would repeat this search (P4)
            break
        previous = best
    return unlimited if best is first else _assign(table, best)


def spread(table: Sequence[Owners], members: Members, n: int) -> list[Owners]:
    """Return a table with the many replica sets of a new ring, keeping replicas where possible."""
    return _assign(table, layout_of(planner.plan([()] * len(table), members, n)))


def layout_of(table: Sequence[Owners]) -> Layout:
    """Count the partitions of each replica set."""
    return Counter(tuple(sorted(owners)) for owners in table)


def _assign(table: Sequence[Owners], layout: Layout) -> list[Owners]:
    """Give each partition a set, starting with those that can keep the most replicas."""
    room = dict(sorted(layout.items()))
    sets_of: dict[str, list[Owners]] = {}
    for replicas in room:
        for name in replicas:
            sets_of.setdefault(name, []).append(replicas)
    planned: list[Owners] = [()] * len(table)
    for kept in range(len(next(iter(room))), 0, -1):
        choices = {}
        for partition, owners in enumerate(table):
            if not planned[partition]:
                common = Counter(x for name in owners for x in sets_of.get(name, ()))
                choices[partition] = [x for x, count in common.items() if count == kept]
        for partition in sorted(choices, key=lambda partition: len(choices[partition])):
            replicas = max(choices[partition], key=room.__getitem__, default=())
            if room.get(replicas):
                room[replicas] -= 1
                planned[partition] = replicas
    vacant = Counter(room).elements()
    return [_in_order(x or next(vacant), old) for x, old in zip(planned, table, strict=True)]


def _in_order(replicas: Owners, old: Owners) -> Owners:
    """List the remaining owners in their previous order, followed by the new ones."""
    return tuple(name for name in dict.fromkeys((*old, *replicas)) if name in replicas)
