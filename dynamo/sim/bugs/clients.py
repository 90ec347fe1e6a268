"""Injected bugs in the client engine, contexts, merge functions and responses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from dynamo.client.protocol.deadlines import Deadlines
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Attempt, Op
from dynamo.client.protocol.retries import Retries
from dynamo.core.base import frames, stamps
from dynamo.core.base import messages as m
from dynamo.core.base.stamps import Admitted, StampCheck
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.coordinator import visibility
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.values import context, dvv
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import COORDINATOR_CRASHES, LOSSY, RACES, scenario_with
from dynamo.sim.clients import actions
from dynamo.sim.clients.workload import SimClient
from dynamo.sim.hardware.network import NetworkConditions

bug = BugRegistry()


@bug(
    "jepsen: 'failed' of a write that succeeded",
    "I2",
    trigger=scenario_with("kill", r=1, w=3, strictly=True, sloppy=False),
)
def timeout_passes_for_a_refusal(patcher: Patcher) -> None:
    """The client reports a put as not applied when its coordinator timed out."""
    real = Retries.on_failed

    def refused(self: Retries, now_ms: int, op: Any, node: Any, failed: m.Failed) -> None:
        real(self, now_ms, op, node, replace(failed, maybe_applied=0))

    patcher.set(Retries, "on_failed", refused)


@bug("CL1", "I2", trigger=scenario_with("after", "sending", every_ms=40, tries=1))
def broken_connection_proves_nothing_was_done(patcher: Patcher) -> None:
    """The client reports a put as not applied when its coordinator crashed."""
    real = Engine.lost

    def lost(self: Engine, now_ms: int, address: str) -> None:
        node = self._nodes.get(address)
        items = list(node.waiting.values()) if node is not None else []
        sure = [item.op for item in items if item.op is not None and not item.op.uncertain]
        real(self, now_ms, address)
        for op in sure:
            op.uncertain = False

    patcher.set(Engine, "lost", lost)


@bug(
    "CL3, riak-python-client#425",
    "I1",
    "I2",
    "I14",
    "I6",
    trigger=scenario_with("slow", weather=LOSSY),
)
def late_answer_given_to_the_next(patcher: Patcher) -> None:
    """A late response is delivered to a different request."""
    real = Engine.handle

    def handle(self: Engine, now_ms: int, address: str, messages: Any, tag: bytes = b"") -> None:
        waiting = self._nodes[address].waiting
        delivered = []
        for message in messages:
            if message.req not in waiting:
                kinds: dict[Any, Any] = {m.GetOk: m.Get, m.PutOk: m.Put}
                for req, item in waiting.items():
                    if item.op is not None and item.op.kind is kinds.get(type(message)):
                        message = replace(message, req=req)
                        break
            delivered.append(message)
        real(self, now_ms, address, delivered, tag)

    patcher.set(Engine, "handle", handle)


@bug(
    "OR1: each operation of a group keeps its own deadline",
    "I13",
    trigger=scenario_with(
        weather=LOSSY, clients=1, load_ms=300, weights={"bulk": 1}, groups_calls=True
    ),
    profile="swarm",
)
def only_the_first_of_a_group_has_a_timer(patcher: Patcher) -> None:
    """Of the operations that start together, only the first is retried or times out."""
    real = Engine.submit_all

    def submit_all(self: Engine, now_ms: int, ops: list[Op]) -> None:
        real(self, now_ms, ops)
        for op in ops[1:]:
            op.due_ms = NEVER_MS

    patcher.set(Engine, "submit_all", submit_all)


@bug("CL1, redis-raft: loops on any request", "I13")
def deadline_forgotten(patcher: Patcher) -> None:
    """The client ignores its deadline."""
    patcher.set(Deadlines, "expire", lambda self, now_ms, op: None)


@bug("D5: an id names one put", "I14", "I2", "I12", "I6", trigger=RACES)
def put_ids_shared_by_clients(patcher: Patcher) -> None:
    """Every client numbers its puts from one, so put ids collide."""
    real = Engine.__init__

    def init(self: Engine, *args: Any, **how: Any) -> None:
        real(self, *args, **how)
        self._puts = 0

    patcher.set(Engine, "__init__", init)


@bug("D5: a retry that is a new request", "I4", "I3", trigger=COORDINATOR_CRASHES)
def retried_under_another_id(patcher: Patcher) -> None:
    """Each retry of a put gets a new id, which defeats deduplication."""
    real_message, real_note = Attempt.message, SimClient._note_attempt
    at = 8  # a byte after the counter in an id, which is 0 in the simulator

    def message(self: Attempt, now_ms: int, version: int, timeout_ms_max: int) -> Any:
        op = self.op
        if op is None or not op.put_id or not op.sent:
            return real_message(self, now_ms, version, timeout_ms_max)
        first = op.put_id
        op.put_id = first[:at] + bytes([op.sent % 256]) + first[at + 1 :]
        try:
            return real_message(self, now_ms, version, timeout_ms_max)
        finally:
            op.put_id = first

    def note(self: SimClient, put: m.Put, node: str) -> None:
        put_id, uids = put.put_id, self.world.uids
        uids[put_id] = uids[put_id[:at] + b"\0" + put_id[at + 1 :]]
        real_note(self, put, node)

    patcher.set(Attempt, "message", message)
    patcher.set(SimClient, "_note_attempt", note)


# --- Validation and merging -----------------------------------------------------------------------


@bug("D4: a client may send any bytes", "D4", trigger=RACES)
def contexts_not_checked(patcher: Patcher) -> None:
    """Contexts are accepted without checking their origin or key."""
    real = context.unseal

    def unseal(secret: bytes, key: bytes, token: bytes) -> dvv.Context:
        try:
            return real(secret, key, token)
        except m.Malformed:
            return {}

    patcher.set(visibility, "unseal", unseal)


@bug("an expired value must not be returned", "I3", "I36", trigger=scenario_with(mortal=0.5))
def expired_shown(patcher: Patcher) -> None:
    """An expired value is returned for as long as its row exists."""
    patcher.set(
        Visibility,
        "live_values",
        lambda self, clock: dvv.live(clock, 0, self._replica.superseded_ids),
    )


@bug(
    "Amazon S3, 2008: no checksum on messages",
    "I2",
    "I14",
    "N0",
    "D1",
    trigger=scenario_with(encode=True, weather=NetworkConditions(corrupt=0.05)),
)
def frames_not_checked(patcher: Patcher) -> None:
    """Frame checksums are not verified."""
    patcher.set(frames, "crc32", lambda body: 0)


@bug("I8: jepsen set-full", "I8", trigger=scenario_with(weights={"set": 1}))
def merge_function_drops(patcher: Patcher) -> None:
    """A merge function discards one side of a conflict."""

    def union(siblings: Sequence[Any]) -> Any:
        return list(siblings[0])

    patcher.set(actions, "union", union)


@bug(
    "0.10.0: a put that a proxy had held revived a deleted key",
    "I41",
    trigger=scenario_with("proxy", timeout_ms_max=150, timeout_ms=150),
    profile="swarm",
)
def stamp_ignored(patcher: Patcher) -> None:
    """A node serves a client's write whatever its stamp says."""

    def admit(self: StampCheck, frame: frames.Frame, own_boot: int, now_ms: int) -> Admitted:
        *_, requests = frame
        return Admitted(now_ms, requests, [])

    patcher.set(StampCheck, "admit", admit)


@bug(
    "0.10.0: a forwarded put that a proxy had held revived a deleted key",
    "I41",
    trigger=scenario_with(
        "swizzle", "kill", apart=True, timeout_ms_max=60, timeout_ms=60, longest_ms=600
    ),
    profile="swarm",
)
def forwarded_stamp_ignored(patcher: Patcher) -> None:
    """A node serves a forwarded put whatever its stamp says."""
    patcher.set(stamps, "may_be_late", lambda *_: False)
