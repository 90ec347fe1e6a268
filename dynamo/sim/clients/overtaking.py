"""Leaves last-write-wins rows in which a live value is hidden from readers.

overtake  put a new key through one replica. At the same time, delete it or give it a short-lived
          value through another. The key is not written again, so both writes stay in its row
"""

from __future__ import annotations

from dynamo.core.cluster import ring
from dynamo.sim.checkers import lww
from dynamo.sim.clients.basic_calls import put
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.workload import Lane, SimClient

TTL_MS = 100


def overtake(client: SimClient) -> Lane:
    """Make two concurrent writes to a new key, of which one leaves no value."""
    world, rng = client.world, client.rng
    key = ring.full_key(lww.BUCKET, client.new_uid().encode())
    site = world.network.site_of(client.any_node())
    all_replicas = world.table.owners(ring.partition_of(key, world.config.partitions))
    replicas = [name for name in all_replicas if world.network.site_of(name) == site]
    if len(replicas) < 2 or client.profile.via:
        return
    lww.lww_checker(world).look()
    first, second = (ObservedCall.new(client, is_separate=True) for _ in range(2))
    first.pin, second.pin = rng.sample(replicas, 2)
    client.fork(_remove(client, key, second), 1)
    yield from put(client, key, None, [], call=first)


def _remove(client: SimClient, key: bytes, call: ObservedCall) -> Lane:
    is_delete = client.rng.random() < 0.7
    yield from put(client, key, None, [], delete=is_delete, ttl_ms=TTL_MS, call=call)
