"""Reads are spread over the replicas of one primary, and batches of writes follow their latency."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, deque
from types import SimpleNamespace
from typing import Any

import pytest

import dynamo
from dynamo.client.calls.batch import BATCH_OPS, SLICE_OPS, stream
from dynamo.client.calls.pacing import Pacing
from dynamo.client.deadlines import now_ms as clock_ms
from dynamo.client.options import Options
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.client.protocol.recent_writes import KEYS_MAX, RECENT_MS, RecentWrites
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.core.coordinator.admission import WAIT_MS
from tests.support.fakes.socket_ring import TAG, SocketFakeRing, ring_is

pytestmark = pytest.mark.thorough

MEMBERS = [(f"n{i}", "127.0.0.1", i) for i in (1, 2, 3)]
PRIMARY = "127.0.0.1:1"
KEYS = [full_key(b"default", b"%d" % i) for i in range(600)]
PUT = PutParams(0, 0, m.SLOPPY, 0, b"v")


def requests(engine: Engine, now_ms: int, kind: Any, params: Any) -> Counter[str]:
    """Request every key, acknowledge the puts, and count the messages for each node."""
    for key in KEYS:
        engine.submit(now_ms, Op(kind, key, now_ms + 900, params))
    counts: Counter[str] = Counter()
    while frames := engine.outgoing(now_ms):
        for address, message in [(to, one) for to, messages in frames for one in messages]:
            if isinstance(message, m.Ring):
                engine.handle(now_ms, address, [ring_is(message.req, MEMBERS, partitions=64)], TAG)
                continue
            counts[address] += 1
            if kind is m.Put:
                engine.handle(now_ms, address, [m.PutOk(message.req, b"", [], [], [], b"")])
    return counts


@pytest.mark.parametrize("r", [1, 2])
def test_reads_use_all_replicas_except_just_after_a_write(r: int) -> None:
    engine = Engine([PRIMARY], random.Random(1))
    assert requests(engine, 1, m.Put, PUT) == {PRIMARY: 600}
    assert requests(engine, RECENT_MS, m.Get, GetParams(r, 0, m.SLOPPY))[PRIMARY] == 600
    later = requests(engine, 3 * RECENT_MS, m.Get, GetParams(r, 0, m.SLOPPY))
    assert list(later.values()) == pytest.approx([200 * r] * 3, rel=0.2)


def test_a_put_that_was_not_applied_does_not_send_reads_to_the_primary() -> None:
    engine = Engine([PRIMARY], random.Random(1))
    requests(engine, 1, m.Get, GetParams(1, 0, m.SLOPPY))
    for key in KEYS:
        engine.submit(2, Op(m.Put, key, 2, PUT))  # fails at once: its deadline has passed
    reads = requests(engine, 3, m.Get, GetParams(1, 0, m.SLOPPY))
    assert list(reads.values()) == pytest.approx([200] * 3, rel=0.2)


def test_reads_are_spread_in_a_ring_with_a_few_primaries() -> None:
    members = [(f"n{i}", "127.0.0.1", i) for i in range(1, 7)]
    engine = Engine([PRIMARY], random.Random(1))
    engine.submit(1, Op(m.Get, KEYS[0], 900, GetParams(1, 0, m.SLOPPY)))
    ((address, (ring,)),) = engine.outgoing(1)
    owners = [[0, 1, 2], [3, 4, 5]] * 32
    engine.handle(1, address, [ring_is(ring.req, members, partitions=64, owners=owners)], TAG)
    reads = requests(engine, 1, m.Get, GetParams(1, 0, m.SLOPPY))
    assert list(reads.values()) == pytest.approx([100] * 6, rel=0.3)


def test_reads_of_written_keys_are_spread_for_a_while_after_an_overload() -> None:
    engine, get = Engine([PRIMARY], random.Random(1)), GetParams(1, 0, m.SLOPPY)
    requests(engine, 1, m.Put, PUT)
    engine.submit(2, Op(m.Put, KEYS[0], 900, PUT, tries=1))
    ((address, (put,)),) = engine.outgoing(2)
    engine.handle(2, address, [m.Failed(put.req, m.OVERLOADED, "")])
    assert list(requests(engine, 3, m.Get, get).values()) == pytest.approx([200] * 3, rel=0.2)
    assert requests(engine, 2 + RECENT_MS, m.Get, get) == {PRIMARY: 600}


def test_rejected_reads_go_to_one_node_until_the_overload_ends() -> None:
    engine = Engine([PRIMARY], random.Random(1))
    requests(engine, 1, m.Get, GetParams(1, 0, m.SLOPPY))

    def direct_reads(overloaded: bool) -> int:
        count = 0
        for key in KEYS:
            engine.submit(2, Op(m.Get, key, 900, GetParams(2, 0, m.SLOPPY)))
            for address, (get,) in engine.outgoing(2):
                assert isinstance(get, m.Get)
                count += bool(get.flags & m.BRIEF)
                acked = [engine.discovery.nodes[address].name]
                response = m.GetOk(get.req, b"", [], acked, 2 if get.flags & m.DIRECT else 0)
                rejected = m.Failed(get.req, m.OVERLOADED, "", retry_after_ms=50)
                engine.handle(2, address, [rejected if overloaded else response])
        return count

    assert direct_reads(overloaded=True) < len(KEYS) / 4
    assert direct_reads(overloaded=False) > len(KEYS) - 20


def test_recent_writes_are_bounded() -> None:
    recent, keys = RecentWrites(), [b"%d" % i for i in range(2 * KEYS_MAX + 1)]
    for key in keys:
        recent.add(key, 1)
    assert [key for key in keys if recent.has(key, 1)] == keys[KEYS_MAX:]


def queue_of_batch(put_ms: float, link_ms: int) -> tuple[float, int]:
    """The longest wait and the largest window of a batch on a node with this cost per put."""

    def flow() -> Any:
        yield Op(m.Put, KEYS[0], now_ms + 1_000, PUT)

    now_ms, free_ms, longest_ms, largest = 0, 0.0, 0.0, 0
    clock = SimpleNamespace(now_ms=lambda: now_ms, until_ms=lambda timeout_ms: now_ms + timeout_ms)
    run = stream(((i, flow()) for i in range(10**6)), lambda *_: None, Pacing(Options(), clock))
    issued, in_flight = next(run), deque[Op]()
    for _ in range(5_000):
        for op in issued:
            free_ms = max(free_ms, now_ms) + put_ms
            op.started_ms = op.asked_ms = now_ms
            op.ended_ms, op.response = int(free_ms) + link_ms, m.PutOk(0, b"", [], [], [])
            in_flight.append(op)
        longest_ms, largest = max(longest_ms, free_ms - now_ms), max(largest, len(in_flight))
        now_ms = in_flight[0].ended_ms
        issued = run.send([in_flight.popleft()])
    return longest_ms, largest


@pytest.mark.parametrize("put_ms", [0.1, 0.2, 0.3])
def test_a_batch_does_not_overload_a_slow_node(put_ms: float) -> None:
    assert queue_of_batch(put_ms, 1)[0] < WAIT_MS


@pytest.mark.parametrize("link_ms", [1, 100])
def test_a_batch_uses_the_full_window_on_a_fast_node_at_any_distance(link_ms: int) -> None:
    assert queue_of_batch(0.02, link_ms)[1] == BATCH_OPS


@pytest.mark.net
@pytest.mark.parametrize("blocking", [True, False])
def test_a_batch_sends_after_each_slice_of_finished_operations(blocking: bool) -> None:
    def flow(engine: Engine) -> Any:
        pauses = [Op(PAUSE, b"", 0) for _ in range(2 * SLICE_OPS + 1)]  # they end together
        assert (yield pauses) == pauses[:SLICE_OPS]
        sent = engine._outbox.sent
        put = Op(m.Put, KEYS[0], clock_ms() + 60_000, PUT)
        assert (yield [put]) == pauses[SLICE_OPS:-1]
        assert engine._outbox.sent > sent
        assert (yield [])[0] is pauses[-1]

    async def in_a_loop() -> None:
        async with dynamo.connect_async(ring.url, wait=30) as kv:
            await kv._driver.run_batch(flow(kv._driver.engine))

    with SocketFakeRing() as ring:
        if blocking:
            with dynamo.connect(ring.url, wait=30) as kv:
                kv._driver.run_batch(flow(kv._driver.engine))
        else:
            asyncio.run(in_a_loop())
