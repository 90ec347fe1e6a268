"""The minimum data movement for a ring change, as a linear program over shares and zone caps.

There is one variable between 0 and 1 for each pair of partition and member. It costs 1 if the
member did not hold the partition before. The constraints are that each preference list has the
required length, each member's load lies between the floor and ceiling of its share, and no zone
exceeds its cap. The minimum is a lower bound for any planner. The program is a network flow
problem, so some plan achieves it.
"""

from __future__ import annotations

import numpy as np
import pytest

from dynamo.core.cluster.planner import Members, Owners, Quota


def least_moves(before: list[Owners], members: Members, n: int) -> int:
    """Return the minimum number of replica moves from `before` to a valid table for `members`."""
    scipy = pytest.importorskip("scipy", reason="needs the test-thorough extra")
    quota = Quota(members, n, len(before))
    names, partitions = quota.names, len(before)
    zones = sorted(set(quota.zone.values()))
    columns = np.arange(partitions * len(names))
    partition, node = columns // len(names), columns % len(names)
    zone = np.array([zones.index(quota.zone[name]) for name in names])[node]

    def sums(rows: np.ndarray, count: int) -> object:
        entries = (np.ones(len(columns)), (rows, columns))
        return scipy.sparse.coo_matrix(entries, shape=(count, len(columns)))

    loads = sums(node, len(names))
    solved = scipy.optimize.linprog(
        [float(name not in owners) for owners in before for name in names],
        A_ub=scipy.sparse.vstack(
            [loads, -loads, sums(partition * len(zones) + zone, partitions * len(zones))]
        ).tocsr(),
        b_ub=[
            *(quota.high[name] for name in names),
            *(-quota.low[name] for name in names),
            *[quota.zone_cap] * (partitions * len(zones)),
        ],
        A_eq=sums(partition, partitions).tocsr(),
        b_eq=[quota.length] * partitions,
        bounds=(0, 1),
        method="highs",
    )
    assert solved.success, solved.message
    return round(solved.fun)
