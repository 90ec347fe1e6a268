"""Messages between nodes (see `messages`)."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from dynamo.core.base.client_messages import Kinds, Message, Request, Span

# --- peer -> peer: client requests ----------------------------------------------------------------


class Replicate(Request, tag=32):
    """Store an object, either as a replica or as a hint for `home`."""

    key: bytes
    ver: int
    phase: int
    home: str
    needed: int  # 0: a hint may be refused
    durable: int  # 0, SYNCED or SYNCED_IF_KEPT
    actor: bytes
    dead: list[Any]  # ids of the puts that `obj` superseded, and markers (see `put_ids`)
    obj: bytes


class ReplicateOk(Message, tag=33):
    req: int
    status: int  # STORED, or why not
    seen: int
    obj: bytes  # the stored object; b"" if it equals the one sent
    ahead: int = 0  # 1: `obj` has newer values, rather than those of a fork


# The fields of a `Replicate` that differ within a batch: req, key, ver, phase, actor, dead and obj.
_FullKey = Annotated[bytes, msgspec.Meta(min_length=3)]
_PutId = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
BatchRow = tuple[int, _FullKey, int, int, bytes, list[_PutId], bytes]


class ReplicateBatch(Request, tag=98):
    """Stands for one REPLICATE per row (see `batch_messages`)."""

    rows: list[BatchRow]


class BatchOk(Message, tag=99):
    """Stands for one REPLICATE_OK per request, each with STORED and no other information."""

    reqs: list[int]


class Fetch(Request, tag=34):
    key: bytes
    ver: int
    phase: int
    check: bytes  # checksum of the sender's record


class Fetched(Message, tag=35):
    req: int
    status: int  # OBJECT or SAME
    counts: int  # whether the response counts toward R; see `serving`
    obj: bytes


class AskId(Request, tag=36):
    """Has this put been applied?"""

    key: bytes
    ver: int
    phase: int
    put_id: bytes
    failback_ms: int = 0  # the rest of the sender's failback (see `failback`)


class AskIdUnlessSame(AskId, tag=97):
    """Like ASK_ID, for a large put. The response omits a row with this checksum."""

    check: bytes = b""


# IdIs.status; see `failback`
ACCEPTS_FAILBACK = 1  # the sender has restarted and is serving, so overwrites may be forwarded
NOT_A_SUBSTITUTE = 2  # the sender has coordinated no put in place of another replica
KEY_STATE_SHIFT = 8  # the bits from here on hold `LossLedger.key_state`


class IdIs(Message, tag=37):
    req: int
    known: int
    obj: bytes
    status: int = 0
    counts: int = 1  # 1: the sender is a synced replica (R4)


# The fields of an `AskIdUnlessSame` that differ in a batch: req, key, ver, phase, put_id and check.
LookupRow = tuple[int, _FullKey, int, int, _PutId, bytes]


class LookupBatch(Request, tag=100):
    """Stands for one ASK_ID_UNLESS_SAME per row (see `batch_messages`). 0.10.0 skips it."""

    rows: list[LookupRow]


class SameRows(Message, tag=101):
    """Stands for one ID_IS per request, from a synced replica with the same row and no such put."""

    reqs: list[int]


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
    def ownership_fields(self) -> tuple[int, int, int, list[Any], list[Any]]:
        """The ownership record's fields, for `parse_ownership`."""
        return self.ver, self.phase, self.tie, self.cur, self.next


class Refused(WithRegister, tag=38):
    """Rejects a request with a different epoch and returns the responder's ownership record."""


class Forward(Message, tag=39):
    """A client request forwarded to a replica."""

    req: int
    request: msgspec.Raw
    ver: int
    phase: int
    stamp: tuple[int, int] | None = None  # the receiver's boot and time; 0.10.0 sends none


class Forwarded(Message, tag=40):
    req: int
    answer: msgspec.Raw


class Chunk(Request, tag=95):
    """A part of a large message, whose request number it repeats (see `streams`)."""

    number: int  # identifies the message
    age_ms: int  # since the message was queued
    is_write: bool
    size: int  # of the encoded message; 0 in an announcement
    offset: int
    data: bytes


class ChunkOk(Message, tag=96):
    number: int
    offset: int
    received_bytes: int  # of the whole message so far


# --- peer -> peer: failure detection --------------------------------------------------------------


class Ping(Message, tag=41):
    """A probe. For the three fields after `seq`, see `outliers`."""

    seq: int  # negative in a round of outlier detection
    slow: dict[str, tuple[str, int]] = {}  # the nodes that the sender considers slow, and why
    suspects: list[str] = []  # nodes that the receiver should probe more often
    has_stalled: bool = False
    unreached: list[str] = []  # members whose clocks the sender cannot read (see `ringtime`)


class Pong(Message, tag=42):
    seq: int
    wall_ms: int = 0  # 0 if the sender does not report its clock
    slow: dict[str, tuple[str, int]] = {}  # as in `Ping`
    speed: tuple[int, int, int] = (0, 0, 0)  # see `speed`
    has_hints: bool = False  # for any node (see `put_ids`)
    median_ms: int = 0  # see `RingTime.median`
    only_for_others: bool = False  # unused; 0.10.0 sends it
    relayed_ms: dict[str, int] = {}  # the clocks of `Ping.unreached`, as the sender knows them


class Busy(Message, tag=94):
    """Accompanies a PONG while the sender's steps are long (see `busy_nodes`)."""

    step_ms: int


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


# --- peer -> peer: anti-entropy -------------------------------------------------------------------


class State(Request, tag=70):
    hash: bytes  # over the roots of all shared partitions


class StateIs(Message, tag=71):
    req: int
    same: int
    unsynced: list[Any]  # [arc, ...], a subset of the shared partitions


class Roots(Request, tag=43):
    # [[arc, root], ...]. A third item requests what a new replica needs: the ballots and, if it is
    # 1, the superseded put ids, which are sent only once.
    roots: list[Any]


class RootsAre(Message, tag=44):
    req: int
    differing: list[Any]  # [arc, ...]
    unsynced: list[Any]  # [arc, ...], a subset of those requested
    # For roots with a third item: [[arc, ver, phase, promised, about, ballot, kill], ...]; see
    # `paxos`.
    ballots: list[Any]
    dead: list[Any]  # [[arc, [put id, ...]], ...]: superseded puts, for roots with a 1
    unknown: list[Any]  # [arc, ...] whose trees are being rebuilt: neither equal nor different
    # [[arc, coverage], ...] for those that are not intact (see `coverage`).
    coverage: list[Any] | None = None
    # [[arc, freshness], ...] for those that are not current (see `trust`).
    outdated: list[Any] | None = None


class Parents(Request, tag=72):
    arc: int
    parents: bytes  # 64 hashes of 8 bytes; see `trees`
    may_wait: bool = False  # the receiver may defer it


class Leaves(Message, tag=73):
    req: int
    known: int
    counts: int
    groups: list[Any]  # [[parent, 64 leaves of 8 bytes], ...] of those that differ
    wait_ms: int = 0  # if not 0, nothing was compared: ask again after this long
    coverage: list[Any] | None = None  # as in ROOTS_ARE
    freshness: int = 0  # see `trust`


class Keys(Request, tag=45):
    arc: int
    start: bytes
    end: bytes
    rows: list[Any]  # [[storage_key, digest], ...]
    spans: list[Any]  # [[start storage_key, exclusive end], ...]: the ranges to compare
    page_bytes: int = 0  # the size of the response, if not the largest


class KeysAre(Message, tag=46):
    req: int
    want: list[Any]  # [storage_key, ...]
    objs: list[Any]  # [[storage_key, obj], ...]
    upto: bytes
    counts: int  # whether the sender counts as synced for the partition, after reading the page
    coverage: list[Any] | None = None  # as in ROOTS_ARE
    freshness: int = 0  # see `trust`


class Backlog(Message, tag=93):
    """The sender is delivering many hints, so anti-entropy should wait (see `flow_control`)."""

    wait_ms: int


class AskLag(Message, tag=91):
    """Ask how old the receiver's writes can be that other sites lack (see `site_lag`)."""

    req: int


class LagIs(Message, tag=92):
    req: int
    view: int
    ages_ms: dict[str, int]  # by site; a site is omitted while there is no bound
    unsynced: int = 0  # the sender may have lost writes, and has not synced since


# --- peer -> peer: cluster state ------------------------------------------------------------------
# The first three messages include the sender's feature level; see `releases`.


class Gossip(Message, tag=47):
    promise: list[Any]  # see `fixed_settings.shared`
    life: int
    hash: int  # of the whole cluster state
    level: int = 0
    launch: str = ""  # how the sender was started (see `launches`)


class Buckets(Message, tag=48):
    """The response to a GOSSIP message whose hash differs."""

    promise: list[Any]
    life: int
    hashes: list[Any]  # [[bucket, hash], ...]
    level: int = 0
    launch: str = ""


class Items(Message, tag=49):
    promise: list[Any]
    life: int
    heard: int
    step: int
    items: list[Any]  # [[key, item], ...]
    buckets: list[Any]  # [[bucket, hash], ...]
    level: int = 0
    grouped: int = 0  # unused
    purged_ms: int = 0  # the wall-clock time of the latest purge (see `marks`)


class Origin(Message, tag=88):
    """The sender's ring and the generation of its name; first in a frame (see `lineage`)."""

    ring: tuple[int, ...] | None
    generation: int
    sites: int = 0  # 1: the ring uses sites or has changed N (see `ClusterState.use_sites`)


class AskFounder(Message, tag=89):
    """Poll a founder before creating a ring (see `bootstrap`)."""

    round: int


class FounderIs(Message, tag=90):
    round: int
    disk: int
    founders: list[str]
    settings: list[int | str]  # see `fixed_settings.shared`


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
    voted_ver: int  # 0: the vote was to abort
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


# --- peer -> peer: row handover and tombstone collection ------------------------------------------


class Offer(Request, tag=56):
    arc: int
    ver: int
    phase: int
    rows: list[Any]  # [[storage_key, digest], ...]
    objs: list[Any]  # as in `KeysAre`
    mark: int  # RESTORED if an operator restores a removed node's rows (see `returning`)
    store: int
    dead: list[Any]  # ids of puts superseded by rows that this `store` has confirmed


class Offered(Message, tag=57):
    req: int
    store: int
    want: list[Any]  # [storage_key, ...]


class Sweep(Request, tag=60):
    """Ask whether a node has hints, leftover rows or operations for some partitions."""

    people: int  # hash of all nodes that have not left or been removed
    arcs: list[Any]  # [[arc, ver, phase, mark], ...], see `marks`


class Swept(Message, tag=61):
    req: int
    kept: list[Any]  # [[arc, why, mark], ...]; other partitions are clear; see `collection`


class Bury(Request, tag=62):
    """Ask a replica to confirm that rows can be purged, or to purge them."""

    arc: int
    ver: int
    phase: int
    sweep: int  # the first SWEEP that found nothing
    mark: int  # 0, or the sweep's mark once all replicas have agreed
    rows: list[Any]  # [[storage_key, digest], ...]


class Buried(Message, tag=63):
    req: int
    mark: int
    gone: list[Any]  # [storage_key, ...] of the rows that can be, or were, purged


class AskDeleted(Request, tag=75):
    """From a removed node: ask a replica for its versions of some keys (see `returned_nodes`)."""

    arc: int
    ver: int
    phase: int
    mark: int  # unused
    kept: int  # the number of quarantined keys that the sender offers by default
    keys: list[Any]  # [storage_key, ...]; if empty, the message only reports the counts
    ids: list[Any] = []  # the put ids of the sender's values
    outdated: int = 0  # the number of its other keys that the ring lacks
    state: int = 0


class DeletedAre(Message, tag=76):
    """The response to ASK_DELETED."""

    req: int
    arc: int
    knows: int  # unused
    mark: int  # the partition's latest collection mark
    rows: list[Any]  # [[storage_key, 0, clock without payloads, b""], ...]
    superseded: list[Any] = []  # those of the requested `ids` that have been superseded


class RelayScan(Request, tag=77):
    """A SCAN, STATUS or RING from a client that can reach only the sender (see `relay`)."""

    request: msgspec.Raw


class RelayedScan(Message, tag=78):
    """The response for that client."""

    req: int
    answer: msgspec.Raw


class ListRange(Request, tag=80):
    """Ask a replica for one page of a group's keys (see `ranges`)."""

    key: bytes  # the group prefix
    ver: int
    phase: int
    span: Span
    value_bytes: int = 0  # as in `Range`
    with_records: bool = False  # whether to send small records rather than their checksums


class RangeListed(Message, tag=81):
    req: int
    keys: list[bytes]
    upto: bytes
    synced: bool  # whether the page counts toward R
    largest: int = 0  # the size of the largest listed row
    lost: bool = False  # it does not count because the sender has lost a part of the span
    records: list[bytes] = []  # see `KeyPage`


_BOOTSTRAP: Kinds = frozenset((AskFounder, FounderIs))
# Messages accepted from a non-member: a joining node, or one that was removed.
FROM_STRANGER: Kinds = _BOOTSTRAP.union(
    (Gossip, Buckets, Items, Registered, Offer, Ping, Pong, Swept, Claim, AskDeleted)
)
# Messages accepted from an earlier boot than the latest one seen. The sender may have an old disk,
# and must be told so (see `rollback`).
FROM_GHOST: Kinds = frozenset((Buckets, Claim))
# Messages about rows. They pass only between members that have compared marks (see `row_gate`).
ROW_MESSAGES: Kinds = frozenset(
    (
        Replicate,
        ReplicateBatch,
        Fetch,
        AskId,
        AskIdUnlessSame,
        LookupBatch,
        State,
        StateIs,
        Roots,
        RootsAre,
        Parents,
        Leaves,
        Keys,
        KeysAre,
        Offer,
        Sweep,
        Bury,
        AskDeleted,
        RelayScan,
        ListRange,
        AskLag,
        ReplicateOk,
        BatchOk,
        Fetched,
        IdIs,
        SameRows,
        RangeListed,
    )
)
