"""Long polls, against a real ring."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from dynamo.client.protocol.outcomes import shown_key
from dynamo.client.watching.watcher import Watcher
from dynamo.frontends.gateway import limits, pages
from tests.support.servers.gateway import Api, cause, gateway_for, running
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture
def polled(api, gateway):
    """Start a long poll at the current version, make a change, and return the response."""

    def poll(path, change):
        etag = api.get(path).headers["ETag"]
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(api.get, f"{path}&wait=300s", if_none_match=etag)
            until(lambda: gateway.worker.waits.used or waiting.done())
            change()
            return waiting.result()

    yield poll
    assert gateway.worker.waits.used == gateway.worker.requests.used == 0


def test_a_wait_ends_when_a_key_is_created_changed_or_deleted(polled, kv):
    assert polled("/keys/k?r=2", lambda: kv.put("k", 1)).json() == 1
    assert polled("/keys/k?r=2", lambda: kv.put("k", 2, context=None)).status == 409
    kv.read("k")
    assert polled("/keys/k?r=2", lambda: kv.delete("k")).status == 404
    assert polled("/counters/k?r=2", kv.counter("k").increment).json() == {"value": 1}
    assert polled("/keys/k?r=2", lambda: kv.delete("k")).status == 404


def test_a_wait_ends_when_the_value_expires(api, kv):
    kv.put("k", 1, ttl=0.3)
    assert api.get("/keys/k?wait=300s", if_none_match="*").status == 404


@pytest.mark.parametrize("path", ["/keys/k", "/groups/g/keys"])
def test_a_wait_without_a_change_is_a_304(api, path):
    etag = api.get(f"{path}?wait=300s").headers["ETag"]
    reply = api.get(f"{path}?wait=100ms", if_none_match=etag)
    assert (reply.status, reply.headers["ETag"]) == (304, etag)
    assert api.get(f"{path}?wait=300s", if_none_match='"older"').status != 304
    assert cause(api.get(f"{path}?wait=301s")) == (400, "InvalidParameter")


def test_a_range_is_returned_when_one_of_its_own_keys_changes(polled, kv):
    group = kv.group("g")
    group.put_many(dict.fromkeys(range(6), "old"))

    def after(change):
        reply = polled("/groups/g/keys?key_type=integer&stop=5&reverse=true&limit=2", change)
        return [(x["key"], x["siblings"][0]["value"]) for x in reply.json()["entries"]]

    assert after(lambda: [group.put(key, "new") for key in (5, 0, 3)]) == [(4, "old"), (3, "new")]
    assert after(lambda: group.delete(4)) == [(3, "new"), (2, "old")]
    assert after(lambda: group.put(4, "back")) == [(4, "back"), (3, "new")]


@pytest.mark.parametrize(("reverse", "spanned"), [("false", {0, 1}), ("true", {8, 9})])
def test_a_wait_on_a_page_reads_no_other_keys(polled, kv, monkeypatch, reverse, spanned):
    group, read, accept = kv.group("g"), set(), Watcher._accept
    group.put_many(dict.fromkeys(range(10), "old")).check()

    def record(watcher, entry):
        read.add(shown_key(entry.full))
        accept(watcher, entry)

    def change():
        until(lambda: read >= spanned)
        for key in range(2, 8):
            group[key] = "new"
        group[1 if 1 in spanned else 8] = "new"

    monkeypatch.setattr(Watcher, "_accept", record)
    assert polled(f"/groups/g/keys?limit=2&reverse={reverse}", change).status == 200
    assert read == spanned


def test_a_key_deleted_before_the_group_watch_starts_is_noticed(api, kv, monkeypatch):
    kv.group("g")["k"] = 1
    etag, watch = api.get("/groups/g/keys").headers["ETag"], pages._Range.watch

    async def late(self, *arguments):
        await self._call.view.delete("k")
        return await watch(self, *arguments)

    monkeypatch.setattr(pages._Range, "watch", late)
    assert api.get("/groups/g/keys?wait=300s", if_none_match=etag).json()["entries"] == []


def test_waits_are_bounded_and_end_with_their_caller_or_the_gateway(ring, kv, monkeypatch):
    monkeypatch.setattr(limits, "WAITS_MAX", 1)
    monkeypatch.setattr(limits, "REQUESTS_MAX", 1)
    gateway, kv["k"] = gateway_for(ring.url), 1
    waits = gateway.worker.waits
    with ThreadPoolExecutor(1) as pool:
        with running(gateway) as url:
            api = Api(url, kv.name)
            with closing(HTTPConnection(url.removeprefix("http://"))) as first:
                first.request("GET", f"{api.root}/keys/k?wait=300s", None, {"If-None-Match": "*"})
                until(lambda: waits.used == 1)
                assert cause(api.get("/keys/k?wait=300s", if_none_match="*")) == (429, "Overloaded")
                assert api.get("/keys/k").status == 200
            until(lambda: waits.used == 0)
            last = pool.submit(api.get, "/keys/k?wait=300s", if_none_match="*")
            until(lambda: waits.used == 1)
        assert last.result().status == 304
