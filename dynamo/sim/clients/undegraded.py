"""Runs the production calls that need a quorum even with `always_available`, and checks them (I22).

guard    `add`, `if_match=`, `setdefault` or `pop`, at the ring's default levels
discard  `modify` with `merge.newest` or in a last-write-wins bucket
revise   `modify` a shared record with a built-in merge that would discard it in favour of a value
         built from the default
"""

from __future__ import annotations

from typing import Any

from dynamo.client import merge
from dynamo.client.calls import conditional, modifying, operations
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.causality.context import AUTO
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.clients.call_contexts import SimulatedCalls
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.conditions import Call
from dynamo.sim.clients.modifying import ModifyCall, add_by_modify
from dynamo.sim.clients.workload import Lane, SimClient

RECORDS = 16
FIELD = "elements"
DISCARDING_MERGES: tuple[merge.Merge, ...] = (
    merge.greatest(lambda record: record[FIELD][:1]),
    merge.longest,
    merge.intersection,
    merge.newest,
    merge.by_field({FIELD: merge.longest}),
    merge.by_field({}, others=merge.newest),
)


class RecordBucket(ModifyCall):
    """A bucket whose values are dicts, which every built-in merge accepts."""

    def encode(self, key: Any, value: Any) -> bytes:
        return super().encode(key, value[FIELD][:1] if value else [])

    def decode(self, key: Any, payload: bytes) -> Any:
        return {FIELD: super().decode(key, payload)}


def guard(client: SimClient, key: bytes) -> Lane:
    """Make one conditional call on a key that other clients write too."""
    verb = client.rng.choice(("add", "if_match", "setdefault", "pop"))
    call = Call(client, verb, SimulatedCalls)
    calls = call.calls
    if verb == "if_match":
        read = ObservedCall(client, is_separate=True)
        try:
            entry = yield from read.run(operations.read(read.calls, key))
        except DynamoError:
            return
        yield from call.attempt(operations.put(calls, key, [], AUTO, WriteArgs(), entry.etag))
    elif verb == "add":
        yield from call.attempt(conditional.add(calls, key, [], WriteArgs()))
    elif verb == "pop":
        yield from call.attempt(modifying.pop(calls, key, True))
    else:
        yield from call.attempt(modifying.setdefault(calls, key, ["default"]))
    _check(client, key, call, verb)


def discard(client: SimClient) -> Lane:
    """Modify a new key under rules that would discard the values that the call cannot see."""
    view, checker = ModifyCall(client), lww.lww_checker(client.world)
    bucket, began_ms = lww.BUCKET, client.world.now_ms
    if client.rng.random() < 0.5:
        bucket, view.calls.merge = b"newest", merge.newest
    key = ring.full_key(bucket, client.new_uid().encode())
    checker.look()
    yield from add_by_modify(client, key, view)
    lacks_properties = bucket == lww.BUCKET and checker.excuses(began_ms)
    _check(client, key, view, "modify", Exemption.RECREATED_RING.when(lacks_properties))


def revise(client: SimClient) -> Lane:
    """Modify a record that other clients also write, with the merge of its bucket."""
    view, number = RecordBucket(client), client.rng.randrange(RECORDS)
    view.calls.merge = DISCARDING_MERGES[number % len(DISCARDING_MERGES)]
    key = ring.full_key(b"records", b"%d" % number)
    yield from add_by_modify(client, key, view)
    _check(client, key, view, "modify")


def _check(
    client: SimClient, key: bytes, view: ObservedCall, verb: str, unless: Exemption | None = None
) -> None:
    """Check that no request was degraded, and that none followed a failed one."""
    ops = view.ops
    if view.caller.session is not None:
        # If its first read misses a version, it asks all replicas, and reads again if that fails.
        ops = ops[:1] + [op for op in ops[1:] if not _is_failed_read_of_all(op)]
    if any(getattr(op.response, "degraded", 0) for op in ops) or any(op.error for op in ops[:-1]):
        client.oracle.accuse(
            "I22", key, f"{verb} by {client.name} continued without a quorum", unless
        )


def _is_failed_read_of_all(op: Op) -> bool:
    return op.error is not None and op.kind is m.Get and op.params.r == op.params.pr == m.ALL
