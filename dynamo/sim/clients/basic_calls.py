"""`kv.get`, `kv.read`, `kv.put` and `kv.delete` for actions, with the options of their client.

They return what the oracle knows of the result, and do not raise:

    known = yield from get(client, key)
    yield from put(client, key, AUTO)       without `context=`
    yield from put(client, key, known)      with the context of that read
    yield from put(client, key, None)       with `context=None`
"""

from __future__ import annotations

from contextlib import suppress

from dynamo.client.calls import operations
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.errors import ConflictError, DynamoError
from dynamo.core.base import messages as m
from dynamo.sim.clients.calls import ObservedCall, Steps
from dynamo.sim.clients.client_profiles import Levels
from dynamo.sim.clients.workload import KnownState, PutResult, SimClient

REPAIRED_FIRST = 0.1  # the share of gets with a flag that only other clients set
TTLS_MS = (20, 300, 2_000)


def get(
    client: SimClient, key: bytes, levels: Levels | None = None, call: ObservedCall | None = None
) -> Steps[KnownState | None]:
    """Read a key, and return None if that fails. With a merge function, it may write back."""
    call = call or ObservedCall.new(client, levels)
    call.is_read = call.is_get = True
    call.flags = m.REPAIR_FIRST if client.rng.random() < REPAIRED_FIRST else 0
    is_entry = client.rng.random() < 0.3
    flow = operations.read(call.calls, key) if is_entry else operations.get(call.calls, key, None)
    try:
        yield from call.run(flow)
    except ConflictError:
        pass
    except DynamoError:
        return None
    if call.writes:
        client.world.mark("merged value written back")
    return call.known.get(key)


def put(
    client: SimClient,
    key: bytes,
    basis: KnownState | Auto | None,
    value: list[str] | bytes | None = None,
    *,
    delete: bool = False,
    ttl_ms: int = 0,
    call: ObservedCall | None = None,
) -> Steps[PutResult]:
    """Write or delete a key. Without a `value`, the client chooses its size and time to live."""
    call = call or ObservedCall.new(client)
    call.is_automatic = basis is AUTO
    context = Context(basis.context) if isinstance(basis, KnownState) else basis
    if delete:
        flow = operations.delete(call.calls, key, context, WriteArgs())
    else:
        if value is None:
            value, ttl_ms = any_value(client), ttl_ms or any_ttl_ms(client, call)
        options = WriteArgs(ttl=ttl_ms / 1000 or None)
        flow = operations.put(call.calls, key, value, context, options)
    with suppress(DynamoError):
        yield from call.run(flow)
    return call.result_of(key)


def any_value(client: SimClient) -> list[str] | bytes:
    """Return a value with no elements, which is sometimes large."""
    if client.profile.large and client.rng.random() < client.profile.large:
        client.world.mark("large value put")
        block = client.rng.randbytes(64 * client.profile.large_scale)
        return block * client.rng.choice((16, 256, 1_024))
    return []


def any_ttl_ms(client: SimClient, call: ObservedCall) -> int:
    """Return a time to live for some of a client's puts, and 0 for the others."""
    has_ttl = call.profile.mortal and client.rng.random() < call.profile.mortal
    return client.rng.choice(TTLS_MS) if has_ttl else 0
