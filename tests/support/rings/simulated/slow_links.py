"""A simulated ring behind a slow link, for comparing bulk calls with single ones.

client    the client's link, with one queue each way
shared    the client's link, which its connections share equally
nodes     each node's link, which also carries the traffic between nodes
"""

from __future__ import annotations

import random
from functools import partial

import msgspec

from dynamo.sim.hardware.network import FRAME_HEAD_BYTES
from tests.support.rings.simulated.overload_trials import SharedLink

_RANDOM = random.Random(1).randbytes(4 << 20)


def values_of(sizes):
    return {f"k{number:04}": _RANDOM[number : number + size] for number, size in enumerate(sizes)}


def limit(ring, kv, mbit, link="client"):
    """Limit the bandwidth between a client and the nodes."""
    world, name, bytes_per_s = ring.world, kv._driver.transport.line.name, int(mbit * 1e6 / 8)
    if link != "shared":
        for place in world.hosts if link == "nodes" else [name]:
            world.network.limit(place, bytes_per_s)
        return
    world.network.limit("nobody", 1)  # nodes announce large frames only if some link is limited
    links, deliver = [SharedLink(world, bytes_per_s) for _ in range(2)], world._deliver

    def carry(source, target, frame):
        if name not in (source, target):
            deliver(source, target, frame)
            return
        size = FRAME_HEAD_BYTES + len(msgspec.msgpack.encode(frame.body))
        world.network.counts["bytes"] += size
        arrive = partial(world.at, 0, deliver, source, target, frame)
        links[source == name].send((source, target), size, arrive)

    world._deliver = world._delivery = carry
