"""Simulates only cluster state and gossip, for up to a thousand nodes.

The full simulator handles about seven nodes, too few to measure how fast a change spreads and what
that costs. Here, all nodes are up and known to be up. A frame takes a few milliseconds or is lost,
and traffic is measured in encoded bytes.

A thousand copies of the cluster state fit in memory because they share immutable items and persist
nothing.
"""

from __future__ import annotations

import copy
import random
from collections import Counter
from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Any, NamedTuple, cast

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.store import Store
from dynamo.core.base.trust import NEED_NOT_ASK
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import IN, RUNNING, DesiredStatus, Goal, NodeRecord, Task
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.releases import Releases
from dynamo.core.cluster.ring import COPYING, SWITCHED, Member, advanced, proposal

TAG = b"a crowd!"
DELAY_MS = (1, 20)
ROUNDS_MAX = 60


class GossipCost(NamedTuple):
    """The cost of spreading one ring change. Bytes are the average sent per node."""

    nodes: int
    rounds: float  # until all nodes knew of the change
    idle_bytes_per_s: float
    change_bytes_per_s: float  # while it spread
    change_bytes: float
    idle_frames_per_s: float
    change_frames_per_s: float
    frame_bytes_max: int  # the largest frame of all


class _NullStore:
    """A store that keeps nothing."""

    def get(self, space: int, key: bytes) -> bytes | None:
        return None

    def put(self, space: int, key: bytes, value: bytes) -> None: ...

    def delete(self, space: int, key: bytes) -> None: ...

    def scan(self, space: int) -> Iterator[tuple[bytes, bytes]]:
        return iter(())


class _AllUp:
    """A failure detector that reports every peer as up."""

    peers_not_up = 0

    def __init__(self) -> None:
        self.locked_out: set[str] = set()

    def state(self, name: str) -> str:
        return UP


def member(number: int) -> Member:
    return Member(f"n{number}", f"10.0.{number >> 8}.{number & 255}", 7000, 7001)


def _copy_cluster(cluster: ClusterState, me: Member) -> ClusterState:
    """Return an identical cluster state for another node."""
    duplicate = copy.copy(cluster)
    for name, value in vars(cluster).items():
        if type(value) in (dict, list):
            setattr(duplicate, name, value.copy())
    duplicate.me, duplicate.name = me, me.name
    duplicate.stats, duplicate.events = Counter(), []
    pairs = [(value, getattr(duplicate, name)) for name, value in vars(cluster).items()]
    duplicate._named = {
        kind: next(copy for original, copy in pairs if original is held)
        for kind, held in cluster._named.items()
    }
    table = duplicate.table = copy.copy(cluster.table)
    for name, value in vars(cluster.table).items():
        if type(value) is list:
            setattr(table, name, value.copy())
    table._walks = {}
    return duplicate


class GossipNode:
    """One gossiping node."""

    __slots__ = ("cluster", "gossip", "outbox", "timer_ms")

    def __init__(self, config: Config, cluster: ClusterState, rng: random.Random, seeds: list[str]):
        self.cluster = cluster
        context = NodeContext(config, cluster.name, cluster.store, rng)
        context.add(cluster)
        context.add(cast(FailureDetector, _AllUp()), FailureDetector)
        context.add(Releases(context))
        self.outbox = context.outbox
        self.gossip = Gossip(context, seeds)
        self.timer_ms = -1

    def receive(self, sender: str, message: m.Message, now_ms: int) -> None:
        gossip = self.gossip
        gossip.now_ms = now_ms
        handlers: dict[Any, Any] = {m.Gossip: gossip.on_gossip, m.Buckets: gossip.on_buckets}
        handlers.get(type(message), gossip.on_items)(sender, message, now_ms)


class GossipCluster:
    """A ring of `nodes` members that gossip over a lossy network."""

    def __init__(self, nodes: int, seed: int, loss: float = 0.05, partitions: int = 64) -> None:
        self.config = Config(partitions=partitions)
        self.now_ms = 0
        self.loss = loss
        self.frames = self.bytes_sent = self.frame_bytes_max = 0
        self._rng = random.Random(f"{seed}/crowd")
        self._heap: list[tuple[int, int, str, tuple[str, list[m.Message]] | None]] = []
        self._ordinal = 0
        self.nodes: dict[str, GossipNode] = {}
        self._addresses: dict[str, str] = {}
        founders = [member(number) for number in range(nodes)]
        first = self._founded(founders)
        for founder in founders:
            self._add(founder, _copy_cluster(first, founder), [])
        for node in self.nodes.values():  # stagger their rounds
            node.gossip._due_ms = self._rng.randrange(self.config.gossip_ms)
            self._schedule_timer(node)

    def _new_state(self, me: Member, founders: list[Member]) -> ClusterState:
        context = NodeContext(self.config, me.name, cast(Store, _NullStore()), self._rng)
        context.trust.report(NEED_NOT_ASK)
        return ClusterState(context, me, founders)

    def _founded(self, founders: list[Member]) -> ClusterState:
        cluster = self._new_state(founders[0], founders)
        for name, host, client_port, peer_port, zone, _ in founders[1:]:
            cluster.merge("n/" + name, NodeRecord(1, host, client_port, peer_port, zone))
        cluster.confirm()
        cluster.changed_keys.clear()
        cluster.changed_partitions.clear()
        return cluster

    def _add(self, me: Member, cluster: ClusterState, seeds: list[str]) -> GossipNode:
        node = GossipNode(self.config, cluster, self._rng, seeds)
        self.nodes[me.name] = node
        self._addresses[f"@{me.host}:{me.peer_port}"] = me.name
        return node

    def join(self, me: Member, seed: Member) -> GossipNode:
        """Add a node that knows only the address of one seed."""
        cluster = self._new_state(me, [])
        node = self._add(me, cluster, [f"{seed.host}:{seed.peer_port}"])
        self._schedule_timer(node)
        return node

    def commit(self, name: str, joiner: str) -> None:
        """Write the items of a committed join: a desired status, a task, and some goals."""
        node = self.nodes[name]
        cluster = node.cluster
        cluster.change("w/" + joiner, DesiredStatus(2, IN, 1, 0))
        cluster.change("t/2", Task(RUNNING, 1, (("join", joiner),), ((joiner, 0, 1),)))
        for partition in range(3):
            replicas = (joiner, *cluster.table.owners(partition)[1:])
            cluster.change(f"g/{partition}", Goal(2, tie_of(replicas, ()), replicas))
        self._schedule_timer(node)

    def move(self, partition: int, rng: random.Random, notified_count: int) -> None:
        """Advance a partition's move by one phase, and notify some nodes."""
        names = rng.sample(sorted(self.nodes), notified_count)
        held = max(self.nodes[name].cluster.table.ownerships[partition] for name in names)
        if held.phase in (COPYING, SWITCHED):
            after = advanced(held)
        else:
            outside = [name for name in sorted(self.nodes) if name not in held.current]
            incoming = (rng.choice(outside), *held.current[1:])
            after = proposal(held.round + 1, COPYING, held.current, incoming)
        for name in names:
            self.nodes[name].cluster.adopt(partition, after)
            self._schedule_timer(self.nodes[name])

    def same(self) -> bool:
        """Whether all nodes have the same cluster state."""
        hashes = [node.cluster.hash for node in self.nodes.values()]
        return hashes.count(hashes[0]) == len(hashes)

    def knows(self, key: str) -> bool:
        """Whether all nodes have an item."""
        return all(node.cluster.item(key) is not None for node in self.nodes.values())

    # --- time -------------------------------------------------------------------------------------

    def run(self, ms: int) -> None:
        until_ms = self.now_ms + ms
        heap = self._heap
        while heap and heap[0][0] <= until_ms:
            self.now_ms, _, name, frame = heappop(heap)
            node = self.nodes[name]
            if frame is not None:
                sender, messages = frame
                for message in messages:
                    node.receive(sender, message, self.now_ms)
            elif node.timer_ms != self.now_ms:
                continue
            node.gossip.run(self.now_ms)
            self._send(node)
            self._schedule_timer(node)
        self.now_ms = until_ms

    def run_until_same(self) -> float:
        """Run until all nodes have the same state, and return the number of rounds."""
        began_ms, round_ms = self.now_ms, self.config.gossip_ms
        while not self.same():
            assert self.now_ms - began_ms < ROUNDS_MAX * round_ms, "gossip did not converge"
            self.run(round_ms // 4)
        return (self.now_ms - began_ms) / round_ms

    def _schedule_timer(self, node: GossipNode) -> None:
        due_ms = max(node.gossip.next_due_ms(), self.now_ms + 1)
        if not self.now_ms < node.timer_ms <= due_ms:
            node.timer_ms = due_ms
            self._post(due_ms, node.cluster.name, None)

    def _post(self, at_ms: int, name: str, frame: tuple[str, list[m.Message]] | None) -> None:
        self._ordinal += 1
        heappush(self._heap, (at_ms, self._ordinal, name, frame))

    def _send(self, node: GossipNode) -> None:
        batches: dict[str, list[m.Message]] = {}
        for receiver, message in node.outbox:
            batches.setdefault(receiver, []).append(message)
        node.outbox.clear()
        for receiver, batch in batches.items():
            frame = frames.encode_frame(
                TAG, node.cluster.name, 1 << frames.IDENT_BITS, self.now_ms, batch
            )
            self.frames += 1
            self.bytes_sent += len(frame)
            self.frame_bytes_max = max(self.frame_bytes_max, len(frame))
            name = self._addresses.get(receiver, receiver)
            if name in self.nodes and self._rng.random() >= self.loss:
                sender, _, _, messages = frames.decode_frame(frame, TAG, m.FROM_PEER)
                delay_ms = self._rng.randint(*DELAY_MS)
                self._post(self.now_ms + delay_ms, name, (sender, messages))


def measure(nodes: int, seed: int = 1, loss: float = 0.05, idle_rounds: int = 5) -> GossipCost:
    """Measure gossip while idle, while a new node learns the state, and after its join commits."""
    cluster = GossipCluster(nodes, seed, loss)
    round_ms = cluster.config.gossip_ms
    cluster.run(idle_rounds * round_ms)
    per_node_s = nodes * idle_rounds * round_ms / 1000
    idle_bytes, idle_frames = cluster.bytes_sent / per_node_s, cluster.frames / per_node_s
    joiner = member(nodes)
    cluster.join(joiner, member(0))
    cluster.run_until_same()
    cluster.bytes_sent = cluster.frames = 0
    cluster.commit("n1", joiner.name)
    rounds = cluster.run_until_same()
    spent, took_s = cluster.bytes_sent / (nodes + 1), rounds * round_ms / 1000
    return GossipCost(
        nodes,
        rounds,
        idle_bytes,
        spent / took_s,
        spent,
        idle_frames,
        cluster.frames / (nodes + 1) / took_s,
        cluster.frame_bytes_max,
    )


def burst(nodes: int = 8, changes: int = 500, seed: int = 1, notified_count: int = 4) -> GossipCost:
    """Measure gossip when many ownership records change within a second, as in rebalancing.

    `notified_count` nodes learn of each change immediately, from the nodes that move the partition.
    `rounds` counts from the last change. Bytes cover that second and the time after it.
    """
    cluster = GossipCluster(nodes, seed, partitions=512)
    rng = random.Random(f"{seed}/burst")
    round_ms = cluster.config.gossip_ms
    cluster.run(3 * round_ms)
    idle_s = nodes * cluster.now_ms / 1000
    idle_bytes, idle_frames = cluster.bytes_sent / idle_s, cluster.frames / idle_s
    cluster.bytes_sent = cluster.frames = 0
    for number in range(changes):
        cluster.move(rng.randrange(512), rng, notified_count)
        cluster.run((number + 1) * 1000 // changes - number * 1000 // changes)
    second, frames = cluster.bytes_sent / nodes, cluster.frames / nodes
    rounds = cluster.run_until_same()
    return GossipCost(
        nodes,
        rounds,
        idle_bytes,
        second,
        cluster.bytes_sent / nodes,
        idle_frames,
        frames,
        cluster.frame_bytes_max,
    )
