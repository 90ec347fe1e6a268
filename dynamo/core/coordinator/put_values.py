"""Turns a request into the value that it stores, for nodes and for the fake client."""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.base import messages as m
from dynamo.core.cluster.items import NEWEST, Properties
from dynamo.core.coordinator.editing import Edit
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.coordinator.updates import CrdtUpdate
from dynamo.core.values import crdt, dvv
from dynamo.core.values.last_write_wins import BackdatedDelete, LastWritePut


def new_value(request: m.Put, wall_ms: int, start_ms: int) -> dvv.Value:
    """Return a put's value, whose TTL begins at `start_ms`. Raise `Rejected` if it is invalid."""
    flags, payload = dvv.PLAIN if request.flags & m.PLAIN else 0, request.value
    if request.flags & m.UPDATE:
        flags = dvv.CRDT
    elif request.flags & m.DELETE:
        flags = dvv.TOMBSTONE
    elif payload[:1] == crdt.CRDT_TAG:  # a whole state, such as an imported one
        flags = dvv.CRDT
        try:
            crdt.validate(payload)
        except m.Malformed as error:
            raise Rejected(m.INVALID, str(error)) from None
    expires_ms = (request.expires_ms or start_ms + request.ttl_ms) if request.ttl_ms else 0
    return request.put_id, flags, wall_ms, expires_ms, payload


def value_builder(
    request: m.Put,
    context: dvv.Context,
    bucket: Properties,
    size_max: int,
    visible: Callable[[dvv.Clock], list[dvv.Value]],
    start_ms: int,
) -> dvv.ValueBuilder | None:
    """Return what completes the value when its dot is assigned, if it depends on the row."""
    flags, payload = request.flags, request.value
    if flags & m.UPDATE and flags & m.EDIT:
        return Edit(payload, context, size_max, visible, bucket.ttl_ms, start_ms)
    if flags & m.UPDATE:
        return CrdtUpdate(payload, context, size_max, visible)
    if bucket.conflicts != NEWEST or (payload[:1] == crdt.CRDT_TAG and not flags & m.DELETE):
        return None
    if flags & m.DELETE and request.stamp_ms > 0:
        return BackdatedDelete(context, request.stamp_ms)
    return LastWritePut(context, first=True)
