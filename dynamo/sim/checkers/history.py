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


class Lifetime(NamedTuple):
    """How long a put with a TTL lasts if all clocks are exact."""

    shortest_ms: int  # from the start of the put
    longest_ms: int  # from when a coordinator stored it
    is_default: bool = False  # it is the default TTL of its bucket, which a rewrite renews
    may_be_default: bool = False  # it is, or keeps the expiry of a value for which it may be
    origins: tuple[Write, ...] = ()  # the puts whose latest expiry time it keeps exactly


class Write:
    """One logical put or delete, however often it was sent."""

    __slots__ = (
        "attempts",
        "begun_ms",
        "bit",
        "change",
        "delete",
        "ended_ms",
        "exemption",
        "expires_ms",
        "frail",
        "is_touch",
        "kept",
        "key",
        "last_round_ms",
        "lifetime",
        "named",
        "needs_put_id",
        "opaque",
        "overwriters",
        "past",
        "payload",
        "plain",
        "requests",
        "scope",
        "source",
        "status",
        "stored_ms",
        "strict",
        "uid",
        "unread",
        "written_ms_max",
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
        self.lifetime: Lifetime | None = None  # None if it never expires
        self.source: Write | None = None  # for an expiry change, the put of its payload
        self.is_touch = False
        self.written_ms_max = 0  # for a rewrite, the time of the newest value that it has read
        self.expires_ms: int | None = None  # the expiry that it must keep; 0 if there is none
        self.stored_ms = -1  # when a node last gave it a new dot, if the simulator saw one
        self.unread = False  # written without reading the siblings, which may remain
        self.kept = False  # some disk has committed it
        self.change = ""  # the first write of the `modify` call that it is an attempt of
        self.named: Seen = 0  # the part of `past` that it replaces by their put ids
        self.plain = False  # its application overwrote the key without reading it
        self.overwriters: tuple[Write, ...] = ()  # one of these was stored in its place (I23)
        self.requests = 0  # sent by its client, in all rounds
        self.last_round_ms = -1  # when it last continued with the context of a conflict
        self.attempts = 1
        # Only its id may supersede it: a put has named it, or it got two dots in one attempt though
        # no disk lost it (`DotChecker`).
        self.needs_put_id = False

    def __repr__(self) -> str:
        what = "delete" if self.delete else "put"
        ended = self.ended_ms if self.ended_ms != NEVER_MS else ""
        ttl = f" with a TTL of {self.lifetime.shortest_ms} ms" if self.lifetime else ""
        return f"{what} {self.uid} {self.status} {self.begun_ms}..{ended}{ttl}"


class Acknowledged(NamedTuple):
    """A stored put, with the time, site and node of its acknowledgement."""

    at_ms: int
    site: str
    write: Write
    node: str = ""
    acked: tuple[str, ...] = ()  # the nodes that stored it in time


class KeyHistory:
    """The writes of one key, and the subsets that checks often need."""

    __slots__ = ("perhaps", "removals", "strict", "strictly_past", "writes")

    def __init__(self) -> None:
        self.writes: list[Write] = []
        self.removals: list[Write] = []  # deletes, and puts with a TTL
        self.perhaps: Seen = 0  # possibly replaced by puts whose coverage only their nodes know
        self.strict: Seen = 0  # acknowledged by W replicas
        self.strictly_past: Seen = 0  # covered by one of those

    def begin(self, key: bytes, uid: str, seen: Seen | None, delete: bool, now_ms: int) -> Write:
        write = Write(key, uid, 1 << len(self.writes), seen or 0, seen is None, delete, now_ms)
        self.writes.append(write)
        if delete:
            self.removals.append(write)
        return write

    def note_lifetime(self, write: Write, lifetime: Lifetime) -> None:
        """Record that a put has a TTL."""
        write.lifetime = lifetime
        self.removals.append(write)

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
        """Puts of `among` that nothing in `seen` accounts for. See also `Oracle.missing`."""
        return [write for write in self.of(among & ~(seen | self.perhaps)) if not write.delete]


def bits_of(writes: Iterable[Write]) -> Seen:
    """Return the writes covered by a context that came with exactly these values."""
    seen = 0
    for write in writes:
        seen |= write.bit | write.past
    return seen
