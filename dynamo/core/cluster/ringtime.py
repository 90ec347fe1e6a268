"""Ring time: the shared clock for expiry and last write wins.

A wrong wall clock would lose data. On a node that is an hour ahead, shorter-lived values would
expire immediately, and its writes would beat later ones. Each node therefore corrects its clock
with the times that peers report in probe responses:

    ring time = monotonic clock + offset
    offset    = own wall clock, clamped between the two middle peer clocks (+- SLACK_MS)

The result is the median of all clocks. While a majority of clocks are correct, ring time is correct
on every node and unaffected by clock jumps. A nearly correct clock is used unchanged, because peer
readings are stale by the response latency.

With an even number of clocks, the earlier middle one is used, since late expiry loses no data. Two
nodes that disagree thus both follow the earlier clock. A member's reading is kept while it is down;
otherwise, the last running node would revert to its own clock. That of a node that is not a member
is dropped, because it may never return.

Stored timestamps are in ring time. They are equal on all replicas and are never adjusted.
"""

from __future__ import annotations

from collections.abc import Collection

SLACK_MS = 50
# A clock before this date (July 2017) was never set, as on a machine without a battery.
SET_MS = 1_500_000_000_000
_FAR_MS = 1 << 62


class RingTime:
    """The clocks of peers, as offsets of this node's monotonic clock."""

    def __init__(self) -> None:
        self._offsets: dict[str, int] = {}
        # Bounds on the median of all clocks, whatever this node's own clock reads.
        self._low_ms, self._high_ms = -_FAR_MS, _FAR_MS

    def __contains__(self, peer: str) -> bool:
        return peer in self._offsets

    def set_peers(self, peers: Collection[str]) -> None:
        """Use only the clocks of these peers."""
        self._offsets = {name: at for name, at in self._offsets.items() if name in peers}
        self._update_bounds()

    def forget(self, peer: str) -> None:
        """Drop a peer's reading until it reports another."""
        self.set_peers(self._offsets.keys() - {peer})

    def record(self, peer: str, wall_ms: int, sent_at_ms: int) -> None:
        """Record that a peer's wall clock read `wall_ms` at local monotonic time `sent_at_ms`."""
        if wall_ms < SET_MS:
            self._offsets.pop(peer, None)
        else:
            self._offsets[peer] = wall_ms - sent_at_ms
        self._update_bounds()

    def _update_bounds(self) -> None:
        offsets = sorted(self._offsets.values())
        middle = len(offsets) // 2
        self._high_ms = offsets[middle] if offsets else _FAR_MS
        self._low_ms = offsets[middle - 1] if middle else -_FAR_MS

    def at(self, now_ms: int, wall_ms: int) -> int:
        """Return the ring time for these readings of the local clocks."""
        near = self._low_ms - SLACK_MS <= wall_ms - now_ms <= self._high_ms + SLACK_MS
        if (near and wall_ms >= SET_MS) or not self._offsets:
            return wall_ms
        return now_ms + self._median_ms(now_ms, wall_ms)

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
