"""The short path of a single call has the same effects as the general path (SC1)."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo
from dynamo.client.protocol.single_call import SingleCall
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.core.coordinator.read_shortcuts import ReadShortcuts
from dynamo.sim import run
from dynamo.sim.runs.profiles import PROFILES
from tests.client.engine_harness import MEMBERS, EngineHarness
from tests.support.fakes.socket_ring import HOLD, SocketFakeRing, failed, ring_is

ADDRESSES = [f"{host}:{port}" for _, host, port in MEMBERS]


def response_to(request, rng, address):
    if type(request) is m.Ring:
        return ring_is(request.req, MEMBERS)
    if rng.random() < 0.08:
        code = rng.choice([m.OVERLOADED, m.UNAVAILABLE, m.TIMED_OUT, m.DENIED, m.NOT_READY])
        return failed(request.req, code, maybe=int(code == m.TIMED_OUT))
    if type(request) is m.Put:
        return m.PutOk(request.req, b"context", [], ["n1", "n2"], [], b"")
    is_direct = request.flags & m.DIRECT and rng.random() > 0.03
    part = 1 << 10 | (request.r or 2) if is_direct else 0
    values = [] if request.flags & m.BRIEF else [[1, b"value"]]
    checksum = b"other" if rng.random() < 0.03 else b"same"
    name = "another" if request.req % 40 == 0 else MEMBERS[ADDRESSES.index(address)][0]
    return m.GetOk(request.req, b"context", values, [name], part, checksum, expiry_origin=0)


def history(seed):
    """Run random calls and faults, and return everything that nodes and callers can observe."""
    rng, harness = random.Random(seed), EngineHarness(direct=True)
    engine, pending, ops, log = harness.engine, [], [], []
    for _ in range(1_000):
        roll = rng.random()
        if roll < (0.03 if engine.in_flight else 0.7):
            key, timeout_ms = full_key(b"b", b"%d" % rng.randrange(5)), rng.choice([3, 90, 900])
            if rng.random() < 0.5:
                ops.append(harness.get(timeout_ms, key=key, r=rng.choice([0, 0, 1, 3])))
            else:
                ops.append(harness.put(timeout_ms, key=key))
        elif roll < 0.85 and pending:
            address, request = pending.pop(rng.randrange(len(pending)))
            harness.answer(address, response_to(request, rng, address))
        elif roll < 0.86:
            engine.lost(harness.now, rng.choice(ADDRESSES))
        elif roll < 0.87:
            harness.refusing = rng.sample(ADDRESSES, rng.randrange(2))
        elif roll < 0.88 and ops:
            engine.cancel(harness.now, ops[-1])
        elif roll < 0.92:
            engine.reachable(harness.now, rng.choice(ADDRESSES))
        elif roll < 0.95:
            harness.wait(rng.choice([1, 5, 40, 400]))
        sent = harness.sent()
        pending += sent
        log.append(sent)
        for op in harness.ended():
            log.append((op.response, str(op.error), op.ended_ms, op.coordinator, op.maybe_applied))
    return log, dict(engine.stats), engine.metrics.snapshot(None)


@pytest.mark.invariant("SC1")
@pytest.mark.parametrize("seed", range(30))
def test_requests_results_and_metrics_match_the_general_path(seed, monkeypatch):
    begin, begun = SingleCall.begin, []
    monkeypatch.setattr(SingleCall, "begin", lambda *args: begun.append(begin(*args)) or begun[-1])
    short = history(seed)
    assert any(begun)
    monkeypatch.setattr(SingleCall, "begin", lambda *args: False)
    assert history(seed) == short


@pytest.mark.heavy
def test_the_simulator_runs_the_short_paths_of_client_and_node(monkeypatch):
    accept, read, accepted, served = SingleCall.accept, ReadShortcuts.between_steps, [], []
    monkeypatch.setattr(
        SingleCall, "accept", lambda *x: accepted.append(accept(*x)) or accepted[-1]
    )
    monkeypatch.setattr(
        ReadShortcuts, "between_steps", lambda *x: served.append(read(*x)) or served[-1]
    )
    report = run(PROFILES["short"](7), tracing=False)  # direct reads need R > 1
    assert not report.violations, report.story()
    assert {*accepted} == {response is not None for response in served} == {True, False}


def test_a_response_resets_the_silence_that_leads_to_an_outage():
    harness = EngineHarness()
    for _ in range(3):
        harness.wait(100)
        op = harness.put(timeout_ms=20, tries=1)
        harness.sent()
        harness.wait(20)
        assert op.error is not None
        assert harness.engine.outage.error is None
        harness.put()
        ((address, request),) = harness.sent()
        harness.answer(address, harness.ok(request))


@pytest.fixture
def held_put():
    """A ring, a client, and the future of a put that waits on the short path."""
    is_held = threading.Event()

    def answer(node, message):
        is_first = (
            type(message) is m.Put and message.value.endswith(b"held") and not message.attempt
        )
        return is_held.set() or HOLD if is_first else NotImplemented

    with (
        SocketFakeRing(answer=answer) as ring,
        ThreadPoolExecutor() as pool,
        dynamo.connect(ring.url, timeout=300) as kv,
    ):
        while True:  # a call that also refreshes the ring takes the general path
            kv.get("key")
            is_held.clear()
            future = pool.submit(kv.put, "key", b"held")
            assert is_held.wait(60)
            if kv._driver._is_single:
                break
            ring.release()
            future.result(60)
        yield ring, kv, future


@pytest.mark.net
def test_other_threads_do_not_wait_for_a_single_call(held_put):
    ring, kv, future = held_put
    kv["other"] = 1
    assert kv["other"] == 1
    assert not future.done()
    ring.release()
    assert future.result(60).acked_by == ["n1"]


@pytest.mark.net
def test_a_single_call_is_retried_as_soon_as_its_connection_breaks(held_put):
    ring, _, future = held_put
    ring.kill("n1")
    assert future.result(30).acked_by == ["n2"]
    *_, first, second = [batch[0] for _, batch in ring.frames]
    assert (second.put_id, second.attempt) == (first.put_id, 1)


@pytest.mark.net
def test_a_single_call_survives_ctrl_c_in_the_critical_section_of_another_thread(held_put):
    ring, kv, future = held_put
    with kv._driver._lock:
        kv._driver._inside = True  # as if it had been interrupted before it woke the single call
    ring.release()
    assert future.result(60).acked_by == ["n1"]


@pytest.mark.net
def test_closing_the_client_ends_a_single_call(held_put):
    _, kv, future = held_put
    kv.close()
    error = future.exception(30)
    assert (type(error), error.maybe_applied) == (dynamo.ClientClosed, True)
