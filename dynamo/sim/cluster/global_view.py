"""A global view of the cluster state, merged from all nodes.

No single node is always up to date. Invariants are checked against the newest ownership record of
each partition and the latest membership status of each node that any node has accepted.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from dynamo.core.base.config import Config
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_identity import ClusterIdentity
from dynamo.core.cluster.items import (
    DISCARD,
    FORCED,
    IN,
    KINDS,
    LEAVING,
    OUT,
    PUBLIC_CHARS,
    REMOVED,
    AccessKeyRecord,
    DesiredStatus,
)
from dynamo.core.node import Node

CLUSTER = ClusterIdentity("sim", b"a secret of the simulated ring.")
RING_ID = (1 << 62,)

ADMIN_NAME = "people"


def placeholder_key(of: str) -> str:
    """Return a placeholder public key. Simulated connections are not authenticated."""
    return of.ljust(PUBLIC_CHARS, ".")


def initial_keys(names: list[str]) -> dict[str, AccessKeyRecord]:
    """Return a ring's initial access keys: one for each node, and an admin key."""
    node_keys = {
        name: AccessKeyRecord(1, (placeholder_key(name),), (("node", "", ""),)) for name in names
    }
    return node_keys | {
        ADMIN_NAME: AccessKeyRecord(1, (placeholder_key(ADMIN_NAME),), (("admin", "", ""),))
    }


class GlobalView:
    """Host addresses, the ring's merged state, and the creation of nodes."""

    def __init__(self, names: Sequence[str], config: Config, zones: Sequence[str]) -> None:
        self._config = config
        self._zones = tuple(zones) or ("",)
        self.members: list[ring.Member] = []  # all hosts, in order of creation
        # Addresses as used by clients, and as used by joining nodes.
        self.addresses: dict[str, str] = {}
        self.address_of: dict[str, str] = {}
        self.seeds: dict[str, str] = {}
        self.copies: dict[str, ring.Member] = {}
        for name in names:
            self.enlist(name)
        self.founders = tuple(self.members)
        self.table = ring.OwnershipTable(self.members, config.n, config.partitions)
        # The initial owners.
        self.first = [ownership.current for ownership in self.table.ownerships]
        self.wishes: dict[str, DesiredStatus] = {}
        self.lost_partitions: set[int] = set()  # all their replicas were removed at some time
        self.permits = set(names)  # the hosts that may create the ring, as in `server.permit`
        # Initial members need no permit, as in memory.
        self.is_recreatable = False
        self.n_min = self.n_max = config.n  # the replication factors that the run may request

    def issue_permits(self) -> None:
        """Let each initial member create the ring at its next start."""
        self.permits = {founder.name for founder in self.founders}

    def enlist(self, name: str) -> None:
        """Give a host its addresses."""
        at = len(self.members)
        zone = self._zones[at % len(self._zones)]
        member = ring.Member(name, "127.0.0.1", 7001 + at, 8001 + at, zone)
        self.members.append(member)
        address = f"{member.host}:{member.client_port}"
        self.addresses[address] = name
        self.address_of[name] = address
        self.seeds[f"@{member.host}:{member.peer_port}"] = name

    def copy(self, alias: str, name: str) -> None:
        """Give a second process of a node an address."""
        port = 20_000 + len(self.copies)
        self.copies[alias] = ring.Member(name, "127.0.0.1", port, 10_000 + port)
        address = f"127.0.0.1:{port}"
        self.addresses[address] = alias
        self.address_of[alias] = address
        self.seeds[f"@127.0.0.1:{10_000 + port}"] = alias

    def rehouse(self, name: str) -> None:
        """Give a host a new address because its machine was replaced. The old one stays known."""
        at = next(i for i, member in enumerate(self.members) if member.name == name)
        old = self.members[at]
        new = old._replace(client_port=old.client_port - 1_000, peer_port=old.peer_port - 1_000)
        self.members[at] = new
        address = f"{new.host}:{new.client_port}"
        self.addresses[address] = name
        self.address_of[name] = address
        self.seeds[f"@{new.host}:{new.peer_port}"] = name

    def node(self, name: str, disk: Any, rng: random.Random, clock_ms: int) -> Node:
        """Create a host's node, either as an initial member or as a joining node."""
        me = self.copies.get(name)
        if me is None:
            me = next(member for member in self.members if member.name == name)
        is_initial = any(me.name == founder.name for founder in self.founders)
        creates = is_initial if self.is_recreatable else name in self.permits
        keys = initial_keys([founder.name for founder in self.founders])
        node = Node(
            self._config,
            me,
            self.founders if creates else (),
            CLUSTER,
            disk,
            rng,
            clock_ms,
            () if creates else [at[1:] for at in self.seeds],
            keys if creates else None,
            ring=RING_ID,  # frames do not pass through `Lineage`, from which a joiner learns it
        )
        self.permits.discard(name)
        return node

    def learn(self, node: Node) -> bool:
        """Merge a node's cluster state, and return whether it contained anything new."""
        if self.status(node.name) == REMOVED:
            return False  # the members ignore its state
        changed = False
        for name, desired in node.cluster.desired_statuses.items():
            changed |= self._merge_status(name, desired)
        for partition, ownership in enumerate(node.cluster.table.ownerships):
            replicas = self.table.ownerships[partition].current
            if self.table.adopt(partition, ownership):
                changed = True
                if all(self.status(name) == REMOVED for name in replicas):
                    self.lost_partitions.add(partition)
        return changed

    def _merge_status(self, name: str, desired: DesiredStatus) -> bool:
        known = self.wishes.get(name)
        is_newer = known is None or KINDS["w"].order(desired) > KINDS["w"].order(known)
        if is_newer:
            self.wishes[name] = desired
        return is_newer

    def reload_statuses(self, disks: Iterable[Any]) -> None:
        """Keep only the statuses on these disks, because a commit can be lost with its site."""
        self.wishes.clear()
        for disk in disks:
            for key, value in disk.scan(RING, b"w/", b"w0"):
                self._merge_status(
                    key[2:].decode(), KINDS["w"].parse(msgspec.msgpack.decode(value))
                )

    def status(self, name: str) -> int:
        """Return the latest membership status that any node knows for this node."""
        desired = self.wishes.get(name)
        return OUT if desired is None else desired.status

    def discarded(self, name: str) -> bool:
        """Return whether the node was removed with its data discarded."""
        desired = self.wishes.get(name)
        return desired is not None and desired.status == REMOVED and bool(desired.flags & DISCARD)

    def forced(self, name: str) -> bool:
        """Return whether the node was force-removed."""
        desired = self.wishes.get(name)
        return desired is not None and desired.status == REMOVED and bool(desired.flags & FORCED)

    @property
    def owners(self) -> dict[str, None]:
        """All current and future owners of any partition."""
        partition_ids = range(self.table.partitions)
        return {name: None for partition in partition_ids for name in self.table.writers(partition)}

    def inside(self, name: str) -> bool:
        """Whether a node belongs to the ring. A non-member does while it owns any partition."""
        status = self.status(name)
        return status in (IN, LEAVING) or (status == OUT and name in self.owners)
