"""Client actions on the values that coordinators edit (checked in `checkers.edits`).

increment  add to a cache integer
session    create a web session, save a field of it, or revoke it
"""

from __future__ import annotations

from contextlib import suppress

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.edits import EditRejected, edit
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.values import web_session
from dynamo.core.values.edits import Increment, SessionChange, pack_integer
from dynamo.core.values.intents import Action
from dynamo.core.values.web_session import GRACE_MS, Field, Record
from dynamo.sim.checkers.edits import INTEGER_PREFIX, INTEGER_SUFFIX, PREFIX, edit_checker
from dynamo.sim.checkers.history import OK
from dynamo.sim.clients.call_contexts import SimulatedBucket
from dynamo.sim.clients.calls import OpaqueCall, Steps
from dynamo.sim.clients.workload import Cancelled, Lane, SimClient

LIFETIME_MS = 3_600_000
SESSION_MS = 200  # how long all clients use the same session


def run_flow[R](client: SimClient, flow: Flow[R], ops: list[Op] | None = None) -> Steps[R]:
    """Run a flow whose writes the oracle cannot interpret, and append its operations to `ops`."""
    call = OpaqueCall(client, is_separate=True)
    call.ops = [] if ops is None else ops
    return call.run(flow)


def increment(client: SimClient) -> Lane:
    """Add to an integer, or create it if its coordinator has none."""
    key, calls = PREFIX + b"integer", SimulatedBucket(client).calls
    change = Increment(INTEGER_PREFIX, INTEGER_SUFFIX, client.rng.randrange(1, 1_000))

    def flow() -> Flow[None]:
        checker = edit_checker(client.world)
        checker.unknown.append(change.delta)
        try:
            yield from edit(calls, key, change)
            checker.unknown.remove(change.delta)
            checker.totals[key] += change.delta
        except EditRejected:
            checker.unknown.remove(change.delta)
            zero = pack_integer(INTEGER_PREFIX, INTEGER_SUFFIX, 0) or b""
            params = calls.put_params(payload=zero)
            yield calls.put_op(key, calls.deadline_ms(), params, b"", Action.IF_SAME)

    try:
        yield from run_flow(client, flow())
    except DynamoError as error:
        if client.world.faultless and not isinstance(error, Cancelled):
            client.oracle.accuse("I24", key, f"an increment failed without faults: {error}")


def session(client: SimClient) -> Lane:
    """Read a session, and change it unless it has ended."""
    key = PREFIX + b"session%d" % (client.world.now_ms // SESSION_MS)
    calls, checker = SimulatedBucket(client).calls, edit_checker(client.world)
    field, ops = client.new_uid(), list[Op]()

    def flow() -> Flow[None]:
        op = calls.get_op(key, calls.deadline_ms(), flags=calls.availability)
        yield op
        read = calls.read_before_write(op)
        if any(x.ended for _, payload, *_ in read.values for x in web_session.decode(payload)):
            return
        record, ttl_ms = Record({field: Field(op.ended_ms, b"x")}, LIFETIME_MS), LIFETIME_MS
        if client.rng.random() < 0.1:
            record, ttl_ms = Record(revoked=True), GRACE_MS
            checker.revoked.add(key)
        options = WriteArgs(ttl=ttl_ms / 1000)
        if read.values and not record.ended:
            yield from edit(calls, key, SessionChange(record), read.context, options)
            client.world.mark("session edited")
            return
        params = calls.put_params(options, web_session.encode(record), calls.availability)
        yield calls.put_op(key, calls.deadline_ms(), params, read.context)

    with suppress(DynamoError, EditRejected):
        yield from run_flow(client, flow(), ops)
    for write in (client.oracle.writes[op.waiter] for op in ops if op.kind is m.Put):
        if write.status == OK:
            checker.saves.setdefault(key, {})[write] = field
