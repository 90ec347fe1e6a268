"""The cases in which a get and a put lose another client's change, or leave a sibling."""

import asyncio
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo
from dynamo.testing import FakeAsyncClient, FakeClient
from tests.docs.limits.steps import small_ring

pytestmark = pytest.mark.thorough

STARLETTE_PROGRAM = """
import asyncio, contextvars, threading
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route
from dynamo.testing import FakeClient

def in_thread(context, call, *arguments):
    thread = threading.Thread(target=call, args=arguments, context=context)
    thread.start()
    thread.join()

async def view(request):
    kv = FakeClient()
    other = FakeClient(share=kv)
    in_thread(contextvars.copy_context(), kv.get, "k")
    other["k"] = "theirs"
    in_thread(contextvars.Context(), kv.get, "k")  # not a part of the request
    in_thread(contextvars.copy_context(), kv.put, "k", "mine")
    print(*sorted(other.read("k").siblings))
    return Response()

async def send(message):
    pass

if {is_connected_early}:
    FakeClient().get("k")
scope = dict(type="http", method="GET", path="/", headers=[])
asyncio.run(Starlette(routes=[Route("/", view)])(scope, None, send))
"""


@pytest.fixture
def kv():
    fake = FakeClient()
    fake["k"] = "first"
    return fake


def write_elsewhere(kv):
    FakeClient(share=kv)["k"] = "theirs"


def stored(kv):
    return sorted(FakeClient(share=kv).read("k").siblings)


def in_thread(call, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call, *arguments).result()


@pytest.mark.parametrize("is_read_again", [False, True])
def test_a_thread_without_a_read_uses_that_of_a_third_thread(kv, is_read_again):
    value = in_thread(kv.get, "k")
    write_elsewhere(kv)
    if is_read_again:
        in_thread(kv.get, "k")
    in_thread(kv.put, "k", f"{value} changed")
    assert stored(kv) == ["first changed", *["theirs"] * (not is_read_again)]


def test_a_finished_read_is_not_found_on_a_loop_with_its_own_task_factory(kv):
    client = FakeAsyncClient(share=kv)

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_task_factory(lambda loop, coro, **more: asyncio.Task(coro, loop=loop, **more))
        read = asyncio.create_task(client.get("k"))
        await asyncio.sleep(0.01)
        write_elsewhere(kv)
        third = asyncio.create_task(client.get("k"))
        await asyncio.sleep(0.01)
        await client.put("k", f"{await read} changed")
        await third

    asyncio.run(main())
    assert stored(kv) == ["first changed"]


@pytest.mark.parametrize("is_connected_early", [False, True])
def test_a_request_from_before_the_first_use_of_a_client_has_separate_callers(is_connected_early):
    program = STARLETTE_PROGRAM.format(is_connected_early=is_connected_early)
    siblings = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert siblings == ["mine", *["theirs"] * is_connected_early]


def test_a_pool_thread_that_inherits_its_context_belongs_to_a_request(kv):
    """Threads inherit their context by default on free-threaded Python."""
    with dynamo.request():
        value = kv["k"]
        write_elsewhere(kv)
        thread = threading.Thread(target=kv.get, args=["k"], context=contextvars.copy_context())
        thread.start()
        thread.join()
        kv["k"] = f"{value} changed"
    assert stored(kv) == ["first changed"]


def test_a_tasks_own_read_counts_if_it_awaits_a_later_one_after_that_has_finished(kv):
    client = FakeAsyncClient(share=kv)

    async def load():
        return await client.get("k")

    async def main():
        await client.get("k")
        write_elsewhere(kv)
        later = asyncio.create_task(load())
        await asyncio.sleep(0.01)
        await client.put("k", f"{await later} changed")

    asyncio.run(main())
    assert stored(kv) == ["theirs", "theirs changed"]


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_session_from_a_token_has_forgotten_its_overlapping_puts(is_restored):
    async def main(kv):
        session = dynamo.Session()
        view = kv.with_session(session)
        await view.get("k")
        await asyncio.gather(view.put("k", "a"), view.put("k", "b"))
        if is_restored:
            view = kv.with_session(dynamo.Session.from_token(session.to_token()))
        await view.put("k", "last")

    with small_ring() as ring:
        ring.run_async(main)
        assert len(ring.client().read("k").siblings) == 1 + is_restored
