"""Makes a key's primary in a simulated ring lag behind its other replicas."""

from __future__ import annotations

from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.core.cluster.ring import partition_of
from dynamo.sim.hardware.network import Network

KEY = "k"


def replicas(ring: dynamo.sim.Ring) -> list[str]:
    """The key's replicas in the first site, starting with its primary."""
    table, local = ring.world.table, next(iter(ring.sites.values()), ring.nodes)
    owners = table.owners(partition_of(b"\x07default" + KEY.encode(), table.partitions))
    return [name for name in owners if name in local]


def lag(
    patch: pytest.MonkeyPatch, ring: dynamo.sim.Ring, lag_ms: int, client_ms: int = 1
) -> list[str]:
    """Delay the messages that the primary receives from its peers, and return the replicas."""
    names = replicas(ring)

    def delay_ms(network: Network, source: str, target: str) -> int:
        if source not in ring.nodes or target not in ring.nodes:
            return client_ms
        return lag_ms if target == names[0] else 1

    patch.setattr(Network, "_delay_ms", delay_ms)
    patch.setattr(Network, "plain_delay_ms", lambda *_: -1)
    return names


def stored(ring: dynamo.sim.Ring) -> list[Any]:
    return sorted(ring.client().read(KEY, r="all", timeout=10).siblings)
