"""Executes the operations of a fake client and applies its injected faults.

An operation passes through the real client's validation, then the fault rules, then the store. It
takes one virtual millisecond unless a rule delays it; the transport never sleeps. Errors are built
by `client.protocol.outcomes`, so they match those of a real client.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakSet

from msgspec.structs import replace

from dynamo.client import errors
from dynamo.client.calls.changes import describe_update
from dynamo.client.deadlines import Clock
from dynamo.client.protocol import outcomes
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import CLIENT, PAUSE, NodeState, Op
from dynamo.client.protocol.routing import RoutingTable
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.sort_keys import SortKey
from dynamo.core.coordinator.requests import Rejected
from dynamo.testing.fakestore import (
    ADDRESSES,
    CONFIG,
    NAMES,
    PARTITIONS,
    WALL_ORIGIN_MS,
    FakeStore,
)
from dynamo.testing.fakewaits import Alarm, FakeWaits

TAKES_MS = 1
MODES = {m.CAUSAL: "causal", m.AUTO: "auto", m.BLIND: "blind"}
_CODES: dict[type[BaseException], tuple[int, str]] = {
    errors.QuorumUnavailable: (m.UNAVAILABLE, "too few nodes can be reached"),
    errors.Overloaded: (m.OVERLOADED, "n1 has 20,000 operations in flight"),
    errors.DiskFull: (m.DISK_FULL, "n1 is low on disk space; reads and deletes still work"),
    errors.ValueTooLarge: (m.TOO_LARGE, "the value is too large"),
    errors.KeyTooLong: (m.KEY_TOO_LONG, "the key is too long"),
    errors.TooManySiblings: (m.TOO_MANY_SIBLINGS, "the key has 100 concurrent values"),
    errors.WrongType: (m.WRONG_TYPE, "the key holds a value of another type"),
    errors.BadContext: (m.BAD_CONTEXT, "the context was made for another key or another cluster"),
}
_ring_numbers = count()  # lets a scan refuse the cursor of another fake
_RING_IS = m.RingIs(
    req=0,
    cluster="fake",
    older=[],
    version=1,
    n=len(NAMES),
    partitions=PARTITIONS,
    r=CONFIG.r,
    w=CONFIG.w,
    members=[
        [name, *_split]
        for name, _split in zip(
            NAMES,
            ([host, int(port)] for host, port in (a.split(":") for a in ADDRESSES)),
            strict=True,
        )
    ],
    owners=b"\x03\x00\x00\x00\x01\x00\x02",
    limits=[CONFIG.key_bytes_max, CONFIG.value_bytes_max, CONFIG.timeout_ms_max],
    sites=[m.Site(CONFIG.first_site, len(NAMES), m.SERVING, NAMES)],  # any `sites` is accepted
)


class Call(NamedTuple):
    """One operation of a fake client in `bucket`. A `modify` is a get and one or more puts.

    `op` is "get", "put" or "delete". `value` is the value written, or a description of a CRDT
    update. `mode` is how a write treats existing values: "auto", "causal" or "blind". `error` is
    the exception raised, or None. Each page of a range read is a "range" whose `key` is the group.
    """

    op: str
    bucket: str
    key: SortKey
    value: Any
    mode: str
    error: BaseException | None


class FakeClock(Clock):
    """A virtual clock that advances with each operation and on `advance`."""

    def __init__(self) -> None:
        super().__init__()
        self.at_ms = 0

    @property
    def now_ms(self) -> int:
        return self.at_ms


class Rule:
    """An injected fault. `key=None` and `op=""` match anything; `times=None` never runs out."""

    def __init__(
        self,
        text: str,
        key: bytes | None,
        op: str,
        times: int | None,
        act: Callable[[Op], errors.DynamoError | int | None],
    ) -> None:
        self.text = text
        self.key = key
        self.op = op
        self.times = times
        # Returns an error that ends the operation, a delay in milliseconds, or None.
        self.act = act

    def matches(self, op: Op) -> bool:
        """Return whether the rule is still active and matches this operation."""
        return self.times != 0 and self.key in (None, op.key) and self.op in ("", verb(op))


def verb(op: Op) -> str:
    """Return the name of an operation, as used in rules and recorded calls."""
    if op.kind is m.Put:
        return "delete" if op.flags & m.DELETE else "put"
    return {m.Get: "get", m.Range: "range"}.get(op.kind, "ping")


class FakeRing:
    """The data, time, faults and recorded calls that several fake clients can share."""

    def __init__(self) -> None:
        self.lock = threading.Condition()
        self.clock = FakeClock()
        self.store = FakeStore()
        self.response = replace(_RING_IS, ring_id=(next(_ring_numbers),))
        self.rules: list[Rule] = []
        self.calls: list[Call] = []
        self.decoders: dict[str, Callable[[SortKey, bytes], Any]] = {}
        self.transports: WeakSet[FakeTransport] = WeakSet()


class FakeTransport:
    """Executes operations synchronously. Shared by all views of one fake client."""

    def __init__(self, seed: int, ring: FakeRing | None = None) -> None:
        ring = self.ring = ring or FakeRing()
        self._lock, self.clock, self.store = ring.lock, ring.clock, ring.store
        self.rules, self.calls, self.decoders = ring.rules, ring.calls, ring.decoders
        self.metrics = ClientMetrics()
        self.engine = None
        self._waits = FakeWaits(self.clock, self._alarm)
        with ring.lock:
            ring.transports.add(self)
        self.rng = random.Random(f"{seed}/fake")
        self._nodes = {address: NodeState(address) for address in ADDRESSES}
        self._ring = RoutingTable(_RING_IS, self._nodes)

    # --- transport interface---------------------------------------------------------------------

    def wall_ms(self) -> int:
        return WALL_ORIGIN_MS + self.clock.at_ms

    def begin_all(self, ops: list[Op], ended: Callable[[Op], None]) -> None:
        for op in ops:
            self.begin(op, ended)

    def begin(self, op: Op, ended: Callable[[Op], None]) -> None:
        """Execute an operation. Only those of a watch can still be in flight afterwards."""
        with self._lock:
            if op.kind is m.Wait:
                self._waits.begin(op, ended)
            else:
                self._execute(op, ended)
            self.notify()

    def notify(self) -> None:
        """Wake the watches that are affected by recent writes or by the virtual time."""
        with self._lock:
            written, self.store.written = self.store.written, []
            for transport in self.ring.transports:
                transport._waits.run(written)
            self._lock.notify_all()

    def _alarm(self, seconds: float, op: Op) -> Alarm:
        timer = threading.Timer(seconds, self._finish, [op])
        timer.daemon = True
        timer.start()
        return timer

    def _finish(self, op: Op) -> None:
        with self._lock:
            self._waits.finish(op)
            self._lock.notify_all()

    def _execute(self, op: Op, ended: Callable[[Op], None]) -> None:
        now_ms = op.started_ms = op.asked_ms = self.clock.at_ms
        op.coordinator = op.pin or NAMES[0]
        op.asked.append(self._ring.nodes[0])
        op.note(now_ms, CLIENT, f"asks {NAMES[0]}")
        if op.kind == PAUSE:
            self.clock.at_ms = max(now_ms, op.deadline_ms)
        elif op.deadline_ms <= now_ms:
            op.error = outcomes.late(op, now_ms)
        elif op.kind is m.Ring:
            self.clock.at_ms += TAKES_MS
            op.response = self.ring.response
        elif op.kind in (m.Status, m.Change):
            self.clock.at_ms += TAKES_MS
            self._apply(op)
        elif op.kind is m.Scan:
            self._apply(op)
        else:
            op.error = outcomes.impossible(op, self._ring, now_ms)
            if op.error is None:
                self._perform(op)
        op.ended_ms = self.clock.at_ms
        op.done = True
        self._note(op)
        self.metrics.ended(op)
        ended(op)

    def cancel(self, op: Op) -> None:
        """Abandon an operation of a watch."""
        with self._lock:
            self._waits.cancel(op)

    def close(self) -> None:
        """Fail the watches that are waiting."""
        with self._lock:
            self._waits.close()
            self._lock.notify_all()

    def wait(self, ready: Callable[[], bool]) -> None:
        """Block a watch until another thread, or its time limit, makes it `ready`."""
        with self._lock:
            self._lock.wait_for(ready)

    def _perform(self, op: Op) -> None:
        takes_ms = TAKES_MS
        for rule in [rule for rule in self.rules if rule.matches(op)]:
            if rule.times is not None:
                rule.times -= 1
            effect = rule.act(op)
            if type(effect) is int:
                takes_ms += effect
            elif effect is not None:
                op.error = effect  # type: ignore[assignment]
                return
        if self.clock.at_ms + takes_ms >= op.deadline_ms:
            op.error = self._too_slow(op)
            return
        self.clock.at_ms += takes_ms
        self._apply(op)

    def _apply(self, op: Op) -> None:
        try:
            op.response = self.store.perform(op, WALL_ORIGIN_MS + self.clock.at_ms)
        except Rejected as refusal:
            op.error = self.refused(op, refusal.code, str(refusal))

    def _note(self, op: Op) -> None:
        if op.kind not in (m.Put, m.Get, m.Range):
            return
        bucket = groups.split(op.key).bucket
        name, key = bucket.decode(), outcomes.shown_key(op.key)
        payload = op.params.payload if op.kind is m.Put else b""
        if payload and op.flags & m.UPDATE:
            value: Any = describe_update(payload)
        else:
            try:
                value = self.decoders[name](key, payload) if payload else None
            except errors.CodecError:  # written through a view with another codec or type
                value = payload
        mode = MODES[op.mode] if op.kind is m.Put else ""
        self.calls.append(Call(verb(op), name, key, value, mode, op.error))

    # --- failures ---------------------------------------------------------------------------------

    def _failed(self, op: Op, code: int, text: str, received: int, maybe: bool) -> m.Failed:
        needed = self.store.level(op.levels[0], CONFIG.w if op.kind is m.Put else CONFIG.r)
        received = min(received, needed - 1)
        acked, silent = NAMES[:received], NAMES[received:]
        if code != m.TIMED_OUT:
            acked, silent = (), ()
        retry_after_ms = 50 if code == m.OVERLOADED else 0
        return m.Failed(
            req=0,
            code=code,
            text=text,
            required=needed,
            received=received,
            acked=list(acked),
            silent=list(silent),
            maybe_applied=int(maybe),
            retry_after_ms=retry_after_ms,
        )

    def refused(self, op: Op, code: int, text: str) -> errors.DynamoError:
        """Return the error for a request that a node rejected without effect."""
        self.clock.at_ms += TAKES_MS
        failed = self._failed(op, code, text, 1 if code == m.UNAVAILABLE else 0, False)
        return outcomes.refused(op, self._ring.nodes[0], failed, self.clock.at_ms)

    def timed_out(self, op: Op, applied: bool | None) -> errors.DynamoError:
        """Simulate a quorum timeout. If `applied` is None, the seed decides a write's outcome."""
        if applied is None:
            applied = self.rng.random() < 0.5
        if applied and op.kind is m.Put:
            self.clock.at_ms += TAKES_MS
            self._apply(op)
            if op.response is not None and isinstance(op.response, m.Conflict):
                applied = False  # it was rejected, but the client gets no response
            op.response = op.error = None
        self.clock.at_ms = max(self.clock.at_ms, op.deadline_ms)
        op.uncertain = op.kind is m.Put
        failed = self._failed(op, m.TIMED_OUT, "", 1, op.uncertain)
        return outcomes.refused(op, self._ring.nodes[0], failed, self.clock.at_ms)

    def _too_slow(self, op: Op) -> errors.DynamoError:
        """Apply the operation, but respond after the deadline."""
        self._apply(op)
        op.response = op.error = None
        self.clock.at_ms = max(self.clock.at_ms, op.deadline_ms)
        op.sent = 1
        op.uncertain = op.kind is m.Put
        return outcomes.expired(op, self.clock.at_ms, self._ring, self._ring.nodes)

    def error_factory(self, error: Any) -> Callable[[Op], Any]:
        """Return a function that builds the injected error for an operation."""
        if isinstance(error, Exception):
            return lambda op: error
        if not (isinstance(error, type) and issubclass(error, Exception)):
            raise errors.ConfigurationError(
                f"error must be an exception or an exception class, not {error!r}"
            )
        if error in _CODES:
            code, text = _CODES[error]
            return lambda op: self.refused(op, code, text)
        if error is errors.QuorumTimeout:
            return lambda op: self.timed_out(op, None)
        if error is errors.ConnectionFailed:
            return self._unreachable
        if error is errors.ConflictError:
            raise errors.ConfigurationError("use conflict(key, a, b) to make a key conflict")
        if error is errors.ProtocolError:
            return lambda op: errors.ProtocolError("the node speaks version 2", ours=1, theirs=2)
        return lambda op: error(f"{verb(op)} of {outcomes.shown_key(op.key)!r} failed (injected)")

    def _unreachable(self, op: Op) -> errors.DynamoError:
        self.clock.at_ms = max(self.clock.at_ms, op.deadline_ms)
        waited_ms = op.deadline_ms - op.started_ms
        nodes = [NodeState(address) for address in ADDRESSES]
        for node in nodes:
            node.note = f"no connection for {waited_ms} ms"
        return outcomes.unreachable(op, self.clock.at_ms, nodes)
