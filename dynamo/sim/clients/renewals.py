"""Keeps changing a set or a map that has a TTL, as an application does with a cart or a counter.

The changes usually renew the key in time. Whenever a replica holds only an expired copy, because it
was down or cut off, it coordinates a change too. `crdt_expiry` says what reads must return.
"""

from __future__ import annotations

from dynamo.client.calls import changes
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.sim.checkers import crdts
from dynamo.sim.clients.updates import AMOUNT_MAX, map_changes, new_update, read_crdt
from dynamo.sim.clients.workload import Lane, Levels, SimClient
from dynamo.sim.failures.faults import YEAR_MS

TTL_MS = 800
LONG_TTL_MS = 100 * YEAR_MS  # longer than any clock jumps
LAST_CHANGES_MS = 500  # changes this close to the end of the load keep their key for the final read
CHECK_EVERY_MS, CHECKS_PER_CHANGE = 40, 5
IDLE_CHANCE = 0.04  # of a pause that lets the key expire


def renew(client: SimClient) -> Lane:
    """Change a new key until the load ends."""
    rng = client.rng
    key = rng.choice((crdts.SETS, crdts.MAPS)) + client.new_uid().encode()
    while client.world.now_ms < client.until_ms:
        client.fork(_change(client, key), 0)
        is_idle = rng.random() < IDLE_CHANCE
        if is_idle and client.world.now_ms + 2 * TTL_MS < client.until_ms:
            yield 2 * TTL_MS
        for _ in range(CHECKS_PER_CHANGE):
            yield CHECK_EVERY_MS
            if stale := _stale_replicas(client, key):
                client.fork(_change(client, key, rng.choice(stale)), 0)
                break


def _stale_replicas(client: SimClient, key: bytes) -> list[str]:
    """Return the running nodes that the client may use, and whose row has expired."""
    world = client.world
    storage_key = ring.storage_key(key, world.config.partitions)
    stale = []
    for name in world.running:
        host = world.hosts[name]
        values = [x for obj in host.disk.held(storage_key) for x in dvv.values_of(dvv.decode(obj))]
        if values and max(map(dvv.end_ms, values)) <= world.now_ms + host.wall_ms:
            stale.append(name)
    site, via = client.profile.site, client.profile.via
    return [x for x in stale if site in ("", world.network.site_of(x)) and via in ("", x)]


def _change(client: SimClient, key: bytes, stale: str = "") -> Lane:
    """Add to the key, or read it and remove an element. A `stale` node needs no other one."""
    rng, is_map = client.rng, key.startswith(crdts.MAPS)
    held = (yield from read_crdt(client, key)) if not stale and rng.random() < 0.3 else None
    if held and not is_map:
        call = new_update(client, -1, rng.choice(sorted(held)))
        steps = changes.SetChanges([], list).discard(call.element)
    else:
        levels = Levels(w=1) if stale and rng.random() < 0.5 else None
        call = new_update(client, rng.randrange(1, AMOUNT_MAX), levels=levels)
        steps = map_changes(call) if is_map else changes.SetChanges([], list).add(call.element)
    if stale:
        call.pin = stale
        client.world.mark("expired CRDT changed")
    is_last = client.world.now_ms > client.until_ms - LAST_CHANGES_MS
    yield from call.update(key, steps, LONG_TTL_MS if is_last else TTL_MS)
