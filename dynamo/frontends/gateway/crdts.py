"""Counters and sets."""

from __future__ import annotations

from starlette.responses import Response

from dynamo.client.calls import changes
from dynamo.client.calls.responses import with_degraded
from dynamo.client.calls.results import Entry
from dynamo.client.errors import WrongType
from dynamo.client.formatting import value_json
from dynamo.core.values import crdt as cv
from dynamo.frontends.asgi.responses import json_response
from dynamo.frontends.gateway import keys, limits, schemas, values
from dynamo.frontends.gateway.call import Call


async def get_counter(call: Call) -> Response:
    return await keys.read(call, lambda entry: _value(entry, cv.COUNTER, 0))


async def get_set(call: Call) -> Response:
    return await keys.read(call, lambda entry: _value(entry, cv.SET, set()))


def _value(entry: Entry[bytes], kind: int, value: object) -> Response:
    """Respond with a CRDT's value, or with `value` if the key has none."""
    for payload in entry.siblings:  # the client has merged those of the same type
        stored_kind = cv.kind_of(payload) if payload[:1] == cv.CRDT_TAG else 0
        if stored_kind != kind:
            held = cv.NAMES.get(stored_kind, "plain value")
            raise WrongType(f"{entry.key!r} holds a {held}, not a {cv.NAMES[kind]}")
        value = values.CODER.decode(entry.key, payload)
    return json_response({"value": value_json(value)})


async def increment(call: Call) -> Response:
    body = await call.json(schemas.Increment)
    collected: list[changes.Change] = []
    changes.CounterChanges([], collected.extend).increment(body.increment)
    return await _update(call, cv.COUNTER, collected)


async def update_set(call: Call) -> Response:
    body = await call.json(schemas.SetUpdate, 2 * limits.SET_ELEMENTS_MAX)
    collected: list[changes.Change] = []
    collector = changes.SetChanges([], collected.extend)
    collector.discard(*body.remove)
    collector.add(*body.add)
    return await _update(call, cv.SET, collected)


async def _update(call: Call, kind: int, collected: list[changes.Change]) -> Response:
    flow = changes.update(call.view._calls, call.key(), kind, collected, call.query.get("ttl"))
    _, call.degraded = await call.view._driver.run(with_degraded(flow))
    return Response(None, 204)
