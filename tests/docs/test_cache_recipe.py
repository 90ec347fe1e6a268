"""The cache recipe in conflicts.md, and the error that a cache without it gets."""

import asyncio
import json
import threading

import pytest

import dynamo
import dynamo.sim
from dynamo.testing import FakeClient
from tests.support.docs.pages import DOCS, blocks

pytestmark = pytest.mark.thorough

REQUESTS = 4
REMEDY = "get(key, merge=dynamo.merge.newest)"


@pytest.fixture
def recipe():
    """The names that the recipe defines before it starts a ring."""
    page = (DOCS / "developing/conflicts.md").read_text("utf-8")
    (text,) = (block.text for block in blocks(page) if "def cached(" in block.text)
    names = {}
    exec(text.partition("\nwith dynamo.local")[0], names)
    return names


@pytest.fixture
def ring():
    with dynamo.sim.Ring(nodes=3, partitions=1, seed=1) as ring:
        yield ring


def miss_together(ring, recipe, buckets, page):
    def render(key):
        ring.advance(0.1)
        return page

    return ring.run(*(lambda _, x=x: recipe["cached"](x, "home", render) for x in buckets))


def test_simultaneous_misses_and_invalidations(ring, recipe):
    buckets = [ring.client().bucket("pages") for _ in range(REQUESTS)]
    buckets[0].set_properties(conflicts="newest")
    for version in range(10):
        assert miss_together(ring, recipe, buckets, version) == [version] * REQUESTS
        assert buckets[-1].get("home") == version
        buckets[version % REQUESTS].delete("home")


def test_both_remedies_for_equal_siblings_work(ring, recipe):
    buckets = [ring.client().bucket("pages") for _ in range(REQUESTS)]
    miss_together(ring, recipe, buckets, "page")
    with pytest.raises(dynamo.ConflictError) as raised:
        buckets[0].get("home")
    assert REMEDY in raised.value.hint
    assert buckets[0].get("home", merge=dynamo.merge.newest) == "page"
    buckets[0].set_properties(conflicts="newest")
    assert buckets[1].get("home") == "page"


def test_the_error_does_not_suggest_discarding_different_siblings():
    kv = FakeClient()
    kv.conflict("home", "one", "another")
    with pytest.raises(dynamo.ConflictError) as raised:
        kv.get("home")
    assert REMEDY not in raised.value.hint


async def http_get(app, path):
    sent = []

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "method": "GET", "path": path, "headers": [], "query_string": b""}
    await app(scope, asyncio.Event().wait, send)
    return sent[0]["status"], json.loads(sent[1]["body"])


@pytest.mark.net
def test_simultaneous_fastapi_requests(recipe):
    api, cached = recipe["api"], recipe["cached"]
    all_missed = threading.Barrier(REQUESTS, timeout=60)

    def render(key):
        all_missed.wait()
        return key.title()

    async def request_together():
        return await asyncio.gather(*(http_get(api, "/pages/home") for _ in range(REQUESTS)))

    recipe["cached"] = lambda pages, key, _: cached(pages, key, render)
    with dynamo.local(nodes=1, partitions=4, durability="memory") as ring:
        pages = api.state.pages = ring.client(timeout=30).bucket("pages")
        pages.set_properties(conflicts="newest")
        for _ in range(10):
            for _ in "miss", "hit":
                assert asyncio.run(request_together()) == [(200, "Home")] * REQUESTS
            pages.delete("home")
            assert pages.get("home") is None
