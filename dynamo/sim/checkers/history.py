"""The client history of each key: every write, what it supersedes, and its outcome.

The ground truth comes only from client calls. A key's writes are numbered in the order in which
they began, and a set of writes is an int bitmask. Testing whether a write is covered takes one `&`,
so checks stay cheap on a key with a thousand writes.

    a  put 1, blind              past {}
    b  put 2, blind              past {}
    a  read -> {1, 2}            seen {1, 2}
    a  put 3 over that read      past {1, 2}
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dynamo.core.base import groups
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.hardware.machine import NEVER_MS

OPEN, OK, FAIL, INFO = "open", "ok", "fail", "info"

Seen = int  # a set of writes of one key, as bits


class Scope(NamedTuple):
    """The site of a call, and the number of sites in which it needs its consistency level."""

    site: str = ""
    sites: int = 1


LOCAL = Scope()  # in a ring with one site
UNSENT = Scope("", 0)  # of a write that its site may have lost before other sites had it
EVERY_SITE = 255


class Violation(NamedTuple):
    """An invariant violation: the invariant's id (`number`), the `key` or b"", and a `text`."""

    number: str
    key: bytes
    text: str

    def __str__(self) -> str:
        key = self.key
        name = groups.label(key) if groups.is_grouped(key) else key.decode(errors="replace")
        return f"{self.number} {name}: {self.text}"


class Write:
    """One logical put or delete, however often it was sent."""

    __slots__ = (
        "anew",
        "attempts",
        "begun_ms",
        "bit",
        "change",
        "delete",
        "ended_ms",
        "exemption",
        "frail",
        "kept",
        "key",
        "last_round_ms",
        "mortal",
        "opaque",
        "past",
        "payload",
        "plain",
        "requests",
        "scope",
        "status",
        "strict",
        "uid",
        "unread",
    )

    def __init__(
        self, key: bytes, uid: str, bit: int, past: Seen, opaque: bool, delete: bool, now_ms: int
    ) -> None:
        self.key = key
        self.uid = uid
        self.bit = bit
        self.past = past
        # What its context covers is unknown, so it is reported but not checked.
        self.opaque = opaque
        self.delete = delete
        self.begun_ms = now_ms
        self.ended_ms = NEVER_MS
        self.status = OPEN
        self.payload: bytes | None = None  # the exact bytes, if they are compared
        self.strict = False  # W replicas acknowledged it
        self.scope = LOCAL
        self.frail = False  # it requested or reached too few disks to survive the loss of one
        self.exemption: Exemption | None = None  # permits its absence at rest
        self.mortal = False  # it carries a time to live
        self.unread = False  # written without reading the siblings, which may remain
        self.kept = False  # some disk has committed it
        self.change = ""  # the first write of the `modify` call that it is an attempt of
        self.plain = False  # its application overwrote the key without reading it
        self.requests = 0  # sent by its client, in all rounds
        self.last_round_ms = -1  # when it last continued with the context of a conflict
        self.attempts = 1
        self.anew = False  # it got two dots in one attempt, though no disk lost it (`DotChecker`)

    def __repr__(self) -> str:
        what = "delete" if self.delete else "put"
        ended = self.ended_ms if self.ended_ms != NEVER_MS else ""
        return f"{what} {self.uid} {self.status} {self.begun_ms}..{ended}"


class Acknowledged(NamedTuple):
    """A stored put, with the time, site and node of its acknowledgement."""

    at_ms: int
    site: str
    write: Write
    node: str = ""
    acked: tuple[str, ...] = ()  # the nodes that stored it in time


class KeyHistory:
    """The writes of one key, and the subsets that checks often need."""

    __slots__ = ("deleted", "expires", "perhaps", "strict", "strictly_past", "writes")

    def __init__(self) -> None:
        self.writes: list[Write] = []
        # Deletes and expiring puts that have not failed, and all writes that they cover. They are
        # invisible, or soon will be, and an empty read may carry a context that covers one. Each
        # therefore excuses the absence of these writes.
        self.deleted: Seen = 0
        self.expires = False  # its writes have a time to live that they do not state themselves
        self.perhaps: Seen = 0  # possibly replaced by puts whose coverage only their nodes know
        self.strict: Seen = 0  # acknowledged by W replicas
        self.strictly_past: Seen = 0  # covered by one of those

    def begin(self, key: bytes, uid: str, seen: Seen | None, delete: bool, now_ms: int) -> Write:
        write = Write(key, uid, 1 << len(self.writes), seen or 0, seen is None, delete, now_ms)
        self.writes.append(write)
        if delete:
            self.deleted |= write.bit | write.past
        elif self.expires:
            self.note_mortal(write)
        return write

    def note_mortal(self, write: Write) -> None:
        """Record that a write has a time to live."""
        write.mortal = True
        self.deleted |= write.bit | write.past

    def end(self, write: Write) -> None:
        """Note how a write ended."""
        if write.status == FAIL and (write.delete or write.mortal):
            self.deleted = 0
            for other in self.writes:
                if (other.delete or other.mortal) and other.status != FAIL:
                    self.deleted |= other.bit | other.past

    def note_strict(self, write: Write) -> None:
        """Record that W replicas acknowledged a write."""
        write.strict = True
        self.strict |= write.bit
        self.strictly_past |= write.past

    def of(self, bits: Seen) -> Iterator[Write]:
        """The writes of a set, oldest first."""
        while bits:
            low = bits & -bits
            yield self.writes[low.bit_length() - 1]
            bits ^= low

    def newest(self, bits: Seen) -> list[Write]:
        """The writes of a set that no other of the set covers."""
        covered = 0
        for write in self.of(bits):
            covered |= write.past
        return list(self.of(bits & ~covered))

    def uncovered(self, among: Seen, seen: Seen) -> list[Write]:
        """Puts of `among` that nothing in `seen` and no delete accounts for."""
        left = among & ~(seen | self.deleted | self.perhaps)
        return [write for write in self.of(left) if not write.delete and not write.mortal]

    def covers(self, seen: Seen, write: Write) -> bool:
        """Whether `seen` accounts for this write."""
        return bool(write.bit & (seen | self.deleted | self.perhaps))


def bits_of(writes: Iterable[Write]) -> Seen:
    """Return the writes covered by a context that came with exactly these values."""
    seen = 0
    for write in writes:
        seen |= write.bit | write.past
    return seen
