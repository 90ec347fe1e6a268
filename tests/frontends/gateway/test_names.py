"""Listing buckets and groups."""

from itertools import count

import pytest

import dynamo
from dynamo.client.calls.scan import ScanWalk
from dynamo.frontends.gateway import names
from tests.support.servers.gateway import cause, gateway_for, running
from tests.support.servers.http_client import fetch

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def pages(url, path, field):
    listed, after = [], ""
    while after is not None:
        page = fetch(url, f"{path}&after={after}").json()
        listed.append(page[field])
        after = page["next"]
    return listed


def joined(listed):
    return [name for page in listed for name in page]


def test_buckets_with_values_or_properties_are_listed_in_order(url, kv):
    own = [f"{kv.name}:{letter}" for letter in "abcde"]
    kv.bucket(own[0]).put_many(dict.fromkeys(map(str, range(40)), 1)).check()
    kv.bucket(own[1]).group("g")[1] = 1
    kv.bucket(own[2]).set_properties(ttl=60)
    kv.bucket(own[3]).counter("c").increment()
    kv.bucket(own[4])["k"] = kv.bucket(f"{kv.name}:deleted")["k"] = 1
    kv.bucket(f"{kv.name}:deleted").delete("k")
    listed = pages(url, f"/v1/buckets?prefix={kv.name}:&limit=2", "buckets")
    assert listed == [own[:2], own[2:4], own[4:]]
    for query in ("after=x", "after=%FF", "limit=0", "values=false", "r=9"):
        assert cause(fetch(url, f"/v1/buckets?{query}"))[0] == 400


def test_each_group_with_a_value_is_listed_once(api, kv):
    for name in ("a", "ab", "b/c", b"\xff", "deleted"):
        kv.group(name).put_many(dict.fromkeys(range(40 if name == "a" else 1), 1)).check()
    kv.group("deleted").delete(0)
    kv["plain"] = kv.bucket(kv.name + "x").group("other")[1] = 1
    listed = pages(api.url, f"{api.root}/groups?limit=1", "groups")
    assert sorted(listed, key=str) == [["a"], ["ab"], ["b/c"], [{"b64": "/w=="}]]
    assert sorted(api.get("/groups?prefix=a").json()["groups"]) == ["a", "ab"]


def test_a_key_that_only_a_stale_replica_lists_does_not_count(direct_url, kv, monkeypatch):
    kv.group("live").put_many({1: 1, 2: 2}).check()
    kv.group("deleted")[1] = 1
    confirm = names._NameScan._confirm

    async def after_deletes(scan, storage_keys):
        for group in ("live", "deleted"):
            if any(group.encode() in key for key in storage_keys):
                kv.group(group).delete(1)
        await confirm(scan, storage_keys)

    monkeypatch.setattr(names._NameScan, "_confirm", after_deletes)
    path = f"/v1/buckets/-/groups?bucket={kv.name}"
    assert pages(direct_url, path, "groups") == [["live"]]


def test_no_name_is_missed_when_requests_run_out_of_time(monkeypatch):
    """Requests stop after 2, 3 or 4 steps, so a segment is not always scanned as far again."""
    run, steps = names._NameScan.run, count()

    async def hurried(scan, is_enough):
        left = iter(range(2 + next(steps) % 3))
        await run(scan, lambda: next(left, None) is None or is_enough())

    monkeypatch.setattr(names._NameScan, "run", hurried)
    with (
        dynamo.local(nodes=1, partitions=8, durability="memory") as ring,
        ring.client(timeout=10) as kv,
        running(gateway_for(ring.url)) as url,
    ):
        expected = [f"name{number:02}" for number in range(30)]
        for number, name in enumerate(expected):
            kv.bucket(name).put_many(dict.fromkeys(map(str, range(1 + number % 4)), 1)).check()
            kv.group(name).put_many(dict.fromkeys(range(1 + number % 3 * 100), 1)).check()
        buckets = pages(url, "/v1/buckets?limit=3", "buckets")
        assert {*joined(buckets)} == {"default", *expected}
        groups = pages(url, "/v1/buckets/default/groups?limit=3", "groups")
        assert sorted(joined(groups)) == expected
        assert max(map(len, buckets + groups)) == 3


def test_a_listing_without_progress_is_an_error(direct_url, monkeypatch):
    def stalled(walk):
        while True:
            yield from walk._learn()

    monkeypatch.setattr(names.limits, "WORK_S_MAX", 0.02)
    monkeypatch.setattr(ScanWalk, "list_keys", stalled)
    for path in ("/v1/buckets", "/v1/buckets/b/groups"):
        assert cause(fetch(direct_url, path)) == (503, "ScanUnavailable")
