"""Client options, lists of locations, IGNORE_EXCEPTIONS and the settings of the Redis backends."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import flask
import flask_caching
import pytest

import dynamo
from dynamo.client.errors import NoSuchCall
from dynamo.embedded.processes import NodeFailed
from dynamo.integrations import connections
from dynamo.integrations.asgi import SessionMiddleware
from dynamo.integrations.cache_errors import IgnoredErrors
from dynamo.integrations.connections import Location, joined
from dynamo.integrations.django.cache import DynamoCache
from dynamo.integrations.flask import DynamoSessionInterface
from dynamo.sim import Ring
from dynamo.testing import FakeAsyncClient, FakeClient
from tests.integrations.failures import failure
from tests.integrations.flask_caches import flask_cache
from tests.support.applications.web_apps import flask_app

pytestmark = pytest.mark.thorough

A, B = "dynamo://127.0.0.1:1", "dynamo://127.0.0.1:2"
BOTH = f"{A},127.0.0.1:2"
IGNORE = {"IGNORE_EXCEPTIONS": True}


@pytest.fixture(autouse=True)
def close_clients() -> Iterator[None]:
    yield
    connections.close_all()


def test_the_timeout_option_applies_to_caches_and_flask_sessions() -> None:
    with Ring(nodes=1) as ring:
        options = {"timeout": 0.3}
        app = flask_app()
        app.session_interface = DynamoSessionInterface(ring.client(), **options)
        app.testing = True
        gets = [
            DynamoCache(ring.client(), {"OPTIONS": options}).get,
            flask_cache(ring.client(), CACHE_OPTIONS=options).get,
            app.test_client().get,
        ]
        ring.kill("n1")
        for get in gets:
            assert failure(ring, get, "/set:a:1")[1] == pytest.approx(0.3, abs=0.01)


def test_options_override_the_url_and_share_connections_if_they_can() -> None:
    plain, quick, small = (
        Location(f"{A}/pages?timeout=2s&tries=2", "own", options).open()
        for options in ({}, {"timeout": 0.1, "bucket": "other"}, {"max_in_flight": 5})
    )
    assert (plain.name, plain._calls.options.timeout_ms) == ("pages", 2000)
    assert (quick.name, quick._calls.options.timeout_ms) == ("other", 100)
    assert (small._calls.options.max_in_flight, small._calls.options.tries) == (5, 2)
    assert plain._driver.engine is quick._driver.engine is not small._driver.engine


@pytest.mark.net
def test_a_directory_takes_options(tmp_path: Path) -> None:
    DynamoCache(tmp_path, {"OPTIONS": {"max_in_flight": 5}}).set("a", 1)
    assert DynamoCache([tmp_path], {}).get("a") == 1
    with pytest.raises(dynamo.ConfigurationError):
        DynamoCache(tmp_path, {"OPTIONS": {"r": 9}}).get("a")


@pytest.mark.parametrize(
    "options", [{"timeout": "soon"}, {"via": "n1"}, {"IGNORE_EXCEPTIONS": "no"}]
)
def test_invalid_options_are_rejected_at_startup(options: dict[str, Any]) -> None:
    kv = FakeClient()
    for create in (
        lambda: DynamoCache(kv, {"OPTIONS": options}),
        lambda: flask_cache(kv, CACHE_OPTIONS=options),
        lambda: DynamoSessionInterface(kv, **options),
        lambda: SessionMiddleware(None, kv, **options),
        lambda: SessionMiddleware(None, FakeAsyncClient(), **options),
    ):
        with pytest.raises(dynamo.ConfigurationError):
            create()


def test_django_warns_about_unknown_options() -> None:
    with pytest.warns(UserWarning, match="'socket_timeout'.*did you mean 'timeout'"):
        cache = DynamoCache(FakeClient(), {"OPTIONS": {"socket_timeout": 1, "bucket": "pages"}})
    assert cache._cache._bucket.name == "pages"


@pytest.mark.parametrize(
    ("location", "url"),
    [
        ([A, B], BOTH),
        (("127.0.0.1:1", "127.0.0.1:2"), BOTH),
        (f"{A}; {B}", BOTH),
        (f"{A}/pages?r=1,{B}/pages?r=1", f"{BOTH}/pages?r=1"),
        ([f"{A}/pages", B], f"{BOTH}/pages"),
        (f"{BOTH}?r=1", f"{BOTH}?r=1"),
        (["./a,b"], "./a,b"),
        ([], None),
    ],
)
def test_lists_of_locations(location: Any, url: str | None) -> None:
    assert joined(location) == url


@pytest.mark.parametrize(
    "location", [[f"{A}/a", f"{B}/b"], [f"{A}?r=1", f"{B}?r=2"], [A, "./data"], [A, "redis://b"]]
)
def test_inconsistent_locations_are_rejected(location: Any) -> None:
    with pytest.raises(dynamo.ConfigurationError):
        DynamoCache(location, {})


def test_django_ignores_failures(caplog: pytest.LogCaptureFixture) -> None:
    with Ring(nodes=1) as ring:
        cache = DynamoCache(ring.client(), {"OPTIONS": IGNORE})
        with pytest.raises(ValueError, match="not found"):
            cache.incr("a")
        with pytest.raises(TypeError):
            cache.set("a", threading.Lock())
        cache.set("a", 1)
        ring.kill("n1")
        assert (cache.get("a", 7), cache.get_many("a"), "a" in cache) == (7, {}, False)
        assert [record.name for record in caplog.records] == ["dynamo.integrations"] * 3
        assert (cache.add("b", 1), cache.touch("a"), cache.delete("a")) == (False, False, False)
        assert [cache.incr("a"), cache.decr("a"), cache.set("a", 2)] == [None] * 3
        assert [cache.delete_many("a"), cache.clear()] == [None] * 2
        assert (cache.set_many({"a": 2}), cache.get_or_set("a", 5)) == (["a"], 5)
        ring.start("n1")
        assert cache.get("a") == 1


def subclasses(kind: type) -> set[type]:
    return {kind}.union(*map(subclasses, kind.__subclasses__()))


def test_every_error_class_is_ignored_except_mistakes_in_the_program() -> None:
    raised = set()
    for kind in subclasses(dynamo.DynamoError) | {ValueError, KeyboardInterrupt}:
        try:
            with IgnoredErrors(True):
                raise kind("failed")
        except kind:
            raised.add(kind)
    mistakes = {dynamo.CodecError, dynamo.KeyMissing, NoSuchCall, dynamo.WrongType}
    mistakes |= {dynamo.ClientForked, *subclasses(dynamo.ConfigurationError)}
    assert raised == mistakes | {ValueError, KeyboardInterrupt}
    assert NodeFailed in subclasses(dynamo.DynamoError) - raised
    with pytest.raises(dynamo.BatchError), IgnoredErrors(True):
        raise dynamo.BatchError("failed", {"a": dynamo.DiskFull(""), "b": dynamo.CodecError("")})


@pytest.mark.parametrize("name", ["IGNORE_EXCEPTIONS", "ignore_exceptions"])
def test_flask_caching_ignores_failures(name: str) -> None:
    with Ring(nodes=1) as ring:
        cache = flask_cache(ring.client(), CACHE_OPTIONS={name: True}).cache
        ring.kill("n1")
        assert [cache.get("a"), *cache.get_many("a"), cache.inc("a"), cache.dec("a")] == [None] * 4
        assert [cache.set("a", 1), cache.add("a", 1), cache.has("a")] == [False] * 3
        assert [cache.delete("a"), cache.clear()] == [False] * 2
        assert cache.set_many({"a": 1}) == cache.delete_many("a") == []


def test_an_oversized_set_deletes_the_old_value_only_if_errors_are_ignored() -> None:
    with Ring(nodes=1, value_bytes_max=1024) as ring:
        kv, large = ring.client(), "x" * 2000
        for cache in DynamoCache(kv, {"OPTIONS": IGNORE}), flask_cache(kv, CACHE_OPTIONS=IGNORE):
            cache.set_many(dict.fromkeys("abc", 1))
            cache.set("a", large)
            cache.set_many({"b": large})
            assert not cache.add("c", large)
            assert [cache.get(key) for key in "abc"] == [None, None, 1]
        strict = DynamoCache(kv, {})
        with pytest.raises(dynamo.ValueTooLarge):
            strict.set("c", large)
        assert strict.get("c") == 1


def test_cache_ignore_errors_applies_only_to_delete_many() -> None:
    with Ring(nodes=1) as ring:
        cache = flask_cache(ring.client(), CACHE_IGNORE_ERRORS=True)
        ring.kill("n1")
        assert cache.delete_many("a") == []
        with pytest.raises(dynamo.ConnectionFailed):
            cache.get("a")


def test_flask_caching_settings_of_the_redis_backend() -> None:
    kv, tenant = FakeClient(), "a"
    config = {
        "CACHE_TYPE": "dynamo.integrations.flask_caching.DynamoCache",
        "CACHE_ARGS": [kv],
        "CACHE_KEY_PREFIX": lambda: tenant,
        "CACHE_DEFAULT_TIMEOUT": -1,
    }
    cache = flask_caching.Cache(flask.Flask(__name__), config=config)
    cache.set("key", 1)
    tenant = "b"
    assert cache.get("key") is None
    kv.advance(1000)
    assert flask_cache(kv, CACHE_KEY_PREFIX="a").get("key") == 1


def test_settings_of_flask_session() -> None:
    app = flask_app(FakeClient().bucket("shop-sessions"))
    app.config.update(SESSION_PERMANENT=True, SESSION_KEY_PREFIX="shop:")
    browser = app.test_client()
    with pytest.warns(UserWarning, match="SESSION_KEY_PREFIX"):
        assert "Set-Cookie" not in browser.get("/show").headers
    assert "Expires" in browser.get("/set:a:1").headers["Set-Cookie"]
    browser.get("/logout")
    assert browser.get_cookie("session") is None
