"""Messages between clients and nodes, and the base classes of all messages (see `messages`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec


class Malformed(Exception):
    """Invalid bytes from a peer or client. They are counted and dropped, and are never fatal.

    `reason` is machine-readable and names the counter: "short", "foreign", "version", "checksum",
    "body", "cluster" or "kind" for an invalid frame, and "shape" for anything else.
    """

    def __init__(self, *args: object, reason: str = "shape") -> None:
        super().__init__(*args)
        self.reason = reason


class Message(msgspec.Struct, array_like=True, gc=False):
    """The base class of messages. Do not modify a message: it may have several receivers."""

    if not TYPE_CHECKING:  # programs of earlier releases read fields by number, the kind first

        def __getitem__(self, index):
            return (self.__struct_config__.tag, *msgspec.structs.astuple(self))[index]


class Request(Message):
    """A message with a timeout."""

    req: int
    timeout_ms: int


# Put.mode
CAUSAL = 0  # covers exactly `context`
AUTO = 1  # stored where nothing is held that `context` does not cover, else CONFLICT
BLIND = 2  # covers nothing

# Put.flags, Get.flags
SLOPPY = 1  # stand-ins may be used
DURABLE = 2  # every counted acknowledgement is synced, whatever the node's durability
DELETE = 4  # the value is a tombstone; `value` is empty
REPAIR_FIRST = 8  # GET: repair stale owners before answering
UPDATE = 16  # PUT: `value` is what to change of a convergent value, see `updates`
EXPLAIN = 32  # tell who was asked, and when; ignored by nodes that cannot
# PUT: its client has not read the siblings that there are. AUTO: replaces only those that came in
# the same way; CAUSAL: what its context covers, and stands beside the rest
UNREAD = 64
IF_SAME = 128  # PUT, AUTO: answered CONFLICT also where the last write holds
KEEP_TTL = 256  # PUT: ends when what it replaces would have; if some of that stays, by ttl_ms
# GET: its client asks as many owners as R needs itself; whoever has a copy that counts answers with
# that alone (see `GetOk.part`). With BRIEF, without its values and context
DIRECT = 512
BRIEF = 1024
PLAIN = 2048  # PUT: the value is not based on a read of the key; ignored before 0.4.0
NO_TTL = 8192  # PUT: do not apply the bucket's default TTL; ignored by nodes before 0.4.0

# Put.w, Put.pw, Get.r, Get.pr: a count, or one of these
DEFAULT = 0  # the ring's own setting (for pw and pr: not asked for)
QUORUM = -1
ALL = -2

# Failed.code
INVALID = 1  # the request can never work; text says why
UNAVAILABLE = 2  # too few live nodes known; nothing was done
TIMED_OUT = 3  # too few answers by the deadline
OVERLOADED = 4  # shed at once; nothing was done
TOO_LARGE = 5
KEY_TOO_LONG = 6
TOO_MANY_SIBLINGS = 7
BAD_CONTEXT = 8
DISK_FULL = 9
NOT_READY = 10  # this node does not know its ring yet; nothing was done
NOT_A_MEMBER = 11  # this node was removed from the ring, or has not joined it; nothing was done
DENIED = 12  # the client's key is not good for this; nothing was done
WRONG_TYPE = 13  # the key holds a value of another type; nothing was done
NOT_A_REPLICA = 15  # WAIT: this node does not store the key

# Replicate.durable: 0, or
SYNCED = 1  # stored and synced, or refused as NOT_DURABLE
SYNCED_IF_KEPT = 2  # synced where the store keeps anything at all

# ReplicateOk.status
STORED = 0
HINT_REFUSED = 1  # a hint the write did not need, past the window or the byte cap
NO_SPACE = 2
NOT_DURABLE = 3  # a synced write was asked of a store that keeps nothing

# Fetched.status
OBJECT = 0  # obj is what is held, b"" for nothing
SAME = 1  # what is held has the digest that was sent


# --- client -> node -------------------------------------------------------------------------------


class Put(Request, tag=1):
    """Store a value. With UPDATE, `value` holds CRDT operations (see `updates`)."""

    key: bytes
    ver: int
    phase: int
    mode: int  # CAUSAL, AUTO or BLIND
    context: bytes
    put_id: bytes
    attempt: int
    w: int
    pw: int
    flags: int
    ttl_ms: int
    value: bytes
    # An exact Unix time that overrides a nonzero `ttl_ms`. Nodes before 0.4.0 ignore it.
    expires_ms: int = 0

    if not TYPE_CHECKING:  # programs of earlier releases expect `value` to be the last item

        def __getitem__(self, index):
            return Message.__getitem__(self, slice(-1))[index]


class Get(Request, tag=2):
    key: bytes
    ver: int
    phase: int
    r: int
    pr: int
    flags: int


class Ring(Request, tag=3):
    """Request the cluster's identity, members and ownership table."""

    known_version: int


class Status(Request, tag=4):
    """Request the receiving node's status (see `inspection`)."""

    what: str


class Faults(Request, tag=5):
    """Simulate a network partition from the given nodes, if fault injection is enabled."""

    blocked: list[Any]


class Scan(Request, tag=6):
    """Request one page of a partition's keys."""

    arc: int
    ver: int
    phase: int
    match: bytes
    start: bytes
    limit: int
    node: str = ""  # the replica to relay this to; "" for the receiver itself
    groups: int = 0  # 1: the client understands grouped keys; otherwise meeting one is an error


class Span(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Up to `limit` of a group's keys with low <= encoded sort key < high."""

    low: bytes
    high: bytes
    reverse: bool
    limit: int


class Range(Request, tag=9):
    """Request one page of a group's keys, in order (see `ranges`)."""

    key: bytes  # the group prefix
    r: int
    span: Span


class Change(Request, tag=7):
    """An operator's command to change the cluster (see `changes`)."""

    verb: str
    body: bytes  # JSON


class Backup(Request, tag=8):
    """Request a backup of the receiving node (see `server/backup`)."""

    path: str


class Wait(Request, tag=10):
    """Wait for a write to a key or group on the receiving replica (see `waiters`)."""

    key: bytes
    watcher: int  # this and the next two fields repeat the replica's last `WaitOk`, or are 0
    epoch: int
    position: int
    hold_ms: int  # respond after this long even without a write


# --- node -> client -------------------------------------------------------------------------------


class Answer(Message):
    """The base class of responses to clients."""

    req: int


# The fields of a value in a response. The last is present only if the value expires.
VALUE_STAMP_MS: Final = 0
VALUE_PAYLOAD: Final = 1
VALUE_EXPIRES_MS: Final = 2


class WithValues(Answer):
    """The base class of responses that carry values."""

    context: bytes
    # [stamp_ms, payload], and of what expires the wall clock of that, in ms. In a `PutOk` [] means
    # that the put is the only survivor
    values: list[Any]


class PutOk(WithValues, tag=16):
    acked: list[Any]  # with EXPLAIN, an account at the end (see `explanations`)
    stand_ins: list[Any]
    own: bytes = b""  # a context of what the put replaced and itself, without what stands beside it


class GetOk(WithValues, tag=17):
    acked: list[Any]  # with EXPLAIN, an account at the end (see `explanations`)
    # 0: this is the answer. Else it is the copy of one owner, of which so many are needed as the
    # lowest byte says, all with the same `part` and `check`: above that byte are the version and
    # the phase of the arc's register
    part: int = 0
    check: bytes = b""  # that of the stored record
    identical: int = 0  # 1: the values are plain puts with equal bytes (`dvv.are_identical`)


class Conflict(WithValues, tag=18):
    """An AUTO put found values that its context does not cover, and stored nothing."""

    identical: int = 0  # as in `GetOk`


class Failed(Answer, tag=19):
    code: int
    text: str
    required: int = 0
    received: int = 0
    acked: list[Any] = []
    silent: list[Any] = []
    maybe_applied: int = 0
    retry_after_ms: int = 0


class RingIs(Answer, tag=20):
    cluster: str
    version: int
    n: int
    partitions: int
    r: int
    w: int
    members: list[Any]
    owners: bytes
    limits: list[Any]


class StatusIs(Answer, tag=21):
    body: bytes  # JSON


class ScanIs(Answer, tag=22):
    keys: list[Any]
    upto: bytes  # where to go on, b"" when the arc is done
    # 0 if the list does not count, else (ver * 4 + phase) * 256 + owners of the arc's register
    stamp: int
    node: str = ""  # echoes `Scan.node`; releases before 0.4.0 ignore that and omit this


class RangeIs(Answer, tag=24):
    keys: list[bytes]  # encoded sort keys
    upto: bytes  # the sort key to continue after; b"" at the end of the span
    largest: int = 0  # the size of the largest listed row, for pacing the reads


class Changed(Answer, tag=23):
    """The result of a `Change`, or the reason it was rejected."""

    done: int
    body: bytes  # JSON


class WaitOk(Answer, tag=25):
    """The keys written since the position in a `Wait`."""

    watcher: int  # a later `Wait` with this id replaces an earlier one
    epoch: int  # positions are comparable only within an epoch
    position: int
    reset: int  # 1: the changes are unknown, so any key may have been written
    keys: list[bytes]
    wall_ms: int = 0  # ring time, by which values expire
    version: int = 0  # as in `RingIs`


Kinds = frozenset[type[Message]]

FROM_CLIENT: Kinds = frozenset((Put, Get, Ring, Status, Faults, Scan, Range, Change, Wait, Backup))
TO_CLIENT: Kinds = frozenset(
    (PutOk, GetOk, Conflict, Failed, RingIs, StatusIs, ScanIs, RangeIs, WaitOk, Changed)
)
