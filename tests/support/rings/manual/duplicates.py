"""A manually stepped ring in which several processes can have the same node name."""

from __future__ import annotations

import random

from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import Member
from dynamo.core.node import Node
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import CLUSTER, ManualRing


class DuplicatesManualRing(ManualRing):
    """A `ManualRing` in which several processes can share a name, each at its own address.

    `nodes` is keyed by handle. Frames go to the address that the sender has for a node.
    """

    def __init__(self, nodes: int = 3, **config) -> None:
        self.places = {f"n{i + 1}": 7001 + i for i in range(nodes)}
        self.names_of = {name: name for name in self.places}
        super().__init__(nodes, gossip_ms=20, **config)

    def start(self, handle: str) -> Node:
        members = [
            Member(name, "10.0.0.1", self.places[name] - 1000, self.places[name])
            for name in self.names
        ]
        name, port = self.names_of[handle], self.places[handle]
        self.nodes[handle] = Node(
            self.config,
            Member(name, "10.0.0.1", port - 1000, port),
            members,
            CLUSTER,
            self.stores[handle],
            random.Random(f"{handle} {len(self.sent)}"),
            self.now,
        )
        return self.nodes[handle]

    def clone(self, name: str, handle: str) -> None:
        """Copy a node's disk for a new process at another address."""
        self.stores[handle] = store = MemoryStore()
        store.restore(self.stores[name].snapshot())
        store.unclean = False  # like a volume snapshot, which the store cannot detect
        self.names_of[handle] = name
        self.places[handle] = max(self.places.values()) + 1

    def copy_alone(self) -> Node:
        """Start an isolated clone of n3 and wait until it is serving."""
        self.clone("n3", "copy")
        self.isolate("copy")
        copy = self.start("copy")
        self.run(1200)
        return copy

    def _send(self, src: str, dst, message: m.Message) -> None:
        if isinstance(dst, str):
            port = int(dst.rpartition(":")[2]) if dst[0] == "@" else 0
            if not port and (member := self.nodes[src].cluster.member(dst)):
                port = member.peer_port
            dst = next((handle for handle, at in self.places.items() if at == port), "nobody")
        super()._send(src, dst, message)
        if not isinstance(dst, bytes) and self.names_of[src] != src:
            for entries in (self.flying, self.held):
                if entries and entries[-1][:2] == (src, dst):
                    entries[-1] = (self.names_of[src], dst, entries[-1][2])

    def of_ghosts(self, src: str, dst: str, message: m.Message) -> bool:
        """For `lose`: drop messages from an outdated boot of the sender, as a server does."""
        if src not in self.nodes or dst not in self.nodes or type(message) in m.FROM_GHOST:
            return False
        return self.nodes[dst].cluster.has_later_boot(self.names_of[src], self.nodes[src].boot)

    def serving(self, name: str) -> list[str]:
        """Return the processes that are serving as this node."""
        return [
            x
            for x, node in self.nodes.items()
            if self.names_of[x] == name and node.cluster.closed is None
        ]
