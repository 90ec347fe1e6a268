"""Cluster state items: their fields, validation and merge order.

    key        type             content                                        ordered by
    n/NAME     NodeRecord       identity and address; written by the node      incarnation
    w/NAME     DesiredStatus    membership and site; written by operators      generation, gone, ver
    s/NAME     Staged           an uncommitted change to the node              ver
    l/NAME     Boot             latest boot (`rollback`); written by the node  number
    t/NUMBER   Task             a committed change                             state
    r/NUMBER   Ownership        the current owners of a partition              (ver, phase, tie)
    g/NUMBER   Goal             the target owners of a partition               (ver, tie)
    c/NUMBER   CollectionMark   the latest tombstone collection                number
    k/NAME     AccessKeyRecord  an access key and its grants                   ver, revoked
    p/HEX      Properties       bucket properties                              ver
    f/SITE     ReplicationFactor  a site's replica count and scatter width     ver

Bucket names are arbitrary bytes, so they are hex-encoded. `paxos` stores its state next to the
items, under the prefix b/.

See `cluster_state` for how they merge.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import mmh3

from dynamo.core.base.config import check_site_name
from dynamo.core.base.frames import IDENT_BITS
from dynamo.core.base.messages import ALL
from dynamo.core.cluster import ring
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.ring import BUCKET_BYTES_MAX, Ownership
from dynamo.core.values import crdt

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
# A hex-encoded bucket name.
BUCKET = re.compile(rf"(?:[0-9a-f]{{2}}){{1,{BUCKET_BYTES_MAX}}}")
KEY_MAX = 2 + 2 * BUCKET_BYTES_MAX  # maximum length of an item's key
# How far a counter may exceed the locally known one. A new node counts from 0, so no ring may ever
# reach this value. The fastest counters grow by one every 6 to 10 s and take months to reach 2^20.
JUMP_MAX = 1 << 28
COUNTER_MAX = 1 << 48
NODES_MAX = 4_096  # node names in any state
TASKS_MAX = 32  # the latest ones are kept
TASK_BYTES_MAX = 256 << 10  # enough for a change that involves NODES_MAX nodes
ARGS_MAX = 8
REPLICAS_MAX = 255  # of a partition, in all sites together

PARTITIONS_PER_BUCKET = 32
OTHERS = 1 << 16  # gossip buckets from here on hold the items that are not per partition
OTHER_BUCKETS = 16

# DesiredStatus.status
OUT, IN, LEAVING, LEFT, REMOVED = range(5)
STATUS_NAMES = ("out", "in", "leaving", "left", "removed")
# DesiredStatus.flags
FORCED = 1  # its replicas are abandoned and no longer count toward any move quorum
DISCARD = 2  # its rows are discarded if it returns
GENERATION_SHIFT = 8  # the higher bits count how often the name has been reused

RUNNING, ABORTED = range(2)  # Task.state

EPOCH_BITS = 8  # the low bits of Boot.number count boots that peers may not have heard of
# Boot epochs and collection marks skip to this value once nodes have joined a ring. Those of a ring
# that its initial members create again stay below it (see `bootstrap`).
GROWN = 1 << 22
CONTESTED = 1 << IDENT_BITS  # Boot.ident: two different boots had this number

# Roles in AccessKeyRecord.allow. The first three can be limited to a bucket or key prefix.
READ, WRITE, DELETE, ADMIN, METRICS, NODE = "read", "write", "delete", "admin", "metrics", "node"
SCOPED = (READ, WRITE, DELETE)
ROLES = (*SCOPED, ADMIN, METRICS, NODE)
PUBLIC_CHARS = 40  # length of a CURVE public key in Z85
GRANTS_MAX = 64

SIBLINGS, NEWEST = range(2)  # Properties.conflicts


class NodeRecord(NamedTuple):
    """A node's identity and address, as published by the node."""

    incarnation: int
    host: str
    client_port: int
    peer_port: int
    zone: str


class DesiredStatus(NamedTuple):
    """The membership status and weight that operators have set for a node."""

    ver: int
    status: int
    weight: int
    flags: int
    site: str = ""  # "" for the first site

    @property
    def fields(self) -> tuple[Any, ...]:
        """The fields to store and send. The first site is omitted."""
        return self if self.site else self[:4]

    @property
    def is_force_removed(self) -> bool:
        """Whether the node was removed by force, abandoning its replicas."""
        return self.status == REMOVED and bool(self.flags & FORCED)

    @property
    def generation(self) -> int:
        """How often the node's name has been reused."""
        return self.flags >> GENERATION_SHIFT

    def changed(self, status: int, weight: int, flags: int = 0) -> DesiredStatus:
        """Return the next version for the same holder of the name."""
        flags |= self.generation << GENERATION_SHIFT
        return DesiredStatus(self.ver + 1, status, weight, flags, self.site)

    def reused(self) -> DesiredStatus:
        """Return the first version for a new holder of the name."""
        return DesiredStatus(self.ver + 1, OUT, 1, (self.generation + 1) << GENERATION_SHIFT)


class ReplicationFactor(NamedTuple):
    """The number of replicas that a site keeps of each partition, and how they are spread."""

    ver: int
    n: int
    added: int  # orders the sites by age
    filled: int  # 1: it has had all its replicas since it was added
    scatter_width: int = 0  # the most peers that should share data with a node; 0 is unlimited

    @property
    def fields(self) -> tuple[Any, ...]:
        """The fields to store and send, which omit an unlimited scatter width."""
        return self if self.scatter_width else self[:4]


class Staged(NamedTuple):
    """An uncommitted change. The kind is "" if it was cleared."""

    ver: int
    kind: str
    args: tuple[str, ...]


class Boot(NamedTuple):
    """One run of a node: its counter, and an id that separates runs with equal counters."""

    number: int
    ident: int


class CollectionMark(NamedTuple):
    """The latest sweep that purged a partition's tombstones; see `marks`."""

    number: int


class Task(NamedTuple):
    """A committed change: its operations, as (kind, node, args...), and the state it replaced."""

    state: int
    started_wall_ms: int
    entries: tuple[tuple[str, ...], ...]
    before: tuple[tuple[Any, ...], ...]  # (name, status, weight or count) of what it changed

    @property
    def joined_names(self) -> list[str]:
        """The nodes that this change adds, by a join or as replacements."""
        joined = [entry[1:2] for entry in self.entries if entry[:1] == ("join",)]
        joined += [entry[2:3] for entry in self.entries if entry[:1] == ("replace",)]
        return [name for names in joined for name in names]


class Goal(NamedTuple):
    """The target owners of a partition. `ver` is the number of the task that set them."""

    ver: int
    tie: int
    owners: tuple[str, ...]


class AccessKeyRecord(NamedTuple):
    """The access key of a node or client.

    `publics` lists public keys, newest first: two during rotation and none after revocation.
    `allow` lists (role, bucket, key prefix) grants, in which "" matches everything.
    """

    ver: int
    publics: tuple[str, ...]
    allow: tuple[tuple[str, str, str], ...]


class Properties(NamedTuple):
    """The properties of a bucket. In each field, 0 selects the default."""

    ver: int = 0
    conflicts: int = SIBLINGS  # or NEWEST, see `last_write_wins`
    type: int = 0  # the CRDT that every key must be; see `crdt`
    r: int = 0  # as in messages: a count, QUORUM or ALL
    w: int = 0
    ttl_ms: int = 0


NO_PROPERTIES = Properties()
NO_GOAL = Goal(0, 0, ())
UNKNOWN = Ownership(0, 0, 0, (), ())  # until the cluster state is received
Item = tuple[Any, ...]


def bucket_of(key: str) -> int:
    """Return the gossip bucket of an item."""
    if key[0] in "rgc":
        return int(key[2:]) // PARTITIONS_PER_BUCKET
    return OTHERS + mmh3.hash(key, signed=False) % OTHER_BUCKETS


class ItemKind(NamedTuple):
    """How items of one kind are read and ordered."""

    item_type: Any  # the parsed type
    read: Callable[[Item], Any]
    order: Callable[[Any], Any]
    counter: Callable[[Any], int]
    per_partition: bool = False

    def parse(self, item: Iterable[Any]) -> Any:
        """Parse an item, ignoring trailing fields added by newer versions.

        The default of a new field must be its lowest value, so that the newer node's item wins when
        two items differ only in that field.
        """
        return self.read(tuple(item)[: len(self.item_type._fields)])


def _int(value: Any, least: int = 0, most: int = COUNTER_MAX) -> int:
    if type(value) is not int or not least <= value <= most:
        raise ValueError(value)
    return value


def _text(value: Any, most: int = 256) -> str:
    if type(value) is not str or len(value) > most or not value.isprintable():
        raise ValueError(value)
    return value


def _names(value: Any) -> tuple[str, ...]:
    names = tuple(value)
    if len(names) > REPLICAS_MAX or len(dict.fromkeys(names)) != len(names):
        raise ValueError(value)
    if not all(type(name) is str and NAME.fullmatch(name) for name in names):
        raise ValueError(value)
    return names


def _record(item: Item) -> NodeRecord:
    incarnation, host, client_port, peer_port, zone = item
    ports = _int(client_port, 1, 65_535), _int(peer_port, 1, 65_535)
    return NodeRecord(_int(incarnation), _text(host), *ports, _text(zone, 64))


def _desired_status(item: Item) -> DesiredStatus:
    ver, status, weight, flags, site = DesiredStatus(*item)
    site = "" if site == "" else check_site_name(site)
    return DesiredStatus(
        _int(ver, 1), _int(status, OUT, REMOVED), _int(weight, 1, 1 << 20), _int(flags), site
    )


def _factor(item: Item) -> ReplicationFactor:
    ver, n, added, filled, width = ReplicationFactor(*item)
    return ReplicationFactor(
        _int(ver, 1),
        _int(n, 0, REPLICAS_MAX),
        _int(added),
        _int(filled, 0, 1),
        _int(width, 0, NODES_MAX),
    )


def _staged(item: Item) -> Staged:
    ver, kind, args = item
    if len(args) > ARGS_MAX:
        raise ValueError(args)
    return Staged(_int(ver, 1), _text(kind, 16), tuple(_text(arg) for arg in args))


def _boot(item: Item) -> Boot:
    number, ident = item
    return Boot(_int(number, 1), _int(ident, 0, CONTESTED))


def merge_boots(held: Boot, new: Boot) -> Boot:
    """Merge two boot records: the later wins, and distinct runs with one number are flagged."""
    if held.number == new.number and held.ident != new.ident:
        return Boot(held.number, CONTESTED)
    return max(held, new)


def _task(item: Item) -> Task:
    state, started_wall_ms, entries, before = item
    if len(entries) > NODES_MAX or len(before) > NODES_MAX:
        raise ValueError(item)
    return Task(
        _int(state, RUNNING, ABORTED),
        _int(started_wall_ms),
        tuple(tuple(_text(part) for part in entry[:ARGS_MAX]) for entry in entries),
        tuple((_text(n), _int(status, OUT, REMOVED), _int(w)) for n, status, w in before),
    )


def parse_ownership(item: Iterable[Any]) -> Ownership:
    """Parse an untrusted ownership record. Raises ValueError or TypeError if it is invalid."""
    ver, phase, tie, current, next_owners = item
    ownership = Ownership(
        _int(ver, 1),
        _int(phase, ring.STABLE, ring.DONE),
        _int(tie, 0, 1 << 63),
        _names(current),
        _names(next_owners),
    )
    moving = ownership.phase in (ring.COPYING, ring.SWITCHED)
    if not ownership.current or moving != bool(ownership.next):
        raise ValueError("register has no owners, or has next owners without a transfer")
    if ownership.tie != tie_of(ownership.current, ownership.next):
        raise ValueError("tie-breaker does not match the owners")
    # A version must match the hash of its lists. In phase DONE, those lists are no longer known.
    ballot = ownership.ver ^ ownership.tie
    if ownership.round and ownership.phase != ring.DONE and ballot & (1 << ring.BALLOT_BITS) - 1:
        raise ValueError("version does not match the owners")
    return ownership


def _goal(item: Item) -> Goal:
    ver, tie, owners = item
    goal = Goal(_int(ver, 1), _int(tie, 0, 1 << 63), _names(owners))
    if not goal.owners or goal.tie != tie_of(goal.owners, ()):
        raise ValueError("goal has no owners, or its tie-breaker does not match them")
    return goal


def _mark(item: Item) -> CollectionMark:
    (number,) = item
    return CollectionMark(_int(number, 1))


def _key(item: Item) -> AccessKeyRecord:
    ver, publics, allow = item
    publics = tuple(_text(public, PUBLIC_CHARS) for public in publics)
    grants = tuple((_text(role), _text(b), _text(prefix)) for role, b, prefix in allow)
    if len(publics) > 2 or any(len(public) != PUBLIC_CHARS for public in publics):
        raise ValueError("no public keys")
    if len(grants) > GRANTS_MAX or any(role not in ROLES for role, _, _ in grants):
        raise ValueError("no roles, or too many")
    return AccessKeyRecord(_int(ver, 1), publics, grants)


def _properties(item: Item) -> Properties:
    ver, conflicts, kind, r, w, ttl_ms = item
    return Properties(
        _int(ver, 1),
        _int(conflicts, SIBLINGS, NEWEST),
        _int(kind, 0, max(crdt.NAMES)),
        _int(r, ALL, 255),
        _int(w, ALL, 255),
        _int(ttl_ms),
    )


def _nothing(item: Any) -> int:
    return 0


KINDS: dict[str, ItemKind] = {
    "n": ItemKind(NodeRecord, _record, lambda x: x, lambda x: x.incarnation),
    "w": ItemKind(
        DesiredStatus,
        _desired_status,
        lambda x: (x.generation, x.status >= LEFT, x),
        lambda x: x.ver,
    ),
    "s": ItemKind(Staged, _staged, lambda x: x, lambda x: x.ver),
    "l": ItemKind(Boot, _boot, lambda x: x, lambda x: x.number >> EPOCH_BITS),
    "t": ItemKind(Task, _task, lambda x: x, _nothing),
    "r": ItemKind(
        Ownership, parse_ownership, lambda x: x[:3], lambda x: x.round, per_partition=True
    ),
    # If both sides of a network partition change a key, a revocation wins.
    "k": ItemKind(AccessKeyRecord, _key, lambda x: (x.ver, not x.publics, x), lambda x: x.ver),
    "p": ItemKind(Properties, _properties, lambda x: x, lambda x: x.ver),
    "f": ItemKind(ReplicationFactor, _factor, lambda x: x, lambda x: x.ver),
    "g": ItemKind(
        Goal, _goal, lambda x: x, lambda x: x.ver >> ring.BALLOT_BITS, per_partition=True
    ),
    "c": ItemKind(CollectionMark, _mark, lambda x: x, lambda x: x.number, per_partition=True),
}
