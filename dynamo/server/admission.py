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

Sources: Nichols and Jacobson, CoDel, 2012 (judge a queue by waiting time, not by length); Maurer,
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
ROOM_MIN = 4  # client requests per turn, regardless of peer traffic
RESERVED = 64  # admin and ring requests that may bypass the queue in one turn
MEASURED_MIN = 32  # messages; the cost of a smaller turn is mostly fixed overhead
BURST_MS = 50  # the window over which the operator's rate limit applies
PAUSE_MS = 5  # between turns while the rate limit is holding clients back, to form small batches
WAITING_BYTES_MAX = 64 << 20
TURN_BYTES = 8 << 20

LIMITED: m.Kinds = frozenset((m.Put, m.Get, m.Scan, m.Range))

Request = tuple[Any, m.Request, int]  # client, message, sent_at_ms


class Admission:
    """The queue of client requests. `refused` holds those to reject with OVERLOADED."""

    __slots__ = (
        "_bytes",
        "_capacity",
        "_cost_us",
        "_credit",
        "_held",
        "_pace",
        "_peers",
        "_per_s",
        "_ran_ms",
        "_waiting",
        "refused",
    )

    def __init__(self, per_s: int = 0, now_ms: int = 0) -> None:
        """`per_s` is the maximum number of requests admitted per second, or 0 for no limit."""
        self._per_s = per_s
        self._credit = per_s * BURST_MS  # thousandths of a request
        self._waiting: deque[tuple[int, Request]] = deque()  # (enqueue time, request)
        self._held: dict[Any, int] = {}  # client -> its number of queued requests
        self._bytes = 0
        self._cost_us = 50.0  # per message
        self._capacity = _capacity(self._cost_us)
        self._pace = per_s / 1_000 or 10.0  # requests admitted per ms while others are queued
        self._peers = 0.0  # moving average of peer messages per turn
        self._ran_ms = now_ms
        self.refused: list[Request] = []

    def __len__(self) -> int:
        return len(self._waiting)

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

    def patience_ms(self) -> int:
        """How long the next poll may block while requests are queued."""
        return PAUSE_MS if self._per_s and self._credit < 1_000 else 0

    def admit(self, arrived: list[Request], peers: int, now_ms: int) -> list[Request]:
        """Choose the requests for this turn from the queue and from those that just `arrived`.

        `peers` is the number of peer messages in the same turn.
        """
        passed_ms, self._ran_ms = now_ms - self._ran_ms, now_ms
        # Use the average. Each request causes about three peer messages in later turns, so a limit
        # based on a single turn would oscillate.
        self._peers += (peers - self._peers) / 8
        room = max(ROOM_MIN, int(self._capacity - self._peers))
        if self._per_s:
            earned = self._credit + passed_ms * self._per_s
            self._credit = min(self._per_s * BURST_MS, earned)
            room = min(room, max(0, self._credit // 1_000))
        if not self._waiting and len(arrived) <= room:  # nearly always
            if self._per_s:
                self._credit -= 1_000 * sum(type(x) is not m.Wait for _, x, _ in arrived)
            return arrived
        taken: list[Request] = []
        fresh: list[Request] = []
        waits: list[Request] = []
        for request in arrived:
            _, message, _ = request
            ahead = type(message) not in LIMITED and len(taken) < RESERVED
            (waits if type(message) is m.Wait else taken if ahead else fresh).append(request)
        waited = bool(self._waiting)
        self._line_up(fresh, room)
        count = self._serve(taken, room, now_ms)
        self._credit -= 1_000 * count
        if waited:
            self._pace += (count / max(1, passed_ms) - self._pace) / 8
        return taken + waits

    def _line_up(self, requests: list[Request], room: int) -> None:
        """Queue the requests, and reject those that would wait too long."""
        held = self._held
        places = room + int(self._pace * WAIT_MS)
        # Half of the places are reserved, in equal shares per client. Measured with two clients
        # flooding a ring: a third client's 1,200 calls had 20 attempts rejected instead of 374, and
        # its p99 was 108 ms instead of 183.
        kept = places // (2 * len(held.keys() | {request[0] for request in requests}) or 1)
        places -= len(self._waiting)
        for request in requests:
            size, own = _size(request), held.get(request[0], 0)
            if (places > 0 or own < kept) and self._bytes + size <= WAITING_BYTES_MAX:
                places -= 1
                self._bytes += size
                held[request[0]] = own + 1
                self._waiting.append((self._ran_ms, request))
            else:
                self.refused.append(request)

    def _serve(self, taken: list[Request], room: int, now_ms: int) -> int:
        """Admit the oldest queued requests, and return how many."""
        waiting, held, bytes_left, count = self._waiting, self._held, TURN_BYTES, 0
        while waiting and count < room and bytes_left > 0:
            since_ms, request = waiting.popleft()
            size, client = _size(request), request[0]
            if held[client] == 1:
                del held[client]
            else:
                held[client] -= 1
            self._bytes -= size
            if now_ms - since_ms > LATE_MS:
                self.refused.append(request)
                continue
            bytes_left -= size
            count += 1
            taken.append(request)
        return count


def _capacity(cost_us: float) -> float:
    """The number of messages in a full turn, if each takes `cost_us` of CPU time."""
    return min(max(TURN_MS * 1_000 / cost_us, TURN_BATCH), TURN_MS_MAX * 1_000 / cost_us)


def _size(request: Request) -> int:
    """Bytes of the value that a request carries."""
    _, message, _ = request
    return len(message.value) if isinstance(message, m.Put) else 0
