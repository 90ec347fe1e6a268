"""The planner compared with the optimum (`optimum`: a linear program over shares and zone caps).

Total moves must be within 2% of the bound. No single change of five or more moves may exceed it by
20%, provided that the ring has the recommended 30 replicas per node. (With fewer, about one change
in 2,000 does: 11 moves instead of 9.)

Moving a node to another zone is excluded. No command does that, and it is the only change for which
the planner, which settles zones before load, sometimes moves a third more than necessary.
"""

from __future__ import annotations

import random

import pytest

from dynamo.core.cluster.planner import plan
from tests.support.optimum import least_moves
from tests.support.plans import moved
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.heavy

Ring = dict[str, tuple[str, int]]


def change(rng: random.Random, members: Ring, zones: int) -> None:
    """Apply one commit's worth of changes: joins, a leave, a replacement or a new weight."""
    zone, weight = f"z{rng.randrange(zones)}", rng.choice([1, 1, 1, 2, 5])
    what = rng.choice(["join", "two join", "leave", "replace", "reweight"])
    if what in ("leave", "replace") and len(members) > 1:
        zone, weight = members.pop(rng.choice(sorted(members)))
    if what == "reweight":
        name = rng.choice(sorted(members))
        members[name] = (members[name][0], weight)
    for _ in range({"join": 1, "replace": 1, "two join": 2}.get(what, 0)):
        members[f"n{rng.randrange(10**6)}"] = (zone, weight)


@pytest.mark.parametrize("rings", slow_after(1, [25, 80]))
def test_random_changes_move_hardly_more_than_the_optimum(rings: int) -> None:
    total = bound = exact = cases = 0
    for seed in range(rings):
        rng = random.Random(seed)
        zones, partitions, n = (
            rng.randint(1, 5),
            rng.choice([64, 64, 256]),
            rng.choice([2, 3, 3, 3, 5]),
        )
        members: Ring = {
            f"m{i}": (f"z{i % zones}", rng.choice([1, 1, 1, 2])) for i in range(rng.randint(1, 24))
        }
        table = plan([()] * partitions, members, n)
        for _ in range(5):
            change(rng, members, zones)
            after = plan(table, members, n)
            moves, least = moved(table, after), least_moves(table, members, n)
            wide = partitions * n >= 30 * len(members)
            assert moves <= 1.2 * least or least < 5 or not wide, (seed, moves, least)
            total, bound, cases = total + moves, bound + least, cases + 1
            exact += moves == least
            table = after
    assert total <= 1.02 * bound
    assert exact >= 0.9 * cases
