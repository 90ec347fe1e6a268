"""Messages between nodes (see `messages`)."""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo.core.base.client_messages import Kinds, Message, Request, Span

# --- peer -> peer: requests of clients ------------------------------------------------------------


class Replicate(Request, tag=32):
    """Store an object, either as a replica or as a hint for `home`."""

    key: bytes
    ver: int
    phase: int
    home: str
    needed: int  # 0: a hint may be refused
    durable: int  # 0, SYNCED or SYNCED_IF_KEPT
    actor: bytes
    dead: list[Any]  # ids of puts that it has superseded
    obj: bytes


class ReplicateOk(Message, tag=33):
    req: int
    status: int  # STORED, or why not
    seen: int
    obj: bytes  # what is held now, b"" where that is what came


class Fetch(Request, tag=34):
    key: bytes
    ver: int
    phase: int
    check: bytes  # of what the sender holds


class Fetched(Message, tag=35):
    req: int
    status: int  # OBJECT or SAME
    counts: int  # toward R, see `serving`
    obj: bytes


class AskId(Request, tag=36):
    """Has this put been applied?"""

    key: bytes
    ver: int
    phase: int
    put_id: bytes


class IdIs(Message, tag=37):
    req: int
    known: int
    obj: bytes


class WithRegister(Message):
    """The base class of messages that carry a partition's ownership record."""

    req: int
    arc: int
    ver: int
    phase: int
    tie: int
    cur: list[Any]
    next: list[Any]

    @property
    def register(self) -> tuple[int, int, int, list[Any], list[Any]]:
        """The ownership record's fields, for `read_register`."""
        return self.ver, self.phase, self.tie, self.cur, self.next


class Refused(WithRegister, tag=38):
    """Rejects a request with a different epoch and returns the responder's ownership record."""


class Forward(Message, tag=39):
    """A client request forwarded to a replica."""

    req: int
    request: msgspec.Raw
    ver: int
    phase: int


class Forwarded(Message, tag=40):
    req: int
    answer: msgspec.Raw


# --- peer -> peer: who answers --------------------------------------------------------------------


class Ping(Message, tag=41):
    seq: int


class Pong(Message, tag=42):
    seq: int
    wall_ms: int = 0  # 0 of one that does not tell its clock


class PingFor(Message, tag=58):
    """Request an indirect probe of another node."""

    seq: int
    target: str


class PongFor(Message, tag=59):
    """Report that an indirect probe succeeded."""

    seq: int
    target: str


class Claim(Message, tag=74):
    """Announce that a process is using a node name (see `duplicates`)."""

    name: str
    rank: int
    ident: int
    answers: int
    number: int
    incarnation: int
    host: str
    client_port: int
    peer_port: int

    @property
    def place(self) -> str:
        """The claimant's peer address."""
        return f"@{self.host}:{self.peer_port}"

    @property
    def client(self) -> str:
        """The claimant's client address."""
        return f"{self.host}:{self.client_port}"


# --- peer -> peer: comparing rows -----------------------------------------------------------------


class State(Request, tag=70):
    hash: bytes  # of the roots of all arcs that both own


class StateIs(Message, tag=71):
    req: int
    same: int
    unsynced: list[Any]  # [arc, ...] of these


class Roots(Request, tag=43):
    # [[arc, root], ...]; a third item asks for what a new owner has to know: the ballots, and with
    # 1 the superseded puts as well, which it is told once
    roots: list[Any]


class RootsAre(Message, tag=44):
    req: int
    differing: list[Any]  # [arc, ...]
    unsynced: list[Any]  # [arc, ...] of those asked, and of those with a third item ...
    ballots: list[Any]  # ... [[arc, ver, phase, promised, about, ballot, kill], ...], see `paxos`
    dead: list[Any]  # [[arc, [put id, ...]], ...], superseded puts of the arcs with a 1
    unknown: list[Any]  # [arc, ...] whose trees are being added up: neither equal nor different


class Parents(Request, tag=72):
    arc: int
    parents: bytes  # 64 of 8 bytes, see `trees`


class Leaves(Message, tag=73):
    req: int
    known: int
    counts: int
    groups: list[Any]  # [[parent, 64 leaves of 8 bytes], ...] of those that differ


class Keys(Request, tag=45):
    arc: int
    start: bytes
    end: bytes
    rows: list[Any]  # [[storage_key, digest], ...]
    spans: list[Any]  # [[first storage_key, first one beyond], ...], the parts that are compared


class KeysAre(Message, tag=46):
    req: int
    want: list[Any]  # [storage_key, ...]
    objs: list[Any]  # [[storage_key, obj], ...]
    upto: bytes
    counts: int  # whether what the sender holds of the arc is evidence, now that it read the page


# --- peer -> peer: the ring -----------------------------------------------------------------------
# The first three end with the level of their sender, see `releases`.


class Gossip(Message, tag=47):
    promise: list[Any]  # [n, r, w, partitions]
    life: int
    hash: int  # of all that is known of the ring
    level: int = 0


class Buckets(Message, tag=48):
    """The response to a GOSSIP message whose hash differs."""

    promise: list[Any]
    life: int
    hashes: list[Any]  # [[bucket, hash], ...]
    level: int = 0


class Items(Message, tag=49):
    promise: list[Any]
    life: int
    heard: int
    step: int
    items: list[Any]  # [[key, item], ...]
    buckets: list[Any]  # [[bucket, hash], ...]
    level: int = 0
    grouped: int = 0  # 1: the ring has groups (see `groups.mark_in_use`)


class Origin(Message, tag=88):
    """The sender's ring and the generation of its name; first in a frame (see `lineage`)."""

    ring: tuple[int, ...] | None
    generation: int


class AskFounder(Message, tag=89):
    """Poll a founder before creating a ring (see `bootstrap`)."""

    round: int


class FounderIs(Message, tag=90):
    round: int
    disk: int
    founders: list[str]
    settings: list[int]  # [n, r, w, partitions]


class Register(WithRegister, tag=50):
    """Request that a node adopt, persist and confirm an ownership record."""


class Registered(WithRegister, tag=51):
    """Report the ownership record that is now on disk."""

    promised: int


class Goal(Message, tag=64):
    """The planned replica set for the REGISTER that follows."""

    arc: int
    ver: int
    tie: int
    owners: list[Any]


class Promise(Message, tag=52):
    """Paxos prepare: reject lower ballots for the successor of (ver, phase)."""

    req: int
    arc: int
    ballot: int
    ver: int
    phase: int


class Promised(Message, tag=53):
    req: int
    arc: int
    code: int  # see `paxos`
    ballot: int
    voted_ver: int  # 0: that it is dead
    voted_ballot: int


class Vote(Message, tag=54):
    """Paxos accept: vote to switch to version `ver` or to abort it."""

    req: int
    arc: int
    ver: int
    ballot: int
    kill: int


class Voted(Message, tag=55):
    req: int
    arc: int
    code: int  # see `paxos`
    ballot: int


# --- peer -> peer: rows that go elsewhere, or for ever --------------------------------------------


class Offer(Request, tag=56):
    arc: int
    ver: int
    phase: int
    rows: list[Any]  # [[storage_key, digest], ...]
    objs: list[Any]  # as in `KeysAre`
    mark: int  # of the latest sweep of the arc that the sender has answered
    store: int
    dead: list[Any]  # ids of puts that rows which that store has confirmed have superseded


class Offered(Message, tag=57):
    req: int
    store: int
    want: list[Any]  # [storage_key, ...]


class Sweep(Request, tag=60):
    """Ask whether a node has hints, leftover rows or operations for some partitions."""

    people: int  # hash of all who are not gone
    arcs: list[Any]  # [[arc, ver, phase, mark], ...], see `marks`


class Swept(Message, tag=61):
    req: int
    kept: list[Any]  # [[arc, why, mark], ...]; nothing in all others; why: see `collection`


class Bury(Request, tag=62):
    """Ask a replica to confirm that rows can be purged, or to purge them."""

    arc: int
    ver: int
    phase: int
    sweep: int  # the first SWEEP that found nothing
    mark: int  # 0, or its mark once all owners have said yes
    rows: list[Any]  # [[storage_key, digest], ...]


class Buried(Message, tag=63):
    req: int
    mark: int
    gone: list[Any]  # [storage_key, ...]; those that may go, or are erased


class AskDeleted(Request, tag=75):
    """Ask a replica which keys were deleted since the sender's removal."""

    arc: int
    ver: int
    phase: int
    mark: int  # as in `Offer`
    kept: int  # how many keys the sender has set aside
    keys: list[Any]  # [storage_key, ...]; without any it only tells `kept`


class DeletedAre(Message, tag=76):
    """The response to ASK_DELETED, or to an OFFER with an outdated mark."""

    req: int
    arc: int
    knows: int  # whether the sender can tell that the others were not deleted, see `deletions`
    mark: int  # up to which the arc is collected
    rows: list[Any]  # [[storage_key, deleted, known, gone], ...]; the last two: clocks alone


class RelayScan(Request, tag=77):
    """A SCAN from a client that can reach only the sender (see `scanning`)."""

    request: msgspec.Raw


class RelayedScan(Message, tag=78):
    """The SCAN_IS or FAILED for that client."""

    req: int
    answer: msgspec.Raw


class ListRange(Request, tag=80):
    """Ask a replica for one page of a group's keys (see `ranges`)."""

    key: bytes  # the group prefix
    ver: int
    phase: int
    span: Span


class RangeListed(Message, tag=81):
    req: int
    keys: list[bytes]
    upto: bytes
    synced: bool  # whether the page counts toward R
    largest: int = 0  # the size of the largest listed row


_BOOTSTRAP: Kinds = frozenset((AskFounder, FounderIs))
# What a node that does not belong to the ring may say: a joiner, or one that was removed.
FROM_STRANGER: Kinds = _BOOTSTRAP.union(
    (Gossip, Buckets, Items, Registered, Offer, Ping, Pong, Swept, Claim, AskDeleted)
)
# Of a process before the last one heard: it may have an old disk, and be told so (see `rollback`).
FROM_GHOST: Kinds = frozenset((Buckets, Claim))
