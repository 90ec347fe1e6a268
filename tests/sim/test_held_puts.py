"""I35 judges a put by the reads before it chose its context, even if its batch sends it later."""

import random

import pytest

from dynamo.client.calls import operations
from dynamo.client.calls.backlog import wait_for_backlog
from dynamo.client.calls.call_context import ReadArgs, WriteArgs
from dynamo.client.causality.context import AUTO
from dynamo.client.causality.context_cache import SharedContexts
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.client_profiles import ClientProfile
from dynamo.sim.clients.workload import Cancelled, SimClient
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.network import Network, NetworkConditions

FIRST, HELD = b"\x03simfirst", b"\x03simheld"


def read(client):
    call = ObservedCall.new(client)
    call.is_read = call.is_get = True
    yield from call.run(operations.get_many(call.calls, [HELD], ReadArgs()))


def write(client):
    call = ObservedCall.new(client)
    call.is_automatic = True
    items = {FIRST: bytes(5_000), HELD: bytes(50_000)}  # the second must be sent alone
    call.delay_ms = 100
    yield from call.run(operations.put_many(call.calls, items, AUTO, WriteArgs(), True))


def violations(action):
    network = Network(random.Random(1), NetworkConditions())
    world = CheckedWorld(1, ["n1", "n2", "n3"], Config(partitions=4), network, Oracle())
    for name in world.hosts:
        world.start(name)
    world.run_until(1_000)
    client = SimClient("c1", ClientProfile({}, acts=1), world, random.Random(1), 2_000)
    client.begin(world.now_ms, action)
    world.run_until(2_000)
    assert client.counts["ok"] == 3
    return [str(violation) for violation in world.oracle.violations]


def test_a_held_put_stays_plain_if_another_thread_reads_its_key_meanwhile():
    def overlap(client):
        client.fork(read(client), 1)
        yield from write(client)

    assert violations(overlap) == []


def test_a_held_put_that_ignores_an_earlier_read_is_reported(monkeypatch):
    def in_turn(client):
        yield from read(client)
        yield from write(client)

    monkeypatch.setattr(SharedContexts, "is_unknown", lambda self, key: True)
    (violation,) = violations(in_turn)
    assert "although its caller has read the key" in violation


def test_the_puts_of_a_batch_count_even_if_it_is_cancelled_while_it_waits_for_a_backlog():
    def put_and_wait(calls):
        yield from operations.put_many(calls, {HELD: b"first"}, AUTO, WriteArgs())
        yield from wait_for_backlog(calls.pacing(), 0, 100)

    def cancel_and_write(client):
        yield from read(client)
        call = ObservedCall.new(client)
        call.is_automatic = True
        client.cancels = lambda ops: ops[0].kind is m.Ring
        with pytest.raises(Cancelled):
            yield from call.run(put_and_wait(call.calls))
        call = ObservedCall.new(client)
        call.is_automatic = True
        yield from call.run(operations.put_many(call.calls, {HELD: b"next"}, AUTO, WriteArgs()))

    assert violations(cancel_and_write) == []


@pytest.mark.parametrize("is_held", [False, True])
def test_a_put_counts_only_once_its_held_repetition_has_ended(is_held):
    def put_and_hold(call, recorded):
        yield from operations.put_many(call.calls, {HELD: b"first"}, AUTO, WriteArgs())
        if is_held:
            call.calls.on_hold(Op(m.Put, HELD, 1_000, PutParams()))
        yield from operations.put_many(call.calls, {FIRST: b"other"}, AUTO, WriteArgs())
        assert (HELD in recorded) != is_held

    def read_and_write(client):
        yield from read(client)
        call, recorded = ObservedCall.new(client), []
        call.is_automatic = True
        call.process.model.written = lambda caller, put, *_: recorded.append(put.key)
        yield from call.run(put_and_hold(call, recorded))
        assert HELD in recorded

    assert violations(read_and_write) == []
