"""The client protocol engine in virtual time, with scripted responses and no sockets.

Invariants CL1-CL4 are defined in `dynamo/client/protocol/engine.py`.
"""

from __future__ import annotations

import itertools
import random
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from dynamo.client import errors
from dynamo.client.calls.batch import BATCH_OPS, BATCH_OPS_MIN, GROWS_EVERY, stream
from dynamo.client.options import Options
from dynamo.client.protocol.budget import RETRIES
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Node, Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.client.protocol.routing import Ring
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_TAG
from dynamo.core.base.messages import Message
from dynamo.core.cluster.ring import full_key, partition_of
from dynamo.sim.checkers.merging import doubled
from tests.support.client_fakes import TAG, failed, ring_is

MEMBERS = [(f"n{i}", "10.0.0.1", 7000 + i) for i in range(1, 5)]  # n4 owns no partitions
A1, A2, A3, A4 = (f"{host}:{port}" for _, host, port in MEMBERS)
KEY = full_key(b"default", b"cart")


class Desk:
    """An engine at virtual time `now`, with its outgoing messages collected by address."""

    def __init__(
        self,
        *,
        seeds: tuple[str, ...] = (A1,),
        ring: bool = True,
        direct: bool = False,
        **options: Any,
    ) -> None:
        """With `direct`, reads go straight to the replicas. Otherwise a node coordinates each read,
        which the failover tests rely on.
        """
        self.session = Engine(seeds, random.Random(1), **options)
        if not direct:
            self.session._direct = SimpleNamespace(ask=lambda now_ms, op: False)
        self.now = 1_000
        self.refusing: list[str] = []  # addresses without a connection
        if ring:
            op = self.get()
            (_, asked) = self.sent()[0]
            self.session.handle(self.now, A1, [ring_is(asked.req, MEMBERS)], TAG)
            (_, message) = self.sent()[0]
            self.answer(A1, m.GetOk(message.req, b"", [], ["n1"]))
            assert self.ended() == [op]

    def put(self, timeout_ms: int = 900, **more: Any) -> Op:
        params = PutParams(
            more.pop("w", 0), more.pop("pw", 0), m.SLOPPY, 0, more.pop("value", b"v")
        )
        op = Op(m.Put, more.pop("key", KEY), self.now + timeout_ms, params, **more)
        self.session.submit(self.now, op)
        return op

    def get(self, timeout_ms: int = 900, **more: Any) -> Op:
        params = GetParams(more.pop("r", 0), more.pop("pr", 0), m.SLOPPY)
        op = Op(m.Get, more.pop("key", KEY), self.now + timeout_ms, params, **more)
        self.session.submit(self.now, op)
        return op

    def sent(self) -> list[tuple[str, Message]]:
        """Return the messages that the engine sends now."""
        out: list[tuple[str, Message]] = []
        while frames := self.session.outgoing(self.now):
            for address, messages in frames:
                if address in self.refusing:
                    self.session.unsent(self.now, address, messages)
                else:
                    out += [(address, message) for message in messages]
        return out

    def answer(self, address: str, *messages: Message) -> None:
        self.session.handle(self.now, address, messages)

    def ended(self) -> list[Op]:
        return self.session.take_completed()

    def wait(self, ms: int) -> None:
        """Advance time by `ms`, running each timer when it is due."""
        end = self.now + ms
        while (due := self.session.next_due_ms()) <= end:
            assert due > self.now, "a session never asks to be called at once, again and again"
            self.now = due
            self.session.tick(self.now)
        self.now = end

    def ok(self, message: Message) -> Message:
        return m.PutOk(message.req, b"ctx", [], ["n1", "n2"], [], b"")


# --- routing ----------------------------------------------------------------------------------


def test_requests_go_to_the_primary_replica_of_their_partition() -> None:
    desk = Desk(ring=False)
    owners = [[2, 1, 0], [0, 1, 2], [1, 2, 0], [3, 0, 1]] * 2
    desk.get()
    ring = ring_is(desk.sent()[0][1].req, MEMBERS, owners=owners)
    desk.session.handle(desk.now, A1, [ring], TAG)
    desk.sent()
    for i in range(20):
        key = full_key(b"default", b"key%d" % i)
        desk.put(key=key)
        (address, _), *others = desk.sent()
        assert others == []
        assert address == (A1, A2, A3, A4)[owners[partition_of(key, 8)][0]]


def test_operations_wait_for_the_ring_and_then_go_out_together() -> None:
    desk = Desk(ring=False)
    desk.put()
    desk.get()
    (address, asked), *others = desk.sent()
    assert (address, type(asked), others) == (A1, m.Ring, [])
    desk.session.handle(desk.now, A1, [ring_is(asked.req, MEMBERS)], TAG)
    frames = desk.session.outgoing(desk.now)
    assert [(a, [type(x) for x in batch]) for a, batch in frames] == [(A1, [m.Put, m.Get])]


def test_next_seed_is_tried_after_a_timeout_or_refused_connection() -> None:
    desk = Desk(seeds=(A1, A2, A3), ring=False)
    desk.refusing = [A2]
    desk.get()
    assert [a for a, _ in desk.sent()] == [A1]
    desk.wait(100)
    assert desk.sent() == []  # A2 refused
    desk.wait(1)
    assert [a for a, _ in desk.sent()] == [A3]


def test_the_tag_of_the_first_ring_is_pinned() -> None:
    desk = Desk(ring=False)
    desk.get()
    req = desk.sent()[0][1].req
    assert desk.session.tag == NO_TAG
    frame = frames.encode_frame(TAG, "n1", 1, 5, [ring_is(req, MEMBERS)])
    desk.session.receive(desk.now, A1, frame)
    assert desk.session.tag == TAG
    req = desk.sent()[0][1].req
    foreign = frames.encode_frame(b"another!", "n1", 1, 5, [m.GetOk(req, b"", [], [])])
    desk.session.receive(desk.now, A1, foreign)
    assert desk.ended() == []
    assert desk.session.stats["malformed"] == 1


def test_malformed_frames_and_rings_are_counted_and_dropped() -> None:
    desk = Desk(ring=False)
    desk.get()
    req = desk.sent()[0][1].req
    good = ring_is(req, MEMBERS)
    desk.session.receive(desk.now, A1, b"\x00" * 50)
    desk.answer(A1, replace(good, owners=b"\x03\x00"))  # truncated
    assert desk.session.stats["malformed"] == 2
    assert desk.session.ring is None
    desk.wait(100)  # and the seed is asked again
    assert isinstance(desk.sent()[0][1], m.Ring)


def test_pinned_client_never_contacts_another_node() -> None:
    desk = Desk(ring=False, via=A3, seeds=(A1, A2))
    op = desk.put()
    (address, asked) = desk.sent()[0]
    assert address == A3
    desk.session.handle(desk.now, A3, [ring_is(asked.req, MEMBERS)], TAG)
    asked_nodes = [a for a, _ in desk.sent()]
    for _ in range(12):
        desk.wait(75)
        asked_nodes += [a for a, _ in desk.sent()]
    assert set(asked_nodes) == {A3}
    assert desk.ended() == [op]


def test_via_unknown_node_raises_an_error_listing_the_members() -> None:
    desk = Desk()
    op = desk.get(pin="n9")
    assert desk.ended() == [op]
    assert isinstance(op.error, errors.ConfigurationError)
    assert "n1, n2, n3, n4" in str(op.error)


def test_an_old_ring_is_refreshed_with_the_next_request() -> None:
    """In the request's frame, as a blocking client reads only up to its response; and via a second
    node.
    """
    desk = Desk()
    desk.now += 1_000
    desk.get()
    (first, mine), (second, others) = desk.session.outgoing(desk.now)
    assert [type(message) for message in mine] == [m.Get, m.Ring]
    assert [type(message) for message in others] == [m.Ring]
    assert first != second


def test_newer_ring_routes_requests_to_the_new_replicas() -> None:
    desk = Desk()
    desk.now += 10_001
    desk.get()
    req = next(message.req for _, message in desk.sent() if isinstance(message, m.Ring))
    address = next(iter(a for a in (A1, A2, A3, A4) if req in desk.session._nodes[a].waiting))
    desk.answer(address, ring_is(req, MEMBERS, version=2, owners=[[3, 0, 1]] * 8))
    desk.put()
    assert desk.sent()[0][0] == A4


def test_ring_with_new_addresses_is_accepted_but_an_older_version_is_not() -> None:
    """First a ring that restarted on other ports, then a stale node."""
    desk = Desk()
    moved = [(name, host, port + 100) for name, host, port in MEMBERS]
    for version, members, first in ((1, moved, "10.0.0.1:7101"), (0, MEMBERS, "10.0.0.1:7101")):
        desk.now += 10_001
        desk.get()
        question = next(item for item in desk.sent() if isinstance(item[1], m.Ring))
        desk.answer(question[0], ring_is(question[1].req, members, version=version))
        desk.put()
        assert desk.sent()[0][0] == first


# --- retries ----------------------------------------------------------------------------------


def test_unanswered_put_is_retried_on_other_replicas_with_the_same_id() -> None:
    """CL2. The 900 ms are divided among three attempts."""
    desk = Desk()
    desk.put()
    seen = [(desk.now - 1_000, *pair) for pair in desk.sent()]
    for _ in range(2):
        desk.wait(300)
        seen += [(desk.now - 1_000, *pair) for pair in desk.sent() if isinstance(pair[1], m.Put)]
    assert [(at, address, put.attempt) for at, address, put in seen] == [
        (0, A1, 0),
        (300, A2, 1),
        (600, A3, 2),
    ]
    assert len({put.put_id for _, _, put in seen}) == 1
    assert len({put.req for _, _, put in seen}) == 3


def refuse_all(desk: Desk) -> int:
    """Reject every request as overloaded, and return the number of puts sent."""
    asked = 0
    for _ in range(20):
        for address, message in desk.sent():
            asked += isinstance(message, m.Put)
            desk.answer(address, failed(message.req, m.OVERLOADED, retry_after_ms=50))
        desk.wait(60)
    return asked


def test_retry_budget_limits_load_on_an_overloaded_ring() -> None:
    """Without a budget, three attempts per request would triple the load on an overloaded node."""
    desk = Desk()
    for _ in range(5_000):
        desk.put(timeout_ms=900)
    asked = refuse_all(desk)
    assert 5_000 < asked <= 5_000 * 1.1 + RETRIES[1]
    ended = desk.ended()
    assert len(ended) == 5_000
    assert all(type(op.error) is errors.Overloaded and not op.maybe_applied for op in ended)
    assert desk.session.stats["retries_spared"]


def test_full_retry_budget_lets_every_request_of_a_burst_retry() -> None:
    desk = Desk()
    for _ in range(int(RETRIES[1] / 2)):
        desk.put(timeout_ms=900)
    assert refuse_all(desk) == 3 * int(RETRIES[1] / 2)


def test_overloaded_batch_request_is_retried_until_accepted() -> None:
    """`put_many` bounds its requests in flight, and its caller wants all of them to complete."""
    desk = Desk()
    desk.session._retries.owed = 512.0
    op = desk.put(timeout_ms=900)
    op.slot = ("key", None)
    for _ in range(5):
        (address, message) = next(pair for pair in desk.sent() if isinstance(pair[1], m.Put))
        assert address == A1
        desk.answer(address, failed(message.req, m.OVERLOADED, retry_after_ms=50))
        desk.wait(150)
    (address, message) = next(pair for pair in desk.sent() if isinstance(pair[1], m.Put))
    desk.answer(address, desk.ok(message))
    assert desk.ended() == [op]
    assert op.error is None


def test_batch_window_shrinks_on_overload_and_then_grows() -> None:
    def flow() -> Any:
        yield Op(m.Get, KEY, 10_000, GetParams(0, 0, m.SLOPPY))

    under_way: list[Op] = []
    lengths = []
    refusal = (Node(A1), failed(1, m.OVERLOADED))
    run = stream(((i, flow()) for i in range(100_000)), lambda *_: None, Options())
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
    desk = Desk()
    for _ in range(2_000):
        desk.put(timeout_ms=900)
    desk.sent()
    desk.wait(300)
    assert len([1 for _, message in desk.sent() if isinstance(message, m.Put)]) == 2_000
    desk = Desk()
    for _ in range(2_000):
        desk.put(timeout_ms=900)
    first = desk.sent()
    desk.wait(10)
    desk.answer(first[0][0], desk.ok(first[0][1]))
    desk.wait(290)
    again = len([1 for _, message in desk.sent() if isinstance(message, m.Put)])
    assert again == pytest.approx(RETRIES[1], abs=1)


def test_two_puts_have_different_ids() -> None:
    desk = Desk()
    desk.put()
    desk.put()
    assert len({put.put_id for _, put in desk.sent()}) == 2


def test_an_operation_ends_exactly_at_its_deadline() -> None:
    """CL1."""
    desk = Desk()
    op = desk.put(timeout_ms=777)
    while not op.done:
        desk.sent()
        due = desk.session.next_due_ms()
        desk.now = due
        desk.session.tick(due)
    assert op.ended_ms == op.started_ms + 777
    assert isinstance(op.error, errors.QuorumTimeout)
    assert op.error.elapsed == 0.777
    assert desk.session.in_flight == 0


def test_late_response_never_reaches_the_next_caller() -> None:
    """CL3, and riak-python-client #425: a read of X returned the value of Y."""
    desk = Desk()
    first = desk.get(timeout_ms=20)
    req = desk.sent()[0][1].req
    desk.wait(20)
    assert desk.ended() == [first]
    second = desk.get()
    desk.sent()
    desk.answer(A1, m.GetOk(req, b"", [[1, b"old"]], ["n1"]))
    assert desk.ended() == []
    assert not second.done
    assert desk.session.stats["late"] == 1


def test_response_from_the_wrong_node_is_ignored() -> None:
    """CL3."""
    desk = Desk()
    desk.get()
    (_, message) = desk.sent()[0]
    desk.answer(A2, m.GetOk(message.req, b"", [], ["n2"]))
    assert desk.ended() == []


def test_response_of_the_wrong_type_causes_a_retry_elsewhere() -> None:
    desk = Desk()
    op = desk.get()
    (_, message) = desk.sent()[0]
    desk.answer(A1, m.PutOk(message.req, b"", [], [], [], b""))
    desk.wait(50)
    assert desk.sent()[0][0] == A2
    assert not op.done


def test_late_response_to_an_earlier_attempt_completes_the_operation() -> None:
    desk = Desk()
    op = desk.put()
    (_, first) = desk.sent()[0]
    desk.wait(300)
    (_, second) = next(pair for pair in desk.sent() if isinstance(pair[1], m.Put))
    desk.answer(A1, desk.ok(first))
    assert desk.ended() == [op]
    assert op.coordinator == "n1"
    desk.answer(A2, desk.ok(second))
    assert desk.session.stats["late"] == 1


def test_slow_read_is_hedged_once_to_the_next_replica() -> None:
    desk = Desk()
    op = desk.get()
    desk.sent()
    desk.wait(30)
    ((address, message),) = desk.sent()
    assert address == A2
    assert desk.session.stats["hedges"] == 1
    desk.answer(A2, m.GetOk(message.req, b"", [], ["n2"]))
    assert desk.ended() == [op]
    assert not desk.session._nodes[A1].avoided  # one slow response is tolerated


def test_a_slow_read_pinned_to_a_node_that_has_left_is_not_hedged() -> None:
    desk = Desk()
    desk.now += 1_000
    op = desk.get(pin="n1")
    sent = desk.sent()
    get = next(message for _, message in sent if isinstance(message, m.Get))
    address, question = next(pair for pair in sent if isinstance(pair[1], m.Ring))
    left = [member for member in MEMBERS if member[0] != "n1"]
    desk.answer(address, ring_is(question.req, left, version=2, owners=[[0, 1, 2]] * 8))
    desk.wait(100)
    assert not [message for _, message in desk.sent() if isinstance(message, m.Get)]
    desk.answer(A1, m.GetOk(get.req, b"", [], ["n1"]))
    assert desk.ended() == [op]
    assert op.error is None


def test_hedged_reads_are_limited_by_a_budget() -> None:
    desk = Desk()
    for _ in range(200):
        desk.get()
    desk.sent()
    desk.wait(250)
    desk.sent()
    assert 0 < desk.session.stats["hedges"] <= 32 + 200 // 16


def test_a_silent_node_is_avoided_until_it_answers_a_probe() -> None:
    desk = Desk()
    desk.put()
    desk.sent()
    desk.wait(300)
    desk.sent()
    desk.put()
    assert desk.sent()[0][0] == A2
    desk.wait(100)
    desk.put()
    sent = desk.sent()
    probe = next(message for address, message in sent if address == A1)
    assert isinstance(probe, m.Ring)
    desk.answer(A1, ring_is(probe.req, MEMBERS))
    desk.put()
    assert desk.sent()[0][0] == A1


def test_with_every_node_avoided_requests_still_go_out() -> None:
    desk = Desk()
    for address in (A1, A2, A3, A4):
        desk.session.lost(desk.now, address)
    desk.put()
    assert len([pair for pair in desk.sent() if isinstance(pair[1], m.Put)]) == 1


def test_a_broken_connection_moves_its_requests_at_once() -> None:
    desk = Desk()
    op = desk.put()
    desk.sent()
    desk.session.lost(desk.now, A1)
    puts = [pair for pair in desk.sent() if isinstance(pair[1], m.Put)]
    assert [(address, put.attempt) for address, put in puts] == [(A2, 1)]
    desk.answer(A2, desk.ok(puts[0][1]))
    assert op.done
    assert op.error is None


def test_unsent_request_does_not_count_as_an_attempt() -> None:
    desk = Desk()
    desk.session.reachable(desk.now, A1)
    desk.refusing = [A1]
    desk.put()
    ((address, put),) = desk.sent()
    assert (address, put.attempt) == (A2, 0)


def test_request_waits_for_the_first_connection_to_its_node() -> None:
    desk = Desk()
    desk.refusing = [A1]
    desk.put()
    assert desk.sent() == []
    desk.refusing = []
    desk.session.reachable(desk.now, A1)
    assert [address for address, _ in desk.sent()] == [A1]


def test_connection_failed_lists_every_seed_and_its_cause() -> None:
    desk = Desk(seeds=(A1, A2), ring=False)
    desk.refusing = [A1, A2]
    op = desk.put()
    while not op.done:
        desk.sent()
        desk.wait(10)
    assert isinstance(op.error, errors.ConnectionFailed)
    assert set(op.error.seeds) == {A1, A2}
    assert "no connection" in op.error.seeds[A1]
    assert A2 in str(op.error)
    assert op.error.maybe_applied is False


def test_protocol_version_mismatch_is_named_in_the_error() -> None:
    desk = Desk(ring=False)
    op = desk.get(timeout_ms=90)
    desk.sent()
    desk.session.receive(desk.now, A1, b"dy\x09\x00" + bytes(8))
    desk.wait(90)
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
    desk = Desk()
    op = desk.put()
    (_, put) = desk.sent()[0]
    desk.answer(A1, failed(put.req, code, "the reason"))
    assert desk.ended() == [op]
    assert type(op.error) is kind
    assert "the reason" in str(op.error)
    assert op.error is not None
    assert not op.error.maybe_applied


@pytest.mark.parametrize(("code", "kind"), DONE_NOTHING)
def test_temporary_error_is_retried_on_other_replicas_and_then_raised(
    code: int, kind: type
) -> None:
    desk = Desk()
    op = desk.put()
    asked = []
    for _ in range(3):
        ((address, put),) = desk.sent()
        asked.append(address)
        desk.answer(address, failed(put.req, code, retry_after_ms=5))
        desk.wait(200)
    assert asked == [A1, A2, A3]
    assert desk.ended() == [op]
    assert type(op.error) is kind
    assert op.error is not None
    assert not op.error.maybe_applied


def test_retry_backoff_grows_and_is_jittered() -> None:
    pauses = []
    for seed in range(8):
        desk = Desk()
        desk.session._rng = random.Random(seed)
        desk.put()
        for _ in range(2):
            ((address, put),) = desk.sent()
            desk.answer(address, failed(put.req, m.UNAVAILABLE))
            before = desk.now
            desk.now = desk.session.next_due_ms()
            desk.session.tick(desk.now)
            pauses.append(desk.now - before)
    assert all(5 <= pause <= 10 for pause in pauses[::2])
    assert all(10 <= pause <= 20 for pause in pauses[1::2])
    assert len(set(pauses)) > 4


def test_not_ready_responses_do_not_count_against_the_retry_limit() -> None:
    desk = Desk()
    op = desk.put()
    refused = 0
    while not op.done:
        for address, message in desk.sent():
            if isinstance(message, m.Put) and refused < 5:
                refused += 1
                desk.answer(address, failed(message.req, m.NOT_READY))
            elif isinstance(message, m.Put):
                desk.answer(address, desk.ok(message))
        desk.wait(20)
    assert op.error is None


# --- membership changes -----------------------------------------------------------------------

A5 = "10.0.0.1:7005"
FIVE = [*MEMBERS, ("n5", "10.0.0.1", 7005)]


def ask_again(desk: Desk) -> tuple[str, Message]:
    """Let the ring become stale, start a read, and return the accompanying ring request."""
    desk.now += 1_000
    desk.get()
    return next(item for item in desk.sent() if isinstance(item[1], m.Ring))


def as_known(question: Message, members: list[tuple[str, str, int]] = MEMBERS) -> Message:
    """Return a RING_IS for the version that the client knows, which omits the owners."""
    return replace(
        ring_is(question.req, members, version=question.known_version),
        owners=b"",
    )


def test_ring_is_refreshed_once_a_second_while_there_are_requests() -> None:
    desk = Desk()
    asked = []
    for _ in range(50):
        desk.wait(100)
        desk.get(timeout_ms=50)
        for address, message in desk.sent():
            if isinstance(message, m.Ring):
                asked.append((desk.now, address))
                desk.answer(address, as_known(message))
            else:
                desk.answer(address, m.GetOk(message.req, b"", [], ["n1"]))
    times = dict.fromkeys(now for now, _ in asked)
    assert {after - before for before, after in itertools.pairwise(times)} == {1_000}
    assert len(asked) < 2 * len(times), "one in turn, and whoever gets a request if that is another"
    assert {address for _, address in asked} == {A1, A2, A3, A4}, "in turn"
    desk.wait(60_000)
    assert desk.sent() == [], "and not while there are none"


def test_ring_response_without_owners_keeps_the_known_ownership() -> None:
    desk = Desk()
    address, question = ask_again(desk)
    assert question.known_version == 1, "the version that is known"
    before = desk.session.ring
    desk.answer(address, as_known(question))
    assert desk.session.ring is before
    # Only an address can have changed, as when a node restarts elsewhere.
    address, question = ask_again(desk)
    moved = [("n1", "10.0.0.1", 7101), *MEMBERS[1:]]
    desk.answer(address, as_known(question, moved[::-1]))
    desk.put()
    assert desk.sent()[0][0] == "10.0.0.1:7101"
    # A response that omits an owner from the members is malformed.
    address, question = ask_again(desk)
    desk.answer(address, as_known(question, moved[1:]))
    assert desk.session.stats["malformed"] == 1
    desk.put()
    assert desk.sent()[0][0] == "10.0.0.1:7101"


def test_not_a_member_response_refreshes_the_ring_without_using_a_retry() -> None:
    desk = Desk()
    op = desk.put(tries=1)
    ((address, put),) = desk.sent()
    desk.now += 500
    desk.answer(address, failed(put.req, m.NOT_A_MEMBER))
    ((other, question),) = desk.sent()
    assert (type(question), other != address) == (m.Ring, True), "asked at once, and of another"
    desk.wait(10)
    ((other, put),) = desk.sent()
    assert (type(put), other) == (m.Put, A2)
    desk.answer(other, desk.ok(put))
    assert (desk.ended(), op.error) == ([op], None)


def test_non_member_stays_avoided_although_it_answers_ring_requests() -> None:
    desk = Desk()
    desk.put()
    ((address, put),) = desk.sent()
    desk.answer(address, failed(put.req, m.NOT_A_MEMBER))
    assert address == A1
    seen = []
    for _ in range(9):
        desk.wait(100)
        desk.put(timeout_ms=50)
        for address, message in desk.sent():
            if isinstance(message, m.Ring):
                desk.answer(address, as_known(message))
            else:
                seen.append(address)
                desk.answer(address, desk.ok(message))
    assert A1 not in seen
    desk.wait(1_000)
    desk.put()
    for address, message in desk.sent():
        if isinstance(message, m.Ring):
            desk.answer(address, as_known(message))
    desk.put()
    assert A1 in [address for address, _ in desk.sent()], "it may have joined since"


def test_not_a_member_is_reported_only_if_there_is_no_other_error() -> None:
    for code, kind in ((m.TIMED_OUT, "QuorumTimeout"), (m.NOT_A_MEMBER, "QuorumUnavailable")):
        desk = Desk()
        op = desk.put()
        first = True
        while not op.done:
            for address, message in desk.sent():
                if isinstance(message, m.Put):
                    desk.answer(address, failed(message.req, code if first else m.NOT_A_MEMBER))
                    first = False
            desk.wait(20)
        assert type(op.error).__name__ == kind
        assert not op.error.maybe_applied


def test_departed_node_is_dropped_after_answering_pending_requests() -> None:
    desk = Desk()
    first = desk.get()
    ((address, get),) = desk.sent()
    assert address == A1
    address, question = ask_again(desk)
    left = [(name, host, port) for name, host, port in FIVE if name != "n1"]
    desk.answer(address, ring_is(question.req, left, version=2, owners=[[0, 1, 3]] * 8))
    assert not desk.session.let_go(A1), "an answer is waited for"
    desk.answer(A1, m.GetOk(get.req, b"", [], ["n1"]))
    assert first in desk.ended()
    desk.wait(900)  # the read that accompanied the ring request times out
    assert desk.session.let_go(A1)
    assert desk.session.addresses() == [A2, A3, A4, A5]
    desk.answer(A1, m.GetOk(99, b"", [], ["n1"]))  # too late, and harmless
    for call in (desk.session.lost, desk.session.reachable):
        call(desk.now, A1)


def test_requests_queued_for_a_departed_node_are_rerouted() -> None:
    desk = Desk()
    address, question = ask_again(desk)
    desk.refusing = [A1, A2, A3, A4]
    op = desk.put(timeout_ms=5_000)
    desk.sent()
    assert op.resting_at is not None
    desk.answer(address, ring_is(question.req, FIVE[4:], version=2, owners=[[0]] * 8, n=1))
    assert [(a, type(message)) for a, message in desk.sent()][-1] == (A5, m.Put)
    desk.wait(900)  # the read that accompanied the ring request times out
    assert desk.session.let_go(A1)


def test_former_members_do_not_accumulate() -> None:
    desk = Desk()
    for number in range(100):
        address, question = ask_again(desk)
        names = [("n1", "10.0.0.1", 7001), (f"x{number}", "10.0.0.2", 8000 + number)]
        answer = ring_is(question.req, names, version=2 + number, owners=[[0, 1]] * 8)
        desk.answer(address, answer)
        desk.wait(900)
    assert len(desk.session._nodes) <= 4


def test_the_seeds_are_asked_again_when_every_node_that_was_known_is_gone() -> None:
    """The whole ring was replaced while the client was idle, and its seed is a stable host name."""
    desk = Desk(ring=False, seeds=("seed.example:7001",))
    desk.get(timeout_ms=50)
    ((seed, question),) = desk.sent()
    desk.session.handle(desk.now, seed, [ring_is(question.req, MEMBERS)], TAG)
    desk.sent()
    desk.wait(60_000)
    desk.refusing = [A1, A2, A3, A4]
    op = desk.get(timeout_ms=5_000)
    asked: list[tuple[str, Message]] = []
    while not asked:
        asked = [item for item in desk.sent() if item[0] == seed]
        desk.wait(10)
    assert isinstance(asked[0][1], m.Ring)
    answer = ring_is(asked[0][1].req, FIVE[4:], version=9, owners=[[0]] * 8, n=1)
    desk.answer(seed, answer)
    ((address, get),) = desk.sent()
    assert (address, type(get)) == (A5, m.Get)
    desk.answer(A5, m.GetOk(get.req, b"", [], ["n5"]))
    assert op.error is None
    assert desk.ended()[-1] is op


def test_reconnected_seed_is_asked_when_no_member_is_reachable() -> None:
    desk = Desk(ring=False, seeds=("seed.example:7001",))
    desk.get(timeout_ms=50)
    ((seed, question),) = desk.sent()
    desk.session.handle(desk.now, seed, [ring_is(question.req, MEMBERS)], TAG)
    desk.wait(60_000)
    desk.sent()
    desk.refusing = [A1, A2, A3, A4, seed]
    desk.get(timeout_ms=5_000)
    desk.sent()
    desk.wait(400)
    desk.sent()
    desk.refusing.remove(seed)
    desk.session.reachable(desk.now, seed)
    assert [(a, type(message)) for a, message in desk.sent() if a == seed] == [(seed, m.Ring)]


def test_replica_without_an_address_counts_but_is_never_contacted() -> None:
    desk = Desk(ring=False)
    desk.get(timeout_ms=50)
    ((_, question),) = desk.sent()
    members = [("n1", "", 0), *MEMBERS[1:3]]
    desk.session.handle(desk.now, A1, [ring_is(question.req, members)], TAG)
    ring = desk.session.ring
    assert ring is not None
    assert [len(partition) for partition in ring.owners] == [3] * 8
    assert desk.session.addresses() == [A2, A3]
    op = desk.put(timeout_ms=3_000)
    asked = set()
    while not op.done:
        asked |= {address for address, _ in desk.sent()}
        desk.wait(50)
    assert asked <= {A1, A2, A3}, "A1 is the seed"
    nobody = ring_is(1, [("n1", "", 0)] * 1, n=1)
    with pytest.raises(m.Malformed, match="no node has an address"):
        Ring(nobody, {})


def test_timeout_error_lists_which_replicas_responded() -> None:
    desk = Desk()
    op = desk.put(tries=1)
    (_, put) = desk.sent()[0]
    assert put.timeout_ms == 850  # 50 ms are reserved for the coordinator's report
    desk.wait(850)
    account = failed(
        put.req, m.TIMED_OUT, required=2, received=1, acked=("n1",), silent=("n2", "n3"), maybe=1
    )
    desk.answer(A1, account)
    error = op.error
    assert isinstance(error, errors.QuorumTimeout)
    assert isinstance(error, TimeoutError)
    assert (error.required, error.received, error.asked) == (2, 1, 3)
    assert (error.coordinator, error.key, error.op) == ("n1", "cart", "put")
    assert "got 1 of 2 responses in 850 ms (n1 ok; n2 no response; n3 no response)" in str(error)
    assert error.maybe_applied
    assert error.timeout


def test_timeout_with_the_most_responses_is_reported() -> None:
    desk = Desk()
    op = desk.put()
    (_, first) = desk.sent()[0]
    desk.wait(300)
    (_, second) = next(pair for pair in desk.sent() if isinstance(pair[1], m.Put))
    desk.wait(550)
    desk.answer(A1, failed(first.req, m.TIMED_OUT, received=1, acked=("n1",), maybe=1))
    desk.answer(A2, failed(second.req, m.TIMED_OUT, received=0, silent=("n1",)))
    desk.wait(50)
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
    desk = Desk()
    for address in (A1, A2, A3, A4):
        desk.session.reachable(desk.now, address)
    op = desk.put()
    fate = iter(history)
    while not op.done:
        befalls = next(fate, history[-1])
        desk.refusing = [A1, A2, A3, A4] if befalls == UNSENT else []
        for address, message in desk.sent():
            if not isinstance(message, m.Put):
                continue
            if befalls == BREAKS:
                desk.session.lost(desk.now, address)
            elif befalls == REFUSED:
                desk.answer(address, failed(message.req, m.UNAVAILABLE))
            elif befalls in (TIMED_OUT_MINTED, TIMED_OUT_BEFORE):
                minted = int(befalls == TIMED_OUT_MINTED)
                desk.answer(address, failed(message.req, m.TIMED_OUT, maybe=minted))
        if not op.done:
            desk.now = desk.session.next_due_ms()
            desk.session.tick(desk.now)
    assert op.error is not None
    assert op.error.maybe_applied is maybe
    assert not (maybe and isinstance(op.error, errors.QuorumUnavailable))


def test_a_read_is_never_maybe_applied() -> None:
    desk = Desk()
    op = desk.get()
    desk.sent()
    desk.wait(900)
    assert op.error is not None
    assert not op.error.maybe_applied


# --- limits -----------------------------------------------------------------------------------


def test_operations_beyond_the_limit_are_refused_at_once() -> None:
    desk = Desk(max_in_flight=2)
    for _ in range(2):
        desk.put()
    op = desk.put()
    assert desk.ended() == [op]
    assert isinstance(op.error, errors.Overloaded)
    assert op.error.retry_after > 0
    assert desk.session.in_flight == 2


def test_bytes_beyond_the_limit_are_refused_at_once() -> None:
    desk = Desk(max_queued_bytes=1_000)
    desk.put(value=b"x" * 900)
    op = desk.put(value=b"x" * 900)
    assert isinstance(op.error, errors.Overloaded)
    assert "912 bytes" in str(op.error)


def test_in_flight_capacity_is_released_on_completion_or_cancellation() -> None:
    desk = Desk(max_in_flight=1)
    first = desk.put()
    desk.session.cancel(desk.now, first)
    second = desk.put()
    assert second.error is None
    desk.wait(900)
    assert (desk.session.in_flight, desk.session.queued_bytes) == (0, 0)


def test_frames_are_split_at_256_kib() -> None:
    desk = Desk()
    for _ in range(10):
        desk.put(value=b"x" * 100_000)
    frames = desk.session.outgoing(desk.now)
    assert [len(batch) for _, batch in frames] == [2, 2, 2, 2, 2]


def test_nothing_is_kept_for_operations_that_have_ended() -> None:
    desk = Desk()
    for _ in range(100):
        desk.put(timeout_ms=50)
        desk.get(timeout_ms=60)
    desk.sent()
    desk.wait(5_000)
    session = desk.session
    assert len(desk.ended()) == 200
    assert session._ops == {}
    assert not session._wheel._buckets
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
    desk = Desk()
    op = desk.put(**options)
    assert desk.sent() == []
    assert type(op.error) is kind
    assert says in str(op.error)


def test_request_timeouts_and_put_deadlines_are_capped_at_the_node_limit() -> None:
    """Nodes remember put ids for twice the longest deadline, so a later retry would be a
    new write.
    """
    desk = Desk()
    put, get = desk.put(timeout_ms=60_000), desk.get(timeout_ms=60_000)
    assert [message.timeout_ms for _, message in desk.sent()] == [9_950, 10_000]
    assert put.deadline_ms == desk.now + 10_000
    assert get.deadline_ms == desk.now + 60_000


# --- determinism ------------------------------------------------------------------------------


def run_a_history(seed: int) -> str:
    """Answer random requests at random, and return a transcript of all messages and outcomes."""
    rng = random.Random(seed)
    desk = Desk(max_in_flight=40)
    lines = []
    for _ in range(400):
        key = full_key(b"default", b"k%d" % rng.randrange(30))
        (desk.put if rng.random() < 0.5 else desk.get)(key=key, timeout_ms=rng.randint(1, 400))
        desk.refusing = rng.sample([A1, A2, A3, A4], rng.choice((0, 0, 1, 2)))
        for address, message in desk.sent():
            lines.append(f"{desk.now} {address} {message}")
            fate = rng.random()
            if fate < 0.1:
                desk.session.lost(desk.now, address)
            elif fate < 0.2:
                desk.session.reachable(desk.now, address)
            elif isinstance(message, m.Ring):
                desk.answer(address, ring_is(message.req, MEMBERS, version=rng.randint(1, 3)))
            elif fate < 0.4:
                code = rng.choice((m.UNAVAILABLE, m.TIMED_OUT, m.OVERLOADED, m.NOT_READY))
                desk.answer(address, failed(message.req, code, maybe=rng.randrange(2)))
            elif fate < 0.8 and isinstance(message, m.Put):
                desk.answer(address, desk.ok(message))
            elif fate < 0.8:
                desk.answer(address, m.GetOk(message.req, b"", [], []))
        desk.wait(rng.randrange(12))
        for op in desk.ended():
            assert op.ended_ms <= max(op.deadline_ms, op.started_ms)  # CL1
            lines.append(f"{desk.now} {op!r} {op.error!r} {op.maybe_applied}")
    desk.wait(1_000)
    assert desk.session.in_flight == 0
    assert desk.session.queued_bytes == 0
    return "\n".join(lines)


def test_random_histories_end_every_operation_once_and_in_time() -> None:
    for seed in range(30):
        run_a_history(seed)


def test_the_same_history_gives_the_same_frames_under_any_hash_seed() -> None:
    """CL4: the simulator replays by seed, in another process."""
    program = (
        "import tests.client.test_client_session as t, zlib; "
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


def update(desk: Desk, timeout_ms: int = 900) -> Op:
    params = PutParams(0, 0, m.SLOPPY | m.UPDATE, 0, b"+1")
    op = Op(m.Put, KEY, desk.now + timeout_ms, params)
    desk.session.submit(desk.now, op)
    return op


def tries(desk: Desk) -> list[tuple[str, Message]]:
    """Wait briefly for the next puts, and return them with their destinations."""
    found = []
    for _ in range(20):
        found += [
            (address, message) for address, message in desk.sent() if isinstance(message, m.Put)
        ]
        if found:
            break
        desk.wait(10)
    return found


def test_sent_crdt_update_is_retried_only_on_the_same_node() -> None:
    desk = Desk()
    op = update(desk)
    found = tries(desk)
    desk.wait(300)
    found += tries(desk)
    desk.session.lost(desk.now, A1)
    found += tries(desk)
    assert [(address, message.attempt) for address, message in found] == [(A1, 0), (A1, 1), (A1, 2)]
    desk.wait(900)
    assert tries(desk) == []
    assert desk.ended() == [op]
    assert isinstance(op.error, errors.QuorumTimeout)
    assert op.error.maybe_applied
    assert "an increment would count twice" in str(op.error)


def test_idempotent_crdt_update_is_retried_on_another_node() -> None:
    desk = Desk()
    op = update(desk)
    op.once = False  # as `changes` sets it for adds
    found = tries(desk)
    desk.session.lost(desk.now, A1)
    found += tries(desk)
    assert [(address, message.attempt) for address, message in found] == [(A1, 0), (A2, 1)]
    assert found[0][1].put_id == found[1][1].put_id, (
        "under the same id, for owners that know it (CL2)"
    )
    assert doubled(op), "so what was taken out may be back"


def test_crdt_update_fails_over_only_while_certainly_not_applied() -> None:
    desk = Desk()
    desk.refusing = [A1]
    update(desk)
    [(address, message)] = tries(desk)
    assert (address, message.attempt) == (A2, 0)
    desk.answer(A2, failed(message.req, m.UNAVAILABLE))
    [(address, message)] = tries(desk)
    assert (address, message.attempt) == (A3, 0), "a first attempt still: nobody has to wonder"
    desk.answer(A3, failed(message.req, m.TIMED_OUT, maybe=1))
    [(address, message)] = tries(desk)
    assert (address, message.attempt) == (A3, 2)


@pytest.mark.parametrize(("maybe", "twice"), [(0, False), (1, True)])
def test_update_counts_as_doubled_only_if_two_nodes_may_have_applied_it(
    maybe: int, twice: bool
) -> None:
    desk = Desk()
    op = update(desk)
    op.once = False
    [(_, message)] = tries(desk)
    desk.answer(A1, failed(message.req, m.TIMED_OUT if maybe else m.UNAVAILABLE, maybe=maybe))
    [(address, message)] = tries(desk)
    assert address == A2
    desk.answer(A2, desk.ok(message))
    assert desk.ended() == [op]
    assert doubled(op) is twice


@pytest.mark.parametrize("fallbacks", [[], [["n1", "n2"]]])
def test_retried_update_counts_as_doubled_if_its_node_became_a_fallback(
    fallbacks: list[Any],
) -> None:
    desk = Desk()
    op = update(desk)
    desk.wait(300)
    (_, message) = tries(desk)[-1]
    assert message.attempt == 1, "the second try, at the same node"
    desk.answer(A1, replace(desk.ok(message), stand_ins=fallbacks))
    assert desk.ended() == [op]
    assert doubled(op) is bool(fallbacks)


def test_interrupted_update_resumes_on_the_same_node_in_a_new_engine() -> None:
    desk = Desk()
    op = update(desk)
    desk.sent()
    op.begin_again()
    other = Desk()
    other.session.submit(other.now, op)
    assert [(address, message.attempt) for address, message in other.sent()] == [(A1, 1)]


# --- direct reads ---------------------------------------------------------------------------------


def part(message: m.Get, name: str, check: bytes = b"same", number: int = 1 << 10 | 2) -> m.GetOk:
    """Return one replica's response to a direct read with a quorum of two."""
    context, values = (b"", []) if message.flags & m.BRIEF else (b"c", [[5, b"v"]])
    return m.GetOk(message.req, context, values, [name], number, check)


def directly() -> tuple[Desk, Op, list[tuple[str, m.Get]]]:
    """Start a read that is sent directly to two replicas."""
    desk = Desk(direct=True)
    op = desk.get()
    return desk, op, desk.sent()


def test_direct_read_asks_r_replicas_and_only_one_for_the_values():
    desk, op, asked = directly()
    assert [address for address, _ in asked] == [A1, A2]
    assert [message.flags for _, message in asked] == [
        m.SLOPPY | m.DIRECT, m.SLOPPY | m.DIRECT | m.BRIEF,
    ]  # fmt: skip
    desk.answer(A2, part(asked[1][1], "n2"))
    assert not op.done
    desk.answer(A1, part(asked[0][1], "n1"))
    assert desk.ended() == [op]
    assert (op.answer.context, op.answer.values) == (b"c", [[5, b"v"]])
    assert (sorted(op.answer.acked), op.answer.part) == (["n1", "n2"], 0)


@pytest.mark.parametrize(
    "other", [{"check": b"else"}, {"number": 2 << 10 | 2}], ids=["another copy", "another register"]
)
def test_direct_read_falls_back_to_a_coordinator_when_replicas_differ(other):
    desk, op, asked = directly()
    desk.answer(A1, part(asked[0][1], "n1"))
    desk.answer(A2, part(asked[1][1], "n2", **other))
    ((address, message),) = desk.sent()
    assert (address, message.flags) == (A1, m.SLOPPY)
    desk.answer(A1, m.GetOk(message.req, b"both", [[6, b"w"]], ["n1", "n2"]))
    assert desk.ended() == [op]
    assert op.answer.context == b"both"


def test_coordinated_response_from_one_replica_completes_a_direct_read():
    """The replica is not synced, or runs a release without direct reads."""
    desk, op, asked = directly()
    desk.answer(A2, m.GetOk(asked[1][1].req, b"c", [[5, b"v"]], ["n2", "n3"]))
    assert desk.ended() == [op]


def test_direct_read_falls_back_to_a_coordinator_without_a_quorum():
    desk, op, asked = directly()
    desk.answer(A1, part(asked[0][1], "n1"))
    desk.answer(A2, m.Failed(asked[1][1].req, m.UNAVAILABLE, "too few nodes"))
    desk.wait(300)
    ((_, message),) = desk.sent()
    assert (op.done, message.flags) == (False, m.SLOPPY)


def test_direct_reads_are_mostly_disabled_when_replicas_often_differ():
    desk = Desk(direct=True)
    direct = 0
    for _ in range(400):
        desk.get()
        asked = desk.sent()
        direct += len(asked) == 2
        for number, (address, message) in enumerate(asked):
            if message.flags & m.DIRECT:
                desk.answer(address, part(message, "n", check=b"%d" % number))
        for address, message in desk.sent() if len(asked) == 2 else asked:
            desk.answer(address, m.GetOk(message.req, b"", [], ["n1", "n2"]))
    assert len(desk.ended()) == 400
    assert 64 < direct < 140
