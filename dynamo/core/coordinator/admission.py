"""Admission control: which client requests run in a loop iteration, wait, or are rejected.

    peers ────────────────────────────────▶ ┐
    admin: RING STATUS CHANGE ────────────▶ ├─▶ one turn of bounded CPU time
    PUT GET SCAN ──▶ capacity? ──yes──────▶ ┘
                     no ──▶ wait up to WAIT_MS ──▶ later turns, in order
                     wait would be longer ──▶ OVERLOADED immediately

Each client has a few reserved places in the queue, so a heavy client cannot starve a light one.

WAIT requests bypass the queue and the rate limit: they are cheap, and have their own bound.

Peer messages come first and are never rejected, because they are probes or complete requests that
were already admitted. Clients get the rest of the turn.

Without admission control, a turn under overload would exceed the replica timeout. Coordinators
would then hedge and write hints, and clients would send retries, which cost more than first
attempts. In a measurement, throughput fell from 5,800 to 40 operations per second.

The cost of a request is measured as the CPU time of whole turns, so a slow disk does not count as
work. `per_s` is the operator's rate limit, and uses the same queue.

Sources: Nichols and Jacobson, CoDel, 2012 (measure a queue by waiting time, not by length); Maurer,
"Fail at Scale", 2015.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from dynamo.core.base import messages as m

# A turn gets the CPU time for TURN_BATCH messages, within these bounds. On a slow machine, shorter
# turns would spend most of their time on frames and commits. A put can take six turns of three
# nodes, which must fit well within the replica timeout.
TURN_MS, TURN_MS_MAX = 3, 12
TURN_BATCH = 512
# Well below the time a client waits for its first attempt, a third of its timeout, and below the
# age at which a put must ask other replicas whether they applied it (`writes.LATE_SHARE`).
WAIT_MS = 40
# A request that has still waited this long has been abandoned by its client, or soon will be.
LATE_MS = 2 * WAIT_MS
SLOTS_MIN = 4  # client requests per turn, regardless of peer traffic
BYPASS_MAX = 64  # admin and ring requests that may bypass the queue in one turn
MEASURED_MIN = 32  # messages; the cost of a smaller turn is mostly fixed overhead
BURST_MS = 50  # the window over which the operator's rate limit applies
PAUSE_MS = 5  # between turns while the rate limit is holding clients back, to form small batches
WAITING_BYTES_MAX = 64 << 20
TURN_BYTES = 8 << 20

LIMITED_KINDS: m.Kinds = frozenset((m.Put, m.Get, m.Scan, m.Range))

Request = tuple[Any, m.Request, int]  # client, message, sent_at_ms


class Admission:
    """The queue of client requests. `rejected` holds those to reject with OVERLOADED."""

    __slots__ = (
        "_admitted_per_ms",
        "_capacity",
        "_cost_us",
        "_credit",
        "_last_turn_ms",
        "_peer_messages",
        "_per_s",
        "_queue",
        "_queued_by_client",
        "is_limiting",
        "queued_bytes",
        "rejected",
    )

    def __init__(self, per_s: int = 0, now_ms: int = 0) -> None:
        """`per_s` is the maximum number of requests admitted per second, or 0 for no limit."""
        self._per_s = per_s
        self._credit = per_s * BURST_MS  # thousandths of a request
        self._queue: deque[tuple[int, Request]] = deque()  # (enqueue time, request)
        self._queued_by_client: dict[Any, int] = {}  # client -> its number of queued requests
        self.queued_bytes = 0
        self._cost_us = 50.0  # per message
        self._capacity = _capacity(self._cost_us)
        # Requests admitted per ms while others are queued.
        self._admitted_per_ms = per_s / 1_000 or 10.0
        self._peer_messages = 0.0  # moving average of peer messages per turn
        self._last_turn_ms = now_ms
        self.is_limiting = per_s > 0  # a request that arrives alone might have to wait
        self.rejected: list[Request] = []

    def __len__(self) -> int:
        return len(self._queue)

    def measure(self, cpu_us: float, messages: int) -> None:
        """Record the CPU time of a turn and the number of messages it handled."""
        if messages >= MEASURED_MIN:
            # Cap the sample at twice the estimate, because a turn occasionally does other work.
            cost_us = min(cpu_us / messages, 2 * self._cost_us)
            self._cost_us += (cost_us - self._cost_us) / 8
            self._capacity = _capacity(self._cost_us)

    def share_puts(self, inbox: list[tuple[Any, m.Message, int]], replicas: int) -> None:
        """Charge this turn's puts to the rate limits of all their replicas, in equal parts.

        Otherwise, a ring with one primary would accept only as many writes as a single node.
        """
        part = 1_000 // replicas
        for _, message, _ in inbox:
            if type(message) is m.Put:
                self._credit += 1_000 - part  # `admit` has charged a whole request
            elif type(message) is m.Replicate and message.actor:  # not a repair or a handoff
                self._credit = max(self._credit - part, -self._per_s * BURST_MS)
            elif type(message) is m.ReplicateBatch:
                self._credit = max(self._credit - part * len(message.rows), -self._per_s * BURST_MS)

    def poll_timeout_ms(self) -> int:
        """How long the next poll may block while requests are queued."""
        return PAUSE_MS if self._per_s and self._credit < 1_000 else 0

    def admit(self, arrived: list[Request], peers: int, now_ms: int) -> list[Request]:
        """Choose the requests for this turn from the queue and from those that just `arrived`.

        `peers` is the number of peer messages in the same turn.
        """
        elapsed_ms, self._last_turn_ms = now_ms - self._last_turn_ms, now_ms
        # Use the average. Each request causes about three peer messages in later turns, so a limit
        # based on a single turn would oscillate.
        self._peer_messages += (peers - self._peer_messages) / 8
        slots = max(SLOTS_MIN, int(self._capacity - self._peer_messages))
        if self._per_s:
            earned = self._credit + elapsed_ms * self._per_s
            self._credit = min(self._per_s * BURST_MS, earned)
            slots = min(slots, max(0, self._credit // 1_000))
        if not self._queue and len(arrived) <= slots:  # nearly always
            if self._per_s:
                self._credit -= 1_000 * sum(type(x) is not m.Wait for _, x, _ in arrived)
            return arrived
        admitted: list[Request] = []
        to_queue: list[Request] = []
        waits: list[Request] = []
        for request in arrived:
            _, message, _ = request
            bypass = type(message) not in LIMITED_KINDS and len(admitted) < BYPASS_MAX
            (waits if type(message) is m.Wait else admitted if bypass else to_queue).append(request)
        had_queue = bool(self._queue)
        self._enqueue(to_queue, slots)
        count = self._dequeue(admitted, slots, now_ms)
        self.is_limiting = bool(self._per_s or self._queue)
        self._credit -= 1_000 * count
        if had_queue:
            self._admitted_per_ms += (count / max(1, elapsed_ms) - self._admitted_per_ms) / 8
        return admitted + waits

    def _enqueue(self, requests: list[Request], slots: int) -> None:
        """Queue the requests, and reject those that would wait too long."""
        queued = self._queued_by_client
        capacity = slots + int(self._admitted_per_ms * WAIT_MS)
        # Half of the places are reserved, in equal shares per client. Measured with two clients
        # flooding a ring: a third client's 1,200 calls had 20 attempts rejected instead of 374, and
        # its p99 was 108 ms instead of 183.
        reserved = capacity // (2 * len(queued.keys() | {request[0] for request in requests}) or 1)
        capacity -= len(self._queue)
        for request in requests:
            size, count = _size(request), queued.get(request[0], 0)
            if (capacity > 0 or count < reserved) and self.queued_bytes + size <= WAITING_BYTES_MAX:
                capacity -= 1
                self.queued_bytes += size
                queued[request[0]] = count + 1
                self._queue.append((self._last_turn_ms, request))
            else:
                self.rejected.append(request)

    def _dequeue(self, admitted: list[Request], slots: int, now_ms: int) -> int:
        """Admit the oldest queued requests, and return how many."""
        queue, queued, bytes_left, count = self._queue, self._queued_by_client, TURN_BYTES, 0
        while queue and count < slots and bytes_left > 0:
            since_ms, request = queue.popleft()
            size, client = _size(request), request[0]
            if queued[client] == 1:
                del queued[client]
            else:
                queued[client] -= 1
            self.queued_bytes -= size
            if now_ms - since_ms > LATE_MS:
                self.rejected.append(request)
                continue
            bytes_left -= size
            count += 1
            admitted.append(request)
        return count


def _capacity(cost_us: float) -> float:
    """The number of messages in a full turn, if each takes `cost_us` of CPU time."""
    return min(max(TURN_MS * 1_000 / cost_us, TURN_BATCH), TURN_MS_MAX * 1_000 / cost_us)


def _size(request: Request) -> int:
    """Bytes of the value that a request carries."""
    _, message, _ = request
    return len(message.value) if isinstance(message, m.Put) else 0
