"""Tracks whether peers have confirmed that this node's disk is current.

    asking ──▶ vouched      enough peers have sent their state (see `rollback`)
           ──▶ alone        too few responded; the node serves and keeps asking

A node starts as vouched if it has no peers or nothing to lose. While asking, it serves no clients
and does not count toward read quorums.
"""

from __future__ import annotations


class Trust:
    """The confirmation state of this run, updated by `rollback`."""

    __slots__ = ("alone", "cautious", "grown", "renewed", "vouched")

    def __init__(self) -> None:
        self.vouched = True  # what is held here counts
        self.alone = False  # this life began to serve though too few others had answered
        self.renewed = False  # its actors are new: no dot of an old copy can be minted again
        self.cautious = False  # rows of this disk may have been collected before this life
        self.grown = False  # something was stored since others heard of this life last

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
        """Whether it is still unknown if this disk missed a garbage collection (Y5)."""
        return self.cautious and not self.vouched
