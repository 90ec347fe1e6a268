"""Runs the production `kv.delete` on keys of its own, so that no other write hides the result.

invalidate  write a key, and later delete it as another process. If the call returns, a value that
            all replicas had must be gone at rest (I3), and a later one must stay (I1)
empty       read a set, add an element as another process, and delete the set. If the call returns,
            the new element must stay. The other must be gone if the coordinator had both (I8)
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import suppress

from dynamo.client.calls import operations
from dynamo.client.calls.call_context import CallContext, WriteArgs
from dynamo.client.causality.context import AUTO
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.checkers import crdts
from dynamo.sim.checkers.convergence import is_synced
from dynamo.sim.checkers.history import OK, Write
from dynamo.sim.clients.call_contexts import StrictReadCalls
from dynamo.sim.clients.edits import run_flow
from dynamo.sim.clients.modifying import SimulatedBucket
from dynamo.sim.clients.updates import add_element
from dynamo.sim.clients.workload import BLANK, Lane, SimClient

DELAY_MS_MAX = 2_000  # long enough for the network to be partitioned in between


def invalidate(client: SimClient) -> Lane:
    """Write a new key, and schedule its delete."""
    key = ring.full_key(b"tokens", client.new_uid().encode())
    put = yield from client.put(key, BLANK, m.BLIND)
    delay_ms = client.rng.randrange(DELAY_MS_MAX)
    if put.status == OK and client.world.now_ms + delay_ms < client.until_ms:
        client.fork(_invalidate(client, put.write), delay_ms)


def _invalidate(client: SimClient, first: Write) -> Lane:
    world, key, ops = client.world, first.key, list[Op]()
    replicas = world.table.owners(ring.partition_of(key, world.config.partitions))
    # A value that has expired needs no delete.
    is_replicated = not first.mortal and len(world.acks.holders(first, replicas)) == len(replicas)
    calls = SimulatedBucket(client).calls
    if client.rng.random() < 0.3:  # a read that only fallback nodes serve returns just this value
        yield from client.put(key, BLANK, m.BLIND)
        with suppress(DynamoError):
            yield from run_flow(client, operations.read(calls, key), ops)
    for write in client.oracle.writes_of(key):
        client.oracle.of(key).perhaps |= write.bit
    if not (yield from _delete(client, calls, key, ops)):
        return
    responders = [name for op in ops for name in getattr(op.response, "acked", ())]
    if is_replicated and not any(_may_lack(client, x, first, replicas) for x in responders):
        world.mark("replicated value deleted")
        client.oracle.writes_of(key)[-1].past |= first.bit
    if client.rng.random() < 0.5:
        yield from client.put(key, BLANK, m.BLIND)


def _may_lack(client: SimClient, name: str, write: Write, replicas: tuple[str, ...]) -> bool:
    """Whether a node may have acted as a synced replica without a write that `replicas` had."""
    host = client.world.hosts[name]
    if name in replicas and host.lost_ms < write.begun_ms:
        return client.world.clones.serve(name)
    partition = ring.partition_of(write.key, client.world.config.partitions)
    return host.node is None or (
        name in host.node.table.writers(partition) and is_synced(host, partition)
    )


def _delete(
    client: SimClient, calls: CallContext, key: bytes, ops: list[Op]
) -> Generator[list[Op], None, bool]:
    """Call `kv.delete`, and return whether it returned normally."""
    try:
        yield from run_flow(client, operations.delete(calls, key, AUTO, WriteArgs()), ops)
    except DynamoError:
        client.world.mark("delete raised")
        return False
    return True


def empty(client: SimClient) -> Lane:
    """Delete a new set that has changed since it was read."""
    key, calls = (
        crdts.SETS + client.new_uid().encode(),
        SimulatedBucket(client, StrictReadCalls).calls,
    )
    ops: list[Op] = []
    first = yield from add_element(client, key)
    with suppress(DynamoError):
        yield from run_flow(client, operations.read(calls, key), ops)
    if not ops[0].response or not ops[0].response.values:
        return
    second = yield from add_element(client, key)
    hosts = client.world.hosts
    holders = client.world.acks.holders(second, hosts)
    removal = Write(
        key, client.new_uid(), bit=0, past=0, opaque=True, delete=True, now_ms=client.world.now_ms
    )
    crdts.crdt_checker(client.world).note(key, crdts.RecordedUpdate(removal, -1, first.uid))
    if not (yield from _delete(client, calls, key, ops)) or second.attempts > 1:
        return
    coordinator = ops[1].response.acked[0]
    if coordinator in holders and hosts[coordinator].lost_ms < second.begun_ms:
        client.world.mark("changed set deleted")
        last = client.oracle.writes_of(key)[-1]  # the write that removes what was read
        crdts.crdt_checker(client.world).note(key, crdts.RecordedUpdate(last, -1, first.uid))
