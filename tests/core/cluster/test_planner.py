"""Partition planner: balance, minimal movement and determinism.

The tests use irregular tables and seeded histories of joins, leaves and changes of weight and zone.
Each plan is checked against invariants P1-P4 of `planner`, and against lower bounds that apply to
any planner.
"""

from __future__ import annotations

from collections import Counter

import pytest

from dynamo.core.cluster.planner import Members, Owners, Quota, plan, tie_of
from tests.support.plans import change, check, empty, flat, histories, loads, moved, peers

# Hash of the table in test_bootstrap_plan_is_stable_across_releases.
PINNED_TIE = 7932096634635391183


def least_moves(before: list[Owners], members: Members, n: int) -> int:
    """Lower bound on moves in one zone: vacancies plus overload, or underload if greater."""
    quota = Quota(members, n, len(before))
    kept = loads(before, members)
    holes = sum(
        min(n, len(members)) - len([o for o in owners if o in members]) for owners in before
    )
    over = sum(max(0, kept[name] - quota.high[name]) for name in members)
    under = sum(max(0, quota.low[name] - kept[name]) for name in members)
    return max(holes + over, under)


@pytest.mark.thorough
def test_random_histories_keep_shares_zones_and_the_fixpoint() -> None:
    for rng, partitions, n, zones in histories(seed=1, count=60):
        members = {f"m{i}": (f"z{1 + i % zones}", 1) for i in range(rng.randint(1, 12))}
        table = empty(partitions)
        for _ in range(8):
            table = plan(table, members, n)
            check(table, members, n)
            assert plan(table, members, n) == table, "P4"
            change(rng, members, zones)


@pytest.mark.thorough
def test_equal_members_in_one_zone_need_near_minimal_moves() -> None:
    """Random joins, leaves and replacements. The lower bound is sometimes one replica short."""
    total = bound = 0
    for rng, partitions, _, _ in histories(seed=2, count=40):
        members = flat(rng.randint(3, 16))
        table = plan(empty(partitions), members, 3)
        for step in range(8):
            what = rng.choice(["join", "leave", "replace"])
            if what != "join" and len(members) > 4:
                del members[rng.choice(sorted(members))]
            if what != "leave":
                members[f"j{step}"] = ("", 1)
            after = plan(table, members, 3)
            least = least_moves(table, members, 3)
            assert moved(table, after) <= max(least + 2, 1.2 * least)
            total, bound = total + moved(table, after), bound + least
            table = after
    assert total <= 1.005 * bound


@pytest.mark.parametrize("count", [3, 5, 6, 9, 32])
def test_a_join_moves_only_to_the_newcomer_and_at_most_its_share(count: int) -> None:
    before = plan(empty(256), flat(count), 3)
    members = flat(count) | {"new": ("", 1)}
    after = plan(before, members, 3)
    assert loads(after, members)["new"] == moved(before, after)
    assert moved(before, after) <= 256 * 3 / (count + 1)


@pytest.mark.parametrize("count", [4, 6, 9, 32])
def test_a_leave_moves_only_what_the_leaver_held(count: int) -> None:
    before = plan(empty(256), flat(count), 3)
    held = loads(before, flat(count))["n2"]
    members = flat(count)
    del members["n2"]
    after = plan(before, members, 3)
    assert moved(before, after) == held
    for old, new in zip(before, after, strict=True):
        assert [n for n in new if n in old] == [n for n in old if n != "n2"]


@pytest.mark.parametrize("count", [4, 6, 12])
def test_two_concurrent_joins_move_at_most_one_replica_per_partition(count: int) -> None:
    """A partition that keeps two of its three replicas keeps its quorum even if the move fails."""
    before = plan(empty(256), flat(count), 3)
    after = plan(before, flat(count) | {"x": ("", 1), "y": ("", 1)}, 3)
    assert max(moved([old], [new]) for old, new in zip(before, after, strict=True)) == 1


def test_replacement_takes_exactly_the_positions_of_the_replaced_node() -> None:
    before = plan(empty(256), flat(9), 3)
    members = flat(9) | {"new": ("", 1)}
    del members["n4"]
    after = plan(before, members, 3)
    assert after == [tuple("new" if n == "n4" else n for n in owners) for owners in before]


def test_survivors_keep_their_position_and_newcomers_take_the_gaps() -> None:
    after = plan([("a", "b", "c")], dict.fromkeys("acde", ("", 1)), 3)
    assert after[0][0] == "a"
    assert after[0][2] == "c"
    assert after[0][1] in "de"


@pytest.mark.invariant("P1", "P4")
def test_invalid_tables_are_repaired() -> None:
    """A merge of concurrent changes can produce duplicates, non-members and overlong lists."""
    members = flat(4)
    table = [("n1", "n1", "n2"), ("gone", "n3"), ("n4", "n3", "n2", "n1"), (), ("n1",), ()]
    after = plan(table, members, 3)
    check(after, members, 3)
    assert after[0][0] == "n1"
    assert after[1][1] == "n3"
    assert plan(after, members, 3) == after


def test_fewer_members_than_n_give_shorter_lists_that_grow_back() -> None:
    one = plan(empty(16), flat(1), 3)
    assert one == [("n1",)] * 16
    two = plan(one, flat(2), 3)
    assert two == [("n1", "n2")] * 16
    three = plan(two, flat(3), 3)
    assert three == [("n1", "n2", "n3")] * 16


@pytest.mark.invariant("P3")
def test_the_order_of_members_makes_no_difference() -> None:
    for rng, partitions, n, zones in histories(seed=3, count=20):
        members = {f"m{i}": (f"z{i % zones}", rng.randint(1, 3)) for i in range(rng.randint(1, 14))}
        first = plan(empty(partitions), members, n)
        shuffled = list(members.items())
        rng.shuffle(shuffled)
        assert plan(empty(partitions), dict(shuffled), n) == first
        change(rng, members, zones)
        shuffled = list(members.items())
        rng.shuffle(shuffled)
        assert plan(first, dict(shuffled), n) == plan(first, members, n)


def test_bootstrap_plan_is_stable_across_releases() -> None:
    """R1: nodes of different versions must bootstrap the same table, or they never agree."""
    members = {f"n{i}": (f"z{i % 3}", 1 + i % 2) for i in range(1, 8)}
    planned = plan(empty(64), members, 3)
    assert tie_of(tuple(",".join(owners) for owners in planned), ()) == PINNED_TIE


@pytest.mark.thorough
@pytest.mark.parametrize("partitions", [64, 256])
def test_bootstrap_gives_every_node_many_peers(partitions: int) -> None:
    """Regression: breaking ties by name balanced the load, but gave each node only 2 peers."""
    for count in range(2, partitions * 3 // 10):
        fewest = min(peers(plan(empty(partitions), flat(count), 3)).values())
        assert fewest >= 0.7 * min(count - 1, 2 * partitions * 3 / count), count


@pytest.mark.parametrize("count", [3, 4, 5, 7, 12, 30])
def test_bootstrap_makes_every_node_first_equally_often(count: int) -> None:
    planned = plan(empty(256), flat(count), 3)
    firsts = Counter(owners[0] for owners in planned)
    assert min(firsts[name] for name in flat(count)) >= 256 // count
    assert max(firsts.values()) <= -(-256 // count)


@pytest.mark.invariant("P2")
def test_weights_are_honoured_until_a_node_holds_every_partition() -> None:
    members = {"a": ("", 1), "b": ("", 1), "c": ("", 2), "d": ("", 100)}
    held = loads(plan(empty(64), members, 3), members)
    assert held == {"a": 32, "b": 32, "c": 64, "d": 64}


@pytest.mark.invariant("P1")
def test_zones_come_before_balance() -> None:
    """Three zones of 4, 3 and 3 nodes get one replica each, even though load is then uneven."""
    members = {f"n{i}": ("abc"[i % 3], 1) for i in range(10)}
    for owners in plan(empty(128), members, 3):
        assert sorted(members[name][0] for name in owners) == ["a", "b", "c"]


def test_single_node_zone_gets_a_replica_of_every_partition() -> None:
    members = {"a1": ("a", 1), "a2": ("a", 1), "a3": ("a", 1), "b1": ("b", 1)}
    for owners in plan(empty(64), members, 3):
        assert "b1" in owners


@pytest.mark.parametrize(
    ("members", "n", "text"),
    [
        ({}, 3, "at least one member"),
        (flat(3), 0, "at least 1"),
        ({"a": ("", 0)}, 3, "weight of a"),
    ],
)
def test_invalid_planner_input_is_rejected(members: Members, n: int, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        plan(empty(4), members, n)


def test_tie_breaker_distinguishes_owner_lists() -> None:
    pairs = [
        (("a", "b"), ()),
        (("a",), ("b",)),
        ((), ("a", "b")),
        (("ab",), ()),
        (("b", "a"), ()),
        (("a", "", "b"), ()),
        ((), ()),
    ]
    ties = [tie_of(*pair) for pair in pairs]
    assert len(set(ties)) == len(ties)
    assert all(0 <= tie < 1 << 63 for tie in ties)
    assert tie_of(["a", "b"], []) == ties[0]
