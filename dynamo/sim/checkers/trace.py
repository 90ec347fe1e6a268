"""Hashes all events of a run, so that two runs of a seed can be compared (I16)."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

import msgspec

HASHED_BYTES = 1 << 16  # per call, because a call costs as much as hashing a few hundred bytes

_encode = msgspec.msgpack.Encoder().encode


class Trace:
    """A running hash of all events."""

    __slots__ = ("_hash", "_waiting")

    def __init__(self) -> None:
        self._hash = blake2b(digest_size=16)
        self._waiting = bytearray()

    def note(self, now_ms: int, event: tuple[Any, ...]) -> None:
        """Record an event. It is encoded immediately, so it may be modified afterwards."""
        waiting = self._waiting
        waiting += _encode((now_ms, event))
        if len(waiting) > HASHED_BYTES:
            self._hash.update(waiting)
            waiting.clear()

    @property
    def digest(self) -> str:
        """The hash of all events so far."""
        self._hash.update(self._waiting)
        self._waiting.clear()
        return self._hash.hexdigest()
