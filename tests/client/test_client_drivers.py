"""The blocking and asyncio drivers over real sockets, against fake nodes on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import zmq
from msgspec.structs import replace

import dynamo
from dynamo.client.drivers import sockets, thread_driver
from dynamo.client.drivers.sockets import shared_context
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.embedded.pidfile import until
from dynamo.net.key_files import write_secret
from tests.support.fakes.socket_ring import SocketFakeRing, failed, ring_is, silent
from tests.support.fakes.stalls import ignore_stalls

pytestmark = pytest.mark.net


@pytest.fixture
def ring() -> Iterator[SocketFakeRing]:
    with SocketFakeRing() as fake:
        yield fake


# --- the same operations with both drivers ----------------------------------------------------


def test_basic_operations_with_the_blocking_client(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, wait=5, timeout=10) as kv:
        assert kv.get("a") is None
        assert kv.get("a", default=[]) == []
        kv["a"] = {"x": [1]}
        assert kv["a"] == {"x": [1]}
        assert "a" in kv
        assert "b" not in kv
        entry = kv.read("a")
        assert entry.value == {"x": [1]}
        assert entry.trace.coordinator == "n1"
        assert kv.put("a", 2, context=entry.context).acked_by == ["n1"]
        assert kv.modify("a", lambda x: x + 1) == 3
        del kv["a"]
        kv.delete("a")
        with pytest.raises(KeyError):
            kv["a"]
        written = kv.put_many({"a": 1, b"b": 2})
        assert sorted(map(str, written.found)) == ["a", "b'b'"]
        results = kv.get_many(["a", "b", "c"])
        assert (results.found, results.missing, results.failed) == ({"a": 1, "b": 2}, ["c"], {})
        assert kv.ping() < 5


def test_basic_operations_with_the_asyncio_client(ring: SocketFakeRing) -> None:
    async def story() -> None:
        async with dynamo.connect_async(ring.url, wait=5, timeout=10) as kv:
            assert await kv.get("a") is None
            assert await kv.get("a", default=[]) == []
            await kv.put("a", {"x": [1]})
            entry = await kv.read("a")
            assert entry.value == {"x": [1]}
            assert entry.trace.coordinator == "n1"
            assert (await kv.put("a", 2, context=entry.context)).acked_by == ["n1"]
            assert await kv.modify("a", lambda x: x + 1) == 3
            await kv.delete("a")
            written = await kv.put_many({"a": 1, b"b": 2})
            assert sorted(map(str, written.found)) == ["a", "b'b'"]
            results = await kv.get_many(["a", "b", "c"])
            assert (results.found, results.missing, results.failed) == (
                {"a": 1, "b": 2},
                ["c"],
                {},
            )
            assert await kv.ping() < 5

    asyncio.run(story())


def test_both_clients_have_the_same_calls_with_the_same_arguments() -> None:
    import inspect

    for name in (
        "get",
        "read",
        "put",
        "delete",
        "modify",
        "get_many",
        "put_many",
        "delete_many",
        "pop",
        "setdefault",
        "bucket",
        "ping",
    ):
        one, other = getattr(dynamo.Bucket, name), getattr(dynamo.AsyncBucket, name)
        assert list(inspect.signature(one).parameters) == list(inspect.signature(other).parameters)
        assert one.__doc__ == other.__doc__


def test_buckets_of_one_client_have_separate_keys(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, timeout=10) as kv:
        carts = kv.bucket("carts", type=list[str], merge=dynamo.merge.union)
        carts["a"] = ["tea"]
        kv["a"] = "other"
        assert carts["a"] == ["tea"]
        assert kv.with_options(r=1, timeout=5).get("a") == "other"
        raw = kv.bucket("raw", codec="raw")
        raw["a"] = b"\x00"
        assert raw["a"] == b"\x00"


def test_len_iteration_and_clear_are_rejected_with_advice(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url) as kv:
        for scan in (lambda: len(kv), lambda: list(kv), lambda: kv.clear()):
            with pytest.raises(TypeError, match=r"whole ring|use delete_all"):
                scan()
        assert kv


def test_conflict_can_be_resolved_with_either_driver() -> None:
    def two_values(name: str, message: Message) -> Any:
        if not isinstance(message, m.Get):
            return NotImplemented
        return m.GetOk(message.req, b"both", [[2, b"\x01\x02"], [1, b"\x01\x01"]], [name])

    async def story(url: str) -> None:
        async with dynamo.connect_async(url, timeout=10) as kv:
            with pytest.raises(dynamo.ConflictError) as caught:
                await kv.get("k")
            await caught.value.resolve(3)

    with SocketFakeRing(answer=two_values) as fake:
        with dynamo.connect(fake.url, timeout=10) as kv:
            with pytest.raises(dynamo.ConflictError) as caught:
                kv.get("k")
            assert caught.value.siblings == [2, 1]
            caught.value.resolve(3)
        asyncio.run(story(fake.url))
        puts = [
            message for _, batch in fake.frames for message in batch if isinstance(message, m.Put)
        ]
        assert [(put.mode, put.context, put.value) for put in puts] == [
            (m.CAUSAL, b"both", b"\x01\x03")
        ] * 2


# --- batching into frames ---------------------------------------------------------------------


@pytest.fixture
def no_hedging(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hedged read would add a frame whenever the machine is slow."""
    monkeypatch.setattr("dynamo.client.protocol.attempts.HEDGE_MS_MIN", 60_000)


async def connected(kv: dynamo.AsyncClient) -> None:
    """Wait for a connection to every node: a direct read uses two, and restarts if one is
    missing.
    """
    await kv.ping()
    async with asyncio.timeout(10):
        while not all(node.reached for node in kv._driver.engine.ring.nodes):
            await asyncio.sleep(0.001)


@pytest.mark.usefixtures("no_hedging")
def test_requests_of_one_event_loop_iteration_share_a_frame(ring: SocketFakeRing) -> None:
    async def story() -> None:
        async with dynamo.connect_async(ring.url, timeout=10) as kv:
            await connected(kv)
            await kv.get_many(["first"])  # the first bulk call on a bucket has a smaller window
            ring.frames.clear()
            await asyncio.gather(*(kv.put(f"k{i}", i) for i in range(100)))
            assert [(name, len(batch)) for name, batch in ring.frames] == [("n1", 100)]
            ring.frames.clear()
            await kv.get_many([f"k{i}" for i in range(100)])
            batches = sorted((name, len(batch)) for name, batch in ring.frames)
            assert batches == [("n1", 100), ("n2", 100)], "a frame for each owner that is read"

    asyncio.run(story())


@pytest.mark.usefixtures("no_hedging")
def test_concurrent_reads_are_flushed_in_groups_of_32(ring: SocketFakeRing) -> None:
    async def story() -> None:
        async with dynamo.connect_async(ring.url, timeout=10) as kv:
            await connected(kv)
            ring.frames.clear()
            assert await asyncio.gather(*(kv.get("k") for _ in range(100))) == [None] * 100
            sent = [len(batch) for name, batch in ring.frames if name == ring.frames[0][0]]
            assert sent == [32, 32, 32, 4]

    asyncio.run(story())


@pytest.mark.parametrize("is_answered_during_flush", [False, True])
def test_a_task_sends_its_next_call_in_the_loop_iteration_that_resumes_it(
    ring: SocketFakeRing, monkeypatch: pytest.MonkeyPatch, is_answered_during_flush: bool
) -> None:
    events = []

    def send(socket: zmq.Socket[bytes], frame: bytes, flags: int) -> None:
        socket.send(frame, flags)
        if b"first" in frame and is_answered_during_flush:
            assert socket.poll(10_000)
        if b"second" in frame:
            events.append("sent")

    async def main() -> None:
        async with dynamo.connect_async(ring.url, timeout=10) as kv:
            await kv.ping()
            await kv.put("first", 1)
            asyncio.get_running_loop().call_soon(events.append, "next iteration")
            await kv.put("second", 2)

    monkeypatch.setattr(sockets, "_send", send)
    asyncio.run(main())
    assert events[:2] == ["sent", "next iteration"]


def test_calls_time_out_while_every_flush_completes_another_call(
    ring: SocketFakeRing, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(node: str, message: Message) -> Any:
        return None if b"lost" in getattr(message, "key", b"") else NotImplemented

    def send(socket: zmq.Socket[bytes], frame: bytes, flags: int) -> None:
        socket.send(frame, flags)
        if b"busy" in frame:
            assert socket.poll(10_000)

    async def main() -> None:
        async with dynamo.connect_async(ring.url, timeout=60) as kv:
            await kv.put("busy", 0)
            for n in range(3):  # each timeout uses up the timer, so it must be armed again
                lost = asyncio.create_task(kv.put(f"lost{n}", 0, timeout=0.05))
                await kv.put("busy", 0)  # lets the task start
                overdue_at, later_calls = time.monotonic() + 0.1, 0
                while not lost.done():
                    later_calls += time.monotonic() > overdue_at
                    assert later_calls < 10, "the deadline has passed, but the call continues"
                    await kv.put("busy", 0)
                assert isinstance(lost.exception(), dynamo.QuorumTimeout)

    ignore_stalls(monkeypatch)
    ring.answer = answer
    monkeypatch.setattr(sockets, "_send", send)
    asyncio.run(main())


def test_a_batch_of_the_blocking_client_travels_in_one_frame(ring: SocketFakeRing) -> None:
    with dynamo.connect(ring.url, timeout=10) as kv:
        kv.put_many({f"first{i}": i for i in range(100)})  # this one has a smaller window
        ring.frames.clear()
        kv.put_many({f"k{i}": i for i in range(100)})
        assert [(name, len(batch)) for name, batch in ring.frames] == [("n1", 100)]


# --- failures ---------------------------------------------------------------------------------


def test_killed_node_causes_failover_without_waiting_for_the_timeout(ring: SocketFakeRing) -> None:
    def answer(name: str, message: Message) -> Any:
        if isinstance(message, m.Ring):  # with this limit, an attempt times out after 40 s
            return ring_is(message.req, ring.members, limits=(1024, 4 << 20, 120_000))
        return None if name in unresponsive else NotImplemented

    ring.answer, unresponsive = answer, []
    with dynamo.connect(ring.url, timeout=120) as kv:
        kv["a"] = 1
        unresponsive.append("n1")
        got: list[Any] = []
        thread = threading.Thread(target=lambda: got.append(kv.put("a", 2)))
        ring.frames.clear()
        thread.start()
        assert until(lambda: any(name == "n1" for name, _ in ring.frames), 10)
        ring.kill("n1")
        thread.join(10)
        assert got
        assert got[0].acked_by == ["n2"]


def test_both_drivers_enforce_deadlines() -> None:
    async def story(url: str) -> float:
        async with dynamo.connect_async(url, timeout=10) as kv:
            await kv.ping()
            began = time.monotonic()
            with pytest.raises(TimeoutError) as caught:
                await kv.put("k", 1, timeout=0.15)
            assert caught.value.maybe_applied  # type: ignore[attr-defined]
            return time.monotonic() - began

    with SocketFakeRing(answer=silent) as fake:
        with dynamo.connect(fake.url, timeout=10) as kv:
            kv.ping()
            began = time.monotonic()
            with pytest.raises(dynamo.QuorumTimeout):
                kv.get("k", timeout=0.15)
            assert 0.149 <= time.monotonic() - began < 5
        assert 0.149 <= asyncio.run(story(fake.url)) < 5


def test_deadline_block_spans_calls_and_cannot_be_extended() -> None:
    with SocketFakeRing(answer=silent) as fake, dynamo.connect(fake.url, timeout=30) as kv:
        kv.ping()
        began = time.monotonic()
        with dynamo.deadline(0.1), dynamo.deadline(60):
            for _ in range(3):
                with pytest.raises(dynamo.QuorumTimeout):
                    kv.get("k")
        assert time.monotonic() - began < 5
        with pytest.raises(dynamo.ConfigurationError):
            dynamo.deadline(0)


def test_connection_error_lists_each_unreachable_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_stalls(monkeypatch)
    with socket.socket() as taken:  # bound and not listening: connections are refused
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(dynamo.ConnectionFailed) as caught:
            dynamo.connect(f"dynamo://{address}", wait=0.1)
        assert list(caught.value.seeds) == [address]
        assert "no connection" in str(caught.value)
        assert isinstance(caught.value, ConnectionError)


def test_socket_with_a_key_opens_while_endpoints_of_closed_sockets_are_bound(tmp_path) -> None:
    """ZeroMQ can reuse a descriptor before it releases the endpoint that pyzmq named after it."""
    public, secret = (part.decode() for part in zmq.curve_keypair())
    key = {"name": "app", "public": public, "secret": secret, "server": public}
    assert write_secret(tmp_path / "app.key", key)
    with socket.socket() as taken, shared_context().socket(zmq.PAIR) as stale:
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        for descriptor in range(2_000):
            stale.bind(f"inproc://monitor.s-{descriptor}")
        url, key_file = f"dynamo://{address}", str(tmp_path / "app.key")
        with dynamo.connect(url, key=key_file, wait=0) as kv:
            with pytest.raises(dynamo.DynamoError):
                kv.get("k", timeout=0.2)
            assert list(kv._driver._sockets._monitors) == [address]


def test_quorum_unavailable_reports_required_and_alive_counts() -> None:
    def refuse(name: str, message: Message) -> Any:
        if isinstance(message, m.Ring):
            return NotImplemented
        return failed(message.req, m.UNAVAILABLE, "w=2 needs 2 nodes", required=2, received=1)

    with SocketFakeRing(answer=refuse) as fake, dynamo.connect(fake.url, timeout=10) as kv:
        with pytest.raises(dynamo.QuorumUnavailable) as caught:
            kv.put("k", 1)
        assert (caught.value.required, caught.value.alive) == (2, 1)
        assert not caught.value.maybe_applied
        with pytest.raises(dynamo.QuorumUnavailable, match="try r=1 or again later"):
            kv.get("k")


@pytest.mark.invariant("I21")
def test_via_talks_to_one_node_only(ring: SocketFakeRing) -> None:
    _, host, port = ring.members[2]
    for via in ("n3", f"{host}:{port}"):
        with dynamo.connect(ring.url, via=via, timeout=10) as kv:
            ring.frames.clear()
            kv.put_many({f"k{i}": i for i in range(50)})
            assert {name for name, _ in ring.frames} == {"n3"}


# --- threads ----------------------------------------------------------------------------------


def test_eight_threads_share_one_client(ring: SocketFakeRing) -> None:
    errors: list[BaseException] = []

    def work(kv: dynamo.Client, me: int) -> None:
        try:
            for i in range(150):
                kv.put(f"{me}-{i % 7}", (me, i))
                assert kv.get(f"{me}-{i % 7}") == (me, i)
            assert len(kv.get_many([f"{me}-{i}" for i in range(7)]).found) == 7
        except BaseException as error:
            errors.append(error)

    with dynamo.connect(ring.url, timeout=20) as kv:
        threads = [threading.Thread(target=work, args=(kv, me)) for me in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert not any(thread.is_alive() for thread in threads)
    assert errors == []


def test_follower_thread_takes_over_polling_when_the_leader_returns() -> None:
    """The leader returns while a follower is still waiting, so the follower must keep receiving."""
    release = threading.Event()

    def slow_for_some(name: str, message: Message) -> Any:
        if isinstance(message, m.Get) and message.key.endswith(b"slow") and not release.is_set():
            return None
        return NotImplemented

    with SocketFakeRing(answer=slow_for_some) as fake, dynamo.connect(fake.url, timeout=20) as kv:
        kv["slow"] = 1
        outcome: list[Any] = []

        def follow() -> None:
            with contextlib.suppress(dynamo.QuorumTimeout):
                outcome.append(kv.get("slow", timeout=0.4))
            outcome.append("ended")

        first = threading.Thread(target=lambda: _ignore_timeout(kv))
        second = threading.Thread(target=follow)
        first.start()
        second.start()
        first.join(10)
        second.join(10)
        assert outcome == ["ended"]
        release.set()
        assert kv["slow"] == 1


def test_the_leader_sends_the_requests_of_a_crowd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_driver, "AWAKE_CALLS_MIN", 1)
    monkeypatch.setattr(thread_driver, "POLL_S", 60)
    monkeypatch.setattr("dynamo.client.drivers.sockets.LOOK_MS", 60_000)
    senders, real_send = set(), sockets._send

    def send(self: Any, frame: bytes, *flags: int, **options: Any) -> None:
        if self.type == zmq.DEALER and b"crowd" in frame:
            senders.add(threading.current_thread())
        real_send(self, frame, *flags, **options)

    def lead() -> None:
        with contextlib.suppress(dynamo.ClientClosed):
            kv.get("unanswered")

    def answer(name: str, message: Message) -> Any:
        return None if getattr(message, "key", b"").endswith(b"unanswered") else NotImplemented

    with (
        SocketFakeRing(answer=answer) as fake,
        dynamo.connect(fake.url, wait=30, timeout=120) as kv,
    ):
        leader = threading.Thread(target=lead)
        leader.start()
        assert until(lambda: kv._driver._leader is not None, 30)
        monkeypatch.setattr(sockets, "_send", send)
        kv.put("crowd", 0)
        assert senders == {leader}
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda number: kv.put(f"crowd{number}", number), range(100)))
            assert list(pool.map(lambda number: kv[f"crowd{number}"], range(100))) == [*range(100)]
    leader.join()


def _ignore_timeout(kv: dynamo.Client) -> None:
    with contextlib.suppress(dynamo.QuorumTimeout):
        kv.get("slow", timeout=0.1)


def test_ctrl_c_in_the_leading_thread_leaves_the_client_usable() -> None:
    with SocketFakeRing(answer=silent) as fake, dynamo.connect(fake.url, timeout=20) as kv:
        kv.ping()
        begun = threading.Event()

        def press() -> None:
            begun.wait(5)
            while not fake.frames:
                time.sleep(0.001)
            os.kill(os.getpid(), signal.SIGINT)

        presser = threading.Thread(target=press)
        presser.start()
        begun.set()
        with pytest.raises(KeyboardInterrupt):
            kv.get("k")
        presser.join(5)
        assert kv._driver.engine.in_flight == 0
        fake.answer = None
        kv["k"] = 1
        assert kv["k"] == 1


def test_closing_ends_calls_of_other_threads() -> None:
    with SocketFakeRing(answer=silent) as fake:
        kv = dynamo.connect(fake.url, timeout=20)
        kv.ping()
        caught: list[BaseException] = []

        def call(key: str) -> None:
            try:
                kv.put(key, 1)
            except dynamo.ClientClosed as error:
                caught.append(error)

        threads = [threading.Thread(target=call, args=(key,)) for key in "abc"]
        for thread in threads:
            thread.start()
        while kv._driver.engine.in_flight < 3:
            time.sleep(0.001)
        kv.close()
        for thread in threads:
            thread.join(10)
        assert len(caught) == 3
        assert all(error.maybe_applied for error in caught)  # type: ignore[attr-defined]
        kv.close()
        with pytest.raises(dynamo.ClientClosed):
            kv.get("k")


def test_unclosed_client_warns_with_its_creation_site(ring: SocketFakeRing) -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        kv = dynamo.connect(ring.url, timeout=10)
        kv["a"] = 1
        del kv
        gc.collect()

        async def forgetful() -> None:
            await dynamo.connect_async(ring.url, timeout=10).put("a", 1)

        asyncio.run(forgetful())
        gc.collect()
    messages = [str(w.message) for w in caught]
    assert len(messages) == 2, "one for each client, and none for its sockets"
    assert all(f"unclosed dynamo client, made at {__file__}:" in text for text in messages)


# --- asyncio ----------------------------------------------------------------------------------


async def in_flight(kv: dynamo.AsyncClient, count: int) -> None:
    """Wait until the client has `count` requests in flight."""
    async with asyncio.timeout(10):
        while kv._driver.engine.in_flight < count:
            await asyncio.sleep(0.001)


def test_cancelled_call_is_no_longer_in_flight() -> None:
    async def story(url: str) -> None:
        async with dynamo.connect_async(url, timeout=20) as kv:
            await kv.ping()
            one = asyncio.ensure_future(kv.put("k", 1))
            many = asyncio.ensure_future(kv.put_many({f"k{i}": i for i in range(20)}))
            await in_flight(kv, 21)
            assert kv._driver.engine.in_flight == 21
            one.cancel()
            many.cancel()
            await asyncio.gather(one, many, return_exceptions=True)
            assert kv._driver.engine.in_flight == 0

    with SocketFakeRing(answer=silent) as fake:
        asyncio.run(story(fake.url))


def test_an_asyncio_client_belongs_to_one_open_loop(ring: SocketFakeRing) -> None:
    kv = dynamo.connect_async(ring.url, timeout=10)

    async def use() -> None:
        await kv.put("k", 1)

    with asyncio.Runner() as first:
        first.run(use())
        with pytest.raises(dynamo.ConfigurationError, match="one client per loop"):
            asyncio.run(use())
    for _ in range(20):
        asyncio.run(use())
    assert len(ring.clients) == 1, "it keeps its connections"
    asyncio.run(kv.aclose())
    with pytest.raises(dynamo.ClientClosed):
        asyncio.run(use())


def test_closing_ends_calls_of_other_tasks() -> None:
    async def story(url: str) -> None:
        kv = dynamo.connect_async(url, timeout=20)
        await kv.ping()
        job = asyncio.ensure_future(kv.put("k", 1))
        await in_flight(kv, 1)
        await kv.aclose()
        with pytest.raises(dynamo.ClientClosed):
            await job

    with SocketFakeRing(answer=silent) as fake:
        asyncio.run(story(fake.url))


def test_calls_beyond_max_in_flight_are_shed_but_batches_wait(ring: SocketFakeRing) -> None:
    async def story() -> None:
        async with dynamo.connect_async(ring.url, max_in_flight=10, timeout=10) as kv:
            await kv.ping()
            calls = (kv.put(f"k{i}", i) for i in range(30))
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert sum(isinstance(o, dynamo.Overloaded) for o in outcomes) == 20
            assert len((await kv.put_many({f"k{i}": i for i in range(200)})).found) == 200

    asyncio.run(story())


def test_large_values_across_many_frames_arrive_intact(ring: SocketFakeRing) -> None:
    async def story() -> None:
        async with dynamo.connect_async(ring.url, timeout=20) as kv:
            big = {f"k{i}": os.urandom(300_000) for i in range(20)}
            (await kv.put_many(big)).check()
            assert (await kv.get_many(big)).found == big

    asyncio.run(story())


def test_a_client_that_is_dropped_without_close_warns_and_does_not_hang():
    """Even if it is collected in a cycle, with its sockets and context finalized in any order."""
    script = """
import gc, dynamo
for _ in range(5):
    kv = dynamo.connect("dynamo://127.0.0.1:9")
    try:
        kv.get("k", timeout=0.05)
    except dynamo.DynamoError as error:
        ring = [kv, error]
        ring.append(ring)
    del kv, ring
    gc.collect()
print("done")
"""
    ran = subprocess.run(
        [sys.executable, "-W", "always", "-c", script], capture_output=True, text=True, timeout=30
    )
    assert ran.stdout == "done\n", ran.stderr
    assert "unclosed dynamo client" in ran.stderr


# --- membership changes -----------------------------------------------------------------------


class Changing:
    """Four nodes, of which three are members: first n1, n2, n3, and then n2, n3, n4."""

    def __init__(self) -> None:
        self.moved = False
        self.fake = SocketFakeRing(nodes=4, answer=self.answer)

    def answer(self, name: str, message: Message) -> Any:
        members = self.fake.members[1:] if self.moved else self.fake.members[:3]
        if isinstance(message, m.Ring):
            full = ring_is(message.req, members, version=2 if self.moved else 1)
            return replace(full, owners=b"") if message.known_version == full.version else full
        if name not in [member[0] for member in members]:
            return failed(message.req, m.NOT_A_MEMBER, f"{name} has left the ring")
        return NotImplemented

    @property
    def addresses(self) -> list[str]:
        return [f"{host}:{port}" for _, host, port in self.fake.members]


def follow(kv: dynamo.Client, changing: Changing) -> None:
    """Make requests, which refresh the ring, until the client has sockets to n2, n3, n4 only."""

    def followed() -> bool:
        kv["k"] = "following"
        return sorted(kv._driver._sockets._sockets) == sorted(changing.addresses[1:])

    assert until(followed, 10)


def test_blocking_client_follows_membership_changes() -> None:
    changing = Changing()
    with changing.fake as fake, dynamo.connect(fake.url_of("n1"), timeout=10) as kv:
        pool = kv._driver._sockets
        kv["k"] = 1
        assert sorted(pool._sockets) == sorted(changing.addresses[:3])
        old = [pool._sockets[address] for address in changing.addresses[:3]]
        changing.moved = True
        kv["k"] = 2  # rejected by n1, and stored by n2
        follow(kv, changing)
        for number in range(50):
            kv["k"] = number
        assert kv["k"] == 49
        assert sorted(pool._sockets) == sorted(changing.addresses[1:])
        assert [socket.closed for socket in old] == [True, False, False]
        fake.frames.clear()
        kv.put_many({f"k{number}": number for number in range(50)}, raise_on_error=True)
        assert "n1" not in [name for name, _ in fake.frames]


def test_threads_share_a_client_during_membership_changes() -> None:
    changing = Changing()
    errors: list[BaseException] = []
    over = threading.Event()

    def work(kv: dynamo.Client, me: int) -> None:
        try:
            number = 0
            while not over.is_set() or number < 5:
                number += 1
                kv.put(f"k{me}", number)
                assert kv.get(f"k{me}") == number
        except BaseException as error:
            errors.append(error)

    with changing.fake as fake, dynamo.connect(fake.url_of("n2"), timeout=20) as kv:
        threads = [threading.Thread(target=work, args=(kv, me)) for me in range(6)]
        for thread in threads:
            thread.start()
        for moved in (True, False, True):  # clients ignore the step back to an older version
            time.sleep(0.3)
            changing.moved = moved
        over.set()
        for thread in threads:
            thread.join(30)
        assert not any(thread.is_alive() for thread in threads)
        assert errors == []
        follow(kv, changing)


def test_asyncio_client_follows_membership_changes() -> None:
    changing = Changing()

    async def story(fake: SocketFakeRing) -> None:
        async with dynamo.connect_async(fake.url_of("n1"), timeout=10) as kv:
            pool = kv._driver._sockets
            await kv.put("k", 1)
            changing.moved = True
            await kv.put("k", 2)
            async with asyncio.timeout(10):
                while sorted(pool._sockets) != sorted(changing.addresses[1:]):
                    await kv.put("k", 2)
            for number in range(50):
                await asyncio.gather(*[kv.put(f"k{at}", number) for at in range(4)])
            assert await kv.get("k3") == 49
            assert sorted(pool._sockets) == sorted(changing.addresses[1:])
            fake.frames.clear()
            await kv.put_many({f"k{number}": number for number in range(50)}, raise_on_error=True)
            assert "n1" not in [name for name, _ in fake.frames]

    with changing.fake as fake:
        asyncio.run(story(fake))


def test_node_that_leaves_can_still_answer_a_pending_request() -> None:
    changing = Changing()
    release = threading.Event()
    ordinary = changing.answer

    def slow_for_one(name: str, message: Message) -> Any:
        if isinstance(message, m.Put) and message.key.endswith(b"slow") and name == "n1":
            release.wait(5)
            return NotImplemented
        return ordinary(name, message)

    changing.fake.answer = slow_for_one
    with changing.fake as fake, dynamo.connect(fake.url_of("n1"), timeout=10) as kv:
        kv["k"] = 1
        pool, gone = kv._driver._sockets, changing.addresses[0]
        slow = threading.Thread(target=lambda: kv.put("slow", 1))
        slow.start()
        changing.moved = True
        release.set()  # one thread serves all fake nodes, and it answers this put first
        slow.join(10)
        assert not slow.is_alive()
        kv["k"] = 2
        follow(kv, changing)
        assert gone not in pool._sockets
        assert fake.values
