"""The state of the current step, shared by all components of a node."""

from __future__ import annotations

# Later than any time. The expiry index stores it, and a TTL must be below it.
NEVER_MS = 1 << 62


class Turn:
    """The current step's number and time, and the flags that components set during it."""

    def __init__(self) -> None:
        self.step = 0  # the number of the current step
        self.now_ms = 0  # monotonic time
        self.wall_ms = 0  # the cluster's wall clock, for timestamps and for checking an expiry
        self.latest_ms = 0  # the start of a TTL: later than `wall_ms` if the clocks leave doubt
        # Peers will be told something that must survive a crash, so end with a synced commit.
        self.sync = False
        # Background work is pending regardless of timers. Run it in this step or the next.
        self.awake = True
        # A backup is waiting for this node's snapshot until then (see `admin/backup`).
        self.backup_until_ms = -NEVER_MS
        self.is_paused = False  # the disk has no space at all (see `write_pause`)
        self.offers_inbox = False  # the server may hold the remaining messages (see `prefetch`)
        self.wrote = False  # a row was written in this step
        # The ring uses sites or has changed N (see `ClusterState.use_sites`).
        self.has_sites = False

    @property
    def awaits_snapshot(self) -> bool:
        """Whether data must stay here although other nodes have it: their snapshots may not."""
        return self.now_ms < self.backup_until_ms
