"""Runs the production `kv.delete` on keys of its own, so that no other write hides the result.

invalidate  write a key, and later delete it as another process. If the call returns, a value that
            all replicas had must be gone at rest (I3), and a later one must stay (I1)
empty       read a set, add an element as another process, and delete the set. If the call returns,
            the new element must stay. The other must be gone if the coordinator had both (I8).
            If the same caller added the element, the delete is for the current value (I35)
"""

from __future__ import annotations

from contextlib import suppress

from dynamo.client.calls import operations
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.causality.context import AUTO
from dynamo.client.errors import DynamoError
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.checkers import crdts
from dynamo.sim.checkers.convergence import is_synced
from dynamo.sim.checkers.history import OK, Write
from dynamo.sim.clients.basic_calls import put
from dynamo.sim.clients.call_contexts import StrictReadCalls
from dynamo.sim.clients.calls import ObservedCall, OpaqueCall, Steps
from dynamo.sim.clients.updates import add_element
from dynamo.sim.clients.workload import Lane, SimClient

DELAY_MS_MAX = 2_000  # long enough for the network to be partitioned in between


def invalidate(client: SimClient) -> Lane:
    """Write a new key, and schedule its delete."""
    key = ring.full_key(b"tokens", client.new_uid().encode())
    first = yield from _put_elsewhere(client, key)
    delay_ms = client.rng.randrange(DELAY_MS_MAX)
    if first.status == OK and client.world.now_ms + delay_ms < client.until_ms:
        client.fork(_invalidate(client, first), delay_ms)


def _put_elsewhere(client: SimClient, key: bytes) -> Steps[Write]:
    return (
        yield from put(client, key, None, call=ObservedCall.new(client, is_separate=True))
    ).write


def _invalidate(client: SimClient, first: Write) -> Lane:
    world, key = client.world, first.key
    replicas = world.table.owners(ring.partition_of(key, world.config.partitions))
    is_replicated = len(world.acks.holders(first, replicas)) == len(replicas)
    read, delete = OpaqueCall(client), OpaqueCall(client)
    if client.rng.random() < 0.3:  # a read that only fallback nodes serve returns just this value
        yield from _put_elsewhere(client, key)
        yield from _read(read, key)
    for write in client.oracle.writes_of(key):
        client.oracle.of(key).perhaps |= write.bit
    if not (yield from _delete(client, delete, key)):
        return
    responders = [
        name for op in read.ops + delete.ops for name in getattr(op.response, "acked", ())
    ]
    if client.oracle.may_have_expired(first):
        is_replicated = False  # the call need not have deleted it
    if is_replicated and not any(_may_lack(client, x, first, replicas) for x in responders):
        world.mark("replicated value deleted")
        client.oracle.writes_of(key)[-1].past |= first.bit
    if client.rng.random() < 0.5:
        yield from _put_elsewhere(client, key)


def _may_lack(client: SimClient, name: str, write: Write, replicas: tuple[str, ...]) -> bool:
    """Whether a node may have acted as a synced replica without a write that `replicas` had."""
    host = client.world.hosts[name]
    if name in replicas and host.lost_ms < write.begun_ms:
        return client.world.clones.serve(name)
    partition = ring.partition_of(write.key, client.world.config.partitions)
    return host.node is None or (
        name in host.node.table.writers(partition) and is_synced(host, partition)
    )


def _read(call: OpaqueCall, key: bytes) -> Steps[None]:
    call.is_read = True
    with suppress(DynamoError):
        yield from call.run(operations.read(call.calls, key))


def _delete(client: SimClient, call: OpaqueCall, key: bytes) -> Steps[bool]:
    """Call `kv.delete`, and return whether it returned normally."""
    call.is_automatic = True
    try:
        yield from call.run(operations.delete(call.calls, key, AUTO, WriteArgs()))
    except DynamoError:
        client.world.mark("delete raised")
        return False
    return True


def empty(client: SimClient) -> Lane:
    """Delete a new set that has changed since it was read."""
    key, is_own = crdts.SETS + client.new_uid().encode(), client.rng.random() < 0.2
    read, delete = OpaqueCall(client, kind=StrictReadCalls), OpaqueCall(client)
    first = yield from add_element(client, key)
    yield from _read(read, key)
    if read.returned is None or not read.returned.siblings:
        return
    second = yield from add_element(client, key, is_separate=not is_own)
    hosts = client.world.hosts
    holders = client.world.acks.holders(second, hosts)
    checker = crdts.crdt_checker(client.world)
    removal = Write(
        key, client.new_uid(), bit=0, past=0, opaque=True, delete=True, now_ms=client.world.now_ms
    )
    for added in (first, second) if is_own or delete.has_plain_writes else (first,):
        checker.note(key, crdts.RecordedUpdate(removal, -1, added.uid))
    has_returned = yield from _delete(client, delete, key)
    if not has_returned or delete.ops[0].mode == m.AUTO or second.attempts > 1:
        return
    coordinator = delete.ops[0].response.acked[0]
    if coordinator in holders and hosts[coordinator].lost_ms < second.begun_ms:
        client.world.mark("changed set deleted")
        checker.note(key, crdts.RecordedUpdate(delete.writes[-1], -1, first.uid))
