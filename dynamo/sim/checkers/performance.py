"""Checks latency with one bad node (I27), and that a backlog drains at the link's speed (I28).

Both need a steady load and a single known fault, so each has its own profile (see `partial`).
"""

from __future__ import annotations

from dynamo.client.errors import WrongType
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.cluster.failure_detector import DOWN
from dynamo.core.node import Node
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.world_view import EngineEndpoint, WorldView
from dynamo.sim.hardware.machine import Host

DETECTION_MS = 5_000
SLOWER_MAX = 3
LINK_SHARE_MIN, SENT_MAX = 0.7, 1.3
LOAD_SHARE_MAX = 0.85  # under a higher load, a backlog need not drain
START_MS = 3_000  # for peers to notice the link, and for their windows to grow
MESSAGE_BYTES = 100  # added to each hint


def _p99(times: list[int]) -> int:
    return sorted(times)[len(times) * 99 // 100]


class LatencyChecker(Checker):
    """Compares the requests before a fault with those from `DETECTION_MS` after it began."""

    numbers = ("I27",)

    def __init__(self, world: WorldView, fault_ms: int, for_ms: int) -> None:
        super().__init__(world)
        self._fault_ms, self._end_ms = fault_ms, fault_ms + for_ms
        self._healthy: list[int] = []
        self._faulty: list[int] = []

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        if op.kind not in (m.Put, m.Get) or op.started_ms >= self._end_ms:
            return
        if op.ended_ms < self._fault_ms:
            self._healthy.append(op.ended_ms - op.started_ms)
        elif op.started_ms >= self._fault_ms + DETECTION_MS:
            self._faulty.append(op.ended_ms - op.started_ms)
            # Saving a session that another client has just revoked is rejected in any ring.
            if op.error is not None and not isinstance(op.error, WrongType):
                self.oracle.accuse("I27", op.key, f"one bad node made a request fail: {op.error}")

    def at_rest(self) -> None:
        if self._healthy and self._faulty:
            self.world.mark("latency checked with one bad node")
            healthy_ms, faulty_ms = _p99(self._healthy), _p99(self._faulty)
            if faulty_ms > SLOWER_MAX * healthy_ms:
                text = f"one bad node raised the p99 from {healthy_ms} to {faulty_ms} ms"
                self.oracle.accuse("I27", b"", text)


class DrainChecker(Checker):
    """Follows the hints that exist when a network partition between two sites heals.

    Puts that continue meanwhile are entitled to the link once, and the backlog to what they leave.
    """

    numbers = ("I28",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._was_partitioned = False
        self._backlog = self._began_ms = self._bytes_sent = 0
        self._written = 0  # the size of the hints that the puts since then would have needed
        self._up: set[tuple[str, str]] = set()

    def answered(self, client: EngineEndpoint, op: Op) -> None:
        if op.kind is m.Put and self._backlog:
            self._written += self.world.config.n * (op.size + MESSAGE_BYTES)

    def stepped(self, host: Host, node: Node) -> None:
        world, network = self.world, self.world.network
        if not network.is_whole():
            self._was_partitioned = True
        elif self._was_partitioned:
            self._was_partitioned = False
            self._backlog = sum(map(_hinted_bytes, world.hosts.values()))
            self._began_ms, self._bytes_sent = world.now_ms, network.counts["bytes"]
            self._written = 0
        if not self._backlog or not network.bandwidths:
            return
        for name, state in node.detector.states().items():
            if state is not DOWN:
                self._up.add((host.name, name))
            elif (host.name, name) in self._up:
                self.oracle.accuse("I28", b"", f"a backlog made {host.name} mark {name} down")
        took_ms, sent = world.now_ms - self._began_ms, network.counts["bytes"] - self._bytes_sent
        link_per_ms = min(network.bandwidths.values()) / 1_000
        load = self._written / max(took_ms, 1) / link_per_ms
        spare_per_ms = (1 - load) * link_per_ms if load <= LOAD_SHARE_MAX else 0
        usable = LINK_SHARE_MIN * spare_per_ms * (took_ms - START_MS)
        if sent > SENT_MAX * (self._backlog + self._written) or usable > self._backlog:
            text = f"a backlog of {self._backlog} bytes remains after {took_ms} ms and {sent} bytes"
            if self._written:
                text += f", of which new puts needed {self._written}"
            self._backlog = 0
            self.oracle.accuse("I28", b"", text)
        elif not any(x.node is not None and x.node.hints.pending for x in world.hosts.values()):
            self._backlog = 0
            world.mark("backlog drained over a thin link")
            if self._written:
                world.mark("backlog drained under load")


def _hinted_bytes(host: Host) -> int:
    total = 0
    for storage_key, record in host.disk.scan(HINTS):
        row = decode_hint(record[CHECKSUM_BYTES:])
        size = len(row.obj or host.disk.peek(OBJECTS, storage_key) or b"")
        total += len(row.hint_targets) * (size + MESSAGE_BYTES)
    return total
