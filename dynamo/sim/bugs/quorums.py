"""Injected quorum bugs: miscounted responses and wrongly reported outcomes."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.trust import DiskTrust
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.forwarding import Forwarding
from dynamo.core.coordinator.put_state import PREPARE, PutOperation
from dynamo.core.coordinator.reads import GetOperation, Reads
from dynamo.core.coordinator.routing import Routing
from dynamo.core.coordinator.serving import Serving
from dynamo.core.coordinator.writes import Writes
from dynamo.core.node import Node
from dynamo.core.quorum.write_quorum import WriteQuorum
from dynamo.core.values import dvv
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import (
    CRASHES,
    FORWARDS,
    LATE,
    LOSSY,
    RACES,
    UNDER_REPLICATED,
    scenario_with,
)
from dynamo.sim.clients.client_profiles import Levels
from dynamo.sim.hardware.machine import Disk
from dynamo.sim.hardware.network import NetworkConditions

bug = BugRegistry()


# --- W --------------------------------------------------------------------------------------------


@bug("C2", "I12")
def answer_counted_twice(patcher: Patcher) -> None:
    """A duplicated acknowledgement counts twice towards W."""
    real = Fanout.on_replicate_ok

    def on_replicate_ok(self: Fanout, op: PutOperation, sender: str, message: Any) -> None:
        if not op.done and sender in op.waiting:
            op.acked.append(f"{sender} again")
        real(self, op, sender, message)

    patcher.set(Fanout, "on_replicate_ok", on_replicate_ok)


@bug("C2: an unsolicited response", "N0", "I12", trigger=scenario_with("slow", weather=LOSSY))
def answer_of_a_stranger(patcher: Patcher) -> None:
    """A put counts unsolicited acknowledgements that carry its request number."""
    real = Fanout.on_replicate_ok

    def on_replicate_ok(self: Fanout, op: PutOperation, sender: str, message: Any) -> None:
        if sender not in op.waiting:
            op.acked.append(sender)
        real(self, op, sender, message)

    patcher.set(Fanout, "on_replicate_ok", on_replicate_ok)


@bug(
    "C2: W met by one disk under two names",
    "I12",
    trigger=scenario_with(nodes=6, r=1, w=3, weather=LATE, weights={"cold": 1}, load_ms=3_000),
    rare=True,
)
def names_counted_and_not_disks(patcher: Patcher) -> None:
    """A replica and the fallback node that handed off to it count as two."""

    def count(self: PutOperation, node: str, hint_target: str) -> None:
        op = self
        if node in op.acked or (hint_target and not op.request.flags & m.SLOPPY):
            return
        op.acked.append(node)
        if hint_target:
            op.replication.fallbacks.append([node, hint_target])
        if not hint_target or hint_target not in op.replication.acked_by:
            op.replication.acked_by[hint_target or node] = node

    patcher.set(PutOperation, "count_ack", count)


@bug("C2", "I12", trigger=RACES)
def acknowledged_by_the_coordinator_alone(patcher: Patcher) -> None:
    """A put is acknowledged after one replica, regardless of W."""
    real = Fanout.progress

    def progress(self: Fanout, op: PutOperation) -> None:
        op.quorum = WriteQuorum((names, min(w, 1), pw) for names, w, pw in op.quorum.replica_sets)
        real(self, op)

    patcher.set(Fanout, "progress", progress)


@bug("C3", "I12", trigger=CRASHES)
def stand_in_counts_for_a_strict_put(patcher: Patcher) -> None:
    """A fallback node counts towards a put that requires primary replicas."""
    real, real_targets = PutOperation.count_ack, PutOperation.target_replicas

    def count(self: PutOperation, node: str, hint_target: str) -> None:
        request = self.request
        self.request = replace(request, flags=request.flags | m.SLOPPY)
        real(self, node, hint_target)
        self.request = request

    def target_any_node(self: PutOperation, routing: Routing) -> None:
        real_targets(self, routing)
        self.quorum = WriteQuorum((names, w, 0) for names, w, _ in self.quorum.replica_sets)

    patcher.set(PutOperation, "count_ack", count)
    patcher.set(PutOperation, "target_replicas", target_any_node)


@bug(
    "C2: an acknowledgement from before a disk was wiped",
    "D1",
    "I12",
    "I1",
    "I2",
    "I9",
    trigger=scenario_with(
        "kill",
        nodes=3,
        apart=True,
        every_ms=25,
        longest_ms=6,
        weather=NetworkConditions(straggle=0.6, straggle_ms=40),
        forced=(("copies lost", 0.5),),
    ),
)
def numbers_begin_alike(patcher: Patcher) -> None:
    """Request numbers repeat after a restart, so a late response matches a new request."""
    real = Node.__init__

    def init(
        self: Node,
        config: Any,
        me: Any,
        founders: Any,
        cluster: Any,
        store: Any,
        rng: random.Random,
        *rest: Any,
        **options: Any,
    ) -> None:
        rng.getrandbits = lambda k: 0  # type: ignore[method-assign]
        try:
            real(self, config, me, founders, cluster, store, rng, *rest, **options)
        finally:
            del rng.getrandbits

    patcher.set(Node, "__init__", init)


@bug(
    "N1",
    "I12",
    "I1",
    "D1",
    "I6",
    trigger=scenario_with(
        "kill", r=1, w=3, every_ms=20, longest_ms=30, weather=NetworkConditions(jitter_ms=4)
    ),
)
def sent_before_the_commit(patcher: Patcher) -> None:
    """Responses are sent before the rows are committed."""
    real = Node.prepare

    def prepare(self: Node, *given: Any) -> Any:
        self._store.commit()
        return real(self, *given)

    def commit(self: Node) -> Any:
        outbox = self.replies.ahead + self._outbox
        self.replies.ahead.clear()
        self._outbox.clear()
        return outbox

    patcher.set(Node, "prepare", prepare)
    patcher.set(Node, "commit", commit)
    patcher.set(Disk, "dirty", False)  # otherwise the world's own assertion would fire first


# --- R --------------------------------------------------------------------------------------------


@bug(
    "R4, riak_cs#170",
    "I6",
    trigger=scenario_with("kill", n=1, every_ms=60, longest_ms=600, keys=6, levels=Levels(pw=1)),
)
def empty_stand_in_counts(patcher: Patcher) -> None:
    """A 'not found' from a non-replica counts towards the read quorum."""
    real = Serving.on_fetch

    def on_fetch(self: Serving, sender: str, message: Any, sent_at_ms: int) -> None:
        before = len(self._replies.outbox)
        real(self, sender, message, sent_at_ms)
        for at in range(before, len(self._replies.outbox)):
            to, answer = self._replies.outbox[at]
            if isinstance(answer, m.Fetched):
                self._replies.outbox[at] = (to, replace(answer, counts=1))

    patcher.set(Serving, "on_fetch", on_fetch)


@bug(
    "X1",
    "I6",
    "I5",
    trigger=scenario_with(
        "wipe",
        nodes=3,
        apart=True,
        strictly=True,
        every_ms=40,
        longest_ms=20,
        keys=12,
        forced=UNDER_REPLICATED,
    ),
)
def blank_owner_counts(patcher: Patcher) -> None:
    """A 'not found' from a freshly wiped node counts towards the read quorum."""
    patcher.set(DiskTrust, "counts_toward_r", lambda self, partition: True)


@bug(
    "R4",
    "I6",
    "I12",
    "I4",
    "I3",
    trigger=scenario_with(nodes=3, apart=True, strictly=True, forced=UNDER_REPLICATED),
)
def first_answer_decides(patcher: Patcher) -> None:
    """A read returns after the first response, regardless of R."""
    real = Reads._query_replicas

    def reach(self: Reads, op: GetOperation) -> None:
        op.r, op.pr = 1, min(op.pr, 1)
        real(self, op)

    patcher.set(Reads, "_query_replicas", reach)


@bug("a put may overtake a get", "I6", "I1", trigger=RACES)
def superseded_hidden_and_nothing_shown(patcher: Patcher) -> None:
    """A get hides a concurrently superseded value without returning its successor."""

    def answer(self: Reads, op: GetOperation) -> None:
        op.repairing = False
        wall_ms, superseded = self._turn.wall_ms, self._replica.superseded_ids
        shown = [
            value for value in dvv.live(op.result, wall_ms) if value[dvv.PUT_ID] not in superseded
        ]
        values = [[stamp_ms, payload] for _, _, stamp_ms, _, payload in shown]
        context = self._visibility.seal_context(op.key, op.result)
        response = m.GetOk(op.client_req, context, values, op.acked[:], expiry_origin=0)
        self.replies.succeed(op, response)

    patcher.set(Reads, "respond", answer)


# --- Reported outcomes ----------------------------------------------------------------------------


@bug("an earlier owner may have applied the put", "I2", trigger=FORWARDS)
def second_refusal_passed_on(patcher: Patcher) -> None:
    """A second replica's rejection is reported while the slow first replica stores the put."""
    real = Forwarding.on_forwarded

    def on_forwarded(self: Forwarding, sender: str, message: Any, sent_at_ms: int) -> None:
        op = self.operations.find(message.req)
        if op is not None and sender in op.waiting:
            op.waiting = {sender: ""}
        real(self, sender, message, sent_at_ms)

    patcher.set(Forwarding, "on_forwarded", on_forwarded)


@bug("an owner that is slow may still store it", "I2", trigger=FORWARDS)
def stand_in_forgets_the_forward(patcher: Patcher) -> None:
    """A node rejects a put as not applied after forwarding it to slow replicas."""
    real = Writes._refuse

    def refuse(self: Writes, op: PutOperation, refusal: Any) -> None:
        op.maybe_applied = False
        real(self, op, refusal)

    patcher.set(Writes, "_refuse", refuse)


@bug(
    "jepsen: 'failed' of a write that succeeded",
    "I2",
    trigger=scenario_with("kill", r=1, w=3, strictly=True, sloppy=False),
)
def minted_and_denied(patcher: Patcher) -> None:
    """A coordinator reports a timed-out put as not applied."""
    real = PutOperation.on_deadline

    def expired(self: PutOperation) -> None:
        self.phase, self.maybe_applied = PREPARE, False
        real(self)

    patcher.set(PutOperation, "on_deadline", expired)
