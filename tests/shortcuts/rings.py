"""Simulated rings in which every shortcut applies, until a test injects its fault."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dynamo.core.base.spaces import OBJECTS
from dynamo.sim import Ring
from dynamo.sim.hardware.network import NetworkConditions

QUICK_PURGES = {
    "timeout_ms_max": 200,
    "replica_timeout_ms": 50,
    "background_timeout_ms": 200,
    "exchange_ms": 200,
}


@contextmanager
def steady_ring(**options: Any) -> Iterator[Ring]:
    """A ring with one partition and correct clocks. No response is late enough to be hedged."""
    with Ring(seed=1, partitions=1, **options) as ring:
        world = ring.world
        world.network.conditions = NetworkConditions(delay_ms=1, jitter_ms=0)
        origin_ms = world.hosts[ring.nodes[0]].wall_ms
        for host in world.hosts.values():
            host.wall_ms = origin_ms
        ring.correct_ms = lambda: world.now_ms + origin_ms
        ring.advance(1)
        yield ring


def replicas(ring: Ring) -> tuple[str, ...]:
    """Return the replicas of every key, beginning with the primary."""
    return ring.world.table.owners(0)


def connect(ring: Ring, **options: Any) -> Any:
    """Return a client that knows the ring. Until then, all calls take the general path."""
    kv = ring.client(**options)
    kv.ping()
    return kv


def first_reader(kv: Any) -> str:
    """Return the node from which a client that has not written requests the values."""
    return kv._driver.engine.ring.readers[0][0].name


def row_count(ring: Ring, name: str, space: int = OBJECTS) -> int:
    return len(list(ring.world.hosts[name].disk.scan(space)))
