"""Tracks whether peers have confirmed that this node's disk is current.

    asking ──▶ vouched      enough peers have sent their state (see `rollback`)
           ──▶ alone        too few responded; the node serves and keeps asking

A node starts as vouched if it has no peers or nothing to lose. While asking, it serves no clients
and does not count toward read quorums.
"""

from __future__ import annotations


class Trust:
    """The state of one life; `rollback` moves it."""

    __slots__ = ("alone", "cautious", "grown", "renewed", "vouched")

    def __init__(self) -> None:
        self.vouched = True  # what is held here counts
        self.alone = False  # this life began to serve though too few others had answered
        self.renewed = False  # its actors are new: no dot of an old copy can be minted again
        self.cautious = False  # rows of this disk may have been collected before this life
        self.grown = False  # something was stored since others heard of this life last

    def ask(self) -> None:
        """Others are asked what they know of the lives of this node."""
        self.vouched = False

    def vouch(self) -> None:
        """Enough of them have answered, or there is nobody to ask."""
        self.vouched = True

    def serve_alone(self) -> None:
        """Too few answer, and availability comes first."""
        self.vouched = self.alone = True

    @property
    def in_doubt(self) -> bool:
        """Whether this disk may lack what was collected, and nobody has said yet (Y5)."""
        return self.cautious and not self.vouched
