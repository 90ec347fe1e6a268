"""The short path for a get or put that is the only operation in its engine.

A blocking caller makes one call at a time, and nearly every call gets the expected responses from
the first nodes that it asks. Such a call needs no attempt records, timer queue or outbox.

Any other event, such as a second operation, a slow or unexpected response or a broken connection,
causes a *handover*: the omitted records are created as of the operation's start, and it continues
on the engine's general path. All failures are therefore handled there.

Invariant
  SC1  Requests, results and metrics are the same as without this path. The engine hands over before
       it reads or changes the state of any request.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.degrading import PROBE_SHARE
from dynamo.client.protocol.direct_reads import DirectReads, combine
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import REPORTED, UNANSWERED, NodeState, Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.outbox import Outbox
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message


class SingleCall:
    """The operation on the short path, if there is one."""

    __slots__ = (
        "_attempts",
        "_direct",
        "_discovery",
        "_hedges",
        "_operations",
        "_outbox",
        "_sent_ms",
        "_waiting",
        "due_ms",
        "is_unsent",
        "nodes",
        "op",
    )

    def __init__(
        self,
        operations: OperationTable,
        discovery: RingDiscovery,
        attempts: Attempts,
        outbox: Outbox,
        direct: DirectReads,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._attempts = attempts
        self._outbox = outbox
        self._direct = direct
        self._hedges = attempts.hedges
        self.op: Op | None = None
        self.nodes: tuple[NodeState, ...] = ()  # those that it asks: several for a direct read
        self.is_unsent = False
        self.due_ms = 0  # of the handover, which is no later than the operation's first timer
        self._sent_ms = 0
        self._waiting: dict[int, NodeState] = {}  # by request number

    def begin(self, now_ms: int, op: Op) -> bool:
        """Take an operation that is ready to be sent, if its first attempt is an ordinary one."""
        if op.pin or op.sites or op.sent or op.asked or op.notes is not None or self._outbox.nodes:
            return False
        ring = self._discovery.ring
        assert ring is not None, "operations wait until the ring is known"
        owners = (ring.readers if op.spread else ring.coordinators)[op.partition]
        left_ms = op.deadline_ms - now_ms
        wait_ms = left_ms // (op.tries + 2) - (left_ms // PROBE_SHARE if op.may_degrade else 0)
        if op.kind is m.Put and owners[0].release >= REPORTED:
            nodes = owners[:1]
            op.routing = ring.routing[op.partition]
        elif op.kind is m.Get and not self._direct.fallbacks.owed:
            nodes = self._direct.replicas(op, ring, owners) or owners[:1]
            wait_ms = min(wait_ms, self._attempts.hedge_delay_ms(nodes[0]))
        else:
            return False
        for node in nodes:
            if node.avoided or node.blocked_ms > now_ms:
                return False
        if wait_ms < 1:
            return False
        self.op, self.nodes, self.due_ms, self.is_unsent = op, nodes, now_ms + wait_ms, True
        return True

    def requests(self, now_ms: int) -> list[tuple[str, list[Message]]]:
        """Return the requests to send, as `Outbox.take` would."""
        op, nodes, ring, req = self.op, self.nodes, self._discovery.ring, self._outbox.last_req + 1
        assert op is not None, "only an operation has requests"
        assert ring is not None, "operations wait until the ring is known"
        count, waiting = len(nodes), {}
        frames: list[tuple[str, list[Message]]] = []
        flags = m.DIRECT if count > 1 else 0
        request: Any = op.request(req, now_ms, ring.version, ring.timeout_ms_max, 0, flags)
        if op.kind is m.Put:
            request.seen_ms = nodes[0].clock.seen_ms
        for node in nodes:
            if frames:
                request = replace(request, req=request.req + 1, flags=request.flags | m.BRIEF)
            frames.append((node.address, [request]))
            waiting[request.req] = node
            node.note = UNANSWERED
        op.sent, op.pinned_address = count, nodes[-1].address
        self._outbox.sent += count
        self.is_unsent, self._sent_ms, self._waiting = False, now_ms, waiting
        return frames

    def accept(self, now_ms: int, node: NodeState, messages: list[Any]) -> bool:
        """Process a frame's messages if they are one expected response, and return whether so."""
        op, waiting, nodes = self.op, self._waiting, self.nodes
        if op is None or len(messages) != 1:
            return False
        response = messages[0]
        is_success = type(response) is (m.GetOk if op.kind is m.Get else m.PutOk)
        if not is_success or waiting.get(response.req) is not node:
            return False
        if len(nodes) > 1:
            parts = op.parts
            if response.acked != [node.name]:
                return False
            if not parts:
                if response.part & 0xFF != len(nodes):
                    return False
            elif response.part != parts[0].part or response.check != parts[0].check:
                return False
            parts.append(response)
        if node is nodes[0]:
            op.full_response, op.coordinator = response, node.name
        del waiting[response.req]
        node.on_response(now_ms)
        node.record_latency(now_ms - self._sent_ms, True)
        if not waiting:
            self._finish(now_ms, op, op.full_response)
        return True

    def _finish(self, now_ms: int, op: Op, response: Any) -> None:
        nodes, self.op = self.nodes, None
        self._outbox.last_req += len(nodes)
        op.asked, op.asked_ms = [*nodes], op.started_ms
        if op.kind is m.Get:
            self._hedges.asked += 1
            self._direct.fallbacks.asked += 1
            if op.parts:
                if op.tries < len(nodes) + 2:
                    op.tries = len(nodes) + 2
                response = combine(response, op.parts)
            if op.ticket is None and not op.may_degrade:
                self._operations.succeed(now_ms, op, response)
                return
        self._operations.end(now_ms, op, response)

    def hand_over(self) -> None:
        """Move the operation, if there is one, to the general path."""
        op, attempts, nodes = self.op, self._attempts, self.nodes
        if op is None:
            return
        self.op = None
        if op.kind is m.Get:
            self._direct.fallbacks.asked += 1
        if len(nodes) > 1:
            self._direct.send(op.started_ms, op, nodes)
        else:
            attempts.add(op.started_ms, op, nodes[0])
        attempts.start_timer(op.started_ms, op, nodes[0])
        if not self.is_unsent:
            self._outbox.mark_sent(self._sent_ms)
            for item in [item for item in op.open if item.req not in self._waiting]:
                op.open.remove(item)
                del item.node.waiting[item.req]
        self.is_unsent, self._waiting = False, {}
