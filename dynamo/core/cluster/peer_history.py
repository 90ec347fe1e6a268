"""One node's opinion of a peer, from the latest rounds of probes (see `outliers`).

A peer is *late* in a round if it took `FACTOR` times as long as the others plus a margin, or if it
reports such a disk or CPU. It is *very late* if it took `STALL_MS` longer still, or did not
respond. It is slow in either of two cases, each of which must be `FACTOR` times rarer for the
other peers:

    persistent     late in half of the last 30 rounds
    intermittent   very late 4 times in the last 60, on separate occasions 15 or more rounds apart

One pause of up to 1.4 seconds is neither. A slow peer has recovered once it has been on time for
its hold time, which doubles with each relapse. One that did not respond at all recovers at once,
the first time, because that was an outage.
"""

from __future__ import annotations

from dynamo.core.cluster.speed import Speed

FACTOR = 3
MARGIN_MS = 10
STALL_MS = 100
SYNC_MARGIN_US, MESSAGE_MARGIN_US = 5_000, 400
# A probe of a busy node may wait for this many of its usual steps, up to a limit.
BUSY_STEPS, BUSY_MS_MAX = 4, 200
ROUNDS, RECENT_ROUNDS = 60, 30
PERSISTENT_MIN, INTERMITTENT_MIN = RECENT_ROUNDS // 2, 4
HOLD_MS, HOLD_MS_MAX = 4_000, 64_000
RELAPSE_MS = 60_000

# The reasons for which a node is slow. They are sent to peers, each with a number.
SILENT, NETWORK, STALLS, LOSS, DISK, CPU = "silent", "network", "stalls", "loss", "disk", "cpu"
Reason = tuple[str, int]
_TEXTS = {
    SILENT: "its peers get no responses from it",
    NETWORK: "its responses take {:,} ms",
    STALLS: "some of its responses take up to {:,} ms",
    LOSS: "{}% of the probes to it are lost",
    DISK: "its disk takes {:,} ms per read or write",
    CPU: "its CPU takes {:,} microseconds per message",
}


def describe(reason: Reason) -> str:
    """Explain a reason, which may be one that only a later release knows."""
    return _TEXTS.get(reason[0], "it is slower than its peers").format(reason[1])


def limit_ms(usual_ms: int) -> int:
    """The round trip above which a peer is late, if the others take `usual_ms`."""
    return FACTOR * usual_ms + MARGIN_MS


def slow_hardware(speed: Speed, usual: Speed) -> Reason | None:
    """Return why a node's disk or CPU is much slower than those of the others, if it is."""
    if speed.sync_us > FACTOR * usual.sync_us + SYNC_MARGIN_US:
        return DISK, speed.sync_us // 1_000
    if speed.message_us > FACTOR * usual.message_us + MESSAGE_MARGIN_US:
        return CPU, speed.message_us
    return None


class PeerHistory:
    """The results of a peer's rounds, one bit each. The latest is the lowest."""

    def __init__(self) -> None:
        self.speed = Speed()
        self.round_trip_ms = 0  # the latest
        self.reason: Reason | None = None  # why it is slow, if it is
        self._hold_ms = HOLD_MS
        self._recovered_ms = -RELAPSE_MS
        self._late_ms = 0  # when it last failed to be on time
        self.clear()

    def clear(self) -> None:
        """Forget the rounds."""
        self.late = self.very_late = self.rounds = 0
        self.unanswered = 0  # consecutive probes
        self.longest_ms = 0
        self._hardware: Reason | None = None

    @property
    def counts(self) -> tuple[int, int]:
        """How often it was late, and very late."""
        return self.late.bit_count(), self.very_late.bit_count()

    @property
    def is_doubtful(self) -> bool:
        """Whether it is slow, or has been late for more than an occasional long step."""
        is_stalling = self.very_late & (1 << RECENT_ROUNDS) - 1
        return bool(self.reason or is_stalling or self.late & 0b111 == 0b111)

    def excess_ms(self, took_ms: int, usual_ms: int) -> int:
        """How late a response is, apart from waiting for the peer's usual work."""
        busy_ms = min(BUSY_STEPS * self.speed.step_us // 1_000, BUSY_MS_MAX)
        return took_ms - busy_ms - limit_ms(usual_ms)

    def record(self, excess_ms: int, hardware: Reason | None) -> None:
        """Add a round."""
        is_late = excess_ms > 0 or hardware is not None
        self.late = (self.late << 1 | is_late) & (1 << RECENT_ROUNDS) - 1
        self.very_late = (self.very_late << 1 | (excess_ms >= STALL_MS)) & (1 << ROUNDS) - 1
        self.rounds = min(self.rounds + 1, ROUNDS)
        self._hardware = hardware

    def update(self, usual: list[int], now_ms: int) -> None:
        """Decide whether the peer is slow. `usual` holds the `counts` of the other peers."""
        (late, very_late), bits = self.counts, self.very_late
        if bits & 1 or late >= PERSISTENT_MIN // 2:
            self._late_ms = now_ms
        is_persistent = late >= max(PERSISTENT_MIN, FACTOR * usual[0])
        span = bits.bit_length() - (bits & -bits).bit_length()
        is_intermittent = (
            very_late >= max(INTERMITTENT_MIN, FACTOR * usual[1])
            and span >= PERSISTENT_MIN
            and (bits & ~(bits >> 1)).bit_count() > 1  # the number of runs of ones
        )
        if self.reason is None:
            if is_persistent or is_intermittent:
                is_relapse = now_ms - self._recovered_ms < RELAPSE_MS
                self._hold_ms = min(2 * self._hold_ms, HOLD_MS_MAX) if is_relapse else HOLD_MS
                self._late_ms, self.reason = now_ms, self._cause()
        elif now_ms - self._late_ms >= self._hold_ms or self._is_outage_over():
            self.reason, self._recovered_ms = None, now_ms
            self.clear()
        elif self.late & 1:
            self.reason = self._cause()

    def _is_outage_over(self) -> bool:
        is_first_outage = self.reason == (SILENT, 0) and self._hold_ms == HOLD_MS
        return is_first_outage and not self.late & 1 and not self.unanswered

    def _is_after_outage(self) -> bool:
        """Whether it responds again, but the rounds being evaluated are from its outage."""
        return self.reason == (SILENT, 0) and self.very_late & 0b11 == 0b11 and not self.unanswered

    def _cause(self) -> Reason:
        if self.unanswered >= PERSISTENT_MIN or self._is_after_outage():
            return SILENT, 0
        if self._hardware is not None:
            return self._hardware
        recent = (1 << PERSISTENT_MIN) - 1
        if self.late & recent == recent and self.round_trip_ms > MARGIN_MS:
            return NETWORK, self.round_trip_ms
        if self.longest_ms > STALL_MS or not self.very_late:
            return STALLS, self.longest_ms
        return LOSS, min(100, 100 * self.very_late.bit_count() // self.rounds)
