"""Members and random changes for the planner, and checks of its plans."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator

from dynamo.core.cluster.planner import Members, Owners, Quota


def flat(count: int) -> dict[str, tuple[str, int]]:
    """`count` equal members in one zone."""
    return {f"n{i}": ("", 1) for i in range(1, count + 1)}


def empty(partitions: int) -> list[Owners]:
    return [()] * partitions


def loads(planned: list[Owners], members: Members) -> dict[str, int]:
    count = Counter(name for owners in planned for name in owners)
    return {name: count[name] for name in members}


def moved(before: list[Owners], after: list[Owners]) -> int:
    """Count the replicas that have to be transferred."""
    return sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))


def peers(planned: list[Owners]) -> dict[str, int]:
    met: dict[str, set[str]] = {}
    for owners in planned:
        for name in owners:
            met.setdefault(name, set()).update(owners)
    return {name: len(others) - 1 for name, others in met.items()}


def check(planned: list[Owners], members: Members, n: int) -> None:
    """Check invariants P1 and P2."""
    quota = Quota(members, n, len(planned))
    for owners in planned:
        assert len(owners) == min(n, len(members)), "P1"
        assert len(set(owners)) == len(owners), "P1"
        assert all(name in members for name in owners), "P1"
        zones = Counter(members[name][0] for name in owners)
        assert max(zones.values()) <= quota.zone_cap, "P1"
    for name, load in loads(planned, members).items():
        assert quota.low[name] <= load <= quota.high[name], "P2"


def histories(seed: int, count: int) -> Iterator[tuple[random.Random, int, int, int]]:
    """(rng, arcs, n, zones) of `count` random rings."""
    for case in range(count):
        rng = random.Random(seed * 10_000 + case)
        yield rng, rng.choice([16, 64, 128]), rng.choice([1, 2, 3, 3, 3, 4, 5]), rng.randint(1, 5)


def change(rng: random.Random, members: dict[str, tuple[str, int]], zones: int) -> None:
    """Apply one random change: join, leave, replace, reweight or change of zone."""
    zone = f"z{rng.randint(1, zones)}"
    weight = rng.choice([1, 1, 1, 2, 5])
    what = rng.choice(["join", "join", "leave", "replace", "reweight", "rezone"])
    if what in ("leave", "replace") and len(members) > 1:
        del members[rng.choice(sorted(members))]
    if what in ("join", "replace"):
        members[f"n{rng.randrange(10**6)}"] = (zone, weight)
    elif what in ("reweight", "rezone"):
        name = rng.choice(sorted(members))
        old = members[name]
        members[name] = (old[0], weight) if what == "reweight" else (zone, old[1])
