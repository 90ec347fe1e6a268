"""Writes many keys of one bucket at once, so that their primaries coordinate them in batches.

The keys come from a small set, so most bursts have both new keys and overwrites. Some also have
calls that must not be in a batch.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from dynamo.client.calls import operations
from dynamo.client.calls.call_context import ReadArgs, WriteArgs
from dynamo.client.causality.context import AUTO, Auto
from dynamo.client.errors import DynamoError
from dynamo.core.base import messages as m
from dynamo.core.base import sort_keys
from dynamo.core.cluster import ring
from dynamo.sim.checkers import lww
from dynamo.sim.clients import groups
from dynamo.sim.clients.basic_calls import TTLS_MS, any_value, put
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.client_profiles import Levels, strict
from dynamo.sim.clients.expiry import TTL_BUCKET, WITH_DEFAULT_TTL
from dynamo.sim.clients.workload import Lane, SimClient

BURST_BUCKETS = {lww.BUCKET: lww.LAST_WRITE_WINS, TTL_BUCKET: WITH_DEFAULT_TTL}
KEYS = len(groups.NUMBERS)
KEY_SETS = {
    "plain": [ring.full_key(b"sim", b"many%d" % i) for i in range(KEYS)],
    "last write wins": [ring.full_key(lww.BUCKET, b"many%d" % i) for i in range(KEYS)],
    "default ttl": [ring.full_key(TTL_BUCKET, b"many%d" % i) for i in range(KEYS)],
    "group": [groups.HEADS[0] + sort_keys.encode(number) for number in groups.NUMBERS],
}
W_LEVELS = (0, 0, 0, 1, m.QUORUM, m.ALL, m.ALL, m.ALL)


class BurstOptions(NamedTuple):
    """What the puts of a burst share."""

    levels: Levels
    context: Auto | None
    ttl_ms: int
    is_separate: bool  # they come from another process, which has no cached contexts


def any_burst(client: SimClient) -> Lane:
    """Write most keys of a set with the same options, by `put_many` or by concurrent puts."""
    rng = client.rng
    # A seed uses two of the sets, because every key adds to the time of the final checks.
    key_set = list(KEY_SETS.values())[(client.world.seed + rng.randrange(2)) % len(KEY_SETS)]
    keys = rng.sample(key_set, rng.randrange(KEYS * 3 // 4, KEYS + 1))
    options = BurstOptions(
        Levels(w=rng.choice(W_LEVELS)),
        context=None if rng.random() < 0.1 else AUTO,
        ttl_ms=rng.choice(TTLS_MS) if rng.random() < 0.3 else 0,
        # The read model does not describe the contexts of a last-write-wins bucket.
        is_separate=keys[0].startswith(lww.PREFIX) or rng.random() < 0.1,
    )
    if not options.is_separate:
        yield from _read_siblings(client, keys)
    lww.lww_checker(client.world).look()
    if rng.random() < 0.5:
        yield from _put_many(client, keys, options)
        return
    lanes = [_put(client, key, options) for key in keys]
    for _ in range(rng.choice((0, 1, 2))):
        lanes.insert(rng.randrange(len(lanes)), _unusual_put(client, rng.choice(keys), options))
    for lane in lanes:
        client.fork(lane, 0)


def _read_siblings(client: SimClient, keys: list[bytes]) -> Lane:
    """Read the keys that had siblings, because only a put that replaces all can be in a batch."""
    keys = [key for key in keys if client.kept(key) and len(client.kept(key)[-1].payloads) > 1]
    call = ObservedCall.new(client)
    call.is_read = call.is_get = True
    if keys and call.caller.session is None:  # a batch reports its session's rejections too late
        with suppress(DynamoError):
            yield from call.run(operations.get_many(call.calls, keys, ReadArgs()))


def _put_many(client: SimClient, keys: list[bytes], options: BurstOptions) -> Lane:
    call = ObservedCall.new(client, options.levels, options.is_separate)
    call.is_automatic = options.context is AUTO
    items: dict[Any, Any] = {key: any_value(client) for key in keys}
    write = WriteArgs(ttl=options.ttl_ms / 1000 or None)
    with suppress(DynamoError):
        yield from call.run(operations.put_many(call.calls, items, options.context, write))


def _put(client: SimClient, key: bytes, options: BurstOptions) -> Lane:
    call = ObservedCall.new(client, options.levels, options.is_separate)
    yield from put(client, key, options.context, [], ttl_ms=options.ttl_ms, call=call)


def _unusual_put(client: SimClient, key: bytes, options: BurstOptions) -> Lane:
    """Delete a key of the burst, or write it a second time: with PW, or without a context."""
    way = client.rng.choice(("delete", "strict", "blind"))
    levels = strict(client.world.config, client.copies) if way == "strict" else options.levels
    call = ObservedCall.new(client, levels, options.is_separate)
    call.is_queued = False
    context = None if way == "blind" else AUTO
    yield from put(client, key, context, [], delete=way == "delete", call=call)
