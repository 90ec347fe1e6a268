"""The least that a change of the ring can move: a linear program over shares and zone caps.

Each replica of each arc is a variable between 0 and 1 for every member, and costs 1 where that
member did not hold the arc before. Lists have their length, loads lie between floor and ceil of
the share, zones below their cap. Its minimum is a lower bound for any planner; the program is a
flow, so some plan reaches it.
"""

from __future__ import annotations

import numpy as np
from scipy.optimize import linprog
from scipy.sparse import coo_matrix, vstack

from dynamo.core.cluster.planner import Members, Owners, Quota


def moved(before: list[Owners], after: list[Owners]) -> int:
    """How many replicas did."""
    return sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))


def least_moves(before: list[Owners], members: Members, n: int) -> int:
    """How many replicas have to travel from a table to the best one for `members`."""
    quota = Quota(members, n, len(before))
    names, arcs = quota.names, len(before)
    zones = sorted(set(quota.zone.values()))
    columns = np.arange(arcs * len(names))
    arc, node = columns // len(names), columns % len(names)
    zone = np.array([zones.index(quota.zone[name]) for name in names])[node]

    def sums(rows: np.ndarray, count: int) -> coo_matrix:
        return coo_matrix((np.ones(len(columns)), (rows, columns)), shape=(count, len(columns)))

    loads = sums(node, len(names))
    solved = linprog(
        [float(name not in owners) for owners in before for name in names],
        A_ub=vstack([loads, -loads, sums(arc * len(zones) + zone, arcs * len(zones))]).tocsr(),
        b_ub=[
            *(quota.high[name] for name in names),
            *(-quota.low[name] for name in names),
            *[quota.zone_cap] * (arcs * len(zones)),
        ],
        A_eq=sums(arc, arcs).tocsr(),
        b_eq=[quota.length] * arcs,
        bounds=(0, 1),
        method="highs",
    )
    assert solved.success, solved.message
    return round(solved.fun)
