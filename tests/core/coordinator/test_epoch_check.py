"""Requests during a partition move: routing, fencing and quorums in each phase.

Partitions do not move automatically here. Each test sets the phase of every node, and only requests
and the ownership registers that they carry are delivered. `test_moves` tests the moves themselves,
and `test_epoch_check_model` tests the rules.
"""

from __future__ import annotations

import pytest

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.trust import REPLICAS_CHANGED
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import JUMP_MAX, REMOVED
from dynamo.core.cluster.ring import COPYING, DONE, STABLE, SWITCHED, Ownership
from dynamo.core.coordinator import epoch_check
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.routing import Routing
from tests.support.rings.manual.base import ManualRing, value_id

REQUESTS = (
    *(m.Replicate, m.ReplicateOk, m.Fetch, m.Fetched, m.AskId, m.IdIs),
    *(m.Refused, m.Forward, m.Forwarded, m.Ping, m.Pong),
)


class PausedMoveManualRing(ManualRing):
    """A ring with moves frozen: key "k" is on a, b and c, and d is about to replace c.

    `r0` to `r3` are the ownership registers for the four phases of the move.
    """

    def __init__(self, nodes: int = 5, **config) -> None:
        self.still = False
        super().__init__(nodes, **{"exchange_ms": 1_000_000, "hedge_ms_max": 10} | config)
        self.run(60)
        self.still = True
        self.a, self.b, self.c, *_ = self.owners()
        self.d, *self.rest = [name for name in self.names if name not in self.owners()]
        self.plan(self.owners(), (self.a, self.b, self.d))
        self.sent.clear()

    def plan(self, current: tuple[str, ...], coming: tuple[str, ...], number: int = 1) -> None:
        self.r0 = next(iter(self.nodes.values())).table.ownerships[self.partition()]
        self.r1 = ring.proposal(number, COPYING, current, coming)
        self.r2 = ring.advanced(self.r1)
        self.r3 = ring.advanced(self.r2)
        self.phases = (self.r0, self.r1, self.r2, self.r3)

    def _send(self, src, dst, message) -> None:
        kept = type(message) in REQUESTS or (isinstance(message, m.Register) and not message.req)
        if kept or not self.still or isinstance(dst, bytes):
            super()._send(src, dst, message)

    def at(self, phase: int, *names: str) -> None:
        """Set the phase on these nodes, or on all. The incoming replica is synced from phase 2."""
        for name in names or self.names:
            node = self.nodes[name]
            node.cluster.adopt(self.partition(), self.phases[phase])
            node.step(self.now, [])  # discard the messages that this triggers
            if phase >= SWITCHED or name != self.d:
                self.mark_synced(name, self.partition())
            else:
                node.trust.report_partition(REPLICAS_CHANGED, self.partition())

    def ownership(self, name: str) -> Ownership:
        return self.nodes[name].table.ownerships[self.partition()]

    def asked(self, *kinds: type[m.Message], since: int = 0) -> list[str]:
        """Return the sorted recipients of messages of these types, with repeats."""
        return sorted(dst for _, dst, msg in self.sent[since:] if type(msg) in kinds)

    def holders(self, value: str = "v") -> list[str]:
        return sorted(name for name in self.nodes if value in self.values(name))

    def ask(self, dst: str, message: m.Message, src: str = "") -> list[m.Message]:
        """Deliver one peer message to `dst` and return its responses."""
        src = src or next(name for name in self.names if name != dst)
        self.now += 1
        answers = self.nodes[dst].step(self.now, [(src, message, self.now)])
        kinds = {*REQUESTS, m.Register} - {m.Ping, m.Pong}
        return [msg for to, msg in answers if to == src and type(msg) in kinds]

    def replicate(
        self, ownership: Ownership, req: int = 7, durable: int = 0, hint_target: str = ""
    ):
        obj = self.stores[self.a].get(OBJECTS, self.storage_key())[8:]
        ver, phase = ownership[:2]
        return m.Replicate(req, 500, self.full(), ver, phase, hint_target, 1, durable, b"", [], obj)


def ok(answer: m.Message | None) -> bool:
    return isinstance(answer, (m.PutOk, m.GetOk))


# --- routing in each phase ------------------------------------------------------------------------


@pytest.mark.parametrize("phase", [STABLE, COPYING, SWITCHED, DONE])
def test_put_goes_to_both_current_and_incoming_replicas(phase):
    hand = PausedMoveManualRing()
    hand.at(phase)
    answer = hand.put(hand.a, "v", w=m.ALL)
    both = phase in (COPYING, SWITCHED)
    wanted = {STABLE: [hand.a, hand.b, hand.c], DONE: [hand.a, hand.b, hand.d]}.get(
        phase, [hand.a, hand.b, hand.c, hand.d]
    )
    assert ok(answer)
    assert sorted(answer.acked) == hand.holders() == sorted(wanted)
    assert hand.asked(m.Replicate) == sorted(set(wanted) - {hand.a})
    assert len(wanted) == 3 + both
    assert not hand.asked(m.Refused, m.Register)


@pytest.mark.parametrize("phase", [STABLE, COPYING, SWITCHED, DONE])
def test_get_reads_old_replicas_before_the_switch_and_new_ones_after(phase):
    hand = PausedMoveManualRing()
    hand.at(phase)
    hand.put(hand.a, "v", w=m.ALL)
    hand.sent.clear()
    answer = hand.get(hand.a, r=m.ALL)
    new = phase in (SWITCHED, DONE)
    assert ok(answer)
    assert sorted(answer.acked) == sorted([hand.a, hand.b, hand.d if new else hand.c])
    assert (hand.d if new else hand.c) in hand.asked(m.Fetch)
    assert (hand.c if new else hand.d) not in hand.asked(m.Fetch)


@pytest.mark.parametrize("phase", [STABLE, COPYING, SWITCHED, DONE])
def test_scan_is_authoritative_only_on_read_replicas(phase):
    hand = PausedMoveManualRing()
    hand.at(phase)
    stamps = {}
    for name in hand.names:
        hand.flying.append(("client", name, m.Scan(100, 500, hand.partition(), 1, 0, b"", b"", 10)))
        hand.run(2)
        stamps[name] = hand.replies.pop().stamp
    new = phase in (SWITCHED, DONE)
    readers = [hand.a, hand.b, hand.d if new else hand.c]
    assert {name for name, synced in stamps.items() if synced} == set(readers)


def test_write_only_replica_coordinates_puts_and_forwards_gets():
    hand = PausedMoveManualRing()
    hand.put(hand.a, "v", w=m.ALL)
    hand.at(COPYING)
    hand.sent.clear()
    assert isinstance(hand.put(hand.d, "x", again=False), m.Conflict), (
        "a missing local row does not prove that the key is absent"
    )
    assert hand.asked(m.AskId)
    assert ok(hand.put(hand.d, "x"))
    assert not hand.asked(m.Forward)
    assert hand.read(hand.d) == ["x"]
    assert len(hand.asked(m.Forward)) == 1
    hand.at(SWITCHED)
    hand.sent.clear()
    assert isinstance(hand.put(hand.c, "y", again=False), m.Conflict)
    assert hand.asked(m.AskId) == sorted([hand.a, hand.b, hand.d])
    assert ok(hand.put(hand.c, "y"))
    assert hand.read(hand.c) == ["y"]


@pytest.mark.parametrize(("phase", "writer"), [(COPYING, "d"), (SWITCHED, "c")])
def test_write_only_replica_returns_data_but_does_not_count_toward_r(phase, writer):
    """R4: it lacks earlier writes, or will miss later ones."""
    hand = PausedMoveManualRing()
    hand.put(hand.a, "v")
    hand.at(phase)
    name = getattr(hand, writer)
    hand.nodes[name].trust.report_sync(hand.partition())
    hand.ask(name, hand.replicate(hand.phases[phase]))
    (answer,) = hand.ask(name, m.Fetch(7, 500, hand.full(), *hand.phases[phase][:2], b""))
    assert (type(answer), answer.req, answer.status, answer.counts) == (m.Fetched, 7, m.OBJECT, 0)
    assert answer.obj, "the coordinator can still merge the object"


def test_retry_looks_up_its_put_id_on_read_replicas():
    hand = PausedMoveManualRing()
    hand.put(hand.a, "v", w=m.ALL)
    hand.at(SWITCHED)
    hand.sent.clear()
    assert ok(hand.put(hand.a, "w", attempt=1, mode=m.BLIND))
    assert hand.asked(m.AskId) == sorted([hand.b, hand.d])
    hand.sent.clear()
    assert ok(hand.put(hand.c, "x", attempt=1, mode=m.BLIND))
    assert hand.asked(m.AskId) == sorted([hand.a, hand.b, hand.d])


# --- fencing --------------------------------------------------------------------------------------


@pytest.mark.parametrize("here", [STABLE, COPYING, SWITCHED, DONE])
@pytest.mark.parametrize("there", [STABLE, COPYING, SWITCHED, DONE])
def test_request_is_served_only_when_ownership_registers_match(here, there):
    """F1, in both directions."""
    hand = PausedMoveManualRing()
    hand.put(hand.a, "v")
    hand.at(there, hand.b)
    hand.forget_row(hand.b)
    ownership = hand.phases[here]
    ver, phase = ownership[:2]
    put = m.Put(3, 500, hand.full(), 1, 0, m.AUTO, b"", value_id("p"), 0, 1, 0, 1, 0, b"p")
    for message in (
        m.Fetch(7, 500, hand.full(), ver, phase, b""),
        m.AskId(7, 500, hand.full(), ver, phase, value_id("v")),
        m.Forward(7, frames.pack(put), ver, phase),
        hand.replicate(ownership),
        hand.replicate(ownership, hint_target=hand.c),
    ):
        answers = hand.ask(hand.b, message, hand.a)
        if here == there:
            assert answers
            assert all(not isinstance(answer, m.Refused) for answer in answers)
        else:
            theirs = hand.phases[there]
            fields = (*theirs[:3], list(theirs.current), list(theirs.next))
            assert answers == [m.Refused(7, hand.partition(), *fields)]
    assert bool(hand.values(hand.b)) == (here == there)
    assert bool(hand.hints(hand.b)) == (here == there)
    assert hand.ownership(hand.b) == hand.phases[there], "a request does not update the register"


@pytest.mark.parametrize("phase", [STABLE, COPYING, SWITCHED, DONE])
def test_repairs_and_hint_deliveries_are_accepted_in_any_phase(phase):
    hand = PausedMoveManualRing()
    hand.put(hand.a, "v")
    hand.at(phase, hand.b)
    for here in hand.phases:
        hand.forget_row(hand.b)
        assert hand.ask(hand.b, hand.replicate(here, req=0)) == []
        assert hand.values(hand.b) == ["v"]
        hand.forget_row(hand.b)
        (answer,) = hand.ask(hand.b, hand.replicate(here, durable=m.SYNCED_IF_KEPT))
        assert (type(answer), answer.req, answer.status) == (m.ReplicateOk, 7, m.STORED)
        assert hand.values(hand.b) == ["v"]


def test_hint_delivered_to_a_non_replica_is_refused_or_dropped():
    hand = PausedMoveManualRing()
    hand.put(hand.a, "v")
    hand.at(DONE)
    hand.forget_row(hand.c)
    (answer,) = hand.ask(hand.c, hand.replicate(hand.r0, durable=m.SYNCED_IF_KEPT))
    assert (type(answer), answer.req) == (m.Refused, 7)
    assert (answer.arc, answer.ver) == (hand.partition(), hand.r3.ver)
    assert hand.ask(hand.c, hand.replicate(hand.r3, durable=m.SYNCED_IF_KEPT)) == []
    assert hand.nodes[hand.c].stats["not_an_owner"] == 1
    assert hand.values(hand.c) == []


def test_request_updates_the_stale_register_on_either_side():
    hand = PausedMoveManualRing()
    hand.at(COPYING, hand.b)
    assert ok(hand.put(hand.a, "v", w=m.ALL))
    assert [hand.ownership(name) for name in (hand.a, hand.b, hand.c, hand.d)] == [hand.r1] * 4
    assert hand.nodes[hand.a].stats["registers_learnt"] == 1, "learned from b"
    assert hand.nodes[hand.a].stats["registers_taught"] == 2, "sent to c and d"
    assert hand.holders() == sorted([hand.a, hand.b, hand.c, hand.d])


def test_replica_without_a_register_learns_it_from_a_put():
    hand = PausedMoveManualRing()
    partition = hand.partition()
    hand.nodes[hand.b].table.ownerships[partition] = Ownership(0, 0, 0, (), ())
    refusal = hand.ask(hand.b, m.Fetch(7, 500, hand.full(), *hand.r0[:2], b""))
    assert refusal == [m.Refused(7, partition, 0, 0, 0, [], [])]
    asked = hand.put(hand.b, "x")
    assert (type(asked), asked.code, asked.maybe_applied) == (m.Failed, m.NOT_READY, 0)
    assert ok(hand.put(hand.a, "v", w=m.ALL))
    assert hand.ownership(hand.b) == hand.r0


def test_retries_to_a_replica_that_keeps_refusing_are_bounded():
    """F3: a peer that keeps refusing is treated as unresponsive."""
    hand = PausedMoveManualRing()
    hand.at(COPYING, hand.a)
    hand.lose = lambda src, dst, message: isinstance(message, m.Register)
    assert hand.put(hand.a, "v", flags=0, ms=500) is None
    refusals = len([1 for _, dst, msg in hand.sent if isinstance(msg, m.Refused) and dst == hand.a])
    assert epoch_check.REFUSALS_MAX <= refusals <= epoch_check.REFUSALS_MAX + 8
    assert hand.nodes[hand.a].stats["refusals_ignored"] > 0


def test_invalid_register_in_a_refusal_is_rejected():
    """G3: a register corrupted in transit must not move a partition."""
    hand = PausedMoveManualRing()
    partition = hand.partition()
    far = ring.proposal(JUMP_MAX + 5, COPYING, hand.r1.current, hand.r1.next).ver
    current, coming = list(hand.r1.current), list(hand.r1.next)
    bad = [
        (partition, hand.r1.ver, 1, hand.r1.tie ^ 1, current, coming),
        (partition, hand.r1.ver, 0, hand.r1.tie, current, coming),
        (partition, hand.r1.ver, 1, hand.r1.tie, [], coming),
        (partition, hand.r1.ver, 1, hand.r1.tie, [*current[:2], current[0]], coming),
        (partition, hand.r1.ver, 1, hand.r1.tie, [1, 2, 3], coming),
        (partition, hand.r1.ver, 9, hand.r1.tie, current, coming),
        (partition, -5, 1, hand.r1.tie, current, coming),
        (partition, far, 1, hand.r1.tie, current, coming),
        (99, hand.r1.ver, 1, hand.r1.tie, current, coming),
        (-1, 0, 0, 0, [], []),
        (99, 0, 0, 0, [], []),
    ]
    node = hand.nodes[hand.a]
    for fields in bad:
        hand.ask(hand.a, m.Refused(7, *fields), hand.b)
    assert node.stats["malformed"] == len(bad)
    assert hand.ownership(hand.a) == hand.r0
    hand.ask(hand.a, m.Refused(7, partition, *hand.r1[:3], current, coming), hand.b)
    assert hand.ownership(hand.a) == hand.r1, "an unsolicited valid register is adopted"


def test_adopted_register_is_synced_to_disk_before_responding():
    hand = PausedMoveManualRing()
    store, synced = hand.stores[hand.a], []
    real = store.commit
    store.commit = lambda sync=False: (synced.append(sync), real(sync=sync))[1]
    hand.ask(
        hand.a,
        m.Refused(7, hand.partition(), *hand.r1[:3], list(hand.r1.current), list(hand.r1.next)),
    )
    hand.ask(hand.a, m.Ping(1))
    assert synced == [True, False]


# --- puts under a stale register ------------------------------------------------------------------


def test_put_started_in_phase_0_is_retargeted_to_phase_2():
    hand = PausedMoveManualRing()
    hand.at(COPYING, hand.b)
    hand.at(SWITCHED, hand.c, hand.d)
    answer = hand.put(hand.a, "v", w=m.ALL)
    assert ok(answer)
    assert sorted(answer.acked) == hand.holders() == sorted([hand.a, hand.b, hand.c, hand.d])
    assert {hand.ownership(name) for name in (hand.a, hand.b, hand.c, hand.d)} == {hand.r2}
    assert hand.nodes[hand.a].stats["puts_retargeted"] in (1, 2)


def two_phases_behind() -> tuple[ManualRing, m.Message | None]:
    """Put through a, which is stuck in phase 0 while the others are in phase 2."""
    hand = PausedMoveManualRing()
    hand.at(SWITCHED, hand.b, hand.c, hand.d)
    hand.lose = lambda src, dst, message: isinstance(message, m.Refused)
    return hand, hand.put(hand.a, "v", flags=0, ms=400, timeout_ms=300)


def test_coordinator_two_phases_behind_cannot_reach_a_quorum(monkeypatch):
    """I3: in phase 2, reads go to a, b and d, and the put might have reached only a."""
    hand, answer = two_phases_behind()
    assert (type(answer), answer.code) == (m.Failed, m.TIMED_OUT)
    assert (answer.received, answer.maybe_applied) == (1, 1)
    stale = hand.get(hand.a, r=2, flags=0, ms=400, timeout_ms=300)
    assert isinstance(stale, m.Failed), "a read also fails"

    monkeypatch.setattr(Routing, "reject_if_stale", lambda *_: False)
    hand, answer = two_phases_behind()
    assert ok(answer), "without the fence, the put is acknowledged"
    hand.forget_row(hand.b)
    hand.lose = lambda src, dst, message: hand.a in (src, dst)
    assert hand.read(hand.d, r=1) == [], "a read then misses the acknowledged write"


def held_up_put(w: int = 2, phase: int = COPYING) -> PausedMoveManualRing:
    """Start a put through a that b acknowledges, and hold back c's refusal."""
    hand = PausedMoveManualRing()
    hand.at(phase, hand.c)
    hand.hold = lambda src, dst, message: isinstance(message, m.Refused)
    hand.put(hand.a, "v", w=w, ms=6)
    return hand


def test_retargeted_put_keeps_acknowledgements_and_needs_both_replica_lists():
    """F2: a and b have it. W=3 of both (a, b, c) and (a, b, d) needs only c and d."""
    hand = held_up_put(w=3)
    assert hand.answer() is None
    seen = len(hand.sent)
    hand.hold = lambda src, dst, message: src == hand.d and isinstance(message, m.ReplicateOk)
    hand.flying, hand.held = hand.held, []
    hand.run(8)
    assert set(hand.asked(m.Replicate, since=seen)) == {hand.c, hand.d}
    assert hand.answer() is None, "c has the write, but d has not acknowledged it"
    hand.release()
    hand.run(3)
    assert ok(hand.answer())
    assert sorted(hand.answer().acked) == sorted([hand.a, hand.b, hand.c, hand.d])


def test_acknowledgements_before_a_refusal_can_satisfy_both_replica_lists():
    hand = PausedMoveManualRing()
    hand.at(COPYING, hand.c)
    hand.hold = lambda src, dst, message: (
        (isinstance(message, m.ReplicateOk) and src == hand.b) or isinstance(message, m.Refused)
    )
    hand.put(hand.a, "v", ms=6)
    hand.held.sort(key=lambda entry: isinstance(entry[2], m.Refused))
    hand.lose = lambda src, dst, message: hand.d in (src, dst)
    hand.release()
    hand.run(2)
    assert ok(hand.answer())
    assert sorted(hand.answer().acked) == sorted([hand.a, hand.b])


def test_acknowledged_put_still_reaches_the_replica_that_refused_it():
    hand = held_up_put()
    assert ok(hand.answer())
    hand.release()
    hand.run(6)
    assert hand.holders() == sorted([hand.a, hand.b, hand.c, hand.d])
    assert not hand.nodes[hand.a].operations.pending


def left_by_the_coordinator() -> tuple[PausedMoveManualRing, m.Message | None]:
    """Move from (a, b, c) to (d, b, c); a coordinates in phase 0, the others are in phase 3."""
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    hand.at(DONE, hand.b, hand.c, hand.d)
    hand.lose = lambda src, dst, message: isinstance(message, m.ReplicateOk) and src != hand.b
    return hand, hand.put(hand.a, "v", flags=0)


def test_coordinator_that_lost_the_partition_does_not_count_itself(monkeypatch):
    """C4: it may drop its data at any time, and reads no longer go to it."""
    hand, answer = left_by_the_coordinator()
    assert answer is None, "only b has the write"
    hand.heal()
    hand.run(200)
    assert hand.nodes[hand.a].operations.pending == {} or hand.answer() is None
    hand, answer = left_by_the_coordinator()
    hand.lose = lambda src, dst, message: False
    answer = hand.put(hand.b, "w", mode=m.BLIND, w=3)
    assert ok(answer)
    assert hand.a not in answer.acked

    real = Fanout.retarget

    def keep(self, op):
        hint_targets, acked = dict(op.replication.acked_by), list(op.acked)
        real(self, op)
        op.replication.acked_by |= hint_targets
        op.acked = list(dict.fromkeys([*acked, *op.acked]))

    monkeypatch.setattr(Fanout, "retarget", keep)
    hand, answer = left_by_the_coordinator()
    assert ok(answer), "counting node a wrongly meets the quorum"
    assert hand.a in answer.acked


def test_coordinator_that_lost_the_partition_succeeds_with_w_current_replicas():
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    hand.at(DONE, hand.b, hand.c, hand.d)
    answer = hand.put(hand.a, "v", flags=0)
    assert ok(answer)
    assert len(answer.acked) == 2
    assert hand.a not in answer.acked
    hand.run(5)
    assert {hand.b, hand.c, hand.d} <= set(hand.holders())


def test_fallback_acknowledgement_does_not_count_as_a_replicas():
    """d stores a hint for c and then becomes a replica. Its late response covers only the hint."""
    hand = PausedMoveManualRing(nodes=4)
    hand.kill(hand.c)
    hand.hold = lambda src, dst, message: src == hand.d and isinstance(message, m.ReplicateOk)
    hand.put(hand.a, "v", w=3, ms=200)
    assert hand.answer() is None
    assert hand.hints(hand.d) == 1
    late, hand.held = hand.held, []
    hand.plan((hand.a, hand.b, hand.c), (hand.a, hand.b, hand.d))
    hand.at(COPYING, hand.b, hand.d)
    hand.hold = lambda src, dst, message: isinstance(message, m.Replicate) and dst == hand.d
    hand.ask_again = hand.nodes[hand.a].operations.pending
    (op,) = hand.ask_again.values()
    hand.nodes[hand.a].cluster.adopt(hand.partition(), hand.r1)
    op.on_stale_epoch(hand.c)
    hand.flying += late
    hand.run(3)
    assert op.replication.acked_by == {hand.a: hand.a, hand.b: hand.b}
    assert hand.answer() is None
    hand.release()
    hand.run(5)
    assert op.replication.acked_by[hand.d] == hand.d
    assert hand.values(hand.d) == ["v"]


def test_fallback_coordinator_that_becomes_a_replica_stores_a_row_and_counts_once():
    """C2: d coordinates while a, b and c are down, and then becomes a replica itself."""
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.a, hand.b, hand.d))
    for name in (hand.a, hand.b, hand.c):
        hand.kill(name)
    hand.run(600)
    hand.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    hand.put(hand.d, "v", w=2, ms=5)
    (op,) = hand.nodes[hand.d].operations.pending.values()
    assert op.acked == [hand.d]
    hand.nodes[hand.d].cluster.adopt(hand.partition(), hand.r1)
    op.on_stale_epoch(next(iter(op.waiting)))
    assert op.replication.acked_by == {hand.a: hand.d, hand.d: hand.d}
    assert op.acked == [hand.d]
    op.count_ack(hand.c, "")
    assert not op.has_quorum, "W disks in total, but the two replicas in (a, b, d) share one"
    hand.run(2)
    assert hand.values(hand.d) == ["v"]


def test_put_keeps_its_original_register_until_refused():
    """F2: the node learns of phase 1 separately, but still contacts a fallback under phase 0."""
    hand = PausedMoveManualRing()
    hand.lose = lambda src, dst, message: dst == hand.c
    hand.hold = lambda src, dst, message: dst == hand.b
    hand.put(hand.a, "v", ms=4)
    hand.at(COPYING, hand.a, *hand.rest)
    hand.run(160)
    copies = [msg for _, _, msg in hand.sent if isinstance(msg, m.Replicate)]
    stood_in = [(msg.ver, msg.phase) for msg in copies if msg.home]
    assert stood_in[0] == hand.r0[:2]
    assert {type(msg) for _, dst, msg in hand.sent if dst == hand.a} >= {m.Refused}
    hand.release()
    hand.run(4)
    assert ok(hand.answer())
    (op,) = hand.nodes[hand.a].operations.pending.values()
    assert op.ownership == hand.r1


def test_refused_put_id_lookup_restarts_and_replicates_in_the_new_phase():
    hand = PausedMoveManualRing()
    hand.at(COPYING, hand.b, hand.c, hand.d)
    hand.hold = lambda src, dst, message: isinstance(message, m.Replicate)
    answer = hand.put(hand.a, "v", attempt=1, ms=6)
    (op,) = hand.nodes[hand.a].operations.pending.values()
    assert answer is None
    assert op.ownership == hand.r1
    assert op.replication.acked_by == {hand.a: hand.a}
    assert hand.nodes[hand.a].stats["questions_retargeted"] == 1
    hand.release()
    hand.run(4)
    assert ok(hand.answer())
    copies = [msg for _, _, msg in hand.sent if isinstance(msg, m.Replicate)]
    assert {(msg.ver, msg.phase) for msg in copies} == {hand.r1[:2]}


def test_retry_uses_the_register_that_is_current_after_its_put_id_lookup():
    """No replica refused; the node learned of the new phase separately."""
    hand = PausedMoveManualRing()
    hand.hold = lambda src, dst, message: isinstance(message, m.IdIs)
    hand.put(hand.a, "v", attempt=1, ms=4)
    hand.at(COPYING)
    hand.release()
    hand.run(6)
    assert ok(hand.answer())
    copies = [msg for _, _, msg in hand.sent if isinstance(msg, m.Replicate)]
    assert {(msg.ver, msg.phase) for msg in copies} == {hand.r1[:2]}
    assert hand.holders() == sorted([hand.a, hand.b, hand.c, hand.d])


def test_retry_becomes_a_hint_when_its_coordinator_loses_the_partition():
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    hand.hold = lambda src, dst, message: isinstance(message, m.IdIs)
    hand.put(hand.a, "v", attempt=1, ms=4)
    hand.at(DONE)
    hand.release()
    hand.run(8)
    assert ok(hand.answer())
    assert hand.values(hand.a) == [], "it is not stored as a row"
    assert hand.nodes[hand.a].stats["hints_delivered"] == 3
    assert {hand.b, hand.c, hand.d} <= set(hand.holders())


def test_strict_retry_fails_unapplied_when_its_coordinator_loses_the_partition():
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    hand.hold = lambda src, dst, message: isinstance(message, m.IdIs)
    hand.put(hand.a, "v", attempt=1, flags=0, ms=4)
    hand.at(DONE)
    hand.release()
    hand.run(4)
    answer = hand.answer()
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.UNAVAILABLE, 0)
    assert hand.holders() == []


# --- consistency levels over two replica lists ----------------------------------------------------


def test_w_1_needs_one_of_each_list():
    hand = PausedMoveManualRing()
    hand.at(COPYING)
    hand.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    assert ok(hand.put(hand.a, "v", w=1, ms=2)), "a is in both lists"
    hand = PausedMoveManualRing()
    hand.at(COPYING)
    hand.hold = lambda src, dst, message: isinstance(message, m.Replicate)
    hand.put(hand.c, "v", w=1, ms=3)
    assert hand.answer() is None, "c is only in the old list"
    hand.release()
    hand.run(4)
    assert ok(hand.answer())


def test_pw_must_be_met_by_real_replicas_in_each_list():
    hand = PausedMoveManualRing(nodes=6)
    hand.at(COPYING)
    hand.kill(hand.d)
    hand.run(600)
    answer = hand.put(hand.a, "v", pw=3)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.UNAVAILABLE, 0)
    assert (answer.required, answer.received) == (3, 2)
    assert ok(hand.put(hand.a, "v", pw=2, w=3)), "a and b are in both lists; a fallback completes W"


def test_fallbacks_store_hints_for_replicas_of_either_list():
    hand = PausedMoveManualRing(nodes=6)
    hand.at(COPYING)
    hand.kill(hand.c)
    hand.kill(hand.d)
    hand.run(600)
    answer = hand.put(hand.a, "v", w=3)
    assert ok(answer)
    assert sorted(hint_target for _, hint_target in answer.stand_ins) == sorted([hand.c, hand.d])
    assert len(set(answer.acked)) == 4
    strict = hand.put(hand.a, "w", w=3, flags=0, mode=m.BLIND)
    assert (strict.code, strict.maybe_applied) == (m.UNAVAILABLE, 0)


def test_only_fallback_covers_a_replica_that_is_in_both_lists():
    """Moving from (a, b, c) to (d, b, c), with only c and one other node running."""
    hand = PausedMoveManualRing(nodes=5)
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    hand.at(COPYING)
    for name in (hand.a, hand.b, hand.d):
        hand.kill(name)
    hand.run(600)
    answer = hand.put(hand.c, "v")
    assert ok(answer)
    assert answer.stand_ins == [[hand.rest[0], hand.b]]
    hand.kill(hand.rest[0])
    hand.run(600)
    refused = hand.put(hand.c, "w", mode=m.BLIND)
    assert (refused.code, refused.maybe_applied) == (m.UNAVAILABLE, 0), "no write was attempted"


def test_put_with_all_replicas_down_is_hinted_for_both_lists():
    hand = PausedMoveManualRing(nodes=7)
    hand.at(COPYING)
    for name in (hand.a, hand.b, hand.c, hand.d):
        hand.kill(name)
    hand.run(600)
    answer = hand.put(hand.rest[0], "v")
    assert ok(answer)
    assert hand.nodes[hand.rest[0]].hints.row(hand.storage_key()).hint_targets == sorted(
        [hand.a, hand.b, hand.c, hand.d]
    )
    assert hand.get(hand.rest[0], r=1).values, "a sloppy read finds the hint"
    strict = hand.get(hand.rest[0], r=1, flags=0)
    assert (type(strict), strict.code) == (m.Failed, m.UNAVAILABLE), "a strict read ignores hints"


@pytest.mark.parametrize("grows", [True, False])
@pytest.mark.parametrize("level", [3, m.ALL])
def test_consistency_level_is_validated_by_the_longer_list_and_capped_by_the_shorter(grows, level):
    hand = PausedMoveManualRing(nodes=4)
    short, long = (hand.a, hand.b), hand.owners()
    lists = (short, long) if grows else (long, short)
    hand.plan(*lists)
    hand.at(COPYING)
    answer = hand.put(hand.a, "v", w=level)
    assert ok(answer)
    assert sorted(answer.acked) == sorted(long)
    assert sorted(hand.get(hand.a, r=level).acked) == sorted(lists[0])
    assert hand.put(hand.a, "w", w=4).code == m.INVALID
    assert hand.get(hand.a, r=4).code == m.INVALID


def test_put_succeeds_when_the_replica_list_shrinks_below_w():
    hand = PausedMoveManualRing(nodes=4)
    hand.plan(hand.owners(), (hand.a, hand.b))
    hand.at(DONE, hand.b, hand.c)
    answer = hand.put(hand.a, "v", w=3)
    assert ok(answer)
    assert sorted(answer.acked) == sorted([hand.a, hand.b])


# --- reads under a stale register -----------------------------------------------------------------


def test_refused_read_restarts_under_the_new_register():
    hand = PausedMoveManualRing()
    hand.at(SWITCHED, hand.b, hand.c, hand.d)
    assert ok(hand.put(hand.b, "v", w=m.ALL))
    hand.nodes[hand.a].table.ownerships[hand.partition()] = hand.r0  # undo the update
    hand.nodes[hand.a].table._readers[hand.partition()] = hand.r0.readers
    hand.nodes[hand.a].table._writers[hand.partition()] = hand.r0.current
    hand.sent.clear()
    answer = hand.get(hand.a, r=m.ALL)
    assert ok(answer)
    assert sorted(answer.acked) == sorted([hand.a, hand.b, hand.d])
    assert [payload for _, payload in answer.values] == [b"v"]
    assert hand.nodes[hand.a].stats["gets_restarted"] == 1


def test_responses_from_different_phases_do_not_form_a_quorum():
    """b responds late in phase 0, after c has refused with phase 2. b's response is ignored."""
    hand = PausedMoveManualRing()
    hand.put(hand.a, "v", w=m.ALL)
    hand.hold = lambda src, dst, message: isinstance(message, m.Fetched) and src == hand.b
    hand.at(SWITCHED, hand.c, hand.d)
    assert hand.get(hand.a, r=3, ms=3) is None
    late, hand.held = hand.held, []
    hand.hold = lambda src, dst, message: isinstance(message, m.Fetched)
    hand.flying += late
    hand.run(4)
    (op,) = hand.nodes[hand.a].operations.pending.values()
    assert op.ownership == hand.r2
    assert op.acked == [hand.a]
    assert late[0][2].req != op.req
    hand.release()
    hand.run(3)
    assert ok(hand.answer())
    assert sorted(hand.answer().acked) == sorted([hand.a, hand.b, hand.d])


def test_former_read_replica_does_not_count_itself():
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    hand.put(hand.a, "v", w=m.ALL)
    hand.at(DONE, hand.b, hand.c, hand.d)
    answer = hand.get(hand.a)
    assert ok(answer)
    assert hand.a not in answer.acked
    assert len(answer.acked) == 2


def test_read_completes_when_its_read_repair_is_refused():
    """The read quorum is still valid; the repair is resent or dropped, depending on ownership."""
    for loser in ("b", "c"):
        hand = PausedMoveManualRing()
        old = {"b": hand.b, "c": hand.c}[loser]
        others = tuple(name for name in (hand.a, hand.b, hand.c) if name != old)
        hand.plan((hand.a, hand.b, hand.c), (*others, hand.d))
        hand.put(hand.a, "1", mode=m.BLIND, w=m.ALL)
        hand.lose = lambda src, dst, message, old=old: (
            isinstance(message, m.Replicate) and dst == old
        )
        hand.put(hand.a, "2", mode=m.BLIND, ms=4)
        hand.heal()
        hand.hold = lambda src, dst, message: isinstance(message, m.Replicate)
        assert hand.get(hand.a, r=3, ms=20, flags=m.REPAIR_FIRST) is None
        hand.at(DONE if loser == "c" else COPYING, old)
        hand.release()
        hand.run(8)
        assert ok(hand.answer()), loser
        assert (hand.values(old) == ["1", "2"]) == (loser == "b")


def test_write_acknowledged_in_one_phase_is_visible_in_the_next():
    """Two clients use different coordinators, which are in consecutive phases."""
    for before, after in ((STABLE, COPYING), (COPYING, SWITCHED), (SWITCHED, DONE)):
        hand = PausedMoveManualRing()
        hand.at(before)
        hand.lose = lambda src, dst, message, d=hand.d: (
            isinstance(message, m.Replicate) and dst == d
        )
        assert ok(hand.put(hand.a, "v1", w=2, flags=0))
        hand.heal()
        hand.at(after, hand.b, hand.c, hand.d)
        assert "v1" in hand.read(hand.b, flags=0), (before, after)
        assert ok(hand.put(hand.b, "v2", flags=0))
        assert hand.read(hand.a, flags=0) == ["v2"], "the stale node reads the new value"
        assert hand.ownership(hand.a) == hand.phases[after]


# --- forwarded requests ---------------------------------------------------------------------------


def test_request_forwarded_to_a_former_replica_is_redirected():
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    hand.at(DONE, hand.a, hand.b, hand.c, hand.d)
    via = hand.rest[0]
    assert ok(hand.put(via, "v"))
    first, second = [
        dst for src, dst, msg in hand.sent if src == via and isinstance(msg, m.Forward)
    ]
    assert (first, second) == (hand.a, hand.d)
    assert hand.holders() == sorted([hand.b, hand.c, hand.d])
    assert hand.ownership(via) == hand.r3
    assert hand.read(via) == ["v"]


def test_request_forwarded_to_a_stale_new_replica_succeeds_after_an_update():
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.d, hand.b, hand.c))
    via = hand.rest[0]
    hand.at(DONE, via)
    hand.nodes[hand.d].trust.report_sync(hand.partition())
    assert ok(hand.put(via, "v"))
    assert hand.ownership(hand.d) == hand.r3
    asked = [dst for src, dst, msg in hand.sent if src == via and isinstance(msg, m.Forward)]
    assert asked == [hand.d, hand.d]
    assert hand.read(via) == ["v"]


def test_reforwarded_put_gets_one_dot_and_ignores_a_duplicate_refusal():
    hand = PausedMoveManualRing()
    hand.plan((hand.a, hand.b, hand.c), (hand.a, hand.b, hand.d))
    hand.at(COPYING, hand.a, hand.b, hand.c, hand.d)
    via = hand.rest[0]
    hand.hold = lambda src, dst, message: isinstance(message, m.Forwarded)
    hand.put(via, "v", ms=8)
    refusal = next(
        entry for entry in hand.sent if isinstance(entry[2], m.Refused) and entry[1] == via
    )
    hand.flying.append(refusal)
    hand.run(10)
    hand.release()
    hand.run(3)
    assert ok(hand.answer())
    assert [put.attempt for _, _, put in hand.passed_on()] == [0, 1]
    clock = hand.row(hand.a)
    assert len(clock) == 1, "one dot, however often the put is forwarded"
    assert clock[0][1] == 1


def test_forwarded_put_is_maybe_applied_after_a_duplicate_refusal():
    """I2: the replica may still apply one attempt, although it rejected another."""
    hand = PausedMoveManualRing()
    via = hand.rest[0]
    hand.at(COPYING, hand.a)
    hand.hold = lambda src, dst, message: (
        dst == via and isinstance(message, (m.Refused, m.Forwarded))
    )
    hand.put(via, "v", ms=200, timeout_ms=1_000)  # moves on to b before a's refusal arrives
    refusal = next(
        entry for entry in hand.sent if isinstance(entry[2], m.Refused) and entry[1] == via
    )
    hand.flying += [refusal, refusal]
    hand.run(20)
    passed_on = hand.passed_on()
    assert [dst for dst, *_ in passed_on] == [hand.a, hand.b, hand.a, hand.a]
    for owner, req, put in passed_on[1:3]:
        busy = m.Failed(put.req, m.OVERLOADED, "busy", retry_after_ms=50)
        hand.flying.append((owner, via, m.Forwarded(req, frames.pack(busy))))
    hand.run(3)
    answer = hand.answer()
    assert (type(answer), answer.code) == (m.Failed, m.TIMED_OUT)
    assert answer.maybe_applied == 1, "the put may have been applied, and in fact was"
    assert hand.holders()


def test_refusal_restarts_the_forwarding_timeout():
    hand = PausedMoveManualRing()
    via = hand.rest[0]
    hand.at(COPYING, hand.a)
    hand.lose = lambda src, dst, message: isinstance(message, m.Forwarded)
    hand.hold = lambda src, dst, message: isinstance(message, m.Refused) and dst == via
    hand.put(via, "v", ms=100, timeout_ms=1_000)
    hand.release()
    hand.run(100)  # 200 ms in total, but only 100 of 150 ms since the last forward
    assert len([1 for src, _, msg in hand.sent if src == via and isinstance(msg, m.Forward)]) == 2
    hand.run(60)
    assert len([1 for src, _, msg in hand.sent if src == via and isinstance(msg, m.Forward)]) == 3


# --- nodes that are not serving -------------------------------------------------------------------


@pytest.mark.parametrize("code", [m.NOT_READY, m.NOT_A_MEMBER])
def test_non_serving_node_rejects_clients_with_its_reason(code):
    hand = PausedMoveManualRing()
    hand.nodes[hand.a].cluster.closed = (code, "ask another node")
    for answer in (hand.put(hand.a, "v"), hand.get(hand.a)):
        assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, code, 0)
        assert answer.text == "ask another node"
    hand.flying.append(("client", hand.a, m.Scan(100, 500, hand.partition(), 1, 0, b"", b"", 10)))
    hand.run(2)
    answer = hand.answer(100)
    assert (answer.code, answer.text) == (code, "ask another node")
    assert hand.holders() == []
    assert not hand.asked(m.Replicate, m.Fetch, m.Forward)


def test_non_serving_node_still_acts_as_a_replica():
    hand = PausedMoveManualRing()
    hand.nodes[hand.b].cluster.closed = (m.NOT_READY, "wait")
    assert ok(hand.put(hand.a, "v", w=m.ALL))
    assert hand.read(hand.a, r=m.ALL) == ["v"]


def test_request_forwarded_to_a_non_serving_replica_goes_to_the_next():
    hand = PausedMoveManualRing()
    via = hand.rest[0]
    hand.nodes[hand.a].cluster.closed = (m.NOT_READY, "wait")
    assert ok(hand.put(via, "v"))
    assert hand.read(via) == ["v"]
    assert hand.nodes[via].stats["forwarded_to_a_closed_node"] == 2


def test_node_coordinates_itself_when_no_replica_is_serving():
    """After a full restart, replicas handle peer requests before they serve clients."""
    hand = PausedMoveManualRing()
    via = hand.rest[0]
    hand.put(hand.a, "v", w=m.ALL)
    for name in (hand.a, hand.b, hand.c):
        hand.nodes[name].cluster.closed = (m.NOT_READY, "wait")
    assert hand.read(via, ms=100) == ["v"]
    assert ok(hand.put(via, "w", mode=m.BLIND, ms=100))


def test_removed_node_rejects_requests_for_its_own_partitions():
    hand = PausedMoveManualRing()
    assert hand.nodes[hand.a].cluster.merge("w/" + hand.a, (2, REMOVED, 1, 0))
    answer = hand.put(hand.a, "v")
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.NOT_A_MEMBER, 0)
    put = m.Put(3, 500, hand.full(), 1, 0, m.AUTO, b"", value_id("p"), 0, 1, 0, 1, 0, b"p")
    (answer,) = hand.ask(hand.a, m.Forward(7, frames.pack(put), *hand.r3[:2]), hand.b)
    assert (type(answer), answer.req) == (m.Forwarded, 7)
    answer = frames.unpack(answer.answer, m.TO_CLIENT)
    assert (type(answer), answer.req, answer.code) == (m.Failed, 3, m.NOT_A_MEMBER)
    assert hand.holders("p") == []


def test_removed_node_does_not_accept_hints():
    hand = PausedMoveManualRing(6)
    hand.put(hand.a, "v")
    (member, removed) = hand.rest
    assert hand.nodes[removed].cluster.merge("w/" + removed, (2, REMOVED, 1, 0))
    hint = hand.replicate(hand.r0, hint_target=hand.c)
    for name, status in ((member, m.STORED), (removed, m.NO_SPACE)):
        (answer,) = hand.ask(name, hint)
        assert (type(answer), answer.req, answer.status) == (m.ReplicateOk, 7, status)
