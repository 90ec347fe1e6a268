"""`watch` over sockets, against node processes."""

from __future__ import annotations

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo
from dynamo.client.protocol import waits
from dynamo.client.watching import watcher

pytestmark = [pytest.mark.net, pytest.mark.timeout(180), pytest.mark.thorough]


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=3, durability="memory", partitions=8) as running:
        yield running


@pytest.fixture
def no_polling(monkeypatch):
    """Make notifications the only way to learn of a change."""
    for name in ("POLL_MS", "DEGRADED_MS", "REFRESH_MS"):
        monkeypatch.setattr(watcher, name, 3_600_000)


@pytest.mark.usefixtures("no_polling")
def test_a_thread_follows_a_key_until_the_watch_or_the_client_is_closed(ring):
    with ThreadPoolExecutor() as pool, ring.client(timeout=10) as kv:
        watch, other = kv.watch("threads"), kv.watch("unchanged")
        assert not next(watch).exists
        unfinished = pool.submit(list, other)
        for number in range(20):
            waiting = pool.submit(next, watch)
            kv["threads"] = number
            assert waiting.result(30).value == number
        rest = pool.submit(list, watch)
        kv.ping()
        watch.close()
        assert rest.result(30) == []
    assert isinstance(unfinished.exception(), dynamo.ClientClosed)


@pytest.mark.usefixtures("no_polling")
def test_a_signal_handler_closes_a_waiting_watch(ring, monkeypatch):
    monkeypatch.setattr(waits, "TIMER_STEP_MS", 3_600_000)  # only an interrupt ends the timer
    with ring.client(timeout=10) as kv:
        watch = kv.watch("signals")
        next(watch)
        before = signal.signal(signal.SIGUSR1, lambda *_: watch.close())
        sender = threading.Timer(0.2, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
        sender.start()
        try:
            assert list(watch) == []
        finally:
            sender.join()
            signal.signal(signal.SIGUSR1, before)


@pytest.mark.usefixtures("no_polling")
def test_cancelled_tasks_leave_nothing_in_flight_and_their_watches_resume(ring):
    async def main():
        async with ring.async_client(timeout=10, max_in_flight=60) as kv:
            watches = [kv.watch("tasks") for _ in range(50)]
            await asyncio.gather(*map(anext, watches))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*map(anext, watches)), 0.1)
            await asyncio.sleep(0)
            assert not kv._driver.engine.operations.active
            waiting = asyncio.gather(*(watch.poll(30) for watch in watches))
            await kv.put("tasks", 1)
            assert {entry.value for entry in await waiting} == {1}

    asyncio.run(main())
