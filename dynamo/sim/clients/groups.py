"""Writes to ordered groups, runs the production range read, and checks its result (I18).

A range returns keys in order, within its bounds and up to its limit. Every key that it passed over
is checked as a quorum read that found nothing, and every key that it returned as one that found
those values. A result below the limit has passed over the whole range.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.client.calls import ranges
from dynamo.client.calls.call_context import ReadArgs
from dynamo.client.calls.scan import ScannedKey
from dynamo.client.causality.context import AUTO
from dynamo.client.errors import DynamoError
from dynamo.client.options import Level
from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.sim.clients.basic_calls import get, put
from dynamo.sim.clients.call_contexts import SimulatedBucket
from dynamo.sim.clients.scans import fetch
from dynamo.sim.clients.workload import Lane, SimClient

HEADS = tuple(groups.prefix(b"sim", name) for name in (b"g", b"g1", b"h"))
NUMBERS = range(-8, 8)  # the sort keys of each group
ANY_COORDINATOR = 0.5  # the share of listings; the first replica rarely misses a write
DELETES = 0.4  # the share of writes


class Query(NamedTuple):
    head: bytes
    start: int
    stop: int
    reverse: bool
    limit: int | None

    def keys(self) -> list[bytes]:
        """Every full key that the range could return, in order."""
        numbers = sorted(range(self.start, self.stop), reverse=self.reverse)
        return [self.head + sort_keys.encode(number) for number in numbers]


def group_key(client: SimClient) -> bytes:
    """Return a random key of a random group."""
    return client.rng.choice(HEADS) + sort_keys.encode(client.rng.choice(NUMBERS))


def write_row(client: SimClient) -> Lane:
    """Read a key of a group, then replace or delete it."""
    key = group_key(client)
    if (yield from get(client, key)):
        yield from put(client, key, AUTO, delete=client.rng.random() < DELETES)


def read_range(client: SimClient) -> Lane:
    """Read a random range at a quorum, and check it as far as it got."""
    rng, world = client.rng, client.world
    start, stop = NUMBERS.start + rng.randrange(8), NUMBERS.stop - rng.randrange(8)
    query = Query(rng.choice(HEADS), start, stop, rng.random() < 0.5, rng.choice((1, 2, 4, None)))

    calls = SimulatedBucket(client, profile=client.profile).calls
    calls.group_prefix = query.head
    r: Level | None = None if client.profile.always_available else "quorum"  # R must not degrade
    span = ranges.span_of(start, stop, reverse=query.reverse)
    walk = calls.range(span, query.limit, ReadArgs(r=r, pr="quorum"))
    began_ms = world.now_ms
    items: list[ScannedKey] = []
    try:
        while not walk.complete and world.now_ms < client.until_ms:
            for ops in fetch(walk):
                if ops and ops[0].kind is m.Range and rng.random() < ANY_COORDINATOR:
                    ops[0].pin = client.profile.via or client.any_node()
                yield ops
            items += iter(walk.take, None)
    except DynamoError:
        world.mark("range gave up")
    if walk.complete:
        world.mark("range completed")
    _check(client, query, items, walk.complete, began_ms)


def _check(
    client: SimClient, query: Query, items: list[ScannedKey], complete: bool, began_ms: int
) -> None:
    oracle, now_ms = client.oracle, client.world.now_ms
    what = f"a range read by {client.name} from {began_ms} to {now_ms}"
    keys, returned = query.keys(), [item.full for item in items]
    if returned != [key for key in keys if key in returned][: query.limit]:
        oracle.accuse("I18", returned[0], f"{what} violates its order, bounds or limit: {query}")
        return
    for item in items:
        uids = oracle.payloads(item.full, item.response.values, f"to {what}")
        if not uids:
            oracle.accuse("I18", item.full, f"{what} returns a key without a value")
        oracle.shown(item.full, uids, now_ms)
        oracle.unexpired(item.full, uids, began_ms)
        oracle.strict_read(item.full, uids, began_ms, now_ms, client.scope())
    if not complete or len(items) == query.limit:
        keys = keys[: keys.index(returned[-1])] if items else []
    for key in keys:
        for write in oracle.missing(key, oracle.of(key).strict, 0):
            if key not in returned and oracle.must_see(write, client.scope(), began_ms):
                oracle.accuse("I18", key, f"{what} misses {write}")
