"""The short path of batches and concurrent calls has the same effects as the general path (OR1)."""

import random
from types import SimpleNamespace

import pytest

import dynamo
from dynamo.client.calls import modifying, operations
from dynamo.client.calls.call_context import CallContext, ReadArgs, WriteArgs
from dynamo.client.causality.caller_contexts import CallerContexts
from dynamo.client.causality.callers import Callers
from dynamo.client.encoding.codec import Coder
from dynamo.client.options import Options
from dynamo.client.protocol.binding import Binding
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.ordinary_requests import OrdinaryRequests
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.client.protocol.queues import held_by
from dynamo.core.base import messages as m
from tests.client.engine_harness import MEMBERS, EngineHarness
from tests.support.fakes.scripted_client import stored
from tests.support.fakes.socket_ring import failed, ring_is

ADDRESSES = [f"{host}:{port}" for _, host, port in MEMBERS]
KEYS = [f"k{number}" for number in range(40)]
OWNERS = [[0, 1, 2], [0, 2, 1], [3, 1, 2], [3, 2, 1]] * 2
FIELDS = [name for name in Op.__slots__ if name.endswith("_ms")]
FIELDS += ["context", "coordinator", "done", "partition", "pinned_address", "sent", "spread"]
FIELDS += ["full_response", "parts", "put_id", "response", "tries", "uncertain"]


class History:
    """Random calls of three tasks, whose responses are lost, repeated, delayed or rejections."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.fault_share = self.rng.choice([0.01, 0.05, 0.15])
        self.is_last_write_wins = seed % 2 == 0
        self.harness = harness = EngineHarness(
            direct=True, max_in_flight=40, max_queued_bytes=300_000
        )
        self.engine = harness.engine
        self.shared = Callers().shared
        self.tasks = [CallerContexts(self.shared) for _ in range(3)]
        self.task = self.tasks[0]
        callers = SimpleNamespace(shared=self.shared, current_cache=lambda: self.task)
        driver = SimpleNamespace(callers=callers, metrics=self.engine.metrics, engine=self.engine)
        clock = SimpleNamespace(now_ms=lambda: harness.now, until_ms=lambda ms: harness.now + ms)
        self.calls = CallContext(driver, clock, Options(), Coder(), dynamo.merge.newest, b"\x01b")
        self.flows = {}  # by the operation that each waits for
        self.unsubmitted = []
        self.pending = {address: [] for address in ADDRESSES}
        self.ring_version = 2
        self.log = []

    def is_faulty(self):
        return self.rng.random() < self.fault_share

    def new_flow(self):
        rng, calls, key = self.rng, self.calls, self.rng.choice(KEYS)
        timeout = rng.choice([0.001, 0.06, 60]) if rng.random() < 0.15 else None
        level = rng.choice([1, 3, 4, "all"]) if rng.random() < 0.15 else None
        roll = rng.random()
        if roll < 0.5:
            return operations.get(calls, key, None, ReadArgs(r=level, timeout=timeout))
        options = WriteArgs(w=level, ttl=rng.choice([None, 5]), timeout=timeout)
        if roll < 0.55:
            return modifying.modify(calls, key, lambda value: 1, None, options)
        if roll < 0.6:
            return operations.delete(calls, key, dynamo.AUTO, options)
        value = bytes(rng.choice([190_000, 250_000])) if self.is_faulty() else rng.randrange(9)
        return operations.put(calls, key, value, rng.choice([dynamo.AUTO] * 4 + [None]), options)

    def response_to(self, request, address):
        rng, req = self.rng, request.req
        if type(request) is m.Ring:
            self.ring_version += 1
            owners = rng.choice([OWNERS, None])
            return ring_is(req, MEMBERS, version=self.ring_version, owners=owners)
        context = b"context %d" % req
        if self.is_faulty():
            code = rng.choice([m.OVERLOADED, m.UNAVAILABLE, m.TIMED_OUT, m.DENIED, m.NOT_READY])
            rejection = failed(req, code, maybe=int(code == m.TIMED_OUT))
            return rng.choice([rejection, rejection, m.InProgress(req, 50), m.StatusIs(req, b"")])
        if type(request) is m.Put:
            if self.is_faulty() and request.mode == m.AUTO and not self.is_last_write_wins:
                return m.Conflict(req, context, stored("other"))
            return m.PutOk(req, context, [], ["n1", "n2"], [], stamp_ms=req)
        needed = {0: 2, m.ALL: 3}.get(request.r, request.r)
        part = 1 << 10 | needed if request.flags & m.DIRECT and not self.is_faulty() else 0
        values = stored(bytes(250_000) if self.is_faulty() else req)
        if part and request.flags & m.BRIEF:
            context, values = b"", []
        check = b"other" if self.is_faulty() else b"same"
        mode = self.is_last_write_wins
        name = "another" if self.is_faulty() else MEMBERS[ADDRESSES.index(address)][0]
        return m.GetOk(req, context, values, [name], part, check, last_write_wins=mode)

    def advance(self, flow, task, op=None):
        self.task = task
        try:
            op = flow.send(op)
        except StopIteration as stop:
            written = isinstance(stop.value, dynamo.Written)
            self.log.append((stop.value.etag, stop.value.acked_by) if written else stop.value)
        except dynamo.DynamoError as error:
            self.log.append((type(error), str(error), error.maybe_applied))
        else:
            self.flows[op] = flow, task
            self.unsubmitted.append(op)

    def respond(self):
        rng, address = self.rng, self.rng.choice(ADDRESSES)
        requests, self.pending[address] = self.pending[address], []
        responses = []
        for request in requests:
            fault = rng.choice(["lost", "repeated", "delayed"]) if self.is_faulty() else ""
            if fault in ("repeated", "delayed"):
                self.pending[address].append(request)
            if fault not in ("lost", "delayed"):
                responses.append(self.response_to(request, address))
        if responses:
            self.harness.answer(address, *responses)

    def disturb(self):
        rng, harness, roll = self.rng, self.harness, self.rng.random()
        if roll < 0.2:
            self.engine.lost(harness.now, rng.choice(ADDRESSES))
        elif roll < 0.35:
            harness.refusing = rng.sample(ADDRESSES, rng.choice([1, 3]))
        elif roll < 0.6 and self.flows:
            op = rng.choice(list(self.flows))
            if op not in self.unsubmitted:
                del self.flows[op]
                for held in held_by(op):
                    self.engine.cancel(harness.now, held)
        else:
            harness.wait(rng.choice([35, 340, 1_100]))

    def step(self):
        rng, harness, engine, roll = self.rng, self.harness, self.engine, self.rng.random()
        if self.is_faulty():
            self.disturb()
        elif roll < 0.2:
            binding = Binding("batch") if rng.random() < 0.3 else None
            for _ in range(rng.choice([1, 2, 5, 12])):
                flow = self.new_flow()
                self.advance(binding.apply(flow) if binding else flow, rng.choice(self.tasks))
        elif roll < 0.8:
            self.respond()
        elif roll < 0.9:
            harness.refusing = []
            engine.reachable(harness.now, rng.choice(ADDRESSES))
        else:
            harness.wait(rng.choice([1, 2, 9]))
        ops, self.unsubmitted = self.unsubmitted, []
        engine.submit_all(harness.now, ops)
        if engine.next_due_ms() <= harness.now:
            engine.tick(harness.now)
        for address, request in harness.sent():
            self.log.append((address, request))
            self.pending[address].append(request)
        self.log.append(self.state())
        for op in harness.ended():
            self.advance(*self.flows.pop(op), op)

    def state(self):
        engine = self.engine
        ops = [([getattr(op, x) for x in FIELDS], [x.name for x in op.asked]) for op in self.flows]
        ops = [([[*x] if type(x) is list else x for x in values], asked) for values, asked in ops]
        nodes = [(x.latency_ms, x.round_trip_ms, [*x.waiting]) for x in engine.ring.nodes]
        budgets = engine._retries.budget, engine._attempts.hedges, engine._direct.fallbacks
        asked = [(budget.asked, budget.allows(), budget.owed) for budget in budgets]
        return ops, nodes, asked, engine.next_due_ms(), engine.in_flight, engine.queued_bytes

    def run(self):
        """Return everything that nodes and callers can observe, and the engine's state."""
        for _ in range(250):
            self.step()
        for key in map(self.calls.full_key, KEYS):
            cached = [task.get(key) for task in self.tasks]
            contexts = [seen and (seen.context, seen.is_read, seen.by_put) for seen in cached]
            self.log.append((contexts, self.shared.last_context(key)))
        return [*self.log, self.engine.metrics.snapshot(self.engine)]


@pytest.mark.invariant("OR1")
@pytest.mark.parametrize("seed", range(16))
def test_requests_results_and_contexts_match_the_general_path(seed, monkeypatch):
    accept, finished = OrdinaryRequests.accept, set()

    def recorded(path, *arguments):
        before = len(path._operations.completed)
        other = accept(path, *arguments)
        finished.update(op.kind for op in path._operations.completed[before:])
        return other

    monkeypatch.setattr(OrdinaryRequests, "accept", recorded)
    short = History(seed).run()
    assert finished == {m.Get, m.Put}
    finished.clear()
    monkeypatch.setattr(OrdinaryRequests, "start", lambda _, now_ms, ops, *limits: next(ops, None))
    general = History(seed).run()
    assert not finished
    for actual, expected in zip(short, general, strict=True):
        assert actual == expected


def two_requests(harness, kind, params):
    return [Op(kind, b"\x01b" + key, harness.now + 900, params) for key in (b"1", b"2")]


def test_reads_go_to_a_coordinator_while_too_many_direct_reads_fail():
    harness = EngineHarness(direct=True)
    while harness.engine._direct.fallbacks.spend():
        pass
    harness.engine.submit_all(harness.now, two_requests(harness, m.Get, GetParams(flags=m.SLOPPY)))
    assert [request.flags for _, request in harness.sent()] == [m.SLOPPY] * 2


def test_a_put_that_has_been_sent_in_an_earlier_round_counts_as_a_retry():
    harness = EngineHarness()
    ops = two_requests(harness, m.Put, PutParams())
    ops[1].sent = 1
    harness.engine.submit_all(harness.now, ops)
    assert [(put.attempt, put.routing) for _, put in harness.sent()] == [(0, m.PREFERRED), (1, 0)]
    assert harness.engine.stats["retries"] == 1


def test_a_put_stops_waiting_for_another_node_when_its_first_attempt_succeeds_late():
    harness = EngineHarness()
    harness.engine.submit_all(harness.now, two_requests(harness, m.Put, PutParams()))
    requests = [request for _, request in harness.sent()]
    second = harness.engine.ring.by_name["n2"]
    second.blocked_ms = harness.now + 900
    harness.wait(300)
    assert len(second.blocked_ops) == 2
    harness.answer(ADDRESSES[0], *map(harness.ok, requests))
    assert (len(harness.ended()), second.blocked_ops) == (2, {})
