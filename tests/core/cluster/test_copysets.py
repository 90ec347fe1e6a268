"""Planning with a scatter width: the limit on peers, invariants P1-P4, and the data moved."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from dynamo.core.cluster import copysets, planner, primaries
from dynamo.core.cluster.planner import Members, Owners
from tests.support.plans import change, check, empty, flat, histories, moved, peers
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.thorough


def zoned(count: int, zones: int) -> dict[str, tuple[str, int]]:
    return {f"n{i + 1}": (f"z{i % zones}", 1) for i in range(count)}


def planned(table: list[Owners], members: Members, n: int, width: int) -> list[Owners]:
    result = primaries.concentrate(copysets.plan(table, members, n, width), members)
    check(result, members, n)
    return result


def limited(members: Members, width: int, n: int = 3, partitions: int = 1024) -> list[Owners]:
    return planned(planner.plan(empty(partitions), members, n), members, n, width)


@pytest.mark.parametrize(("width", "sets"), [(2, 4), (4, 12)])
def test_twelve_nodes_have_few_sets_and_four_primaries(width: int, sets: int) -> None:
    table = limited(flat(12), width)
    assert set(peers(table).values()) == {width}
    assert len({frozenset(owners) for owners in table}) == sets
    assert len({(owners[0], frozenset(owners)) for owners in table}) == sets
    assert list(Counter(owners[0] for owners in table).values()) == [256] * 4


@pytest.mark.parametrize(("nodes", "width", "most"), [(48, 2, 16), (48, 4, 17), (12, 4, 6)])
def test_few_primaries_are_spread_over_the_zones(nodes: int, width: int, most: int) -> None:
    members = zoned(nodes, 3)
    table = limited(members, width, partitions=192)
    by_zone = Counter(members[owners[0]][0] for owners in table)
    assert all(56 <= by_zone[zone] <= 72 for zone in ("z0", "z1", "z2")), by_zone
    assert len({owners[0] for owners in table}) <= most
    assert primaries.concentrate(table, members) == table


def test_spreading_restores_the_peers_and_keeps_most_replicas() -> None:
    before = limited(zoned(12, 3), 4, partitions=256)
    table = copysets.spread(before, zoned(12, 3), 3)
    check(table, zoned(12, 3), 3)
    assert set(peers(table).values()) == {8}, "every node of the other zones"
    assert moved(before, table) < 0.35 * 3 * 256
    assert planner.plan(table, zoned(12, 3), 3) == table


def test_a_ring_without_a_width_or_within_it_is_planned_as_usual() -> None:
    table = planner.plan(empty(64), flat(6), 3)
    usual = planner.plan(table, flat(7), 3)
    assert copysets.plan(table, flat(7), 3, 0) == copysets.plan(table, flat(7), 3, 6) == usual


def test_balance_takes_priority_over_a_width_that_cannot_be_met() -> None:
    table = limited(flat(7), 2, partitions=64)
    assert sorted(peers(table).values()) == [2, 2, 2, 3, 3, 3, 3]
    assert copysets.plan(table, flat(7), 3, 2) == table


def test_a_replacement_moves_only_the_replicas_of_the_old_node() -> None:
    members = flat(8)
    table = limited(members, 4, partitions=64)
    members["new"] = members.pop("n3")
    renamed = [tuple("new" if name == "n3" else name for name in owners) for owners in table]
    assert copysets.plan(renamed, members, 3, 4) == renamed


@pytest.mark.heavy
@pytest.mark.parametrize("n", [2, 3, 4, 5])
def test_equal_nodes_meet_twice_the_least_width_at_any_ring_size(n: int) -> None:
    for count in range(1, 20):
        table = limited(flat(count), 2 * (n - 1), n, 256)
        assert max(peers(table).values()) <= 2 * (n - 1), count
        if count >= 2 * n:
            assert len({owners[0] for owners in table}) == -(-count // n), count


@pytest.mark.heavy
@pytest.mark.parametrize("zones", slow_after(1, [2, 4, 3, 5]))
def test_a_ring_that_grows_evenly_in_zones_keeps_a_width_of_four(zones: int) -> None:
    table = empty(1024)
    for count in range(3, 20):
        table = planned(table, zoned(count, zones), 3, 4)
        assert max(peers(table).values()) <= 4, count


@pytest.mark.parametrize("count", slow_after(1, [12, 50, 120]))
def test_a_join_or_leave_of_an_equal_node_moves_less_than_three_times_the_minimum(
    count: int,
) -> None:
    members = flat(count)
    table = limited(members, 4)
    for name in "a", "b", "n5", "n9", "c":
        if members.pop(name, None) is None:
            members[name] = ("", 1)
        before, table = table, planned(table, members, 3, 4)
        assert max(peers(table).values()) == 4
        assert moved(before, table) <= 2.7 * moved(before, planner.plan(before, members, 3))


@pytest.mark.parametrize("width", [4, 6])
def test_a_node_of_twice_the_weight_keeps_the_width(width: int) -> None:
    members = flat(12) | {"n4": ("", 2)}
    before = limited(flat(12), width)
    table = planned(before, members, 3, width)
    assert max(peers(table).values()) <= width
    assert moved(before, table) < (0.3 if width == 4 else 0.12) * 3 * 1024


def test_a_change_during_a_move_continues_towards_the_same_sets() -> None:
    start = planner.plan(empty(1024), flat(12), 3)
    target = planned(start, flat(12), 3, 4)
    current = target[:50] + start[50:]
    table = copysets.plan(current, flat(13), 3, 4, target)
    assert len(copysets.layout_of(table).keys() & copysets.layout_of(target).keys()) == 10


@pytest.mark.parametrize(
    "seed",
    [
        0,
        *(pytest.param(seed, marks=pytest.mark.heavy) for seed in range(1, 4)),
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 9)),
    ],
)
def test_random_histories_keep_the_invariants(seed: int) -> None:
    for rng, partitions, n, zones in histories(seed, 4 if seed else 1):
        members, table = zoned(rng.randint(1, 12 if seed else 6), zones), empty(partitions)
        for _ in range(5 if seed else 2):
            width = rng.choice((1, n, 2 * n - 1, 3 * n))
            before, table = table, planned(table, members, n, width)
            assert planned(table, members, n, width) == table, "P4"
            shuffled = dict(random.Random(seed).sample(sorted(members.items()), len(members)))
            assert planned(before, shuffled, n, width) == table, "P3"
            change(rng, members, zones)
            n = rng.choice((n, n, n, rng.randint(1, 5)))
