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
from dynamo.core.quorum import sites
from dynamo.core.rebalancing import moves
from dynamo.core.rows import tree_rebuild
from dynamo.core.safety import paxos
from dynamo.core.values.crdt import COUNTER, INCREMENT
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.moving import STAGES, MovingManualRing

pytestmark = pytest.mark.thorough


def lost(*kinds: type[m.Message]) -> Callable[[str, str, m.Message], bool]:
    return lambda src, dst, msg: type(msg) in kinds


# --- without failures -----------------------------------------------------------------------------


def test_move_switches_within_twelve_message_delays_without_timers():
    hand = MovingManualRing()
    goal = (hand.a, hand.spare[0], hand.c)
    hand.go(*goal, via=hand.spare[0])
    took = hand.until(lambda: hand.ownership(hand.spare[0]).phase == SWITCHED)
    assert took <= 1 + 8 + 4, "four of the delays are for syncing rows"
    assert hand.until_done(*goal) <= 6, "two more delays, plus gossip to the other nodes"
    hand.check_data()
    assert not hand.values(hand.b), "the former replica has dropped the row"
    assert not hand.nodes[hand.b].trust.synced(hand.partition())


def test_empty_partition_switches_in_eight_message_delays():
    hand = ManualRing(nodes=5)
    hand.run(paxos.ABSTAIN_MS)
    a, b, c = hand.owners()
    new = next(name for name in hand.names if name not in (a, b, c))
    goal = Goal(1 << ring.BALLOT_BITS, tie_of((new, b, c), ()), (new, b, c))
    hand.nodes[new].cluster.change(f"g/{hand.partition()}", goal)
    hand.run(1 + 8)
    assert hand.nodes[new].table.ownerships[hand.partition()].phase == SWITCHED


def test_incoming_replica_recounts_its_rows_before_comparing_after_a_crash(monkeypatch):
    """M3 regression: the count finished during the first request, and the copy seemed complete."""
    hand = MovingManualRing(partitions=1, exchange_rows=2)
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c, via=new)
    hand.until(lambda: 2 <= len(list(hand.stores[new].scan(OBJECTS))) < 10)
    hand.kill(new)
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 0)
    node = hand.start(new)
    assert node.replica.trees.unknown
    hand.hold = lambda src, dst, msg: dst == new and isinstance(msg, m.RootsAre)
    hand.until(lambda: any(at[0] == new and isinstance(at[2], m.Roots) for at in hand.sent[-200:]))
    hand.run(20)
    monkeypatch.undo()
    hand.run(20)
    hand.release()
    hand.until_done(new, hand.b, hand.c)
    assert len(list(hand.stores[new].scan(OBJECTS))) == 13


def test_replicas_are_replaced_one_at_a_time():
    hand = MovingManualRing(nodes=6)
    seen = []
    node = hand.nodes[hand.a]
    hand.go(*hand.spare)
    while not hand.is_done(*hand.spare):
        hand.run(1)
        seen.append(node.table.ownerships[hand.partition()])
        assert hand.now < 10_000
    for ownership in seen:
        assert len({*ownership.next} - {*ownership.current}) <= 1
    assert len({ownership.ver for ownership in seen}) == 4
    assert hand.now - paxos.ABSTAIN_MS < 400, "each step begins as the previous one ends"
    hand.check_data()


def test_replica_lists_can_shrink_and_grow():
    hand = MovingManualRing(nodes=4, n=3)
    hand.go(hand.a, hand.b)
    hand.until_done(hand.a, hand.b)
    hand.check_data()
    hand.go(hand.a, hand.b, hand.spare[0])
    hand.until_done(hand.a, hand.b, hand.spare[0])
    hand.check_data()


def test_writes_during_a_move_succeed_and_are_readable():
    hand = MovingManualRing(nodes=6, transfer_bytes_per_s=4_000)
    payload = "x" * 3_000
    for i in range(8):
        hand.put(hand.a, payload, key=f"big{i}", put_id=f"big{i}")
    hand.go(hand.a, hand.spare[0], hand.spare[1])
    for i in range(60):
        via = hand.names[i % 6]
        assert isinstance(hand.put(via, f"w{i}", flags=0, ms=40), m.PutOk)
        assert hand.read(hand.names[(i + 1) % 6], flags=0, ms=40) == [f"w{i}"]
    hand.until_done(hand.a, hand.spare[0], hand.spare[1])
    assert hand.read(hand.a) == ["w59"]
    hand.check_data()


def test_satisfied_or_missing_goal_causes_no_moves():
    hand = MovingManualRing()
    hand.go(hand.a, hand.c, hand.b)  # the same replicas and the same primary
    hand.run(300)
    kinds = {type(msg) for _, _, msg in hand.sent}
    assert not kinds & {m.Promise, m.Register, m.Vote}
    assert all(not node.components.moves.view() for node in hand.nodes.values())


def test_concurrent_moves_are_limited_by_transfer_arcs():
    hand = MovingManualRing(nodes=4, partitions=32, transfer_arcs=3)
    new = "n4"
    node = hand.nodes[new]
    for partition, ownership in enumerate(node.table.ownerships):
        if new not in ownership.current:
            hand.go(new, *ownership.current[1:], via=new, partition=partition)
    most = 0
    while any(new not in ownership.current for ownership in node.table.ownerships):
        hand.run(1)
        moving = sum(ownership.phase == COPYING for ownership in node.table.ownerships)
        most = max(most, moving)
        assert hand.now < 10_000
    assert most == 3
    hand.settle()


def test_moving_many_partitions_is_fast_and_batches_root_hash_requests():
    hand = MovingManualRing(nodes=5, partitions=256)
    members = dict.fromkeys(hand.names[:4], ("", 1))
    table = hand.nodes["n1"].table
    from dynamo.core.cluster import planner

    goals = planner.plan([ownership.current for ownership in table.ownerships], members, 3)
    for partition, goal in enumerate(goals):
        if sorted(goal) != sorted(table.ownerships[partition].current):
            hand.go(*goal, partition=partition)
    count = hand.tasks
    hand.sent.clear()
    hand.until(
        lambda: [sorted(r.current) for r in table.ownerships] == [sorted(g) for g in goals], 1500
    )
    asked = [msg for _, _, msg in hand.sent if isinstance(msg, m.Roots)]
    assert len(asked) < 2 * count


# --- node failures --------------------------------------------------------------------------------


@pytest.mark.parametrize("arrives", [True, False])
@pytest.mark.parametrize("stage", STAGES)
def test_move_completes_after_the_incoming_replica_restarts(stage, arrives):
    """Only the phase is stored, in the register; other progress is rediscovered."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent(stage)
    hand.kill(new)
    if not arrives:
        hand.flying = [entry for entry in hand.flying if entry[0] != new]
    hand.run(700)
    hand.put(hand.b, "later", mode=m.BLIND)
    hand.start(new)
    hand.until_done(new, hand.b, hand.c)
    hand.check_data()


@pytest.mark.parametrize("stage", STAGES)
def test_move_completes_after_the_incoming_replica_loses_its_disk(stage):
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent(stage)
    hand.run(1)
    hand.kill(new)
    hand.wipe(new)
    hand.start(new)
    hand.until_done(new, hand.b, hand.c)
    hand.check_data()


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("role", ["loser", "owner"])
def test_move_completes_with_one_replica_down(role, stage):
    hand = MovingManualRing()
    new, victim = hand.spare[0], hand.a if role == "loser" else hand.b
    hand.go(new, hand.b, hand.c)
    hand.until_sent(stage)
    hand.kill(victim)
    hand.until_done(new, hand.b, hand.c)
    hand.start(victim)
    hand.run(1500)
    hand.check_data()


@pytest.mark.parametrize("stage", ["propose", "confirm", "vote", "switch"])
def test_move_without_a_quorum_waits_and_names_the_down_replicas(stage):
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent(stage)
    for name in (hand.b, hand.c):
        hand.kill(name)
    hand.flying = [entry for entry in hand.flying if entry[1] == new]
    hand.run(3000)
    assert not hand.is_done(new, hand.b, hand.c)
    (line,) = hand.nodes[new].components.moves.view()
    first, second = sorted((hand.b, hand.c), key=(hand.a, hand.b, hand.c).index)
    assert line["why"] == (
        f"{first} and {second} are down, 2 of 3 replicas must confirm the move"
    ), line
    assert (line["to"], line["arc"], line["from"]) == (new, hand.partition(), [hand.a])
    for name in (hand.b, hand.c):
        hand.start(name)
    hand.until_done(new, hand.b, hand.c)
    hand.check_data()


def test_another_replica_finishes_phase_2_when_the_driver_dies():
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent("switch")
    hand.run(1)
    hand.kill(new)
    assert hand.ownership(hand.b).phase == SWITCHED
    hand.run(hand.config.suspicion_ms - 50)
    assert hand.ownership(hand.b).phase == SWITCHED, "no takeover before the suspicion timeout"
    hand.until_done(new, hand.b, hand.c)
    hand.start(new)
    hand.check_data()


def test_voted_move_is_completed_after_its_driver_dies():
    """V4: the goal changes, but the move that was voted for is completed first."""
    hand = MovingManualRing()
    new, other = hand.spare
    hand.go(new, hand.b, hand.c)
    hand.until_sent("vote")
    hand.run(1)
    hand.kill(new)
    hand.go(other, hand.b, hand.c)
    hand.until_done(other, hand.b, hand.c)
    assert sum(node.stats["moves_rolled_on"] for node in hand.nodes.values()) == 1
    hand.start(new)
    hand.run(3000)
    hand.check_data()
    assert not hand.values(new)


def test_move_without_votes_is_superseded_by_a_new_goal():
    hand = MovingManualRing()
    new, other = hand.spare
    hand.go(new, hand.b, hand.c)
    hand.until_sent("copy")
    hand.kill(new)
    version = hand.ownership(hand.b).ver
    hand.go(other, hand.b, hand.c)
    hand.until_done(other, hand.b, hand.c)
    assert not sum(node.stats["moves_rolled_on"] for node in hand.nodes.values())
    hand.start(new)
    hand.run(3000)
    assert hand.ownership(new).ver > version
    hand.check_data()


@pytest.mark.parametrize("stage", ["confirm", "copy", "vote", "switch", "done"])
def test_goal_changed_at_any_stage_is_reached(stage):
    hand = MovingManualRing()
    new, other = hand.spare
    hand.go(new, hand.b, hand.c)
    hand.until_sent(stage)
    hand.go(hand.a, other, hand.c, via=other)
    hand.until_done(hand.a, other, hand.c)
    hand.check_data()


@pytest.mark.parametrize("stage", ["confirm", "copy", "vote", "switch"])
def test_aborted_change_restores_the_original_replicas(stage):
    """In phase 1 the move is cancelled; from phase 2 on it is completed and then reversed."""
    hand = MovingManualRing()
    new = hand.spare[0]
    before = (hand.a, hand.b, hand.c)
    hand.go(new, hand.b, hand.c)
    hand.until_sent(stage)
    early = stage in ("confirm", "copy")
    # Keep the copy from finishing.
    hand.lose = lambda src, dst, msg: early and isinstance(msg, m.Keys)
    hand.go(*before, via=hand.b)
    hand.until(
        lambda: all(
            sorted(hand.ownership(n).current) == sorted(before) and not hand.ownership(n).next
            for n in hand.names
        )
    )
    phases = {hand.ownership(name).phase for name in hand.names}
    assert phases == ({STABLE} if early else {DONE})
    hand.check_data()
    assert not hand.values(new), "the copied rows are dropped"


def test_node_whose_join_was_aborted_stays_a_member_until_it_owns_nothing():
    """Regression: a join was aborted after a partition had switched. Every peer refused the node,
    so the partition could be neither read nor moved back."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_done(new, hand.b, hand.c)
    desired = hand.nodes[new].cluster.desired_statuses[new]
    hand.nodes[hand.b].cluster.change(f"w/{new}", desired._replace(ver=desired.ver + 1, status=OUT))
    hand.run(200)
    rosters = [node.cluster for node in hand.nodes.values()]
    assert all(cluster.is_member(new) and new in cluster.table.members for cluster in rosters)
    assert hand.nodes[new].cluster.closed is None
    assert hand.read(hand.a, r=3) == ["v"]
    for partition in range(4):
        owners = hand.nodes[hand.a].table.ownerships[partition].current
        other = next(name for name in hand.names if name not in (*owners, new))
        hand.go(*(other if name == new else name for name in owners), partition=partition)
    hand.until(lambda: not any(cluster.is_member(new) for cluster in rosters))
    assert "does not belong" in hand.nodes[new].cluster.closed[1]
    assert all(new not in cluster.table.members for cluster in rosters)
    for cluster in rosters:
        cluster.check()


def test_abandoned_higher_promise_does_not_block_a_move():
    """V6: one replica is down and another has promised a higher ballot, so the driver must request
    promises again."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent("copy")
    version = hand.ownership(new).ver
    hand.kill(hand.a)
    ballot = (99 << ring.BALLOT_BITS) + version % (1 << ring.BALLOT_BITS)
    code, *_ = hand.nodes[hand.b].components.acceptor.ballots.promise(
        hand.partition(), ballot, version, COPYING
    )
    assert code == paxos.YES
    hand.until(lambda: hand.ownership(hand.b).phase == DONE)
    assert hand.ownership(hand.b).current == (new, hand.b, hand.c)
    assert hand.nodes[hand.b].components.acceptor.ballots.held(hand.partition()).ballot > ballot
    assert sum(node.stats["moves_rolled_on"] for node in hand.nodes.values()) == 1, "V4"
    hand.start(hand.a)
    hand.check_data()


def test_blocked_move_proceeds_once_its_down_replicas_are_force_removed():
    """Regression: the quorum size was rechecked only on a response, and none could arrive."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.kill(hand.a)
    hand.lose = lambda src, dst, msg: isinstance(msg, (m.Keys, m.RootsAre)) and dst != hand.b
    hand.go(new, hand.b, hand.c)
    hand.until_sent("confirm")
    hand.run(3_000)
    assert hand.ownership(new).phase == COPYING
    hand.kill(hand.c)
    hand.heal()
    hand.run(3_000)
    line = hand.nodes[new].components.moves.view()[0]
    assert hand.ownership(new).phase == COPYING
    assert hand.c in line["why"]
    for name in (hand.a, hand.c):
        hand.nodes[hand.b].cluster.change(f"w/{name}", DesiredStatus(5, REMOVED, 1, FORCED))
    hand.until(
        lambda: hand.ownership(hand.b).phase == DONE and new in hand.ownership(hand.b).current
    )
    assert hand.values(new) == ["v"]


def test_partition_moved_back_is_not_mistaken_for_amnesia():
    """Its rows contain this node's old dots, which the node itself has dropped."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_done(new, hand.b, hand.c)
    hand.settle()
    assert not hand.values(hand.a)
    hand.go(hand.a, hand.b, hand.c)
    hand.until_done(hand.a, hand.b, hand.c)
    hand.put(hand.a, "again")
    hand.check_data()
    assert sum(node.stats["amnesia"] for node in hand.nodes.values()) == 0


def at_work() -> MovingManualRing:
    """Return a ring that has been up for longer than the maximum request timeout."""
    hand = MovingManualRing(timeout_ms_max=1000)
    hand.run(1000)
    return hand


def increment(hand: ManualRing, via: str, name: str, attempt: int = 0) -> m.Message | None:
    """Increment "hits". A retry has only a little of the original timeout left."""
    return hand.update(
        via,
        COUNTER,
        [[], INCREMENT, 1],
        put_id=name,
        key="hits",
        attempt=attempt,
        timeout_ms=100 if attempt else 1000,
    )


def copying(hand: MovingManualRing, name: str, *owners: str) -> None:
    """Start moving "hits" to `owners`, and leave `name` waiting for its rows."""
    partition = hand.partition("hits")
    hand.lose = lost(m.Keys)
    hand.go(*owners, partition=partition)
    hand.until(lambda: hand.nodes[name].table.ownerships[partition].phase == COPYING)


def test_forwarded_increment_is_not_reapplied_after_the_partition_moves_here():
    hand = at_work()
    owners = hand.owners("hits")
    new = next(name for name in hand.names if name not in owners)
    hand.lose = lost(m.Forwarded)  # it is applied, but the response is lost
    increment(hand, new, "p1")
    copying(hand, new, new, *owners[1:])
    answer = increment(hand, new, "p1", attempt=1)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.TIMED_OUT, 1)
    hand.settle()
    assert hand.merged(new, "hits") == 1


def test_increment_is_not_reapplied_after_the_partition_moves_away_and_back():
    hand = at_work()
    owners = hand.owners("hits")
    new = next(name for name in hand.names if name not in owners)
    increment(hand, owners[0], "p1")
    hand.go(new, *owners[1:], partition=hand.partition("hits"))
    hand.until(lambda: not hand.row(owners[0], "hits"))
    copying(hand, owners[0], *owners)
    answer = increment(hand, owners[0], "p1", attempt=1)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.TIMED_OUT, 1)
    hand.settle()
    assert hand.merged(owners[0], "hits") == 1


def test_move_messages_carry_their_goal():
    """Regression: gossip can take seconds to spread a large commit, and replicas that did not have
    the new goal repeatedly undid the move."""
    hand = MovingManualRing()
    new, other = hand.spare
    hand.go(new, hand.b, hand.c)
    hand.until_done(new, hand.b, hand.c)
    hand.settle()
    hand.lose = lost(m.Gossip, m.Buckets, m.Items)
    hand.go(new, other, hand.c, via=other)
    hand.until(lambda: hand.ownership(new).current == (new, other, hand.c), 50)
    assert sum(node.stats["moves_begun"] for node in hand.nodes.values()) == 2
    assert hand.nodes[new].cluster.goals[hand.partition()].owners == (new, other, hand.c)


def test_drivers_with_conflicting_goals_back_off():
    """Regression: without gossip or latency, they undid each other's moves in a tight loop."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(hand.a, hand.b, hand.c, via=hand.a)
    hand.run(500)
    hand.lose = lost(m.Gossip, m.Buckets, m.Items, m.Goal)
    hand.go(new, hand.b, hand.c, via=new)
    hand.run(3_000)
    begun = sum(node.stats["moves_begun"] for node in hand.nodes.values())
    assert 2 < begun < 30, "backoff limits the number of moves"
    hand.heal()
    hand.until_done(new, hand.b, hand.c)
    hand.check_data()


def test_completed_moves_to_conflicting_goals_back_off():
    """Unlike the previous test, each move completes before it is undone."""
    hand = MovingManualRing()
    new, other = hand.spare
    hand.lose = lost(m.Gossip, m.Buckets, m.Items, m.Goal)
    hand.go(new, hand.b, hand.c, via=new)
    hand.run(500)
    hand.go(other, hand.b, hand.c, via=other)
    hand.run(3_000)
    begun = sum(node.stats["moves_begun"] for node in hand.nodes.values())
    assert 2 < begun < 30, "backoff limits the number of moves"
    hand.heal()
    hand.until_done(other, hand.b, hand.c)
    hand.check_data()


# --- network partitions ---------------------------------------------------------------------------


def split(hand: ManualRing, *names: str) -> None:
    hand.isolate(*names)


def test_only_the_majority_side_can_move_a_partition():
    hand = MovingManualRing()
    new, other = hand.spare
    split(hand, hand.a, new)
    hand.run(500)
    hand.go(new, hand.b, hand.c, via=new)
    hand.run(3000)
    assert hand.ownership(new).phase == STABLE
    hand.go(hand.a, hand.b, other, via=other)
    hand.until(lambda: hand.ownership(other).current == (hand.a, hand.b, other))
    hand.settle(500)
    hand.go(new, hand.b, other)
    hand.until_done(new, hand.b, other)
    hand.check_data()


def test_higher_goal_wins_after_a_network_partition_heals():
    hand = MovingManualRing(nodes=6)
    x, y, z = hand.spare
    split(hand, hand.a, hand.b, x)
    hand.run(500)
    hand.go(hand.a, hand.b, x, via=x)
    hand.go(hand.a, y, hand.c, via=y)
    hand.run(4000)
    assert hand.ownership(x).current == (hand.a, hand.b, x), "x's side had a fence quorum"
    assert hand.ownership(y).phase == STABLE
    hand.settle(3000)
    hand.until(lambda: {*hand.ownership(z).current} == {hand.a, y, hand.c})
    hand.until(lambda: all(not hand.ownership(n).next for n in hand.names))
    hand.check_data()


def test_promises_prevent_a_stale_minority_from_restoring_old_owners(monkeypatch):
    """V1: one side reaches phase 3 and the outgoing replica drops its rows. The other side, still
    in phase 1, wants the old owners back. Without promises, it would restore an empty replica."""

    def play(hand: MovingManualRing) -> tuple[str, Ownership]:
        new = hand.spare[0]
        before = (hand.a, hand.b, hand.c)
        hand.go(new, hand.b, hand.c)
        hand.until_sent("copy")
        # `c` stays in phase 1, while the other replicas complete the move.
        split(hand, hand.c, hand.spare[1])
        hand.until(lambda: hand.ownership(new).phase == DONE)
        hand.go(*before, via=hand.c)
        hand.run(4_000)
        there = hand.ownership(hand.c)
        hand.heal()
        return new, there

    hand = MovingManualRing()
    new, there = play(hand)
    assert there.phase == COPYING, "c cannot decide without promises from other nodes"
    hand.run(200)
    assert max(hand.ownership(name)[:3] for name in hand.names)[1] != STABLE
    hand.until(
        lambda: (
            {*hand.ownership(new).current} == {hand.a, hand.b, hand.c}
            and not hand.ownership(new).next
        )
    )
    hand.check_data()

    # Repeat with proposers that need no promises from other nodes.
    monkeypatch.setattr(sites, "move_quorum", lambda config, current, forced: 1)
    hand = MovingManualRing()
    new, there = play(hand)
    assert there.phase == STABLE, "an outdated replica list gets the highest version"
    hand.until(lambda: hand.ownership(new)[:3] == there[:3])
    assert not hand.nodes[hand.a].trust.synced(hand.partition()), "it may have dropped its rows"


# --- disk loss and durability ---------------------------------------------------------------------


def test_wiped_replica_abstains_until_it_has_learned_earlier_promises():
    """Invariant V7."""
    hand = MovingManualRing()
    new, other = hand.spare
    hand.go(new, hand.b, hand.c)
    hand.until_sent("vote")
    hand.run(1)
    hand.kill(new)
    held = {
        name: hand.nodes[name].components.acceptor.ballots.held(hand.partition())
        for name in (hand.a, hand.b)
    }
    assert {vote.about for vote in held.values()} == {hand.ownership(hand.a).ver}
    hand.kill(hand.a)
    hand.wipe(hand.a)
    hand.lose = lambda src, dst, msg: dst == hand.a and isinstance(msg, m.RootsAre)
    hand.start(hand.a)
    hand.run(paxos.ABSTAIN_MS + 200)
    mine = hand.nodes[hand.a].components.acceptor.ballots
    assert mine.abstains(hand.partition()), "it has not synced with any peer"
    assert (
        mine.promise(hand.partition(), 99 << 16, *hand.ownership(hand.a)[:2])[0] == paxos.UNSYNCED
    )
    hand.heal()
    hand.until(lambda: not mine.abstains(hand.partition()))
    assert mine.held(hand.partition()) == held[hand.b]


def test_wiped_replica_abstains_until_earlier_promises_expire():
    """V7: it syncs immediately, but a promise that it forgot may still be in use."""
    hand = MovingManualRing()
    hand.kill(hand.a)
    hand.wipe(hand.a)
    hand.start(hand.a)
    began = hand.now
    node = hand.nodes[hand.a]
    hand.until(lambda: node.trust.synced(hand.partition()))
    assert node.components.acceptor.ballots.abstains(hand.partition())
    hand.until(lambda: not node.components.acceptor.ballots.abstains(hand.partition()))
    assert hand.now - began >= paxos.ATTEMPT_MS * 2 - 1


def test_late_promises_are_ignored():
    """Invariant V7."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.hold = lambda src, dst, msg: isinstance(msg, m.Promised)
    hand.go(new, hand.b, hand.c)
    hand.run(paxos.ATTEMPT_MS + 20)
    assert hand.held
    for _, _, msg in hand.held:
        hand.flying.append((hand.a, new, msg))
    hand.held.clear()
    hand.run(2)
    assert hand.ownership(new).phase == STABLE
    hand.release()
    hand.until_done(new, hand.b, hand.c)


def test_move_messages_are_sent_only_after_a_disk_sync():
    """Invariant V2."""
    hand = MovingManualRing()
    synced: list[tuple[str, bool]] = []
    for name, store in hand.stores.items():

        def commit(sync: bool = False, real=store.commit, name=name) -> None:
            synced.append((name, sync))
            real(sync)

        store.commit = commit
    hand.go(hand.spare[0], hand.b, hand.c)
    steps: dict[tuple[str, int], bool] = {}
    for _ in range(30):
        synced.clear()
        before = len(hand.sent)
        hand.run(1)
        steps = dict(synced)
        for src, _, msg in hand.sent[before:]:
            if isinstance(msg, (m.Promised, m.Voted, m.Registered)) or (
                isinstance(msg, (m.Register, m.Vote)) and msg.arc == hand.partition()
            ):
                assert steps[src], msg
    assert hand.is_done(hand.spare[0], hand.b, hand.c)


# --- forced removal -------------------------------------------------------------------------------


def test_dead_owners_are_replaced_by_force_and_the_survivor_is_copied():
    hand = MovingManualRing()
    x, y = hand.spare
    for name in (hand.b, hand.c):
        hand.kill(name)
    hand.go(hand.a, x, y)
    hand.run(2000)
    assert hand.ownership(x).phase == STABLE
    for name in (hand.b, hand.c):
        hand.nodes[x].cluster.change(f"w/{name}", DesiredStatus(5, REMOVED, 1, FORCED))
    hand.until_done(hand.a, x, y)
    assert hand.values(x) == hand.values(y) == ["v"]


def test_partition_starts_empty_when_all_replicas_are_force_removed():
    hand = MovingManualRing(nodes=6)
    x, y, z = hand.spare
    for name in (hand.a, hand.b, hand.c):
        hand.kill(name)
        for other in hand.nodes.values():
            other.cluster.change(f"w/{name}", DesiredStatus(5, REMOVED, 1, FORCED))
    hand.go(x, y, z)
    hand.until_done(x, y, z)
    assert isinstance(hand.put(x, "new", mode=m.BLIND), m.PutOk)
    assert hand.read(y) == ["new"]


def test_removed_node_stops_driving_moves():
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent("copy")
    hand.nodes[new].cluster.change(f"w/{new}", DesiredStatus(5, REMOVED, 1, 0))
    hand.run(2)
    assert not hand.nodes[new].components.moves.view()
    hand.go(hand.a, hand.b, hand.c, via=hand.b)
    hand.until_done(hand.a, hand.b, hand.c)


def test_goal_naming_a_non_member_proceeds_once_it_joins():
    """The two updates travel separately, and the second does not touch the partition."""
    hand = MovingManualRing(partitions=1)
    new = hand.spare[0]
    hand.nodes[hand.a].cluster.change(f"w/{new}", DesiredStatus(5, OUT, 1, 0))
    hand.run(200)
    hand.go(new, hand.b, hand.c)
    hand.run(1_000)
    assert hand.owners() == (hand.a, hand.b, hand.c), "no node drives the move"
    hand.nodes[hand.a].cluster.change(f"w/{new}", DesiredStatus(6, IN, 1, 0))
    hand.until_done(new, hand.b, hand.c)


def test_blocked_move_is_reported_stalled_only_after_several_attempts():
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent("propose")
    for name in (hand.b, hand.c):
        hand.kill(name)
    hand.run(20)
    assert [line["stalled"] for line in hand.nodes[new].components.moves.view()] == [False]
    hand.until(lambda: hand.nodes[new].components.moves.view()[0]["stalled"], 60_000)
    for _ in range(3_000):  # including the start of each new attempt
        hand.run(1)
        assert hand.nodes[new].components.moves.view()[0]["stalled"]


def test_copying_or_queued_move_is_not_reported_stalled(monkeypatch):
    monkeypatch.setattr(moves, "STALLED_TRY_MS", -1)  # any other stage now stalls immediately
    hand = MovingManualRing(exchange_rows=4, transfer_arcs=1, transfer_bytes_per_s=5_000)
    for i in range(40):
        hand.put(hand.a, "x" * 1_000, key=f"row{i}", put_id=f"row{i}", ms=3)
    hand.run(20)
    new = hand.spare[0]
    for partition in range(4):
        owners = hand.nodes[hand.a].table.ownerships[partition].current
        if new not in owners:
            hand.go(new, *owners[1:], partition=partition)
    hand.until_sent("copy")
    hand.run(1_000)
    copying, *waiting = hand.nodes[new].components.moves.view()
    assert copying["why"].startswith("copying from")
    assert {line["why"] for line in waiting} == {"queued behind 1 partition"}
    assert not any(line["stalled"] for line in (copying, *waiting))
    hand.isolate(new)
    hand.run(200)  # its source is suspect, but not yet down
    assert hand.nodes[new].components.moves.view()[0]["stalled"]


# --- data transfer --------------------------------------------------------------------------------


def loaded(rows: int, **config) -> MovingManualRing:
    hand = MovingManualRing(partitions=1, exchange_rows=4, **config)
    for i in range(rows):
        hand.put(hand.a, "x" * 1_000, key=f"row{i}", put_id=f"row{i}", ms=3)
    hand.run(20)
    hand.sent.clear()
    return hand


def test_transfer_rate_limit_applies_to_moves_but_not_to_repair():
    hand = loaded(40, transfer_bytes_per_s=20_000)
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    took = hand.until_done(new, hand.b, hand.c)
    assert 1_400 < took < 3_000, "40 kB at 20 kB/s, less an initial 0.25 s burst"
    copied = hand.nodes[new].stats["exchange_pulled"]
    assert copied < 60, "each row is transferred once"
    hand.kill(hand.c)
    hand.wipe(hand.c)
    hand.start(hand.c)
    assert hand.until(lambda: hand.nodes[hand.c].ready) < 300
    hand.check_data()


def test_interrupted_transfer_resumes():
    hand = loaded(40, transfer_bytes_per_s=20_000)
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until(lambda: hand.nodes[new].stats["exchange_pulled"] >= 24)
    had = hand.nodes[new].replica.keys
    hand.kill(new)
    hand.start(new)
    hand.until_done(new, hand.b, hand.c)
    assert hand.nodes[new].stats["exchange_pulled"] <= 53 - had + 20
    hand.check_data()


def test_transfer_switches_to_another_source_when_its_source_dies():
    hand = loaded(40, transfer_bytes_per_s=20_000)
    new = hand.spare[0]
    hand.go(hand.a, hand.b, new)
    hand.until(lambda: hand.nodes[new].stats["exchange_pulled"] >= 16)
    (line,) = hand.nodes[new].components.moves.view()
    source = line["why"].removeprefix("copying from ")
    assert source in hand.owners()
    assert line["rows"] >= 16
    assert line["bytes"] > 10_000
    hand.kill(source)
    hand.until_done(hand.a, hand.b, new)
    hand.start(source)
    hand.check_data()


@pytest.mark.parametrize("absent", [0, 1, 2])
def test_write_on_any_two_replicas_reaches_the_incoming_replica(absent):
    """V8: one of any max(R, N - W + 1) replicas has the write; a single source might not."""
    hand = MovingManualRing(exchange_ms=1_000_000)
    cast = (hand.a, hand.b, hand.c)
    hand.lose = lambda src, dst, msg: dst == cast[absent] and isinstance(msg, m.Replicate)
    via = cast[absent - 1]
    assert isinstance(hand.put(via, "w", mode=m.BLIND, flags=0), m.PutOk)
    hand.run(1200)
    hand.heal()
    assert hand.values(cast[absent]) == ["v"]
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_sent("vote")
    assert hand.values(new) == ["v", "w"]


def test_replica_that_has_not_confirmed_the_move_is_not_a_source():
    """V8: it may still acknowledge writes under the old register."""
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.lose = lambda src, dst, msg: src == hand.a and isinstance(msg, m.Registered)
    hand.go(new, hand.b, hand.c)
    hand.until_done(new, hand.b, hand.c)
    asked = [
        dst for src, dst, msg in hand.sent if src == new and isinstance(msg, (m.Roots, m.Keys))
    ]
    first = asked[: asked.index(hand.c) + 2]
    assert hand.a not in first
    assert {hand.b, hand.c} <= {*first}


def test_superseded_put_ids_move_with_the_partition():
    """D5: otherwise a late retry would reappear as a sibling of the value that replaced it."""
    hand = MovingManualRing(nodes=6)
    hand.put(hand.a, "w1")
    hand.put(hand.a, "w2")
    hand.go(*hand.spare)
    hand.until_done(*hand.spare)
    answer = hand.put(hand.spare[0], "w1", mode=m.BLIND, attempt=1)
    assert isinstance(answer, m.PutOk)
    assert hand.read(hand.spare[1]) == ["w2"]


def test_unsynced_replica_is_not_a_source():
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.kill(hand.b)
    hand.wipe(hand.b)
    hand.lose = lambda src, dst, msg: dst == hand.b and isinstance(msg, (m.RootsAre, m.KeysAre))
    hand.start(hand.b)
    hand.run(50)
    hand.go(new, hand.b, hand.c)
    hand.until_done(new, hand.b, hand.c)
    assert hand.values(new) == ["v"]
    hand.heal()
    hand.run(1000)
    hand.check_data()


def test_all_nodes_stay_ready_during_a_transfer():
    hand = loaded(10, transfer_bytes_per_s=1_000)
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    for _ in range(500):
        hand.run(1)
        assert all(node.ready for node in hand.nodes.values())
    assert hand.ownership(new).phase == COPYING
    assert not hand.nodes[new].trust.synced(0)


def test_former_replica_starts_unsynced_when_the_partition_returns():
    hand = MovingManualRing()
    new = hand.spare[0]
    hand.go(new, hand.b, hand.c)
    hand.until_done(new, hand.b, hand.c)
    hand.check_data()
    hand.hold = lambda src, dst, msg: isinstance(msg, m.Roots)
    hand.go(hand.a, hand.b, hand.c)
    hand.until_sent("confirm")
    hand.run(5)
    assert not hand.nodes[hand.a].trust.synced(hand.partition())
    hand.release()
    hand.until_done(hand.a, hand.b, hand.c)
    hand.check_data()


# --- lost, duplicated and invalid messages --------------------------------------------------------

KINDS = (m.Promise, m.Promised, m.Register, m.Registered, m.Vote, m.Voted, m.RootsAre)


@pytest.mark.parametrize("kind", KINDS)
def test_move_tolerates_lost_messages(kind):
    hand = MovingManualRing()
    count = itertools.count()
    hand.lose = lambda src, dst, msg: type(msg) is kind and next(count) < 3
    hand.go(hand.spare[0], hand.b, hand.c)
    hand.until_done(hand.spare[0], hand.b, hand.c)
    hand.check_data()


@pytest.mark.parametrize("kind", KINDS)
def test_move_tolerates_duplicated_and_late_messages(kind):
    hand = MovingManualRing()
    hand.hold = lambda src, dst, msg: False
    hand.go(hand.spare[0], hand.b, hand.c)
    again = []
    for _ in range(60):
        hand.run(1)
        again += [entry for entry in hand.flying if type(entry[2]) is kind]
        hand.flying += again[-8:-4]
    hand.until_done(hand.spare[0], hand.b, hand.c)
    hand.flying += again
    hand.run(50)
    assert hand.is_done(hand.spare[0], hand.b, hand.c)
    hand.check_data()


def test_invalid_move_messages_are_counted_and_ignored():
    hand = MovingManualRing()
    partition, current = hand.partition(), list(hand.owners())
    ownership = hand.ownership(hand.a)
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
        hand.flying.append((hand.b, hand.a, message))
    for message in (
        m.Promised(1, partition, 1, 2, 3, 4),
        m.Promised(1, -7, 1, 2, 3, 4),
        m.Voted(1, partition, 1, 5),
    ):
        hand.flying.append((hand.b, hand.a, message))
    hand.run(3)
    assert hand.nodes[hand.a].stats["malformed"] == 11
    assert hand.ownership(hand.a) == ownership
    assert hand.nodes[hand.a].components.acceptor.ballots.held(partition) == paxos.NOTHING


def test_wiped_node_starts_with_no_moves():
    """A node with an empty store has no goals to drive."""
    hand = MovingManualRing(nodes=4)
    hand.stores["n4"] = MemoryStore()
    hand.kill("n4")
    hand.wipe("n4")
    node = hand.start("n4")
    assert not node.components.moves.view()
