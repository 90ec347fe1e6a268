"""Tracks whether peers have confirmed that this node's disk is current.

    asking ──▶ vouched      enough peers have sent their state (see `rollback`)
           ──▶ alone        too few responded; the node serves and keeps asking

A node starts as vouched if it has no peers or nothing to lose. While asking, it serves no clients
and does not count toward read quorums.
"""

from __future__ import annotations


class Trust:
    """The confirmation state of this run, updated by `rollback`."""

    def __init__(self) -> None:
        self.vouched = True  # this node may serve and count in quorums
        self.alone = False  # it started serving although too few peers had responded
        self.renewed = False  # its actors are new, so no dot from an old disk can be reused
        self.cautious = False  # its rows may have been purged while it was down
        self.grown = False  # data was stored since the boot number last increased

    def ask(self) -> None:
        """Start waiting for peers to confirm this node's boot number."""
        self.vouched = False

    def vouch(self) -> None:
        """Record that enough peers confirmed it, or that there are none."""
        self.vouched = True

    def serve_alone(self) -> None:
        """Start serving without confirmation, because too few peers responded."""
        self.vouched = self.alone = True

    @property
    def in_doubt(self) -> bool:
        """Return whether it is still unknown if this disk missed a garbage collection (Y5)."""
        return self.cautious and not self.vouched
