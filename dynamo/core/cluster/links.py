"""Link quality: probe latency and loss for each peer, and this node's event loop lag.

`failure_detector` finds silent peers. These statistics reveal degraded ones that still respond,
such as a machine that stalls repeatedly or a slow or lossy network. They are reported to
operators (see `admin/health/link_checks`) and start outlier detection. Timeouts are extended by a
distant peer's lowest recent round trip; a median would also extend them for an overloaded peer.

    round trip   the median and minimum of the last `SAMPLES` responses, and the all-time minimum. A
                 busy or throttled node is sometimes fast and a slow link never is. A link that has
                 always been slow indicates distance.
    base         the round trip without a queue. It follows the recent minimum, but rises slowly,
                 because a queue that lasts raises that minimum too.
    lost         how many of the last `PROBES` probes had no response before the next was sent, or
                 took `RESENT_MS` longer than usual (Linux's minimum TCP retransmission delay).
                 Consecutive losses count once, because they indicate an outage such as a restart.
    unanswered   the current number of consecutive probes without a response
    late         event loop lag, 75th percentile; caused by pauses, CPU starvation or long steps

At most one probe per `PACE_MS` is sampled, so a busy second or two cannot fill the history.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container

SAMPLES = 10
PROBES = 30
RESENT_MS = 200
PACE_MS = 500
LAG_SAMPLES = 30
DISTANT_MS = 20  # the configured timeouts already allow for shorter round trips
BASE_RISE_MS = 2  # per sample
BASE_MS_MAX = 500  # the longest round trip that is supported

_MASK = (1 << PROBES) - 1


class _Link:
    __slots__ = (
        "base_ms",
        "best_ms",
        "lost",
        "probes",
        "round_trips",
        "sent_ms",
        "seq",
        "unanswered",
    )

    def __init__(self) -> None:
        self.seq = -1  # sequence number of the probe in flight, or -1
        self.sent_ms = 0
        self.round_trips: deque[int] = deque(maxlen=SAMPLES)  # round trips, in ms
        self.best_ms = -1
        self.base_ms = BASE_MS_MAX
        self.probes = 0
        self.lost = 0  # one bit per probe, the latest is the lowest
        self.unanswered = 0  # consecutive unanswered probes

    def note(self, lost: bool) -> None:
        if lost and self.lost & 1:
            return
        self.lost = (self.lost << 1 | lost) & _MASK
        self.probes = min(self.probes + 1, PROBES)


class Links:
    """The link statistics of one node."""

    def __init__(self) -> None:
        self._links: dict[str, _Link] = {}
        self._lags: deque[int] = deque(maxlen=LAG_SAMPLES)
        self.distant: dict[str, int] = {}  # peer -> lowest recent round trip, from DISTANT_MS

    def keep(self, names: Container[str]) -> None:
        """Drop the statistics of all peers except these."""
        self._links = {name: link for name, link in self._links.items() if name in names}
        self.distant = {name: ms for name, ms in self.distant.items() if name in names}

    def sent(self, name: str, seq: int, now_ms: int) -> None:
        """Record that a probe was sent."""
        link = self._links.get(name)
        if link is None:
            link = self._links[name] = _Link()
        elif now_ms - link.sent_ms < PACE_MS:
            return
        if link.seq >= 0:
            link.unanswered += 1
            link.note(lost=True)
        link.seq, link.sent_ms = seq, now_ms

    def answered(self, name: str, seq: int, now_ms: int) -> int:
        """Record a response and return its round trip, or -1 for an earlier or indirect probe."""
        link = self._links.get(name)
        if link is None or link.seq != seq:
            return -1
        link.seq, link.unanswered = -1, 0
        took_ms = max(0, now_ms - link.sent_ms)
        link.note(lost=bool(link.round_trips) and took_ms >= median(link.round_trips) + RESENT_MS)
        link.round_trips.append(took_ms)
        link.best_ms = took_ms if link.best_ms < 0 else min(link.best_ms, took_ms)
        lowest_ms = min(link.round_trips)
        link.base_ms = min(lowest_ms, link.base_ms + BASE_RISE_MS, BASE_MS_MAX)
        if lowest_ms >= DISTANT_MS:
            self.distant[name] = lowest_ms
        else:
            self.distant.pop(name, None)
        return took_ms

    def lowest_ms(self, name: str) -> int:
        """Return the lowest recent round trip to a peer, or 0 if there is none."""
        link = self._links.get(name)
        return 0 if link is None else min(link.round_trips, default=0)

    def base_ms(self, name: str) -> int:
        """Return the round trip to a peer without a queue, or the longest one if it is unknown."""
        link = self._links.get(name)
        return BASE_MS_MAX if link is None else link.base_ms

    def record_lag(self, late_ms: int) -> None:
        """Record that a timer fired `late_ms` late."""
        self._lags.append(late_ms)

    def paused(self) -> None:
        """Discard in-flight probes after this node was paused."""
        for link in self._links.values():
            link.seq = -1

    def report(self) -> dict[str, list[int]]:
        """Return for each peer: the median round trip in ms, the all-time minimum (-1 before the
        first response), the numbers of sampled, lost and currently unanswered probes, and the
        recent minimum.
        """
        return {
            name: [
                median(link.round_trips),
                link.best_ms,
                link.probes,
                link.lost.bit_count(),
                link.unanswered,
                min(link.round_trips, default=-1),
            ]
            for name, link in self._links.items()
        }

    def late_ms(self) -> int:
        """Return the 75th percentile of lag, since a throttled node can often be on time."""
        return sorted(self._lags)[3 * len(self._lags) // 4] if self._lags else 0


def median(of: deque[int]) -> int:
    """Return the lower median, or -1 if there are no values."""
    return sorted(of)[(len(of) - 1) // 2] if of else -1
