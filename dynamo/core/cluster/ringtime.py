"""Ring time: the shared clock for expiry and last write wins.

A wrong wall clock would lose data. On a node that is an hour ahead, shorter-lived values would
expire immediately, and its writes would beat later ones. Each node therefore corrects its clock
with the times that peers report in probe responses:

    ring time = monotonic clock + offset
    offset    = own wall clock, clamped between the two middle peer clocks (+- SLACK_MS)

The result is the median of all clocks. While a majority of clocks are correct, ring time is correct
on every node and unaffected by clock jumps. A nearly correct clock is used unchanged, because peer
readings are stale by the response latency.

With an even number of clocks, the earlier middle one is used. From three clocks on, one wrong clock
has no effect. A node that reaches only one peer after a restart therefore counts that peer's ring
time as a third clock, if the peer still knows three. Otherwise, either of two clocks that disagree
may be wrong, so each use takes the safe one:

    checking an expiry   the earlier (ring time)   a value is not hidden or purged early
    a timestamp          the earlier (ring time)   a write does not beat later ones
    starting a TTL       the later (`latest`)      the value outlives its TTL on every node

The monotonic clock stops while a machine is suspended, so all readings fall behind. Locally, that
looks like a jump of the wall clock. A TTL starts later by that jump until the next reading. If that
peer seems to have made the same jump, all readings are advanced by it.

A member's reading is kept while it is down; otherwise, the last running node would revert to its
own clock. That of a node that is not a member is dropped, because it may never return. If it was
the only reading, it remains as a second clock until another member responds. For the time before
the first reading, see `startup_clock`.

Nodes agree on the median only if they count the same clocks, but a restart loses all readings. A
probe therefore names the members that its sender cannot reach, and the response relays their
clocks. Of two readings of such a clock, the later one is kept. All connected nodes thus arrive at
the same one, and a reading that has fallen behind in a suspension replaces no other.

Stored timestamps are in ring time. They are equal on all replicas and are never adjusted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

SLACK_MS = 50
# A clock before this date (July 2017) was never set, as on a machine without a battery.
SET_MS = 1_500_000_000_000
VALID_MS_MAX = 1 << 48  # a later reading (after the year 10,000) is ignored
_FAR_MS = 1 << 62


class RingTime:
    """The clocks of peers, as offsets of this node's monotonic clock."""

    def __init__(self) -> None:
        self._offsets: dict[str, int] = {}
        self._assumed: list[int] = []  # replaces the offsets until there is one
        self._peer_median: dict[str, int] = {}  # the offset of the latest peer's own ring time
        self._restored: list[int] = []  # the offset of the median before this node restarted
        self._own_ms = _FAR_MS  # the offset of this node's wall clock at the latest reading
        self.has_readings = False
        self.has_two_clocks = False  # otherwise `latest` is the wall clock whenever `at` is
        # Bounds on the median of all clocks, whatever this node's own clock reads.
        self._low_ms, self._high_ms = -_FAR_MS, _FAR_MS
        self._near_low_ms, self._near_high_ms = -_FAR_MS, _FAR_MS  # the same, with the slack

    def __contains__(self, peer: str) -> bool:
        return peer in self._offsets

    def set_peers(self, peers: Collection[str]) -> None:
        """Use only the clocks of these peers."""
        for peer in [name for name in self._offsets if name not in peers]:
            self.forget(peer, may_assume=True)
        if not peers:
            self._assumed, self._restored = [], []
        elif len(peers) == 1 and self._restored:  # no third clock will ever replace it
            self._assumed, self._restored = [] if self._offsets else self._restored, []
        self._update_bounds()

    def forget(self, peer: str, may_assume: bool = False) -> None:
        """Drop a peer's reading. If `may_assume`, the last one remains as a second clock."""
        offset_ms = self._offsets.pop(peer, None)
        if may_assume and offset_ms is not None and not self._offsets:
            self._assumed = [offset_ms]
        self._update_bounds()

    def assume(self, wall_ms: int, now_ms: int) -> None:
        """Assume that a second clock reads `wall_ms`, until a peer reports its own."""
        self._assumed = [wall_ms - now_ms] if wall_ms >= SET_MS else []
        self._update_bounds()

    def restore(self, median_ms: int, now_ms: int, wall_ms: int) -> None:
        """Use a median from before this node's restart, until two peers report their clocks."""
        self._restored, self._own_ms = [median_ms - now_ms], wall_ms - now_ms
        self._update_bounds()

    def record(
        self, peer: str, wall_ms: int, sent_at_ms: int, own_ms: int = 0, median_ms: int = 0
    ) -> bool:
        """Record that a peer's wall clock read `wall_ms` at local monotonic time `sent_at_ms`.

        `own_ms` is this node's wall clock at that time, and `median_ms` the result of the peer's
        `median`, if they are known. Returns False if a jump of that clock made it unusable.
        """
        if own_ms and not self._explain_jump(peer, wall_ms - sent_at_ms, own_ms - sent_at_ms):
            return False
        self._peer_median = {peer: median_ms - sent_at_ms} if median_ms >= SET_MS else {}
        if not SET_MS <= wall_ms < VALID_MS_MAX:
            self._offsets.pop(peer, None)
        else:
            self._offsets[peer] = wall_ms - sent_at_ms
            self._assumed = []
        self._update_bounds()
        return True

    def readings(self, peers: Iterable[str], now_ms: int, wall_ms: int) -> dict[str, int]:
        """Return the current time on the known clocks of these peers, for another node."""
        if wall_ms - now_ms - self._own_ms > SLACK_MS:
            return {}  # this machine may have been suspended
        return {peer: now_ms + self._offsets[peer] for peer in peers if peer in self._offsets}

    def record_relayed(self, peer: str, wall_ms: int, sent_at_ms: int, now_ms: int) -> None:
        """Record another node's reading of a peer's clock, unless a later one is known.

        Only its arrival time is certain. If the estimated `sent_at_ms` could advance a reading,
        two nodes might keep advancing each other's.
        """
        if not SET_MS <= wall_ms < VALID_MS_MAX:
            return
        if peer in self._offsets:
            self._offsets[peer] = max(self._offsets[peer], wall_ms - now_ms)
        else:
            self._offsets[peer] = wall_ms - sent_at_ms
        self._update_bounds()

    def _explain_jump(self, peer: str, offset_ms: int, own_ms: int) -> bool:
        """Advance all readings if this one shows a suspension. Return False if it cannot tell.

        A peer without an earlier reading is compared with ring time, so its clock must be right.
        """
        jump_ms = own_ms - self._own_ms
        if jump_ms > SLACK_MS and self._offsets:
            ring_ms = max(self._low_ms, min(self._own_ms, self._high_ms))
            peer_jump_ms = offset_ms - self._offsets.get(peer, ring_ms)
            if abs(peer_jump_ms - jump_ms) < jump_ms // 2:
                self._offsets = {name: at + jump_ms for name, at in self._offsets.items()}
            elif peer not in self._offsets and abs(peer_jump_ms) > jump_ms // 2:
                return False
        self._own_ms = own_ms
        return True

    def _update_bounds(self) -> None:
        self.has_readings = bool(self._offsets)
        offsets = list(self._offsets.values())
        if not offsets:
            offsets = self._restored * 2 or self._assumed
        elif len(offsets) == 1:
            relayed = [at for peer, at in self._peer_median.items() if peer in self._offsets]
            offsets += relayed or self._restored
        else:
            self._restored = []
        offsets = sorted(offsets)
        middle = len(offsets) // 2
        self._high_ms = offsets[middle] if offsets else _FAR_MS
        self._low_ms = offsets[middle - 1] if middle else -_FAR_MS
        self._near_low_ms, self._near_high_ms = self._low_ms - SLACK_MS, self._high_ms + SLACK_MS
        self.has_two_clocks = len(offsets) == 1

    def at(self, now_ms: int, wall_ms: int) -> int:
        """Return the ring time for these readings of the local clocks."""
        near = self._near_low_ms <= wall_ms - now_ms <= self._near_high_ms
        if (near and wall_ms >= SET_MS) or self._high_ms == _FAR_MS:
            return wall_ms
        return now_ms + self._median_ms(now_ms, wall_ms)

    def median(self, now_ms: int, wall_ms: int) -> int:
        """Return the ring time if it is based on the readings of three clocks or more, or 0."""
        return self.at(now_ms, wall_ms) if len(self._offsets) > 1 or self._restored else 0

    def latest(self, now_ms: int, wall_ms: int) -> int:
        """Return the latest time that it can be if one clock is wrong. A TTL starts then."""
        if self.has_two_clocks:
            other_ms = now_ms + self._high_ms
            return other_ms if other_ms > wall_ms + SLACK_MS else wall_ms
        ring_ms, jump_ms = self.at(now_ms, wall_ms), wall_ms - now_ms - self._own_ms
        return ring_ms + jump_ms if jump_ms > SLACK_MS and ring_ms != wall_ms else ring_ms

    def confirmed(self, now_ms: int, wall_ms: int) -> int:
        """Return the latest time that ring time and at least two clocks have reached, or 0."""
        if not self._offsets:
            return 0
        second_latest_ms = sorted([wall_ms - now_ms, *self._offsets.values()])[-2]
        return min(self.at(now_ms, wall_ms), now_ms + second_latest_ms)

    def ahead_ms(self, now_ms: int, wall_ms: int) -> int | None:
        """Return how far the wall clock is ahead of the median, or None without peer readings."""
        if not self._offsets:
            return None
        return wall_ms - now_ms - self._median_ms(now_ms, wall_ms)

    def _median_ms(self, now_ms: int, wall_ms: int) -> int:
        if wall_ms < SET_MS:
            return self._high_ms
        return max(self._low_ms, min(wall_ms - now_ms, self._high_ms))
