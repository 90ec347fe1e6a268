"""Cookies, expiry and configuration in the Flask and ASGI session adapters."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from markupsafe import Markup
from starlette.middleware import sessions

import dynamo
from dynamo.integrations.asgi import SessionMiddleware
from dynamo.integrations.connections import Location
from dynamo.testing import FakeAsyncClient, FakeClient
from tests.support.applications.web_apps import flask_app


def test_frameworks_are_imported_only_on_use() -> None:
    program = (
        "import dynamo, sys; dynamo.integrations.asgi.SessionMiddleware;"
        "assert not {'django', 'flask', 'starlette'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_locations(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    url, kv = "dynamo://127.0.0.1:1/app", FakeClient()
    monkeypatch.setenv("DYNAMO_URL", url)
    stores = None, kv, tmp_path, url, kv.bucket("app")
    assert [Location(store, "own").bucket for store in stores] == ["own"] * 3 + ["app"] * 2
    for wrong in "127.0.0.1:1", "redis://127.0.0.1", "dynamo:/x", [url], FakeAsyncClient():
        with pytest.raises(dynamo.ConfigurationError):
            Location(wrong, "own")


def test_flask_honours_cookie_settings() -> None:
    app = flask_app(FakeClient())
    settings = {"NAME": "id", "DOMAIN": "localhost", "SAMESITE": "Strict", "PARTITIONED": True}
    app.config.update({f"SESSION_COOKIE_{name}": value for name, value in settings.items()})
    browser = app.test_client()
    assert "Set-Cookie" not in browser.get("/show").headers
    cookie, attributes = browser.get("/set:a:1").headers["Set-Cookie"].split("; ", 1)
    assert cookie.startswith("id=")
    assert attributes == "Domain=localhost; Secure; HttpOnly; Path=/; SameSite=Strict; Partitioned"
    assert browser.get("/show").headers["Vary"] == "Cookie"
    browser.get("/logout")
    assert browser.get_cookie("id") is None


def test_flask_keeps_types_and_nested_changes() -> None:
    browser = flask_app(FakeClient()).test_client()
    with browser.session_transaction() as session:
        session["message"] = ("info", Markup("<b>"))
    browser.get("/append:seen:tea")
    browser.get("/append:seen:jam")
    with browser.session_transaction() as session:
        assert session == {"message": ("info", "<b>"), "seen": ["tea", "jam"]}
        assert isinstance(session["message"][1], Markup)


@pytest.mark.parametrize("sliding", [True, False])
def test_flask_reads_cost_one_request_and_can_extend_the_expiry(sliding: bool) -> None:
    kv = FakeClient()
    app = flask_app(kv)
    app.config.update(PERMANENT_SESSION_LIFETIME=1000, SESSION_REFRESH_EACH_REQUEST=sliding)
    browser = app.test_client()
    browser.get("/set:_permanent:yes")
    assert "Expires" in browser.get("/rotate").headers["Set-Cookie"]
    calls = len(kv.calls)
    assert ("Set-Cookie" in browser.get("/show").headers) == sliding
    assert len(kv.calls) == calls + 1
    kv.advance(600)
    assert browser.get("/show").json
    kv.advance(600)
    assert bool(browser.get("/show").json) == sliding


@pytest.mark.parametrize("client", [FakeClient, FakeAsyncClient])
def test_asgi_cookies_expiry_and_websockets(client: Any) -> None:
    kv = client()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["fields"]:
            scope["session"].update(scope["fields"])
        if scope["type"] == "http":
            await send({"type": "http.response.start", "headers": [(b"vary", b"Accept")]})

    middleware = SessionMiddleware(
        app, kv, session_cookie="id", max_age=60, same_site="strict", https_only=True
    )

    async def call(cookie: bytes, kind: str = "http", **fields: int) -> tuple[Any, Any]:
        headers: dict[bytes, bytes] = {}

        async def send(message: Any) -> None:
            headers.update(message["headers"])

        cookies = [(b"cookie", b'bad="{\xff'), (b"cookie", cookie)]
        scope = {"type": kind, "headers": cookies, "fields": fields}
        await middleware(scope, None, send)
        return scope["session"], headers

    async def main() -> None:
        assert await call(b"") == ({}, {b"vary": b"Accept"})
        assert not kv.calls
        cookie, attributes = (await call(b"", a=1))[1][b"set-cookie"].split(b"; ", 1)
        assert attributes == b"Max-Age=60; path=/; httponly; samesite=strict; secure"
        assert await call(cookie) == ({"a": 1}, {b"vary": b"Accept, Cookie"})
        assert len(kv.calls) == 2
        assert await call(cookie, "websocket") == ({"a": 1}, {})
        kv.advance(61)
        assert (await call(cookie))[0] == {}

    asyncio.run(main())


@pytest.mark.parametrize(
    "statement",
    [
        *("s.update(a=1)", "s.update({'a': 1})", "s.update()", "s |= {'a': 1}", "s['a'] = 1"),
        *("s.setdefault('a', 2)", "s.setdefault('c')", "s.pop('a')", "s.pop('c', None)"),
        *("del s['a']", "s.popitem()", "s.clear()", "s.mark_modified()", "s.get('a')"),
        *("s.setdefault('a', s.pop('a'))", "s.setdefault(*s.popitem())"),
    ],
)
def test_asgi_sessions_are_renewed_by_the_same_calls_as_in_starlette(statement: str) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        exec(scope["statement"], {"s": scope["session"]})
        await send({"type": "http.response.start", "headers": []})

    def call(middleware: Any, statement: str, cookie: bytes) -> tuple[Any, bytes]:
        headers: dict[bytes, bytes] = {}

        async def send(message: Any) -> None:
            headers.update(message["headers"])

        scope = {"type": "http", "headers": [(b"cookie", cookie)], "statement": statement}
        asyncio.run(middleware(scope, None, send))
        return scope["session"], headers.get(b"set-cookie", b"")

    kv, outcomes = FakeClient(), []
    for middleware in sessions.SessionMiddleware(app, "x"), SessionMiddleware(app, kv, max_age=99):
        cookie = call(middleware, "s.update(a=1, b=2)", b"")[1].partition(b";")[0]
        kv.advance(60)
        session, header = call(middleware, statement, cookie)
        outcomes.append((dict(session), session.modified, session.accessed, bool(header)))
    assert outcomes[0] == outcomes[1]
    kv.advance(60)
    assert call(middleware, "", cookie)[0] == (session if header else {})


@pytest.mark.parametrize(
    "options", [{"max_age": 0}, {"same_site": "x"}, {"path": "/\r\n"}, {"session_cookie": "a;b"}]
)
def test_asgi_rejects_invalid_options(options: dict[str, Any]) -> None:
    with pytest.raises(dynamo.ConfigurationError):
        SessionMiddleware(None, FakeClient(), **options)
