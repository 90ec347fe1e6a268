"""The identity of a ring, which distinguishes it from a recreated ring of the same name."""

from __future__ import annotations

from typing import Any, NamedTuple

from dynamo.client.errors import WrongRing


class RingId(NamedTuple):
    """A ring's name, and the cluster tag that distinguishes it from other rings of that name."""

    name: str
    tag: bytes


class RingConstraint:
    """The ring that `subject`, such as "scan", has used, and to which it is restricted."""

    __slots__ = ("_subject", "tags")

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self.tags: dict[str, bytes] = {}  # by ring name, since a session may use several clients

    def bind(self, ring: RingId) -> None:
        """Record that `ring` has responded."""
        self.tags.setdefault(ring.name, ring.tag)

    def error(self, ring: RingId, **facts: Any) -> WrongRing | None:
        """The error for using `ring`, or None if that is allowed."""
        if self.tags.get(ring.name, ring.tag) == ring.tag:
            return None
        return WrongRing(
            f"this {self._subject} began on another ring: {ring.name!r} has been recreated since",
            hint=f"Start a new {self._subject}",
            **facts,
        )
