"""Writes large values that expire or are deleted, which fill a finite disk unless they are freed.

cache  store a large value under a plain key, in a last-write-wins bucket, in a group or in a CRDT
       set. Some keys are written again at about the time of the expiry, and that write must stay
evict  store a large permanent value, and delete it a little later
"""

from __future__ import annotations

from dynamo.core.cluster import ring
from dynamo.sim.checkers import crdts, lww
from dynamo.sim.checkers.history import FAIL, OK
from dynamo.sim.clients.basic_calls import get, put
from dynamo.sim.clients.calls import ObservedCall, Steps
from dynamo.sim.clients.groups import group_key
from dynamo.sim.clients.renewals import LONG_TTL_MS
from dynamo.sim.clients.updates import add_element
from dynamo.sim.clients.workload import KnownState, Lane, Levels, PutResult, SimClient

VALUE_BYTES = 24_000
TTLS_MS = (40, 300, 800)
DELETE_TRIES = 3
LWW_KEYS = 16


def put_large(
    client: SimClient,
    key: bytes,
    ttl_ms: int,
    known: KnownState | None = None,
    levels: Levels | None = None,
) -> Steps[PutResult]:
    """Write a large value over `known`. It is permanent if `ttl_ms` is 0."""
    call = ObservedCall.new(client, levels)
    return put(client, key, known, bytes(VALUE_BYTES), ttl_ms=ttl_ms, call=call)


def new_key(client: SimClient) -> bytes:
    return ring.full_key(b"cache", client.new_uid().encode())


def cache(client: SimClient) -> Lane:
    """Store a large value that expires."""
    kinds = (_expiring, _expiring, _expiring, _last_write, _group_row, _set_element)
    return client.rng.choice(kinds)(client, client.rng.choice(TTLS_MS))


def _later(client: SimClient, lane: Lane, about_ms: int) -> None:
    delay_ms = client.rng.randrange(2 * about_ms)
    if client.world.now_ms + delay_ms < client.until_ms:
        client.fork(lane, delay_ms)


def _expiring(client: SimClient, ttl_ms: int) -> Lane:
    key = new_key(client)
    first = yield from put_large(client, key, ttl_ms)

    def write_again() -> Lane:
        yield from put(client, key, first.known if client.rng.random() < 0.5 else None)

    if client.rng.random() < 0.3:
        _later(client, write_again(), ttl_ms)


def evict(client: SimClient) -> Lane:
    """Store a large value, and delete it."""
    key = new_key(client)
    first = yield from put_large(client, key, 0)

    def delete() -> Lane:
        for _ in range(DELETE_TRIES):
            known = first.known or (yield from get(client, key))
            if known and (yield from put(client, key, known, delete=True)).status == OK:
                return

    if first.status != FAIL:
        left_ms = max(0, client.until_ms - client.world.now_ms)
        client.fork(delete(), min(client.rng.randrange(max(TTLS_MS)), left_ms))


def _last_write(client: SimClient, ttl_ms: int) -> Lane:
    key = lww.PREFIX + b"cache%d" % client.rng.randrange(LWW_KEYS)
    lww.lww_checker(client.world).look()
    if client.rng.random() < 0.3:
        yield from put(client, key, None)
    else:
        yield from put_large(client, key, ttl_ms)


def _group_row(client: SimClient, ttl_ms: int) -> Lane:
    key = group_key(client)
    known = yield from get(client, key)
    if known is not None:
        yield from put_large(client, key, ttl_ms, known)


def _set_element(client: SimClient, ttl_ms: int) -> Lane:
    uid = client.new_uid()
    key, element = crdts.SETS + uid.encode(), uid.ljust(VALUE_BYTES)
    write = yield from add_element(client, key, element, ttl_ms)

    def renew() -> Lane:
        yield from add_element(client, key, ttl_ms=LONG_TTL_MS)

    if write.status != FAIL and client.rng.random() < 0.3:
        _later(client, renew(), 2 * ttl_ms)
