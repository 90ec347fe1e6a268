"""Tracks a client's operations from their submission until the driver collects their results.

Every operation finishes in `end`, which releases all that it holds (CL1 in `engine`), or in
`succeed` if it no longer holds anything.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dynamo.client.errors import DynamoError
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.queues import Queues
from dynamo.client.protocol.recent_writes import RecentWrites
from dynamo.client.protocol.wheel import TimerQueue
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.base.omitted_payloads import restore_repeats


class OperationTable:
    """The unfinished operations, their total size, and those that have just finished."""

    # Sends the next operation in a key's queue. The engine sets it once the router exists.
    send_next: Callable[[int, Op], None]

    def __init__(
        self,
        discovery: RingDiscovery,
        timers: TimerQueue,
        written: RecentWrites,
        metrics: ClientMetrics,
    ) -> None:
        self._discovery = discovery
        self._timers = timers
        self._written = written
        self.metrics = metrics
        self._admitted: list[Op] = []  # released from their key's queue, and being sent
        self.queues = Queues()
        self.stats = metrics.events
        self.active: dict[Op, None] = {}
        self.parked: dict[Op, None] = {}  # until the ring is known, or confirmed
        self.completed: list[Op] = []
        self.in_flight = 0
        self.queued_bytes = 0

    def park(self, op: Op) -> None:
        """Hold an operation until the next RING response or its deadline."""
        self.parked[op] = None
        self._timers.add(op, op.deadline_ms)

    def end(
        self, now_ms: int, op: Op, response: Message | None = None, error: DynamoError | None = None
    ) -> None:
        """Finish an operation, and withdraw its open attempts."""
        assert not op.done  # CL1
        if op.kind is m.Put:
            if type(response) is m.PutOk and response.sources:
                restore_repeats(response.values, response.sources)
            if op.open:
                op.uncertain = op.maybe_applied
            if error is not None and op.maybe_applied:  # whatever has ended the last attempt
                error.maybe_applied = True
            # Following a rejected put would send even more requests to an overloaded primary.
            if response is not None or op.uncertain:
                self._written.add(op.key, now_ms)
        if op.binding is not None and response is not None:
            op.binding.bind(self._discovery.ring_id)
        op.done = True
        op.response = response
        op.error = error
        op.ended_ms = now_ms
        del self.active[op]
        if self.parked:
            self.parked.pop(op, None)
        if op.blocked_on is not None:
            op.stop_waiting()
        if op.open:
            op.withdraw_attempts()
        self.completed.append(op)
        if op.kind is m.Wait:
            return
        self.in_flight -= 1
        self.queued_bytes -= op.size
        if op.ticket is not None:
            self._leave_queue(now_ms, op)
        if response is not None:
            if op.may_degrade:
                self.stats["degraded"] += getattr(response, "degraded", 0)
            self.metrics.succeeded(op)
        elif error is not None:
            self.metrics.failed(op, error)

    def succeed(self, now_ms: int, op: Op, response: Message) -> None:
        """Like `end`, for an undegraded operation with no open attempt or place in a queue."""
        if op.binding is not None:
            op.binding.bind(self._discovery.ring_id)
        op.done = True
        op.response = response
        op.ended_ms = now_ms
        del self.active[op]
        self.completed.append(op)
        self.in_flight -= 1
        self.queued_bytes -= op.size
        self.metrics.succeeded(op)

    def _leave_queue(self, now_ms: int, op: Op) -> None:
        """Finish the puts that an operation has overwritten, and send the next one of its key."""
        for other in self.queues.overwritten_by(op):
            other.coordinator = op.coordinator
            self.end(now_ms, other, response=replace(op.response, own=b"", overwritten=1))
        self._admit(now_ms, self.queues.ended(op))

    def cancel(self, now_ms: int, op: Op) -> None:
        """Drop an operation in any state, and release its call's place in the key's queue."""
        if op in self.active:
            self.end(now_ms, op)
            self.completed.remove(op)
        elif op.ticket is not None:
            self._admit(now_ms, self.queues.abandoned(op))

    def _admit(self, now_ms: int, following: Op | None) -> None:
        if following is not None:
            self._admitted.append(following)
            if len(self._admitted) == 1:  # otherwise an outer call is already in this loop
                while self._admitted:
                    self.send_next(now_ms, self._admitted[0])
                    self._admitted.pop(0)

    def fail_each(self, now_ms: int, ops: list[Op], error: Callable[[Op], DynamoError]) -> None:
        """Fail the unfinished operations among `ops`, each with its own error."""
        for op in ops:
            if not op.done:  # ending one operation can end the next in its key's queue
                self.end(now_ms, op, error=error(op))
