"""Creates a ring in a running node, at an operator's request.

Every node starts as a joiner and looks for a ring through its seeds. Any frame from a node that has
a ring makes the receiver join that ring (see `lineage`). A request takes effect only after `ROUNDS`
gossip rounds without one, so that the members of an existing ring can respond first.

An initial member then creates the ring alone, with a random id. Founders have only each other's
names, so the one with the request polls the others:

    a -> b, c    ASK_FOUNDER   a random number for this round
    b, c -> a    FOUNDER_IS    that number, the sender's disk id, founder list and ring settings

If all founders respond in `ROUNDS` consecutive rounds, the node creates the ring, whose id is the
list of their disk ids.

There is no leader. Several founders may create the ring concurrently, because they compute the same
ownership table (R1), and their ring ids overlap (G6).

Operators may edit the list of founders later, so only the stored state decides whether bootstrap is
over (G10). A node that has the ring's state also ignores polls, because a founder of an earlier
release would create a second table from its edited list.

Invariants
  G8  At most one ring exists unless every founder has lost its disk. Each ring id has a disk id of
      each founder, so a founder that has only ever had one disk is in all of them. This does not
      depend on timing.
  G9  Only a request or a permit creates a ring, whatever disks are lost. A ring in memory is the
      exception (see `permit`).
  G10 A founder that has the ring's state creates no table, whatever its list of founders.

A node count would not be safe, because six nodes that expect three can form two rings. Nor would a
majority of the founders: two that lost their disks could form a ring without the third.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import fixed_settings
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.core.cluster.lineage import Lineage, new_disk_id
from dynamo.core.cluster.ring import Member

KEY = b"disk id"  # in RING
ROUNDS = 4  # gossip rounds
FOUNDERS_MAX = 9  # each adds 9 bytes to every frame between nodes


class NewRing(NamedTuple):
    """An operator's request for a ring. Founders ignore its fields."""

    members: Sequence[Member] = ()
    keys: Mapping[str, AccessKeyRecord] = {}


class Bootstrap:
    """Creates the ring if `request` is set, and no other node has a ring."""

    def __init__(self, context: NodeContext, founders: Sequence[str]) -> None:
        self._rng = context.rng
        self._outbox = context.outbox
        self._cluster = context.component(ClusterState)
        self._lineage = context.component(Lineage)
        self._founders = sorted(founders)
        self._settings = fixed_settings.shared(context.config)
        self._round_ms = context.config.gossip_ms
        self._due_ms: int | None = 0
        self._rounds = 0
        self._round = -1
        self._unanimous = 0  # consecutive rounds
        self._disks: dict[str, int] = {}  # the responses in this round
        self._differing: dict[str, None] = {}
        stored = context.store.get(RING, KEY) if context.name in founders else None
        self._disk = int.from_bytes(stored or b"", "big")
        self.resolving = False  # set while no seed name resolves, so a ring could not be found
        self.request: NewRing | None = None
        self.awaited = ""  # what the node reports while it has neither a ring nor a request
        self.is_creator = False  # the ring was created in this run, and from this disk

    def on_ask(self, sender: str, message: m.AskFounder, sent_at_ms: int) -> None:
        if self._has_ring_state():
            return  # the sender receives it by gossip
        reply = m.FounderIs(
            round=message.round,
            disk=self._disk_id(),
            founders=self._founders,
            settings=self._settings,
        )
        self._outbox.append((sender, reply))

    def on_founder(self, sender: str, message: m.FounderIs, sent_at_ms: int) -> None:
        if message.round != self._round or sender not in self._founders:
            return
        if (message.founders, message.settings) == (self._founders, self._settings):
            self._disks[sender] = message.disk
        else:
            self._differing[sender] = None

    def next_due_ms(self) -> int | None:
        """When `run` is next due; None once this node has a ring."""
        return self._due_ms

    def run(self, now_ms: int) -> None:
        """Evaluate the round that has ended, and start the next one."""
        if self._due_ms is None or now_ms < self._due_ms:
            return
        cluster = self._cluster
        ring = self._lineage.origin.ring
        if self._is_done():
            self._due_ms = None
            if ring and self._disk in ring:
                cluster.set_complete(True)
            cluster.wait_for("" if cluster.is_complete else self.awaited)
            return
        self._due_ms = now_ms + self._round_ms
        self._rounds += 1
        if ring is None and self.request is None:
            self._unanimous, self._disks = 0, {}
            cluster.wait_for(self.awaited)
        elif cluster.name in self._founders:
            self._poll_founders()
        elif self.request is not None and self.request.members and self._rounds > ROUNDS:
            self._lineage.adopt((new_disk_id(cluster.turn.wall_ms, self._rng),))
            self._create_ring(self.request)

    def _poll_founders(self) -> None:
        cluster = self._cluster
        if self._contradicts_ring():
            cluster.wait_for("the state of its ring, or for the original list of founders")
            return
        self._unanimous = self._unanimous + 1 if self._agreed() and not self.resolving else 0
        cluster.wait_for(self._awaited())
        if self._unanimous >= ROUNDS:
            self._create_from_founders()
            return
        self._round = self._rng.getrandbits(62)
        self._disks, self._differing = {cluster.name: self._disk_id()}, {}
        for name in self._founders:
            if name != cluster.name and name in cluster.records:
                self._outbox.append((name, m.AskFounder(self._round)))

    def _disk_id(self) -> int:
        """Return this founder's disk id, which it creates on first use. Other nodes have 0."""
        cluster = self._cluster
        if not self._disk and cluster.name in self._founders:
            self._disk = new_disk_id(cluster.turn.wall_ms, self._rng)
            cluster.store.put(RING, KEY, self._disk.to_bytes(8, "big"))
            cluster.turn.sync = True
        return self._disk

    def _is_done(self) -> bool:
        """Whether this node has the ring's state, or must get it from another node.

        A founder whose disk is in the ring id continues until it has the state. The node that
        created the ring may have lost its disk after sending only the id.
        """
        ring = self._lineage.origin.ring
        return ring is not None and (self._disk not in ring or self._has_ring_state())

    def _has_ring_state(self) -> bool:
        """Whether the store has a whole table, and a status for each disk in the ring id (G10)."""
        ring, cluster = self._lineage.origin.ring, self._cluster
        if ring is None:
            return False
        return cluster.knows_all_partitions and len(cluster.desired_statuses) >= len(ring)

    def _contradicts_ring(self) -> bool:
        """Whether the ring id or a part of the state shows that the ring had other founders."""
        ring, cluster = self._lineage.origin.ring, self._cluster
        if ring is None:
            return False
        replicas = [name for ownership in cluster.table.ownerships for name in ownership.current]
        return (
            len(ring) != len(self._founders)
            or ring.index(self._disk) != self._founders.index(cluster.name)
            or not {*cluster.desired_statuses, *replicas} <= {*self._founders}
        )

    def _agreed(self) -> bool:
        return len(self._disks) == len(self._founders)

    def _awaited(self) -> str:
        if self.resolving:
            return "a seed name to resolve"
        if self._differing:
            return f"{', '.join(self._differing)} to use the same founders and [cluster] settings"
        missing = [x for x in self._founders if x not in self._disks and x != self._cluster.name]
        if missing:
            return f"an existing ring, or for {', '.join(missing)} to bootstrap a new one"
        return "an existing ring to respond before it bootstraps a new one"

    def _create_from_founders(self) -> None:
        if self._lineage.origin.ring is None:
            self._lineage.adopt(tuple(self._disks[name] for name in sorted(self._disks)))
        members = map(self._cluster.member, sorted(self._disks))
        self._create_ring(NewRing([x._replace(weight=1) for x in members if x is not None]))

    def _create_ring(self, ring: NewRing) -> None:
        self.is_creator = True
        self._cluster.bootstrap(ring.members, ring.keys)
        self._cluster.events.append(("bootstrapped", *(member.name for member in ring.members)))
