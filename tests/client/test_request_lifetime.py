"""Requests and deadlines end with their block, also in the copies of their context."""

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Annotated

import pytest
from fastapi import Depends, FastAPI
from flask import Flask

import dynamo
import dynamo.sim
from dynamo.client import deadlines
from dynamo.client.causality import scopes
from dynamo.testing import FakeClient
from dynamo.testing.fakestore import FakeStore


@pytest.fixture
def kv():
    kv = FakeClient()
    write_elsewhere(kv, "old")
    return kv


def write_elsewhere(kv, value):
    with dynamo.request():
        kv["k"] = value


def in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.mark.parametrize("bind", ["context", "in_request"])
def test_each_job_that_outlives_a_request_has_its_own_copy_of_the_reads(kv, bind):
    def save(value):
        kv[f"unread by {value}"] = kv["k"] = value

    with dynamo.request():
        kv.get("k")
        context, bound = contextvars.copy_context(), dynamo.in_request(save)
    write_elsewhere(kv, "theirs")
    kv.get("k")
    for value in "first", "second":
        in_thread(bound, value) if bind == "in_request" else in_thread(context.run, save, value)
    assert kv.read("k").siblings == ["second", "first", "theirs"]


def test_a_job_that_outlives_a_request_prefers_its_later_read(kv):
    async def job():
        await asyncio.gather(asyncio.create_task(read()))
        return kv.put("k", "mine").siblings

    async def read():
        kv.get("k")

    async def main():
        with dynamo.request():
            kv.get("k")
            task = asyncio.create_task(job())
        write_elsewhere(kv, "new")
        return await task

    assert asyncio.run(main()) == []


def test_a_job_that_outlives_a_request_replaces_the_requests_overlapping_puts():
    async def main(kv):
        await kv.put("k", "old")
        with dynamo.request():
            await kv.get("k")
            await asyncio.gather(*(kv.put("k", number) for number in range(3)))
            task = asyncio.create_task(kv.put("k", "last"))
        return (await task).siblings

    with dynamo.sim.Ring(nodes=1, partitions=1) as ring:
        assert ring.run_async(main) == [[]]


def test_threads_that_have_inherited_a_flask_request_are_separate_after_it(kv):
    app, contexts = Flask("shop"), []

    @app.get("/")
    def index():
        contexts.extend(contextvars.copy_context() for _ in range(2))
        return "ok"

    assert app.test_client().get("/").text == "ok"
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        workers = list(zip((first, second), contexts, strict=True))
        for pool, context in workers:
            pool.submit(context.run, kv.get, "k").result()
        for number, (pool, context) in enumerate(workers):
            pool.submit(context.run, kv.put, "k", number).result()
    assert kv.read("k").siblings == [1, 0]


def test_a_wsgi_request_lasts_until_its_body_is_closed(kv):
    def app(environ, start_response):
        def body():
            in_thread(read, "k")
            write_elsewhere(kv, "theirs")
            yield from kv.put("k", "mine").siblings

        read = dynamo.in_request(kv.get)
        return body()

    assert list(dynamo.per_request(app)({}, None)) == ["mine", "theirs"]


def test_a_deadline_ends_in_copies_of_its_context_and_an_outer_one_remains(kv):
    with dynamo.deadline(100):
        with dynamo.deadline(1):
            context = contextvars.copy_context()
        assert 50_000 < context.run(deadlines.until_ms, 900_000) - deadlines.now_ms() <= 100_000
        kv.advance(2)
        assert context.run(kv.get, "k") == "old"
    assert context.run(deadlines.until_ms, 900_000) - deadlines.now_ms() > 100_000


async def post(app, path):
    async def receive():
        return {"type": "http.request"}

    async def send(message):
        assert message.get("status", 200) == 200

    scope = {"type": "http", "method": "POST", "path": path, "headers": [], "query_string": b""}
    await app(scope, receive, send)


@pytest.mark.parametrize("setup", ["none", "middleware", "mounted"])
def test_a_read_in_a_fastapi_dependency_counts_for_its_request_only(kv, setup):
    api, both_have_read, turn = FastAPI(), threading.Barrier(2), asyncio.Lock()

    def load():
        value = kv["k"]
        both_have_read.wait(60)
        return value

    @api.post("/add/{item}")
    async def add(item: str, value: Annotated[str, Depends(load)]):
        async with turn:
            kv["k"] = f"{value} {item}"

    app = api
    if setup == "middleware":
        api.add_middleware(dynamo.per_request)
    elif setup == "mounted":
        app = FastAPI()
        app.mount("/", api)

    async def serve():
        await asyncio.gather(post(app, "/add/jam"), post(app, "/add/milk"))

    asyncio.run(serve())
    assert sorted(kv.read("k").siblings) == ["old jam", "old milk"]


@pytest.mark.parametrize("outer", ["middleware", "request"])
def test_a_read_around_a_starlette_application_counts_inside_it(kv, outer):
    api = FastAPI()
    api.post("/")(lambda: kv.put("k", "mine") and None)

    def reading(app):
        async def call(scope, receive, send):
            kv.get("k")
            write_elsewhere(kv, "theirs")
            await app(scope, receive, send)

        return call

    async def serve():
        if outer == "request":
            with dynamo.request():
                await post(reading(api), "/")
        else:
            api.add_middleware(dynamo.per_request)
            api.add_middleware(reading)
            await post(api, "/")

    asyncio.run(serve())
    assert kv.read("k").siblings == ["mine", "theirs"]


def test_a_request_that_inherits_the_context_of_a_running_one_is_separate(kv):
    api = FastAPI()

    @api.post("/first")
    async def first():
        kv.get("k")
        write_elsewhere(kv, "theirs")
        await asyncio.create_task(post(api, "/second"))

    api.post("/second")(lambda: kv.put("k", "plain") and None)
    asyncio.run(post(api, "/first"))
    assert kv.read("k").siblings == ["plain"]


def test_a_block_that_ends_in_another_context_does_not_end_the_request_there():
    with dynamo.request():
        block = dynamo.request()
        contextvars.copy_context().run(block.__enter__)
        contextvars.copy_context().run(block.__exit__, None, None, None)
        assert scopes.entered() is not None


def test_a_block_ends_although_a_generator_is_still_inside_another():
    def generator():
        with dynamo.request():
            yield

    with dynamo.request():
        next(unfinished := generator())
    assert scopes.entered() is None
    unfinished.close()


def test_per_request_does_not_evaluate_annotations():
    def application(environ: Undefined, start_response: Undefined):  # noqa: F821
        return [b"hello"]

    assert dynamo.per_request(application)({}, None) == [b"hello"]


def test_a_get_that_outlives_its_request_records_its_write_back_in_that_request(kv):
    kv.put("k", "other", context=None)
    request = ExitStack()
    request.enter_context(dynamo.request())

    def merge_and_end_request(values):
        request.close()
        return max(values)

    assert (
        kv.bucket("default", merge=merge_and_end_request).with_options(write_back=True).get("k")
        == "other"
    )
    write_elsewhere(kv, "later")
    in_thread(kv.put, "k", "plain")
    assert kv.read("k").siblings == ["plain"]


def end_request_during_next_call(monkeypatch):
    request, perform = ExitStack(), FakeStore.perform
    request.enter_context(dynamo.request())
    monkeypatch.setattr(FakeStore, "perform", lambda *args: request.close() or perform(*args))


@pytest.mark.parametrize("call", ["get", "read"])
def test_a_read_that_outlives_its_request_is_no_read_of_other_threads(kv, monkeypatch, call):
    end_request_during_next_call(monkeypatch)
    getattr(kv, call)("k")
    write_elsewhere(kv, "later")
    in_thread(kv.put, "k", "plain")
    assert kv.read("k").siblings == ["plain"]


def test_an_update_that_outlives_its_request_keeps_the_reads_of_threads(kv, monkeypatch):
    kv.set("s").add("read")
    assert kv.set("s").value == {"read"}
    end_request_during_next_call(monkeypatch)
    kv.set("s").add("unread")
    kv.delete("s")
    assert kv.set("s").value == {"unread"}
