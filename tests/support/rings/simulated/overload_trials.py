"""Trials of whether a simulated ring recovers from a short disturbance while its load continues.

One resource is limited, and an open-loop load fills a given share of it. The clients are the
production engine, and the nodes have the timers of a server.

    cpu     all nodes take the same time per message, so the primary is the busiest
    disk    one node's disk writes and reads a limited number of bytes per second
    link    one client's link carries a limited number of bytes per second each way

Every put has a new key, so that no hint replaces another. Half of the gets read a recent key, and
the others an old one, which is never cached.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from functools import cache, partial
from statistics import median

import msgspec

from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster.ring import full_key
from dynamo.core.cluster.speed import STEP_COST
from dynamo.core.coordinator.admission import TURN_MS_MAX
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.clients.caller import Caller
from dynamo.sim.cluster.world import World
from dynamo.sim.hardware.capacity import Capacity
from dynamo.sim.hardware.machine import Disk
from dynamo.sim.hardware.network import FRAME_HEAD_BYTES, Network, NetworkConditions

READS = {"puts": 0.0, "gets": 1.0, "mix": 0.5}
ROW_BYTES = 100  # what a disk moves for a row, besides its value
PRELOADED_KEYS = 200
WARM_UP_CALLS, WARM_UP_S = 200, 4  # for hedging and outlier detection to adapt
BEFORE_S = 5  # of load before the trigger
STEADY_S = 5  # a trial has recovered when this many seconds in a row are as before
BURST_TIMES = 4


@dataclass(frozen=True)
class Trial:
    resource: str  # "cpu", "disk" or "link"
    calls: str  # a key of `READS`
    trigger: str  # "burst", "stall", "restart" or "none"
    load: float = 0.7
    later_load: float = 0.0  # after the trigger, if it differs
    trigger_s: int = 2
    timeout_ms: int = 1_000
    message_us: int = 500
    value_bytes: int = 10_000
    values_per_s: int = 100  # what the disk or the link can carry
    nodes: int = 3
    clients: int = 1  # which share the link
    is_primary: bool = True  # whether the limited and disturbed node is a primary
    slow_syncs: bool = False  # whether the disk syncs in the background
    has_one_queue: bool = False  # whether the link queues all connections together
    limit_s: int = 60
    seed: int = 1


@dataclass
class Second:
    """The calls that ended in one second, and the state at its end."""

    latencies_ms: list[int] = field(default_factory=list)
    failed: int = 0
    share: float = 0.0  # of the resource, which was asked for
    hints: int = 0


@dataclass
class Outcome:
    calls_per_s: float
    before: list[Second]
    after: list[Second]  # since the trigger ended
    recovery_s: int | None  # None if the ring has not recovered
    events: Counter[str]  # the counters of the client and the nodes


def mean_share(seconds: list[Second]) -> float:
    return sum(second.share for second in seconds) / len(seconds)


def latency_ms(seconds: list[Second], quantile: float = 0.5) -> int:
    ordered = sorted(ms for second in seconds for ms in second.latencies_ms)
    return ordered[int(len(ordered) * quantile)] if ordered else -1


class MeteredDisk(Disk):
    """Counts the bytes that its node writes, and those that it reads from uncached rows."""

    def __init__(self, slow_syncs):
        super().__init__(sync_ms=int(slow_syncs))
        self.read_bytes = self.written_bytes = 0
        self.uncached = set()  # storage keys

    def get(self, space, key):
        record = super().get(space, key)
        if self.stepping and record and space == OBJECTS and key in self.uncached:
            self.read_bytes += len(record) + ROW_BYTES
        return record

    def put(self, space, key, value):
        self.written_bytes += len(value) + ROW_BYTES
        super().put(space, key, value)


class MeteredCapacity(Capacity):
    """Counts the time that a host works, and makes its steps wait for a disk of limited speed."""

    def __init__(self, message_us, disk=None, bytes_per_s=0):
        super().__init__(message_us)
        self.disk, self.bytes_per_s = disk, bytes_per_s
        self.used_us = 0.0
        self._disk_free_ms = 0.0

    def admit(self, inbox, clock_ms):
        """Make a coordinated get cost twice as much as a direct one, as `bench.guard` counts."""
        inbox, rejections = super().admit(inbox, clock_ms)
        coordinated = sum(type(x) is m.Get and not x.flags & m.DIRECT for _, x, _ in inbox)
        self._work_us += coordinated * self.message_us
        return inbox, rejections

    def finish_step(self, node, wrote, now_ms):
        if self.disk is None:
            # A step's fixed cost counts as in a full turn, because steps grow with the load.
            fixed_us = STEP_COST * self.message_us
            self.used_us += (self._work_us - fixed_us) * (1 + fixed_us / (TURN_MS_MAX * 1_000))
            return super().finish_step(node, wrote, now_ms)
        disk = self.disk
        size, disk.read_bytes = disk.read_bytes, 0
        if not node.syncs.is_syncing:
            size, disk.written_bytes = size + disk.written_bytes, 0
        self.sync_ms = self.transfer_ms(size, now_ms) if size else 0
        return super().finish_step(node, bool(size), now_ms)

    def transfer_ms(self, size, now_ms):
        """Queue bytes on the disk, and return how long they take."""
        takes_ms = size * 1_000 / self.bytes_per_s
        self.used_us += takes_ms * 1_000
        self._disk_free_ms = max(self._disk_free_ms, now_ms) + takes_ms
        return int(self._disk_free_ms - now_ms)


class SharedLink:
    """One direction of a link, which its connections share equally, as TCP connections do."""

    def __init__(self, world, bytes_per_s):
        self.world, self.bytes_per_s = world, bytes_per_s
        self.used_s = 0.0
        self.stalled_until_ms = 0
        self.queues = {}  # connection -> [bytes left, delivery] of each frame

    def send(self, connection, size, deliver):
        self.used_s += size / self.bytes_per_s
        if not self.queues:
            self.world.at(self.world.now_ms + 1, self._carry)
        self.queues.setdefault(connection, deque()).append([size, deliver])

    def _carry(self):
        """Carry the bytes of one millisecond."""
        left = self.bytes_per_s / 1_000 if self.world.now_ms >= self.stalled_until_ms else 0
        while left >= 1 and self.queues:
            size = min(left / len(self.queues), *(queue[0][0] for queue in self.queues.values()))
            for connection, queue in list(self.queues.items()):
                left -= size
                queue[0][0] -= size
                if queue[0][0] <= 0:
                    queue.popleft()[1]()
                if not queue:
                    del self.queues[connection]
        if self.queues:
            self.world.at(self.world.now_ms + 1, self._carry)


class TrialWorld(World):
    """A world in which the client's frames cross `links`, and a sync depends on its size."""

    links = ()  # from and to the client
    has_one_queue = False

    def _deliver(self, source, target, frame):
        deliver = partial(self.at, 0, super()._deliver, source, target, frame)
        if not self.links or (source in self.hosts and target in self.hosts):
            super()._deliver(source, target, frame)
            return
        size = FRAME_HEAD_BYTES + len(msgspec.msgpack.encode(frame.body))
        connection = None if self.has_one_queue else (source, target)
        self.links[source in self.hosts].send(connection, size, deliver)

    def _schedule_sync_end(self, host, node):
        disk = host.disk
        size, disk.written_bytes = disk.written_bytes, 0
        disk.sync_ms = max(1, host.capacity.transfer_ms(size, self.now_ms))
        self.at(self.now_ms + disk.sync_ms, self._end_sync, host, node, disk.syncs_begun)


class LoadedSimulatedRing:
    """A ring with one limited resource, and the client that loads it."""

    def __init__(self, trial):
        self.trial = trial
        self.rng = random.Random(trial.seed)
        names = [f"n{number}" for number in range(1, trial.nodes + 1)]
        network = Network(random.Random(trial.seed), NetworkConditions(delay_ms=1, jitter_ms=0))
        self.world = world = TrialWorld(
            trial.seed, names, Config(partitions=16), network, Oracle(), check_rows_every=10**9
        )
        world.tracing, world.reports_long_steps = False, True
        self.name = world.table.owners(0)[0 if trial.is_primary else 1]
        if trial.resource == "disk":
            world.hosts[self.name].disk = MeteredDisk(trial.slow_syncs)
        for name in names:
            world.start(name)
        self.clients = [Caller(f"c{number}", world, self.rng) for number in range(trial.clients)]
        self.bytes_per_s = trial.values_per_s * trial.value_bytes
        self.keys = []  # that have been written
        self.second = Second()
        self._value = bytes(trial.value_bytes)
        self._puts = 0
        world.run_until(3_000)
        if trial.resource == "disk":
            host = world.hosts[self.name]
            host.capacity = MeteredCapacity(0, host.disk, 1 << 50)
        for number in range(PRELOADED_KEYS):
            world.at(world.now_ms + 5 * number, self._call, False)
        world.run_until(world.now_ms + 3_000)
        self._limit()

    def _limit(self):
        hosts = self.world.hosts
        if self.trial.resource == "link":
            self.world.links = [SharedLink(self.world, self.bytes_per_s) for _ in range(2)]
            self.world.has_one_queue = self.trial.has_one_queue
        elif self.trial.resource == "disk":
            hosts[self.name].capacity.bytes_per_s = self.bytes_per_s
            hosts[self.name].disk.uncached = set(hosts[self.name].disk.skeys())
        else:
            for host in hosts.values():
                host.capacity = MeteredCapacity(self.trial.message_us)

    def _used_s(self):
        """How long each direction of the link, or each limited host, has been asked to work."""
        if self.trial.resource == "link":
            return [link.used_s for link in self.world.links]
        return [x.capacity.used_us / 1e6 for x in self.world.hosts.values() if x.capacity]

    def _call(self, is_get):
        deadline_ms = self.world.now_ms + self.trial.timeout_ms
        if is_get:
            keys = self.rng.choice([self.keys[:PRELOADED_KEYS], self.keys[-PRELOADED_KEYS:]])
            op = Op(m.Get, self.rng.choice(keys), deadline_ms, GetParams(flags=m.SLOPPY))
        else:
            self._puts += 1
            key = full_key(b"default", b"%d" % self._puts)
            op = Op(m.Put, key, deadline_ms, PutParams(flags=m.SLOPPY, payload=self._value))
        client = self.rng.choice(self.clients)
        client.submit(op, self._ended)
        self.world.attend(client)

    def _ended(self, op):
        if op.error is not None:
            self.second.failed += 1
            return
        self.second.latencies_ms.append(op.ended_ms - op.started_ms)
        if op.kind is m.Put:
            self.keys.append(op.key)

    def run_second(self, calls_per_s):
        """Start calls at random times, regardless of how many are in flight."""
        world, used_s = self.world, self._used_s()
        self.second = second = Second()
        reads = READS[self.trial.calls]
        for is_get, share in ((True, reads), (False, 1 - reads)):
            for _ in range(int(share * calls_per_s + self.rng.random())):
                world.at(world.now_ms + self.rng.randrange(1_000), self._call, is_get)
        world.run_until(world.now_ms + 1_000)
        second.share = max(now - then for now, then in zip(self._used_s(), used_s, strict=True))
        nodes = [host.node for host in world.hosts.values() if host.node]
        indexes = [index for node in nodes for index in node.components.hints.pending.values()]
        second.hints = sum(index.count for index in indexes)
        return second

    def disturb(self, calls_per_s):
        """Apply the trigger. A client's link stalls instead of a node, and then delivers all."""
        trial, world = self.trial, self.world
        if trial.trigger == "burst":
            calls_per_s *= BURST_TIMES
        elif trial.trigger == "restart":
            world.kill(self.name)
        elif trial.trigger == "stall" and trial.resource == "link":
            for link in world.links:
                link.stalled_until_ms = world.now_ms + trial.trigger_s * 1_000
        elif trial.trigger == "stall":
            world.pause(self.name)
        for _ in range(trial.trigger_s):
            self.run_second(calls_per_s)
        world.start(self.name)
        world.resume(self.name)

    def events(self):
        counters = [host.node.stats for host in self.world.hosts.values()]
        counters += [client.engine.stats for client in self.clients]
        return sum(map(Counter, counters), Counter())


@cache
def _capacity_per_s(trial):
    """The rate of calls that fills the resource, extrapolated from a light load."""
    ring, rate = LoadedSimulatedRing(trial), trial.values_per_s / 4
    for _ in range(2):  # larger steps need fewer messages per call
        share = mean_share([ring.run_second(rate) for _ in range(3 + int(300 / rate))][1:])
        capacity, rate = rate / share, 0.6 * rate / share
    return capacity


def _is_as_before(seconds, before):
    hints_max = max(second.hints for second in before)
    calls = sum(len(second.latencies_ms) for second in before)
    return (
        mean_share(seconds) < 1
        and sum(second.failed for second in seconds) <= sum(x.failed for x in before) + calls // 200
        and latency_ms(seconds[:1]) <= 2 * max(latency_ms([x]) for x in before) + 2
        and 0 <= latency_ms(seconds) <= 1.5 * latency_ms(before) + 2
        and latency_ms(seconds, 0.95) <= 2 * latency_ms(before, 0.99) + 2
        and median(second.hints for second in seconds) <= hints_max
        and seconds[0].hints <= hints_max + calls // 100
    )


def run(trial):
    """Run a trial until the ring has recovered, or for `limit_s` after the trigger."""
    capacity = _capacity_per_s(replace(trial, trigger="none", timeout_ms=5_000))
    rate = trial.load * capacity
    ring = LoadedSimulatedRing(trial)
    for _ in range(max(WARM_UP_S, int(WARM_UP_CALLS / rate))):
        ring.run_second(rate)
    before = [ring.run_second(rate) for _ in range(BEFORE_S)]
    ring.disturb(rate)
    after = []
    while len(after) < trial.limit_s + STEADY_S:
        after.append(ring.run_second(trial.later_load * capacity or rate))
        if len(after) >= STEADY_S and _is_as_before(after[-STEADY_S:], before):
            return Outcome(rate, before, after, len(after) - STEADY_S, ring.events())
    return Outcome(rate, before, after, None, ring.events())
