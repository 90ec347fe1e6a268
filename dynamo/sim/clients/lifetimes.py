"""Follows one key through its lifetime, so that the oracle sees reads on both sides of its expiry.

expire  write a key with a TTL or its bucket's default, and read it several times. In between,
        `touch` extends, shortens or removes the expiry, and `modify` keeps it. With last write
        wins, a `touch` also races with a delete on another node
outlive write one or two values with a short TTL, which may end between the read and the put of a
        `touch`, `modify` with or without `must_exist`, `resolve` or merging get

The key is a plain one, or is in a group or a last-write-wins bucket. Some TTLs outlast the run.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo.client.calls import conditional
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import NO_PROPERTIES
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.history import Write
from dynamo.sim.clients.basic_calls import get, put
from dynamo.sim.clients.call_contexts import STRICT, StrictReadCalls
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.groups import group_key
from dynamo.sim.clients.modifying import (
    ModifyCall,
    add_by_modify,
    modify_if_exists,
    modify_or_resolve,
)
from dynamo.sim.clients.updates import LastWriteCall
from dynamo.sim.clients.workload import OWN_LEVELS, Lane, Levels, SimClient

BRIEF_BUCKET = b"brief"
EXPIRING_BUCKETS = {
    BRIEF_BUCKET: NO_PROPERTIES._replace(ver=1, ttl_ms=900),
    lww.BUCKET: lww.LAST_WRITE_WINS,
}
TTLS_MS = (100, 700, 2_000, 600_000, 600_000)
ONE_NODE = Levels(w=1)  # sent to any running node, so that puts continue during an outage
STEPS = 3
PAUSE_MS_MAX = 600
SHORT_TTLS_MS, STALL_MS_MAX = (100, 200, 400), 500


class LastWriteTouch(LastWriteCall):
    """A `touch` in the last-write-wins bucket."""

    races_delete = False  # whether a delete is sent to any node along with its first put

    def begin_write(self, op: Op) -> Write:
        client, write = self._client, super().begin_write(op)
        read = client.oracle.of(op.key).newest(write.past)
        write.source = max((x.source or x for x in read), key=lambda x: x.stored_ms, default=None)
        if self.races_delete and not self.writes:
            client.fork(_delete(client, op.key), 0)
        return write


def expire(client: SimClient) -> Lane:
    """Write a key that expires, and leave the rest of its lifetime to another lane."""
    rng = client.rng
    bucket = rng.choice((b"expiring", b"expiring", BRIEF_BUCKET, lww.BUCKET, b""))
    key = ring.full_key(bucket, client.new_uid().encode()) if bucket else group_key(client)
    ttl_ms = 0 if bucket == BRIEF_BUCKET and rng.random() < 0.7 else rng.choice(TTLS_MS)
    lww.lww_checker(client.world).look()
    levels = rng.choice((STRICT, STRICT, OWN_LEVELS, ONE_NODE, ONE_NODE))
    call = ObservedCall.new(client, levels, is_separate=True)
    if levels is ONE_NODE and not client.profile.via:
        call.pin = _running_node(client)
    yield from put(client, key, None, [], ttl_ms=ttl_ms, call=call)
    client.fork(_follow(client, key), 0)


def rewrite_after_stall(client: SimClient) -> Lane:
    """Rewrite a key in a call that stalls after its read, and then read the key again."""
    rng, key = client.rng, ring.full_key(b"expiring", client.new_uid().encode())
    for ttl_ms in rng.sample(SHORT_TTLS_MS, rng.choice((1, 2, 2))):
        writer = ObservedCall.new(client, STRICT, is_separate=True)
        yield from put(client, key, None, [], ttl_ms=ttl_ms, call=writer)
    call = ObservedCall(client, None, STRICT, True, StrictReadCalls)
    modifier = ModifyCall(client, kind=StrictReadCalls)
    call.stall_ms = modifier.stall_ms = rng.randrange(STALL_MS_MAX)
    verb = rng.choice(("touch", "get", "modify", "resolve"))
    if verb == "touch":
        yield from _touch(client, key, call)
    elif verb == "get":
        yield from get(client, key, call=call)
    elif verb == "modify" and modifier.stall_ms % 2:
        yield from modify_if_exists(key, modifier)
    else:
        yield from (add_by_modify if verb == "modify" else modify_or_resolve)(client, key, modifier)
    yield from get(client, key, call=ObservedCall.new(client, STRICT, is_separate=True))


def _running_node(client: SimClient) -> str:
    names = (client.any_node() for _ in client.world.hosts)
    return next((name for name in names if name and client.world.hosts[name].node), "")


def _follow(client: SimClient, key: bytes) -> Lane:
    is_last_write_wins = key.startswith(lww.PREFIX)
    kind = LastWriteCall if is_last_write_wins else ObservedCall
    for _ in range(STEPS):
        pause_ms, roll = 1 + client.rng.randrange(PAUSE_MS_MAX), client.rng.random()
        if client.world.now_ms + pause_ms >= client.until_ms:
            return
        yield pause_ms
        if roll < 0.4 and is_last_write_wins:
            call = LastWriteTouch(client, None, STRICT, True, StrictReadCalls)
            call.races_delete = roll >= 0.25
            yield from _touch(client, key, call)
        elif roll < 0.25:
            yield from _touch(client, key, kind(client, None, STRICT, True, StrictReadCalls))
        elif roll < 0.4:
            yield from add_by_modify(client, key, ModifyCall(client, kind=StrictReadCalls))
        else:
            yield from get(client, key, call=kind.new(client, STRICT, is_separate=True))


def _delete(client: SimClient, key: bytes) -> Lane:
    lww.lww_checker(client.world).look()
    call = ObservedCall.new(client, STRICT, is_separate=True)
    call.is_queued = False
    if not client.profile.via:
        call.pin = _running_node(client)
    yield from put(client, key, None, delete=True, call=call)


def _touch(client: SimClient, key: bytes, call: ObservedCall) -> Lane:
    ttl_ms, call.is_touch = client.rng.choice((0, *TTLS_MS)), True
    with suppress(DynamoError):
        yield from call.run(
            conditional.touch(call.calls, key, WriteArgs(ttl=ttl_ms / 1000 or None))
        )
    for write in call.writes:
        client.world.mark("expiry changed")
        if (write.lifetime.shortest_ms if write.lifetime else 0) != ttl_ms:
            client.oracle.accuse("I17", key, f"a touch with a TTL of {ttl_ms} ms sent {write}")
