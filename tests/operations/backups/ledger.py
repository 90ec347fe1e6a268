"""The test's own record of the writes, and what a ring must therefore contain.

Every put has a unique number, with which its value starts. A write is causal: it supersedes exactly
the values that its preceding read returned.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

Contents = Mapping[bytes, Collection[int]]  # key -> the numbers of its values
EXPIRY_MARGIN_MS = 2_000  # between the start of a put and the time from which its TTL counts


def number_of(value: bytes) -> int:
    return int(value.partition(b" ")[0])


@dataclass
class Write:
    """A put or delete that may have been applied."""

    number: int
    key: bytes
    is_delete: bool
    seen: Collection[int]
    expires_ms: int  # the earliest time at which it can expire, or 0
    successors: list[Write] = field(default_factory=list, repr=False)


class Promise(NamedTuple):
    """What the acknowledgements up to one moment imply for any later state of the ring."""

    stored: frozenset[int]  # these puts are present, expired or superseded
    removed: frozenset[int]  # these were overwritten or deleted

    def __and__(self, other: Promise) -> Promise:
        return Promise(self.stored & other.stored, self.removed & other.removed)


class Differences(NamedTuple):
    missing: list[Write]
    resurrected: list[Write]


class Ledger:
    """The writes to one ring."""

    def __init__(self) -> None:
        self.writes: list[Write] = []
        self.promise = Promise(frozenset(), frozenset())

    @property
    def keys(self) -> list[bytes]:
        return sorted({write.key for write in self.writes})

    def begin(self, key: bytes, is_delete: bool, seen: Iterable[int], expires_ms: int) -> Write:
        """Record a write before it is sent."""
        write = Write(len(self.writes), key, is_delete, list(seen), expires_ms)
        self.writes.append(write)
        for number in write.seen:
            self.writes[number].successors.append(write)
        return write

    def acknowledge(self, write: Write) -> None:
        stored, removed = self.promise
        stored |= set() if write.is_delete else {write.number}
        self.promise = Promise(stored, removed.union(write.seen))

    def reject(self, write: Write) -> None:
        """Record that a write is known to have had no effect, so it explains no missing value."""
        for number in write.seen:
            self.writes[number].successors.remove(write)

    def compare(self, promise: Promise, contents: Contents, wall_ms: int) -> Differences:
        """Return the writes for which `contents`, as read at `wall_ms`, break a promise."""
        present = {number for numbers in contents.values() for number in numbers}
        for key, numbers in contents.items():
            assert all(self.writes[x].key == key for x in numbers), f"{key!r} has a foreign value"

        def is_explained(write: Write) -> bool:
            if write.is_delete or write.number in present or 0 < write.expires_ms <= wall_ms:
                return True
            return any(map(is_explained, write.successors))

        expired = {x.number for x in self.writes if 0 < x.expires_ms < wall_ms - EXPIRY_MARGIN_MS}
        stored = [self.writes[number] for number in sorted(promise.stored)]
        return Differences(
            [write for write in stored if not is_explained(write)],
            [self.writes[number] for number in sorted(present & (promise.removed | expired))],
        )

    def excuse(self, surviving: Contents, exposed: Collection[bytes], wall_ms: int) -> None:
        """Give up the writes that were only on disks that the test has destroyed or damaged.

        A damaged store may return an older value of one of its keys, which are `exposed`. That is
        excused if no other disk has the key.
        """
        missing, resurrected = self.compare(self.promise, surviving, wall_ms)
        resurrected += [x for x in self.writes if x.key in exposed and x.key not in surviving]
        self.promise = Promise(
            self.promise.stored - {write.number for write in missing},
            self.promise.removed - {write.number for write in resurrected},
        )
