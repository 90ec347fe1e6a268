"""A cursor resumes a listing on its own ring, and is refused by any other."""

from itertools import islice

import pytest

import dynamo
from tests.support.servers.gateway import cause, gateway_for, running
from tests.support.servers.http_client import fetch

pytestmark = [pytest.mark.net, pytest.mark.thorough]

KEYS = [f"k{number}" for number in range(50)]
LISTINGS = {
    "/v1/buckets/default/keys": "entries",
    "/v1/buckets/shop/groups": "groups",
    "/v1/buckets/shop/groups/a/keys": "entries",
    "/v1/buckets": "buckets",
}


def fill(ring):
    with ring.client(timeout=30) as kv:
        kv.put_many(dict.fromkeys(KEYS, 1))
        for name in "ab":
            kv.bucket("shop").group(name).put_many({1: 1, 2: 2})


@pytest.fixture(scope="module")
def rings():
    with dynamo.local(nodes=1, partitions=8) as one, dynamo.local(nodes=1, partitions=8) as other:
        fill(one)
        fill(other)
        yield one, other


def test_a_scan_refuses_the_cursor_of_another_ring(rings):
    with rings[0].client(timeout=30) as kv, rings[1].client(timeout=30) as other:
        scan = kv.scan()
        assert len(list(islice(scan, 25))) == 25
        for cursor in scan.cursor, kv.scan(after=scan.cursor).cursor:
            with pytest.raises(dynamo.ConfigurationError, match="another ring"):
                next(other.scan(after=cursor))


def test_a_cursor_survives_a_restart_and_a_join(tmp_path):
    with dynamo.local(nodes=1, partitions=8, path=tmp_path) as ring:
        fill(ring)
        with ring.client(timeout=30) as kv:
            scan = kv.scan()
            first = [entry.key for entry in islice(scan, 25)]
    with dynamo.local(partitions=8, path=tmp_path) as ring, ring.client(timeout=30) as kv:
        ring.change([{"verb": "join", "node": ring.add_node()}])
        assert sorted(first + [entry.key for entry in kv.scan(after=scan.cursor)]) == sorted(KEYS)


def test_a_cursor_of_the_previous_release_resumes(rings):
    with rings[0].client(timeout=30) as kv:
        keys = [entry.key for entry in kv.scan()]
        assert [
            entry.key for entry in kv.scan(after="AZrnN4aUCM4R1QnRA8QPAAMKUQdkZWZhdWx0azQy")
        ] == keys[25:]
    with running(gateway_for(rings[0].url)) as url:
        page = fetch(url, "/v1/buckets/shop/groups/a/keys?after=QCh0tgQBAIAAAAAAAAAB").json()
        assert [entry["key"] for entry in page["entries"]] == [2]


@pytest.mark.parametrize("path", LISTINGS)
def test_a_listing_refuses_the_cursor_of_another_ring(rings, path):
    with running(gateway_for(rings[0].url)) as url:
        first = fetch(url, f"{path}?limit=1").json()
    following = f"{path}?limit=1&after={first['next']}"
    with running(gateway_for(rings[0].url)) as url:
        assert fetch(url, following).json()[LISTINGS[path]] not in ([], first[LISTINGS[path]])
    with running(gateway_for(rings[1].url)) as url:
        assert cause(fetch(url, following))[0] == 400
