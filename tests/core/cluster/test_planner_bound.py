"""The planner against the true optimum (`optimum`: a linear program over shares and zone caps).

The figures to hold: all moves together within 2 % of the bound, and no single change of five moves
or more beyond 20 % where the ring has the 30 replicas per node that its rule asks for (below that
one in 2,000 is: 11 moves for 9).

Moving a node to another zone is left out: no command does it, and it is the one change where the
planner, which settles zones before loads, now and then moves a third more than it must.
"""

from __future__ import annotations

import random

import pytest

from dynamo.core.cluster.planner import plan
from tests.support.optimum import least_moves, moved

pytestmark = pytest.mark.thorough

Ring = dict[str, tuple[str, int]]


def change(rng: random.Random, members: Ring, zones: int) -> None:
    """What an operator commits at once: joins, leaves, a replacement, another weight."""
    zone, weight = f"z{rng.randrange(zones)}", rng.choice([1, 1, 1, 2, 5])
    what = rng.choice(["join", "two join", "leave", "replace", "reweight"])
    if what in ("leave", "replace") and len(members) > 1:
        zone, weight = members.pop(rng.choice(sorted(members)))
    if what == "reweight":
        name = rng.choice(sorted(members))
        members[name] = (members[name][0], weight)
    for _ in range({"join": 1, "replace": 1, "two join": 2}.get(what, 0)):
        members[f"n{rng.randrange(10**6)}"] = (zone, weight)


def test_random_changes_move_hardly_more_than_the_optimum() -> None:
    total = bound = exact = cases = 0
    for seed in range(80):
        rng = random.Random(seed)
        zones, arcs, n = rng.randint(1, 5), rng.choice([64, 64, 256]), rng.choice([2, 3, 3, 3, 5])
        members: Ring = {
            f"m{i}": (f"z{i % zones}", rng.choice([1, 1, 1, 2])) for i in range(rng.randint(1, 24))
        }
        table = plan([()] * arcs, members, n)
        for _ in range(5):
            change(rng, members, zones)
            after = plan(table, members, n)
            moves, least = moved(table, after), least_moves(table, members, n)
            wide = arcs * n >= 30 * len(members)
            assert moves <= 1.2 * least or least < 5 or not wide, (seed, moves, least)
            total, bound, cases = total + moves, bound + least, cases + 1
            exact += moves == least
            table = after
    assert total <= 1.02 * bound
    assert exact >= 0.9 * cases
