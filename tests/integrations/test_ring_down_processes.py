"""The web backends with real nodes that are killed or stalled, and their clients' life cycle."""

import asyncio
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.integrations import connections
from dynamo.integrations.asgi import SessionMiddleware
from dynamo.integrations.django.cache import DynamoCache
from tests.integrations.visit_counter import count_visits, visit

pytestmark = [pytest.mark.net, pytest.mark.thorough]
NOT_SENT = "the call was not sent"


@pytest.fixture(autouse=True)
def close_clients() -> Iterator[None]:
    yield
    connections.close_all()


def error_of(cache: DynamoCache) -> dynamo.DynamoError | None:
    try:
        cache.get("a")
    except dynamo.DynamoError as error:
        return error
    return None


@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.parametrize("stop", ["kill", "pause"])
def test_threads_fail_fast_and_recover(stop: str, is_known: bool) -> None:
    with dynamo.local(nodes=1) as ring, ThreadPoolExecutor(8) as pool:
        cache = DynamoCache([ring.url], {"OPTIONS": {"wait": 1}})
        if is_known:
            cache.set("a", 1)
        getattr(ring, stop)("n1")
        first = error_of(cache)
        assert isinstance(first, dynamo.ConnectionFailed | dynamo.QuorumTimeout)
        for error in pool.map(error_of, [cache] * 100):
            assert (type(error), NOT_SENT in str(error)) == (type(first), True)
        ring.start("n1")
        wait_until(lambda: error_of(cache) is None, 20, 0.05)
        assert error_of(cache) is None


def test_a_forked_child_does_not_inherit_an_outage() -> None:
    with dynamo.local(nodes=1) as ring, ring.client() as kv:
        cache = DynamoCache(kv, {})
        ring.kill("n1")
        assert NOT_SENT in str([error_of(cache), error_of(cache)][1])
        ring.start("n1")
        if (pid := os.fork()) == 0:
            os._exit(NOT_SENT in str(error_of(cache)))
        assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.parametrize("kind", ["url", "blocking", "asyncio"])
def test_asgi_fails_fast_without_the_default_executor(kind: str) -> None:
    async def main(ring: Any, kv: Any) -> None:
        unusable = ThreadPoolExecutor(1)
        unusable.shutdown()
        asyncio.get_running_loop().set_default_executor(unusable)
        async with ring.async_client() as async_kv:
            store = {"url": ring.url, "blocking": kv, "asyncio": async_kv}[kind]
            app = SessionMiddleware(count_visits, store, timeout=2)
            _, cookie = await visit(app)
            ring.kill("n1")
            for is_fast in False, True:
                visits = [visit(app, cookie) for _ in range(20)]
                errors = await asyncio.gather(*visits, return_exceptions=True)
                assert (NOT_SENT in str(errors[0])) == is_fast
                assert all(isinstance(error, dynamo.DynamoError) for error in errors)

    with dynamo.local(nodes=1) as ring, ring.client() as kv:
        asyncio.run(main(ring, kv))


def test_asgi_has_one_client_per_open_loop(tmp_path: Path) -> None:
    app = SessionMiddleware(count_visits, tmp_path)
    _, cookie = asyncio.run(visit(app))
    assert [asyncio.run(visit(app, cookie))[0] for _ in range(3)] == [2, 3, 4]
    (clients,) = connections._async_clients.values()
    assert len(clients) == 1
    barrier = threading.Barrier(3, timeout=30)

    async def visit_together() -> int:
        _, own = await visit(app)
        barrier.wait()
        return (await visit(app, own))[0]

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda _: asyncio.run(visit_together()), range(3))) == [2] * 3
    assert len(clients) == 3
    if (pid := os.fork()) == 0:
        try:
            os._exit(asyncio.run(visit(app, cookie))[0])
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 5
