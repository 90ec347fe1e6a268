"""A manually stepped ring for tests of gossip and membership."""

from __future__ import annotations

import random

from dynamo.core.base import messages as m
from dynamo.core.cluster import gossip as g
from dynamo.core.cluster import items as it
from dynamo.core.cluster.items import DesiredStatus
from dynamo.core.cluster.releases import LEVEL
from dynamo.core.cluster.ring import Member
from dynamo.core.node import Node
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import CLUSTER, ManualRing

SPOKEN = (m.Gossip, m.Buckets, m.Items)


class GossipManualRing(ManualRing):
    """A `ManualRing` that routes frames to the address that the sender has for a node.

    Nodes can join through a seed and change their addresses.
    """

    def __init__(self, nodes: int = 3, **config) -> None:
        self.places: dict[str, int] = {}
        self.founders: list[Member] = []
        super().__init__(nodes, **config)

    def start(self, name: str, founders=None, seeds=(), config=None, run: int = 0) -> Node:
        if name not in self.places:
            self.places[name] = 7001 + len(self.places)
        if not self.founders:
            self.founders = [self._member(name, 7001 + i) for i, name in enumerate(self.names)]
        me = self._member(name, self.places[name])
        store = self.stores.setdefault(name, MemoryStore())
        rng = random.Random(f"{name} {len(self.sent)}")
        self.nodes[name] = Node(
            config or self.config,
            me,
            self.founders if founders is None else founders,
            CLUSTER,
            store,
            rng,
            self.now,
            seeds=[f"10.0.0.1:{self.places[seed]}" for seed in seeds],
        )
        self.run(run)
        return self.nodes[name]

    def _member(self, name: str, port: int) -> Member:
        return Member(name, "10.0.0.1", 6000, port)

    def move(self, name: str) -> None:
        """Give a node a new address for its next start."""
        self.places[name] = max(self.places.values()) + 1

    def _send(self, src: str, dst, message: m.Message) -> None:
        if isinstance(dst, str):
            if dst[0] == "@":
                port = int(dst.rpartition(":")[2])
            else:
                member = self.nodes[src].cluster.member(dst)
                port = member.peer_port if member else 0
            dst = next((name for name, place in self.places.items() if place == port), "nobody")
        super()._send(src, dst, message)

    def tell(self, src: str, dst: str, message: m.Message, ms: int = 5) -> None:
        self.flying.append((src, dst, message))
        self.run(ms)

    def spoken(self, src: str, dst: str = "", kind: int = 0) -> list[m.Message]:
        return [
            message
            for a, b, message in self.sent
            if a == src and dst in ("", b) and type(message) in ((kind,) if kind else SPOKEN)
        ]

    def cluster(self, name: str):
        return self.nodes[name].cluster

    def same(self, *names: str) -> bool:
        return len({self.cluster(name).hash for name in names or self.nodes}) == 1


def ring_settings(some: GossipManualRing) -> list[int]:
    return [some.config.n, 2, 2, some.config.partitions]


def items_message(some: GossipManualRing, items, step: int = g.NEWS, heard: int = 0) -> m.Message:
    return m.Items(ring_settings(some), 1, heard, step, [list(x) for x in items], [], LEVEL)


def status_item(name: str, status: int = it.IN, ver: int = 2, flags: int = 0):
    return ["w/" + name, [ver, status, 1, flags]]


def removed(some: GossipManualRing, name: str = "n1") -> None:
    """Stop a node and remove it from the ring."""
    some.kill(name)
    some.run(20)
    some.cluster("n2").change("w/" + name, DesiredStatus(2, it.REMOVED, 1, 0))
    some.run(100)
