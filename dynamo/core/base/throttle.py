"""Rate limiting for background work, with backoff when client requests are queuing.

A token bucket limits bytes per second. A page may overdraw it, and the next page then waits. Pages
of any size therefore get through, and the rate holds over several seconds.

Rows are looked up and merged in the thread that serves clients, so each costs ROW_BYTES on top of
its size. Each request costs REQUEST_BYTES when it is sent, which spaces requests out. Costs scale
with the clients' queuing delay: at ten times the usual delay, background work runs at a tenth of
its rate. It never stops automatically, because a cluster that is always busy must still converge.

Source: riak_kv#689 (tree building that cost a third of throughput).
"""

from __future__ import annotations

from dynamo.core.base.config import Config
from dynamo.core.base.turn import NEVER_MS

# The default rate. Other background work scales with the configured rate relative to this.
DEFAULT_BYTES_PER_S = Config().exchange_bytes_per_s
# A token bucket holds the tokens for this much time.
BURST_MS = 250
ROW_BYTES = 512
# Rows that fill an empty range need no comparison or merge, and cost this many times less.
FILL_FACTOR = 4
# A request costs its sender 0.3 ms, on a machine where a row costs 0.04 ms. If requests were free,
# many would be sent at once and their responses would arrive in one step.
REQUEST_BYTES = 5_000
# The burst that ordinary repair may use after being idle.
PACE_BURST_MS = 20
BUSY_MS = 100  # a node counts as busy for this long after a client request
BACKOFF_THRESHOLD_MS = 2.0  # queuing delay up to which there is no backoff
BACKOFF_MAX = 16.0
# Transfers pause after a client request, because its replicas' responses and the client's next call
# soon follow. Pauses take at most one part in `PAUSE_COST` of the time, apart from a short burst.
PAUSE_MS, PAUSE_COST, PAUSE_BURST_MS = 2, 5, 20


class TokenBucket:
    """A token bucket of bytes, which one page may overdraw."""

    def __init__(self, bytes_per_s: int, now_ms: int, burst_ms: int = BURST_MS) -> None:
        self.rate = bytes_per_s
        self._burst_ms = burst_ms
        self._thousandths = bytes_per_s * burst_ms  # tokens, in thousandths of a byte
        self._at_ms = now_ms
        # (start of the current second, its bytes, the previous second's bytes).
        self._second = (now_ms, 0, 0)

    def per_second(self, now_ms: int) -> int:
        """Bytes taken in the last whole second."""
        began_ms, count, before = self._second
        passed_ms = now_ms - began_ms
        if passed_ms >= 1_000:
            began_ms, count, before = now_ms, 0, count if passed_ms < 2_000 else 0
            self._second = (began_ms, count, before)
        return max(count, before)

    def _fill(self, now_ms: int) -> None:
        passed_ms = max(0, now_ms - self._at_ms)
        self._at_ms = max(now_ms, self._at_ms)
        full = self.rate * self._burst_ms
        self._thousandths = min(full, self._thousandths + passed_ms * self.rate)

    def take(self, count: int, now_ms: int, factor: float = 1.0) -> None:
        """Record `count` bytes and charge `factor` times as many tokens."""
        self._fill(now_ms)
        self._thousandths -= int(count * factor * 1_000)
        self.per_second(now_ms)
        began_ms, so_far, before = self._second
        self._second = (began_ms, so_far + count, before)

    def reserve(self, count: int, now_ms: int) -> None:
        """Set tokens aside for bytes that are expected, or return them if `count` is negative."""
        self._fill(now_ms)
        self._thousandths -= count * 1_000

    def ready_at_ms(self, now_ms: int) -> int:
        """Return when the next page may be requested: `now_ms` or later."""
        self._fill(now_ms)
        return now_ms if self._thousandths > 0 else now_ms + 1 - self._thousandths // self.rate


class RepairThrottle:
    """A node's repair rate limit. Operators can change it at runtime."""

    def __init__(self, bytes_per_s: int, now_ms: int) -> None:
        self._bucket = TokenBucket(bytes_per_s, now_ms, PACE_BURST_MS)
        self._last_request_ms = self._last_message_ms = now_ms - BUSY_MS
        self._wait_ms = 0.0
        self.paused = False
        self.resume_ms = now_ms  # when the pause for the latest client request ends
        self._pause_paid_ms = now_ms  # when enough time has passed for all pauses so far

    @property
    def rate(self) -> int:
        """Bytes per second when no client requests are queuing."""
        return self._bucket.rate

    def set_rate(self, bytes_per_s: int) -> None:
        self._bucket.rate = bytes_per_s

    def record_queue_delay(self, wait_ms: int, now_ms: int) -> None:
        """Record a step's longest client queuing delay, or -1 if only peers sent messages."""
        self._last_message_ms = now_ms
        if wait_ms >= 0:
            self._last_request_ms = now_ms
            if self._pause_paid_ms < now_ms + PAUSE_BURST_MS:
                added_ms = now_ms + PAUSE_MS - max(now_ms, self.resume_ms)
                self._pause_paid_ms = max(now_ms, self._pause_paid_ms) + PAUSE_COST * added_ms
                self.resume_ms = now_ms + PAUSE_MS
        else:
            wait_ms = 0
        self._wait_ms += (wait_ms - self._wait_ms) / 16

    def is_busy(self, now_ms: int) -> bool:
        """Whether there were recent client requests."""
        return now_ms - self._last_request_ms < BUSY_MS

    def idle_at_ms(self) -> int:
        """Return the time from which the node counts as idle, unless another message arrives.

        The gaps between requests that are queuing do not count, because the CPU is then scarce.
        """
        idle_ms = self._last_message_ms + PAUSE_MS
        return max(idle_ms, self._last_request_ms + BUSY_MS) if self.backoff > 1 else idle_ms

    @property
    def backoff(self) -> float:
        """The current backoff factor."""
        return min(BACKOFF_MAX, max(1.0, self._wait_ms / BACKOFF_THRESHOLD_MS))

    def charge_request(self, now_ms: int) -> None:
        """Charge for one request."""
        self._bucket.take(REQUEST_BYTES, now_ms, self.backoff)

    def charge_page(self, rows: int, size: int, now_ms: int, is_new: bool = False) -> None:
        """Charge for a page that was compared or transferred, or whose rows are all new."""
        if not is_new:
            self._bucket.take(size + rows * ROW_BYTES, now_ms, self.backoff)
        elif self.is_busy(now_ms) or self.rate < DEFAULT_BYTES_PER_S:
            self._bucket.take(size + rows * ROW_BYTES // FILL_FACTOR, now_ms, self.backoff)
        else:  # there is neither a client to delay nor an operator's lower limit
            self._bucket.take(size, now_ms, 1 / FILL_FACTOR)

    def ready_at_ms(self, now_ms: int, urgent: bool = False) -> int:
        """Return when the next page may be requested: never while paused, unless it is urgent."""
        return NEVER_MS if self.paused and not urgent else self._bucket.ready_at_ms(now_ms)
