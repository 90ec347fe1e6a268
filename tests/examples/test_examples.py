"""The programs in `dynamo.examples`: their output, and their guarantees under faults."""

from __future__ import annotations

import inspect
from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo import examples
from dynamo.examples import devices
from dynamo.examples.cache import Cache
from dynamo.examples.cart import Cart
from dynamo.examples.features import Features
from dynamo.examples.limiter import Limiter
from dynamo.examples.websessions import Browser, Sessions, merge_sessions, shop
from dynamo.testing import FakeClient, Ring, check_merge
from tests.support.docs.pages import DOCS

STORIES = {
    "cache": """\
  (cache miss: computing the report)
First:            1,024 carts
Another process:  1,024 carts
  (cache miss: computing the report)
After 2 s:        1,024 carts
  (cache miss: computing the report)
All nodes down:   1,024 carts
""",
    "cart": """\
Ada's cart:             {'soap': 1, 'tea': 2}
Network partition: her phone adds milk; her laptop adds tea and removes the soap.
The phone shows:        {'milk': 1, 'soap': 1, 'tea': 2}
The laptop shows:       {'tea': 3}
After the merge:        {'milk': 1, 'tea': 3}
""",
    "features": """\
At first:                       False
Enabled, but still cached:      False
5 s later:                      True
4 of 5 nodes are dead:          True
""",
    "limiter": """\
Ada calls 8 times, and 5 are allowed in 10 s: yes yes yes yes yes no no no
Bob has a separate limit:                     yes
Ada again, in the next window:                yes
Counters of past windows that were deleted:   2
""",
    "shop": """\
Ada looks at tea:       {'item': 'tea'}
She adds it:            ['tea']
Jam, on another server: ['tea', 'jam']
Her home page:          {'hello': 'ada', 'last': 'tea'}
Her cart:               ['tea', 'jam']
""",
    "websessions": """\
Ada logs in:                      {'user': 'ada'}
Session on another server:        {'user': 'ada'}
She selects the dark theme ...
... and logs out before it loads: {}
Both changes are kept:            {'theme': 'dark'}
Another visitor:                  {}
""",
}


DEVICES = """\
Listed:               {'door': 'locked', 'lamp': 'off'}
Followed:             {'door': 'locked', 'lamp': 'off'}
A replica is killed:  {'door': 'locked', 'lamp': 'on'}
A partition heals:    {'door': 'open', 'lamp': 'on'}
A node has joined:    {'door': 'open'}
Listed:               {'door': 'open'}
"""


@pytest.mark.net
@pytest.mark.thorough
@pytest.mark.timeout(300)
def test_devices_are_listed_and_followed_through_a_kill_a_partition_and_a_join(capsys):
    with dynamo.local(nodes=3, partitions=8) as ring:
        devices.main(ring)
    assert capsys.readouterr().out == DEVICES


@pytest.mark.thorough
@pytest.mark.parametrize("name", STORIES)
def test_example_prints_its_expected_output(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    main = import_module(f"dynamo.examples.{name}").main
    with Ring(nodes=5) as ring:
        time = {"clock": lambda: ring.now_ms / 1000, "sleep": ring.advance}
        main(
            ring, **{name: time[name] for name in inspect.signature(main).parameters & time.keys()}
        )
    assert capsys.readouterr().out == STORIES[name]


def test_every_example_has_expected_output_and_is_documented() -> None:
    modules = {path.stem for path in Path(examples.__file__).parent.glob("*.py")} - {"__init__"}
    assert modules == {*STORIES, "devices"}
    pages = (examples.__doc__, (DOCS / "developing/client.md").read_text("utf-8"))
    assert all(f"dynamo.examples.{name}" in str(page) for name in modules for page in pages)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_cart_keeps_acknowledged_additions_under_faults(seed: int) -> None:
    sure: Counter[str] = Counter()
    maybe: Counter[str] = Counter()

    def shopper(kv: dynamo.Client) -> None:
        cart = Cart(kv, "ada")
        for item in ("tea", "milk", "soap") * 5:
            try:
                cart.add(item)
                sure[item] += 1
            except dynamo.DynamoError:
                maybe[item] += 1

    with Ring(nodes=5, seed=seed, faults="storm") as ring:
        ring.run(shopper, shopper, shopper)
        ring.heal()
        ring.wait_converged()
        quantities = Cart(ring.client(), "ada").items()
    assert sum(sure.values()) > 30
    for item in ("tea", "milk", "soap"):
        assert sure[item] <= quantities[item] <= sure[item] + maybe[item]


def test_rate_limit_holds_for_concurrent_calls() -> None:
    allowed: list[bool] = []

    def caller(kv: dynamo.Client) -> None:
        limiter = Limiter(kv, calls=10, seconds=60, unsure=False, clock=lambda: 0.0)
        allowed.extend(limiter.allow("ada") for _ in range(6))

    with Ring(nodes=5) as ring:
        ring.run(*[caller] * 4)
    assert 5 <= sum(allowed) <= 10


def test_limiter_returns_its_configured_fallback_when_unavailable() -> None:
    kv = FakeClient()
    kv.fail(None, dynamo.QuorumUnavailable, times=None)
    assert [Limiter(kv, 1, 60, unsure=unsure).allow("ada") for unsure in (True, False)] == [
        True,
        False,
    ]


def test_session_merge_is_consistent_and_unknown_ids_are_not_adopted() -> None:
    users = [{"user": (1, "ada")}, {"user": (2, None)}, {"user": (2, 7), "theme": (1, "dark")}]
    check_merge(merge_sessions, *users, tries=0)
    kv = FakeClient()
    server = Sessions(shop, kv)
    thief = Browser()
    thief._cookies["session"] = "chosen"
    assert thief.get(server, "/set/user/eve") == "{'user': 'eve'}"
    assert thief._cookies["session"].value != "chosen"
    assert "chosen" not in kv.bucket("sessions")
    kv.fail(None, dynamo.QuorumUnavailable, op="put")
    with pytest.raises(dynamo.QuorumUnavailable):
        thief.get(server, "/drop/user")


def test_feature_flags_and_cache_work_while_the_ring_is_unavailable() -> None:
    kv: Any = FakeClient()
    features = Features(kv, "shop", fresh_s=0.0)
    features.switch("new", True)
    assert features.is_on("new")
    cache = Cache(kv, ttl=10)
    assert [cache.get("k", lambda: None), cache.get("k", lambda: 1 / 0)] == [None, None]
    kv.fail(None, dynamo.Overloaded, times=None)
    assert features.is_on("new")
    assert cache.get("k", lambda: 3) == 3


def test_cache_forgets_a_value_that_another_process_has_stored() -> None:
    with Ring(nodes=1, partitions=1) as ring:
        here, there = Cache(ring.client(), ttl=10), Cache(ring.client(), ttl=10)
        here.get("k", lambda: "first")
        ring.advance(11)
        there.get("k", lambda: "outdated")
        here.forget("k")
        assert there.get("k", lambda: "current") == "current"


def test_request_concurrent_with_a_login_does_not_log_the_user_out() -> None:
    with FakeClient() as kv:
        site, browser = Sessions(shop, kv), Browser()

        def picture() -> None:
            browser.get(site, "/")

        browser.get(site, "/set/user/ada", picture)
        assert "ada" in browser.get(site, "/")


def test_unrelated_cookies_do_not_break_the_session() -> None:
    with FakeClient() as kv:
        site = Sessions(shop, kv)
        headers: dict[str, str] = {}

        def ask(path: str, cookies: str = "") -> str:
            def start(status: str, given: list[tuple[str, str]]) -> None:
                headers.update(given)

            return b"".join(site({"PATH_INFO": path, "HTTP_COOKIE": cookies}, start)).decode()

        ask("/set/user/ada")
        mine = headers["Set-Cookie"].partition(";")[0]
        for others in ('prefs={"a":1}', "version=2", "a/b=c"):
            assert "ada" in ask("/", f"{others}; {mine}")


def test_separate_limiters_count_independently() -> None:
    with FakeClient() as kv:
        hourly = Limiter(kv, calls=3, seconds=3_600, clock=lambda: 1e9)
        quick = Limiter(kv, calls=3, seconds=60, clock=lambda: 1e9)
        login = Limiter(kv, calls=3, seconds=60, name="login", clock=lambda: 1e9)
        for limit in (hourly, quick, login):
            assert [limit.allow("ada") for _ in range(4)] == [True, True, True, False]
        quick.sweep()
        assert not hourly.allow("ada")
