"""Steps on a simulated ring with one partition, which several reproductions share."""

from contextlib import contextmanager

from dynamo.core.base.spaces import OBJECTS
from dynamo.sim import Ring
from tests.support.rings.simulated.connections import primary_of
from tests.support.rings.simulated.histories import pass_only_lookups


def small_ring(nodes=3, **settings):
    """Return a ring that purges tombstones after a few seconds."""
    timers = {"timeout_ms_max": 1_000, "background_timeout_ms": 1_000}
    return Ring(nodes=nodes, partitions=1, **timers | settings)


@contextmanager
def two_sites(n=1):
    with Ring(sites={"eu": n, "us": n}, n=n, partitions=1) as ring:
        yield ring, ring.client(site="eu"), ring.client(site="us")


def replicas(ring):
    return list(ring.world.table.owners(0))


def isolate(ring, *names):
    """Cut these nodes off from the others, and wait until all have noticed."""
    ring.wait_converged()
    ring.partition(names)
    ring.advance(3)


def reconnect(ring):
    """Heal the ring, and return a new client."""
    ring.heal()
    ring.wait_converged()
    return ring.client()


def await_purge(ring, *names):
    for _ in range(120):
        if not any(ring.world.hosts[name].disk.keys(OBJECTS, b"", None, 1) for name in names):
            return
        ring.advance(1)
    raise AssertionError("rows remain")


def resend(ring, kv, call):
    """Make a call whose first attempt only the primary stores. Kill that node, and return it."""
    ring.wait_converged()
    kv.get("k", r="all")
    primary = primary_of(ring)
    restore_links = pass_only_lookups(ring, primary)
    before = ring.world.hosts[primary].node.replica.trees.root(0)
    call()
    assert ring.world.hosts[primary].node.replica.trees.root(0) != before
    ring.kill(primary)
    restore_links()
    ring.advance(3)
    return primary


def quarantined(ring, name):
    ring.advance(12)  # until it has compared its rows with the ring
    return ring.world.hosts[name].node.components.quarantined_keys.page("")["rows"]


def restore_quarantined(ring, name):
    quarantined(ring, name)
    while ring.world.command(name, "aside", {"do": "offer"})["more"]:
        ring.advance(0.5)


def image_of(ring, name):
    ring.wait_converged()
    return ring.world.hosts[name].disk.snapshot()


def start_from(ring, name, image):
    ring.kill(name)
    ring.world.take_back(name, image, told=False)
    ring.start(name)
