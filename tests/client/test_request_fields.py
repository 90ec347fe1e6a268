"""Every option reaches the wire, and no shortcut of the client ignores one.

These tests visit all fields, so a new option fails them until it is handled or listed here.
"""

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import asdict

from dynamo.client.calls.call_context import ReadArgs, WriteArgs
from dynamo.client.protocol import params as parameters
from dynamo.client.protocol.direct_reads import DirectReads
from dynamo.client.protocol.op import Op, OrdinaryAttempt, QueueTicket
from dynamo.client.protocol.params import GetParams, Params, PutParams
from dynamo.client.protocol.queues import Queues
from dynamo.core.base import messages as m
from tests.client.engine_harness import EngineHarness
from tests.support.fakes.scripted_client import ScriptedClient
from tests.support.message_fields import changed, names_of

KEY = b"\x01bk"
DEADLINE_MS = 1_000
PLAIN_PUT = PutParams(flags=m.SLOPPY | m.PLAIN | m.RESERVE)
KINDS = [x for x in vars(parameters).values() if x in Params.__subclasses__()]
# The fields that come from the operation and its attempt, rather than from its parameters.
HEADERS = {
    m.Put: {"key", "ver", "phase", "mode", "context", "put_id", "attempt", "routing", "seen_ms"},
    m.Get: {"key", "ver", "phase"},
    m.Range: {"key"},
}
# A put that is overwritten loses its value and expiry, and the reservation describes one round.
NOT_COMPARED_IN_QUEUES = {"payload", "ttl_ms", "expires_ms", "reservation"}
# The client applies these itself when it asks the replicas directly.
SERVED_BY_DIRECT_READS = {"r"}
# These affect neither the choice of nodes nor the timers, or `ordinary_requests` applies them.
ORDINARY = {"r", "w", "ttl_ms", "payload", "expires_ms", "stamp_ms", "reservation", "omit"}
ORDINARY |= {"replaces"}
ORDINARY_FLAGS = {
    m.Get: m.SLOPPY | m.ALLOW_LOST,
    m.Put: m.SLOPPY
    | m.ALLOW_LOST
    | m.DURABLE
    | m.DELETE
    | m.IF_SAME
    | m.PLAIN
    | m.RESERVE
    | m.KEEP_TTL
    | m.NO_TTL
    | m.KEEP_NO_TTL
    | m.TOUCH,
}
# Values that differ from the defaults. A timeout reaches the request as the operation's deadline.
ARGUMENTS = {
    "r": 3,
    "pr": 3,
    "w": 3,
    "pw": 3,
    "sloppy": False,
    "durable": True,
    "ttl": 5,
    "sites": 2,
}


def request_of(op):
    return op.request(req=1, now_ms=0, version=2, timeout_ms_max=DEADLINE_MS, attempt=3, flags=0)


@pytest.mark.parametrize("kind", KINDS)
def test_each_parameter_fills_its_own_field_and_no_field_is_left_out(kind):
    message_kind = getattr(m, kind.__name__.removesuffix("Params"))
    params = kind(**{name: 64 << i for i, name in enumerate(names_of(kind))})
    op = Op(message_kind, KEY, DEADLINE_MS)
    op.params = params
    _, *sent = msgspec.msgpack.decode(msgspec.msgpack.encode(request_of(op)))
    headers = {"req", "timeout_ms", *HEADERS.get(message_kind, ())}
    named = zip(names_of(message_kind), sent, strict=True)
    assert {name: x for name, x in named if name not in headers} == params.message_fields()


def test_the_state_of_a_put_reaches_the_wire():
    op = Op(m.Put, KEY, DEADLINE_MS, PLAIN_PUT, m.BLIND, b"context")
    op.put_id, op.routing = b"id", m.PREFERRED
    sent = {name: x for name, x in asdict(request_of(op)).items() if name in HEADERS[m.Put]}
    assert sent == {
        "seen_ms": 0,  # set when it is sent
        "key": KEY,
        "ver": 2,
        "phase": 0,
        "mode": m.BLIND,
        "context": b"context",
        "put_id": b"id",
        "attempt": 3,
        "routing": m.PREFERRED,
    }


@pytest.mark.parametrize("name", [name for name in names_of(WriteArgs) if name != "timeout"])
def test_each_argument_of_a_write_changes_the_request(name):
    calls = ScriptedClient()._calls
    default, given = (
        request_of(calls.put_op(KEY, DEADLINE_MS, calls.put_params(write), b""))
        for write in (WriteArgs(), WriteArgs(**{name: ARGUMENTS[name]}))
    )
    assert given != default


@pytest.mark.parametrize("name", [name for name in names_of(ReadArgs) if name != "timeout"])
def test_each_argument_of_a_read_changes_the_request(name):
    calls = ScriptedClient()._calls
    default, given = (
        request_of(calls.get_op(KEY, DEADLINE_MS, read))
        for read in (ReadArgs(), ReadArgs(**{name: ARGUMENTS[name]}))
    )
    assert given != default


@pytest.mark.parametrize("name", names_of(PutParams))
def test_a_queued_put_is_overwritten_only_by_one_with_the_same_options(name):
    queues = Queues()
    puts = [
        Op(m.Put, KEY, DEADLINE_MS, x) for x in (PLAIN_PUT, changed(PLAIN_PUT, name), PLAIN_PUT)
    ]
    for put in puts:
        put.ticket = QueueTicket()
        queues.admits(put)
    is_overwritten = queues.ended(puts[0]) is puts[2]
    assert is_overwritten == (name in NOT_COMPARED_IN_QUEUES)


@pytest.mark.parametrize("name", names_of(GetParams))
def test_a_get_with_an_option_goes_to_a_coordinator(name):
    direct = DirectReads(None, None, None, SimpleNamespace(is_shared=False))
    ring = SimpleNamespace(r=2, n=3)
    op = Op(m.Get, KEY, DEADLINE_MS, GetParams(r=2, flags=m.SLOPPY))
    assert direct.replicas(op, ring, ("n1", "n2", "n3"))
    op.params = changed(op.params, name)
    assert bool(direct.replicas(op, ring, ("n1", "n2", "n3"))) == (name in SERVED_BY_DIRECT_READS)


def is_ordinary(kind, params):
    harness = EngineHarness(direct=True)
    ops = [Op(kind, KEY + suffix, harness.now + DEADLINE_MS, params) for suffix in (b"1", b"2")]
    harness.engine.submit_all(harness.now, ops)
    return any(type(attempt) is OrdinaryAttempt for attempt in ops[1].open)


@pytest.mark.parametrize(("kind", "params"), [(m.Put, PLAIN_PUT), (m.Get, GetParams(flags=1))])
def test_a_request_with_an_option_takes_the_general_path_unless_that_is_listed(kind, params):
    names = [name for name in names_of(type(params)) if name != "flags"]
    assert {x for x in names if is_ordinary(kind, changed(params, x))} == ORDINARY & {*names}
    flags = [1 << bit for bit in range(32) if is_ordinary(kind, params.with_flags(1 << bit))]
    assert sum(flags) == ORDINARY_FLAGS[kind]
