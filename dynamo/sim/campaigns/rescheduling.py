"""Simulates nodes under a container scheduler: bootstrap, new addresses, lost disks, reused names.

The main simulator starts from an existing ring at fixed addresses. Here all nodes start empty with
the same settings, and every start assigns an address that another node may have had before. Nodes
are production code, and frames pass through `Lineage` as they do in the server.

`run` checks that there is only one ring (G8), that it forms once faults end, and that an edited
list of founders does not change it (G10). `run_two_rings` lets all founders of a grown ring lose
their disks. It checks that they create a ring only on request (G9), that the two rings stay
separate (G6), and that the new one reports the original.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterable
from functools import partial
from itertools import combinations
from typing import Any

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster.bootstrap import NewRing
from dynamo.core.cluster.lineage import FOREIGN_MS
from dynamo.core.cluster.ring import Member, same_ring
from dynamo.core.node import Node
from dynamo.sim.cluster.global_view import CLUSTER
from dynamo.sim.hardware.event_queue import EventQueue
from dynamo.sim.hardware.machine import Disk, Host
from dynamo.sim.hardware.network import Delivery, Frame, Network, NetworkConditions

CONFIG = Config(partitions=8)
TICK_MS = 20
EPOCH_MS = 1_800_000_000_000  # the wall clock when a run begins
SETTLE_LIMIT_MS = 90_000
CONTACT_MS = 10_000  # a member reaches the nodes of another ring at its seeds within this time
ADDRESSES = tuple(f"10.0.0.{number}" for number in range(1, 10))
CLIENT_PORT, PEER_PORT = 7001, 7101
CLIENT = b"client"
CALM = NetworkConditions()


class PodScheduler:
    """Runs nodes whose seed name resolves to the addresses of all running nodes."""

    def __init__(
        self, seed: int, founders: Iterable[str], conditions: NetworkConditions = CALM
    ) -> None:
        self.now_ms = 0
        self.founders = tuple(founders)
        self.always_bootstraps = True  # the worst case: each start is followed by a request
        self.rng = random.Random(f"{seed}/rescheduling")
        self.network = Network(self.rng, conditions)
        self.disks: dict[str, Disk] = {}
        self.nodes: dict[str, Node] = {}
        self.rings: dict[tuple[int, ...], str] = {}  # every ring id so far -> its first holder
        self.violations: dict[str, None] = {}  # of G6, which is checked at every step
        self._disk_rings: dict[str, tuple[int, ...]] = {}  # by pod: the first ring id of its disk
        self._hosts: dict[str, Host] = {}  # by peer address
        self._event_queue = EventQueue()
        self._responses: list[m.Message] = []

    def start(self, pod: str, name: str = "", config: Config = CONFIG) -> Node:
        """Start or restart a pod at a free address. Its node has the pod's name by default."""
        self.kill(pod)
        address = self.rng.choice([x for x in ADDRESSES if f"{x}:{PEER_PORT}" not in self._hosts])
        me = Member(name or pod, address, CLIENT_PORT, PEER_PORT)
        disk, rng = self.disks.setdefault(pod, Disk()), random.Random(self.rng.getrandbits(64))
        node = Node(config, me, (), CLUSTER, disk, rng, self.now_ms, bootstrap=self.founders)
        host = self._hosts[f"{address}:{PEER_PORT}"] = Host(pod, 0, 0)
        host.node = self.nodes[pod] = node
        if self.always_bootstraps:
            self.bootstrap(pod)
        for own, other in self._hosts.items():
            self.nodes[other.name].components.gossip.set_seeds([x for x in self._hosts if x != own])
        return node

    def bootstrap(self, pod: str) -> None:
        """Run `dynamo node bootstrap` in a pod."""
        self.nodes[pod].components.bootstrap.request = NewRing()

    def kill(self, pod: str) -> None:
        """Crash a pod if it is running, and free its address."""
        if self.nodes.pop(pod, None) is not None:
            self.disks[pod].crash()
            self._hosts = {x: host for x, host in self._hosts.items() if host.name != pod}

    def wipe(self, pod: str) -> None:
        """Crash a pod and delete its disk."""
        self.kill(pod)
        self.disks.pop(pod, None)
        self._disk_rings.pop(pod, None)

    def partition(self, side: list[str], rest: list[str], hold: bool = False) -> None:
        """Separate two groups of pods. With `hold`, their frames arrive after `heal`."""
        self.network.cut([link for a in side for b in rest for link in ((a, b), (b, a))], hold)

    def heal(self) -> None:
        """End all network partitions."""
        conditions = self.network.conditions
        self._post(self.network.heal(self.now_ms))
        self.network.conditions = conditions

    def request(self, pod: str, request: m.Request) -> m.Message | None:
        """Send a client request, and run until its response or its timeout."""
        self._responses.clear()
        self._step(pod, [(CLIENT, request, self.now_ms)])
        self.run(request.timeout_ms, lambda: bool(self._responses))
        return self._responses[0] if self._responses else None

    def change(self, pod: str, what: str, **body: Any) -> dict[str, Any]:
        """Send a CHANGE request, and return the body of its response."""
        response = self.request(pod, m.Change(1, 1_000, what, json.dumps(body).encode()))
        return json.loads(response.body) if isinstance(response, m.Changed) else {}

    def commit(self, pod: str, verb: str, node: str, **flags: bool) -> bool:
        """Stage and commit a ring change, and run until it is done. Return whether it is."""
        self.change(pod, "stage", verb=verb, node=node, **flags)
        if "task" not in self.change(pod, "commit", plan=self.change(pod, "plan").get("plan")):
            return False
        tasks: Any = self.nodes[pod].components.inspection.handlers["tasks"]
        return self.run(SETTLE_LIMIT_MS, lambda: tasks()["tasks"][0]["state"] == "done")

    def is_settled(self) -> bool:
        """Whether all nodes have the same cluster state, and all running members are serving."""
        nodes = list(self.nodes.values())
        return all(
            node.cluster.confirmed
            and node.cluster.hash == nodes[0].cluster.hash
            and (not node.cluster.is_member(node.name) or (node.ready and not node.cluster.closed))
            for node in nodes
        )

    def run(self, ms: int, until: Callable[[], bool] = bool) -> bool:
        """Run for `ms`, or until a condition holds. Return whether it does."""
        end_ms = self.now_ms + ms
        while self.now_ms < end_ms and not until():
            self.now_ms += TICK_MS
            while self._event_queue.times and self._event_queue.times[0] <= self.now_ms:
                self._event_queue.run_due(self._event_queue.times[0])
            for host in self._hosts.values():
                if host.queue or self.nodes[host.name].next_due_ms() <= self.now_ms:
                    self._step(host.name, self._inbox(host))
        return until()

    def _is_other_ring(self, pod: str, ring: tuple[int, ...] | None) -> bool:
        return ring is not None and not same_ring(ring, self._disk_rings.get(pod, ring))

    def _inbox(self, host: Host) -> list[tuple[Any, m.Message, int]]:
        node, inbox = self.nodes[host.name], []
        queue, host.queue = host.queue, []
        for _, frame in queue:
            sender, boot, sent_ms, messages = frames.decode_frame(frame.body, b"", m.FROM_PEER)
            claims = frames.only_claims(messages)
            if sender == node.name and not claims:
                continue
            ring = messages[0].ring if isinstance(messages[0], m.Origin) else ()
            messages = node.lineage.admit(sender, messages, self.now_ms)
            if messages and self._is_other_ring(host.name, ring):
                self.violations[f"G6: {host.name} accepted a frame of another ring"] = None
            if messages and not claims:
                is_stale_boot = host.is_ghost(sender, boot, self.now_ms, CONFIG.suspicion_ms)
                messages = [x for x in messages if not is_stale_boot or type(x) in m.FROM_GHOST]
            if messages:  # for the stamps of forwarded puts
                node.peer_clocks.age_ms(sender, boot, sent_ms, self.now_ms)
            inbox += [(sender, message, sent_ms) for message in messages]
        return inbox

    def _step(self, pod: str, inbox: list[tuple[Any, m.Message, int]]) -> None:
        node, now_ms = self.nodes[pod], self.now_ms
        batches: dict[str, list[m.Message]] = {}
        for receiver, message in node.step(now_ms, inbox, EPOCH_MS + now_ms):
            if receiver == CLIENT:
                self._responses.append(message)
                continue
            record = node.cluster.records.get(receiver)
            address = f"{record.host}:{record.peer_port}" if record else receiver[1:]
            if address in self._hosts:
                batches.setdefault(self._hosts[address].name, []).append(message)
        if (ring := node.lineage.origin.ring) is not None:
            self.rings.setdefault(ring, pod)
            self._disk_rings.setdefault(pod, ring)
            if self._is_other_ring(pod, ring):
                self.violations[f"G6: the disk of {pod} changed its ring"] = None
        for target, batch in batches.items():
            stamped = node.lineage.stamp(batch)
            body = frames.encode_frame(CLUSTER.tag, node.name, node.boot, now_ms, stamped)
            frame = Frame(node.name, node.boot, now_ms, body)
            self._post(self.network.send(now_ms, pod, target, frame))

    def _post(self, deliveries: list[Delivery]) -> None:
        for at_ms, source, target, frame in deliveries:
            self._event_queue.add(at_ms, self._deliver, (source, target, frame))

    def _deliver(self, source: str, target: str, frame: Frame) -> None:
        for host in self._hosts.values():
            if host.name == target:
                host.queue.append((source, frame))


def run(seed: int) -> list[str]:
    """Bootstrap a ring under generated faults, and return the violated invariants.

    Any node can lose its disk, except for one founder.
    """
    rng = random.Random(f"{seed}/faults")
    count = rng.choice((1, 2, 3, 3, 3, 5))
    pods = [f"dynamo-{number}" for number in range(count + rng.randrange(4))]
    loss = rng.choice((0.0, 0.0, 0.05))
    conditions = NetworkConditions(
        jitter_ms=60, loss=loss, double=loss, straggle=loss, straggle_ms=8_000
    )
    world = PodScheduler(seed, pods[:count], conditions)
    spared = rng.choice(world.founders)
    world.always_bootstraps = seed % 2 == 0
    for pod in rng.sample(pods, len(pods)):
        world.start(pod)
        world.run(rng.randrange(1_000))
    for _ in range(rng.randrange(2, 9)):
        world.bootstrap(pods[0])
        known = len(world.rings)  # the next fault may strike just as a ring is created
        world.run(rng.choice((200, 2_000, 9_000)), partial(_has_more_rings, world, known))
        world.run(rng.randrange(200))
        _inject(world, rng, pods, spared)
    world.run(rng.randrange(9_000))
    world.heal()
    world.network.conditions = CALM
    world.bootstrap(pods[0])
    settled = world.run(SETTLE_LIMIT_MS, world.is_settled)
    violations = list(world.violations)
    for one, other in combinations(world.rings, 2):
        if not same_ring(one, other):
            first, second = world.rings[one], world.rings[other]
            violations.append(f"G8: {first} and {second} created separate rings")
    if not settled or any(x.table.names != world.founders for x in world.nodes.values()):
        violations.append("liveness: the founders did not form a ring after the faults ended")
    return violations or _edit_founders(world, rng, pods)


def _edit_founders(world: PodScheduler, rng: random.Random, pods: list[str]) -> list[str]:
    """Restart all pods with another list of founders, and return the violated invariants."""
    table = world.nodes[pods[0]].table
    before = table.names, [x.current for x in table.ownerships]
    world.founders = tuple(rng.sample(pods, rng.randint(1, len(pods))))
    for pod in rng.sample(pods, len(pods)):
        world.start(pod)
        world.run(rng.choice((0, 1_000)))
    world.run(CONTACT_MS)
    return [
        f"G10: an edited list of founders changed the table of {pod}"
        for pod, node in world.nodes.items()
        if (node.table.names, [x.current for x in node.table.ownerships]) != before
    ]


def run_two_rings(seed: int) -> list[str]:
    """Let the founders of a grown ring create it again, and return the violated invariants."""
    rng = random.Random(f"{seed}/two rings")
    count = rng.choice((1, 2, 3, 3))
    pods = [f"dynamo-{number}" for number in range(count + rng.randint(1, 2))]
    founders, later = pods[:count], pods[count:]
    world = PodScheduler(seed, founders, NetworkConditions(jitter_ms=60))
    for pod in pods:
        world.start(pod)
    world.run(SETTLE_LIMIT_MS, world.is_settled)
    world.always_bootstraps = False
    if not all(world.commit(founders[0], "join", pod) for pod in later):
        return ["liveness: the ring did not grow"]

    world.partition(founders, later)
    for pod in founders:
        world.wipe(pod)
    world.run(500)
    for pod in founders:
        world.start(pod)
    if world.run(8_000, partial(_has_more_rings, world, len(world.rings))):
        return ["G9: empty founders created a ring without a request"]
    world.bootstrap(rng.choice(founders))
    world.run(8_000)
    for pod in rng.sample(pods, rng.randrange(len(pods) + 1)):
        world.start(pod)  # perhaps at an address that the other ring had
    world.heal()
    world.run(CONTACT_MS)

    violations = []
    for _ in range(FOREIGN_MS // CONTACT_MS + 1):
        for pod, node in world.nodes.items():
            reported = node.lineage.survivors(world.now_ms)
            if reported != (later if pod in founders else []):
                violations.append(f"G8: {pod} reports {reported} as members of its original ring")
        world.run(CONTACT_MS)
    return [*world.violations, *dict.fromkeys(violations)]


def _has_more_rings(world: PodScheduler, count: int) -> bool:
    return len(world.rings) > count


def _inject(world: PodScheduler, rng: random.Random, pods: list[str], spared: str) -> None:
    if rng.random() < 0.15:  # all the other nodes start empty, without the last disk
        others = [pod for pod in pods if pod != spared]
        world.heal()
        world.partition(others, [spared])
        for pod in others:
            world.wipe(pod)
        world.run(rng.randrange(500))
        for pod in others:
            world.start(pod)
        world.run(7_000)
        return
    chosen = rng.sample(pods, rng.randint(1, len(pods)))
    if rng.random() < 0.6:
        world.heal()
    if rng.random() < 0.5:
        world.partition(chosen, [pod for pod in pods if pod not in chosen], rng.random() < 0.3)
    if rng.random() < 0.7:
        for pod in chosen:
            world.kill(pod)
            if pod != spared and rng.random() < 0.7:
                world.wipe(pod)
        for pod in chosen:
            world.start(pod)
