"""Limits the bytes that a bulk call has in flight, so that its requests do not time out in a queue.

The limit is the number of bytes that have recently completed in a *period*: an eighth of the
timeout, or longer if no request is that fast. A request that exceeds the limit is sent alone.

A write is never repeated, so each call starts with what a link of 1 Mbit/s carries in a period.
The limit for writes grows by a quarter per round trip at most, because a traffic shaper lets a
first burst through at full speed. That does not apply up to the size that an earlier call has sent
quickly, so on a fast link, a repeated call needs only one more round trip.

The size of a response is not known in advance, so it is estimated from recent ones. If that is too
low, reads time out. The call then waits for their responses to leave the link (see `backlog`), and
repeats them, starting with one alone. A failure that the call's own traffic cannot explain ends the
pacing, so that an outage does not cost one timeout per key. If the lone request is slower than its
size explains, that *base latency* is due to distance or disks, and no longer counts as a queue.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple, Protocol

from dynamo.client.errors import ConnectionFailed, Overloaded, QuorumTimeout
from dynamo.client.options import Options
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.resends import RETRY_SHARE
from dynamo.core.cluster.ring import partition_of

BATCH_BYTES = 16 << 20
REQUEST_BYTES = 64  # besides the key, the context and the values
TIMEOUT_SHARE = 8  # requests should take this fraction of their timeout
FIRST_READ_BYTES = 1 << 20
FIRST_WRITE_BYTES = 20_000  # or half of that, unless the last call could have as much in flight
FIRST_WRITE_BYTES_PER_MS = 40  # of the timeout, if that is less
SMALL_WRITE_BYTES = 200  # a smaller write has no less traffic between nodes
FIRST_WRITES = 32  # in flight at first, with that half
GROWTH = 0.25  # per completed byte or request
FIRST_READS = 16  # in flight until as many have completed, if their size is unknown
FIRST_READ_MS = 64  # of the timeout for each of them
RECENT_RESPONSES = 16  # over which the estimate of their size falls
SLOWEST_BYTES_PER_MS = 12  # 1 Mbit/s, for a value that replication and retries send ten times
LONE_TIMEOUTS_MAX = 3  # in a row
BUCKETS_MAX = 1_000  # whose last call a client remembers
# The errors of a request that has used up its time. Their subclasses have other causes.
TIMEOUTS = (QuorumTimeout, ConnectionFailed, Overloaded)


class PacingClock(Protocol):
    """The part of `CallClock` that bulk calls use."""

    def now_ms(self) -> int: ...
    def until_ms(self, timeout_ms: int) -> int: ...


class LastCall(NamedTuple):
    """What the calls on a bucket have found."""

    value_bytes: int = 0  # the average size of a key with its values, or 0
    was_fast: bool = False
    sent_bytes: int = 0  # the most that one call has sent, since the last call that was not fast


_UNKNOWN = LastCall()


class Pacing:
    """What a bulk call knows of its client. `last_calls` is shared by the client's buckets."""

    __slots__ = ("_bucket", "_engine", "_last_calls", "clock", "on_hold", "options")

    def __init__(
        self,
        options: Options,
        clock: PacingClock,
        engine: Engine | None = None,
        last_calls: dict[bytes, LastCall] | None = None,
        bucket: bytes = b"",
    ) -> None:
        self.options = options
        self.clock = clock
        self.on_hold: Callable[[Op], None] | None = None  # told of operations that wait for room
        self._engine = engine  # a fake client has none
        self._last_calls = {} if last_calls is None else last_calls
        self._bucket = bucket

    @property
    def last_call(self) -> LastCall:
        """What the previous bulk call on this bucket has found."""
        return self._last_calls.get(self._bucket, _UNKNOWN)

    def record_call(self, call: LastCall) -> None:
        """Replace `last_call`."""
        if len(self._last_calls) >= BUCKETS_MAX:
            self._last_calls.clear()
        self._last_calls[self._bucket] = call

    def responsive_nodes(self, since_ms: int) -> list[NodeState]:
        """Return the nodes from which anything has arrived since this time."""
        nodes = self._nodes()
        # A response in the same millisecond may belong to an earlier call.
        return [x for x in nodes if x.responded_ms > since_ms or x.announcement[0] >= since_ms]

    def round_trip_ms(self) -> int:
        """Return the shortest response time of any node, or 0."""
        return min([node.round_trip_ms for node in self._nodes() if node.round_trip_ms], default=0)

    def replicas(self, key: bytes) -> frozenset[str]:
        """Return the names of a full key's replicas, or none if the ring is not known."""
        if self._engine is None or (ring := self._engine.discovery.ring) is None:
            return frozenset()
        return frozenset(node.name for node in ring.owners[partition_of(key, ring.partitions)])

    def replica_sets(self) -> list[frozenset[str]]:
        """Return the distinct results of `replicas`."""
        if self._engine is None or (ring := self._engine.discovery.ring) is None:
            return []
        return [frozenset(node.name for node in owners) for owners in set(ring.owners)]

    def _nodes(self) -> list[NodeState]:
        return [] if self._engine is None else list(self._engine.discovery.nodes.values())


class ByteWindow:
    """The limits of one bulk call, which follow the requests that complete."""

    __slots__ = (
        "_base_ms",
        "_bytes_max",
        "_completed",
        "_completed_bytes",
        "_fastest_ms",
        "_first_bytes",
        "_has_restarted",
        "_is_next_alone",
        "_known_bytes",
        "_limit",
        "_lone_timeouts",
        "_pacing",
        "_period_bytes",
        "_period_ms",
        "_read_limit",
        "_response_bytes",
        "_round_trip_ms",
        "_sent_bytes",
        "_slowest_ms",
        "_timeout_ms",
        "_trusts_latency",
        "is_paced",
        "requests_max",
        "since_ms",
    )

    def __init__(self, pacing: Pacing, timeout_ms: int, reads_first: bool) -> None:
        self._pacing = pacing
        self._timeout_ms = timeout_ms
        self._bytes_max = min(BATCH_BYTES, pacing.options.max_queued_bytes // 2)
        last_call = pacing.last_call
        self._first_bytes = min(FIRST_WRITE_BYTES, FIRST_WRITE_BYTES_PER_MS * timeout_ms)
        self._limit = self._first_bytes if last_call.was_fast else self._first_bytes // 2
        self._known_bytes = int((1 + GROWTH) * last_call.sent_bytes)
        self._read_limit = FIRST_READ_BYTES  # until requests queue
        self._response_bytes = last_call.value_bytes if reads_first else 0  # the estimate
        self.requests_max = inf
        if reads_first and not self._response_bytes:
            self.requests_max = min(FIRST_READS, 1 + timeout_ms // FIRST_READ_MS)
        elif not reads_first and not last_call.was_fast:
            self.requests_max = min(FIRST_WRITES, max(1, self._limit // SMALL_WRITE_BYTES))
        self.is_paced = True
        self._has_restarted = self._is_next_alone = False
        self._base_ms = 0
        self._lone_timeouts = 0  # in a row
        self._completed = self._completed_bytes = self._sent_bytes = 0
        self._fastest_ms: dict[type, int] = {}  # by response, since only some wait for a disk
        # The first latencies may include a queue, which the limit of the second period removes.
        self._trusts_latency = last_call.was_fast
        self._round_trip_ms = 0
        # The start of the current period, and the bytes and the highest latency since then.
        self._period_ms = pacing.clock.now_ms()
        self._period_bytes = self._slowest_ms = 0
        self.since_ms = self._period_ms  # nodes that have been silent since then have no backlog

    @property
    def overhead_bytes(self) -> int:
        """What each request in flight counts for, in addition to its own size."""
        return REQUEST_BYTES + self._response_bytes if self.is_paced else 0

    def free_bytes(self, requests: int, sent_bytes: int, has_writes: bool) -> int:
        """Return the room beside these requests in flight, whose own size is `sent_bytes`."""
        if requests + 1 > self.requests_max:
            return 0
        return self.limit(has_writes) - sent_bytes - requests * self.overhead_bytes

    def limit(self, has_writes: bool) -> int:
        """Return how many bytes may be in flight."""
        if not self.is_paced:
            return self._bytes_max
        # A slow disk or a busy node also raises the latency, but needs many small requests.
        least = 0 if self._has_restarted else self._first_bytes // 4
        limit = max(self._limit, least)
        if has_writes:
            small = self._first_bytes + GROWTH * SMALL_WRITE_BYTES * self._completed
            grown = int(max(small, GROWTH * self._completed_bytes))
            return min(limit, max(grown, self._known_bytes), self._bytes_max)
        return min(max(limit, self._read_limit), self._bytes_max)

    def record(
        self, count: int, sent_bytes: int, received_bytes: int, took_ms: int, kind: type
    ) -> None:
        """Record requests that have just succeeded, and the latency of one with this response."""
        size = sent_bytes + received_bytes + count * REQUEST_BYTES
        self._completed += count
        self._completed_bytes += size
        self._sent_bytes += size - received_bytes
        self._lone_timeouts = 0
        average = received_bytes // count
        weight = min(count / min(self._completed, RECENT_RESPONSES), 1)
        estimate = self._response_bytes
        self._response_bytes = max(average, int(estimate + weight * (average - estimate)))
        self._base_ms = min(self._base_ms, took_ms)
        if self._is_next_alone:
            self._record_lone_request(took_ms, size)
        if self._has_restarted:
            self.requests_max += GROWTH * count
        elif self._completed >= FIRST_READS:
            self.requests_max = inf
        else:
            self.requests_max += count
        self._measure(size, size // count, took_ms, kind)

    def _record_lone_request(self, took_ms: int, size: int) -> None:
        """Undo a restart if the first request after it shows that the link was not the cause."""
        self._is_next_alone = False
        unexplained_ms = took_ms - self._round_trip_ms - size // SLOWEST_BYTES_PER_MS
        if unexplained_ms > self._timeout_ms // (2 * TIMEOUT_SHARE):
            self._base_ms, self._has_restarted, self._trusts_latency = took_ms, False, True
            self._limit, self.requests_max = self._first_bytes // 2, FIRST_WRITES

    def was_queued(self, took_ms: int) -> bool:
        """Whether a queue has delayed a successful request for long enough to be sent again."""
        queued_ms = took_ms - max(self._base_ms, self._round_trip_ms)
        is_late = took_ms >= self._timeout_ms // RETRY_SHARE
        return self.is_paced and is_late and queued_ms > self._timeout_ms // TIMEOUT_SHARE

    def _measure(self, size: int, request_bytes: int, took_ms: int, kind: type) -> None:
        """Update the limit. After the first period, it falls only when a period ends."""
        now_ms = self._pacing.clock.now_ms()
        self._round_trip_ms = self._round_trip_ms or self._pacing.round_trip_ms()
        self._slowest_ms = max(self._slowest_ms, took_ms)
        self._period_bytes += size
        self._fastest_ms[kind] = min(self._fastest_ms.get(kind, took_ms), took_ms)
        allowed_ms = self._queue_ms
        if self._trusts_latency:
            allowed_ms = max(allowed_ms, int((1 + GROWTH) * max(self._fastest_ms.values())))
        elapsed_ms = now_ms - self._period_ms
        measured = self._period_bytes * allowed_ms // max(elapsed_ms, self._slowest_ms, 1)
        is_late = self._slowest_ms > allowed_ms
        # A window of a few requests cannot grow by a quarter, so it gets one more if that is safe.
        if not is_late and (took_ms <= self._queue_ms or request_bytes <= self._first_bytes // 2):
            measured += request_bytes
        self._limit = max(self._limit, measured) if self._trusts_latency else measured
        if elapsed_ms >= allowed_ms:
            self._limit, self._trusts_latency = measured, True
            self._period_ms, self._period_bytes, self._slowest_ms = now_ms, 0, 0
            if is_late:
                self._read_limit = 0

    def timed_out(self, was_alone: bool, is_reported: bool) -> bool:
        """Record a timeout, and return whether the caller must wait for a backlog.

        `is_reported` means that a coordinator has reported it. A request that was alone may have
        met a backlog between nodes, or be too large for the link, so one does not end the pacing.
        """
        self._lone_timeouts += was_alone
        is_outage = self._lone_timeouts >= LONE_TIMEOUTS_MAX or (
            was_alone and is_reported and not self._completed
        )
        if not self.is_paced or is_outage or not self._pacing.responsive_nodes(self.since_ms):
            self.stop_pacing()
            return False
        self._restart()
        return True

    @property
    def may_repeat(self) -> bool:
        """Whether to repeat the read that has just timed out. If it was alone, only once."""
        return self._lone_timeouts <= (1 if self._completed else 0)

    def waited(self, backlog_ms: int | None) -> None:
        """Record the wait for a backlog, or None if the nodes have stopped responding.

        A short wait shows that the link was not the cause. That is uncertain if no request has
        been fast, because nodes also queue for each other.
        """
        if backlog_ms is None:
            self.stop_pacing()
            return
        self.since_ms = self._pacing.clock.now_ms() - backlog_ms - 1
        is_uncertain = min(self._fastest_ms.values(), default=0) > self._queue_ms
        if self.is_paced and (
            backlog_ms > self._queue_ms or (is_uncertain and not self._has_restarted)
        ):
            self._restart()
        self._is_next_alone = self.requests_max < 2

    def stop_pacing(self) -> None:
        """Lift the limits for the rest of the call, because nodes are unavailable."""
        self.is_paced, self.requests_max = False, inf

    def _restart(self) -> None:
        """Continue with one request, which also finds the latency without a queue."""
        self._has_restarted, self.requests_max = True, 1
        self._limit = self._read_limit = self._known_bytes = 0
        self._period_bytes = self._slowest_ms = 0
        self._period_ms = self._pacing.clock.now_ms()

    @property
    def _queue_ms(self) -> int:
        """The acceptable latency. A distant client must be able to go from one request to two."""
        return self._timeout_ms // TIMEOUT_SHARE + max(2 * self._round_trip_ms, self._base_ms)

    def finish(self) -> None:
        """Remember what the next call starts with."""
        if self._completed:
            average = self._completed_bytes // self._completed
            was_fast = not self._has_restarted and self._limit >= self._first_bytes
            sent_bytes = max(self._sent_bytes, self._pacing.last_call.sent_bytes)
            sent_bytes = min(sent_bytes, self._limit) if was_fast else 0
            self._pacing.record_call(LastCall(average - REQUEST_BYTES, was_fast, sent_bytes))
