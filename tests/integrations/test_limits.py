"""The storage for `limits`, alone and under Flask-Limiter and slowapi."""

import os
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import flask
import flask_limiter
import limits
import pytest
from limits import strategies
from limits.storage import storage_from_string

import dynamo
from dynamo.integrations.limits import DynamoStorage
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.support.applications.web_apps import serve

pytestmark = pytest.mark.thorough

FIVE = limits.parse("5/minute")
LIMIT = 150


@pytest.fixture
def kv(monkeypatch):
    """A fake ring, whose clock `limits` uses too. It starts at the beginning of a minute."""
    kv = FakeClient()
    began_ms = kv._calls.clock.wall_ms()
    monkeypatch.setattr(time, "time", lambda: 6_000 + (kv._calls.clock.wall_ms() - began_ms) / 1e3)
    return kv


def test_clear_removes_the_hits_of_another_process_since_a_read():
    with Ring(nodes=3) as ring:
        storage, other = DynamoStorage(ring.client()), DynamoStorage(ring.client())
        storage.incr("k", 60)
        assert storage.get("k") == 1
        other.incr("k", 60)
        storage.clear("k")
        assert other.get("k") == 0


def test_a_hit_that_loses_the_start_of_two_windows_does_not_reset_the_count(kv, monkeypatch):
    storage, other = DynamoStorage(kv), DynamoStorage(kv)
    add, windows = storage._cache.add, iter([0.1, 60])

    def add_too_late(key, data, ttl):
        other.incr(key, seconds := next(windows), 5)
        is_added = add(key, data, ttl)
        kv.advance(1 if seconds < 1 else 0)
        return is_added

    monkeypatch.setattr(storage._cache, "add", add_too_late)
    assert storage.incr("ada", 60) == 6


def test_fixed_window_begins_with_its_first_hit(kv):
    limiter = strategies.FixedWindowRateLimiter(DynamoStorage(kv))
    assert limiter.hit(FIVE, "ada", cost=3)
    kv.advance(59)
    assert [limiter.hit(FIVE, "ada") for _ in range(3)] == [True, True, False]
    assert limiter.get_window_stats(FIVE, "ada") == (pytest.approx(6_060, abs=0.5), 0)
    assert limiter.test(FIVE, "bob")
    kv.advance(2)
    assert limiter.hit(FIVE, "ada", cost=5)
    limiter.clear(FIVE, "ada")
    assert limiter.hit(FIVE, "ada")
    assert (limiter.storage.check(), limiter.storage.reset()) == (True, 1)


def test_sliding_window_weights_the_previous_one(kv):
    limiter = strategies.SlidingWindowCounterRateLimiter(DynamoStorage(kv))
    assert [limiter.hit(FIVE, "ada") for _ in range(7)] == [True] * 5 + [False] * 2
    kv.advance(90)
    assert [limiter.hit(FIVE, "ada") for _ in range(4)] == [True] * 3 + [False]
    limiter.clear(FIVE, "ada")
    assert limiter.get_window_stats(FIVE, "ada").remaining == 5


def test_moving_window_is_refused_with_the_alternatives(kv):
    with pytest.raises(NotImplementedError, match="sliding-window-counter"):
        strategies.MovingWindowRateLimiter(DynamoStorage(kv))


@pytest.mark.net
def test_unreachable_ring_fails_the_check_and_raises_a_storage_error():
    with dynamo.local(nodes=1, durability="memory") as ring:
        storage = storage_from_string(ring.url, wrap_exceptions=True, timeout=0.3)
        ring.kill("n1")
        assert not storage.check()
        with pytest.raises(limits.errors.StorageError):
            storage.incr("key", 60)


@pytest.mark.net
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_slowapi_needs_only_the_url():
    slowapi = pytest.importorskip("slowapi")
    from starlette.requests import Request

    with dynamo.local(nodes=1, durability="memory") as ring:
        limiter = slowapi.Limiter(lambda: "ada", storage_uri=f"{ring.url}?timeout=10s")
        view = limiter.limit("1/minute")(lambda request: "ok")
        assert view(Request({"type": "http", "path": "/"})) == "ok"
        with pytest.raises(slowapi.errors.RateLimitExceeded):
            view(Request({"type": "http", "path": "/"}))


def limited_app() -> flask.Flask:
    app = flask.Flask(__name__)
    app.config["RATELIMIT_STORAGE_URI"] = os.environ["DYNAMO_URL"]
    app.config["RATELIMIT_STRATEGY"] = os.environ["STRATEGY"]
    limits_of_all = [f"{LIMIT} per year"]
    flask_limiter.Limiter(lambda: flask.request.path, app=app, default_limits=limits_of_all)
    app.add_url_rule("/<user>", "index", lambda user: "ok")
    return app


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_flask_limiter_under_gunicorn_keeps_its_limit_while_a_node_is_killed(strategy, monkeypatch):
    monkeypatch.setenv("STRATEGY", strategy)
    threads = 8
    with (
        dynamo.local(nodes=3) as ring,
        serve("limited", f"{ring.url}?timeout=10s", module=__name__) as host,
    ):

        def statuses(user: str, kill_at: int) -> Counter[int]:
            def request(number: int) -> int:
                if number == kill_at:
                    ring.kill("n1")  # the coordinator of every key
                with closing(HTTPConnection(host, timeout=60)) as connection:
                    connection.request("GET", f"/{user}")
                    return connection.getresponse().status

            with ThreadPoolExecutor(threads) as pool:
                return Counter(pool.map(request, range(2 * LIMIT)))

        assert statuses("healthy", -1) == {200: LIMIT, 429: LIMIT}
        counts = statuses("failing", LIMIT // 2)
        assert counts.keys() == {200, 429}
        assert abs(counts[200] - LIMIT) <= 2 * threads


def admitted_by_sites(count, hits, pause_s=0.0):
    """Repeat hits in these sites, by number, until a limit of 20 is exhausted everywhere."""
    limit, names = limits.parse("20/day"), ["eu", "us", "asia"][:count]
    with Ring(sites=dict.fromkeys(names, 3), rtt=0.3, partitions=1, seed=1) as ring:
        storages = [DynamoStorage(ring.client(site=name)) for name in names]
        limiters = [strategies.FixedWindowRateLimiter(storage) for storage in storages]
        assert all(storage.check() for storage in storages)  # connects
        admitted = 0
        while passed := sum(limiters[site].hit(limit, "ada") for site in hits):
            admitted += passed
            ring.advance(pause_s)
        return admitted


@pytest.mark.parametrize("count", [2, 3])
def test_each_site_admits_up_to_the_whole_limit(count):
    assert 20 * (count - 1) < admitted_by_sites(count, range(count)) <= 20 * count


def test_limiters_that_use_the_same_site_are_exact():
    assert admitted_by_sites(2, [0, 0]) == 20


def test_a_hit_in_another_site_does_not_erase_a_burst():
    assert admitted_by_sites(2, [0] * 8 + [1], pause_s=0.3) <= 2 * 20


def test_a_limiter_reads_the_greatest_count_of_all_sites():
    with Ring(sites={"eu": 3, "us": 3}, rtt=0.8, partitions=1, seed=1) as ring:
        eu, us = (DynamoStorage(ring.client(site=name)) for name in ring.sites)
        assert eu.check()
        assert us.check()
        eu.incr("ada", 60, amount=20)
        us.incr("ada", 60)
        ring.advance(3)
        assert (eu.get("ada"), us.get("ada")) == (20, 20)
