"""Checks keys whose value and expiry follow exactly from their calls (I43).

`clients.sequences` makes those calls, and tells this checker what each key must hold.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from dynamo.client.calls.responses import merge_crdt_siblings
from dynamo.core.cluster import ring
from dynamo.core.node import Node
from dynamo.core.values import crdt
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.crdts import shown
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

PREFIX = ring.full_key(b"sequence", b"")
# No clock jumps far enough to confuse two of these.
SHORT_TTL_MS, LONG_TTL_MS = 150, 100 * 365 * 86_400_000
TTLS_MS = (0, SHORT_TTL_MS, LONG_TTL_MS, 2 * LONG_TTL_MS)


class State(NamedTuple):
    """What a key holds. The value is a set, a count, the payload of a plain value, or None."""

    value: object = None
    ttl_ms: int = 0


class Expectation(NamedTuple):
    """The state that a key must have after these writes."""

    state: State
    writes: list[Write]


class SequenceChecker(Checker):
    """Compares strict and final reads with the expected states."""

    numbers = ("I43",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self.expected: dict[bytes, Expectation | None] = {}  # None while the state is unknown
        self._gate_closed_ms = -1

    def stepped(self, host: Host, node: Node) -> None:
        if self.expected and not node.components.releases.is_gate_open:
            self._gate_closed_ms = self.world.now_ms

    def read(self, key: bytes, values: list[Any], where: str, at_rest: bool = False) -> None:
        """Check the values of a read that includes all acknowledged writes."""
        if (expectation := self.expected.get(key)) is None:
            return
        state, writes = expectation
        found = [_state_of(value) for value in merge_crdt_siblings(values)]
        may_be_absent = state.value is None or state.ttl_ms == SHORT_TTL_MS
        if found != [state] and (found or not may_be_absent):
            text = f"{found} is returned {where}, but {writes} have left {state}"
            self.oracle.accuse("I43", key, text, unless=self._exemption(writes, at_rest))

    def _exemption(self, writes: list[Write], at_rest: bool) -> Exemption | None:
        oracle = self.oracle
        if self._gate_closed_ms >= writes[0].begun_ms:
            return Exemption.CLOSED_GATE
        if self.world.clones.names:
            return Exemption.CLONE
        # The tag of a CRDT update needs no record of its id.
        if any(x.payload is not None and oracle.may_return(x.uid, at_rest) for x in writes):
            return Exemption.RESENT_PUT
        return next(filter(None, map(oracle.loss_exemption, writes)), None)

    def judge(self, key: bytes, answers: Iterable[tuple[str, list[Any]]]) -> None:
        """Check the values that each node returned at rest."""
        for node, values in answers:
            self.read(key, values, f"to {node} at rest", at_rest=True)


def _state_of(value: list[Any]) -> State:
    stamp_ms, payload, *expiry = value
    ttl_ms = min(TTLS_MS[1:], key=lambda x: abs(stamp_ms + x - expiry[0])) if any(expiry) else 0
    return State(shown(crdt.decode(payload)) if payload[:1] == crdt.CRDT_TAG else payload, ttl_ms)


def sequence_checker(world: WorldView) -> SequenceChecker:
    """Return a world's sequence checker."""
    return next(checker for checker in world.judges if isinstance(checker, SequenceChecker))
