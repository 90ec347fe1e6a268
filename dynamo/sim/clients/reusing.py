"""Deletes a set and uses its key again, if possible through a replica that has missed the delete.

The new element must stay. The old one must be gone (I8) if both writes reached a majority of the
same replicas, and the second coordinator either had the delete or has restarted since (T8).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from dynamo.client.calls import changes, operations
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.errors import DynamoError
from dynamo.core.cluster import ring
from dynamo.sim.checkers import crdts
from dynamo.sim.checkers.history import OK, Write
from dynamo.sim.clients.calls import OpaqueCall, Steps
from dynamo.sim.clients.updates import CrdtCall, new_update
from dynamo.sim.clients.workload import Lane, SimClient, strict

POLL_MS = 4
OUTAGE_WAIT_MS, RESTART_WAIT_MS = 500, 2_000


def reuse(client: SimClient) -> Lane:
    """Create a set, delete it during an outage, and add to it as soon as the node is back."""
    world, key = client.world, crdts.SETS + client.new_uid().encode()
    partition = ring.partition_of(key, world.config.partitions)
    ownership = world.table.ownerships[partition]
    creation = yield from _add(client, key)
    first = creation.writes[0]
    if first.status != OK:
        return
    site = world.network.site_of(creation.ops[0].response.acked[0])
    replicas = [world.hosts[x] for x in ownership.current if world.network.site_of(x) == site]
    yield from _wait(client, OUTAGE_WAIT_MS, lambda: any(x.node is None for x in replicas))
    if (delete := (yield from _delete(client, first))) is None:
        return
    boot_counts = {host.name: host.lives for host in replicas}
    down = [x for x in replicas if x.node is None and client.profile.via in ("", x.name)][:1]
    yield from _wait(
        client, RESTART_WAIT_MS, lambda: all(x.node and not x.node.cluster.closed for x in down)
    )
    restarted = [host.name for host in replicas if host.lives > boot_counts[host.name]]
    update = yield from _add(client, key, down[0].name if down else "")
    second, deleted_on = update.writes[0], delete.ops[-1].response.acked
    if second.status != OK or first.attempts > 1 or second.attempts > 1:
        return
    is_stable = not ownership.next and world.table.ownerships[partition] == ownership
    if not is_stable or world.clones.names or any(host.lost_ms >= 0 for host in replicas):
        return
    coordinator = update.ops[0].response.acked[0]
    if {coordinator, deleted_on[0]} <= {*boot_counts} and coordinator in (*deleted_on, *restarted):
        world.mark("deleted set reused" + " after a restart" * (coordinator not in deleted_on))
        crdts.crdt_checker(world).note(key, crdts.RecordedUpdate(delete.writes[-1], -1, first.uid))


def _wait(client: SimClient, wait_ms: int, condition: Callable[[], bool]) -> Lane:
    until_ms = min(client.world.now_ms + wait_ms, client.until_ms)
    while client.world.now_ms < until_ms and not condition():
        yield POLL_MS


def _add(client: SimClient, key: bytes, node: str = "") -> Steps[CrdtCall]:
    levels = strict(client.world.config, client.copies)
    call = new_update(client, 1, is_separate=True, levels=levels)
    call.pin = node or call.pin
    yield from call.update(key, changes.SetChanges([], list).add(call.element))
    return call


def _delete(client: SimClient, added: Write) -> Steps[OpaqueCall | None]:
    """Read a set and delete what was read. Return the delete if it has removed the element."""
    world, key, levels = client.world, added.key, strict(client.world.config, client.copies)
    uid = client.new_uid()
    attempt = Write(key, uid, bit=0, past=0, opaque=True, delete=True, now_ms=world.now_ms)
    crdts.crdt_checker(world).note(key, crdts.RecordedUpdate(attempt, -1, added.uid))
    read, delete = (OpaqueCall(client, levels=levels, is_separate=True) for _ in range(2))
    with suppress(DynamoError):
        entry = yield from read.run(operations.read(read.calls, key))
        if entry.siblings:
            yield from delete.run(operations.delete(delete.calls, key, entry.context, WriteArgs()))
            return delete
    return None
