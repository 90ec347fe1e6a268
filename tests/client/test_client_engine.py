"""The client protocol engine in virtual time, with scripted responses and no sockets.

Invariants CL1-CL4 are defined in `dynamo/client/protocol/engine.py`.
"""

from __future__ import annotations

import itertools
import random
import subprocess
import sys
from typing import Any

import pytest
from msgspec.structs import replace

from dynamo.client import errors
from dynamo.client.calls.batch import BATCH_OPS, BATCH_OPS_MIN, GROWS_EVERY, stream
from dynamo.client.calls.pacing import LastCall, Pacing
from dynamo.client.deadlines import SystemClock
from dynamo.client.options import Options
from dynamo.client.protocol.budget import RETRIES
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.params import GetParams, PutParams, RingParams
from dynamo.client.protocol.routing import RoutingTable
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_TAG
from dynamo.core.base.messages import Message
from dynamo.core.cluster.ring import full_key, partition_of
from dynamo.sim.checkers.crdts import may_apply_twice
from tests.client.engine_harness import (
    A1,
    A2,
    A3,
    A4,
    KEY,
    MEMBERS,
    EngineHarness,
    directly,
    part,
)
from tests.support.fakes.socket_ring import TAG, failed, ring_is

# --- routing ----------------------------------------------------------------------------------


def test_requests_go_to_the_primary_replica_of_their_partition() -> None:
    harness = EngineHarness(ring=False)
    owners = [[2, 1, 0], [0, 1, 2], [1, 2, 0], [3, 0, 1]] * 2
    harness.get()
    ring = ring_is(harness.sent()[0][1].req, MEMBERS, owners=owners)
    harness.engine.handle(harness.now, A1, [ring], TAG)
    harness.sent()
    for i in range(20):
        key = full_key(b"default", b"key%d" % i)
        harness.put(key=key)
        (address, _), *others = harness.sent()
        assert others == []
        assert address == (A1, A2, A3, A4)[owners[partition_of(key, 8)][0]]


def test_operations_wait_for_the_ring_and_then_go_out_together() -> None:
    harness = EngineHarness(ring=False)
    harness.put()
    harness.get()
    (address, asked), *others = harness.sent()
    assert (address, type(asked), others) == (A1, m.Ring, [])
    harness.engine.handle(harness.now, A1, [ring_is(asked.req, MEMBERS)], TAG)
    frames = harness.engine.outgoing(harness.now)
    assert [(a, [type(x) for x in batch]) for a, batch in frames] == [(A1, [m.Put, m.Get])]


def test_next_seed_is_tried_after_a_timeout_or_refused_connection() -> None:
    harness = EngineHarness(seeds=(A1, A2, A3), ring=False)
    harness.refusing = [A2]
    harness.get()
    assert [a for a, _ in harness.sent()] == [A1]
    harness.wait(100)
    assert harness.sent() == []  # A2 refused
    harness.wait(1)
    assert [a for a, _ in harness.sent()] == [A3]


def test_the_tag_of_the_first_ring_is_pinned() -> None:
    harness = EngineHarness(ring=False)
    harness.get()
    req = harness.sent()[0][1].req
    assert harness.engine.tag == NO_TAG
    frame = frames.encode_frame(TAG, "n1", 1, 5, [ring_is(req, MEMBERS)])
    harness.engine.receive(harness.now, A1, frame)
    assert harness.engine.tag == TAG
    req = harness.sent()[0][1].req
    foreign = frames.encode_frame(b"another!", "n1", 1, 5, [m.GetOk(req, b"", [], [])])
    harness.engine.receive(harness.now, A1, foreign)
    assert harness.ended() == []
    assert harness.engine.stats["malformed"] == 1


def test_malformed_frames_and_rings_are_counted_and_dropped() -> None:
    harness = EngineHarness(ring=False)
    harness.get()
    req = harness.sent()[0][1].req
    good = ring_is(req, MEMBERS)
    harness.engine.receive(harness.now, A1, b"\x00" * 50)
    harness.engine.receive(harness.now, "10.9.9.9:7001", b"\x00")  # a forgotten node is ignored
    harness.answer(A1, replace(good, owners=b"\x03\x00"))  # truncated
    assert harness.engine.stats["malformed"] == 2
    assert harness.engine.ring is None
    harness.wait(100)  # and the seed is asked again
    assert isinstance(harness.sent()[0][1], m.Ring)


def test_pinned_client_never_contacts_another_node() -> None:
    harness = EngineHarness(ring=False, via=A3, seeds=(A1, A2))
    op = harness.put()
    (address, asked) = harness.sent()[0]
    assert address == A3
    harness.engine.handle(harness.now, A3, [ring_is(asked.req, MEMBERS)], TAG)
    asked_nodes = [a for a, _ in harness.sent()]
    for _ in range(12):
        harness.wait(75)
        asked_nodes += [a for a, _ in harness.sent()]
    assert set(asked_nodes) == {A3}
    assert harness.ended() == [op]


def test_via_unknown_node_raises_an_error_listing_the_members() -> None:
    harness = EngineHarness()
    op = harness.get(pin="n9")
    assert harness.ended() == [op]
    assert isinstance(op.error, errors.ConfigurationError)
    assert "n1, n2, n3, n4" in str(op.error)


def test_an_old_ring_is_refreshed_with_the_next_request() -> None:
    """In the request's frame, as a blocking client reads only up to its response; and via a second
    node.
    """
    harness = EngineHarness()
    harness.now += 1_000
    harness.get()
    (first, mine), (second, others) = harness.engine.outgoing(harness.now)
    assert [type(message) for message in mine] == [m.Get, m.Ring]
    assert [type(message) for message in others] == [m.Ring]
    assert first != second


def test_newer_ring_routes_requests_to_the_new_replicas() -> None:
    harness = EngineHarness()
    harness.now += 10_001
    harness.get()
    req = next(message.req for _, message in harness.sent() if isinstance(message, m.Ring))
    address = next(iter(a for a in (A1, A2, A3, A4) if req in harness.engine._nodes[a].waiting))
    harness.answer(address, ring_is(req, MEMBERS, version=2, owners=[[3, 0, 1]] * 8))
    harness.put()
    assert harness.sent()[0][0] == A4


def test_ring_with_new_addresses_is_accepted_but_an_older_version_is_not() -> None:
    """First a ring that restarted on other ports, then a stale node."""
    harness = EngineHarness()
    moved = [(name, host, port + 100) for name, host, port in MEMBERS]
    for version, members, first in ((1, moved, "10.0.0.1:7101"), (0, MEMBERS, "10.0.0.1:7101")):
        harness.now += 10_001
        harness.get()
        question = next(item for item in harness.sent() if isinstance(item[1], m.Ring))
        harness.answer(question[0], ring_is(question[1].req, members, version=version))
        harness.put()
        assert harness.sent()[0][0] == first


# --- retries ----------------------------------------------------------------------------------


@pytest.mark.invariant("CL2")
def test_unanswered_put_is_retried_on_other_replicas_with_the_same_id() -> None:
    """CL2. The 900 ms are divided among three attempts."""
    harness = EngineHarness()
    harness.put()
    seen = [(harness.now - 1_000, *pair) for pair in harness.sent()]
    for _ in range(2):
        harness.wait(300)
        seen += [
            (harness.now - 1_000, *pair) for pair in harness.sent() if isinstance(pair[1], m.Put)
        ]
    assert [(at, address, put.attempt) for at, address, put in seen] == [
        (0, A1, 0),
        (300, A2, 1),
        (600, A3, 2),
    ]
    assert len({put.put_id for _, _, put in seen}) == 1
    assert len({put.req for _, _, put in seen}) == 3


def refuse_all(harness: EngineHarness) -> int:
    """Reject every request as overloaded, and return the number of puts sent."""
    asked = 0
    for _ in range(20):
        for address, message in harness.sent():
            asked += isinstance(message, m.Put)
            harness.answer(address, failed(message.req, m.OVERLOADED, retry_after_ms=50))
        harness.wait(60)
    return asked


def test_retry_budget_limits_load_on_an_overloaded_ring() -> None:
    """Without a budget, three attempts per request would triple the load on an overloaded node."""
    harness = EngineHarness()
    for _ in range(5_000):
        harness.put(timeout_ms=900)
    asked = refuse_all(harness)
    assert 5_000 < asked <= 5_000 * 1.1 + RETRIES[1]
    ended = harness.ended()
    assert len(ended) == 5_000
    assert all(type(op.error) is errors.Overloaded and not op.maybe_applied for op in ended)
    assert harness.engine.stats["retries_spared"]


def test_full_retry_budget_lets_every_request_of_a_burst_retry() -> None:
    harness = EngineHarness()
    for _ in range(int(RETRIES[1] / 2)):
        harness.put(timeout_ms=900)
    assert 0 <= refuse_all(harness) - 3 * int(RETRIES[1] / 2) <= 0.1 * RETRIES[1] / 2 + 10


def test_a_rejected_call_is_retried_until_its_deadline_is_near() -> None:
    harness = EngineHarness()
    op = harness.put(timeout_ms=900)
    assert refuse_all(harness) > op.tries + 3
    assert type(op.error) is errors.Overloaded
    assert not op.maybe_applied
    assert 700 <= op.ended_ms - op.started_ms <= 900


def test_callers_that_all_wait_for_the_retry_budget_still_make_progress() -> None:
    harness = EngineHarness()
    op = harness.put(timeout_ms=900)
    harness.engine._retries._refilled_ms = harness.now
    harness.engine._retries.budget.owed = RETRIES[1]
    assert 1 < refuse_all(harness) <= 1 + 10
    assert op.ended_ms - op.started_ms >= 700


def test_overloaded_batch_request_is_retried_until_accepted() -> None:
    """`put_many` bounds its requests in flight, and its caller wants all of them to complete."""
    harness = EngineHarness()
    harness.engine._retries.budget.owed = 512.0
    op = harness.put(timeout_ms=900)
    op.batch_entry = ("key", None)
    for _ in range(5):
        (address, message) = next(pair for pair in harness.sent() if isinstance(pair[1], m.Put))
        assert address == A1
        harness.answer(address, failed(message.req, m.OVERLOADED, retry_after_ms=50))
        harness.wait(150)
    (address, message) = next(pair for pair in harness.sent() if isinstance(pair[1], m.Put))
    harness.answer(address, harness.ok(message))
    assert harness.ended() == [op]
    assert op.error is None


def test_an_overloaded_edit_is_retried_on_the_same_node() -> None:
    harness = EngineHarness()
    op = Op(m.Put, KEY, harness.now + 1_000, PutParams(flags=m.SLOPPY | m.UPDATE | m.EDIT))
    harness.engine.submit(harness.now, op)
    for _ in range(4):  # more than its tries
        (address, message) = next(pair for pair in harness.sent() if isinstance(pair[1], m.Put))
        assert address == A1
        harness.answer(address, failed(message.req, m.OVERLOADED, retry_after_ms=50))
        harness.wait(100)
    assert not op.done


def test_batch_window_shrinks_on_overload_and_then_grows() -> None:
    def flow() -> Any:
        yield Op(m.Get, KEY, 10_000, GetParams(0, 0, m.SLOPPY))

    under_way: list[Op] = []
    lengths = []
    refusal = (NodeState(A1), failed(1, m.OVERLOADED))
    pacing = Pacing(Options(), SystemClock())
    pacing.record_call(LastCall(100))
    run = stream(((i, flow()) for i in range(100_000)), lambda *_: None, pacing)
    issued = next(run)
    for turn in range(2_000):
        under_way += issued
        op = under_way.pop(0)
        op.failure = refusal if turn < 1_000 else None
        issued = run.send([op])
        lengths.append(len(under_way) + len(issued))
    assert lengths[0] == BATCH_OPS - 1
    assert lengths[999] == BATCH_OPS_MIN
    assert lengths[-1] == pytest.approx(BATCH_OPS_MIN + 1_000 / GROWS_EVERY, abs=1)


def test_retries_use_the_budget_for_a_slow_node_but_not_a_dead_one() -> None:
    """Otherwise, a client with many requests in flight could not fail over from a dead node."""
    harness = EngineHarness()
    for _ in range(2_000):
        harness.put(timeout_ms=900)
    harness.sent()
    harness.wait(300)
    assert len([1 for _, message in harness.sent() if isinstance(message, m.Put)]) == 2_000
    harness = EngineHarness()
    for _ in range(2_000):
        harness.put(timeout_ms=900)
    first = harness.sent()
    harness.wait(10)
    harness.answer(first[0][0], harness.ok(first[0][1]))
    harness.wait(290)
    again = len([1 for _, message in harness.sent() if isinstance(message, m.Put)])
    assert again == pytest.approx(RETRIES[1], abs=1)


def test_two_puts_have_different_ids() -> None:
    harness = EngineHarness()
    harness.put()
    harness.put()
    assert len({put.put_id for _, put in harness.sent()}) == 2


@pytest.mark.invariant("CL1")
def test_an_operation_ends_exactly_at_its_deadline() -> None:
    """CL1."""
    harness = EngineHarness()
    op = harness.put(timeout_ms=777)
    while not op.done:
        harness.sent()
        due = harness.engine.next_due_ms()
        harness.now = due
        harness.engine.tick(due)
    assert op.ended_ms == op.started_ms + 777
    assert isinstance(op.error, errors.QuorumTimeout)
    assert op.error.elapsed == 0.777
    assert harness.engine.in_flight == 0


@pytest.mark.invariant("CL3")
def test_late_response_never_reaches_the_next_caller() -> None:
    """CL3, and riak-python-client #425: a read of X returned the value of Y."""
    harness = EngineHarness()
    first = harness.get(timeout_ms=20)
    req = harness.sent()[0][1].req
    harness.wait(20)
    assert harness.ended() == [first]
    second = harness.get()
    harness.sent()
    harness.answer(A1, m.GetOk(req, b"", [[1, b"old"]], ["n1"]))
    assert harness.ended() == []
    assert not second.done
    assert harness.engine.stats["late"] == 1


@pytest.mark.invariant("CL3")
def test_response_from_the_wrong_node_is_ignored() -> None:
    """CL3."""
    harness = EngineHarness()
    harness.get()
    (_, message) = harness.sent()[0]
    harness.answer(A2, m.GetOk(message.req, b"", [], ["n2"]))
    assert harness.ended() == []


@pytest.mark.parametrize("lacking", [{"members": []}, {"owners": b"\x00"}], ids=str)
def test_ring_from_a_node_that_is_still_waiting_for_it_is_requested_again(lacking: Any) -> None:
    """A scan could not use it, and a session would conclude that no node has a version."""
    harness = EngineHarness()
    op = Op(m.Ring, b"", harness.now + 900, RingParams())
    harness.engine.submit(harness.now, op)
    (first, message) = harness.sent()[0]
    harness.answer(first, replace(ring_is(message.req, MEMBERS), **lacking))
    harness.wait(50)
    assert not op.done
    (second, message) = next(x for x in harness.sent() if x[0] != first)
    harness.answer(second, ring_is(message.req, MEMBERS))
    assert len(op.response.members) == len(MEMBERS)


def test_response_of_the_wrong_type_causes_a_retry_elsewhere() -> None:
    harness = EngineHarness()
    op = harness.get()
    (_, message) = harness.sent()[0]
    harness.answer(A1, m.PutOk(message.req, b"", [], [], [], b""))
    harness.wait(50)
    assert harness.sent()[0][0] == A2
    assert not op.done


def test_late_response_to_an_earlier_attempt_completes_the_operation() -> None:
    harness = EngineHarness()
    op = harness.put()
    (_, first) = harness.sent()[0]
    harness.wait(300)
    (_, second) = next(pair for pair in harness.sent() if isinstance(pair[1], m.Put))
    harness.answer(A1, harness.ok(first))
    assert harness.ended() == [op]
    assert op.coordinator == "n1"
    harness.answer(A2, harness.ok(second))
    assert harness.engine.stats["late"] == 1


def test_slow_read_is_hedged_once_to_the_next_replica() -> None:
    harness = EngineHarness()
    op = harness.get()
    harness.sent()
    harness.wait(30)
    ((address, message),) = harness.sent()
    assert address == A2
    assert harness.engine.stats["hedges"] == 1
    harness.answer(A2, m.GetOk(message.req, b"", [], ["n2"]))
    assert harness.ended() == [op]
    assert not harness.engine._nodes[A1].avoided  # one slow response is tolerated


def test_a_slow_read_pinned_to_a_node_that_has_left_is_not_hedged() -> None:
    harness = EngineHarness()
    harness.now += 1_000
    op = harness.get(pin="n1")
    sent = harness.sent()
    get = next(message for _, message in sent if isinstance(message, m.Get))
    address, question = next(pair for pair in sent if isinstance(pair[1], m.Ring))
    left = [member for member in MEMBERS if member[0] != "n1"]
    harness.answer(address, ring_is(question.req, left, version=2, owners=[[0, 1, 2]] * 8))
    harness.wait(100)
    assert not [message for _, message in harness.sent() if isinstance(message, m.Get)]
    harness.answer(A1, m.GetOk(get.req, b"", [], ["n1"]))
    assert harness.ended() == [op]
    assert op.error is None


@pytest.mark.parametrize(("delay", "hedges"), [(180, 0), (0, 1), ("soon", 1)])
def test_a_busy_ring_delays_hedged_reads(delay: object, hedges: int) -> None:
    harness = EngineHarness()
    harness.now += 1_000
    harness.put()
    address, question = next(pair for pair in harness.sent() if isinstance(pair[1], m.Ring))
    limits: Any = (1024, 4 << 20, 10_000, delay)
    harness.answer(address, ring_is(question.req, MEMBERS, limits=limits))
    harness.get()
    harness.sent()
    harness.wait(170)
    assert harness.engine.stats["hedges"] == hedges
    harness.wait(10)
    assert harness.engine.stats["hedges"] == 1


def test_hedged_reads_are_limited_by_a_budget() -> None:
    harness = EngineHarness()
    for _ in range(200):
        harness.get()
    harness.sent()
    harness.wait(250)
    harness.sent()
    assert 0 < harness.engine.stats["hedges"] <= 32 + 200 // 16


def test_a_silent_node_is_avoided_until_it_answers_a_probe() -> None:
    harness = EngineHarness()
    harness.put()
    harness.sent()
    harness.wait(300)
    harness.sent()
    harness.put()
    assert harness.sent()[0][0] == A2
    harness.wait(100)
    harness.put()
    sent = harness.sent()
    probe = next(message for address, message in sent if address == A1)
    assert isinstance(probe, m.Ring)
    harness.answer(A1, ring_is(probe.req, MEMBERS))
    harness.put()
    assert harness.sent()[0][0] == A1


def test_with_every_node_avoided_requests_still_go_out() -> None:
    harness = EngineHarness()
    for address in (A1, A2, A3, A4):
        harness.engine.lost(harness.now, address)
    harness.sent()
    harness.put()
    harness.answer_probe(A1)
    assert len([pair for pair in harness.sent() if isinstance(pair[1], m.Put)]) == 1


def test_a_broken_connection_moves_its_requests_at_once() -> None:
    harness = EngineHarness()
    op = harness.put()
    harness.sent()
    harness.engine.lost(harness.now, A1)
    puts = [pair for pair in harness.sent() if isinstance(pair[1], m.Put)]
    assert [(address, put.attempt) for address, put in puts] == [(A2, 1)]
    harness.answer(A2, harness.ok(puts[0][1]))
    assert op.done
    assert op.error is None


def test_unsent_request_does_not_count_as_an_attempt() -> None:
    harness = EngineHarness()
    harness.engine.reachable(harness.now, A1)
    harness.refusing = [A1]
    harness.put()
    ((address, put),) = harness.sent()
    assert (address, put.attempt) == (A2, 0)


def test_request_waits_for_the_first_connection_to_its_node() -> None:
    harness = EngineHarness()
    harness.refusing = [A1]
    harness.put()
    assert harness.sent() == []
    harness.refusing = []
    harness.engine.reachable(harness.now, A1)
    assert [address for address, _ in harness.sent()] == [A1]


@pytest.mark.parametrize(
    ("flags", "was_connected", "routing"),
    [(m.IF_SAME, False, m.SUBSTITUTE), (m.IF_SAME, True, 0), (0, False, 0)],
)
def test_conditional_put_is_forwarded_to_a_primary_that_is_slow_to_connect(
    flags: int, was_connected: bool, routing: int
) -> None:
    harness = EngineHarness()
    harness.refusing = [A1]
    harness.engine.ring.by_name["n1"].reached = was_connected
    op = Op(m.Put, KEY, harness.now + 900, PutParams(flags=flags, payload=b"v"))
    harness.engine.submit(harness.now, op)
    while not (sent := [(to, x) for to, x in harness.sent() if type(x) is m.Put]):
        assert not op.done
        harness.wait(10)
    assert [(to, put.routing) for to, put in sent] == [(A2, routing)]


def test_connection_failed_lists_every_seed_and_its_cause() -> None:
    harness = EngineHarness(seeds=(A1, A2), ring=False)
    harness.refusing = [A1, A2]
    op = harness.put()
    while not op.done:
        harness.sent()
        harness.wait(10)
    assert isinstance(op.error, errors.ConnectionFailed)
    assert set(op.error.seeds) == {A1, A2}
    assert "no connection" in op.error.seeds[A1]
    assert A2 in str(op.error)
    assert op.error.maybe_applied is False


def test_protocol_version_mismatch_is_named_in_the_error() -> None:
    harness = EngineHarness(ring=False)
    op = harness.get(timeout_ms=90)
    harness.sent()
    harness.engine.receive(harness.now, A1, b"dy\x09\x00" + bytes(8))
    harness.wait(90)
    assert op.error is not None
    assert "protocol version 9" in str(op.error)


# --- error responses --------------------------------------------------------------------------

DONE_NOTHING = [
    (m.UNAVAILABLE, errors.QuorumUnavailable),
    (m.OVERLOADED, errors.Overloaded),
    (m.DISK_FULL, errors.DiskFull),
]
FINAL = [
    (m.INVALID, errors.ConfigurationError),
    (m.TOO_LARGE, errors.ValueTooLarge),
    (m.KEY_TOO_LONG, errors.KeyTooLong),
    (m.TOO_MANY_SIBLINGS, errors.TooManySiblings),
    (m.BAD_CONTEXT, errors.BadContext),
]


@pytest.mark.parametrize(("code", "kind"), FINAL)
def test_permanent_error_is_not_retried(code: int, kind: type) -> None:
    harness = EngineHarness()
    op = harness.put()
    (_, put) = harness.sent()[0]
    harness.answer(A1, failed(put.req, code, "the reason"))
    assert harness.ended() == [op]
    assert type(op.error) is kind
    assert "the reason" in str(op.error)
    assert op.error is not None
    assert not op.error.maybe_applied


@pytest.mark.parametrize(("code", "kind"), FINAL)
def test_permanent_error_after_an_unknown_outcome_is_maybe_applied(code: int, kind: type) -> None:
    harness = EngineHarness()
    op = harness.put()
    ((address, put),) = harness.sent()
    harness.answer(address, failed(put.req, m.TIMED_OUT, maybe=1))
    harness.wait(200)
    ((address, put),) = harness.sent()
    harness.answer(address, failed(put.req, code, "the reason"))
    assert type(op.error) is kind
    assert op.error.maybe_applied


@pytest.mark.parametrize(("code", "kind"), [x for x in DONE_NOTHING if x[0] != m.OVERLOADED])
def test_temporary_error_is_retried_on_other_replicas_and_then_raised(
    code: int, kind: type
) -> None:
    harness = EngineHarness()
    op = harness.put()
    asked = []
    for _ in range(3):
        ((address, put),) = harness.sent()
        asked.append(address)
        harness.answer(address, failed(put.req, code, retry_after_ms=5))
        harness.wait(200)
    assert asked == [A1, A2, A3]
    assert harness.ended() == [op]
    assert type(op.error) is kind
    assert op.error is not None
    assert not op.error.maybe_applied


def test_retry_backoff_grows_and_is_jittered() -> None:
    pauses = []
    for seed in range(8):
        harness = EngineHarness()
        harness.engine._retries._rng = random.Random(seed)
        harness.put()
        for _ in range(2):
            ((address, put),) = harness.sent()
            harness.answer(address, failed(put.req, m.UNAVAILABLE))
            before = harness.now
            harness.now = harness.engine.next_due_ms()
            harness.engine.tick(harness.now)
            pauses.append(harness.now - before)
    assert all(5 <= pause <= 10 for pause in pauses[::2])
    assert all(10 <= pause <= 20 for pause in pauses[1::2])
    assert len(set(pauses)) > 4


def test_not_ready_responses_do_not_count_against_the_retry_limit() -> None:
    harness = EngineHarness()
    op = harness.put()
    refused = 0
    while not op.done:
        for address, message in harness.sent():
            if isinstance(message, m.Put) and refused < 5:
                refused += 1
                harness.answer(address, failed(message.req, m.NOT_READY))
            elif isinstance(message, m.Put):
                harness.answer(address, harness.ok(message))
        harness.wait(20)
    assert op.error is None


@pytest.mark.parametrize("code", [m.NOT_READY, m.NOT_A_MEMBER])
def test_a_rejected_write_is_not_retried_too_late_for_a_response(code: int) -> None:
    """A retry that is unanswered at the deadline would make the outcome unknown."""
    round_trip_ms = 10
    for timeout_ms in range(400, 2_400, 23):
        harness = EngineHarness()
        op = harness.put(timeout_ms)
        while not op.done:
            sent = [each for each in harness.sent() if isinstance(each[1], m.Put)]
            harness.wait(round_trip_ms if sent else 1)
            for address, message in sent:
                harness.answer(address, failed(message.req, code))
        assert not op.error.maybe_applied, op.error


# --- membership changes -----------------------------------------------------------------------

A5 = "10.0.0.1:7005"
FIVE = [*MEMBERS, ("n5", "10.0.0.1", 7005)]


def ask_again(harness: EngineHarness) -> tuple[str, Message]:
    """Let the ring become stale, start a read, and return the accompanying ring request."""
    harness.now += 1_000
    harness.get()
    return next(item for item in harness.sent() if isinstance(item[1], m.Ring))


def as_known(question: Message, members: list[tuple[str, str, int]] = MEMBERS) -> Message:
    """Return a RING_IS for the version that the client knows, which omits the owners."""
    return replace(
        ring_is(question.req, members, version=question.known_version),
        owners=b"",
    )


def test_ring_is_refreshed_once_a_second_while_there_are_requests() -> None:
    harness = EngineHarness()
    asked = []
    for _ in range(50):
        harness.wait(100)
        harness.get(timeout_ms=50)
        for address, message in harness.sent():
            if isinstance(message, m.Ring):
                asked.append((harness.now, address))
                harness.answer(address, as_known(message))
            else:
                harness.answer(address, m.GetOk(message.req, b"", [], ["n1"]))
    times = dict.fromkeys(now for now, _ in asked)
    assert {after - before for before, after in itertools.pairwise(times)} == {1_000}
    assert len(asked) < 2 * len(times), "one in turn, and whoever gets a request if that is another"
    assert {address for _, address in asked} == {A1, A2, A3, A4}, "in turn"
    harness.wait(60_000)
    assert harness.sent() == [], "and not while there are none"


def test_ring_response_without_owners_keeps_the_known_ownership() -> None:
    harness = EngineHarness()
    address, question = ask_again(harness)
    assert question.known_version == 1, "the version that is known"
    before = harness.engine.ring
    harness.answer(address, as_known(question))
    assert harness.engine.ring is before
    # Only an address can have changed, as when a node restarts elsewhere.
    address, question = ask_again(harness)
    moved = [("n1", "10.0.0.1", 7101), *MEMBERS[1:]]
    harness.answer(address, as_known(question, moved[::-1]))
    harness.put()
    assert harness.sent()[0][0] == "10.0.0.1:7101"
    # A response that omits an owner from the members is malformed.
    address, question = ask_again(harness)
    harness.answer(address, as_known(question, moved[1:]))
    assert harness.engine.stats["malformed"] == 1
    harness.put()
    assert harness.sent()[0][0] == "10.0.0.1:7101"


def test_not_a_member_response_refreshes_the_ring_without_using_a_retry() -> None:
    harness = EngineHarness()
    op = harness.put(tries=1)
    ((address, put),) = harness.sent()
    harness.now += 500
    harness.answer(address, failed(put.req, m.NOT_A_MEMBER))
    ((other, question),) = harness.sent()
    assert (type(question), other != address) == (m.Ring, True), "asked at once, and of another"
    harness.wait(10)
    ((other, put),) = harness.sent()
    assert (type(put), other) == (m.Put, A2)
    harness.answer(other, harness.ok(put))
    assert (harness.ended(), op.error) == ([op], None)


def test_non_member_stays_avoided_although_it_answers_ring_requests() -> None:
    harness = EngineHarness()
    harness.put()
    ((address, put),) = harness.sent()
    harness.answer(address, failed(put.req, m.NOT_A_MEMBER))
    assert address == A1
    seen = []
    for _ in range(9):
        harness.wait(100)
        harness.put(timeout_ms=50)
        for address, message in harness.sent():
            if isinstance(message, m.Ring):
                harness.answer(address, as_known(message))
            else:
                seen.append(address)
                harness.answer(address, harness.ok(message))
    assert A1 not in seen
    harness.wait(1_000)
    harness.put()
    for address, message in harness.sent():
        if isinstance(message, m.Ring):
            harness.answer(address, as_known(message))
    harness.put()
    assert A1 in [address for address, _ in harness.sent()], "it may have joined since"


def test_not_a_member_is_reported_only_if_there_is_no_other_error() -> None:
    for code, kind in ((m.TIMED_OUT, "QuorumTimeout"), (m.NOT_A_MEMBER, "QuorumUnavailable")):
        harness = EngineHarness()
        op = harness.put()
        first = True
        while not op.done:
            for address, message in harness.sent():
                if isinstance(message, m.Put):
                    harness.answer(address, failed(message.req, code if first else m.NOT_A_MEMBER))
                    first = False
            harness.wait(20)
        assert type(op.error).__name__ == kind
        assert not op.error.maybe_applied


def test_departed_node_is_dropped_after_answering_pending_requests() -> None:
    harness = EngineHarness()
    first = harness.get()
    ((address, get),) = harness.sent()
    assert address == A1
    address, question = ask_again(harness)
    left = [(name, host, port) for name, host, port in FIVE if name != "n1"]
    harness.answer(address, ring_is(question.req, left, version=2, owners=[[0, 1, 3]] * 8))
    assert not harness.engine.release(A1), "an answer is waited for"
    harness.answer(A1, m.GetOk(get.req, b"", [], ["n1"]))
    assert first in harness.ended()
    harness.wait(900)  # the read that accompanied the ring request times out
    assert harness.engine.release(A1)
    assert harness.engine.addresses() == [A2, A3, A4, A5]
    harness.answer(A1, m.GetOk(99, b"", [], ["n1"]))  # too late, and harmless
    for call in (harness.engine.lost, harness.engine.reachable):
        call(harness.now, A1)


def test_requests_queued_for_a_departed_node_are_rerouted() -> None:
    harness = EngineHarness()
    address, question = ask_again(harness)
    harness.refusing = [A1, A2, A3, A4]
    op = harness.put(timeout_ms=5_000)
    harness.sent()
    assert op.blocked_on is not None
    harness.answer(address, ring_is(question.req, FIVE[4:], version=2, owners=[[0]] * 8, n=1))
    assert [(a, type(message)) for a, message in harness.sent()][-1] == (A5, m.Put)
    harness.wait(900)  # the read that accompanied the ring request times out
    assert harness.engine.release(A1)


def test_former_members_do_not_accumulate() -> None:
    harness = EngineHarness()
    for number in range(100):
        address, question = ask_again(harness)
        names = [("n1", "10.0.0.1", 7001), (f"x{number}", "10.0.0.2", 8000 + number)]
        answer = ring_is(question.req, names, version=2 + number, owners=[[0, 1]] * 8)
        harness.answer(address, answer)
        harness.wait(900)
    assert len(harness.engine._nodes) <= 4


def test_the_seeds_are_asked_again_when_every_node_that_was_known_is_gone() -> None:
    """The whole ring was replaced while the client was idle, and its seed is a stable host name."""
    harness = EngineHarness(ring=False, seeds=("seed.example:7001",))
    harness.get(timeout_ms=50)
    ((seed, question),) = harness.sent()
    harness.engine.handle(harness.now, seed, [ring_is(question.req, MEMBERS)], TAG)
    harness.sent()
    harness.wait(60_000)
    harness.refusing = [A1, A2, A3, A4]
    op = harness.get(timeout_ms=5_000)
    asked: list[tuple[str, Message]] = []
    while not asked:
        asked = [item for item in harness.sent() if item[0] == seed]
        harness.wait(10)
    assert isinstance(asked[0][1], m.Ring)
    answer = ring_is(asked[0][1].req, FIVE[4:], version=9, owners=[[0]] * 8, n=1)
    harness.answer(seed, answer)
    ((address, get),) = harness.sent()
    assert (address, type(get)) == (A5, m.Get)
    harness.answer(A5, m.GetOk(get.req, b"", [], ["n5"]))
    assert op.error is None
    assert harness.ended()[-1] is op


def test_reconnected_seed_is_asked_when_no_member_is_reachable() -> None:
    harness = EngineHarness(ring=False, seeds=("seed.example:7001",))
    harness.get(timeout_ms=50)
    ((seed, question),) = harness.sent()
    harness.engine.handle(harness.now, seed, [ring_is(question.req, MEMBERS)], TAG)
    harness.wait(60_000)
    harness.sent()
    harness.refusing = [A1, A2, A3, A4, seed]
    harness.get(timeout_ms=5_000)
    harness.sent()
    harness.wait(400)
    harness.sent()
    harness.refusing.remove(seed)
    harness.engine.reachable(harness.now, seed)
    assert [(a, type(message)) for a, message in harness.sent() if a == seed] == [(seed, m.Ring)]


def test_replica_without_an_address_counts_but_is_never_contacted() -> None:
    harness = EngineHarness(ring=False)
    harness.get(timeout_ms=50)
    ((_, question),) = harness.sent()
    members = [("n1", "", 0), *MEMBERS[1:3]]
    harness.engine.handle(harness.now, A1, [ring_is(question.req, members)], TAG)
    ring = harness.engine.ring
    assert ring is not None
    assert [len(partition) for partition in ring.owners] == [3] * 8
    assert harness.engine.addresses() == [A2, A3]
    op = harness.put(timeout_ms=3_000)
    asked = set()
    while not op.done:
        asked |= {address for address, _ in harness.sent()}
        harness.wait(50)
    assert asked <= {A1, A2, A3}, "A1 is the seed"
    nobody = ring_is(1, [("n1", "", 0)] * 1, n=1)
    with pytest.raises(m.Malformed, match="no node has an address"):
        RoutingTable(nobody, {})


def test_timeout_error_lists_which_replicas_responded() -> None:
    harness = EngineHarness()
    op = harness.put(tries=1)
    (_, put) = harness.sent()[0]
    assert put.timeout_ms == 850  # 50 ms are reserved for the coordinator's report
    harness.wait(850)
    account = failed(
        put.req, m.TIMED_OUT, required=2, received=1, acked=("n1",), silent=("n2", "n3"), maybe=1
    )
    harness.answer(A1, account)
    error = op.error
    assert isinstance(error, errors.QuorumTimeout)
    assert isinstance(error, TimeoutError)
    assert (error.required, error.received, error.asked) == (2, 1, 3)
    assert (error.coordinator, error.key, error.op) == ("n1", "cart", "put")
    assert "got 1 of 2 responses in 850 ms (n1 ok; n2 no response; n3 no response)" in str(error)
    assert error.maybe_applied
    assert error.timeout


def test_refusal_after_an_uncertain_attempt_reports_no_quorum_counts() -> None:
    harness = EngineHarness()
    op = harness.put(tries=1)
    (_, put) = harness.sent()[0]
    harness.answer(A1, failed(put.req, m.DISK_FULL, "no space", required=0, received=0, maybe=1))
    assert isinstance(op.error, errors.QuorumTimeout)
    assert op.error.maybe_applied
    assert "write to 'cart' was not confirmed in 0 ms (no space)" in str(op.error)


def test_timeout_with_the_most_responses_is_reported() -> None:
    harness = EngineHarness()
    op = harness.put()
    (_, first) = harness.sent()[0]
    harness.wait(300)
    (_, second) = next(pair for pair in harness.sent() if isinstance(pair[1], m.Put))
    harness.wait(550)
    harness.answer(A1, failed(first.req, m.TIMED_OUT, received=1, acked=("n1",), maybe=1))
    harness.answer(A2, failed(second.req, m.TIMED_OUT, received=0, silent=("n1",)))
    harness.wait(50)
    assert isinstance(op.error, errors.QuorumTimeout)
    assert op.error.received == 1
    assert "n1 ok" in str(op.error)


# Each history lists what happens to the attempts of one put, in order.
SILENT, BREAKS, UNSENT, REFUSED, TIMED_OUT_MINTED, TIMED_OUT_BEFORE = range(6)
TRUTH_TABLE = [
    ([UNSENT, UNSENT, UNSENT], False),
    ([REFUSED], False),
    ([REFUSED, REFUSED, REFUSED], False),
    ([UNSENT, REFUSED, REFUSED, REFUSED], False),
    ([TIMED_OUT_BEFORE, REFUSED, REFUSED], False),
    ([SILENT], True),
    ([SILENT, REFUSED, REFUSED], True),
    ([REFUSED, SILENT], True),
    ([BREAKS, REFUSED, REFUSED], True),
    ([TIMED_OUT_MINTED, REFUSED, REFUSED], True),
    ([UNSENT, BREAKS, BREAKS, BREAKS], True),
]


@pytest.mark.parametrize(("history", "maybe"), TRUTH_TABLE)
def test_maybe_applied_is_true_unless_every_try_is_known_to_have_done_nothing(
    history: list[int], maybe: bool
) -> None:
    harness = EngineHarness()
    for address in (A1, A2, A3, A4):
        harness.engine.reachable(harness.now, address)
    op = harness.put()
    fate = iter(history)
    while not op.done:
        befalls = next(fate, history[-1])
        harness.refusing = [A1, A2, A3, A4] if befalls == UNSENT else []
        for address, message in harness.sent():
            if not isinstance(message, m.Put):
                continue
            if befalls == BREAKS:
                harness.engine.lost(harness.now, address)
            elif befalls == REFUSED:
                harness.answer(address, failed(message.req, m.UNAVAILABLE))
            elif befalls in (TIMED_OUT_MINTED, TIMED_OUT_BEFORE):
                minted = int(befalls == TIMED_OUT_MINTED)
                harness.answer(address, failed(message.req, m.TIMED_OUT, maybe=minted))
        if not op.done:
            harness.now = harness.engine.next_due_ms()
            harness.engine.tick(harness.now)
    assert op.error is not None
    assert op.error.maybe_applied is maybe
    assert not (maybe and isinstance(op.error, errors.QuorumUnavailable))


def test_a_read_is_never_maybe_applied() -> None:
    harness = EngineHarness()
    op = harness.get()
    harness.sent()
    harness.wait(900)
    assert op.error is not None
    assert not op.error.maybe_applied


# --- limits -----------------------------------------------------------------------------------


def test_operations_beyond_the_limit_are_refused_at_once() -> None:
    harness = EngineHarness(max_in_flight=2)
    for _ in range(2):
        harness.put()
    op = harness.put()
    assert harness.ended() == [op]
    assert isinstance(op.error, errors.Overloaded)
    assert op.error.retry_after > 0
    assert harness.engine.in_flight == 2


def test_bytes_beyond_the_limit_are_refused_at_once() -> None:
    harness = EngineHarness(max_queued_bytes=1_000)
    harness.put(value=b"x" * 900)
    op = harness.put(value=b"x" * 900)
    assert isinstance(op.error, errors.Overloaded)
    assert "912 bytes" in str(op.error)


def test_in_flight_capacity_is_released_on_completion_or_cancellation() -> None:
    harness = EngineHarness(max_in_flight=1)
    first = harness.put()
    harness.engine.cancel(harness.now, first)
    second = harness.put()
    assert second.error is None
    harness.wait(900)
    assert (harness.engine.in_flight, harness.engine.queued_bytes) == (0, 0)


def test_frames_are_split_at_256_kib() -> None:
    harness = EngineHarness()
    for _ in range(10):
        harness.put(value=b"x" * 100_000)
    frames = harness.engine.outgoing(harness.now)
    assert [len(batch) for _, batch in frames] == [2, 2, 2, 2, 2]


def test_nothing_is_kept_for_operations_that_have_ended() -> None:
    harness = EngineHarness()
    for _ in range(100):
        harness.put(timeout_ms=50)
        harness.get(timeout_ms=60)
    harness.sent()
    harness.wait(5_000)
    session = harness.engine
    assert len(harness.ended()) == 200
    assert session.operations.active == {}
    assert not session._timers._buckets
    assert all(len(node.waiting) <= 1 for node in session._nodes.values())  # a probe, at most


@pytest.mark.parametrize(
    ("options", "kind", "says"),
    [
        ({"w": 4}, errors.ConfigurationError, "3 replicas"),
        ({"pw": 9}, errors.ConfigurationError, "3 replicas"),
        ({"value": b"x" * ((4 << 20) + 1)}, errors.ValueTooLarge, "4,194,304"),
        ({"key": full_key(b"default", b"k" * 1025)}, errors.KeyTooLong, "1,024"),
    ],
)
def test_request_beyond_the_ring_limits_is_rejected_locally(
    options: dict[str, Any], kind: type, says: str
) -> None:
    harness = EngineHarness()
    op = harness.put(**options)
    assert harness.sent() == []
    assert type(op.error) is kind
    assert says in str(op.error)


def test_request_timeouts_and_put_deadlines_are_capped_at_the_node_limit() -> None:
    """Nodes remember put ids for twice the longest deadline, so a later retry would be a
    new write.
    """
    harness = EngineHarness()
    put, get = harness.put(timeout_ms=60_000), harness.get(timeout_ms=60_000)
    assert [message.timeout_ms for _, message in harness.sent()] == [9_950, 10_000]
    assert put.deadline_ms == harness.now + 10_000
    assert get.deadline_ms == harness.now + 60_000


# --- determinism ------------------------------------------------------------------------------


def run_a_history(seed: int) -> str:
    """Answer random requests at random, and return a transcript of all messages and outcomes."""
    rng = random.Random(seed)
    harness = EngineHarness(max_in_flight=40)
    lines = []
    for _ in range(400):
        key = full_key(b"default", b"k%d" % rng.randrange(30))
        (harness.put if rng.random() < 0.5 else harness.get)(
            key=key, timeout_ms=rng.randint(1, 400)
        )
        harness.refusing = rng.sample([A1, A2, A3, A4], rng.choice((0, 0, 1, 2)))
        for address, message in harness.sent():
            lines.append(f"{harness.now} {address} {message}")
            fate = rng.random()
            if fate < 0.1:
                harness.engine.lost(harness.now, address)
            elif fate < 0.2:
                harness.engine.reachable(harness.now, address)
            elif isinstance(message, m.Ring):
                harness.answer(address, ring_is(message.req, MEMBERS, version=rng.randint(1, 3)))
            elif fate < 0.4:
                code = rng.choice((m.UNAVAILABLE, m.TIMED_OUT, m.OVERLOADED, m.NOT_READY))
                harness.answer(address, failed(message.req, code, maybe=rng.randrange(2)))
            elif fate < 0.8 and isinstance(message, m.Put):
                harness.answer(address, harness.ok(message))
            elif fate < 0.8:
                harness.answer(address, m.GetOk(message.req, b"", [], []))
        harness.wait(rng.randrange(12))
        for op in harness.ended():
            assert op.ended_ms <= max(op.deadline_ms, op.started_ms)  # CL1
            lines.append(f"{harness.now} {op!r} {op.error!r} {op.maybe_applied}")
    harness.wait(1_000)
    assert harness.engine.in_flight == 0
    assert harness.engine.queued_bytes == 0
    return "\n".join(lines)


@pytest.mark.thorough
def test_random_histories_end_every_operation_once_and_in_time() -> None:
    for seed in range(30):
        run_a_history(seed)


@pytest.mark.invariant("CL4")
def test_the_same_history_gives_the_same_frames_under_any_hash_seed() -> None:
    """CL4: the simulator replays by seed, in another process."""
    program = (
        "import tests.client.test_client_engine as t, zlib; "
        "print(zlib.crc32(t.run_a_history(7).encode()))"
    )
    digests = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={"PYTHONHASHSEED": seed, "PYTHONPATH": ":".join(filter(None, sys.path))},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(digests) == 1


# --- CRDT updates (T4) ------------------------------------------------------------------------


def update(harness: EngineHarness, timeout_ms: int = 900) -> Op:
    params = PutParams(0, 0, m.SLOPPY | m.UPDATE, 0, b"+1")
    op = Op(m.Put, KEY, harness.now + timeout_ms, params)
    harness.engine.submit(harness.now, op)
    return op


def tries(harness: EngineHarness) -> list[tuple[str, Message]]:
    """Wait briefly for the next puts, and return them with their destinations."""
    attempts = []
    for _ in range(20):
        attempts += [
            (address, message) for address, message in harness.sent() if isinstance(message, m.Put)
        ]
        if attempts:
            break
        harness.wait(10)
    return attempts


@pytest.mark.invariant("T4")
def test_sent_crdt_update_is_retried_only_on_the_same_node() -> None:
    harness = EngineHarness()
    op = update(harness)
    attempts = tries(harness)
    harness.wait(300)
    attempts += tries(harness)
    harness.engine.lost(harness.now, A1)
    harness.answer_probe(A1)
    attempts += tries(harness)
    assert [(address, message.attempt) for address, message in attempts] == [
        (A1, 0),
        (A1, 1),
        (A1, 2),
    ]
    harness.wait(900)
    assert tries(harness) == []
    assert harness.ended() == [op]
    assert isinstance(op.error, errors.QuorumTimeout)
    assert op.error.maybe_applied
    assert "an increment would count twice" in str(op.error)


def test_idempotent_crdt_update_is_retried_on_another_node() -> None:
    harness = EngineHarness()
    op = update(harness)
    op.at_most_once = False  # as `changes` sets it for adds
    attempts = tries(harness)
    harness.engine.lost(harness.now, A1)
    attempts += tries(harness)
    assert [(address, message.attempt) for address, message in attempts] == [(A1, 0), (A2, 1)]
    assert attempts[0][1].put_id == attempts[1][1].put_id, (
        "under the same id, for owners that know it (CL2)"
    )
    assert may_apply_twice(op), "so what was taken out may be back"


def test_crdt_update_fails_over_only_while_certainly_not_applied() -> None:
    harness = EngineHarness()
    harness.refusing = [A1]
    update(harness)
    [(address, message)] = tries(harness)
    assert (address, message.attempt) == (A2, 0)
    harness.answer(A2, failed(message.req, m.UNAVAILABLE))
    [(address, message)] = tries(harness)
    assert (address, message.attempt) == (A3, 0), "a first attempt still: nobody has to wonder"
    harness.answer(A3, failed(message.req, m.TIMED_OUT, maybe=1))
    [(address, message)] = tries(harness)
    assert (address, message.attempt) == (A3, 2)


@pytest.mark.parametrize(("maybe", "twice"), [(0, False), (1, True)])
def test_update_counts_as_doubled_only_if_two_nodes_may_have_applied_it(
    maybe: int, twice: bool
) -> None:
    harness = EngineHarness()
    op = update(harness)
    op.at_most_once = False
    [(_, message)] = tries(harness)
    harness.answer(A1, failed(message.req, m.TIMED_OUT if maybe else m.UNAVAILABLE, maybe=maybe))
    [(address, message)] = tries(harness)
    assert address == A2
    harness.answer(A2, harness.ok(message))
    assert harness.ended() == [op]
    assert may_apply_twice(op) is twice


@pytest.mark.parametrize("fallbacks", [[], [["n1", "n2"]]])
def test_retried_update_counts_as_doubled_if_its_node_became_a_fallback(
    fallbacks: list[Any],
) -> None:
    harness = EngineHarness()
    op = update(harness)
    harness.wait(300)
    (_, message) = tries(harness)[-1]
    assert message.attempt == 1, "the second try, at the same node"
    harness.answer(A1, replace(harness.ok(message), stand_ins=fallbacks))
    assert harness.ended() == [op]
    assert may_apply_twice(op) is bool(fallbacks)


def test_interrupted_update_resumes_on_the_same_node_in_a_new_engine() -> None:
    harness = EngineHarness()
    op = update(harness)
    harness.sent()
    op.begin_again()
    other = EngineHarness()
    other.engine.submit(other.now, op)
    assert [(address, message.attempt) for address, message in other.sent()] == [(A1, 1)]


# --- direct reads ---------------------------------------------------------------------------------


def test_direct_read_asks_r_replicas_and_only_one_for_the_values():
    harness, op, asked = directly()
    assert [address for address, _ in asked] == [A1, A2]
    assert [message.flags for _, message in asked] == [
        m.SLOPPY | m.DIRECT, m.SLOPPY | m.DIRECT | m.BRIEF,
    ]  # fmt: skip
    harness.answer(A2, part(asked[1][1], "n2"))
    assert not op.done
    harness.answer(A1, part(asked[0][1], "n1"))
    assert harness.ended() == [op]
    assert (op.response.context, op.response.values) == (b"c", [[5, b"v"]])
    assert (sorted(op.response.acked), op.response.part) == (["n1", "n2"], 0)


@pytest.mark.parametrize(
    "other",
    [{"check": b"else"}, {"number": 2 << 10 | 2}, {"name": "n1"}],
    ids=["another copy", "another register", "one node at two addresses"],
)
def test_direct_read_falls_back_to_a_coordinator_when_replicas_differ(other):
    harness, op, asked = directly()
    harness.answer(A1, part(asked[0][1], "n1"))
    harness.answer(A2, part(asked[1][1], **{"name": "n2"} | other))
    ((address, message),) = harness.sent()
    assert (address, message.flags) == (A1, m.SLOPPY)
    harness.answer(A1, m.GetOk(message.req, b"both", [[6, b"w"]], ["n1", "n2"]))
    assert harness.ended() == [op]
    assert op.response.context == b"both"


def test_coordinated_response_from_one_replica_completes_a_direct_read():
    """The replica is not synced, or runs a release without direct reads."""
    harness, op, asked = directly()
    harness.answer(A2, m.GetOk(asked[1][1].req, b"c", [[5, b"v"]], ["n2", "n3"]))
    assert harness.ended() == [op]


def test_direct_read_falls_back_to_a_coordinator_without_a_quorum():
    harness, op, asked = directly()
    harness.answer(A1, part(asked[0][1], "n1"))
    harness.answer(A2, m.Failed(asked[1][1].req, m.UNAVAILABLE, "too few nodes"))
    harness.wait(300)
    ((_, message),) = harness.sent()
    assert (op.done, message.flags) == (False, m.SLOPPY)


def test_direct_reads_are_mostly_disabled_when_replicas_often_differ():
    harness = EngineHarness(direct=True)
    direct = 0
    for _ in range(400):
        harness.get()
        asked = harness.sent()
        direct += len(asked) == 2
        for number, (address, message) in enumerate(asked):
            if message.flags & m.DIRECT:
                harness.answer(address, part(message, "n", check=b"%d" % number))
        for address, message in harness.sent() if len(asked) == 2 else asked:
            harness.answer(address, m.GetOk(message.req, b"", [], ["n1", "n2"]))
    assert len(harness.ended()) == 400
    assert 64 < direct < 140
