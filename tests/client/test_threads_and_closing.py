"""Deadlines, closing and shared handles when several threads use one client."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest

import dynamo
from dynamo.embedded.pidfile import until
from dynamo.sim import Ring
from tests.support.fakes.socket_ring import SocketFakeRing, silent

pytestmark = pytest.mark.thorough


def test_closing_a_client_ends_scans_and_waits_in_other_threads() -> None:
    for wait in (lambda kv: list(kv.scan()), lambda kv: kv.wait_converged(60)):
        with SocketFakeRing(answer=silent) as fake:
            kv = dynamo.connect(fake.url, wait=10, timeout=60)
            ended: list[object] = []

            def run(kv: Any = kv, wait: Any = wait, ended: list[object] = ended) -> None:
                try:
                    wait(kv)
                except dynamo.DynamoError as error:
                    ended.append(error)

            thread = threading.Thread(target=run, daemon=True)
            thread.start()
            assert until(lambda kv=kv: kv._driver.engine.in_flight > 0, 10)
            kv.close()
            thread.join(10)
            assert ended, "it goes on for ever"


def test_short_call_times_out_while_another_thread_polls_for_a_long_one() -> None:
    took: list[float] = []

    def short(kv: dynamo.Client) -> None:
        began = time.monotonic()
        with pytest.raises(dynamo.QuorumTimeout):
            kv.get("short", timeout=0.15)
        took.append(time.monotonic() - began)

    with SocketFakeRing(answer=silent) as fake, dynamo.connect(fake.url, wait=5) as kv:
        long = threading.Thread(
            target=lambda: kv.get_many(["long"], timeout=6, raise_on_error=False)
        )
        long.start()
        assert until(lambda: bool(fake.frames), 10)
        time.sleep(0.3)  # past the hedged read, after which the leader has no early timer
        second = threading.Thread(target=short, args=[kv])
        second.start()
        second.join(5)
        assert took, "it has not ended"
        assert took[0] < 0.6
        long.join(10)


def test_invalid_address_fails_calls_without_hanging() -> None:
    import asyncio

    async def ask() -> None:
        async with dynamo.connect_async("dynamo://{host}:7001") as kv:
            await kv.get("a", timeout=0.3)

    with pytest.raises(dynamo.DynamoError):
        asyncio.run(asyncio.wait_for(ask(), 5))
    with dynamo.connect("dynamo://{host}:7001") as kv, pytest.raises(dynamo.DynamoError):
        kv.get("a", timeout=0.3)


def test_client_closed_during_a_batch_reports_every_key() -> None:
    with SocketFakeRing() as fake, dynamo.connect(fake.url, wait=5, timeout=10) as kv:
        seen: list[int] = []

        def stop(done: int) -> None:
            seen.append(done)
            kv.close()

        results = kv.put_many(
            {f"k{i}": i for i in range(2_000)}, progress=stop, raise_on_error=False
        )
        assert seen
        assert len(results.found) + len(results.failed) == 2_000
        assert results.found
        assert results.failed


def test_threads_may_share_the_handle_of_a_map() -> None:
    with Ring(nodes=3) as ring, ring.client() as kv:
        stats = kv.map("stats")
        first, second = stats._begin(), None
        first.counter("a").increment()

        def other() -> None:
            nonlocal second
            with stats as fields:
                second = fields
                fields.counter("b").increment()

        thread = threading.Thread(target=other)
        thread.start()
        thread.join()
        stats._end(None)
        assert stats.value == {"a": 1, "b": 1}
