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
    manual_ring = PausedMoveManualRing()
    manual_ring.at(phase)
    answer = manual_ring.put(manual_ring.a, "v", w=m.ALL)
    both = phase in (COPYING, SWITCHED)
    wanted = {
        STABLE: [manual_ring.a, manual_ring.b, manual_ring.c],
        DONE: [manual_ring.a, manual_ring.b, manual_ring.d],
    }.get(phase, [manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d])
    assert ok(answer)
    assert sorted(answer.acked) == manual_ring.holders() == sorted(wanted)
    assert manual_ring.asked(m.Replicate) == sorted(set(wanted) - {manual_ring.a})
    assert len(wanted) == 3 + both
    assert not manual_ring.asked(m.Refused, m.Register)


@pytest.mark.parametrize("phase", [STABLE, COPYING, SWITCHED, DONE])
def test_get_reads_old_replicas_before_the_switch_and_new_ones_after(phase):
    manual_ring = PausedMoveManualRing()
    manual_ring.at(phase)
    manual_ring.put(manual_ring.a, "v", w=m.ALL)
    manual_ring.sent.clear()
    answer = manual_ring.get(manual_ring.a, r=m.ALL)
    new = phase in (SWITCHED, DONE)
    assert ok(answer)
    assert sorted(answer.acked) == sorted(
        [manual_ring.a, manual_ring.b, manual_ring.d if new else manual_ring.c]
    )
    assert (manual_ring.d if new else manual_ring.c) in manual_ring.asked(m.Fetch)
    assert (manual_ring.c if new else manual_ring.d) not in manual_ring.asked(m.Fetch)


@pytest.mark.parametrize("phase", [STABLE, COPYING, SWITCHED, DONE])
def test_scan_is_authoritative_only_on_read_replicas(phase):
    manual_ring = PausedMoveManualRing()
    manual_ring.at(phase)
    stamps = {}
    for name in manual_ring.names:
        manual_ring.flying.append(
            ("client", name, m.Scan(100, 500, manual_ring.partition(), 1, 0, b"", b"", 10))
        )
        manual_ring.run(2)
        stamps[name] = manual_ring.replies.pop().stamp
    new = phase in (SWITCHED, DONE)
    readers = [manual_ring.a, manual_ring.b, manual_ring.d if new else manual_ring.c]
    assert {name for name, synced in stamps.items() if synced} == set(readers)


def test_write_only_replica_coordinates_puts_and_forwards_gets():
    manual_ring = PausedMoveManualRing()
    manual_ring.put(manual_ring.a, "v", w=m.ALL)
    manual_ring.at(COPYING)
    manual_ring.sent.clear()
    assert isinstance(manual_ring.put(manual_ring.d, "x", again=False), m.Conflict), (
        "a missing local row does not prove that the key is absent"
    )
    assert manual_ring.asked(m.AskId)
    assert ok(manual_ring.put(manual_ring.d, "x"))
    assert not manual_ring.asked(m.Forward)
    assert manual_ring.read(manual_ring.d) == ["x"]
    assert len(manual_ring.asked(m.Forward)) == 1
    manual_ring.at(SWITCHED)
    manual_ring.sent.clear()
    assert isinstance(manual_ring.put(manual_ring.c, "y", again=False), m.Conflict)
    assert manual_ring.asked(m.AskId) == sorted([manual_ring.a, manual_ring.b, manual_ring.d])
    assert ok(manual_ring.put(manual_ring.c, "y"))
    assert manual_ring.read(manual_ring.c) == ["y"]


@pytest.mark.parametrize(("phase", "writer"), [(COPYING, "d"), (SWITCHED, "c")])
def test_write_only_replica_returns_data_but_does_not_count_toward_r(phase, writer):
    """R4: it lacks earlier writes, or will miss later ones."""
    manual_ring = PausedMoveManualRing()
    manual_ring.put(manual_ring.a, "v")
    manual_ring.at(phase)
    name = getattr(manual_ring, writer)
    manual_ring.nodes[name].trust.report_sync(manual_ring.partition())
    manual_ring.ask(name, manual_ring.replicate(manual_ring.phases[phase]))
    (answer,) = manual_ring.ask(
        name, m.Fetch(7, 500, manual_ring.full(), *manual_ring.phases[phase][:2], b"")
    )
    assert (type(answer), answer.req, answer.status, answer.counts) == (m.Fetched, 7, m.OBJECT, 0)
    assert answer.obj, "the coordinator can still merge the object"


def test_retry_looks_up_its_put_id_on_read_replicas():
    manual_ring = PausedMoveManualRing()
    manual_ring.put(manual_ring.a, "v", w=m.ALL)
    manual_ring.at(SWITCHED)
    manual_ring.sent.clear()
    assert ok(manual_ring.put(manual_ring.a, "w", attempt=1, mode=m.BLIND))
    assert manual_ring.asked(m.AskId) == sorted([manual_ring.b, manual_ring.d])
    manual_ring.sent.clear()
    assert ok(manual_ring.put(manual_ring.c, "x", attempt=1, mode=m.BLIND))
    assert manual_ring.asked(m.AskId) == sorted([manual_ring.a, manual_ring.b, manual_ring.d])


# --- fencing --------------------------------------------------------------------------------------


@pytest.mark.invariant("F1")
@pytest.mark.parametrize("here", [STABLE, COPYING, SWITCHED, DONE])
@pytest.mark.parametrize("there", [STABLE, COPYING, SWITCHED, DONE])
def test_request_is_served_only_when_ownership_registers_match(here, there):
    """F1, in both directions."""
    manual_ring = PausedMoveManualRing()
    manual_ring.put(manual_ring.a, "v")
    manual_ring.at(there, manual_ring.b)
    manual_ring.forget_row(manual_ring.b)
    ownership = manual_ring.phases[here]
    ver, phase = ownership[:2]
    put = m.Put(3, 500, manual_ring.full(), 1, 0, m.AUTO, b"", value_id("p"), 0, 1, 0, 1, 0, b"p")
    for message in (
        m.Fetch(7, 500, manual_ring.full(), ver, phase, b""),
        m.AskId(7, 500, manual_ring.full(), ver, phase, value_id("v")),
        m.Forward(7, frames.pack(put), ver, phase),
        manual_ring.replicate(ownership),
        manual_ring.replicate(ownership, hint_target=manual_ring.c),
    ):
        answers = manual_ring.ask(manual_ring.b, message, manual_ring.a)
        if here == there:
            assert answers
            assert all(not isinstance(answer, m.Refused) for answer in answers)
        else:
            theirs = manual_ring.phases[there]
            fields = (*theirs[:3], list(theirs.current), list(theirs.next))
            assert answers == [m.Refused(7, manual_ring.partition(), *fields)]
    assert bool(manual_ring.values(manual_ring.b)) == (here == there)
    assert bool(manual_ring.hints(manual_ring.b)) == (here == there)
    assert manual_ring.ownership(manual_ring.b) == manual_ring.phases[there], (
        "a request does not update the register"
    )


@pytest.mark.parametrize("phase", [STABLE, COPYING, SWITCHED, DONE])
def test_repairs_and_hint_deliveries_are_accepted_in_any_phase(phase):
    manual_ring = PausedMoveManualRing()
    manual_ring.put(manual_ring.a, "v")
    manual_ring.at(phase, manual_ring.b)
    for here in manual_ring.phases:
        manual_ring.forget_row(manual_ring.b)
        assert manual_ring.ask(manual_ring.b, manual_ring.replicate(here, req=0)) == []
        assert manual_ring.values(manual_ring.b) == ["v"]
        manual_ring.forget_row(manual_ring.b)
        (answer,) = manual_ring.ask(
            manual_ring.b, manual_ring.replicate(here, durable=m.SYNCED_IF_KEPT)
        )
        assert (type(answer), answer.req, answer.status) == (m.ReplicateOk, 7, m.STORED)
        assert manual_ring.values(manual_ring.b) == ["v"]


def test_hint_delivered_to_a_non_replica_is_refused_or_dropped():
    manual_ring = PausedMoveManualRing()
    manual_ring.put(manual_ring.a, "v")
    manual_ring.at(DONE)
    manual_ring.forget_row(manual_ring.c)
    (answer,) = manual_ring.ask(
        manual_ring.c, manual_ring.replicate(manual_ring.r0, durable=m.SYNCED_IF_KEPT)
    )
    assert (type(answer), answer.req) == (m.Refused, 7)
    assert (answer.arc, answer.ver) == (manual_ring.partition(), manual_ring.r3.ver)
    assert (
        manual_ring.ask(
            manual_ring.c, manual_ring.replicate(manual_ring.r3, durable=m.SYNCED_IF_KEPT)
        )
        == []
    )
    assert manual_ring.nodes[manual_ring.c].stats["not_an_owner"] == 1
    assert manual_ring.values(manual_ring.c) == []


def test_request_updates_the_stale_register_on_either_side():
    manual_ring = PausedMoveManualRing()
    manual_ring.at(COPYING, manual_ring.b)
    assert ok(manual_ring.put(manual_ring.a, "v", w=m.ALL))
    assert [
        manual_ring.ownership(name)
        for name in (manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d)
    ] == [manual_ring.r1] * 4
    assert manual_ring.nodes[manual_ring.a].stats["registers_learnt"] == 1, "learned from b"
    assert manual_ring.nodes[manual_ring.a].stats["registers_taught"] == 2, "sent to c and d"
    assert manual_ring.holders() == sorted(
        [manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d]
    )


def test_replica_without_a_register_learns_it_from_a_put():
    manual_ring = PausedMoveManualRing()
    partition = manual_ring.partition()
    manual_ring.nodes[manual_ring.b].table.ownerships[partition] = Ownership(0, 0, 0, (), ())
    refusal = manual_ring.ask(
        manual_ring.b, m.Fetch(7, 500, manual_ring.full(), *manual_ring.r0[:2], b"")
    )
    assert refusal == [m.Refused(7, partition, 0, 0, 0, [], [])]
    asked = manual_ring.put(manual_ring.b, "x")
    assert (type(asked), asked.code, asked.maybe_applied) == (m.Failed, m.NOT_READY, 0)
    assert ok(manual_ring.put(manual_ring.a, "v", w=m.ALL))
    assert manual_ring.ownership(manual_ring.b) == manual_ring.r0


@pytest.mark.invariant("F3")
def test_retries_to_a_replica_that_keeps_refusing_are_bounded():
    """F3: a peer that keeps refusing is treated as unresponsive."""
    manual_ring = PausedMoveManualRing()
    manual_ring.at(COPYING, manual_ring.a)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Register)
    assert manual_ring.put(manual_ring.a, "v", flags=0, ms=500) is None
    refusals = len(
        [
            1
            for _, dst, msg in manual_ring.sent
            if isinstance(msg, m.Refused) and dst == manual_ring.a
        ]
    )
    assert epoch_check.REFUSALS_MAX <= refusals <= epoch_check.REFUSALS_MAX + 8
    assert manual_ring.nodes[manual_ring.a].stats["refusals_ignored"] > 0


def test_invalid_register_in_a_refusal_is_rejected():
    """G3: a register corrupted in transit must not move a partition."""
    manual_ring = PausedMoveManualRing()
    partition = manual_ring.partition()
    far = ring.proposal(JUMP_MAX + 5, COPYING, manual_ring.r1.current, manual_ring.r1.next).ver
    current, coming = list(manual_ring.r1.current), list(manual_ring.r1.next)
    bad = [
        (partition, manual_ring.r1.ver, 1, manual_ring.r1.tie ^ 1, current, coming),
        (partition, manual_ring.r1.ver, 0, manual_ring.r1.tie, current, coming),
        (partition, manual_ring.r1.ver, 1, manual_ring.r1.tie, [], coming),
        (partition, manual_ring.r1.ver, 1, manual_ring.r1.tie, [*current[:2], current[0]], coming),
        (partition, manual_ring.r1.ver, 1, manual_ring.r1.tie, [1, 2, 3], coming),
        (partition, manual_ring.r1.ver, 9, manual_ring.r1.tie, current, coming),
        (partition, -5, 1, manual_ring.r1.tie, current, coming),
        (partition, far, 1, manual_ring.r1.tie, current, coming),
        (99, manual_ring.r1.ver, 1, manual_ring.r1.tie, current, coming),
        (-1, 0, 0, 0, [], []),
        (99, 0, 0, 0, [], []),
    ]
    node = manual_ring.nodes[manual_ring.a]
    for fields in bad:
        manual_ring.ask(manual_ring.a, m.Refused(7, *fields), manual_ring.b)
    assert node.stats["malformed"] == len(bad)
    assert manual_ring.ownership(manual_ring.a) == manual_ring.r0
    manual_ring.ask(
        manual_ring.a, m.Refused(7, partition, *manual_ring.r1[:3], current, coming), manual_ring.b
    )
    assert manual_ring.ownership(manual_ring.a) == manual_ring.r1, (
        "an unsolicited valid register is adopted"
    )


def test_adopted_register_is_synced_to_disk_before_responding():
    manual_ring = PausedMoveManualRing()
    store, synced = manual_ring.stores[manual_ring.a], []
    real = store.commit
    store.commit = lambda sync=False: (synced.append(sync), real(sync=sync))[1]
    manual_ring.ask(
        manual_ring.a,
        m.Refused(
            7,
            manual_ring.partition(),
            *manual_ring.r1[:3],
            list(manual_ring.r1.current),
            list(manual_ring.r1.next),
        ),
    )
    manual_ring.ask(manual_ring.a, m.Ping(1))
    assert synced == [True, False]


# --- puts under a stale register ------------------------------------------------------------------


def test_put_started_in_phase_0_is_retargeted_to_phase_2():
    manual_ring = PausedMoveManualRing()
    manual_ring.at(COPYING, manual_ring.b)
    manual_ring.at(SWITCHED, manual_ring.c, manual_ring.d)
    answer = manual_ring.put(manual_ring.a, "v", w=m.ALL)
    assert ok(answer)
    assert (
        sorted(answer.acked)
        == manual_ring.holders()
        == sorted([manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d])
    )
    assert {
        manual_ring.ownership(name)
        for name in (manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d)
    } == {manual_ring.r2}
    assert manual_ring.nodes[manual_ring.a].stats["puts_retargeted"] in (1, 2)


def two_phases_behind() -> tuple[ManualRing, m.Message | None]:
    """Put through a, which is stuck in phase 0 while the others are in phase 2."""
    manual_ring = PausedMoveManualRing()
    manual_ring.at(SWITCHED, manual_ring.b, manual_ring.c, manual_ring.d)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Refused)
    return manual_ring, manual_ring.put(manual_ring.a, "v", flags=0, ms=400, timeout_ms=300)


def test_coordinator_two_phases_behind_cannot_reach_a_quorum(monkeypatch):
    """I3: in phase 2, reads go to a, b and d, and the put might have reached only a."""
    manual_ring, answer = two_phases_behind()
    assert (type(answer), answer.code) == (m.Failed, m.TIMED_OUT)
    assert (answer.received, answer.maybe_applied) == (1, 1)
    stale = manual_ring.get(manual_ring.a, r=2, flags=0, ms=400, timeout_ms=300)
    assert isinstance(stale, m.Failed), "a read also fails"

    monkeypatch.setattr(Routing, "reject_if_stale", lambda *_: False)
    manual_ring, answer = two_phases_behind()
    assert ok(answer), "without the fence, the put is acknowledged"
    manual_ring.forget_row(manual_ring.b)
    manual_ring.lose = lambda src, dst, message: manual_ring.a in (src, dst)
    assert manual_ring.read(manual_ring.d, r=1) == [], "a read then misses the acknowledged write"


def held_up_put(w: int = 2, phase: int = COPYING) -> PausedMoveManualRing:
    """Start a put through a that b acknowledges, and hold back c's refusal."""
    manual_ring = PausedMoveManualRing()
    manual_ring.at(phase, manual_ring.c)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Refused)
    manual_ring.put(manual_ring.a, "v", w=w, ms=6)
    return manual_ring


@pytest.mark.invariant("F2")
def test_retargeted_put_keeps_acknowledgements_and_needs_both_replica_lists():
    """F2: a and b have it. W=3 of both (a, b, c) and (a, b, d) needs only c and d."""
    manual_ring = held_up_put(w=3)
    assert manual_ring.answer() is None
    seen = len(manual_ring.sent)
    manual_ring.hold = lambda src, dst, message: (
        src == manual_ring.d and isinstance(message, m.ReplicateOk)
    )
    manual_ring.flying, manual_ring.held = manual_ring.held, []
    manual_ring.run(8)
    assert set(manual_ring.asked(m.Replicate, since=seen)) == {manual_ring.c, manual_ring.d}
    assert manual_ring.answer() is None, "c has the write, but d has not acknowledged it"
    manual_ring.release()
    manual_ring.run(3)
    assert ok(manual_ring.answer())
    assert sorted(manual_ring.answer().acked) == sorted(
        [manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d]
    )


def test_acknowledgements_before_a_refusal_can_satisfy_both_replica_lists():
    manual_ring = PausedMoveManualRing()
    manual_ring.at(COPYING, manual_ring.c)
    manual_ring.hold = lambda src, dst, message: (
        (isinstance(message, m.ReplicateOk) and src == manual_ring.b)
        or isinstance(message, m.Refused)
    )
    manual_ring.put(manual_ring.a, "v", ms=6)
    manual_ring.held.sort(key=lambda entry: isinstance(entry[2], m.Refused))
    manual_ring.lose = lambda src, dst, message: manual_ring.d in (src, dst)
    manual_ring.release()
    manual_ring.run(2)
    assert ok(manual_ring.answer())
    assert sorted(manual_ring.answer().acked) == sorted([manual_ring.a, manual_ring.b])


def test_acknowledged_put_still_reaches_the_replica_that_refused_it():
    manual_ring = held_up_put()
    assert ok(manual_ring.answer())
    manual_ring.release()
    manual_ring.run(6)
    assert manual_ring.holders() == sorted(
        [manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d]
    )
    assert not manual_ring.nodes[manual_ring.a].operations.pending


def left_by_the_coordinator() -> tuple[PausedMoveManualRing, m.Message | None]:
    """Move from (a, b, c) to (d, b, c); a coordinates in phase 0, the others are in phase 3."""
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    manual_ring.at(DONE, manual_ring.b, manual_ring.c, manual_ring.d)
    manual_ring.lose = lambda src, dst, message: (
        isinstance(message, m.ReplicateOk) and src != manual_ring.b
    )
    return manual_ring, manual_ring.put(manual_ring.a, "v", flags=0)


@pytest.mark.invariant("C4")
def test_coordinator_that_lost_the_partition_does_not_count_itself(monkeypatch):
    """C4: it may drop its data at any time, and reads no longer go to it."""
    manual_ring, answer = left_by_the_coordinator()
    assert answer is None, "only b has the write"
    manual_ring.heal()
    manual_ring.run(200)
    assert manual_ring.nodes[manual_ring.a].operations.pending == {} or manual_ring.answer() is None
    manual_ring, answer = left_by_the_coordinator()
    manual_ring.lose = lambda src, dst, message: False
    answer = manual_ring.put(manual_ring.b, "w", mode=m.BLIND, w=3)
    assert ok(answer)
    assert manual_ring.a not in answer.acked

    real = Fanout.retarget

    def keep(self, op):
        hint_targets, acked = dict(op.replication.acked_by), list(op.acked)
        real(self, op)
        op.replication.acked_by |= hint_targets
        op.acked = list(dict.fromkeys([*acked, *op.acked]))

    monkeypatch.setattr(Fanout, "retarget", keep)
    manual_ring, answer = left_by_the_coordinator()
    assert ok(answer), "counting node a wrongly meets the quorum"
    assert manual_ring.a in answer.acked


def test_coordinator_that_lost_the_partition_succeeds_with_w_current_replicas():
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    manual_ring.at(DONE, manual_ring.b, manual_ring.c, manual_ring.d)
    answer = manual_ring.put(manual_ring.a, "v", flags=0)
    assert ok(answer)
    assert len(answer.acked) == 2
    assert manual_ring.a not in answer.acked
    manual_ring.run(5)
    assert {manual_ring.b, manual_ring.c, manual_ring.d} <= set(manual_ring.holders())


def test_fallback_acknowledgement_does_not_count_as_a_replicas():
    """d stores a hint for c and then becomes a replica. Its late response covers only the hint."""
    manual_ring = PausedMoveManualRing(nodes=4)
    manual_ring.kill(manual_ring.c)
    manual_ring.hold = lambda src, dst, message: (
        src == manual_ring.d and isinstance(message, m.ReplicateOk)
    )
    manual_ring.put(manual_ring.a, "v", w=3, ms=200)
    assert manual_ring.answer() is None
    assert manual_ring.hints(manual_ring.d) == 1
    late, manual_ring.held = manual_ring.held, []
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.a, manual_ring.b, manual_ring.d)
    )
    manual_ring.at(COPYING, manual_ring.b, manual_ring.d)
    manual_ring.hold = lambda src, dst, message: (
        isinstance(message, m.Replicate) and dst == manual_ring.d
    )
    manual_ring.ask_again = manual_ring.nodes[manual_ring.a].operations.pending
    (op,) = manual_ring.ask_again.values()
    manual_ring.nodes[manual_ring.a].cluster.adopt(manual_ring.partition(), manual_ring.r1)
    op.on_stale_epoch(manual_ring.c)
    manual_ring.flying += late
    manual_ring.run(3)
    assert op.replication.acked_by == {manual_ring.a: manual_ring.a, manual_ring.b: manual_ring.b}
    assert manual_ring.answer() is None
    manual_ring.release()
    manual_ring.run(5)
    assert op.replication.acked_by[manual_ring.d] == manual_ring.d
    assert manual_ring.values(manual_ring.d) == ["v"]


def test_fallback_coordinator_that_becomes_a_replica_stores_a_row_and_counts_once():
    """C2: d coordinates while a, b and c are down, and then becomes a replica itself."""
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.a, manual_ring.b, manual_ring.d)
    )
    for name in (manual_ring.a, manual_ring.b, manual_ring.c):
        manual_ring.kill(name)
    manual_ring.run(600)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.put(manual_ring.d, "v", w=2, ms=5)
    (op,) = manual_ring.nodes[manual_ring.d].operations.pending.values()
    assert op.acked == [manual_ring.d]
    manual_ring.nodes[manual_ring.d].cluster.adopt(manual_ring.partition(), manual_ring.r1)
    op.on_stale_epoch(next(iter(op.waiting)))
    assert op.replication.acked_by == {manual_ring.a: manual_ring.d, manual_ring.d: manual_ring.d}
    assert op.acked == [manual_ring.d]
    op.count_ack(manual_ring.c, "")
    assert not op.has_quorum, "W disks in total, but the two replicas in (a, b, d) share one"
    manual_ring.run(2)
    assert manual_ring.values(manual_ring.d) == ["v"]


def test_put_keeps_its_original_register_until_refused():
    """F2: the node learns of phase 1 separately, but still contacts a fallback under phase 0."""
    manual_ring = PausedMoveManualRing()
    manual_ring.lose = lambda src, dst, message: dst == manual_ring.c
    manual_ring.hold = lambda src, dst, message: dst == manual_ring.b
    manual_ring.put(manual_ring.a, "v", ms=4)
    manual_ring.at(COPYING, manual_ring.a, *manual_ring.rest)
    manual_ring.run(160)
    copies = [msg for _, _, msg in manual_ring.sent if isinstance(msg, m.Replicate)]
    stood_in = [(msg.ver, msg.phase) for msg in copies if msg.home]
    assert stood_in[0] == manual_ring.r0[:2]
    assert {type(msg) for _, dst, msg in manual_ring.sent if dst == manual_ring.a} >= {m.Refused}
    manual_ring.release()
    manual_ring.run(4)
    assert ok(manual_ring.answer())
    (op,) = manual_ring.nodes[manual_ring.a].operations.pending.values()
    assert op.ownership == manual_ring.r1


def test_refused_put_id_lookup_restarts_and_replicates_in_the_new_phase():
    manual_ring = PausedMoveManualRing()
    manual_ring.at(COPYING, manual_ring.b, manual_ring.c, manual_ring.d)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Replicate)
    answer = manual_ring.put(manual_ring.a, "v", attempt=1, ms=6)
    (op,) = manual_ring.nodes[manual_ring.a].operations.pending.values()
    assert answer is None
    assert op.ownership == manual_ring.r1
    assert op.replication.acked_by == {manual_ring.a: manual_ring.a}
    assert manual_ring.nodes[manual_ring.a].stats["questions_retargeted"] == 1
    manual_ring.release()
    manual_ring.run(4)
    assert ok(manual_ring.answer())
    copies = [msg for _, _, msg in manual_ring.sent if isinstance(msg, m.Replicate)]
    assert {(msg.ver, msg.phase) for msg in copies} == {manual_ring.r1[:2]}


def test_retry_uses_the_register_that_is_current_after_its_put_id_lookup():
    """No replica refused; the node learned of the new phase separately."""
    manual_ring = PausedMoveManualRing()
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.IdIs)
    manual_ring.put(manual_ring.a, "v", attempt=1, ms=4)
    manual_ring.at(COPYING)
    manual_ring.release()
    manual_ring.run(6)
    assert ok(manual_ring.answer())
    copies = [msg for _, _, msg in manual_ring.sent if isinstance(msg, m.Replicate)]
    assert {(msg.ver, msg.phase) for msg in copies} == {manual_ring.r1[:2]}
    assert manual_ring.holders() == sorted(
        [manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d]
    )


def test_retry_becomes_a_hint_when_its_coordinator_loses_the_partition():
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.IdIs)
    manual_ring.put(manual_ring.a, "v", attempt=1, ms=4)
    manual_ring.at(DONE)
    manual_ring.release()
    manual_ring.run(8)
    assert ok(manual_ring.answer())
    assert manual_ring.values(manual_ring.a) == [], "it is not stored as a row"
    assert manual_ring.nodes[manual_ring.a].stats["hints_delivered"] == 3
    assert {manual_ring.b, manual_ring.c, manual_ring.d} <= set(manual_ring.holders())


def test_strict_retry_fails_unapplied_when_its_coordinator_loses_the_partition():
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.IdIs)
    manual_ring.put(manual_ring.a, "v", attempt=1, flags=0, ms=4)
    manual_ring.at(DONE)
    manual_ring.release()
    manual_ring.run(4)
    answer = manual_ring.answer()
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.UNAVAILABLE, 0)
    assert manual_ring.holders() == []


# --- consistency levels over two replica lists ----------------------------------------------------


def test_w_1_needs_one_of_each_list():
    manual_ring = PausedMoveManualRing()
    manual_ring.at(COPYING)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    assert ok(manual_ring.put(manual_ring.a, "v", w=1, ms=2)), "a is in both lists"
    manual_ring = PausedMoveManualRing()
    manual_ring.at(COPYING)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.put(manual_ring.c, "v", w=1, ms=3)
    assert manual_ring.answer() is None, "c is only in the old list"
    manual_ring.release()
    manual_ring.run(4)
    assert ok(manual_ring.answer())


def test_pw_must_be_met_by_real_replicas_in_each_list():
    manual_ring = PausedMoveManualRing(nodes=6)
    manual_ring.at(COPYING)
    manual_ring.kill(manual_ring.d)
    manual_ring.run(600)
    answer = manual_ring.put(manual_ring.a, "v", pw=3)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.UNAVAILABLE, 0)
    assert (answer.required, answer.received) == (3, 2)
    assert ok(manual_ring.put(manual_ring.a, "v", pw=2, w=3)), (
        "a and b are in both lists; a fallback completes W"
    )


def test_fallbacks_store_hints_for_replicas_of_either_list():
    manual_ring = PausedMoveManualRing(nodes=6)
    manual_ring.at(COPYING)
    manual_ring.kill(manual_ring.c)
    manual_ring.kill(manual_ring.d)
    manual_ring.run(600)
    answer = manual_ring.put(manual_ring.a, "v", w=3)
    assert ok(answer)
    assert sorted(hint_target for _, hint_target in answer.stand_ins) == sorted(
        [manual_ring.c, manual_ring.d]
    )
    assert len(set(answer.acked)) == 4
    strict = manual_ring.put(manual_ring.a, "w", w=3, flags=0, mode=m.BLIND)
    assert (strict.code, strict.maybe_applied) == (m.UNAVAILABLE, 0)


def test_only_fallback_covers_a_replica_that_is_in_both_lists():
    """Moving from (a, b, c) to (d, b, c), with only c and one other node running."""
    manual_ring = PausedMoveManualRing(nodes=5)
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    manual_ring.at(COPYING)
    for name in (manual_ring.a, manual_ring.b, manual_ring.d):
        manual_ring.kill(name)
    manual_ring.run(600)
    answer = manual_ring.put(manual_ring.c, "v")
    assert ok(answer)
    assert answer.stand_ins == [[manual_ring.rest[0], manual_ring.b]]
    manual_ring.kill(manual_ring.rest[0])
    manual_ring.run(600)
    refused = manual_ring.put(manual_ring.c, "w", mode=m.BLIND)
    assert (refused.code, refused.maybe_applied) == (m.UNAVAILABLE, 0), "no write was attempted"


def test_put_with_all_replicas_down_is_hinted_for_both_lists():
    manual_ring = PausedMoveManualRing(nodes=7)
    manual_ring.at(COPYING)
    for name in (manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d):
        manual_ring.kill(name)
    manual_ring.run(600)
    answer = manual_ring.put(manual_ring.rest[0], "v")
    assert ok(answer)
    assert manual_ring.nodes[manual_ring.rest[0]].hints.row(
        manual_ring.storage_key()
    ).hint_targets == sorted([manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d])
    assert manual_ring.get(manual_ring.rest[0], r=1).values, "a sloppy read finds the hint"
    strict = manual_ring.get(manual_ring.rest[0], r=1, flags=0)
    assert (type(strict), strict.code) == (m.Failed, m.UNAVAILABLE), "a strict read ignores hints"


@pytest.mark.parametrize("grows", [True, False])
@pytest.mark.parametrize("level", [3, m.ALL])
def test_consistency_level_is_validated_by_the_longer_list_and_capped_by_the_shorter(grows, level):
    manual_ring = PausedMoveManualRing(nodes=4)
    short, long = (manual_ring.a, manual_ring.b), manual_ring.owners()
    lists = (short, long) if grows else (long, short)
    manual_ring.plan(*lists)
    manual_ring.at(COPYING)
    answer = manual_ring.put(manual_ring.a, "v", w=level)
    assert ok(answer)
    assert sorted(answer.acked) == sorted(long)
    assert sorted(manual_ring.get(manual_ring.a, r=level).acked) == sorted(lists[0])
    assert manual_ring.put(manual_ring.a, "w", w=4).code == m.INVALID
    assert manual_ring.get(manual_ring.a, r=4).code == m.INVALID


def test_put_succeeds_when_the_replica_list_shrinks_below_w():
    manual_ring = PausedMoveManualRing(nodes=4)
    manual_ring.plan(manual_ring.owners(), (manual_ring.a, manual_ring.b))
    manual_ring.at(DONE, manual_ring.b, manual_ring.c)
    answer = manual_ring.put(manual_ring.a, "v", w=3)
    assert ok(answer)
    assert sorted(answer.acked) == sorted([manual_ring.a, manual_ring.b])


# --- reads under a stale register -----------------------------------------------------------------


def test_refused_read_restarts_under_the_new_register():
    manual_ring = PausedMoveManualRing()
    manual_ring.at(SWITCHED, manual_ring.b, manual_ring.c, manual_ring.d)
    assert ok(manual_ring.put(manual_ring.b, "v", w=m.ALL))
    manual_ring.nodes[manual_ring.a].table.ownerships[manual_ring.partition()] = (
        manual_ring.r0
    )  # undo the update
    manual_ring.nodes[manual_ring.a].table._readers[manual_ring.partition()] = (
        manual_ring.r0.readers
    )
    manual_ring.nodes[manual_ring.a].table._writers[manual_ring.partition()] = (
        manual_ring.r0.current
    )
    manual_ring.sent.clear()
    answer = manual_ring.get(manual_ring.a, r=m.ALL)
    assert ok(answer)
    assert sorted(answer.acked) == sorted([manual_ring.a, manual_ring.b, manual_ring.d])
    assert [payload for _, payload in answer.values] == [b"v"]
    assert manual_ring.nodes[manual_ring.a].stats["gets_restarted"] == 1


def test_responses_from_different_phases_do_not_form_a_quorum():
    """b responds late in phase 0, after c has refused with phase 2. b's response is ignored."""
    manual_ring = PausedMoveManualRing()
    manual_ring.put(manual_ring.a, "v", w=m.ALL)
    manual_ring.hold = lambda src, dst, message: (
        isinstance(message, m.Fetched) and src == manual_ring.b
    )
    manual_ring.at(SWITCHED, manual_ring.c, manual_ring.d)
    assert manual_ring.get(manual_ring.a, r=3, ms=3) is None
    late, manual_ring.held = manual_ring.held, []
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Fetched)
    manual_ring.flying += late
    manual_ring.run(4)
    (op,) = manual_ring.nodes[manual_ring.a].operations.pending.values()
    assert op.ownership == manual_ring.r2
    assert op.acked == [manual_ring.a]
    assert late[0][2].req != op.req
    manual_ring.release()
    manual_ring.run(3)
    assert ok(manual_ring.answer())
    assert sorted(manual_ring.answer().acked) == sorted(
        [manual_ring.a, manual_ring.b, manual_ring.d]
    )


def test_former_read_replica_does_not_count_itself():
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    manual_ring.put(manual_ring.a, "v", w=m.ALL)
    manual_ring.at(DONE, manual_ring.b, manual_ring.c, manual_ring.d)
    answer = manual_ring.get(manual_ring.a)
    assert ok(answer)
    assert manual_ring.a not in answer.acked
    assert len(answer.acked) == 2


def test_read_completes_when_its_read_repair_is_refused():
    """The read quorum is still valid; the repair is resent or dropped, depending on ownership."""
    for loser in ("b", "c"):
        manual_ring = PausedMoveManualRing()
        old = {"b": manual_ring.b, "c": manual_ring.c}[loser]
        others = tuple(
            name for name in (manual_ring.a, manual_ring.b, manual_ring.c) if name != old
        )
        manual_ring.plan((manual_ring.a, manual_ring.b, manual_ring.c), (*others, manual_ring.d))
        manual_ring.put(manual_ring.a, "1", mode=m.BLIND, w=m.ALL)
        manual_ring.lose = lambda src, dst, message, old=old: (
            isinstance(message, m.Replicate) and dst == old
        )
        manual_ring.put(manual_ring.a, "2", mode=m.BLIND, ms=4)
        manual_ring.heal()
        manual_ring.hold = lambda src, dst, message: isinstance(message, m.Replicate)
        assert manual_ring.get(manual_ring.a, r=3, ms=20, flags=m.REPAIR_FIRST) is None
        manual_ring.at(DONE if loser == "c" else COPYING, old)
        manual_ring.release()
        manual_ring.run(8)
        assert ok(manual_ring.answer()), loser
        assert (manual_ring.values(old) == ["1", "2"]) == (loser == "b")


def test_write_acknowledged_in_one_phase_is_visible_in_the_next():
    """Two clients use different coordinators, which are in consecutive phases."""
    for before, after in ((STABLE, COPYING), (COPYING, SWITCHED), (SWITCHED, DONE)):
        manual_ring = PausedMoveManualRing()
        manual_ring.at(before)
        manual_ring.lose = lambda src, dst, message, d=manual_ring.d: (
            isinstance(message, m.Replicate) and dst == d
        )
        assert ok(manual_ring.put(manual_ring.a, "v1", w=2, flags=0))
        manual_ring.heal()
        manual_ring.at(after, manual_ring.b, manual_ring.c, manual_ring.d)
        assert "v1" in manual_ring.read(manual_ring.b, flags=0), (before, after)
        assert ok(manual_ring.put(manual_ring.b, "v2", flags=0))
        assert manual_ring.read(manual_ring.a, flags=0) == ["v2"], (
            "the stale node reads the new value"
        )
        assert manual_ring.ownership(manual_ring.a) == manual_ring.phases[after]


# --- forwarded requests ---------------------------------------------------------------------------


def test_request_forwarded_to_a_former_replica_is_redirected():
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    manual_ring.at(DONE, manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d)
    via = manual_ring.rest[0]
    assert ok(manual_ring.put(via, "v"))
    first, second = [
        dst for src, dst, msg in manual_ring.sent if src == via and isinstance(msg, m.Forward)
    ]
    assert (first, second) == (manual_ring.a, manual_ring.d)
    assert manual_ring.holders() == sorted([manual_ring.b, manual_ring.c, manual_ring.d])
    assert manual_ring.ownership(via) == manual_ring.r3
    assert manual_ring.read(via) == ["v"]


def test_request_forwarded_to_a_stale_new_replica_succeeds_after_an_update():
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.d, manual_ring.b, manual_ring.c)
    )
    via = manual_ring.rest[0]
    manual_ring.at(DONE, via)
    manual_ring.nodes[manual_ring.d].trust.report_sync(manual_ring.partition())
    assert ok(manual_ring.put(via, "v"))
    assert manual_ring.ownership(manual_ring.d) == manual_ring.r3
    asked = [dst for src, dst, msg in manual_ring.sent if src == via and isinstance(msg, m.Forward)]
    assert asked == [manual_ring.d, manual_ring.d]
    assert manual_ring.read(via) == ["v"]


def test_reforwarded_put_gets_one_dot_and_ignores_a_duplicate_refusal():
    manual_ring = PausedMoveManualRing()
    manual_ring.plan(
        (manual_ring.a, manual_ring.b, manual_ring.c), (manual_ring.a, manual_ring.b, manual_ring.d)
    )
    manual_ring.at(COPYING, manual_ring.a, manual_ring.b, manual_ring.c, manual_ring.d)
    via = manual_ring.rest[0]
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Forwarded)
    manual_ring.put(via, "v", ms=8)
    refusal = next(
        entry for entry in manual_ring.sent if isinstance(entry[2], m.Refused) and entry[1] == via
    )
    manual_ring.flying.append(refusal)
    manual_ring.run(10)
    manual_ring.release()
    manual_ring.run(3)
    assert ok(manual_ring.answer())
    assert [put.attempt for _, _, put in manual_ring.passed_on()] == [0, 1]
    clock = manual_ring.row(manual_ring.a)
    assert len(clock) == 1, "one dot, however often the put is forwarded"
    assert clock[0][1] == 1


def test_forwarded_put_is_maybe_applied_after_a_duplicate_refusal():
    """I2: the replica may still apply one attempt, although it rejected another."""
    manual_ring = PausedMoveManualRing()
    via = manual_ring.rest[0]
    manual_ring.at(COPYING, manual_ring.a)
    manual_ring.hold = lambda src, dst, message: (
        dst == via and isinstance(message, (m.Refused, m.Forwarded))
    )
    manual_ring.put(via, "v", ms=200, timeout_ms=1_000)  # moves on to b before a's refusal arrives
    refusal = next(
        entry for entry in manual_ring.sent if isinstance(entry[2], m.Refused) and entry[1] == via
    )
    manual_ring.flying += [refusal, refusal]
    manual_ring.run(20)
    passed_on = manual_ring.passed_on()
    assert [dst for dst, *_ in passed_on] == [
        manual_ring.a,
        manual_ring.b,
        manual_ring.a,
        manual_ring.a,
    ]
    for owner, req, put in passed_on[1:3]:
        busy = m.Failed(put.req, m.OVERLOADED, "busy", retry_after_ms=50)
        manual_ring.flying.append((owner, via, m.Forwarded(req, frames.pack(busy))))
    manual_ring.run(3)
    answer = manual_ring.answer()
    assert (type(answer), answer.code) == (m.Failed, m.TIMED_OUT)
    assert answer.maybe_applied == 1, "the put may have been applied, and in fact was"
    assert manual_ring.holders()


def test_refusal_restarts_the_forwarding_timeout():
    manual_ring = PausedMoveManualRing()
    via = manual_ring.rest[0]
    manual_ring.at(COPYING, manual_ring.a)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Forwarded)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Refused) and dst == via
    manual_ring.put(via, "v", ms=100, timeout_ms=1_000)
    manual_ring.release()
    manual_ring.run(100)  # 200 ms in total, but only 100 of 150 ms since the last forward
    assert (
        len([1 for src, _, msg in manual_ring.sent if src == via and isinstance(msg, m.Forward)])
        == 2
    )
    manual_ring.run(60)
    assert (
        len([1 for src, _, msg in manual_ring.sent if src == via and isinstance(msg, m.Forward)])
        == 3
    )


# --- nodes that are not serving -------------------------------------------------------------------


@pytest.mark.parametrize("code", [m.NOT_READY, m.NOT_A_MEMBER])
def test_non_serving_node_rejects_clients_with_its_reason(code):
    manual_ring = PausedMoveManualRing()
    manual_ring.nodes[manual_ring.a].cluster.closed = (code, "ask another node")
    for answer in (manual_ring.put(manual_ring.a, "v"), manual_ring.get(manual_ring.a)):
        assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, code, 0)
        assert answer.text == "ask another node"
    manual_ring.flying.append(
        ("client", manual_ring.a, m.Scan(100, 500, manual_ring.partition(), 1, 0, b"", b"", 10))
    )
    manual_ring.run(2)
    answer = manual_ring.answer(100)
    assert (answer.code, answer.text) == (code, "ask another node")
    assert manual_ring.holders() == []
    assert not manual_ring.asked(m.Replicate, m.Fetch, m.Forward)


def test_non_serving_node_still_acts_as_a_replica():
    manual_ring = PausedMoveManualRing()
    manual_ring.nodes[manual_ring.b].cluster.closed = (m.NOT_READY, "wait")
    assert ok(manual_ring.put(manual_ring.a, "v", w=m.ALL))
    assert manual_ring.read(manual_ring.a, r=m.ALL) == ["v"]


def test_request_forwarded_to_a_non_serving_replica_goes_to_the_next():
    manual_ring = PausedMoveManualRing()
    via = manual_ring.rest[0]
    manual_ring.nodes[manual_ring.a].cluster.closed = (m.NOT_READY, "wait")
    assert ok(manual_ring.put(via, "v"))
    assert manual_ring.read(via) == ["v"]
    assert manual_ring.nodes[via].stats["forwarded_to_a_closed_node"] == 2


def test_node_coordinates_itself_when_no_replica_is_serving():
    """After a full restart, replicas handle peer requests before they serve clients."""
    manual_ring = PausedMoveManualRing()
    via = manual_ring.rest[0]
    manual_ring.put(manual_ring.a, "v", w=m.ALL)
    for name in (manual_ring.a, manual_ring.b, manual_ring.c):
        manual_ring.nodes[name].cluster.closed = (m.NOT_READY, "wait")
    assert manual_ring.read(via, ms=100) == ["v"]
    assert ok(manual_ring.put(via, "w", mode=m.BLIND, ms=100))


def test_removed_node_rejects_requests_for_its_own_partitions():
    manual_ring = PausedMoveManualRing()
    assert manual_ring.nodes[manual_ring.a].cluster.merge("w/" + manual_ring.a, (2, REMOVED, 1, 0))
    answer = manual_ring.put(manual_ring.a, "v")
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.NOT_A_MEMBER, 0)
    put = m.Put(3, 500, manual_ring.full(), 1, 0, m.AUTO, b"", value_id("p"), 0, 1, 0, 1, 0, b"p")
    (answer,) = manual_ring.ask(
        manual_ring.a, m.Forward(7, frames.pack(put), *manual_ring.r3[:2]), manual_ring.b
    )
    assert (type(answer), answer.req) == (m.Forwarded, 7)
    answer = frames.unpack(answer.answer, m.TO_CLIENT)
    assert (type(answer), answer.req, answer.code) == (m.Failed, 3, m.NOT_A_MEMBER)
    assert manual_ring.holders("p") == []


def test_removed_node_does_not_accept_hints():
    manual_ring = PausedMoveManualRing(6)
    manual_ring.put(manual_ring.a, "v")
    (member, removed) = manual_ring.rest
    assert manual_ring.nodes[removed].cluster.merge("w/" + removed, (2, REMOVED, 1, 0))
    hint = manual_ring.replicate(manual_ring.r0, hint_target=manual_ring.c)
    for name, status in ((member, m.STORED), (removed, m.NO_SPACE)):
        (answer,) = manual_ring.ask(name, hint)
        assert (type(answer), answer.req, answer.status) == (m.ReplicateOk, 7, status)
