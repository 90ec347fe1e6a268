"""Access to the connections of a client of `dynamo.sim.Ring`."""

from contextlib import contextmanager


def line_of(kv):
    return kv._calls.driver.transport.line


def primary_of(ring):
    """Return the primary of a ring that has one partition."""
    return ring.world.table.owners(0)[0]


@contextmanager
def held(ring, kv, node):
    """Hold a client's frames for a node, as a stalled proxy does, and deliver them at the end."""
    world, links = ring.world, [(line_of(kv).name, node)]
    world.network.cut(links, hold=True)
    yield
    world.post(world.network.mend(world.now_ms, links, hold=True))


def rejected_stamps(ring):
    return sum(ring.world.marks.get(mark, 0) for mark in ("stamp too old", "stamp unusable"))


def puts_of(kv):
    """Return the number of rounds that a client's puts have taken."""
    return sum(kv.metrics()["requests"]["put"].values())
