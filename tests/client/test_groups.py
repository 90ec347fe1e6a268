"""Ordered groups through the public client, on the fake and on a simulated ring."""

from __future__ import annotations

import asyncio
import pickle
import random
from datetime import UTC, date, datetime, timedelta, timezone
from itertools import islice

import pytest

import dynamo
from dynamo.client.calls import ranges
from dynamo.core.coordinator import group_pages
from dynamo.sim import Ring
from dynamo.testing import FakeAsyncClient, FakeClient

pytestmark = pytest.mark.thorough

NOON = datetime(2026, 12, 1, 12, tzinfo=UTC)
ORDERED = [
    *(-(2**63), -256, -1, 0, 2, 10, 255, 256, 2**64 - 1),
    *(datetime.min.replace(tzinfo=UTC), datetime(1969, 12, 31, tzinfo=UTC)),
    *(NOON.replace(hour=13, tzinfo=timezone(timedelta(hours=2))), NOON),
    *(NOON + timedelta(microseconds=1), datetime.max.replace(tzinfo=UTC)),
    *("\0", "10", "2", "a", "a\0", "ab", b"a\xff", b"a\xff\xff", "b", "é", b"\xff"),
]


@pytest.fixture
def ring():
    with Ring(4) as made:
        yield made


@pytest.fixture(params=["fake", "ring"])
def kv(request):
    return FakeClient() if request.param == "fake" else request.getfixturevalue("ring").client()


def keys(entries):
    return [entry.key for entry in entries]


def test_ranges_equal_slices_of_the_sorted_keys(kv, monkeypatch):
    monkeypatch.setattr(ranges, "PAGE_KEYS", 4)
    rng, group = random.Random(1), kv.group("ada")
    group.put_many(dict.fromkeys(rng.sample(ORDERED, len(ORDERED)), 1)).check()
    kv["ada"] = kv.group("ad")["a"] = kv.group("adam")[1] = kv.bucket("b").group("ada")[1] = 0
    assert keys(group.range()) == ORDERED
    for _ in range(40):
        low, high = sorted(rng.choices(range(len(ORDERED)), k=2))
        after, limit, reverse = rng.randrange(len(ORDERED)), rng.randrange(12), rng.random() < 0.5
        places = [i for i in range(low, high) if (i < after if reverse else i > after)]
        entries = group.range(
            ORDERED[low], ORDERED[high], after=ORDERED[after], limit=limit, reverse=reverse
        )
        assert keys(entries) == [ORDERED[i] for i in sorted(places, reverse=reverse)[:limit]]
    assert keys(group.range(prefix="a")) == ["a", "a\0", "ab", b"a\xff", b"a\xff\xff"]
    assert keys(group.range(prefix=b"a\xff", reverse=True)) == [b"a\xff\xff", b"a\xff"]
    assert keys(group.range("", "2")) == ["\0", "10"]
    assert keys(kv.group("empty").range()) == []


@pytest.mark.parametrize("key", ["k", 0, NOON])
def test_the_usual_calls_work_in_a_group(kv, key):
    group = kv.group("ada").with_options(timeout=3).with_session(dynamo.Session())
    assert group.add(key, 1, ttl=60)
    assert not group.add(key, 2)
    assert group.modify(key, lambda n: n + 1) == 2
    assert 0 < group.ttl(key) <= 60
    assert group.touch(key, None)
    group.put(key, 3, if_match=group.read(key, explain=True))
    group.put(key, 4, context=None)
    (entry,) = kv.group("ada").range()
    assert (entry.group, entry.key, sorted(entry.siblings)) == ("ada", key, [3, 4])
    assert pickle.loads(pickle.dumps(entry)).group == "ada"
    with pytest.raises(dynamo.ConflictError) as conflict:
        group[key]
    conflict.value.resolve(5)
    assert group.get_many([key]).found == {key: 5}
    assert group.pop(key) == 5
    assert key not in group
    group.counter(key).increment(7)
    assert group.counter(key).value == 7
    with group.batch() as changes:
        changes.delete(key)
    assert keys(group.range()) == []


def test_bucket_properties_apply_to_groups(kv):
    kv.set_properties(ttl=60)
    kv.wait_converged()
    kv.group("ada")[1] = "one"
    assert 0 < kv.group("ada").ttl(1) <= 60


def test_scan_and_delete_all_select_groups_by_name(kv):
    kv["adam"] = kv["bob"] = kv.bucket("other").group("ada")[1] = 0
    for name in ("ada", "bob"):
        kv.group(name).put_many({1: 1, "ad": 2, "b": 3}).check()
    entries = {(entry.group, entry.key) for entry in kv.scan("ad")}
    assert entries == {(None, "adam"), ("ada", 1), ("ada", "ad"), ("ada", "b")}
    scan = kv.group("bob").scan()
    assert next(scan).key == 1
    assert keys(kv.group("bob").scan(after=scan.cursor)) == ["ad", "b"]
    assert kv.group("bob").delete_all("a") == 1
    assert kv.group("bob").delete_all() == 2
    assert kv.delete_all() == 5
    assert keys(kv.group("x").bucket("other").scan()) == [1]


@pytest.mark.parametrize("reverse", [False, True])
def test_tombstones_and_expired_rows_do_not_shorten_a_result(ring, reverse, monkeypatch):
    monkeypatch.setattr(group_pages, "ROWS_MAX", 8)  # several pages in a row are empty
    group, kept = ring.client().group("ada"), [30, 31, 50, 70]
    group.put_many(dict.fromkeys(range(100), 0), ttl=1).check()
    group.delete_many(range(0, 100, 2)).check()
    group.put_many(dict.fromkeys(kept, 1)).check()
    ring.advance(1.1)
    assert keys(group.range(limit=3, reverse=reverse)) == sorted(kept, reverse=reverse)[:3]


def test_a_range_needs_r_replicas_and_resumes_after_an_error(ring):
    group = ring.client().group("ada")
    first, second, _ = group.put(0, 0, w="all").acked_by
    ring.kill(first)
    group[1] = 1
    assert keys(group.range()) == [0, 1]
    ring.kill(second)
    entries = group.range()
    with pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout), match="group 'ada'"):
        next(entries)
    assert keys(group.range(r=1)) == [0, 1]
    ring.start(second)
    ring.advance(2)
    assert keys(entries) == [0, 1]


def test_any_node_can_serve_a_client_that_reaches_only_it(ring):
    ring.client().group("ada")[1] = 1
    for name in ("n1", "n2", "n3", "n4"):
        group = ring.client(via=name).group("ada")
        assert keys(group.range()) == keys(group.scan()) == [1]


def test_a_session_does_not_miss_its_own_write(ring):
    first, second, _ = ring.client().group("ada").put(0, 0, w="all").acked_by
    ring.partition([first], [f"n{i}" for i in range(1, 5) if f"n{i}" != first])
    session = dynamo.Session()
    ring.client(via=first).with_session(session).group("ada").put(1, 1, w=1)
    other_side = ring.client(via=second).group("ada")
    assert keys(other_side.range()) == [0]
    with pytest.raises(dynamo.StaleRead):
        keys(other_side.with_session(session).range())


def test_a_limited_range_is_one_request(ring):
    kv = ring.client()
    kv.group("ada").put_many(dict.fromkeys(range(300), 0), w="all").check()
    assert keys(kv.group("ada").range(100, limit=20)) == list(range(100, 120))
    requests = kv.metrics()["requests"]
    assert (requests["range"], requests["get"]) == ({"ok": 1}, {"ok": 0})


def test_asyncio_range_and_injected_failure():
    async def main():
        group = FakeAsyncClient().group("ada")
        await group.put_many({10: "b", 9: "a"})
        group.fail(None, dynamo.QuorumUnavailable, op="range")
        entries = group.range()
        with pytest.raises(dynamo.QuorumUnavailable):
            await anext(entries)
        return [entry.value async for entry in entries]

    assert asyncio.run(main()) == ["a", "b"]


def test_the_longest_names_are_accepted(kv):
    group = kv.bucket("b" * 128).group("g" * 255)
    group["k" * 1024] = 1
    assert keys(group.range()) == ["k" * 1024]
    with pytest.raises(dynamo.KeyTooLong):
        group["k" * 1025] = 1


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda kv: kv.group(""), dynamo.KeyInvalid),
        (lambda kv: kv.group("g" * 256), dynamo.KeyTooLong),
        (lambda kv: kv.group(7), dynamo.WrongType),
        (lambda kv: kv.group("a").group("b"), dynamo.WrongType),
        (lambda kv: kv.range(), dynamo.WrongType),
        (lambda kv: kv.get(7), dynamo.WrongType),
        (lambda kv: kv.group("a").get(""), dynamo.KeyInvalid),
        (lambda kv: kv.group("a").get("\ud800"), dynamo.KeyInvalid),
        (lambda kv: kv.group("a").get(2**64), dynamo.KeyInvalid),
        (lambda kv: kv.group("a").get(-(2**63) - 1), dynamo.KeyInvalid),
        (lambda kv: kv.group("a").get(NOON.replace(tzinfo=None)), dynamo.KeyInvalid),
        (lambda kv: kv.group("a").get(date(2026, 1, 1)), dynamo.WrongType),
        (lambda kv: kv.group("a").get(True), dynamo.WrongType),
        (lambda kv: kv.group("a").get(1.5), dynamo.WrongType),
        (lambda kv: kv.group("a").range(prefix=1), dynamo.WrongType),
        (lambda kv: kv.group("a").delete_all(0), dynamo.WrongType),
        (lambda kv: kv.group("a").range(limit=-1), dynamo.ConfigurationError),
        (lambda kv: kv.group("a").range(9, 1, reverse=True), dynamo.ConfigurationError),
        (lambda kv: next(kv.group("a").range(r=4)), dynamo.ConfigurationError),
    ],
)
def test_invalid_arguments_are_rejected(call, error):
    with pytest.raises(error):
        call(FakeClient())


def test_the_length_of_a_bound_is_limited(kv):
    group, longest = kv.group("ada"), "k" * 1024
    group.put_many({longest: 1, "l": 2}).check()
    assert keys(group.range(after=longest)) == ["l"]
    assert keys(group.range(prefix=longest)) == [longest]
    for bound in ("start", "stop", "prefix", "after"):
        list(group.range(**{bound: "a" * 65_536}))
        with pytest.raises(dynamo.KeyTooLong, match="65,537 bytes"):
            group.range(**{bound: "a" * 65_537})


def test_large_values_are_read_a_few_at_a_time(ring, monkeypatch):
    monkeypatch.setattr(ranges, "READ_BYTES", 10_000)
    kv = ring.client()
    kv.group("ada").put_many(dict.fromkeys(range(20), bytes(3_000))).check()
    for entries in (kv.group("ada").range(), kv.group("ada").watch()):
        before = kv.metrics()["requests"]["get"]["ok"]
        assert keys(islice(entries, 4)) == [0, 1, 2, 3]
        assert kv.metrics()["requests"]["get"]["ok"] - before == 6


@pytest.mark.parametrize("call", [len, list])
def test_a_group_points_to_range_for_iteration(call):
    with pytest.raises(dynamo.WrongType, match=r"range\(\)"):
        call(FakeClient().group("ada"))
