"""Flows that read and set bucket properties.

The nodes interpret and validate the properties (see `core.cluster.buckets`). Setting them waits
until every reachable node has them, so the next call can rely on the change.
"""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo.client.bucket_properties import Properties
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.node_requests import WHOLE_RING, status_request
from dynamo.client.calls.responses import response_of
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import seconds_ms
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.client.protocol.params import ChangeParams, StatusParams
from dynamo.core.base import messages as m

ROUND_MS = 100  # timeout per node; a node that is down gets the change when it returns
PAUSE_MS = 10


def read(calls: CallContext) -> Flow[Properties]:
    """Read the bucket's properties from one node."""
    return _properties(_bucket_fields(calls, (yield from _report(calls))))


def names(calls: CallContext) -> Flow[list[bytes]]:
    """Read the names of the buckets that have properties from one node."""
    listed = msgspec.json.decode((yield from _report(calls))).get("buckets", ())
    return [bytes.fromhex(fields["bucket"]) for fields in listed]


def _report(calls: CallContext) -> Flow[bytes]:
    op = Op(m.Status, b"", calls.deadline_ms(), StatusParams("buckets"), tries=calls.options.tries)
    yield op
    body: bytes = response_of(op).body
    return body


def change(calls: CallContext, wanted: dict[str, Any]) -> Flow[Properties]:
    """Set properties; None restores a default. Raises ConfigurationError if one is invalid."""
    for name in wanted:
        if name not in Properties._fields:
            raise ConfigurationError(
                f"{name!r} is not a bucket property; choose from {', '.join(Properties._fields)}"
            )
    if "ttl" in wanted:
        ttl = wanted["ttl"]
        wanted = {**wanted, "ttl_ms": None if ttl is None else seconds_ms("ttl", ttl)}
        del wanted["ttl"]
    until = calls.deadline_ms()
    body = msgspec.json.encode({"bucket": calls.prefix[1:].hex(), "set": wanted})
    op = Op(m.Change, b"", until, ChangeParams("bucket", body), tries=calls.options.tries)
    yield op
    response: m.Changed = response_of(op)
    report = msgspec.json.decode(response.body)
    if not response.done:
        raise ConfigurationError(f"bucket {calls.bucket!r}: {report['error']}")
    yield from _wait_for_members(calls, _properties(report), op.coordinator, until)
    return _properties(report)


def _wait_for_members(
    calls: CallContext, expected: Properties, source: str, until: int
) -> Flow[None]:
    """Wait until the members have the new properties, except those that cannot receive them.

    Those are the ones that do not respond, or that `source`, which made the change, reports down.
    """
    ring = Op(m.Ring, b"", until, WHOLE_RING)
    yield ring
    now_ms = ring.ended_ms
    waiting = [name for name, *_ in ring.response.members] if ring.response is not None else []
    while waiting and now_ms < until:
        status = yield status_request(source, "status", min(until, now_ms + ROUND_MS))
        report = msgspec.json.decode(status.response.body) if status.response else {}
        now_ms, outdated = status.ended_ms, []
        for name in waiting:
            if report.get("peers", {}).get(name) != "down" and now_ms < until:
                op = yield status_request(name, "buckets", min(until, now_ms + ROUND_MS))
                now_ms = op.ended_ms
                if op.response and _properties(_bucket_fields(calls, op.response.body)) != expected:
                    outdated.append(name)
        if waiting := outdated:
            now_ms = (yield Op(PAUSE, b"", now_ms + PAUSE_MS)).ended_ms


def _bucket_fields(calls: CallContext, body: bytes) -> dict[str, Any]:
    """Find the bucket in a node's response. Returns {} if it has no properties."""
    name = calls.prefix[1:].hex()
    listed = msgspec.json.decode(body).get("buckets", ())
    return next((fields for fields in listed if fields["bucket"] == name), {})


def _properties(fields: dict[str, Any]) -> Properties:
    if not fields:
        return Properties()
    ttl_ms = fields["ttl_ms"]
    return Properties(
        fields["conflicts"], fields["type"], fields["r"], fields["w"], ttl_ms and ttl_ms / 1000
    )
