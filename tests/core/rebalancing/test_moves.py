"""Partition moves reach their target replicas despite crashes, message loss and new goals."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import FORCED, IN, OUT, REMOVED, DesiredStatus, Goal
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.ring import COPYING, DONE, STABLE, SWITCHED, Ownership
from dynamo.core.paxos import rules as paxos
from dynamo.core.quorum import sites
from dynamo.core.rebalancing import moves
from dynamo.core.rows import tree_rebuild
from dynamo.core.values.crdt import COUNTER, INCREMENT
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.moving import STAGES, MovingManualRing

pytestmark = pytest.mark.thorough


def lost(*kinds: type[m.Message]) -> Callable[[str, str, m.Message], bool]:
    return lambda src, dst, msg: type(msg) in kinds


# --- without failures -----------------------------------------------------------------------------


def test_move_switches_within_twelve_message_delays_without_timers():
    manual_ring = MovingManualRing()
    goal = (manual_ring.a, manual_ring.spare[0], manual_ring.c)
    manual_ring.go(*goal, via=manual_ring.spare[0])
    took = manual_ring.until(lambda: manual_ring.ownership(manual_ring.spare[0]).phase == SWITCHED)
    assert took <= 1 + 8 + 4, "four of the delays are for syncing rows"
    assert manual_ring.until_done(*goal) <= 6, "two more delays, plus gossip to the other nodes"
    manual_ring.check_data()
    assert not manual_ring.values(manual_ring.b), "the former replica has dropped the row"
    assert not manual_ring.nodes[manual_ring.b].trust.synced(manual_ring.partition())


def test_empty_partition_switches_in_eight_message_delays():
    manual_ring = ManualRing(nodes=5)
    manual_ring.run(paxos.ABSTAIN_MS)
    a, b, c = manual_ring.owners()
    new = next(name for name in manual_ring.names if name not in (a, b, c))
    goal = Goal(1 << ring.BALLOT_BITS, tie_of((new, b, c), ()), (new, b, c))
    manual_ring.nodes[new].cluster.change(f"g/{manual_ring.partition()}", goal)
    manual_ring.run(1 + 8)
    assert manual_ring.nodes[new].table.ownerships[manual_ring.partition()].phase == SWITCHED


def test_incoming_replica_recounts_its_rows_before_comparing_after_a_crash(monkeypatch):
    """M3 regression: the count finished during the first request, and the copy seemed complete."""
    manual_ring = MovingManualRing(partitions=1, exchange_rows=2)
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c, via=new)
    manual_ring.until(lambda: 2 <= len(list(manual_ring.stores[new].scan(OBJECTS))) < 10)
    manual_ring.kill(new)
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 0)
    node = manual_ring.start(new)
    assert node.replica.trees.unknown
    manual_ring.hold = lambda src, dst, msg: dst == new and isinstance(msg, m.RootsAre)
    manual_ring.until(
        lambda: any(at[0] == new and isinstance(at[2], m.Roots) for at in manual_ring.sent[-200:])
    )
    manual_ring.run(20)
    monkeypatch.undo()
    manual_ring.run(20)
    manual_ring.release()
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    assert len(list(manual_ring.stores[new].scan(OBJECTS))) == 13


def test_replicas_are_replaced_one_at_a_time():
    manual_ring = MovingManualRing(nodes=6)
    seen = []
    node = manual_ring.nodes[manual_ring.a]
    manual_ring.go(*manual_ring.spare)
    while not manual_ring.is_done(*manual_ring.spare):
        manual_ring.run(1)
        seen.append(node.table.ownerships[manual_ring.partition()])
        assert manual_ring.now < 10_000
    for ownership in seen:
        assert len({*ownership.next} - {*ownership.current}) <= 1
    assert len({ownership.ver for ownership in seen}) == 4
    assert manual_ring.now - paxos.ABSTAIN_MS < 400, "each step begins as the previous one ends"
    manual_ring.check_data()


def test_replica_lists_can_shrink_and_grow():
    manual_ring = MovingManualRing(nodes=4, n=3)
    manual_ring.go(manual_ring.a, manual_ring.b)
    manual_ring.until_done(manual_ring.a, manual_ring.b)
    manual_ring.check_data()
    manual_ring.go(manual_ring.a, manual_ring.b, manual_ring.spare[0])
    manual_ring.until_done(manual_ring.a, manual_ring.b, manual_ring.spare[0])
    manual_ring.check_data()


def test_writes_during_a_move_succeed_and_are_readable():
    manual_ring = MovingManualRing(nodes=6, transfer_bytes_per_s=4_000)
    payload = "x" * 3_000
    for i in range(8):
        manual_ring.put(manual_ring.a, payload, key=f"big{i}", put_id=f"big{i}")
    manual_ring.go(manual_ring.a, manual_ring.spare[0], manual_ring.spare[1])
    for i in range(60):
        via = manual_ring.names[i % 6]
        assert isinstance(manual_ring.put(via, f"w{i}", flags=0, ms=40), m.PutOk)
        assert manual_ring.read(manual_ring.names[(i + 1) % 6], flags=0, ms=40) == [f"w{i}"]
    manual_ring.until_done(manual_ring.a, manual_ring.spare[0], manual_ring.spare[1])
    assert manual_ring.read(manual_ring.a) == ["w59"]
    manual_ring.check_data()


def test_satisfied_or_missing_goal_causes_no_moves():
    manual_ring = MovingManualRing()
    manual_ring.go(
        manual_ring.a, manual_ring.c, manual_ring.b
    )  # the same replicas and the same primary
    manual_ring.run(300)
    kinds = {type(msg) for _, _, msg in manual_ring.sent}
    assert not kinds & {m.Promise, m.Register, m.Vote}
    assert all(not node.components.moves.view() for node in manual_ring.nodes.values())


def test_concurrent_moves_are_limited_by_transfer_arcs():
    manual_ring = MovingManualRing(nodes=4, partitions=32, transfer_arcs=3)
    new = "n4"
    node = manual_ring.nodes[new]
    for partition, ownership in enumerate(node.table.ownerships):
        if new not in ownership.current:
            manual_ring.go(new, *ownership.current[1:], via=new, partition=partition)
    most = 0
    while any(new not in ownership.current for ownership in node.table.ownerships):
        manual_ring.run(1)
        moving = sum(ownership.phase == COPYING for ownership in node.table.ownerships)
        most = max(most, moving)
        assert manual_ring.now < 10_000
    assert most == 3
    manual_ring.settle()


def test_moving_many_partitions_is_fast_and_batches_root_hash_requests():
    manual_ring = MovingManualRing(nodes=5, partitions=256)
    members = dict.fromkeys(manual_ring.names[:4], ("", 1))
    table = manual_ring.nodes["n1"].table
    from dynamo.core.cluster import planner

    goals = planner.plan([ownership.current for ownership in table.ownerships], members, 3)
    for partition, goal in enumerate(goals):
        if sorted(goal) != sorted(table.ownerships[partition].current):
            manual_ring.go(*goal, partition=partition)
    count = manual_ring.tasks
    manual_ring.sent.clear()
    manual_ring.until(
        lambda: [sorted(r.current) for r in table.ownerships] == [sorted(g) for g in goals], 1500
    )
    asked = [msg for _, _, msg in manual_ring.sent if isinstance(msg, m.Roots)]
    assert len(asked) < 2 * count


# --- node failures --------------------------------------------------------------------------------


@pytest.mark.parametrize("arrives", [True, False])
@pytest.mark.parametrize("stage", STAGES)
def test_move_completes_after_the_incoming_replica_restarts(stage, arrives):
    """Only the phase is stored, in the register; other progress is rediscovered."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent(stage)
    manual_ring.kill(new)
    if not arrives:
        manual_ring.flying = [entry for entry in manual_ring.flying if entry[0] != new]
    manual_ring.run(700)
    manual_ring.put(manual_ring.b, "later", mode=m.BLIND)
    manual_ring.start(new)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.check_data()


@pytest.mark.parametrize("stage", STAGES)
def test_move_completes_after_the_incoming_replica_loses_its_disk(stage):
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent(stage)
    manual_ring.run(1)
    manual_ring.kill(new)
    manual_ring.wipe(new)
    manual_ring.start(new)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.check_data()


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("role", ["loser", "owner"])
def test_move_completes_with_one_replica_down(role, stage):
    manual_ring = MovingManualRing()
    new, victim = manual_ring.spare[0], manual_ring.a if role == "loser" else manual_ring.b
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent(stage)
    manual_ring.kill(victim)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.start(victim)
    manual_ring.run(1500)
    manual_ring.check_data()


@pytest.mark.parametrize("stage", ["propose", "confirm", "vote", "switch"])
def test_move_without_a_quorum_waits_and_names_the_down_replicas(stage):
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent(stage)
    for name in (manual_ring.b, manual_ring.c):
        manual_ring.kill(name)
    manual_ring.flying = [entry for entry in manual_ring.flying if entry[1] == new]
    manual_ring.run(3000)
    assert not manual_ring.is_done(new, manual_ring.b, manual_ring.c)
    (line,) = manual_ring.nodes[new].components.moves.view()
    first, second = sorted(
        (manual_ring.b, manual_ring.c), key=(manual_ring.a, manual_ring.b, manual_ring.c).index
    )
    assert line["why"] == (
        f"{first} and {second} are down, 2 of 3 replicas must confirm the move"
    ), line
    assert (line["to"], line["arc"], line["from"]) == (
        new,
        manual_ring.partition(),
        [manual_ring.a],
    )
    for name in (manual_ring.b, manual_ring.c):
        manual_ring.start(name)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.check_data()


def test_another_replica_finishes_phase_2_when_the_driver_dies():
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("switch")
    manual_ring.run(1)
    manual_ring.kill(new)
    assert manual_ring.ownership(manual_ring.b).phase == SWITCHED
    manual_ring.run(manual_ring.config.suspicion_ms - 50)
    assert manual_ring.ownership(manual_ring.b).phase == SWITCHED, (
        "no takeover before the suspicion timeout"
    )
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.start(new)
    manual_ring.check_data()


@pytest.mark.invariant("V3")
@pytest.mark.quick
def test_voted_move_is_completed_after_its_driver_dies():
    """V4: the goal changes, but the move that was voted for is completed first."""
    manual_ring = MovingManualRing()
    new, other = manual_ring.spare
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("vote")
    manual_ring.run(1)
    manual_ring.kill(new)
    manual_ring.go(other, manual_ring.b, manual_ring.c)
    manual_ring.until_done(other, manual_ring.b, manual_ring.c)
    assert sum(node.stats["moves_rolled_on"] for node in manual_ring.nodes.values()) == 1
    manual_ring.start(new)
    manual_ring.run(3000)
    manual_ring.check_data()
    assert not manual_ring.values(new)


def test_move_without_votes_is_superseded_by_a_new_goal():
    manual_ring = MovingManualRing()
    new, other = manual_ring.spare
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("copy")
    manual_ring.kill(new)
    version = manual_ring.ownership(manual_ring.b).ver
    manual_ring.go(other, manual_ring.b, manual_ring.c)
    manual_ring.until_done(other, manual_ring.b, manual_ring.c)
    assert not sum(node.stats["moves_rolled_on"] for node in manual_ring.nodes.values())
    manual_ring.start(new)
    manual_ring.run(3000)
    assert manual_ring.ownership(new).ver > version
    manual_ring.check_data()


@pytest.mark.parametrize("stage", ["confirm", "copy", "vote", "switch", "done"])
def test_goal_changed_at_any_stage_is_reached(stage):
    manual_ring = MovingManualRing()
    new, other = manual_ring.spare
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent(stage)
    manual_ring.go(manual_ring.a, other, manual_ring.c, via=other)
    manual_ring.until_done(manual_ring.a, other, manual_ring.c)
    manual_ring.check_data()


@pytest.mark.parametrize("stage", ["confirm", "copy", "vote", "switch"])
def test_aborted_change_restores_the_original_replicas(stage):
    """In phase 1 the move is cancelled; from phase 2 on it is completed and then reversed."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    before = (manual_ring.a, manual_ring.b, manual_ring.c)
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent(stage)
    early = stage in ("confirm", "copy")
    # Keep the copy from finishing.
    manual_ring.lose = lambda src, dst, msg: early and isinstance(msg, m.Keys)
    manual_ring.go(*before, via=manual_ring.b)
    manual_ring.until(
        lambda: all(
            sorted(manual_ring.ownership(n).current) == sorted(before)
            and not manual_ring.ownership(n).next
            for n in manual_ring.names
        )
    )
    phases = {manual_ring.ownership(name).phase for name in manual_ring.names}
    assert phases == ({STABLE} if early else {DONE})
    manual_ring.check_data()
    assert not manual_ring.values(new), "the copied rows are dropped"


def test_node_whose_join_was_aborted_stays_a_member_until_it_owns_nothing():
    """Regression: a join was aborted after a partition had switched. Every peer refused the node,
    so the partition could be neither read nor moved back."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    desired = manual_ring.nodes[new].cluster.desired_statuses[new]
    manual_ring.nodes[manual_ring.b].cluster.change(
        f"w/{new}", desired._replace(ver=desired.ver + 1, status=OUT)
    )
    manual_ring.run(200)
    rosters = [node.cluster for node in manual_ring.nodes.values()]
    assert all(cluster.is_member(new) and new in cluster.table.members for cluster in rosters)
    assert manual_ring.nodes[new].cluster.closed is None
    assert manual_ring.read(manual_ring.a, r=3) == ["v"]
    for partition in range(4):
        owners = manual_ring.nodes[manual_ring.a].table.ownerships[partition].current
        other = next(name for name in manual_ring.names if name not in (*owners, new))
        manual_ring.go(*(other if name == new else name for name in owners), partition=partition)
    manual_ring.until(lambda: not any(cluster.is_member(new) for cluster in rosters))
    assert "does not belong" in manual_ring.nodes[new].cluster.closed[1]
    assert all(new not in cluster.table.members for cluster in rosters)
    for cluster in rosters:
        cluster.check()


def test_abandoned_higher_promise_does_not_block_a_move():
    """V6: one replica is down and another has promised a higher ballot, so the driver must request
    promises again."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("copy")
    version = manual_ring.ownership(new).ver
    manual_ring.kill(manual_ring.a)
    ballot = (99 << ring.BALLOT_BITS) + version % (1 << ring.BALLOT_BITS)
    code, *_ = manual_ring.nodes[manual_ring.b].components.acceptor.ballots.promise(
        manual_ring.partition(), ballot, version, COPYING
    )
    assert code == paxos.YES
    manual_ring.until(lambda: manual_ring.ownership(manual_ring.b).phase == DONE)
    assert manual_ring.ownership(manual_ring.b).current == (new, manual_ring.b, manual_ring.c)
    assert (
        manual_ring.nodes[manual_ring.b]
        .components.acceptor.ballots.held(manual_ring.partition())
        .ballot
        > ballot
    )
    assert sum(node.stats["moves_rolled_on"] for node in manual_ring.nodes.values()) == 1, "V4"
    manual_ring.start(manual_ring.a)
    manual_ring.check_data()


def test_blocked_move_proceeds_once_its_down_replicas_are_force_removed():
    """Regression: the quorum size was rechecked only on a response, and none could arrive."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.kill(manual_ring.a)
    manual_ring.lose = lambda src, dst, msg: (
        isinstance(msg, (m.Keys, m.RootsAre)) and dst != manual_ring.b
    )
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("confirm")
    manual_ring.run(3_000)
    assert manual_ring.ownership(new).phase == COPYING
    manual_ring.kill(manual_ring.c)
    manual_ring.heal()
    manual_ring.run(3_000)
    line = manual_ring.nodes[new].components.moves.view()[0]
    assert manual_ring.ownership(new).phase == COPYING
    assert manual_ring.c in line["why"]
    for name in (manual_ring.a, manual_ring.c):
        manual_ring.nodes[manual_ring.b].cluster.change(
            f"w/{name}", DesiredStatus(5, REMOVED, 1, FORCED)
        )
    manual_ring.until(
        lambda: (
            manual_ring.ownership(manual_ring.b).phase == DONE
            and new in manual_ring.ownership(manual_ring.b).current
        )
    )
    assert manual_ring.values(new) == ["v"]


def test_partition_moved_back_is_not_mistaken_for_amnesia():
    """Its rows contain this node's old dots, which the node itself has dropped."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.settle()
    assert not manual_ring.values(manual_ring.a)
    manual_ring.go(manual_ring.a, manual_ring.b, manual_ring.c)
    manual_ring.until_done(manual_ring.a, manual_ring.b, manual_ring.c)
    manual_ring.put(manual_ring.a, "again")
    manual_ring.check_data()
    assert sum(node.stats["amnesia"] for node in manual_ring.nodes.values()) == 0


def at_work() -> MovingManualRing:
    """Return a ring that has been up for longer than the maximum request timeout."""
    manual_ring = MovingManualRing(timeout_ms_max=1000)
    manual_ring.run(1000)
    return manual_ring


def increment(manual_ring: ManualRing, via: str, name: str, attempt: int = 0) -> m.Message | None:
    """Increment "hits". A retry has only a little of the original timeout left."""
    return manual_ring.update(
        via,
        COUNTER,
        [[], INCREMENT, 1],
        put_id=name,
        key="hits",
        attempt=attempt,
        timeout_ms=100 if attempt else 1000,
    )


def copying(manual_ring: MovingManualRing, name: str, *owners: str) -> None:
    """Start moving "hits" to `owners`, and leave `name` waiting for its rows."""
    partition = manual_ring.partition("hits")
    manual_ring.lose = lost(m.Keys)
    manual_ring.go(*owners, partition=partition)
    manual_ring.until(lambda: manual_ring.nodes[name].table.ownerships[partition].phase == COPYING)


def test_forwarded_increment_is_not_reapplied_after_the_partition_moves_here():
    manual_ring = at_work()
    owners = manual_ring.owners("hits")
    new = next(name for name in manual_ring.names if name not in owners)
    manual_ring.lose = lost(m.Forwarded)  # it is applied, but the response is lost
    increment(manual_ring, new, "p1")
    copying(manual_ring, new, new, *owners[1:])
    answer = increment(manual_ring, new, "p1", attempt=1)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.TIMED_OUT, 1)
    manual_ring.settle()
    assert manual_ring.merged(new, "hits") == 1


def test_increment_is_not_reapplied_after_the_partition_moves_away_and_back():
    manual_ring = at_work()
    owners = manual_ring.owners("hits")
    new = next(name for name in manual_ring.names if name not in owners)
    increment(manual_ring, owners[0], "p1")
    manual_ring.go(new, *owners[1:], partition=manual_ring.partition("hits"))
    manual_ring.until(lambda: not manual_ring.row(owners[0], "hits"))
    copying(manual_ring, owners[0], *owners)
    answer = increment(manual_ring, owners[0], "p1", attempt=1)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.TIMED_OUT, 1)
    manual_ring.settle()
    assert manual_ring.merged(owners[0], "hits") == 1


def test_move_messages_carry_their_goal():
    """Regression: gossip can take seconds to spread a large commit, and replicas that did not have
    the new goal repeatedly undid the move."""
    manual_ring = MovingManualRing()
    new, other = manual_ring.spare
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.settle()
    manual_ring.lose = lost(m.Gossip, m.Buckets, m.Items)
    manual_ring.go(new, other, manual_ring.c, via=other)
    manual_ring.until(lambda: manual_ring.ownership(new).current == (new, other, manual_ring.c), 50)
    assert sum(node.stats["moves_begun"] for node in manual_ring.nodes.values()) == 2
    assert manual_ring.nodes[new].cluster.goals[manual_ring.partition()].owners == (
        new,
        other,
        manual_ring.c,
    )


def test_drivers_with_conflicting_goals_back_off():
    """Regression: without gossip or latency, they undid each other's moves in a tight loop."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(manual_ring.a, manual_ring.b, manual_ring.c, via=manual_ring.a)
    manual_ring.run(500)
    manual_ring.lose = lost(m.Gossip, m.Buckets, m.Items, m.Goal)
    manual_ring.go(new, manual_ring.b, manual_ring.c, via=new)
    manual_ring.run(3_000)
    begun = sum(node.stats["moves_begun"] for node in manual_ring.nodes.values())
    assert 2 < begun < 30, "backoff limits the number of moves"
    manual_ring.heal()
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.check_data()


def test_completed_moves_to_conflicting_goals_back_off():
    """Unlike the previous test, each move completes before it is undone."""
    manual_ring = MovingManualRing()
    new, other = manual_ring.spare
    manual_ring.lose = lost(m.Gossip, m.Buckets, m.Items, m.Goal)
    manual_ring.go(new, manual_ring.b, manual_ring.c, via=new)
    manual_ring.run(500)
    manual_ring.go(other, manual_ring.b, manual_ring.c, via=other)
    manual_ring.run(3_000)
    begun = sum(node.stats["moves_begun"] for node in manual_ring.nodes.values())
    assert 2 < begun < 30, "backoff limits the number of moves"
    manual_ring.heal()
    manual_ring.until_done(other, manual_ring.b, manual_ring.c)
    manual_ring.check_data()


# --- network partitions ---------------------------------------------------------------------------


def split(manual_ring: ManualRing, *names: str) -> None:
    manual_ring.isolate(*names)


def test_only_the_majority_side_can_move_a_partition():
    manual_ring = MovingManualRing()
    new, other = manual_ring.spare
    split(manual_ring, manual_ring.a, new)
    manual_ring.run(500)
    manual_ring.go(new, manual_ring.b, manual_ring.c, via=new)
    manual_ring.run(3000)
    assert manual_ring.ownership(new).phase == STABLE
    manual_ring.go(manual_ring.a, manual_ring.b, other, via=other)
    manual_ring.until(
        lambda: manual_ring.ownership(other).current == (manual_ring.a, manual_ring.b, other)
    )
    manual_ring.settle(500)
    manual_ring.go(new, manual_ring.b, other)
    manual_ring.until_done(new, manual_ring.b, other)
    manual_ring.check_data()


def test_higher_goal_wins_after_a_network_partition_heals():
    manual_ring = MovingManualRing(nodes=6)
    x, y, z = manual_ring.spare
    split(manual_ring, manual_ring.a, manual_ring.b, x)
    manual_ring.run(500)
    manual_ring.go(manual_ring.a, manual_ring.b, x, via=x)
    manual_ring.go(manual_ring.a, y, manual_ring.c, via=y)
    manual_ring.run(4000)
    assert manual_ring.ownership(x).current == (manual_ring.a, manual_ring.b, x), (
        "x's side had a fence quorum"
    )
    assert manual_ring.ownership(y).phase == STABLE
    manual_ring.settle(3000)
    manual_ring.until(
        lambda: {*manual_ring.ownership(z).current} == {manual_ring.a, y, manual_ring.c}
    )
    manual_ring.until(lambda: all(not manual_ring.ownership(n).next for n in manual_ring.names))
    manual_ring.check_data()


def test_promises_prevent_a_stale_minority_from_restoring_old_owners(monkeypatch):
    """V1: one side reaches phase 3 and the outgoing replica drops its rows. The other side, still
    in phase 1, wants the old owners back. Without promises, it would restore an empty replica."""

    def play(manual_ring: MovingManualRing) -> tuple[str, Ownership]:
        new = manual_ring.spare[0]
        before = (manual_ring.a, manual_ring.b, manual_ring.c)
        manual_ring.go(new, manual_ring.b, manual_ring.c)
        manual_ring.until_sent("copy")
        # `c` stays in phase 1, while the other replicas complete the move.
        split(manual_ring, manual_ring.c, manual_ring.spare[1])
        manual_ring.until(lambda: manual_ring.ownership(new).phase == DONE)
        manual_ring.go(*before, via=manual_ring.c)
        manual_ring.run(4_000)
        there = manual_ring.ownership(manual_ring.c)
        manual_ring.heal()
        return new, there

    manual_ring = MovingManualRing()
    new, there = play(manual_ring)
    assert there.phase == COPYING, "c cannot decide without promises from other nodes"
    manual_ring.run(200)
    assert max(manual_ring.ownership(name)[:3] for name in manual_ring.names)[1] != STABLE
    manual_ring.until(
        lambda: (
            {*manual_ring.ownership(new).current} == {manual_ring.a, manual_ring.b, manual_ring.c}
            and not manual_ring.ownership(new).next
        )
    )
    manual_ring.check_data()

    # Repeat with proposers that need no promises from other nodes.
    monkeypatch.setattr(sites, "move_quorum", lambda config, current, forced: 1)
    manual_ring = MovingManualRing()
    new, there = play(manual_ring)
    assert there.phase == STABLE, "an outdated replica list gets the highest version"
    manual_ring.until(lambda: manual_ring.ownership(new)[:3] == there[:3])
    assert not manual_ring.nodes[manual_ring.a].trust.synced(manual_ring.partition()), (
        "it may have dropped its rows"
    )


# --- disk loss and durability ---------------------------------------------------------------------


@pytest.mark.invariant("V7")
@pytest.mark.quick
def test_wiped_replica_abstains_until_it_has_learned_earlier_promises():
    """Invariant V7."""
    manual_ring = MovingManualRing()
    new, other = manual_ring.spare
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("vote")
    manual_ring.run(1)
    manual_ring.kill(new)
    held = {
        name: manual_ring.nodes[name].components.acceptor.ballots.held(manual_ring.partition())
        for name in (manual_ring.a, manual_ring.b)
    }
    assert {vote.about for vote in held.values()} == {manual_ring.ownership(manual_ring.a).ver}
    manual_ring.kill(manual_ring.a)
    manual_ring.wipe(manual_ring.a)
    manual_ring.lose = lambda src, dst, msg: dst == manual_ring.a and isinstance(msg, m.RootsAre)
    manual_ring.start(manual_ring.a)
    manual_ring.run(paxos.ABSTAIN_MS + 200)
    mine = manual_ring.nodes[manual_ring.a].components.acceptor.ballots
    assert mine.abstains(manual_ring.partition()), "it has not synced with any peer"
    assert (
        mine.promise(manual_ring.partition(), 99 << 16, *manual_ring.ownership(manual_ring.a)[:2])[
            0
        ]
        == paxos.UNSYNCED
    )
    manual_ring.heal()
    manual_ring.until(lambda: not mine.abstains(manual_ring.partition()))
    assert mine.held(manual_ring.partition()) == held[manual_ring.b]


@pytest.mark.invariant("V7")
@pytest.mark.quick
def test_wiped_replica_abstains_until_earlier_promises_expire():
    """V7: it syncs immediately, but a promise that it forgot may still be in use."""
    manual_ring = MovingManualRing()
    manual_ring.kill(manual_ring.a)
    manual_ring.wipe(manual_ring.a)
    manual_ring.start(manual_ring.a)
    began = manual_ring.now
    node = manual_ring.nodes[manual_ring.a]
    manual_ring.until(lambda: node.trust.synced(manual_ring.partition()))
    assert node.components.acceptor.ballots.abstains(manual_ring.partition())
    manual_ring.until(
        lambda: not node.components.acceptor.ballots.abstains(manual_ring.partition())
    )
    assert manual_ring.now - began >= paxos.ATTEMPT_MS * 2 - 1


def test_late_promises_are_ignored():
    """Invariant V7."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.hold = lambda src, dst, msg: isinstance(msg, m.Promised)
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.run(paxos.ATTEMPT_MS + 20)
    assert manual_ring.held
    for _, _, msg in manual_ring.held:
        manual_ring.flying.append((manual_ring.a, new, msg))
    manual_ring.held.clear()
    manual_ring.run(2)
    assert manual_ring.ownership(new).phase == STABLE
    manual_ring.release()
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)


@pytest.mark.invariant("V2")
@pytest.mark.quick
def test_move_messages_are_sent_only_after_a_disk_sync():
    """Invariant V2."""
    manual_ring = MovingManualRing()
    synced: list[tuple[str, bool]] = []
    for name, store in manual_ring.stores.items():

        def commit(sync: bool = False, real=store.commit, name=name) -> None:
            synced.append((name, sync))
            real(sync)

        store.commit = commit
    manual_ring.go(manual_ring.spare[0], manual_ring.b, manual_ring.c)
    steps: dict[tuple[str, int], bool] = {}
    for _ in range(30):
        synced.clear()
        before = len(manual_ring.sent)
        manual_ring.run(1)
        steps = dict(synced)
        for src, _, msg in manual_ring.sent[before:]:
            if isinstance(msg, (m.Promised, m.Voted, m.Registered)) or (
                isinstance(msg, (m.Register, m.Vote)) and msg.arc == manual_ring.partition()
            ):
                assert steps[src], msg
    assert manual_ring.is_done(manual_ring.spare[0], manual_ring.b, manual_ring.c)


# --- forced removal -------------------------------------------------------------------------------


def test_dead_owners_are_replaced_by_force_and_the_survivor_is_copied():
    manual_ring = MovingManualRing()
    x, y = manual_ring.spare
    for name in (manual_ring.b, manual_ring.c):
        manual_ring.kill(name)
    manual_ring.go(manual_ring.a, x, y)
    manual_ring.run(2000)
    assert manual_ring.ownership(x).phase == STABLE
    for name in (manual_ring.b, manual_ring.c):
        manual_ring.nodes[x].cluster.change(f"w/{name}", DesiredStatus(5, REMOVED, 1, FORCED))
    manual_ring.until_done(manual_ring.a, x, y)
    assert manual_ring.values(x) == manual_ring.values(y) == ["v"]


def test_partition_starts_empty_when_all_replicas_are_force_removed():
    manual_ring = MovingManualRing(nodes=6)
    x, y, z = manual_ring.spare
    for name in (manual_ring.a, manual_ring.b, manual_ring.c):
        manual_ring.kill(name)
        for other in manual_ring.nodes.values():
            other.cluster.change(f"w/{name}", DesiredStatus(5, REMOVED, 1, FORCED))
    manual_ring.go(x, y, z)
    manual_ring.until_done(x, y, z)
    assert isinstance(manual_ring.put(x, "new", mode=m.BLIND), m.PutOk)
    assert manual_ring.read(y) == ["new"]


@pytest.mark.parametrize("stage", ["confirm", "vote", "switch"])
@pytest.mark.parametrize("outgoing_is", ["spare", "planned", "removed"])
@pytest.mark.parametrize("n", [1, 3])
def test_move_ends_when_all_its_next_replicas_are_force_removed(n, outgoing_is, stage):
    """With N=1 the only replica is replaced. With N=3, the partition shrinks to two replicas."""
    manual_ring = MovingManualRing(nodes=6, n=n)
    outgoing, *remaining = manual_ring.owners()
    *_, x, y = manual_ring.spare
    removed = remaining or manual_ring.spare[:1]
    manual_ring.go(*removed)
    manual_ring.until_sent(stage)
    manual_ring.run(1)
    for name in [*removed, outgoing] if outgoing_is == "removed" else removed:
        manual_ring.kill(name)
        manual_ring.nodes[x].cluster.change(f"w/{name}", DesiredStatus(5, REMOVED, 1, FORCED))
    goal = (outgoing if outgoing_is == "planned" else x, y)[:n]
    manual_ring.go(*goal, via=x)
    manual_ring.until_done(*goal)
    manual_ring.settle(1500)
    assert manual_ring.read(y) == ([] if outgoing_is == "removed" else ["v"])


def test_removed_node_stops_driving_moves():
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("copy")
    manual_ring.nodes[new].cluster.change(f"w/{new}", DesiredStatus(5, REMOVED, 1, 0))
    manual_ring.run(2)
    assert not manual_ring.nodes[new].components.moves.view()
    manual_ring.go(manual_ring.a, manual_ring.b, manual_ring.c, via=manual_ring.b)
    manual_ring.until_done(manual_ring.a, manual_ring.b, manual_ring.c)


def test_goal_naming_a_non_member_proceeds_once_it_joins():
    """The two updates travel separately, and the second does not touch the partition."""
    manual_ring = MovingManualRing(partitions=1)
    new = manual_ring.spare[0]
    manual_ring.nodes[manual_ring.a].cluster.change(f"w/{new}", DesiredStatus(5, OUT, 1, 0))
    manual_ring.run(200)
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.run(1_000)
    assert manual_ring.owners() == (manual_ring.a, manual_ring.b, manual_ring.c), (
        "no node drives the move"
    )
    manual_ring.nodes[manual_ring.a].cluster.change(f"w/{new}", DesiredStatus(6, IN, 1, 0))
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)


def test_blocked_move_is_reported_stalled_only_after_several_attempts():
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("propose")
    for name in (manual_ring.b, manual_ring.c):
        manual_ring.kill(name)
    manual_ring.run(20)
    assert [line["stalled"] for line in manual_ring.nodes[new].components.moves.view()] == [False]
    manual_ring.until(lambda: manual_ring.nodes[new].components.moves.view()[0]["stalled"], 60_000)
    for _ in range(3_000):  # including the start of each new attempt
        manual_ring.run(1)
        assert manual_ring.nodes[new].components.moves.view()[0]["stalled"]


def test_copying_or_queued_move_is_not_reported_stalled(monkeypatch):
    monkeypatch.setattr(moves, "STALLED_TRY_MS", -1)  # any other stage now stalls immediately
    manual_ring = MovingManualRing(exchange_rows=4, transfer_arcs=1, transfer_bytes_per_s=5_000)
    for i in range(40):
        manual_ring.put(manual_ring.a, "x" * 1_000, key=f"row{i}", put_id=f"row{i}", ms=3)
    manual_ring.run(20)
    new = manual_ring.spare[0]
    for partition in range(4):
        owners = manual_ring.nodes[manual_ring.a].table.ownerships[partition].current
        if new not in owners:
            manual_ring.go(new, *owners[1:], partition=partition)
    manual_ring.until_sent("copy")
    manual_ring.run(1_000)
    copying, *waiting = manual_ring.nodes[new].components.moves.view()
    assert copying["why"].startswith("copying from")
    assert {line["why"] for line in waiting} == {"queued behind 1 partition"}
    assert not any(line["stalled"] for line in (copying, *waiting))
    manual_ring.isolate(new)
    manual_ring.run(200)  # its source is suspect, but not yet down
    assert manual_ring.nodes[new].components.moves.view()[0]["stalled"]


# --- data transfer --------------------------------------------------------------------------------


def loaded(rows: int, **config) -> MovingManualRing:
    manual_ring = MovingManualRing(partitions=1, exchange_rows=4, **config)
    for i in range(rows):
        manual_ring.put(manual_ring.a, "x" * 1_000, key=f"row{i}", put_id=f"row{i}", ms=3)
    manual_ring.run(20)
    manual_ring.sent.clear()
    return manual_ring


def test_transfer_rate_limit_applies_to_moves_but_not_to_repair():
    manual_ring = loaded(40, transfer_bytes_per_s=20_000)
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    took = manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    assert 1_400 < took < 3_000, "40 kB at 20 kB/s, less an initial 0.25 s burst"
    copied = manual_ring.nodes[new].stats["exchange_pulled"]
    assert copied < 60, "each row is transferred once"
    manual_ring.kill(manual_ring.c)
    manual_ring.wipe(manual_ring.c)
    manual_ring.start(manual_ring.c)
    assert manual_ring.until(lambda: manual_ring.nodes[manual_ring.c].ready) < 300
    manual_ring.check_data()


def test_interrupted_transfer_resumes():
    manual_ring = loaded(40, transfer_bytes_per_s=20_000)
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until(lambda: manual_ring.nodes[new].stats["exchange_pulled"] >= 24)
    had = manual_ring.nodes[new].replica.keys
    manual_ring.kill(new)
    manual_ring.start(new)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    assert manual_ring.nodes[new].stats["exchange_pulled"] <= 53 - had + 20
    manual_ring.check_data()


def test_transfer_switches_to_another_source_when_its_source_dies():
    manual_ring = loaded(40, transfer_bytes_per_s=20_000)
    new = manual_ring.spare[0]
    manual_ring.go(manual_ring.a, manual_ring.b, new)
    manual_ring.until(lambda: manual_ring.nodes[new].stats["exchange_pulled"] >= 16)
    (line,) = manual_ring.nodes[new].components.moves.view()
    source = line["why"].removeprefix("copying from ")
    assert source in manual_ring.owners()
    assert line["rows"] >= 16
    assert line["bytes"] > 10_000
    manual_ring.kill(source)
    manual_ring.until_done(manual_ring.a, manual_ring.b, new)
    manual_ring.start(source)
    manual_ring.check_data()


@pytest.mark.parametrize("absent", [0, 1, 2])
def test_write_on_any_two_replicas_reaches_the_incoming_replica(absent):
    """V8: one of any max(R, N - W + 1) replicas has the write; a single source might not."""
    manual_ring = MovingManualRing(exchange_ms=1_000_000)
    cast = (manual_ring.a, manual_ring.b, manual_ring.c)
    manual_ring.lose = lambda src, dst, msg: dst == cast[absent] and isinstance(msg, m.Replicate)
    via = cast[absent - 1]
    assert isinstance(manual_ring.put(via, "w", mode=m.BLIND, flags=0), m.PutOk)
    manual_ring.run(1200)
    manual_ring.heal()
    assert manual_ring.values(cast[absent]) == ["v"]
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("vote")
    assert manual_ring.values(new) == ["v", "w"]


@pytest.mark.invariant("V8")
@pytest.mark.quick
def test_replica_that_has_not_confirmed_the_move_is_not_a_source():
    """V8: it may still acknowledge writes under the old register."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.lose = lambda src, dst, msg: src == manual_ring.a and isinstance(msg, m.Registered)
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    asked = [
        dst
        for src, dst, msg in manual_ring.sent
        if src == new and isinstance(msg, (m.Roots, m.Keys))
    ]
    first = asked[: asked.index(manual_ring.c) + 2]
    assert manual_ring.a not in first
    assert {manual_ring.b, manual_ring.c} <= {*first}


def test_superseded_put_ids_move_with_the_partition():
    """D5: otherwise a late retry would reappear as a sibling of the value that replaced it."""
    manual_ring = MovingManualRing(nodes=6)
    manual_ring.put(manual_ring.a, "w1")
    manual_ring.put(manual_ring.a, "w2")
    manual_ring.go(*manual_ring.spare)
    manual_ring.until_done(*manual_ring.spare)
    answer = manual_ring.put(manual_ring.spare[0], "w1", mode=m.BLIND, attempt=1)
    assert isinstance(answer, m.PutOk)
    assert manual_ring.read(manual_ring.spare[1]) == ["w2"]


def test_unsynced_replica_is_not_a_source():
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.kill(manual_ring.b)
    manual_ring.wipe(manual_ring.b)
    manual_ring.lose = lambda src, dst, msg: (
        dst == manual_ring.b and isinstance(msg, (m.RootsAre, m.KeysAre))
    )
    manual_ring.start(manual_ring.b)
    manual_ring.run(50)
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    assert manual_ring.values(new) == ["v"]
    manual_ring.heal()
    manual_ring.run(1000)
    manual_ring.check_data()


def test_all_nodes_stay_ready_during_a_transfer():
    manual_ring = loaded(10, transfer_bytes_per_s=1_000)
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    for _ in range(500):
        manual_ring.run(1)
        assert all(node.ready for node in manual_ring.nodes.values())
    assert manual_ring.ownership(new).phase == COPYING
    assert not manual_ring.nodes[new].trust.synced(0)


def test_former_replica_starts_unsynced_when_the_partition_returns():
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)
    manual_ring.check_data()
    manual_ring.hold = lambda src, dst, msg: isinstance(msg, m.Roots)
    manual_ring.go(manual_ring.a, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("confirm")
    manual_ring.run(5)
    assert not manual_ring.nodes[manual_ring.a].trust.synced(manual_ring.partition())
    manual_ring.release()
    manual_ring.until_done(manual_ring.a, manual_ring.b, manual_ring.c)
    manual_ring.check_data()


# --- lost, duplicated and invalid messages --------------------------------------------------------

KINDS = (m.Promise, m.Promised, m.Register, m.Registered, m.Vote, m.Voted, m.RootsAre)


@pytest.mark.parametrize("kind", KINDS)
def test_move_tolerates_lost_messages(kind):
    manual_ring = MovingManualRing()
    count = itertools.count()
    manual_ring.lose = lambda src, dst, msg: type(msg) is kind and next(count) < 3
    manual_ring.go(manual_ring.spare[0], manual_ring.b, manual_ring.c)
    manual_ring.until_done(manual_ring.spare[0], manual_ring.b, manual_ring.c)
    manual_ring.check_data()


@pytest.mark.parametrize("kind", KINDS)
def test_move_tolerates_duplicated_and_late_messages(kind):
    manual_ring = MovingManualRing()
    manual_ring.hold = lambda src, dst, msg: False
    manual_ring.go(manual_ring.spare[0], manual_ring.b, manual_ring.c)
    again = []
    for _ in range(60):
        manual_ring.run(1)
        again += [entry for entry in manual_ring.flying if type(entry[2]) is kind]
        manual_ring.flying += again[-8:-4]
    manual_ring.until_done(manual_ring.spare[0], manual_ring.b, manual_ring.c)
    manual_ring.flying += again
    manual_ring.run(50)
    assert manual_ring.is_done(manual_ring.spare[0], manual_ring.b, manual_ring.c)
    manual_ring.check_data()


def test_invalid_move_messages_are_counted_and_ignored():
    manual_ring = MovingManualRing()
    partition, current = manual_ring.partition(), list(manual_ring.owners())
    ownership = manual_ring.ownership(manual_ring.a)
    far = ownership.ver + (1 << 46)
    for message in (
        m.Register(1, partition, far, STABLE, tie_of(current, ()), current, []),
        m.Register(1, partition, 1 << 17, STABLE, 3, current, []),
        m.Register(1, partition, 1 << 17, COPYING, tie_of(current, ()), current, []),
        m.Register(1, 99, 1 << 17, STABLE, tie_of(current, ()), current, []),
        m.Register(1, partition, 1 << 17, STABLE, 3, [7], []),
        m.Promise(1, 99, 1 << 17, *ownership[:2]),
        m.Promise(1, -1, 1 << 17, *ownership[:2]),
        m.Promise(1, partition, far, *ownership[:2]),
        m.Vote(1, partition, ownership.ver, far, 0),
        m.Vote(1, partition, ownership.ver, -5, 0),
        m.Registered(1, partition, far, STABLE, tie_of(current, ()), current, [], 0),
    ):
        manual_ring.flying.append((manual_ring.b, manual_ring.a, message))
    for message in (
        m.Promised(1, partition, 1, 2, 3, 4),
        m.Promised(1, -7, 1, 2, 3, 4),
        m.Voted(1, partition, 1, 5),
    ):
        manual_ring.flying.append((manual_ring.b, manual_ring.a, message))
    manual_ring.run(3)
    assert manual_ring.nodes[manual_ring.a].stats["malformed"] == 11
    assert manual_ring.ownership(manual_ring.a) == ownership
    assert (
        manual_ring.nodes[manual_ring.a].components.acceptor.ballots.held(partition)
        == paxos.NOTHING
    )


def test_wiped_node_starts_with_no_moves():
    """A node with an empty store has no goals to drive."""
    manual_ring = MovingManualRing(nodes=4)
    manual_ring.stores["n4"] = MemoryStore()
    manual_ring.kill("n4")
    manual_ring.wipe("n4")
    node = manual_ring.start("n4")
    assert not node.components.moves.view()
