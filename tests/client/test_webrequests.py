"""Each web framework request automatically gets its own `dynamo.request()` scope."""

from __future__ import annotations

import asyncio
import contextvars
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from types import ModuleType
from typing import Any

import pytest
from flask import Flask, stream_with_context
from flask.sessions import SecureCookieSessionInterface
from werkzeug.routing import BaseConverter

import dynamo
from dynamo.client.causality import frameworks, scopes
from dynamo.testing import FakeClient

pytestmark = pytest.mark.thorough


def seen_twice(ask: Callable[[str], Any], kv: FakeClient) -> list[Any]:
    """Return the siblings left after one request reads, a second writes, and a third writes.

    If the requests shared a scope with each other or with this thread, the last write would use the
    context of the first value, and leave the second as a sibling.
    """
    kv["k"] = 1
    with dynamo.request():
        kv["k"]
    ask("/read")
    with dynamo.request():
        kv["k"] = 2
    ask("/write")
    with dynamo.request():
        return kv.read("k").siblings


@pytest.mark.parametrize("way", ["signals", "wrapped"])
def test_flask(way: str) -> None:
    kv, app = FakeClient(), Flask("shop")
    if way == "wrapped":
        app.wsgi_app = dynamo.per_request(app.wsgi_app)  # type: ignore[method-assign]

    @app.get("/read")
    def read() -> str:
        return str(kv["k"])

    @app.get("/write")
    def write() -> str:
        kv["k"] = 3
        return "ok"

    client = app.test_client()
    assert seen_twice(client.get, kv) == [3]
    assert scopes.entered() is None


DJANGO = """
import sys, types
from django.conf import settings
settings.configure(ROOT_URLCONF="urls", ALLOWED_HOSTS=["*"], SECRET_KEY="x")
from django.http import HttpResponse
from django.test import Client
from django.urls import path
import django, dynamo
from dynamo.client.causality import scopes
from dynamo.testing import FakeClient
django.setup()
kv = FakeClient()
inside = []
def read(request):
    inside.append(scopes.entered() is not None)
    return HttpResponse(str(kv["k"]))
def write(request):
    kv["k"] = 3
    return HttpResponse("ok")
urls = sys.modules["urls"] = types.ModuleType("urls")
urls.urlpatterns = [path("read", read), path("write", write)]
client = Client()
kv["k"] = 1
client.get("/read")
with dynamo.request():
    kv["k"] = 2
client.get("/write")
with dynamo.request():
    print(inside, kv.read("k").siblings)
"""


def test_django() -> None:
    done = subprocess.run([sys.executable, "-c", DJANGO], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("[True] [3]\n", "")


def test_starlette() -> None:
    from starlette.applications import Starlette
    from starlette.responses import PlainTextResponse
    from starlette.routing import Route

    kv = FakeClient()

    async def read(request: Any) -> PlainTextResponse:
        return PlainTextResponse(str(await asyncio.to_thread(lambda: kv["k"])))

    def write(request: Any) -> PlainTextResponse:  # runs in the framework's thread pool
        kv["k"] = 3
        return PlainTextResponse("ok")

    app = Starlette(routes=[Route("/read", read), Route("/write", write)])
    app.add_middleware(dynamo.per_request)

    async def ask(path: str) -> list[Any]:
        sent: list[Any] = []

        async def receive() -> Any:
            return {"type": "http.request", "body": b"", "more_body": False}

        async def send(message: Any) -> None:
            sent.append(message)

        scope = {
            "type": "http", "method": "GET", "path": path, "raw_path": path.encode(),
            "query_string": b"", "headers": [], "http_version": "1.1", "scheme": "http",
            "server": ("a", 80), "client": ("b", 1), "root_path": "",
        }  # fmt: skip
        await app(scope, receive, send)
        assert sent[0]["status"] == 200
        return sent

    assert seen_twice(lambda path: asyncio.run(ask(path)), kv) == [3]


def test_streamed_body_runs_in_its_request_scope() -> None:
    kv = FakeClient()
    kv["k"] = "old"
    closed = []

    def app(environ: Any, start_response: Any) -> Iterator[bytes]:
        try:
            yield kv["k"].encode()
            kv["k"] = "mine"
            yield b"!"
        finally:
            closed.append(scopes.entered() is not None)

    body: Any = dynamo.per_request(app)({}, lambda *_: None)
    assert next(body) == b"old"
    assert scopes.entered() is None
    with dynamo.request():
        kv["k"] = "theirs"
    assert next(body) == b"!"
    body.close()
    assert closed == [True]
    with dynamo.request():
        assert sorted(kv.read("k").siblings) == ["mine", "theirs"]


def test_list_and_file_wrapper_bodies_are_returned_unwrapped() -> None:
    class Wrapper(list[bytes]):
        pass

    for body in ([b"a"], Wrapper()):
        app = dynamo.per_request(lambda environ, start_response, body=body: body)
        assert app({"wsgi.file_wrapper": Wrapper}, None) is body


def test_framework_detection_does_not_change_the_current_request() -> None:
    FakeClient()  # subscribes to Flask's request signals
    app = Flask("shop")

    @app.get("/")
    def same() -> str:
        before = scopes.entered()
        frameworks.join_request()
        return str(before is not None and scopes.entered() is before)

    assert app.test_client().get("/").text == "True"


def test_a_flask_that_is_still_being_imported_does_no_harm(monkeypatch: Any) -> None:
    monkeypatch.setitem(sys.modules, "flask", ModuleType("flask"))
    frameworks.join_request()
    assert scopes.entered() is None


@pytest.mark.parametrize("in_app_context", [False, True])
@pytest.mark.parametrize("write_in", ["view", "save_session", "stream"])
@pytest.mark.parametrize("read_in", ["open_session", "converter", "view"])
def test_a_read_in_any_phase_of_a_flask_request_protects_its_write(
    read_in: str, write_in: str, in_app_context: bool
) -> None:
    kv, app = FakeClient(), Flask("shop")
    kv["k"] = "old"

    def phase(name: str) -> str:
        if name == read_in:
            assert kv["k"] == "old"
            with dynamo.request():
                kv["k"] = "theirs"
        if name == write_in:
            kv["k"] = "mine"
        return name

    class Sessions(SecureCookieSessionInterface):
        def open_session(self, *_: Any) -> Any:
            phase("open_session")
            return self.session_class()

        def save_session(self, *_: Any) -> None:
            phase("save_session")

    class Converter(BaseConverter):
        def to_python(self, value: str) -> str:
            # Flask matches the URL again when a streamed body restores the request context.
            return phase(unmatched.pop()) if unmatched else value

    unmatched = ["converter"]
    app.session_interface = Sessions()
    app.url_map.converters["item"] = Converter

    @app.get("/<item:name>")
    def view(name: str) -> Any:
        phase("view")
        return stream_with_context(phase(part) for part in ["stream"])

    with app.app_context() if in_app_context else nullcontext():
        assert app.test_client().get("/tea").text == "stream"
    assert scopes.entered() is None
    assert sorted(kv.read("k").siblings) == ["mine", "theirs"]


def test_closing_an_abandoned_request_does_not_end_the_current_one() -> None:
    def stream() -> Iterator[None]:
        with dynamo.request():
            yield

    abandoned = stream()
    contextvars.Context().run(next, abandoned)
    with dynamo.request() as current:
        abandoned.close()  # as the garbage collector does
        assert scopes.entered().request is current
    assert scopes.entered() is None
    own = stream()
    next(own)
    own.close()
    assert scopes.entered() is None
