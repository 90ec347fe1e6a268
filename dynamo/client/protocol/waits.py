"""The engine's handling of a watch's long-lived operations.

They are slow by design, so they count toward neither `max_in_flight` nor a node's latency. A WAIT
without a response does not mark its node as unhealthy. The engine never retries one; the watch
decides what follows.
"""

from __future__ import annotations

from collections import deque

from dynamo.client.errors import ConfigurationError
from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.params import WaitParams
from dynamo.client.protocol.wheel import NEVER_MS, TimerQueue
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import partition_of

# Long timers are set in steps, because the wheel keeps a cancelled one until it is due.
TIMER_STEP_MS = 5_000
# With this many requests in flight, watches queue for a `Permit` before they read. Otherwise one
# write that wakes thousands of them would overload the client and the replicas.
BUSY_REQUESTS = 256
GRANT_MS, GRANTS_MIN = 2, 2  # the minimum keeps other traffic from starving the watches


class Wait(Op):
    """A WAIT for the replica at `index` in the topic's preference list."""

    __slots__ = ("index", "replicas", "topic")

    def __init__(
        self, topic: bytes, index: int, last: m.WaitOk | None, hold_ms: int, deadline_ms: int
    ) -> None:
        cursor = (0, 0, 0) if last is None else (last.watcher, last.epoch, last.position)
        watcher, epoch, position = cursor
        params = WaitParams(
            topic=topic, watcher=watcher, epoch=epoch, position=position, hold_ms=hold_ms
        )
        super().__init__(m.Wait, b"", deadline_ms, params, tries=1)
        self.topic = topic
        self.index = index
        self.replicas = 0  # the length of the preference list, once it is known


class Timer(Op):
    """Sends nothing, and finishes at its deadline. Only fake clients distinguish its subclasses."""

    __slots__ = ()

    def __init__(self, deadline_ms: int) -> None:
        super().__init__(m.Wait, b"", deadline_ms)


class Backoff(Timer):
    """The delay before a read that is already known to be needed."""

    __slots__ = ()


class Limit(Timer):
    """The end of the time that the caller is prepared to wait."""

    __slots__ = ()


class Permit(Timer):
    """Finishes when a busy client has room for another watch's read."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(NEVER_MS)


class Interrupt(Timer):
    """Finishes a timer, even of another thread or task, or cancels a request."""

    __slots__ = ("timer",)

    def __init__(self, timer: Op) -> None:
        super().__init__(0)
        self.timer = timer


class Waits:
    """Starts and routes the operations of this module."""

    __slots__ = ("_attempts", "_discovery", "_grant_timer", "_operations", "_permits", "_wheel")

    def __init__(
        self,
        operations: OperationTable,
        discovery: RingDiscovery,
        attempts: Attempts,
        wheel: TimerQueue,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._attempts = attempts
        self._wheel = wheel
        self._permits: deque[Permit] = deque()
        self._grant_timer = Timer(NEVER_MS)  # set while `_permits` is not empty

    def route(self, now_ms: int, op: Op) -> None:
        """Set a timer or send a WAIT. A WAIT that cannot be sent finishes without a response."""
        if op is self._grant_timer:
            self._grant(now_ms)
            return
        if isinstance(op, Permit):
            if not self._permits:
                self._wheel.add(self._grant_timer, now_ms + GRANT_MS)
            self._permits.append(op)
            return
        if isinstance(op, Interrupt) and op.timer in self._operations.active:
            self._operations.end(now_ms, op.timer)
        if isinstance(op, Wait) and self._discovery.ring is None and now_ms < op.deadline_ms:
            self._discovery.start(now_ms)
            self._wheel.add(op, now_ms + max(1, (now_ms - op.started_ms) // 2))
            return
        node = self._replica(op) if isinstance(op, Wait) else None
        reachable = node is not None and node.blocked_ms <= now_ms
        if op.deadline_ms <= now_ms or not (reachable or isinstance(op, Timer)):
            self._operations.end(now_ms, op)
            return
        if node is None:
            self._wheel.add(op, now_ms + TIMER_STEP_MS)
        else:
            self._attempts.add(now_ms, op, node)
            self._wheel.add(op, op.deadline_ms)

    def on_response(self, now_ms: int, op: Op, response: m.Message) -> None:
        """Finish a WAIT, and refresh the ring if the response shows that it has changed."""
        ring = self._discovery.ring
        assert ring is not None, "a WAIT is sent only when the ring is known"
        if isinstance(response, m.WaitOk):
            outdated = response.version > ring.version
            self._operations.end(now_ms, op, response=response)
        else:
            outdated = isinstance(response, m.Failed) and response.code == m.NOT_A_REPLICA
            self._operations.end(now_ms, op)
        if outdated:
            self._discovery.refresh(now_ms)

    def _grant(self, now_ms: int) -> None:
        room = max(GRANTS_MIN, BUSY_REQUESTS - self._operations.in_flight)
        while room and self._permits:
            permit = self._permits.popleft()
            if not permit.done:
                self._operations.end(now_ms, permit)
                room -= 1
        if self._permits:
            self._wheel.add(self._grant_timer, now_ms + GRANT_MS)

    def _replica(self, op: Wait) -> NodeState | None:
        ring = self._discovery.ring
        if ring is None:
            return None
        nodes = ring.owners[partition_of(op.topic, ring.partitions)]
        op.replicas = len(nodes)
        if self._discovery.via:
            try:
                nodes = (ring.pinned(self._discovery.via, self._discovery.nodes),)
            except ConfigurationError:
                return None  # the watch's next read reports it
        return nodes[op.index] if op.index < len(nodes) else None
