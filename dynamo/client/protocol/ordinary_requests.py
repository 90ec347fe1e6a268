"""The short path for the ordinary gets and puts of a batch, an import or concurrent tasks.

Nearly all of these are small, have no special options, find their first nodes healthy, and succeed.
The general path decides everything again for each of them. This one chooses the nodes and the
timers once for all operations that are submitted together and are alike, and finishes the
successful responses of a frame in one loop.

It creates the same attempts and timers as the general path, which can therefore continue any of its
operations. Each loop stops at the first unusual item, and leaves that item unchanged. Failures,
hedging, retries and cancellation are all handled by the general path.

Invariant
  OR1  Requests, timers, results and metrics are the same as without this path.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.direct_reads import DirectReads, combine
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import LATENCY_SAMPLES, REPORTED, NodeState, Op, OrdinaryAttempt
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.outbox import Outbox
from dynamo.client.protocol.read_routing import ReadRouting
from dynamo.client.protocol.recent_writes import RecentWrites
from dynamo.client.protocol.routing import RoutingTable
from dynamo.client.protocol.wheel import TimerQueue
from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import LARGE_BYTES
from dynamo.core.base.messages import BRIEF, Get, GetOk, Put, PutOk
from dynamo.core.cluster.ring import partition_of

# The flags that do not affect how a request is routed or timed. Any other takes the general path.
_PUT_FLAGS: Final = m.SLOPPY | m.DURABLE | m.DELETE | m.IF_SAME | m.PLAIN | m.RESERVE | m.TOUCH
_OTHER_PUT_FLAGS: Final = ~(_PUT_FLAGS | m.KEEP_TTL | m.NO_TTL | m.KEEP_NO_TTL | m.ALLOW_LOST)
_OTHER_GET_FLAGS: Final = ~(m.SLOPPY | m.ALLOW_LOST)


class _Plan:
    """The first attempt of operations with the same nodes, options, deadline and tries."""

    __slots__ = ("address", "deadline_ms", "due_ms", "requests", "retry_at_ms", "timers", "tries")

    def __init__(self, op: Op, nodes: tuple[NodeState, ...]) -> None:
        first = m.DIRECT if len(nodes) > 1 else 0
        self.requests = [(nodes[0], first)] + [(node, first | BRIEF) for node in nodes[1:]]
        self.address = nodes[-1].address
        self.tries = max(op.tries, len(nodes) + 2) if first else op.tries
        self.deadline_ms = self.retry_at_ms = self.due_ms = op.deadline_ms
        self.timers: list[Op] = []  # the operations that are due at `due_ms`


class OrdinaryRequests:
    """Starts ordinary operations, and finishes those whose first attempt succeeds."""

    def __init__(
        self,
        *,
        operations: OperationTable,
        discovery: RingDiscovery,
        written: RecentWrites,
        reads: ReadRouting,
        attempts: Attempts,
        direct: DirectReads,
        outbox: Outbox,
        timers: TimerQueue,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._written = written
        self._reads = reads
        self._attempts = attempts
        self._direct = direct
        self._outbox = outbox
        self._timers = timers

    def start(self, now_ms: int, ops: Iterator[Op], ops_max: int, bytes_max: int) -> Op | None:
        """Start operations within the client's limits, and return the first that is unusual."""
        discovery, operations, outbox = self._discovery, self._operations, self._outbox
        ring = discovery.ring
        if ring is None or discovery.via or discovery.connecting_until_ms:
            return next(ops, None)
        size_max = min(LARGE_BYTES, ring.value_bytes_max)
        has_writes, is_shared = self._written.is_active(now_ms), self._reads.is_shared
        fallbacks, hedges, binding = self._direct.fallbacks, self._attempts.hedges, None
        plans: dict[tuple[Any, ...], _Plan] = {}
        shape: tuple[Any, ...]
        for op in ops:
            key, size, params = op.key, op.size, op.params
            if op.pin or op.sent or op.asked or op.partition >= 0 or op.notes is not None:
                return op
            if size > size_max or not key or len(key) > ring.key_bytes_max:
                return op
            if operations.in_flight >= ops_max or operations.queued_bytes + size > bytes_max:
                return op
            if op.binding is not binding:
                binding = op.binding
                if binding is not None and binding.error(discovery.ring_id) is not None:
                    return op
            partition = partition_of(key, ring.partitions)
            if op.kind is Put:
                if params.flags & _OTHER_PUT_FLAGS or params.pw or params.sites:
                    return op
                is_spread, owners = False, ring.coordinators[partition]
                shape = owners[0], op.deadline_ms, op.tries, params.w
            elif (
                op.kind is Get and op.ticket is None and (not fallbacks.owed or fallbacks.allows())
            ):
                is_spread = not (has_writes and (is_shared or self._written.has(key, now_ms)))
                owners = (ring.readers if is_spread else ring.coordinators)[partition]
                shape = owners, op.deadline_ms, op.tries, params
            else:
                return op
            plan = plans.get(shape)
            if plan is None:
                if (plan := self._plan(now_ms, op, ring, owners)) is None:
                    return op
                plans[shape] = plan
            if op.kind is Get:
                op.spread = is_spread
                fallbacks.asked += 1
                hedges.asked += 1
            elif op.ticket is None or operations.queues.enter_if_empty(key, op.ticket):
                op.routing = ring.routing[partition]
                op.deadline_ms = plan.deadline_ms
            else:
                return op
            operations.active[op] = None
            operations.in_flight += 1
            operations.queued_bytes += size
            op.started_ms = op.asked_ms = now_ms
            op.partition = partition
            op.pinned_address = plan.address
            op.tries = plan.tries
            op.retry_at_ms = plan.retry_at_ms
            op.due_ms = plan.due_ms
            plan.timers.append(op)
            for node, flags in plan.requests:
                outbox.last_req = req = outbox.last_req + 1
                node.waiting[req] = item = OrdinaryAttempt(req, op, node, flags)
                node.outbox.append(item)
                outbox.nodes[node] = None
                op.open.append(item)
                op.asked.append(node)
        return None

    def _plan(
        self, now_ms: int, op: Op, ring: RoutingTable, owners: tuple[NodeState, ...]
    ) -> _Plan | None:
        """Choose an operation's nodes and timers, or return None if it needs the general path."""
        params, nodes = op.params, owners[:1]
        if op.kind is Get:
            if params.flags & _OTHER_GET_FLAGS or params.pr or params.sites or params.r > ring.n:
                return None
            nodes = self._direct.replicas(op, ring, owners) or nodes
        elif params.w > ring.n or nodes[0].release < REPORTED:
            return None
        for node in nodes:
            if node.avoided or node.blocked_ms > now_ms:
                return None
        if op.deadline_ms <= now_ms:
            return None
        plan = _Plan(op, nodes)
        if op.kind is Put:  # see `Admission.admit`
            plan.deadline_ms = min(op.deadline_ms, now_ms + ring.timeout_ms_max)
        left_ms, tries = plan.deadline_ms - now_ms, plan.tries - len(nodes) + 1
        plan.retry_at_ms = plan.due_ms = now_ms + nodes[0].attempt_timeout_ms(left_ms, tries, False)
        if op.kind is Get:
            plan.due_ms = min(plan.due_ms, now_ms + self._attempts.hedge_delay_ms(nodes[0]))
        plan.timers = self._timers.bucket(plan.due_ms)
        return plan

    def accept(self, now_ms: int, node: NodeState, messages: Iterator[Any]) -> Any:
        """Process successful responses to ordinary attempts, and return the first other message."""
        waiting, operations = node.waiting, self._operations
        sent_ms = took_ms = -1
        for message in messages:
            item = waiting.get(message.req)
            if type(item) is not OrdinaryAttempt:
                return message
            op = item.op
            assert op is not None, "an ordinary attempt belongs to an operation"
            awaited = len(op.open)
            if awaited == 1 and op.blocked_on is not None:
                return message
            if not item.flags:
                if awaited > 1 or type(message) is not (PutOk if op.kind is Put else GetOk):
                    return message
                if type(message) is PutOk:
                    if message.sources:
                        return message  # its payloads must be restored
                    if op.ticket is not None and not operations.queues.leave_if_alone(op):
                        return message
                    self._written.add(op.key, now_ms)
                op.coordinator = node.name
            else:  # one part of a direct read
                parts = op.parts
                if type(message) is not GetOk or awaited + len(parts) != message.part & 0xFF:
                    return message
                if parts and (message.part != parts[0].part or message.check != parts[0].check):
                    return message
                if message.acked != [node.name]:
                    return message
                whole = op.full_response if item.flags & BRIEF else message
                if awaited > 1 and op.due_ms == op.retry_at_ms:
                    return message  # its hedging may have to be resumed
                if whole is None and awaited == 1:
                    return message
                if whole is message:
                    op.full_response, op.coordinator = message, node.name
                parts.append(message)
                if awaited == 1 and whole is not None:
                    message = combine(whole, parts)
            del waiting[item.req]
            op.open.remove(item)
            if item.sent_ms != sent_ms:
                sent_ms, took_ms = item.sent_ms, now_ms - item.sent_ms
                node.record_latency(took_ms, False)
            node.latency_ms += (took_ms - node.latency_ms) / LATENCY_SAMPLES
            if awaited == 1:
                operations.succeed(now_ms, op, message)
        return None
