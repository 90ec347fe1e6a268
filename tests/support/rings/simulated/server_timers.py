"""A simulated ring with a server's default timers."""

from __future__ import annotations

import dynamo
import dynamo.sim

SERVER_TIMERS = {
    "probe_ms": 1_000,
    "probe_timeout_ms": 300,
    "suspicion_ms": 8_000,
    "exchange_ms": 10_000,
    "background_timeout_ms": 10_000,
}
SERVER = SERVER_TIMERS | {"partitions": 8}


def server_ring(*args, **options):
    """A ring with the timers of a server, and without a log."""
    ring = dynamo.sim.Ring(*args, **SERVER | options)
    ring.world.logging = ring.world.tracing = False
    return ring


def total(ring, what):
    return sum(host.node.stats[what] for host in ring.world.hosts.values() if host.node)
