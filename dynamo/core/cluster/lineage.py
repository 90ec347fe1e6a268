"""Records which ring a disk belongs to, and rejects frames from other rings and former members.

The cluster tag covers only the name and secret, which two rings can share (see `bootstrap`). A node
name can also pass from a departed member to a new one. A frame between nodes therefore starts with
an ORIGIN message:

    ring        the disk ids of the founders, or one number for a ring created from [[members]];
                None until the sender has heard from a ring. It is empty if the initial members had
                no permit, as in memory or up to release 0.10.0
    generation  how often the sender's name had been reused when its disk became a member; FRESH if
                the disk has never been one
    sites       whether the ring uses sites, which a node must know before it counts any replicas

ORIGIN is omitted if it equals `PLAIN`.

A disk id starts with the time of its creation. That affects only how another ring is reported (see
`Lineage.survivors`).

Invariants
  G6  A disk belongs to the first ring that it founds or hears from. Two ring ids denote the same
      ring if they share a disk id. No message passes between different rings.
  G7  A node that knows that a name was reused accepts no message from its earlier holders.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import RING
from dynamo.core.base.store import Store
from dynamo.core.cluster.cluster_state import CONFIRMED_KEY, ClusterState
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.ring import Member, same_ring

KEY = b"origin"  # in RING
FRESH = -1
PLAIN = m.Origin((), 0)
FOREIGN_MS = 30_000  # how long a node of another ring is reported after its last frame
FOREIGN_MAX = 64
DISK_RANDOM_BITS = 31  # the low bits of a disk id
UNDATED_DISK_MAX = 1 << 56  # up to release 0.7.0, a disk id was a random number below this

_GOSSIP = (m.Gossip, m.Buckets, m.Items)
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(m.Origin).decode


class _ForeignNode(NamedTuple):
    """A node of another ring, as of its latest frame."""

    ring: tuple[int, ...]
    is_member: bool
    heard_ms: int


def new_disk_id(wall_ms: int, rng: random.Random) -> int:
    """Return a unique number that is greater than those of older disks."""
    seconds = wall_ms // 1_000 % (1 << 32)
    return seconds << DISK_RANDOM_BITS | rng.getrandbits(DISK_RANDOM_BITS)


def derive_ring_id(permit: int, names: Iterable[str]) -> tuple[int]:
    """Return the id of the ring that these initial members create. `permit` is like a disk id."""
    digest = blake2b(_encode(sorted(names)), digest_size=8).digest()
    return (permit ^ int.from_bytes(digest) % (1 << DISK_RANDOM_BITS),)


def origin_of_copy(members: Iterable[Member]) -> m.Origin:
    """Return the origin of the disks that are restored into a separate ring with these members.

    Each node computes it alone. Two rings cannot both have these addresses and reach each other.
    """
    return m.Origin(derive_ring_id(0, [repr(member[:4]) for member in members]), 0)


def stored_origin(store: Store) -> m.Origin:
    """Return the origin of a disk."""
    if stored := store.get(RING, KEY):
        return _decode(stored)
    return m.Origin(None, FRESH) if store.get(RING, CONFIRMED_KEY) is None else PLAIN


def _is_newer(ring: tuple[int, ...], other: tuple[int, ...]) -> bool:
    """Return whether all founders of `ring` are known to have newer disks than those of `other`."""
    return min(ring, default=0) > max((UNDATED_DISK_MAX, *other))


class Lineage:
    """This disk's origin. The transport passes each peer frame through `stamp` or `admit`."""

    def __init__(
        self, context: NodeContext, has_data: bool, ring: tuple[int, ...] | None = None
    ) -> None:
        """`ring` is the id to use unless the store has one."""
        self._cluster = context.component(ClusterState)
        self._gossip = context.component(Gossip)
        self._foreign: dict[str, _ForeignNode] = {}  # by name
        self._unknown: dict[str, int] = {}  # member that this node does not know -> when last heard
        self._header: list[Message] = []
        self._superseded = False
        origin = stored_origin(context.store)
        if ring is None or (origin.ring is not None and context.store.get(RING, KEY)):
            ring = origin.ring
        generation = origin.generation
        if generation == FRESH and has_data:
            generation = self._cluster.generation(context.name)
        self.origin = origin
        self._save(ring, generation)
        self.follow()

    def _save(self, ring: tuple[int, ...] | None, generation: int) -> None:
        self.origin = m.Origin(ring, generation)
        self._header = [] if self.origin == PLAIN else [self.origin]
        self._cluster.store.put(RING, KEY, _encode(self.origin))

    def adopt(self, ring: tuple[int, ...]) -> None:
        """Make this disk part of a ring, permanently."""
        self._save(ring, self.origin.generation)
        self._cluster.turn.sync = True

    def follow(self) -> None:
        """Fix the origin when this node becomes a member; stop serving if it is superseded."""
        cluster, name = self._cluster, self._cluster.name
        if self.origin.ring is None and cluster.confirmed:
            self.adopt(())
        if self.origin.generation == FRESH:
            if cluster.confirmed and name in cluster.desired_statuses and cluster.is_member(name):
                self._save(self.origin.ring, cluster.generation(name))
        elif self.origin.generation < cluster.generation(name) and not self._superseded:
            self._superseded = True
            cluster.block_requests(
                "generation",
                f"{name} has the data directory of a former member, and a new node has joined "
                "under that name: stop this process, or restart it with an empty directory",
            )

    def stamp(self, messages: list[Message]) -> list[Message]:
        """Return the contents of an outgoing frame."""
        if self._cluster.turn.has_sites:
            origin = m.Origin(ring=self.origin.ring, generation=self.origin.generation, sites=1)
            return [origin, *messages]
        return self._header + messages if self._header else messages

    def admit(self, sender: str, messages: list[Message], now_ms: int) -> list[Message]:
        """Return the messages of an incoming frame that this node may handle."""
        theirs, cluster = PLAIN, self._cluster
        if messages and isinstance(messages[0], m.Origin):
            theirs, messages = messages[0], messages[1:]
        if self._superseded:
            return []
        if theirs.ring != self.origin.ring and theirs.ring is not None:
            if self.origin.ring is None:
                self.adopt(theirs.ring)
            elif not same_ring(self.origin.ring, theirs.ring):
                node = _ForeignNode(theirs.ring, theirs.generation != FRESH, now_ms)
                self._reject_foreign(sender, node, now_ms)
                return []
        if self._foreign and theirs.ring is None:  # it has restarted with an empty disk
            self._foreign.pop(sender, None)
        if sender not in cluster.boots and theirs.generation != FRESH:
            self._note_unknown(sender, now_ms)
        if theirs.sites:
            cluster.use_sites()
        known = cluster.generation(sender)
        if theirs.generation == known:
            return messages
        if theirs.generation == FRESH:
            if cluster.has_departed(sender):
                cluster.applicants[sender] = now_ms
            return messages
        if theirs.generation > known:  # this node's view of the sender is out of date
            return [message for message in messages if isinstance(message, _GOSSIP)]
        cluster.stats["frames_of_former_members"] += 1
        for message in messages:
            if isinstance(message, m.Claim) and message.name == sender:
                self._gossip.send_status(sender, message.place)
                break
        return []

    def _note_unknown(self, sender: str, now_ms: int) -> None:
        self._unknown = {name: self._unknown[name] for name in self.unknown_members(now_ms)}
        if sender in self._unknown or len(self._unknown) < FOREIGN_MAX:
            self._unknown[sender] = now_ms

    def unknown_members(self, now_ms: int) -> list[str]:
        """Return the members that have recently contacted this node, but are not in its state."""
        known = {*self._cluster.desired_statuses, *self._cluster.boots} if self._unknown else ()
        recent = [name for name, at_ms in self._unknown.items() if now_ms - at_ms < FOREIGN_MS]
        return sorted(name for name in recent if name not in known)

    def _reject_foreign(self, sender: str, node: _ForeignNode, now_ms: int) -> None:
        self._cluster.stats["refused_cluster"] += 1
        self._foreign = {name: self._foreign[name] for name in self.foreign(now_ms)}
        if sender not in self._foreign:
            if len(self._foreign) >= FOREIGN_MAX:
                return
            self._cluster.events.append(("foreign ring", sender))
        self._foreign[sender] = node

    def foreign(self, now_ms: int) -> list[str]:
        """Return the nodes of other rings that have recently contacted this one."""
        return sorted(name for name, x in self._foreign.items() if now_ms - x.heard_ms < FOREIGN_MS)

    def survivors(self, now_ms: int) -> list[str]:
        """Return the `foreign` nodes whose ring this ring's founders may have created again.

        That ring cannot be newer than this one. Nor can it still have a founder, and its founders
        had the same names as this ring's.
        """
        cluster = self._cluster
        nodes = {name: self._foreign[name] for name in self.foreign(now_ms)}
        founders = cluster.desired_statuses.keys() - cluster.joined_names
        with_founder = [node.ring for name, node in nodes.items() if name in founders]
        return [
            name
            for name, node in nodes.items()
            if node.is_member
            and not _is_newer(node.ring, self.origin.ring or ())
            and not any(same_ring(node.ring, ring) for ring in with_founder)
        ]
