"""Checks a write against the ring's size limits, before any of its keys is written."""

from __future__ import annotations

from contextlib import suppress
from itertools import chain

from dynamo.client.errors import AccessDenied, KeyInvalid
from dynamo.core.base.config import Config
from dynamo.frontends.gateway.redis import strings
from dynamo.frontends.gateway.redis.calls import RingCall
from dynamo.frontends.gateway.redis.database import Database
from dynamo.frontends.gateway.redis.replies import refused

PAYLOAD_OVERHEAD = len(strings.to_payload(b""))


async def check_sizes(call: RingCall) -> None:
    """Raise for an empty or oversized key, and for an argument that is too large for a value."""
    keys = [scoped[1] for scoped in call.keys if scoped is not None]
    if not all(keys):
        raise refused("the key must not be empty")
    limits = _limits(call.database)
    if limits is None and len(keys) > 1:
        with suppress(AccessDenied, KeyInvalid):
            await call.database.get(keys[0])  # the client fetches the ring for its first request
        limits = _limits(call.database)
    if limits is None or not keys:
        return  # the client checks a single write
    key_bytes_max, string_bytes_max = limits[0], limits[1] - PAYLOAD_OVERHEAD
    if (size := max(map(len, keys))) > key_bytes_max:
        raise refused(f"a key has {size:,} bytes; the limit is {key_bytes_max:,}")
    if (size := max(map(len, chain(*call.requests)))) > string_bytes_max:
        raise refused(f"a value has {size:,} bytes; the limit is {string_bytes_max:,}")


def _limits(database: Database) -> tuple[int, int] | None:
    """Return the limits on keys and payloads, or None if the client has not seen the ring yet."""
    engine = database.view._calls.driver.engine
    ring = Config() if engine is None else engine.discovery.ring  # a fake client has no engine
    return None if ring is None else (ring.key_bytes_max, ring.value_bytes_max)
