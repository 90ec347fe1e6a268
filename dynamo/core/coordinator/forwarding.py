"""Forwards requests for keys that this node does not replicate, and some puts to the primary.

The replica returns a final response and never forwards again, which could apply a put twice
(riak_kv#1046). If it does not respond, the next replica gets the put as a retry and checks its id
first. If no replica responds, this node coordinates as a fallback. A replica with a full disk is
skipped too, but only another replica may store the put in its place.

While a large value is in transit, the coordinator sends IN_PROGRESS. This node then keeps waiting,
and passes it on so that the client does too.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.frames import pack, unpack
from dynamo.core.base.large_messages import LARGE_BYTES, STALL_TIMEOUTS
from dynamo.core.base.messages import (
    NOT_A_MEMBER,
    NOT_READY,
    TIMED_OUT,
    TO_CLIENT,
    UPDATE,
    Malformed,
)
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.failure_detector import UP
from dynamo.core.cluster.ring import Ownership
from dynamo.core.coordinator.epoch_check import REFUSALS_MAX
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Client, Operation, Operations, Rejected
from dynamo.core.coordinator.routing import Routing
from dynamo.core.quorum.levels import is_degradable, resolve_level

# The requests that can be forwarded. A replica never forwards.
FORWARDED: m.Kinds = frozenset((m.Put, m.Get))


def needs_one_coordinator(request: m.Put) -> bool:
    """Whether a put's outcome depends on the key's other puts having the same coordinator."""
    if request.flags & (UPDATE | m.EDIT) == UPDATE:
        return False
    return request.mode == m.AUTO or request.flags & (m.EDIT | m.WITH_EDITS) != 0


def _is_about_the_replica(response: m.Failed) -> bool:
    """Whether a replica has done nothing, for a reason that need not apply to the next one."""
    is_full = response.code == m.DISK_FULL and not response.maybe_applied
    return is_full or response.code in (NOT_READY, NOT_A_MEMBER, m.BAD_STAMP)


class ForwardOperation(Operation):
    """A request that this node has forwarded to a replica."""

    __slots__ = (
        "_at_most_once",
        "_config",
        "_detector",
        "_earlier_only",
        "_fallback",
        "_me",
        "_operations",
        "_replies",
        "_report_progress",
        "_request",
        "_responded",
        "_routing",
        "_stats",
        "_table",
        "_tried",
        "_turn",
        "_untried",
        "_wait_until_ms",
        "disk_full",
        "is_put",
        "maybe_applied",
    )

    def __init__(
        self,
        forwarding: Forwarding,
        client: Client,
        request: m.Put | m.Get,
        *,
        storage_key: bytes,
        deadline_ms: int,
        ownership: Ownership,
        fallback: Callable[[int], None],
    ) -> None:
        super().__init__(client, request.req, request.key, storage_key, ownership, deadline_ms)
        if isinstance(request, m.Put):
            self.size, self.reader = len(request.value), None
        routing = self._routing = forwarding.routing
        self._config = forwarding.config
        self._detector = routing.detector
        self._operations = forwarding.operations
        self._replies = forwarding.replies
        self._report_progress = forwarding.report_progress
        self._turn = forwarding.turn
        self._stats = forwarding.stats
        self._me = routing.me
        self._table = routing.table
        self._request = request
        self._tried = 0
        self._responded: dict[str, None] = {}  # nodes that responded to this request number
        self._wait_until_ms = 0  # wait for the latest replica until then, whatever timer fires
        self._fallback = fallback
        self.is_put = isinstance(request, m.Put)
        self.maybe_applied = False  # a replica that failed or timed out may have stored the put
        self.disk_full: m.Failed | None = None  # the last rejection for lack of disk space
        # Only one replica may receive an update (T4).
        self._at_most_once = self.is_put and request.flags & (UPDATE | m.EDIT) == UPDATE
        # A replica forwards only to those that clients prefer (see `coordinator_choice`).
        is_replica = self._me in self._table.local(self.partition).readers
        self._earlier_only = is_replica or request.flags & m.EDIT != 0
        self._target_replicas()

    def _target_replicas(self) -> None:
        # Replicas that serve reads come first. A put can also go to one that only receives writes.
        local = self._table.local(self.partition)
        self.owners = local.readers
        if self.is_put and self.ownership.next:
            # Not to another site, whose quorum would omit the replicas of this retiring one.
            writers = self._table.sites.part(local.writers, local.site)
            self.owners += tuple(name for name in writers if name not in self.owners)
        if self._earlier_only:
            self.owners = self._routing.preferred_to_self(local.readers)
        # Only one suspect replica is tried. Just after a network partition begins, no node is DOWN
        # yet, and trying all of them would leave no time for a fallback.
        ordered = self._in_order([name for name in self.owners if name != self._me])
        up = sum(map(self._is_up, ordered))
        # With DEGRADE, only a plain put needs it: a fallback coordinator reads from suspects too,
        # and an update could not be sent anywhere else afterwards.
        needs_suspect = self.is_put and not self._at_most_once
        count = up + 1 if needs_suspect or not self._request.flags & m.DEGRADE else up
        self._untried = [name for name in ordered[:count] if name not in self.waiting]

    def _in_order(self, names: list[str]) -> list[str]:
        if not (isinstance(self._request, m.Put) and needs_one_coordinator(self._request)):
            return self._detector.in_order(names)
        usable = filter(self._detector.usable, self._routing.coordinators(tuple(names)))
        return sorted(usable, key=lambda name: not self._is_up(name))

    def _is_up(self, name: str) -> bool:
        return self._detector.state(name) is UP

    def _has_no_fallback(self) -> bool:
        """Whether this node would have to reject the put, so that only waiting can help."""
        request = self._request
        if not isinstance(request, m.Put) or self._me in self._table.writers(self.partition):
            return False
        if not request.flags & m.SLOPPY or request.pw:
            return True
        if request.flags & m.DEGRADE and is_degradable(request.w, request.flags):
            return False
        local = self._table.local(self.partition)
        w = resolve_level(request.w, local.default_w, len(local.readers))
        return 1 + len(self._routing.fallbacks(self.partition)) < w

    def on_timeout(self, now_ms: int) -> int:
        """Try the next replica, or coordinate as a fallback if none is left."""
        if now_ms < (due_ms := self._routing.transfer_due_ms(self)) and not self._abandon_slow():
            self._report_progress(self)
            return min(due_ms, now_ms + self._config.replica_timeout_ms)
        if now_ms < self._wait_until_ms:
            return self._wait_until_ms
        return self._forward(now_ms)

    def _abandon_slow(self) -> bool:
        """Cancel the transfers if none can finish in time and another replica can be tried."""
        streams = self._routing.streams
        if self._at_most_once or not self._untried:
            return False
        now_ms = self._turn.now_ms
        active = [name for name in self.waiting if streams.due_ms(name, self.req) > now_ms]
        if not all(streams.is_too_slow(name, self.req, self.deadline_ms) for name in active):
            return False
        for name in active:
            streams.cancel(name, self.req)
        return True

    def extend_wait(self, wait_ms: int) -> None:
        """Give the replica this much more time."""
        self._wait_until_ms = max(self._wait_until_ms, self._turn.now_ms + wait_ms)

    def _forward(self, now_ms: int) -> int:
        if self._at_most_once and self.waiting:
            return self.deadline_ms
        # If this node is the slow one, a late response is no reason for a second coordinator.
        is_slow = self.is_put and self._earlier_only and self._routing.is_avoided
        must_wait = is_slow or (not self._untried and self._has_no_fallback())
        if must_wait and any(map(self._is_up, self.waiting)):
            return min(now_ms + self._config.replica_timeout_ms, self.deadline_ms)
        request = replace(self._request, timeout_ms=self._operations.remaining_ms(self))
        attempt = 0
        if isinstance(request, m.Put):
            attempt = request.attempt
            if not self._at_most_once:  # a retry looks up its put id before it is stored
                attempt += self._tried
                request = replace(request, attempt=attempt)
        self._tried += 1
        if self._untried:
            owner = self._untried.pop(0)
            if self.waiting:
                self._stats["forwarded_again"] += 1
            self.waiting[owner] = ""
            max_ms = self._config.replica_timeout_ms
            if not self.is_put:
                # The replica may need a hedged read if another one is unresponsive.
                max_ms += 2 * self._config.hedge_ms_max
            shares = len(self._untried)
            if request.flags & m.DEGRADE:  # leave half of the time for coordinating as a fallback
                shares = 2 * shares + 2
            wait_ms = self._operations.wait_per_node_ms(self, max_ms, shares)
            # The replica makes a round trip of its own, estimated from this node's links.
            round_trip_ms = self._detector.round_trip_ms
            local = self._table.local(self.partition)
            awaited = local.targets if request.sites not in (0, 1) else self.owners
            both_ms = round_trip_ms([owner]) + round_trip_ms(awaited)
            both_ms += 2 * self._routing.busy_nodes.allowance_ms(owner)
            due_ms = self.due_ms(now_ms, wait_ms, both_ms if self._is_up(owner) else 0)
            if not self.open:
                self._operations.add(self, due_ms)
            message = m.Forward(
                req=self.req,
                request=pack(request),
                ver=self.ownership.ver,
                phase=self.ownership.phase,
                stamp=self._routing.peer_clocks.stamp(owner, now_ms),
            )
            self._replies.ahead.append((owner, message))
            self._wait_until_ms = due_ms
            return due_ms
        self._stop_forwarding(attempt)
        return self.deadline_ms

    def _stop_forwarding(self, attempt: int) -> None:
        """Coordinate the request here, unless it would go to hints because replicas are full."""
        self._operations.close(self)
        if isinstance(self._request, m.Put) and not (self.waiting or self.maybe_applied):
            attempt = self._request.attempt  # every replica has rejected it
            if self.disk_full and self._me not in self._table.writers(self.partition):
                self._replies.fail(self, self.disk_full)
                return
        self._fallback(attempt)

    def on_stale_epoch(self, peer: str) -> None:
        """Retry with the current replicas, starting with `peer` if it is one."""
        self.record_response(peer)
        ownership = self._table.ownerships[self.partition]
        if ownership is not self.ownership:
            self.ownership = ownership
            self._stats["forwards_retargeted"] += 1
            self._target_replicas()
        if peer in self.owners:
            self._untried = [peer, *(name for name in self._untried if name != peer)]
        self.try_next()

    def record_response(self, peer: str) -> None:
        """Record a replica's response or rejection.

        A repeated response may be a late duplicate while the replica is processing a retry, so the
        put's outcome becomes unknown (I2).
        """
        del self.waiting[peer]
        self.maybe_applied = self.maybe_applied or (self.is_put and peer in self._responded)
        self._responded[peer] = None

    def try_next(self) -> None:
        """Try the next replica immediately after a rejection."""
        if not self.waiting:
            # Use a new request number, so that a duplicate response is not matched to the new
            # request. A request arrives at most once, so a node that rejects it has done nothing.
            self._operations.close(self)
            self._responded.clear()
        self._wait_until_ms = 0
        self._forward(self._turn.now_ms)

    def on_deadline(self) -> None:
        why = Rejected(TIMED_OUT, "no replica responded to the forwarded request", required=1)
        response = why.response(self.client_req, silent=self.waiting, maybe_applied=self.is_put)
        self._replies.fail(self, response)


class Forwarding:
    """Forwards requests and relays their responses."""

    def __init__(self, context: NodeContext) -> None:
        self.config = context.config
        self.turn = context.turn
        self.stats = context.stats
        self.routing = context.component(Routing)
        self.operations = context.component(Operations)
        self.replies = context.component(Replies)

    def forward(
        self,
        client: Client,
        request: m.Put | m.Get,
        storage_key: bytes,
        deadline_ms: int,
        ownership: Ownership,
        fallback: Callable[[int], None],
    ) -> None:
        """Forward a request. If no replica responds, call `fallback` with the attempt count."""
        op = ForwardOperation(
            self,
            client,
            request,
            storage_key=storage_key,
            deadline_ms=deadline_ms,
            ownership=ownership,
            fallback=fallback,
        )
        op.on_timeout(self.turn.now_ms)
        if op.size > LARGE_BYTES and op.open:
            self.report_progress(op)

    def report_progress(self, op: Operation) -> None:
        """Ask the client, or the node that forwarded its request, to keep waiting."""
        if type(op.client) is bytes or self.routing.streams.supports(op.client[0]):
            self.replies.ask_to_wait(op, STALL_TIMEOUTS * self.config.replica_timeout_ms)

    def on_forwarded(self, sender: str, message: m.Forwarded, sent_at_ms: int) -> None:
        op = self.operations.pending.get(message.req)
        if not isinstance(op, ForwardOperation) or sender not in op.waiting:
            return
        response = unpack(message.answer, TO_CLIENT)
        if response.req != op.client_req:
            raise Malformed("forwarded response has the wrong request number")
        if isinstance(response, m.InProgress):
            op.extend_wait(response.wait_ms)
            self.report_progress(op)
            return
        if isinstance(response, m.Failed) and response.code == m.BAD_STAMP:
            op.refusals += 1
            if op.refusals <= REFUSALS_MAX:
                op.on_stale_epoch(sender)  # this frame has brought a fresh stamp
                return
        op.record_response(sender)
        if isinstance(response, m.Failed) and _is_about_the_replica(response):
            if response.code == m.DISK_FULL:
                op.disk_full = response
            else:
                self.stats["forwarded_to_a_closed_node"] += 1
            if not op.waiting:
                op.try_next()
            return
        if not isinstance(response, (m.Failed, m.Conflict)):
            if op.is_put or self.replies.grow_or_fail(op, len(message.answer)):
                self.replies.succeed(op, response, self.turn.step, op.key)
                self.operations.close(op)
            return
        if op.waiting and op.is_put:
            # The rejection applies only to its sender. An earlier replica that has not responded
            # may have applied the put, so wait for that one.
            op.maybe_applied = op.maybe_applied or (
                isinstance(response, m.Failed) and bool(response.maybe_applied)
            )
            return
        if op.maybe_applied:
            # The last replica's rejection says nothing about the earlier one (I2).
            why = Rejected(TIMED_OUT, "a replica may have stored the write", required=1)
            response = why.response(op.client_req, maybe_applied=True)
        self.replies.fail(op, response, self.turn.step, op.key)
