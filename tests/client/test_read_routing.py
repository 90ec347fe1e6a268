"""The reads of a client that also writes avoid the only primary, or share its frames."""

import random
from collections import Counter
from itertools import count

import pytest

from dynamo.client.protocol import read_routing
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from tests.support.fakes.socket_ring import TAG, ring_is

MEMBERS = [(f"n{i}", "127.0.0.1", i) for i in range(1, 7)]
GET, PUT = GetParams(0, 0, m.SLOPPY), PutParams(0, 0, m.SLOPPY, 0, b"v")
IDLE = {"n1": 1, "n2": 0, "n3": 0}
SHORT_OF_CPU = {"n1": 16, "n2": 4, "n3": 4}
SPREAD = pytest.approx({"n1": 2 / 3, "n2": 2 / 3, "n3": 2 / 3}, abs=0.12)
SECONDARY = {"n2": 1, "n3": 1}
SHARED = pytest.approx({"coordinated by n1": 0.94, "n2": 0.06, "n3": 0.06}, abs=0.04)


class Worker:
    """An engine that makes calls in groups, and nodes that respond after `latency_ms`."""

    def __init__(self, round_trip_ms=IDLE, owners=((0, 1, 2),)):
        self.engine, self.now, self.numbers = Engine(["127.0.0.1:1"], random.Random(1)), 1, count()
        self.owners = [list(nodes) for nodes in owners] * (64 // len(owners))
        self.members = MEMBERS[: 3 * len(owners)]
        self.latency_ms, self.reads = round_trip_ms, Counter()
        self.overloaded = False
        self.run("g" * 40, 1, round_trip_ms)

    def run(self, calls, in_flight, latency_ms):
        """Make these gets and puts. Return the requests per get, over the second half of them."""
        self.latency_ms = latency_ms
        for start in range(0, len(calls), in_flight):
            if start <= len(calls) // 2:
                self.reads, gets = Counter(), calls[start:].count("g")
            self.engine.submit_all(self.now, [*map(self.new_op, calls[start : start + in_flight])])
            while self.engine.in_flight:
                self.respond()
        return {name: number / gets for name, number in self.reads.items()}

    def new_op(self, call):
        key = full_key(b"default", b"%d" % next(self.numbers))
        kind, params = (m.Get, GET) if call == "g" else (m.Put, PUT)
        return Op(kind, key, self.now + 5_000, params, tries=1)

    def respond(self):
        sent_ms, frames = self.now, self.engine.outgoing(self.now)
        if not frames:
            self.now = self.engine.next_due_ms()
            self.engine.tick(self.now)
        timed = [(self.latency_ms.get(f"n{to[-1]}", 0), to, requests) for to, requests in frames]
        for took_ms, address, requests in sorted(timed, key=lambda frame: frame[0]):
            self.now = sent_ms + took_ms
            responses = [self.response(f"n{address[-1]}", request) for request in requests]
            self.engine.handle(self.now, address, responses, TAG)

    def response(self, name, request):
        if type(request) is m.Ring:
            return ring_is(request.req, self.members, partitions=64, owners=self.owners)
        if type(request) is m.Put and self.overloaded:
            self.overloaded = False
            return m.Failed(request.req, m.OVERLOADED, "")
        if type(request) is m.Put:
            return m.PutOk(request.req, b"", [], [name], [])
        is_direct = request.flags & m.DIRECT
        self.reads[name if is_direct else f"coordinated by {name}"] += 1
        return m.GetOk(request.req, b"", [], [name], 2 if is_direct else 0)


MIXED, READ_MOSTLY = "ggpp" * 150, ("g" * 19 + "p") * 30


@pytest.mark.parametrize("latency_ms", [IDLE, SHORT_OF_CPU])
@pytest.mark.parametrize("in_flight", [1, 4, 60])
def test_the_reads_of_a_client_that_rarely_writes_are_spread(latency_ms, in_flight):
    worker = Worker()
    worker.run(MIXED, in_flight, latency_ms)
    assert worker.run(READ_MOSTLY, in_flight, latency_ms) == SPREAD


@pytest.mark.parametrize("in_flight", [1, 4, 60])
def test_the_reads_of_a_client_that_often_writes_avoid_the_primary(in_flight):
    assert Worker().run(MIXED, in_flight, IDLE) == SECONDARY


@pytest.mark.parametrize(
    ("in_flight", "expected"),
    [
        (1, SECONDARY),
        (4, SHARED),
        (read_routing.IN_FLIGHT_MAX + 1, SECONDARY),
    ],
)
def test_a_few_concurrent_reads_share_the_frames_of_puts_if_cpu_time_is_short(in_flight, expected):
    calls = "".join(random.Random(1).choices("gp", k=1_800))
    assert Worker().run(calls, in_flight, SHORT_OF_CPU) == expected


def test_a_distant_primary_coordinates_no_reads():
    distant = {**IDLE, "n1": read_routing.ROUND_TRIP_MS_MAX + 1}
    assert Worker(distant).run(MIXED, 4, SHORT_OF_CPU) == SECONDARY


@pytest.mark.parametrize("later", [{"n1": 40}, {"n2": 0, "n3": 0}], ids=["slow", "idle"])
def test_the_primary_stops_coordinating_reads_once_the_others_are_much_faster(later):
    worker = Worker()
    assert "coordinated by n1" in worker.run(MIXED, 4, SHORT_OF_CPU)
    assert worker.run(MIXED * 3, 4, SHORT_OF_CPU | later) == SECONDARY


def test_an_overloaded_primary_coordinates_no_reads():
    worker = Worker()
    assert "coordinated by n1" in worker.run(MIXED, 4, SHORT_OF_CPU)
    worker.overloaded = True
    assert worker.run(MIXED[:80], 4, SHORT_OF_CPU) == SECONDARY


def test_a_distant_secondary_replica_gets_no_more_reads_than_the_others():
    assert Worker().run(MIXED, 1, {**IDLE, "n3": 20}) == SPREAD


def test_reads_follow_the_preference_lists_in_a_ring_with_several_primaries():
    latency_ms = dict.fromkeys([name for name, _, _ in MEMBERS], 4)
    reads = Worker(owners=[(0, 1, 2), (3, 4, 5)]).run(MIXED * 2, 4, latency_ms)
    assert reads == pytest.approx(dict.fromkeys(latency_ms, 1 / 3), abs=0.1)


def test_a_read_of_a_key_that_was_just_written_still_asks_the_primary():
    worker = Worker()
    worker.run(MIXED, 1, IDLE)
    key = worker.new_op("g").key
    for kind, params in (m.Put, PUT), (m.Get, GetParams(1, 0, m.SLOPPY)):
        worker.reads.clear()
        worker.engine.submit(worker.now, Op(kind, key, worker.now + 900, params))
        worker.respond()
    assert worker.reads == {"coordinated by n1": 1}
