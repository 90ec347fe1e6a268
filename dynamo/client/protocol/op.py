"""The records of one logical request (`Op`), its attempts, and the state of their nodes.

A put may have been applied once an attempt has been sent, unless a response rules that out:

    attempts of the put                                          maybe_applied
    none was sent                                                False
    all were rejected with no effect                             False
    any got no response or lost its connection                   True
    any timed out after it may have created a version            True

An increment must not be applied twice, and only the node that applied it can detect a duplicate.
Once it may have been applied, all retries therefore go to that node. So do register assignments.
"""

from __future__ import annotations

from typing import Any, Final

from dynamo.client.errors import DynamoError
from dynamo.client.protocol.node_clock import NodeClock
from dynamo.client.protocol.params import NO_PARAMS, GetParams, Params, PutParams
from dynamo.client.protocol.ring_identity import RingConstraint
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.quorum.levels import is_degradable

CLIENT = "client"  # what this client is called in traces
PAUSE = Message  # a kind that is never sent: it ends at its deadline, and a flow has waited
RING_TIMEOUT_MS = 1_000
# Subtracted from a request's timeout, so that the coordinator's timeout report arrives before the
# client gives up. It is at most a tenth of the timeout.
REPORT_MARGIN_MS = 50
LATENCY_SAMPLES: Final = 8  # each one moves a node's average by this fraction of the difference
PROBE_MS_MIN = 100
PROBE_MS_MAX = 4_000
BLOCK_MS_MAX = 64
# The first connection to a node may take this long, so earlier send failures are ignored.
GRACE_MS = 150
# How long to avoid a node that reported that it is not a member, even if it responds.
OUTSIDE_MS = 1_000
UNANSWERED = "connected, but not responding"  # the note of a node that has been sent a request

# NodeState.release (see `releases`). A node gets writes from REPORTED on.
UNSUPPORTED: Final = 0
DISCONNECTED: Final = 1  # it may have restarted, so only its own responses count
UNREPORTED: Final = 2  # only its response to a get can tell
UNKNOWN: Final = 3
REPORTED: Final = 4
SUPPORTED: Final = 5
CURRENT: Final = 6

_UPDATE_FLAGS: Final = m.UPDATE | m.EDIT

# The valid response types for each request type.
RESPONSES = {
    m.Put: (m.PutOk, m.Conflict),
    m.Get: (m.GetOk,),
    m.Ring: (m.RingIs,),
    m.Status: (m.StatusIs,),
    m.Scan: (m.ScanIs,),
    m.Range: (m.RangeIs,),
    m.Change: (m.Changed,),
}


def request_timeout_ms(left_ms: int, timeout_ms_max: int) -> int:
    """The timeout of a request whose operation has this much time left."""
    left_ms -= REPORT_MARGIN_MS if left_ms >= 10 * REPORT_MARGIN_MS else left_ms // 10
    if left_ms > timeout_ms_max:
        left_ms = timeout_ms_max
    return left_ms if left_ms > 0 else 1


class QueueTicket:
    """One call in the queue of its key."""

    __slots__ = ("begun", "overwrites")

    def __init__(self) -> None:
        self.begun = False
        self.overwrites: list[Op] | None = None  # waiting puts that share this call's response


class Op:
    """One logical request, and what became of it.

    `params` holds the options of its message, in the `Params` class for its `kind`.
    `pin` names the only node, by name or address, that may be asked.
    """

    __slots__ = (
        "asked",
        "asked_ms",
        "at_most_once",
        "batch_entry",
        "binding",
        "blocked_on",
        "context",
        "coordinator",
        "deadline_ms",
        "done",
        "due_ms",
        "ended_ms",
        "error",
        "failure",
        "full_response",
        "has_token",
        "key",
        "kind",
        "lacks_parts",
        "may_degrade",
        "mode",
        "needs_budget",
        "notes",
        "open",
        "params",
        "partition",
        "parts",
        "pin",
        "pinned_address",
        "put_id",
        "response",
        "retry_at_ms",
        "routing",
        "sent",
        "sites",
        "size",
        "spread",
        "stalled_ms",
        "started_ms",
        "ticket",
        "tries",
        "uncertain",
        "waiter",
    )

    waits_for_dns = False  # whether it also waits for hosts whose names do not exist yet
    relayable = False  # whether it goes to the client's `via` node rather than to `pin`
    is_optional = False  # see `OptionalOp`

    def __init__(
        self,
        kind: type[Message],
        key: bytes,
        deadline_ms: int,
        params: Params = NO_PARAMS,
        mode: int = m.CAUSAL,
        context: bytes = b"",
        tries: int = 3,
        pin: str = "",
    ) -> None:
        self.kind = kind
        self.key = key
        self.deadline_ms = deadline_ms
        self.params: Any = params
        self.mode = mode
        self.context = context
        self.tries = tries
        self.pin = pin
        self.may_degrade = False  # see `degrading`
        if type(params) is PutParams:
            self.size = len(key) + len(context) + len(params.payload)
            self.sites = params.sites  # of a get or put that waits for other sites
            # A non-idempotent update goes only to the node at `pinned_address` once it may have
            # been applied (T4). Callers reset this for idempotent updates.
            self.at_most_once = params.flags & _UPDATE_FLAGS == m.UPDATE
            if params.flags & m.ALWAYS_AVAILABLE:
                self.may_degrade = not params.sites and is_degradable(params.w, params.flags)
        else:
            self.size, self.sites, self.at_most_once = len(key), 0, False
            if type(params) is GetParams:
                self.sites = params.sites
                if params.flags & m.ALWAYS_AVAILABLE:
                    self.may_degrade = not params.sites and is_degradable(params.r, params.flags)
        self.pinned_address = ""
        self.partition = -1
        self.spread = False  # a read that need not start at the primary
        self.routing = 0  # of a put's next attempt; see `messages.Put`
        self.put_id = b""
        self.started_ms = self.due_ms = self.retry_at_ms = self.ended_ms = 0
        self.stalled_ms = 0  # how long the driver was kept from running
        self.asked_ms = 0  # when the latest attempt was queued
        self.sent = 0  # the number of attempts sent
        self.uncertain = False  # an attempt may have been applied, and will get no response
        self.needs_budget = False  # its next attempt follows a rejection for overload
        self.has_token = False  # such an attempt has been sent
        self.done = False
        self.response: Any = None  # a type in `RESPONSES`, or None
        self.error: DynamoError | None = None
        self.coordinator = ""
        self.failure: tuple[NodeState, m.Failed] | None = None  # the failure to report
        self.asked: list[NodeState] = []
        self.open: list[Attempt] = []
        self.blocked_on: NodeState | None = None
        # For a direct read: the replicas' responses, and the one that has the values.
        self.parts: list[m.GetOk] = []
        self.full_response: m.GetOk | None = None
        self.lacks_parts = False  # some were rejected for overload, and will be asked for again
        self.notes: list[tuple[int, str, str]] | None = None  # if its caller asked for a trace
        self.ticket: QueueTicket | None = None  # its call's place in the key's queue
        self.binding: RingConstraint | None = None  # restricts it to one ring
        self.waiter: Any = None  # the driver's
        self.batch_entry: Any = None  # the flow's

    def __repr__(self) -> str:
        state = "done" if self.done else f"{len(self.open)} open"
        return f"<{self.kind.__name__} {self.key!r} {state}>"

    def begin_again(self) -> None:
        """Reset the routing state for a new engine, keeping the put id and attempt count."""
        self.uncertain = self.kind is m.Put and (self.uncertain or self.sent > 0)
        self.done = self.needs_budget = self.lacks_parts = False
        self.partition = -1
        self.failure = self.blocked_on = None
        self.parts = []
        self.full_response = None
        self.asked = []
        self.open = []

    def request(
        self, req: int, now_ms: int, version: int, timeout_ms_max: int, attempt: int, flags: int
    ) -> Message:
        """Build a request for the ring at `version`. A get also has these `flags`."""
        timeout_ms = request_timeout_ms(self.deadline_ms - now_ms, timeout_ms_max)
        # Puts and gets list their parameters, because `message_fields` is too slow for them.
        if self.kind is m.Get:
            return self.get_request(req, timeout_ms, version, flags)
        if self.kind is m.Put:
            return self.put_request(req, timeout_ms, version, attempt)
        fields = {"req": req, "timeout_ms": timeout_ms, **self.params.message_fields()}
        if self.kind is m.Range:
            fields["key"] = self.key
        return self.kind(**fields)

    def get_request(self, req: int, timeout_ms: int, version: int, flags: int) -> m.Get:
        """Build the request of a get, with these additional `flags`."""
        params = self.params
        return m.Get(
            req,
            timeout_ms,
            key=self.key,
            ver=version,
            phase=0,
            r=params.r,
            pr=params.pr,
            flags=flags | params.flags,
            sites=params.sites,
        )

    def put_request(self, req: int, timeout_ms: int, version: int, attempt: int) -> m.Put:
        """Build the request of a put."""
        params = self.params
        put = m.Put(
            req,
            timeout_ms,
            key=self.key,
            ver=version,
            phase=0,
            mode=self.mode,
            context=self.context,
            put_id=self.put_id,
            attempt=attempt,
            w=params.w,
            pw=params.pw,
            flags=params.flags,
            ttl_ms=params.ttl_ms,
            value=params.payload,
            routing=self.routing,
            sites=params.sites,
        )
        # CPython passes any further keyword through a dict, which doubles the time.
        put.omit = params.omit
        if params.expires_ms or params.stamp_ms or params.reservation or params.replaces:
            put.expires_ms = params.expires_ms
            put.stamp_ms = params.stamp_ms
            put.reservation = params.reservation
            put.replaces = params.replaces
        return put

    def withdraw_attempts(self) -> None:
        """Stop awaiting the responses to the open attempts."""
        for item in self.open:
            if item.node.waiting.pop(item.req, None) is not None and item.sent:
                item.node.withdrawn += 1
        self.open.clear()

    def stop_waiting(self) -> None:
        """Stop waiting for a node to become reachable."""
        if self.blocked_on is not None:
            self.blocked_on.blocked_ops.pop(self, None)
            self.blocked_on = None

    def note(self, now_ms: int, who: str, what: str) -> None:
        """Record a step, if the call is being traced."""
        if self.notes is not None:
            self.notes.append((now_ms, who, what))

    @property
    def levels(self) -> tuple[int, ...]:
        """The consistency levels: (w, pw) for a put, (r, pr) for a get."""
        params = self.params
        if self.kind is m.Put:
            return params.w, params.pw
        if self.kind is m.Get:
            return params.r, params.pr
        return (params.r, 0) if self.kind is m.Range else ()

    @property
    def flags(self) -> int:
        """The flags of a put or a get."""
        return int(self.params.flags)

    @property
    def value_bytes(self) -> int:
        """The size of the value that a put carries."""
        return len(self.params.payload) if self.kind is m.Put else 0

    @property
    def maybe_applied(self) -> bool:
        """Whether the responses so far leave open that the write has been or will be applied."""
        return self.kind is m.Put and (
            self.uncertain or (bool(self.open) and any(t.sent for t in self.open))
        )


class StartupOp(Op):
    """An operation that keeps waiting while no seed's host name resolves."""

    __slots__ = ()

    waits_for_dns = True


class Relayable(Op):
    """An operation whose message names its `pin`, so that another node can relay it."""

    __slots__ = ()

    relayable = True


class OptionalOp(Op):
    """A read of all sites whose caller can continue without it.

    It is not retried if a replica is known to be down.
    """

    __slots__ = ()

    is_optional = True


class Attempt:
    """One attempt of an operation on one node. With `op` None, a RING request."""

    __slots__ = ("flags", "node", "op", "req", "sent", "sent_ms")

    def __init__(self, req: int, op: Op | None, node: NodeState, flags: int = 0) -> None:
        self.req = req
        self.op = op
        self.node = node
        self.flags = flags  # added to the operation's flags
        self.sent = False
        self.sent_ms = 0

    def message(self, now_ms: int, version: int, timeout_ms_max: int) -> Message:
        """Build the request for the ring at `version`, and mark the attempt as sent."""
        op = self.op
        self.sent_ms = now_ms
        if op is None:
            self.sent = True
            return m.Ring(req=self.req, timeout_ms=RING_TIMEOUT_MS, known_version=version)
        # An update that cannot have been applied is sent as a first attempt.
        attempt = 0 if op.at_most_once and not op.maybe_applied else op.sent
        self.sent = True  # only now, because it affects `maybe_applied`
        op.sent += 1
        return op.request(self.req, now_ms, version, timeout_ms_max, attempt, self.flags)


class OrdinaryAttempt(Attempt):
    """A first attempt without special options (see `ordinary_requests`)."""

    __slots__ = ()


class EarlyRead(Attempt):
    """A read that accompanies a RING request and, like it, is not retried (see `first_calls`)."""

    __slots__ = ("_read",)

    def __init__(self, req: int, read: Op, node: NodeState) -> None:
        super().__init__(req, None, node)
        self._read = read

    def message(self, now_ms: int, version: int, timeout_ms_max: int) -> Message:
        self.sent, self.sent_ms = True, now_ms
        return self._read.request(self.req, now_ms, version, timeout_ms_max, 0, 0)


class ReleaseCheck(EarlyRead):
    """A read whose response shows the release of the node that `write` needs (see `releases`)."""

    __slots__ = ("write",)

    def __init__(self, req: int, read: Op, write: Op, node: NodeState) -> None:
        super().__init__(req, read, node)
        self.write = write


class NodeState:
    """One node address, with its pending requests and its health."""

    __slots__ = (
        "address",
        "announcement",
        "avoided",
        "blocked_ms",
        "blocked_ops",
        "boot",
        "cause",
        "checked_ms",
        "clock",
        "denied",
        "failures",
        "first_probe_req",
        "is_slow",
        "latency_ms",
        "name",
        "note",
        "outbox",
        "outside_ms",
        "probe_ms",
        "probe_req",
        "reached",
        "refused_ms",
        "release",
        "release_ms",
        "responded_ms",
        "responded_req",
        "round_trip_ms",
        "silent_ms",
        "unknown",
        "waiting",
        "withdrawn",
    )

    def __init__(self, address: str, name: str = "") -> None:
        self.address = address
        self.name = name
        self.outbox: list[Attempt] = []
        self.waiting: dict[int, Attempt] = {}  # by request number
        self.withdrawn = 0  # requests that are no longer awaited, but may still get a response
        self.blocked_ops: dict[Op, None] = {}  # operations that wait for this node to be reachable
        self.latency_ms = 1.0  # moving average
        self.round_trip_ms = 0  # the shortest response time so far, or 0
        self.failures = 0  # in a row
        self.avoided = False
        self.is_slow = False
        self.probe_ms = 0  # the earliest time of the next probe
        self.probe_req = 0
        self.first_probe_req = 0  # of the oldest probe whose response is still awaited
        self.reached = False  # it has been connected at least once
        self.blocked_ms = 0  # no send is attempted before this time
        self.refused_ms = -1  # the first failed send since it was last reachable
        self.responded_ms = -1
        self.announcement = (-1, 0)  # the time and the `wait_ms` of its latest IN_PROGRESS
        self.responded_req = 0  # the request number of its latest response on the general path
        self.silent_ms = -1  # since when it has accepted requests without responding
        self.outside_ms = 0  # treated as a non-member until this time
        self.denied = False  # it rejected this client's access key
        self.note = "not tried"  # reported if no node can be reached
        self.cause = ""  # why there is no connection, if the driver knows
        self.unknown = False  # its host name does not resolve
        self.release: int = UNKNOWN
        self.release_ms = -1  # when a check last had a response
        self.boot = 0  # of its latest frame on the general path
        self.clock = NodeClock()
        self.checked_ms = -1  # since when a check of its release has had no response

    def __repr__(self) -> str:
        state = "avoided" if self.avoided else "ok"
        return f"<{self.shown} {state}, {len(self.waiting)} waiting>"

    @property
    def shown(self) -> str:
        """The node's name, or its address if the name is not known yet."""
        return self.name or self.address

    def attempt_timeout_ms(self, left_ms: int, tries: int, is_pinned: bool) -> int:
        """How long to wait for a response when this much time and these attempts are left.

        A distant coordinator gets time for its own round trip to a replica, but no more than two
        thirds of the time. A pinned node may be close and still forward to distant replicas.
        """
        usual_ms = int(self.latency_ms) if is_pinned else self.round_trip_ms
        share_ms, distant_ms = left_ms // tries, usual_ms * 5 // 2
        if share_ms > distant_ms:
            return share_ms
        return max(1, share_ms, min(distant_ms, left_ms * 2 // 3))

    def failed(self, now_ms: int) -> None:
        """Avoid the node until it recovers, and schedule a probe."""
        self.failures += 1
        self.avoided = True
        self.probe_ms = now_ms + min(PROBE_MS_MIN << min(self.failures - 1, 10), PROBE_MS_MAX)

    def outside(self, now_ms: int) -> None:
        """Avoid a node that reports that it is not a member."""
        self.failed(now_ms)
        self.outside_ms = now_ms + OUTSIDE_MS
        self.note = "does not belong to the ring"

    def silent(self, now_ms: int) -> None:
        """Record that an attempt timed out without a response."""
        if not self.avoided:
            self.failed(now_ms)
        self.note = "silent"
        if self.silent_ms < 0:
            self.silent_ms = now_ms

    def on_response(self, now_ms: int) -> None:
        """Record a response."""
        self.responded_ms = now_ms
        self.silent_ms = -1
        if self.failures and now_ms >= self.outside_ms:
            self.alive()

    def record_latency(self, took_ms: int, is_typical: bool) -> None:
        """Record a response time. Only those of typical requests count toward the average."""
        if not 0 < self.round_trip_ms <= took_ms:
            self.round_trip_ms = took_ms or 1
        if is_typical:
            self.latency_ms += (took_ms - self.latency_ms) / LATENCY_SAMPLES

    def connected(self, must_respond: bool = False) -> bool:
        """Record a connection and return whether the node is healthy.

        An avoided node stays so until it responds, if it was silent or `must_respond` is set.
        """
        self.reached = True
        self.unknown = False
        self.cause = ""
        self.refused_ms = -1
        self.blocked_ms = 0
        if self.silent_ms < 0 and not must_respond:
            self.alive()
        return not self.avoided

    def alive(self) -> None:
        """Mark the node as healthy, unless its release is unsupported."""
        if self.release == UNSUPPORTED:
            return
        self.failures = 0
        self.avoided = False
        self.denied = False

    def set_release(self, now_ms: int, release: int) -> list[Op]:
        """Record the node's release. If that is news, return the operations that wait for it."""
        if release == self.release:
            return []
        was_unsupported = self.release == UNSUPPORTED
        self.release, self.checked_ms = release, -1
        if release == UNSUPPORTED:
            self.failed(now_ms)
        elif was_unsupported:
            self.alive()
        return list(self.blocked_ops)

    def on_boot(self, now_ms: int, boot: int) -> None:
        """Discard the result of a check if the node has restarted since."""
        if self.boot and self.release in (SUPPORTED, UNSUPPORTED):
            self.set_release(now_ms, UNREPORTED)
        self.boot = boot

    def reset(self) -> None:
        """Forget the requests and the health of the node that had this address before."""
        self.waiting.clear()
        self.outbox.clear()
        self.outside_ms, self.silent_ms = 0, -1
        self.release, self.checked_ms = UNKNOWN, -1
        self.alive()

    def refused(self, now_ms: int, why: str = "", unknown: bool = False) -> bool:
        """Record a failed send. Return True if the first connection may still be in progress."""
        self.cause = why or self.cause
        self.unknown = unknown
        if self.refused_ms < 0:
            self.refused_ms = now_ms
        waited_ms = now_ms - self.refused_ms
        self.blocked_ms = now_ms + max(1, min(waited_ms, BLOCK_MS_MAX))
        waited = "" if unknown else f"no connection for {waited_ms:,} ms"
        self.note = ": ".join(filter(None, (waited, self.cause)))
        return not self.reached and waited_ms < GRACE_MS
