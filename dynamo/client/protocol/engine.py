"""The client's state machine: turns requests into frames, and frames into results, without I/O.

    submit(op) ─▶ route to a replica ─▶ outgoing() ─▶ (the driver sends) ─▶ handle() ─▶ completed
                     ▲      │ no response, rejected, connection lost
                     └──────┘ another replica, same put id, attempt + 1

An operation (`Op`) finishes with a `response` or an `error`. Each attempt (`Attempt`) has its own
request number. The engine is the drivers' interface, and passes each event to one of its parts:

    a new operation     `router`, which uses `admission`, `selection`, `releases` and `attempts`
    a frame             `responses`, then `retries` for a rejection or `ring_updates` for a ring
    a connection        `connections`
    a timer             `hedging`, `retries` or `deadlines`

All of them finish operations through `operations`, and read the ring from `discovery`. An operation
that is alone takes a shorter path with the same result (see `single_call`), and so do ordinary ones
that are submitted together (see `ordinary_requests`). The first operations of a distant client take
a path with fewer round trips (see `first_calls`).

Invariants
  CL1  An operation finishes exactly once, no later than its deadline.
  CL2  All attempts and rounds of a put carry the same id (see `overwrite`). The attempt number
      counts earlier attempts that were sent, unless they are known to have had no effect.
  CL3  A response counts only if its node and request number match an unfinished operation.
  CL4  The same calls, times and random source produce the same frames, whatever the hash order.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

from dynamo.client.errors import DynamoError
from dynamo.client.protocol import outcomes
from dynamo.client.protocol.admission import Admission
from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.connections import ConnectionEvents
from dynamo.client.protocol.deadlines import STALL_MS, Deadlines
from dynamo.client.protocol.degrading import Degradation, probe_due_ms
from dynamo.client.protocol.direct_reads import DirectReads
from dynamo.client.protocol.discovery import REFRESH_MS, RingDiscovery
from dynamo.client.protocol.first_calls import FirstCalls
from dynamo.client.protocol.hedging import HedgedReads
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import CLIENT, PAUSE, Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.ordinary_requests import OrdinaryRequests
from dynamo.client.protocol.other_rings import OtherRings
from dynamo.client.protocol.outage import Outage
from dynamo.client.protocol.outbox import Outbox
from dynamo.client.protocol.read_routing import ReadRouting
from dynamo.client.protocol.recent_writes import RecentWrites
from dynamo.client.protocol.releases import NodeReleases
from dynamo.client.protocol.responses import ResponseHandler, decode_responses
from dynamo.client.protocol.retries import Retries
from dynamo.client.protocol.ring_identity import RingId
from dynamo.client.protocol.ring_updates import RingUpdates
from dynamo.client.protocol.router import RequestRouter
from dynamo.client.protocol.routing import RoutingTable
from dynamo.client.protocol.selection import NodeSelector
from dynamo.client.protocol.single_call import SingleCall
from dynamo.client.protocol.site_refusals import SiteRefusals
from dynamo.client.protocol.waits import Waits
from dynamo.client.protocol.wheel import NEVER_MS, TimerQueue
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_TAG
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.base.stamps import stamped_boot

# A put id is a counter, which keeps a client's ids together on a node's disk, and bytes that are
# drawn when the put starts. Copies of a memory snapshot have the same counter, but other bytes.
COUNTER_BYTES, RANDOM_BYTES = 6, 10


class Engine:
    """All requests of one client. Methods are given the current time and never block."""

    def __init__(
        self,
        seeds: Iterable[str],
        rng: random.Random,
        *,
        via: str = "",
        max_in_flight: int = 10_000,
        max_queued_bytes: int = 64 << 20,
        metrics: ClientMetrics | None = None,
        switch_ring: bool = True,
        site: str = "",
        random_bytes: Callable[[int], bytes] = bytes,
    ) -> None:
        """`random_bytes` is for put ids. Only a simulated client can do with the default, zeros."""
        self.id = f"c{rng.getrandbits(64):016x}"
        self.metrics = metrics or ClientMetrics()
        self.stats = self.metrics.events
        self._puts = rng.getrandbits(64) >> 17  # leaves room to count in `COUNTER_BYTES`
        self._random_bytes = random_bytes
        self._max_in_flight = max_in_flight
        self._max_queued_bytes = max_queued_bytes
        self._submitted_ms = -1  # the ring's age is checked once per millisecond
        self.deferred: list[Op] = []  # see `defer_from`
        self.deferred_ms = 0
        self._timers = TimerQueue()
        self._outbox = Outbox(m.SITE_OF + ("" if ":" in via else via) if via else site)
        self.discovery = RingDiscovery(seeds, via, self._outbox)
        self._nodes = self.discovery.nodes
        self.outage = Outage(self.discovery)
        self._others = OtherRings([seed.address for seed in self.discovery.seeds], switch_ring)
        self._written = RecentWrites()
        self.operations = OperationTable(self.discovery, self._timers, self._written, self.metrics)
        self._build_request_path()
        self._build_event_handlers(site, rng)

    def _build_request_path(self) -> None:
        operations, discovery, timers = self.operations, self.discovery, self._timers
        self._reads = ReadRouting(discovery, self._written, self._puts)
        self._admission = Admission(operations, discovery, self._written, self._reads)
        self._selector = NodeSelector(discovery)
        self._degradation = Degradation(discovery)
        self._attempts = attempts = Attempts(discovery, self._outbox, timers)
        self._direct = DirectReads(operations, discovery, attempts, self._reads)
        self._waits = Waits(operations, discovery, attempts, timers)
        self.single = SingleCall(operations, discovery, attempts, self._outbox, self._direct)
        self._first_calls = FirstCalls(operations, discovery, self._outbox, timers)
        self._releases = NodeReleases(operations, discovery, self._outbox, timers)
        self._ordinary = OrdinaryRequests(
            operations=operations,
            discovery=discovery,
            written=self._written,
            reads=self._reads,
            attempts=attempts,
            direct=self._direct,
            outbox=self._outbox,
            timers=timers,
        )
        self._router = RequestRouter(
            operations=operations,
            discovery=discovery,
            timers=timers,
            admission=self._admission,
            selector=self._selector,
            attempts=attempts,
            direct=self._direct,
            single=self.single,
            degradation=self._degradation,
            waits=self._waits,
            first_calls=self._first_calls,
            releases=self._releases,
        )
        operations.send_next = self._router.route

    def _build_event_handlers(self, site: str, rng: random.Random) -> None:
        operations, discovery, router = self.operations, self.discovery, self._router
        refusals = SiteRefusals(site, discovery)
        self._hedging = HedgedReads(operations, discovery, self._selector, self._attempts)
        self._deadlines = Deadlines(
            operations=operations,
            discovery=discovery,
            refusals=refusals,
            others=self._others,
            outage=self.outage,
        )
        self._retries = Retries(
            operations=operations,
            discovery=discovery,
            timers=self._timers,
            router=router,
            selector=self._selector,
            degradation=self._degradation,
            deadlines=self._deadlines,
            rng=rng,
        )
        updates = RingUpdates(
            operations=operations,
            discovery=discovery,
            refusals=refusals,
            others=self._others,
            router=router,
            attempts=self._attempts,
            first_calls=self._first_calls,
            releases=self._releases,
        )
        self._responses = ResponseHandler(
            operations=operations,
            discovery=discovery,
            outage=self.outage,
            others=self._others,
            written=self._written,
            router=router,
            ordinary=self._ordinary,
            attempts=self._attempts,
            direct=self._direct,
            waits=self._waits,
            retries=self._retries,
            updates=updates,
        )
        self._connections = ConnectionEvents(
            operations=operations,
            discovery=discovery,
            outage=self.outage,
            router=router,
            attempts=self._attempts,
            deadlines=self._deadlines,
            first_calls=self._first_calls,
        )

    @property
    def ring(self) -> RoutingTable | None:
        """The ring, once it is known."""
        return self.discovery.ring

    @property
    def tag(self) -> bytes:
        """The cluster tag of this client's ring, or `NO_TAG` until it is known."""
        return self.discovery.ring_id.tag

    @property
    def in_flight(self) -> int:
        """The number of unfinished operations, without those of watches."""
        return self.operations.in_flight + sum([op.kind is not m.Wait for op in self.deferred])

    @property
    def queued_bytes(self) -> int:
        """The total size of the operations in flight."""
        return self.operations.queued_bytes + sum([op.size for op in self.deferred])

    # --- requests in --------------------------------------------------------------------------

    def submit(self, now_ms: int, op: Op) -> None:
        """Start an operation. It may already have finished when this returns."""
        if self.single.op is not None:
            self.single.hand_over()
        if self._retries.budget.asked >= self._reads.due:
            self._reads.decide(self._retries.budget.asked, self._puts)
        if op.kind is m.Put and not op.put_id:
            self._puts += 1
            op.put_id = self._puts.to_bytes(COUNTER_BYTES) + self._random_bytes(RANDOM_BYTES)
        if self._start(now_ms, op, True) and self.single.op is None:
            self._check_ring_age(now_ms)

    def submit_all(self, now_ms: int, ops: list[Op]) -> None:
        """Start operations in order, like `submit`, but decide once for those that are alike."""
        if not ops:
            return
        if len(ops) == 1 and not self.operations.active:
            self.submit(now_ms, ops[0])
            return
        self.single.hand_over()
        reads, requests = self._reads, self._retries.budget.asked
        if requests >= reads.due:
            reads.decide(requests, self._puts)
        reads.is_shared = reads.may_share(now_ms, ops, self.operations.in_flight)
        suffix = b""
        for op in ops:
            if op.kind is m.Put and not op.put_id:
                if not suffix:
                    suffix = self._random_bytes(RANDOM_BYTES)
                self._puts += 1
                op.put_id = self._puts.to_bytes(COUNTER_BYTES) + suffix
        remaining, ordinary, is_routed = iter(ops), len(ops), False
        ops_max, bytes_max = self._max_in_flight, self._max_queued_bytes
        while (other := self._ordinary.start(now_ms, remaining, ops_max, bytes_max)) is not None:
            ordinary -= 1
            is_routed |= self._start(now_ms, other, False)
        reads.is_shared = False
        self._retries.budget.asked += ordinary
        if ordinary or is_routed:
            self._check_ring_age(now_ms)

    def defer_from(self, now_ms: int) -> None:
        """Begin to collect this millisecond's operations in `deferred`, to start them together.

        The driver must call `submit_deferred` before it reports any other event.
        """
        if self.deferred:
            self.submit_deferred()
        self.deferred_ms = now_ms

    def submit_deferred(self) -> None:
        """Start the collected operations, as of the time at which they were collected."""
        if ops := self.deferred:
            self.deferred = []
            self.submit_all(self.deferred_ms, ops)

    def _start(self, now_ms: int, op: Op, may_be_alone: bool) -> bool:
        """Start an operation on the general path. Return whether it has reached the router."""
        operations = self.operations
        op.started_ms = now_ms
        operations.active[op] = None
        if op.kind is m.Wait:
            if not self._admission.is_excluded(now_ms, op):
                self._waits.route(now_ms, op)
            return False
        operations.in_flight += 1
        operations.queued_bytes += op.size
        self._retries.budget.asked += 1
        if op.kind is PAUSE:
            self.outage.start_check(now_ms, op)
            self._timers.add(op, max(op.deadline_ms, now_ms))
        elif op.deadline_ms <= now_ms:
            operations.end(now_ms, op, error=outcomes.late(op, now_ms))
        elif (
            operations.in_flight > self._max_in_flight
            or operations.queued_bytes > self._max_queued_bytes
        ):
            error = self._admission.limit_error(now_ms, op, self._max_queued_bytes)
            operations.end(now_ms, op, error=error)
        elif self.discovery.ring is None:
            operations.park(op)
            self.discovery.start(now_ms)
            op.note(now_ms, CLIENT, "asks for the ring first")
        else:
            # On the short path, a response must affect nothing but its operation and its node.
            alone = (
                may_be_alone
                and len(operations.active) == 1
                and not (self.discovery.via or self._others.reports)
                and self.outage.silent_ms < 0
                and self.discovery.is_fresh(now_ms)
            )
            self._router.route(now_ms, op, True, alone)
            return True
        return False

    def _check_ring_age(self, now_ms: int) -> None:
        if now_ms != self._submitted_ms:
            self._submitted_ms = now_ms
            self.discovery.refresh(now_ms, REFRESH_MS)

    def cancel(self, now_ms: int, op: Op) -> None:
        """Release what an abandoned call holds through `op`, which is not reported as completed.

        A driver cancels the call's current operation and the last one that had a ticket, finished
        or not. That can admit other calls, so it then sends and delivers as after `submit`.
        """
        self.submit_deferred()
        self.single.hand_over()
        self.operations.cancel(now_ms, op)

    def fail_all(self, now_ms: int, error: Callable[[], DynamoError]) -> None:
        """Fail every operation in flight, for example when the client is closed."""
        self.submit_deferred()
        self.single.hand_over()
        self.operations.fail_each(now_ms, list(self.operations.active), lambda op: error())
        self.operations.queues.clear()

    def take_completed(self) -> list[Op]:
        """The operations that have finished since the last call, in order."""
        done, self.operations.completed = self.operations.completed, []
        return done

    # --- frames out ---------------------------------------------------------------------------

    def outgoing(self, now_ms: int) -> list[tuple[str, list[Message]]]:
        """The frames to send, as (address, messages). Report send failures to `unsent`."""
        if self.single.is_unsent:
            return self.single.requests(now_ms)
        return self._outbox.take(now_ms, self.discovery.ring)

    @property
    def has_outgoing(self) -> bool:
        """Whether `outgoing` may have something."""
        return self.single.is_unsent or bool(self._outbox.nodes)

    def stamp(self, now_ms: int, address: str) -> tuple[int, int]:
        """Return the fields `boot` and `sent_ms` of a frame that is sent to a node now.

        The round trip that it includes is limited, so that the node never accepts a put whose id
        it may have forgotten.
        """
        node, ring = self._nodes.get(address), self.discovery.ring
        if node is None:  # it was released since `outgoing`
            return stamped_boot(0), now_ms
        added_ms_max = 0 if ring is None else ring.timeout_ms_max // 2
        return node.clock.stamp(now_ms, node.round_trip_ms, added_ms_max)

    def frame(self, now_ms: int, address: str, messages: list[Message]) -> bytes:
        """Encode one batch from `outgoing`."""
        boot, sent_ms = self.stamp(now_ms, address)
        return frames.encode_frame(self.discovery.ring_id.tag, self.id, boot, sent_ms, messages)

    def unsent(
        self, now_ms: int, address: str, messages: list[Any], why: str = "", gone: bool = False
    ) -> None:
        """Report that a frame could not be sent. `gone` means that the host name is unknown."""
        self.single.hand_over()
        if (node := self._nodes.get(address)) is not None:
            self._connections.unsent(now_ms, node, messages, why, gone)

    # --- frames in ----------------------------------------------------------------------------

    def receive(self, now_ms: int, address: str, frame: bytes) -> bool:
        """Process a frame from a node. A malformed one is counted and dropped.

        Return True if no other response of the node is expected, not even a late one.
        """
        node = self._nodes.get(address)
        if node is None:
            return False
        try:
            tag, (sender, boot, sent_ms, messages) = decode_responses(frame, self.tag)
        except Malformed as error:
            self.single.hand_over()
            self.stats["malformed"] += 1
            node.note = f"invalid response: {error}"
            return False
        if not node.name:
            node.name = sender
        if boot != node.boot:
            node.on_boot(now_ms, boot)
        node.clock.on_frame(now_ms, boot, sent_ms)
        self.handle(now_ms, address, messages, tag)
        return not (node.waiting or node.withdrawn)

    def handle(self, now_ms: int, address: str, messages: Iterable[Any], tag: bytes = b"") -> None:
        """Process a node's decoded responses. `tag` is pinned when the ring is first learned."""
        node = self._nodes.get(address)
        if node is None:
            return
        own, messages, single = self.discovery.ring_id.tag, list(messages), self.single
        if single.op is not None:
            if (tag == own or not tag) and single.accept(now_ms, node, messages):
                return
            single.hand_over()
        if messages and type(notice := messages[0]) is m.OtherRing:
            if notice.tag != own:  # otherwise it rejects a request from before a switch
                ring = RingId(notice.cluster, notice.tag)
                rejections = messages[1:] if tag == own else []
                self._responses.from_other_ring(now_ms, node, ring, rejections)
        elif tag != own and tag and own != NO_TAG:
            if rings := [message for message in messages if type(message) is m.RingIs]:
                ring = RingId(rings[-1].cluster, tag)
                self._responses.from_other_ring(now_ms, node, ring, rings)
        else:
            if self._others.reports:
                self._others.own_ring_responded(now_ms, node)
            self._responses.process(now_ms, node, messages, tag)

    # --- connections --------------------------------------------------------------------------

    def lost(self, now_ms: int, address: str) -> None:
        """Report a broken connection. Its requests are retried on other nodes immediately."""
        self.single.hand_over()
        if (node := self._nodes.get(address)) is not None:
            self._connections.lost(now_ms, node)

    def denied(self, now_ms: int, address: str) -> None:
        """Report that the node rejected this client's access key."""
        self.single.hand_over()
        if (node := self._nodes.get(address)) is not None:
            self._connections.denied(now_ms, node)

    def reachable(self, now_ms: int, address: str) -> None:
        """Report an established connection, and send the operations waiting for it."""
        self.single.hand_over()
        if (node := self._nodes.get(address)) is not None:
            self._connections.reachable(now_ms, node)

    def addresses(self) -> list[str]:
        """Every node that may be needed: the members, or the seeds while there is no ring."""
        return self.discovery.addresses()

    def key_changed(self) -> None:
        """Report that the connections now expect a different secret."""
        self._others.has_new_key = True

    def add_seeds(self, addresses: Iterable[str]) -> None:
        """Add addresses to ask for the ring when no known member responds."""
        self.discovery.add_seeds(addresses)

    def silent(self, since_ms: int) -> list[str]:
        """The addresses of nodes that have not responded to any request since `since_ms`."""
        return [a for a, node in self._nodes.items() if 0 <= node.silent_ms <= since_ms]

    def release(self, address: str) -> bool:
        """Forget a node that is no longer needed. Return False while a request waits for it."""
        self.single.hand_over()
        return self.discovery.release(address)

    # --- time ---------------------------------------------------------------------------------

    def next_due_ms(self) -> int:
        """When `tick` must run next, or `NEVER_MS`."""
        due_ms = self._timers.next_ms() if self.single.op is None else self.single.due_ms
        return due_ms if due_ms < self.discovery.due_ms else self.discovery.due_ms

    def stalled(self, now_ms: int, due_ms: int) -> None:
        """Record that the driver should have run at `due_ms`, so that timeouts name the cause."""
        if now_ms - due_ms >= STALL_MS:
            self._deadlines.stalled(now_ms, due_ms)

    def tick(self, now_ms: int) -> None:
        """Run due retries, hedged reads and timeouts."""
        self.single.hand_over()
        for op in self._timers.due(now_ms):
            self._wake(now_ms, op)
        if self.discovery.due_ms <= now_ms:
            self.discovery.due_ms = NEVER_MS
            if self.operations.parked:
                self.discovery.ask(now_ms)
        if self.operations.in_flight:
            self.discovery.refresh(now_ms, REFRESH_MS)

    def _wake(self, now_ms: int, op: Op) -> None:
        if op.kind == PAUSE:
            self.operations.end(now_ms, op, error=self.outage.result(op))
        elif op.kind is m.Wait:
            self._router.route(now_ms, op)
        elif now_ms >= op.deadline_ms:
            self._deadlines.expire(now_ms, op)
        elif op in self.operations.parked:
            self._timers.add(op, op.deadline_ms)
        elif not op.open:
            self._retries.resume(now_ms, op)
        elif op.may_degrade and probe_due_ms(op) <= now_ms < op.retry_at_ms:
            self._degradation.probe(now_ms, op)
            self._timers.add(op, op.retry_at_ms)
        elif now_ms < op.retry_at_ms:
            self._hedging.hedge(now_ms, op)
            self._timers.add(op, probe_due_ms(op))
        else:
            self._retries.on_timeout(now_ms, op)
