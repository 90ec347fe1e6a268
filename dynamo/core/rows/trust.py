"""Tracks whether peers have confirmed that this node's disk is current.

    asking ──▶ confirmed    enough peers have sent their state (see `rollback`)
           ──▶ alone        too few responded; the node serves and keeps asking

A node starts as confirmed if it has no peers or nothing to lose. While asking, it serves no clients
and does not count toward read quorums.
"""

from __future__ import annotations


class DiskTrust:
    """The confirmation state of this run, updated by `rollback`."""

    def __init__(self) -> None:
        self.confirmed = True  # this node may serve and count in quorums
        self.has_new_actors = False  # its actors are new, so no dot from an old disk can be reused
        self.may_have_missed_gc = False  # its rows may have been purged while it was down
        self.has_new_data = False  # data was stored since the boot number last increased

    def await_confirmation(self) -> None:
        """Start waiting for peers to confirm this node's boot number."""
        self.confirmed = False

    def confirm(self) -> None:
        """Start serving, because enough peers have responded or the wait has ended."""
        self.confirmed = True

    @property
    def in_doubt(self) -> bool:
        """Return whether it is still unknown if this disk missed a garbage collection (Y5)."""
        return self.may_have_missed_gc and not self.confirmed
