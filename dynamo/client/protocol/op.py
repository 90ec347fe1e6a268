"""The records of one logical request (`Op`) and its attempts (`Attempt`).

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

from typing import TYPE_CHECKING, Any, Final

from dynamo.client.protocol import outcomes
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message

if TYPE_CHECKING:
    from dynamo.client.errors import DynamoError
    from dynamo.client.protocol.binding import Binding
    from dynamo.client.protocol.queues import QueueTicket
    from dynamo.client.protocol.routing import Node, Ring

CLIENT = "client"  # what this client is called in traces
PAUSE = Message  # a kind that is never sent: it ends at its deadline, and a flow has waited
RING_TIMEOUT_MS = 1_000
# Subtracted from a request's timeout, so that the coordinator's timeout report arrives before the
# client gives up. It is at most a tenth of the timeout.
ACCOUNT_MS = 50
# Positions in `Op.tail`, which is a plain tuple because one is built for every request.
_FLAGS: Final = 2
_VALUE: Final = 4

# The valid response types for each request type.
ANSWERS = {
    m.Put: (m.PutOk, m.Conflict),
    m.Get: (m.GetOk,),
    m.Ring: (m.RingIs,),
    m.Status: (m.StatusIs,),
    m.Scan: (m.ScanIs,),
    m.Range: (m.RangeIs,),
    m.Change: (m.Changed,),
}


# The fields of `Op.tail` after the two consistency levels. A get has only the flags.
TAIL_FLAGS: Final = 2
TAIL_TTL_MS: Final = 3
TAIL_PAYLOAD: Final = 4


class Op:
    """One logical request, and what became of it.

    `tail` holds the last fields of its message: PUT (w, pw, flags, ttl_ms, value), GET (r, pr,
    flags), RING (known_version,), STATUS (what,), SCAN (partition, ver, phase, match, start, limit,
    node, groups), RANGE (r, span), CHANGE (verb, json). Optional fields may follow.
    `pin` names the only node, by name or address, that may be asked.
    """

    __slots__ = (
        "answer",
        "asked",
        "asked_ms",
        "binding",
        "context",
        "coordinator",
        "deadline_ms",
        "done",
        "due_ms",
        "ended_ms",
        "error",
        "failure",
        "key",
        "kind",
        "mode",
        "notes",
        "once",
        "open",
        "partition",
        "parts",
        "patience_ms",
        "pin",
        "pinned_address",
        "place",
        "put_id",
        "resting_at",
        "sent",
        "size",
        "slot",
        "spread",
        "stalled_ms",
        "started_ms",
        "tail",
        "tries",
        "uncertain",
        "waiter",
        "whole",
    )

    patient = False  # whether it also waits for hosts whose names do not exist yet
    relayable = False  # whether it goes to the client's `via` node rather than to `pin`

    def __init__(
        self,
        kind: type[Message],
        key: bytes,
        deadline_ms: int,
        tail: tuple[Any, ...],
        mode: int = m.CAUSAL,
        context: bytes = b"",
        tries: int = 3,
        pin: str = "",
    ) -> None:
        self.kind = kind
        self.key = key
        self.deadline_ms = deadline_ms
        self.tail = tail
        self.mode = mode
        self.context = context
        self.tries = tries
        self.pin = pin
        self.size = len(key)
        # A non-idempotent update goes only to the node at `pinned_address` once it may have been
        # applied (T4). Callers reset this for idempotent updates.
        self.once = False
        if kind is m.Put:
            self.size += len(context) + len(tail[_VALUE])
            self.once = tail[_FLAGS] & m.UPDATE != 0
        self.pinned_address = ""
        self.partition = -1
        self.spread = False  # a read that need not start at the primary
        self.put_id = b""
        self.started_ms = self.due_ms = self.patience_ms = self.ended_ms = 0
        self.stalled_ms = 0  # how long the driver was kept from running
        self.asked_ms = 0  # when the latest attempt was queued
        self.sent = 0  # the number of attempts sent
        self.uncertain = False  # an attempt may have been applied, and will get no response
        self.done = False
        self.answer: Any = None  # a type in `ANSWERS`, or None
        self.error: DynamoError | None = None
        self.coordinator = ""
        self.failure: tuple[Node, m.Failed] | None = None  # the failure to report
        self.asked: list[Node] = []
        self.open: list[Attempt] = []
        self.resting_at: Node | None = None
        # For a direct read: the replicas' responses, and the one that has the values.
        self.parts: list[m.GetOk] = []
        self.whole: m.GetOk | None = None
        self.notes: list[tuple[int, str, str]] | None = None  # if its caller asked for a trace
        self.place: QueueTicket | None = None  # its call's place in the key's queue
        self.binding: Binding | None = None  # restricts it to one ring
        self.waiter: Any = None  # the driver's
        self.slot: Any = None  # the flow's

    def __repr__(self) -> str:
        state = "done" if self.done else f"{len(self.open)} open"
        return f"<{self.kind.__name__} {outcomes.shown_key(self.key)!r} {state}>"

    def begin_again(self) -> None:
        """Reset the routing state for a new engine, keeping the put id and attempt count."""
        self.uncertain = self.kind is m.Put and (self.uncertain or self.sent > 0)
        self.done = False
        self.partition = -1
        self.failure = self.resting_at = None
        self.parts = []
        self.whole = None
        self.asked = []
        self.open = []

    def stop_waiting(self) -> None:
        """Stop waiting for a node to become reachable."""
        if self.resting_at is not None:
            self.resting_at.resting.pop(self, None)
            self.resting_at = None

    def note(self, now_ms: int, who: str, what: str) -> None:
        """Record a step, if the call is being traced."""
        if self.notes is not None:
            self.notes.append((now_ms, who, what))

    @property
    def levels(self) -> tuple[int, ...]:
        """The consistency levels: (w, pw) for a put, (r, pr) for a get."""
        if self.kind is m.Range:
            return self.tail[0], 0
        return self.tail[:_FLAGS] if self.key else ()

    @property
    def flags(self) -> int:
        """The flags of a put or a get."""
        return int(self.tail[_FLAGS])

    @property
    def value_bytes(self) -> int:
        """The size of the value that a put carries."""
        return len(self.tail[_VALUE]) if self.kind is m.Put else 0

    @property
    def maybe_applied(self) -> bool:
        """Whether the responses so far leave open that the write has been or will be applied."""
        return self.kind is m.Put and (
            self.uncertain or (bool(self.open) and any(t.sent for t in self.open))
        )


class Patient(Op):
    """An operation that keeps waiting while no seed's host name resolves."""

    __slots__ = ()

    patient = True


class Relayable(Op):
    """An operation whose message names its `pin`, so that a `via` node can relay it."""

    __slots__ = ()

    relayable = True


class Attempt:
    """One attempt of an operation on one node. With `op` None, a RING request."""

    __slots__ = ("flags", "node", "op", "req", "sent", "sent_ms")

    def __init__(self, req: int, op: Op | None, node: Node, flags: int = 0) -> None:
        self.req = req
        self.op = op
        self.node = node
        self.flags = flags  # added to the operation's flags
        self.sent = False
        self.sent_ms = 0

    def message(self, now_ms: int, ring: Ring | None) -> Message:
        """Build the request message and mark the attempt as sent."""
        op = self.op
        # An update that cannot have been applied is sent as a first attempt.
        first = op is not None and op.once and not op.maybe_applied
        self.sent = True
        self.sent_ms = now_ms
        version = ring.version if ring is not None else 0
        if op is None:
            return m.Ring(self.req, RING_TIMEOUT_MS, version)
        attempt = 0 if first else op.sent
        op.sent += 1
        left_ms = op.deadline_ms - now_ms
        left_ms -= ACCOUNT_MS if left_ms >= 10 * ACCOUNT_MS else left_ms // 10
        if ring is not None and left_ms > ring.timeout_ms_max:
            left_ms = ring.timeout_ms_max
        if left_ms < 1:
            left_ms = 1
        if op.kind is m.Put:
            return m.Put(
                self.req,
                left_ms,
                op.key,
                version,
                0,
                op.mode,
                op.context,
                op.put_id,
                attempt,
                *op.tail,
            )
        if op.kind is m.Get:
            r, pr, flags = op.tail
            return m.Get(self.req, left_ms, op.key, version, 0, r, pr, flags | self.flags)
        if op.kind is m.Range:
            return m.Range(self.req, left_ms, op.key, *op.tail)
        return op.kind(self.req, left_ms, *op.tail)
