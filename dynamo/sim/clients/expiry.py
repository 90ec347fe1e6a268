"""Runs the real client's rewrites and session reads on keys that expire, and checks them.

rewrite  `modify` a permanent or expiring key in a bucket with a default TTL (I20)
cycle    write a key, let it expire or delete it, wait for its purge, and read it in a session. The
         context must not grow (I15), and the session must notice exactly the real purges (I21)
"""

from __future__ import annotations

from functools import partial

from dynamo.client.calls.freshness import at_least, uncovered
from dynamo.client.errors import StaleRead
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import NO_PROPERTIES
from dynamo.core.rows.identity import PREFIX_BYTES
from dynamo.core.values.context import peek
from dynamo.core.values.dvv import Context as Versions
from dynamo.core.values.dvv import counter
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import OK
from dynamo.sim.checkers.stored_rows import clock_of
from dynamo.sim.clients.basic_calls import get, put
from dynamo.sim.clients.call_contexts import STRICT, StrictReadCalls, elements
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.modifying import ModifyCall, add_by_modify
from dynamo.sim.clients.workload import KnownState, Lane, SimClient

TTL_BUCKET = b"timed"
DEFAULT_TTL_MS, EXPLICIT_TTL_MS, SHORT_TTL_MS = 3_600_000, 600_000, 40
WITH_DEFAULT_TTL = NO_PROPERTIES._replace(ver=1, ttl_ms=DEFAULT_TTL_MS)
# The flags and TTL of the first put, and the bounds on a rewritten value's TTL; 0 if it has none.
KINDS = {
    "permanent": (m.NO_TTL, 0, 0, 0),
    "default": (0, 0, DEFAULT_TTL_MS, DEFAULT_TTL_MS),
    "explicit": (0, EXPLICIT_TTL_MS, 1, EXPLICIT_TTL_MS),
}
CYCLES = 3


def rewrite(client: SimClient) -> Lane:
    """Modify a key that has one or two values with the same kind of expiry."""
    key = ring.full_key(TTL_BUCKET, client.new_uid().encode())
    kind = client.rng.choice(list(KINDS))
    flags, ttl_ms, low_ms, high_ms = KINDS[kind]
    for _ in range(client.rng.choice((1, 1, 2))):
        call = ObservedCall.new(client, STRICT)
        call.flags = flags
        if (yield from put(client, key, None, [], ttl_ms=ttl_ms, call=call)).status != OK:
            return
    yield from add_by_modify(client, key, ModifyCall(client, kind=StrictReadCalls))
    yield from get(client, key, call=(call := ObservedCall.new(client, STRICT, is_separate=True)))
    read = call.ops[0].response
    for stamp_ms, payload, *expiry in read.values if read else ():
        client.world.mark(f"rewritten key is {kind}")
        ttl_ms = expiry[0] - stamp_ms if expiry else 0
        error_ms, clocks = max(low_ms - ttl_ms, ttl_ms - high_ms), client.oracle.expiry
        if error_ms > clocks.tolerance_ms or bool(expiry) != bool(high_ms):
            text = f"{elements(payload)[0]} has a TTL of {ttl_ms} ms, but the key's was {kind}"
            # Its timestamp and its expiry may be from different clocks, in the put and the rewrite.
            is_skew = high_ms and expiry and error_ms <= 2 * clocks.disagreement_ms
            exemption = Exemption.EXPIRY_CLOCKS.when(is_skew)
            client.oracle.accuse("I20", key, text, unless=exemption)


def cycle(client: SimClient) -> Lane:
    """Write a key several times, usually after its purge and with the context from before it."""
    world, rng = client.world, client.rng
    key = ring.full_key(b"sim", f"presence-{client.new_uid()}".encode())
    known = None
    for _ in range(CYCLES):
        ending = rng.choice(("expire", "expire", "delete", "keep"))
        ttl_ms = SHORT_TTL_MS if ending == "expire" else 0
        before, known = known, (yield from put(client, key, known, [], ttl_ms=ttl_ms)).known
        if known is not None:
            _check_growth(client, key, before, known)
            if ending == "delete":
                known = (yield from put(client, key, known, delete=True)).known
        if known is None:
            return
        yield 1 if ending == "keep" else rng.randrange(3, 6) * world.config.quiet_ms
        if world.now_ms >= client.until_ms:
            return
        yield from _read_in_session(client, key, peek(known.context))


def _unpurged(client: SimClient, key: bytes, versions: Versions) -> Versions:
    storage_key = ring.storage_key(key, client.world.config.partitions)
    return {a: n for a, n in versions.items() if client.world.acks.purged_up_to(storage_key, a) < n}


def _on_members(client: SimClient, key: bytes, versions: Versions) -> Versions:
    """Return the versions that a member has. Others may be only on a removed node or lost disk."""
    world = client.world
    storage_key = ring.storage_key(key, world.config.partitions)
    disks = [host.disk for name, host in world.hosts.items() if world.census.inside(name)]
    clocks = [clock_of(obj) for disk in disks for obj in disk.held(storage_key)]
    return {a: n for a, n in versions.items() if any(counter(x, a) >= n for x in clocks)}


def _has_all_records(client: SimClient) -> bool:
    """Whether no node has dropped its record of a purge."""
    nodes = [host.node for host in client.world.hosts.values() if host.node is not None]
    return not any(node.replica.identity.retired_actors.overflowed for node in nodes)


def _check_growth(
    client: SimClient, key: bytes, before: KnownState | None, after: KnownState
) -> None:
    """Check that a replica continued its actor in the context, instead of adding another."""
    world, old = client.world, peek(before.context if before else b"")
    if old and not _unpurged(client, key, old):
        world.mark("written with a purged context")
    if any(write.attempts > 1 or write.needs_put_id for write in client.oracle.writes_of(key)):
        return  # a put with two dots may need a second actor
    partition = ring.partition_of(key, world.config.partitions)
    current = [x.node.replica.identity.prefix(partition) for x in world.hosts.values() if x.node]
    for actor in peek(after.context):
        prefix = actor[:PREFIX_BYTES]
        is_extra = actor not in old and any(other.startswith(prefix) for other in old)
        if is_extra and prefix in current and _has_all_records(client):
            client.oracle.accuse("I15", key, f"a write added the needless actor {actor.hex()}")


def _read_in_session(client: SimClient, key: bytes, required: Versions) -> Lane:
    world = client.world
    was_purged = not _unpurged(client, key, required)
    call = ObservedCall.new(client, is_separate=True)
    call.calls.merge = None
    if (yield from get(client, key, call=call)) is None:
        return
    op = call.ops[0]
    flow, requests = at_least(partial(uncovered, required), op, "session"), []
    try:
        while True:
            requests.append(op := next(flow))
            yield [op]
    except StopIteration as stop:
        missing = uncovered(required, peek(stop.value.op.response.context))
        if missing:
            world.mark("session read a purged key")
        if lacking := _unpurged(client, key, missing):
            exemption = (
                None if _on_members(client, key, lacking) else client.oracle.absence_exemption()
            )
            text = f"a session accepted a read without {lacking}"
            client.oracle.accuse("I21", key, text, unless=exemption)
    except StaleRead as error:
        world.mark("session raised StaleRead")
        if was_purged and _was_served(client, requests):
            text = f"the key was purged, but a session raised: {error}"
            exemption = Exemption.FORGOTTEN_PURGE.when(not _has_all_records(client))
            client.oracle.accuse("I21", key, text, unless=exemption)


def _was_served(client: SimClient, requests: list[Op]) -> bool:
    """Whether a read succeeded, and only requests that need a stopped node failed."""
    stopped = [name for name, host in client.world.hosts.items() if host.node is None]
    sent = [op for op in requests if op.kind is not PAUSE]
    failed = [op for op in sent if op.response is None]
    return any(op.kind is m.Get and op.response for op in sent) and all(
        op.pin in stopped if op.kind is m.Status else stopped and m.ALL in op.levels
        for op in failed
    )
