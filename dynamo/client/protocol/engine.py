"""The client's state machine: turns requests into frames, and frames into results, without I/O.

    submit(op) ─▶ route to a replica ─▶ outgoing() ─▶ (the driver sends) ─▶ handle() ─▶ completed
                     ▲      │ no response, rejected, connection lost
                     └──────┘ another replica, same put id, attempt + 1

An operation (`Op`) finishes with a `response` or an `error`. Each attempt (`Attempt`) has its own
request number. An unanswered attempt stays open: the first successful response wins, and later ones
are dropped. A broken connection ends its attempts immediately. Unsent attempts do not count.

Timeouts. The remaining time is divided among the remaining attempts, so the next replica is tried
early, but a distant node gets a larger share. Each request carries the full remaining time, less a
margin for the coordinator's timeout report to arrive. A read is hedged after 8 times the node's
usual latency. To avoid adding to an overload, only one read in sixteen is hedged, and only one
request in ten is retried after load shedding or while the node is serving other requests. Batches
wait instead (see `batch`).

Routing. An operation goes to the first healthy replica in its key's preference list, then to the
other replicas, then to any node. If a node is first in all of its lists, reads are spread over
all replicas instead (but see `recent_writes`). Quorum reads go to several replicas at once (see
`direct_reads`). A node that has left the ring gets no new requests, and is forgotten when no
response from it is outstanding (`release`). Nodes of another ring are avoided. If they have
replaced the whole ring, all operations fail and the engine starts again with theirs (see
`other_rings`). The ring is that of one site (see `site_refusals`).

An operation that is alone takes a shorter path with the same result (see `single_call`).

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

from msgspec.structs import replace

from dynamo.client.errors import ConfigurationError, DynamoError
from dynamo.client.protocol import outcomes
from dynamo.client.protocol.budget import HEDGE_LATENCIES, HEDGE_MS_MIN, HEDGES, RETRIES, Budget
from dynamo.client.protocol.degrading import Degradation
from dynamo.client.protocol.direct_reads import DirectReads
from dynamo.client.protocol.discovery import REFRESH_MS, RingDiscovery
from dynamo.client.protocol.metrics import RESPONSE_BITS, ClientMetrics
from dynamo.client.protocol.op import CLIENT, PAUSE, RESPONSES, NodeState, Op
from dynamo.client.protocol.other_rings import OtherRings
from dynamo.client.protocol.outage import Outage
from dynamo.client.protocol.outbox import Outbox
from dynamo.client.protocol.queues import Queues
from dynamo.client.protocol.recent_writes import RecentWrites
from dynamo.client.protocol.ring_identity import RingId
from dynamo.client.protocol.routing import RequestRouter
from dynamo.client.protocol.single_call import SingleCall
from dynamo.client.protocol.site_refusals import SiteRefusals
from dynamo.client.protocol.waits import Waits
from dynamo.client.protocol.wheel import NEVER_MS, TimerQueue
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_TAG
from dynamo.core.base.messages import NUMBERS, Malformed, Message
from dynamo.core.cluster.ring import partition_of

BACKOFF_MS_MIN, BACKOFF_MS_MAX = 10, 200
STALL_MS = 50  # a driver that runs this late was blocked


class Engine(RequestRouter):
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
    ) -> None:
        super().__init__()
        self.id = f"c{rng.getrandbits(64):016x}"
        self.ring_id = RingId("", NO_TAG)
        self.switches = 0  # how often it has switched to a recreated ring
        self.completed: list[Op] = []
        self.metrics = metrics or ClientMetrics()
        self.stats = self.metrics.events
        self._latencies = self.metrics.latencies
        self._rng = rng
        self._via = via
        self._max_in_flight = max_in_flight
        self._max_queued_bytes = max_queued_bytes
        self._outbox = Outbox(m.SITE_OF + ("" if ":" in via else via) if via else site)
        self._discovery = RingDiscovery(seeds, via, self._outbox)
        self._refusals = SiteRefusals(site, self._discovery)
        self._nodes = self._discovery.nodes
        self.outage = Outage(self._discovery)
        self._others = OtherRings([seed.address for seed in self._discovery.seeds], switch_ring)
        self._ops: dict[Op, None] = {}
        self._parked: dict[Op, None] = {}  # until the ring is known, or confirmed
        self._put_ids = rng.getrandbits(64) << 64
        self._hedges = Budget(*HEDGES)
        self._direct = DirectReads(self)
        self.single = SingleCall(self, self._outbox, self._direct, self._hedges)
        self._degradation = Degradation(self, self._discovery, via)
        self._retries = Budget(*RETRIES)
        self._wheel = TimerQueue()
        self._waits = Waits(self, self._discovery, self._wheel, self._ops, via)
        self._stalled_until_ms = 0
        self._submitted_ms = -1  # the ring's age is checked once per millisecond
        self._queues = Queues()
        self._written = RecentWrites()
        self._admitted: list[Op] = []  # released from their key's queue, and being sent

    @property
    def tag(self) -> bytes:
        """The cluster tag of this client's ring, or `NO_TAG` until it is known."""
        return self.ring_id.tag

    # --- requests in --------------------------------------------------------------------------

    def submit(self, now_ms: int, op: Op) -> None:
        """Start an operation. It may already be in `completed` when this returns."""
        if self.single.op is not None:
            self.single.hand_over()
        op.started_ms = now_ms
        self._ops[op] = None
        if op.kind is m.Wait:
            if not self._is_excluded(now_ms, op):
                self._waits.route(now_ms, op)
            return
        self.in_flight += 1
        self.queued_bytes += op.size
        self._retries.asked += 1
        if op.kind == PAUSE:
            self.outage.start_check(now_ms, op)
            self._wheel.add(op, max(op.deadline_ms, now_ms))
        elif op.deadline_ms <= now_ms:
            self.end(now_ms, op, error=outcomes.late(op, now_ms))
        elif self.in_flight > self._max_in_flight or self.queued_bytes > self._max_queued_bytes:
            self.end(now_ms, op, error=self._limit_error(now_ms, op))
        else:
            if op.kind is m.Put and not op.put_id:
                self._put_ids += 1
                op.put_id = self._put_ids.to_bytes(16, "big")
            if self.ring is None:
                self._parked[op] = None
                self._wheel.add(op, op.deadline_ms)
                self._discovery.start(now_ms)
                op.note(now_ms, CLIENT, "asks for the ring first")
            else:
                self.route(now_ms, op, True, len(self._ops) == 1 and self._is_settled(now_ms))
                if now_ms != self._submitted_ms and self.single.op is None:
                    self._submitted_ms = now_ms
                    self._discovery.refresh(now_ms, REFRESH_MS)

    def _is_settled(self, now_ms: int) -> bool:
        """Whether a response would affect nothing but its operation and its node."""
        if self._via or self._others.reports or self.outage.silent_ms >= 0:
            return False
        return self._discovery.is_fresh(now_ms)

    def _limit_error(self, now_ms: int, op: Op) -> DynamoError:
        """The error for exceeding the client's limits. It is retryable only if waiting helps."""
        if self.ring is not None and (error := outcomes.impossible(op, self.ring, now_ms)):
            return error
        if op.size > self._max_queued_bytes:
            return outcomes.oversized(op, now_ms, self._max_queued_bytes)
        return outcomes.overloaded(op, now_ms, self.in_flight - 1, self.queued_bytes - op.size)

    def cancel(self, now_ms: int, op: Op) -> None:
        """Drop an abandoned operation without reporting it as completed."""
        self.single.hand_over()
        if not op.done:
            self.end(now_ms, op)
            self.completed.remove(op)

    def fail_all(self, now_ms: int, error: Callable[[], DynamoError]) -> None:
        """Fail every operation in flight, for example when the client is closed."""
        self.single.hand_over()
        self._fail_each(now_ms, list(self._ops), lambda op: error())

    def _fail_each(self, now_ms: int, ops: list[Op], error: Callable[[Op], DynamoError]) -> None:
        for op in ops:
            if not op.done:  # ending one operation can end the next in its key's queue
                failure = error(op)
                failure.maybe_applied = op.maybe_applied
                self.end(now_ms, op, error=failure)

    def take_completed(self) -> list[Op]:
        """The operations that have finished since the last call, in order."""
        done, self.completed = self.completed, []
        return done

    # --- frames out ---------------------------------------------------------------------------

    def outgoing(self, now_ms: int) -> list[tuple[str, list[Message]]]:
        """The frames to send, as (address, messages). Report send failures to `unsent`."""
        if self.single.is_unsent:
            return self.single.requests(now_ms)
        return self._outbox.take(now_ms, self.ring)

    @property
    def has_outgoing(self) -> bool:
        """Whether `outgoing` may have something."""
        return self.single.is_unsent or bool(self._outbox.nodes)

    def frame(self, now_ms: int, messages: list[Message]) -> bytes:
        """Encode one batch from `outgoing`."""
        return frames.encode_frame(self.ring_id.tag, self.id, 0, now_ms, messages)

    def frames(self, now_ms: int, address: str, messages: list[Any]) -> list[bytes]:
        """Like `frame`, but a probe has no tag if it is alone or its node is avoided.

        Nodes up to 0.4.0 respond to nothing else if they belong to another ring.
        """
        node = self._nodes.get(address)
        is_probe = len(messages) == 1 and type(messages[0]) is m.Ring
        if node is None or not (node.avoided or is_probe):
            return [self.frame(now_ms, messages)]
        probes = [message for message in messages if message.req == node.probe_req]
        others = [message for message in messages if message.req != node.probe_req]
        parts = (self.tag, others), (NO_TAG, probes)
        return [frames.encode_frame(tag, self.id, 0, now_ms, part) for tag, part in parts if part]

    def unsent(
        self, now_ms: int, address: str, messages: list[Any], why: str = "", gone: bool = False
    ) -> None:
        """Report that a frame could not be sent. `gone` means that the host name is unknown."""
        self.single.hand_over()
        if (node := self._nodes.get(address)) is None:
            return
        first = node.refused(now_ms, why, gone)
        if not first and not node.avoided:
            node.failed(now_ms)
            self._discovery.refresh(now_ms)
        for message in messages:
            item = node.waiting.pop(message.req, None)
            if item is None:
                continue
            op = item.op
            if op is None:
                self._discovery.unanswered(now_ms, node)
                continue
            op.open.remove(item)
            op.asked.remove(node)
            op.sent -= 1
            op.note(now_ms, node.shown, "cannot be reached")
            if op.open:
                continue  # another attempt is in flight
            if first:
                self._wait_for_node(now_ms, op, node)
            else:
                self.route(now_ms, op)
        if gone and self._parked and all(seed.unknown for seed in self._discovery.seeds):
            for op in [op for op in self._parked if not op.waits_for_dns]:
                self._expire(now_ms, op)

    # --- frames in ----------------------------------------------------------------------------

    def receive(self, now_ms: int, address: str, frame: bytes) -> None:
        """Process a frame from a node. A malformed one is counted and dropped."""
        node = self._nodes.get(address)
        if node is None:
            return
        try:
            tag, sender, messages = self._decode(frame)
        except Malformed as error:
            self.single.hand_over()
            self.stats["malformed"] += 1
            node.note = f"invalid response: {error}"
            return
        if not node.name:
            node.name = sender
        self.handle(now_ms, address, messages, tag)

    def _decode(self, frame: bytes) -> tuple[bytes, str, list[Any]]:
        """Return a frame's tag, sender and messages. Another ring may only say which it is."""
        tag = self.ring_id.tag
        try:
            sender, _, _, messages = frames.decode_frame(frame, tag, m.TO_CLIENT)
        except Malformed as error:
            if error.reason != "cluster":
                raise
            sender, _, _, messages = frames.decode_frame(frame, b"", m.TO_CLIENT)
            if tag != NO_TAG and not any(type(x) in (m.RingIs, m.OtherRing) for x in messages):
                raise
            tag = frames.frame_tag(frame)
        return tag, sender, messages

    def handle(self, now_ms: int, address: str, messages: Iterable[Any], tag: bytes = b"") -> None:
        """Process a node's decoded responses. `tag` is pinned when the ring is first learned."""
        node = self._nodes.get(address)
        if node is None:
            return
        own, messages, single = self.ring_id.tag, list(messages), self.single
        if single.op is not None:
            if (tag == own or not tag) and single.accept(now_ms, node, messages):
                return
            single.hand_over()
        if messages and type(notice := messages[0]) is m.OtherRing:
            if notice.tag != own:  # otherwise it rejects a request from before a switch
                ring = RingId(notice.cluster, notice.tag)
                self._from_other_ring(now_ms, node, ring, messages[1:] if tag == own else [])
        elif tag != own and tag and own != NO_TAG:
            if rings := [message for message in messages if type(message) is m.RingIs]:
                self._from_other_ring(now_ms, node, RingId(rings[-1].cluster, tag), rings)
        else:
            if self._others.reports:
                self._others.own_ring_responded(now_ms, node)
            self._responses(now_ms, node, messages, tag)

    def _responses(self, now_ms: int, node: NodeState, messages: list[Any], tag: bytes) -> None:
        node.on_response(now_ms)
        self.outage.end()
        for message in messages:
            item = node.waiting.pop(message.req, None)
            if item is None:
                self.stats["late"] += 1  # CL3
                continue
            op = item.op
            is_typical = op is not None and op.kind is not m.Wait and not op.sites
            node.record_latency(now_ms - item.sent_ms, is_typical)
            if op is None:
                self._discovery.confirmed_ms = max(self._discovery.confirmed_ms, item.sent_ms)
                self._learn(now_ms, node, message, tag)
                continue
            op.open.remove(item)
            if op.kind is m.Wait:
                self._waits.on_response(now_ms, op, message)
                continue
            if type(message) is m.Failed:
                if message.code == m.OVERLOADED:
                    self._written.suspend(now_ms)
                    if item.flags:
                        self._direct.rejected()
                self._refused(now_ms, op, node, message)
            elif isinstance(message, RESPONSES[op.kind]):
                if item.flags:
                    self._direct.on_response(now_ms, item, message)  # type: ignore[arg-type]
                else:
                    op.coordinator = node.name
                    self.end(now_ms, op, response=message)
                    if op.kind is m.Ring and self._is_newer(op):
                        self._learn(now_ms, node, message, tag)  # a scan will ask its nodes next
            else:
                self.stats["malformed"] += 1
                op.uncertain = op.uncertain or op.kind is m.Put
                self._retry(now_ms, op, 0)

    def _is_newer(self, op: Op) -> bool:
        """Whether a finished RING operation has returned a later version of the client's ring."""
        ring = self.ring
        return ring is not None and not op.params.site and op.response.version > ring.version

    def _refused(self, now_ms: int, op: Op, node: NodeState, failed: m.Failed) -> None:
        op.note(now_ms, node.name, f"refuses: {failed.text}")
        lacks_site = op.kind is m.Ring and failed.code == m.INVALID
        if (lacks_site or outcomes.lacks_groups(op, failed)) and self._has_alternative(op, node):
            op.tries += 1  # the node may be outdated or locked out, which only the others know
            self._discovery.refresh(now_ms)
            if not op.open:
                self.route(now_ms, op, direct=False)
            return
        if outcomes.is_more_informative(failed, op.failure):
            op.failure = (node, failed)
        if failed.maybe_applied:
            op.uncertain = True
        if op.may_degrade and self._degradation.on_failed(now_ms, op, node, failed):
            return
        if failed.code == m.BAD_CONTEXT and _is_overwrite(op):
            op.context, op.failure = b"", None  # from before a switch; it only saves a round trip
            op.asked.remove(node)
            self.route(now_ms, op)
            return
        if failed.code not in outcomes.RETRIED or (op.is_optional and failed.code == m.UNAVAILABLE):
            self.end(now_ms, op, error=outcomes.refused(op, node, failed, now_ms))
            return
        if failed.code in outcomes.ELSEWHERE:
            op.asked.remove(node)  # not counted as an attempt: common while a ring starts
            if failed.code == m.NOT_A_MEMBER:
                node.outside(now_ms)
                self._discovery.refresh(now_ms)
            else:
                node.failed(now_ms)
        elif failed.code == m.OVERLOADED and op.batch_entry is not None:
            op.asked.remove(node)  # a batch keeps retrying, and shrinks its window
        elif failed.code == m.OVERLOADED and op.kind is m.Put and op.flags & m.EDIT:
            op.asked.remove(node)  # any other replica would only forward it here
        self._retry(now_ms, op, failed.retry_after_ms)

    def _has_alternative(self, op: Op, node: NodeState) -> bool:
        """Whether a replica may be left that the operation can use instead of this node."""
        ring = self.ring
        is_free = not (op.pin or self._via) and op.asked.count(node) == 1
        return is_free and ring is not None and len(op.asked) <= ring.n

    def _retry(self, now_ms: int, op: Op, at_least_ms: int) -> None:
        """Retry on another node after a backoff, unless an attempt is open or none is left."""
        if op.open:
            return
        step = min(BACKOFF_MS_MIN << min(max(op.sent - 1, 0), 8), BACKOFF_MS_MAX)
        due_ms = now_ms + max(at_least_ms, int(step * self._rng.uniform(0.5, 1.0)), 1)
        over = len(op.asked) >= op.tries or due_ms >= op.deadline_ms
        if over or (at_least_ms and op.batch_entry is None and self._skips_retry()):
            self._expire(now_ms, op)
        else:
            self._wheel.add(op, due_ms)

    def _skips_retry(self) -> bool:
        """Whether to skip a retry because the retry budget is exhausted."""
        self.stats["retries_spared"] += (spared := not self._retries.spend())
        return spared

    # --- other rings --------------------------------------------------------------------------

    def _from_other_ring(
        self, now_ms: int, node: NodeState, ring: RingId, responses: list[Any]
    ) -> None:
        """Avoid a node of another ring, and switch rings or fail if the client's own is gone."""
        others = self._others
        others.report(now_ms, node, ring)
        node.outside(now_ms)
        self._responses(now_ms, node, [x for x in responses if type(x) is m.Failed], b"")
        everyone = self._discovery.seeds_and_members()
        is_due = others.start_round(now_ms)
        is_gone = others.is_gone(now_ms, [each.address for each in everyone])
        obstacle = others.obstacle(now_ms, self.ring_id.name)
        rings = others.rings(now_ms)
        if is_gone and not obstacle:
            self._switch(now_ms, rings[others.seeds[0]])
            return
        if is_due:
            for each in everyone:
                self._discovery.probe(now_ms, each)
        if is_gone:
            # A later request may still be rejected, which would show that it had no effect.
            req = max((response.req for response in responses), default=0)
            ops = [op for op in self._ops if all(x.node is node and x.req < req for x in op.open)]
            self._fail_each(
                now_ms, ops, lambda op: outcomes.wrong_ring(op, now_ms, rings, obstacle)
            )

    def _switch(self, now_ms: int, ring: RingId) -> None:
        self._fail_each(now_ms, list(self._ops), lambda op: outcomes.switched(op, now_ms, ring))
        self.ring, self.ring_id = None, ring
        self.switches += 1
        self._others = OtherRings(self._others.seeds, switches=True)
        self._discovery.reset()
        self._discovery.start(now_ms)

    def _is_excluded(self, now_ms: int, op: Op) -> bool:
        """Fail an operation that is bound to another ring, and return whether it was."""
        if op.binding is None or (error := op.binding.error(self.ring_id)) is None:
            return False
        self.end(now_ms, op, error=error)
        return True

    # --- connections --------------------------------------------------------------------------

    def lost(self, now_ms: int, address: str) -> None:
        """Report a broken connection. Its requests are retried on other nodes immediately."""
        self.single.hand_over()
        node = self._nodes.get(address)
        if node is None:
            return
        node.note = "its connection broke"
        if not node.avoided:
            node.failed(now_ms)
        for item in [item for item in node.waiting.values() if item.sent]:
            node.waiting.pop(item.req, None)
            op = item.op
            if op is None:
                self._discovery.unanswered(now_ms, node)
                continue
            if op.done:
                continue  # finished by the loss of an earlier attempt
            self.stats["lost"] += 1
            op.uncertain = op.uncertain or op.kind is m.Put
            op.open.remove(item)
            op.note(now_ms, node.shown, "loses its connection")
            if op.open:
                continue
            if len(op.asked) >= op.tries:
                self._expire(now_ms, op)
            else:
                self.route(now_ms, op)
        self._discovery.refresh(now_ms)

    def denied(self, now_ms: int, address: str) -> None:
        """Report that the node rejected this client's access key."""
        self.single.hand_over()
        if (node := self._nodes.get(address)) is not None:
            node.failed(now_ms)
            node.denied = True
            self.outage.end()

    def reachable(self, now_ms: int, address: str) -> None:
        """Report an established connection, and send the operations waiting for it."""
        self.single.hand_over()
        if (node := self._nodes.get(address)) is None:
            return
        self.outage.end()
        if not node.connected():
            self._discovery.probe(now_ms, node)
        for op in list(node.blocked_ops):
            self.route(now_ms, op)
        ring = self.ring
        seeking = self._parked if ring is None else self.in_flight and node not in ring.nodes
        if seeking and not node.waiting:
            self._discovery.ask(now_ms, node)

    def addresses(self) -> list[str]:
        """Every node that may be needed: the members, or the seeds while there is no ring."""
        return self._discovery.addresses()

    def add_seeds(self, addresses: Iterable[str]) -> None:
        """Add addresses to ask for the ring when no known member responds."""
        self._discovery.add_seeds(addresses)

    def silent(self, since_ms: int) -> list[str]:
        """The addresses of nodes that have not responded to any request since `since_ms`."""
        return [a for a, node in self._nodes.items() if 0 <= node.silent_ms <= since_ms]

    def release(self, address: str) -> bool:
        """Forget a node that is no longer needed. Return False while a request waits for it."""
        self.single.hand_over()
        node = self._nodes.get(address)
        if node is None:
            return True
        if node.blocked_ops or any(item.op is not None for item in node.waiting.values()):
            return False
        self._discovery.forget(node)
        return True

    # --- time ---------------------------------------------------------------------------------

    def next_due_ms(self) -> int:
        """When `tick` must run next, or `NEVER_MS`."""
        due_ms = self._wheel.next_ms() if self.single.op is None else self.single.due_ms
        return due_ms if due_ms < self._discovery.due_ms else self._discovery.due_ms

    def stalled(self, now_ms: int, due_ms: int) -> None:
        """Record that the driver should have run at `due_ms`, so that timeouts name the cause."""
        since_ms = max(due_ms, self._stalled_until_ms)
        if now_ms - since_ms >= STALL_MS:
            self._stalled_until_ms = now_ms
            for op in self._ops:
                op.stalled_ms += now_ms - max(since_ms, op.started_ms)

    def tick(self, now_ms: int) -> None:
        """Run due retries, hedged reads and timeouts."""
        self.single.hand_over()
        for op in self._wheel.due(now_ms):
            self._wake(now_ms, op)
        if self._discovery.due_ms <= now_ms:
            self._discovery.due_ms = NEVER_MS
            if self._parked:
                self._discovery.ask(now_ms)
        if self.in_flight:
            self._discovery.refresh(now_ms, REFRESH_MS)

    def _wake(self, now_ms: int, op: Op) -> None:
        if op.kind == PAUSE:
            self.end(now_ms, op, error=self.outage.result(op))
        elif op.kind is m.Wait:
            self.route(now_ms, op)
        elif now_ms >= op.deadline_ms:
            self._expire(now_ms, op)
        elif op in self._parked:
            self._wheel.add(op, op.deadline_ms)
        elif not op.open:
            self.route(now_ms, op)
        elif op.may_degrade and self._degradation.probe_ms(op) <= now_ms < op.retry_at_ms:
            self._degradation.probe(now_ms, op)
            self._wheel.add(op, op.retry_at_ms)
        elif now_ms < op.retry_at_ms:
            self._hedge(now_ms, op)
            self._wheel.add(op, self._degradation.probe_ms(op))
        else:
            self._attempt_timed_out(now_ms, op)

    def _hedge(self, now_ms: int, op: Op) -> None:
        """Ask one more node for a slow read, if the budget allows and there is another."""
        if op.sites:  # find out whether the node is down or waiting for another site
            self._discovery.probe(now_ms, op.open[-1].node)
            return
        if not self._hedges.allows() or op.pin or self._via:
            return  # only the pinned node may be asked, and it may have left the ring
        node = self._pick(now_ms, op)
        if node not in op.asked and node.blocked_ms <= now_ms:
            self._hedges.spend()
            self.stats["hedges"] += 1
            op.note(now_ms, op.open[0].node.shown, "takes longer than usual")
            self.add_attempt(now_ms, op, node)

    def _attempt_timed_out(self, now_ms: int, op: Op) -> None:
        """Handle a timed-out attempt: avoid the node, and retry if attempts remain."""
        alive = all(item.node.responded_ms > item.sent_ms for item in op.open)
        for item in op.open:
            op.note(now_ms, item.node.shown, "is silent")
            if item.sent and item.node.responded_ms <= item.sent_ms and not item.node.avoided:
                item.node.silent(now_ms)
                self._discovery.refresh(now_ms)
        if op.may_degrade and self._degradation.on_timeout(now_ms, op):
            return
        is_waiting = op.sites and op.open[-1].node.responded_ms > op.open[-1].sent_ms
        if len(op.asked) < op.tries and not (is_waiting or (alive and self._skips_retry())):
            self.route(now_ms, op)
        else:
            self._wheel.add(op, op.deadline_ms)

    def _expire(self, now_ms: int, op: Op) -> None:
        nodes = self._discovery.seeds if self.ring is None else self.ring.nodes
        if op.pin or self._via:
            nodes = [node for node in self._nodes.values() if node.note != "not tried"]
        why = outcomes.expired(
            op, now_ms, self.ring, nodes, self._discovery.responsive_seed(op.started_ms)
        )
        if self.ring is None and self._refusals.has_refused(op.started_ms):
            why = self._refusals.error(op)
        outcomes.name_sites(op, self.ring, why)
        error = self._others.adapt_error(now_ms, op, why, self.ring_id.name, self._via)
        self.outage.expired(now_ms, op, error)
        self.end(now_ms, op, error=error)

    def end(
        self, now_ms: int, op: Op, response: Message | None = None, error: DynamoError | None = None
    ) -> None:
        assert not op.done  # CL1
        if op.kind is m.Put:
            if op.open:
                op.uncertain = op.maybe_applied
            # Following a rejected put would send even more requests to an overloaded primary.
            if response is not None or op.uncertain:
                self._written.add(op.key, now_ms)
        if op.binding is not None and response is not None:
            op.binding.bind(self.ring_id)
        op.done = True
        op.response = response
        op.error = error
        op.ended_ms = now_ms
        del self._ops[op]
        if self._parked:
            self._parked.pop(op, None)
        if op.blocked_on is not None:
            op.stop_waiting()
        if op.open:
            for item in op.open:
                item.node.waiting.pop(item.req, None)
            op.open.clear()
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
            self._latencies[now_ms - op.started_ms << RESPONSE_BITS | NUMBERS[type(response)]] += 1
        elif error is not None:
            self.metrics.failed(op, error)

    def _leave_queue(self, now_ms: int, op: Op) -> None:
        """Finish the puts that an operation has overwritten, and send the next one of its key."""
        for other in self._queues.overwritten_by(op):
            other.coordinator = op.coordinator
            self.end(now_ms, other, response=replace(op.response, own=b"", overwritten=1))
        if (following := self._queues.ended(op)) is not None:
            self._admitted.append(following)
            if len(self._admitted) == 1:  # otherwise an outer call is already in this loop
                while self._admitted:
                    self.route(now_ms, self._admitted[0])
                    self._admitted.pop(0)

    # --- routing ------------------------------------------------------------------------------

    def route(self, now_ms: int, op: Op, direct: bool = True, alone: bool = False) -> None:
        if op.blocked_on is not None:
            op.stop_waiting()
        if op.kind is m.Wait:
            self._waits.route(now_ms, op)
            return
        if op.partition < 0 and not self._admit(now_ms, op):
            return
        if op.ticket is not None and not self._queues.admits(op):
            self._wheel.add(op, op.started_ms + (op.deadline_ms - op.started_ms) // 2)
            op.note(now_ms, CLIENT, "waits for its other calls on the key")
            return
        if op.may_degrade and not self._degradation.prepare(now_ms, op):
            self._wheel.add(op, now_ms + 1)
            return
        if alone and self.ring is not None and self.single.begin(now_ms, op, self.ring):
            return
        try:
            node = self._pick(now_ms, op)
        except ConfigurationError as error:
            self.end(now_ms, op, error=error)
            return
        if node.blocked_ms > now_ms:
            self._wait_for_node(now_ms, op, node)
            return
        if op.sent:
            self.stats["retries"] += 1
        direct = direct and op.kind is m.Get and not (op.sent or self._via)
        if not (direct and self._direct.ask(now_ms, op)):
            self.add_attempt(now_ms, op, node)
        self.start_timer(now_ms, op, node)

    def start_timer(self, now_ms: int, op: Op, node: NodeState) -> None:
        asked = len(op.asked)
        due_ms = op.deadline_ms
        if asked < op.tries:
            due_ms = now_ms + node.attempt_timeout_ms(
                due_ms - now_ms, op.tries - asked + 1, bool(self._via)
            )
        op.retry_at_ms = due_ms
        if op.may_degrade:
            due_ms = max(self._degradation.probe_ms(op), now_ms + 1)
        if op.sites:
            due_ms = (now_ms + due_ms + 1) // 2
        elif op.kind is m.Get and (asked == 1 or op.open[-1].flags):
            self._hedges.asked += 1
            slow_ms = now_ms + max(HEDGE_MS_MIN, int(HEDGE_LATENCIES * node.latency_ms))
            if slow_ms < due_ms:
                due_ms = slow_ms
        self._wheel.add(op, due_ms)

    def add_attempt(self, now_ms: int, op: Op, node: NodeState, flags: int = 0) -> None:
        op.pinned_address = node.address
        op.asked_ms = now_ms
        op.open.append(self._outbox.add(op, node, flags))
        op.asked.append(node)
        if op.notes is not None:
            op.note(now_ms, CLIENT, f"asks {node.shown}")

    def _admit(self, now_ms: int, op: Op) -> bool:
        """Check the operation against the ring's limits and find its partition."""
        ring = self.ring
        assert ring is not None, "operations wait until the ring is known"
        if op.binding is not None and self._is_excluded(now_ms, op):
            return False
        if not op.key:
            op.partition = 0
            return True
        w, pw = op.levels  # or r and pr
        # Both sizes are overestimates. `impossible` makes the exact check.
        big = op.size > ring.value_bytes_max or len(op.key) > ring.key_bytes_max
        is_unsupported = w > ring.n or pw > ring.n or (op.sites and not ring.sites)
        if (big or is_unsupported) and (error := outcomes.impossible(op, ring, now_ms)):
            if is_unsupported and self._discovery.confirmed_ms < op.started_ms:
                self._parked[op] = None  # N may have been raised, or the nodes upgraded
                self._wheel.add(op, op.deadline_ms)
                self._discovery.confirm(now_ms, op.started_ms)
            else:
                self.end(now_ms, op, error=error)
            return False
        op.partition = partition_of(op.key, ring.partitions)
        if op.kind is m.Put:
            # Nodes remember put ids for twice the longest deadline: no retry may come later.
            if op.deadline_ms > op.started_ms + ring.timeout_ms_max:
                op.deadline_ms = op.started_ms + ring.timeout_ms_max
        elif op.ticket is None:  # `modify` reads from the node that will check its write
            op.spread = not self._written.has(op.key, now_ms)
        return True

    def _pick(self, now_ms: int, op: Op) -> NodeState:
        ring = self.ring
        assert ring is not None, "operations wait until the ring is known"
        if self._via or (op.pin and not (op.relayable and ring.is_remote(op.pin))):
            name = (self._via or op.pin) if op.relayable else (op.pin or self._via)
            return ring.pinned(name, self._nodes)
        if op.at_most_once and (op.open or op.maybe_applied):
            return ring.pinned(op.pinned_address, self._nodes)
        for node in (ring.readers if op.spread else ring.owners)[op.partition]:
            if not node.avoided:
                if not op.asked or node not in op.asked:
                    return node
            elif node.probe_ms <= now_ms:
                self._discovery.probe(now_ms, node)
        return ring.last_resort(op.partition, op.asked)

    def _wait_for_node(self, now_ms: int, op: Op, node: NodeState) -> None:
        op.stop_waiting()  # otherwise the first node could send it after it has finished
        op.blocked_on = node
        node.blocked_ops[op] = None
        self._discovery.refresh(now_ms, REFRESH_MS)
        self._wheel.add(op, max(node.blocked_ms, now_ms + 1))

    def _learn(self, now_ms: int, node: NodeState, message: Message, tag: bytes) -> None:
        """Process a RING response. The first one releases the parked operations."""
        # Compacted here, because such a response comes about once a second.
        self._latencies = self.metrics.compact()
        if self._refusals.record(now_ms, node, message):
            if self._refusals.is_final(now_ms, node):
                self._leave_site(now_ms)
            return
        try:
            is_changed = self._discovery.learn(now_ms, node, message)
        except Malformed:
            self.stats["malformed"] += 1
            return
        if isinstance(message, m.RingIs):
            for down in self._discovery.avoid(now_ms, message.down):
                self._shorten_attempts(now_ms, down)
        if not is_changed and not (self._parked and self.ring):
            return
        if self.ring is None and isinstance(message, m.RingIs):
            self.ring_id = RingId(message.cluster, tag or self.tag)
        self.ring = self._discovery.ring
        parked, self._parked = self._parked, {}
        for op in parked:
            self.route(now_ms, op)
        for node in self._discovery.non_members():
            for op in list(node.blocked_ops):
                self.route(now_ms, op)  # do not wait for a node that has left
            self.release(node.address)

    def _leave_site(self, now_ms: int) -> None:
        """Fail the operations, and forget the ring so that the next one asks for it again."""
        self._fail_each(
            now_ms, list(self._ops if self.ring else self._parked), self._refusals.error
        )
        self._discovery.add_seeds(self.addresses())
        self._discovery.reset()
        self._refusals.clear()
        self.ring = None

    def _shorten_attempts(self, now_ms: int, node: NodeState) -> None:
        """Time out the attempts on a node that is reported down, unless it responds shortly."""
        due_ms = now_ms + HEDGE_MS_MIN
        for item in node.waiting.values():
            op = item.op
            if op is not None and not op.pin and op.kind is not m.Wait and due_ms < op.retry_at_ms:
                op.retry_at_ms = due_ms
                self._wheel.add(op, due_ms)


def _is_overwrite(op: Op) -> bool:
    """Whether this is a put that has a context although its caller has not read the key."""
    return op.mode == m.AUTO and bool(op.context) and not op.flags & m.IF_SAME
