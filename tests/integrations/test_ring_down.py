"""The web backends fail fast while the whole ring is down, in simulated time."""

import pytest

import dynamo
from dynamo.integrations.django.cache import DynamoCache
from dynamo.sim import Ring
from tests.integrations.failures import failure
from tests.support.applications.web_apps import flask_app

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.parametrize(("stop", "restart"), [("kill", "start"), ("pause", "resume")])
@pytest.mark.parametrize("nodes", [1, 5])
def test_calls_fail_fast_until_a_node_returns(
    nodes: int, stop: str, restart: str, is_known: bool
) -> None:
    with Ring(nodes=nodes) as ring:
        kv = ring.client()
        cache = DynamoCache(kv, {})
        if is_known:
            cache.set("secret", 1)
        for node in ring.nodes:
            getattr(ring, stop)(node)
        first, took = failure(ring, cache.set, "secret", 2)
        assert took == pytest.approx(1, abs=0.01)
        assert failure(ring, cache.get, "a")[1] <= 0.251
        for call in cache.get, cache.get_many, cache.incr, cache.delete, lambda _: cache.clear():
            error, took = failure(ring, call, "a")
            assert (type(error), error.maybe_applied) == (type(first), False)
            assert "secret" not in str(error)
            assert took < 0.03
            ring.advance(0.07)
        assert failure(ring, kv.get, "a")[1] > 0.9  # the client's other users still wait
        getattr(ring, restart)("n1")
        ring.advance(1)
        if nodes > 1:  # too few for a quorum
            assert "was not sent" not in str(failure(ring, cache.get, "a")[0])
        for node in ring.nodes[1:]:
            getattr(ring, restart)(node)
        cache.set("a", 3)
        assert cache.get("a") == 3


@pytest.mark.parametrize("stop", ["kill", "pause"])
def test_one_reachable_node_keeps_calls_going(stop: str) -> None:
    with Ring(nodes=5) as ring:
        cache = DynamoCache(ring.client(tries=1), {})
        cache.get("a")
        for node in ring.nodes[1:]:
            getattr(ring, stop)(node)
        for key in "abcdefgh":
            assert "was not sent" not in str(failure(ring, cache.get, key)[0])


def test_a_close_deadline_is_not_an_outage() -> None:
    with Ring(nodes=1) as ring:
        cache = DynamoCache(ring.client(), {})
        cache.set("a", 1)
        ring.pause("n1")
        with dynamo.deadline(0.01):
            failure(ring, cache.get, "a")
        assert failure(ring, cache.get, "a")[1] > 0.9


def test_flask_sessions_fail_fast() -> None:
    with Ring(nodes=1) as ring:
        app = flask_app(ring.client())
        app.testing = True
        browser = app.test_client()
        browser.get("/set:user:ada")
        ring.kill("n1")
        waits = [failure(ring, browser.get, "/show")[1] for _ in range(5)]
        assert sum(waits) < 1.1
        ring.start("n1")
        assert browser.get("/show").json == {"user": "ada"}
