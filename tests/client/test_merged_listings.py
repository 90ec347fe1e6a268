"""Scans and ranges apply the bucket's merge function, and ConflictError gives advice that fits."""

from __future__ import annotations

import asyncio
import copy
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.merge import Undecided, by_field, greatest, intersection, longest, newest, raise_, union
from dynamo.testing import FakeAsyncClient, FakeClient

pytestmark = pytest.mark.thorough

Listing = Callable[[Any], Any]
ADD_A_FUNCTION = "give the bucket a merge function"
listings = pytest.mark.parametrize(
    "listing", [lambda view: view.scan(), lambda view: view.range()], ids=["scan", "range"]
)
unmerged_reads = pytest.mark.parametrize(
    "read",
    [lambda view: view.read("k"), lambda view: next(view.watch("k"))],
    ids=["read", "watch"],
)


def with_siblings(merge: Any, *siblings: Any) -> Any:
    """Return a group whose key "k" has these siblings, newest first."""
    group: Any = FakeClient().bucket("b", merge=merge).group("g")
    group.conflict("k", *siblings)
    return group


def undecided(siblings: list[Any]) -> Any:
    raise Undecided


def hint_of(call: Callable[[], Any]) -> str:
    with pytest.raises(dynamo.ConflictError) as raised:
        call()
    return raised.value.hint


@listings
@pytest.mark.parametrize(
    "merge", [union, intersection, newest, longest, greatest(sum), max, lambda _: None]
)
def test_a_listed_value_is_that_of_get_many(listing: Listing, merge: Any) -> None:
    group = with_siblings(merge, [2, 9], [1, 2, 3])
    (entry,) = listing(group)
    assert entry.value == group.get_many(["k"]).found["k"]
    assert (entry.siblings, entry.conflict) == ([[2, 9], [1, 2, 3]], True)


@listings
def test_a_listing_writes_nothing_back(listing: Listing) -> None:
    group = with_siblings(max, 7, 8)
    assert [entry.value for entry in listing(group.with_options(write_back=True))] == [8]
    assert group.read("k").siblings == [7, 8]


@listings
def test_the_asyncio_client_merges_listed_values(listing: Listing) -> None:
    async def main() -> list[Any]:
        group: Any = FakeAsyncClient(merge=max).group("g")
        group.conflict("k", 7, 8)
        return [entry.value async for entry in listing(group)]

    assert asyncio.run(main()) == [8]


@dataclass
class Device:
    tags: set[str]
    boots: int


def test_a_scan_of_a_typed_bucket_merges_plain_keys_and_groups_on_every_page() -> None:
    merge = by_field({"tags": union, "boots": max})
    bucket: Any = FakeClient().bucket("devices", Device, merge=merge)
    for view in bucket, bucket.group("ada"):
        view.conflict("lamp", Device({"a"}, 1), Device({"b"}, 2))
    first_page = bucket.scan()
    entries = [next(first_page), *bucket.scan(after=first_page.cursor)]
    assert {entry.group for entry in entries} == {None, "ada"}
    assert [entry.value for entry in entries] == [Device({"a", "b"}, 2)] * 2


@listings
def test_the_function_runs_once_and_only_for_a_value_that_is_used(listing: Listing) -> None:
    group = with_siblings(max, 7, 8)
    group["single"] = 1
    entries = list(listing(group))
    assert group.metrics()["merges"] == 0
    assert sorted(entry.value for entry in entries * 2) == [1, 1, 8, 8]
    assert (group.metrics()["merges"], group.metrics()["conflicts"]) == (1, 0)


@listings
def test_a_function_that_changes_its_arguments_leaves_the_siblings(listing: Listing) -> None:
    def extend_first(siblings: list[list[int]]) -> list[int]:
        siblings[0] += siblings.pop()
        return siblings[0]

    (entry,) = listing(with_siblings(extend_first, [1], [2]))
    assert (entry.value, entry.siblings) == ([1, 2], [[1], [2]])


@listings
def test_an_error_of_the_function_affects_only_that_value(listing: Listing) -> None:
    group = with_siblings(max, 7, "eight")
    group.conflict("other", 1, 2)
    entries = {entry.key: entry for entry in listing(group)}
    assert entries["other"].value == 2
    for entry in entries["k"], copy.copy(entries["k"]):
        with pytest.raises(TypeError):
            _ = entry.value


@listings
def test_an_undecided_function_raises_a_conflict_that_can_be_resolved(listing: Listing) -> None:
    group = with_siblings(undecided, 7, 8)
    (entry,) = listing(group)
    with pytest.raises(dynamo.ConflictError) as raised:
        _ = entry.value
    assert "Undecided" in raised.value.hint
    raised.value.resolve(15)
    assert group.read("k").siblings == [15]


@listings
def test_a_pickled_entry_keeps_its_merged_value(listing: Listing) -> None:
    group = with_siblings(lambda siblings: max(siblings), 7, 8)  # a lambda cannot be pickled
    group.conflict("mixed", 7, "eight")
    entries = pickle.loads(pickle.dumps({entry.key: entry for entry in listing(group)}))
    assert (entries["k"].value, entries["k"].siblings) == (8, [7, 8])
    with pytest.raises(dynamo.ConflictError):
        _ = entries["mixed"].value


@listings
@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_put_after_a_listing_replaces_only_the_listed_siblings(
    listing: Listing, is_explicit: bool
) -> None:
    group = with_siblings(union, {"a"}, {"b"})
    (entry,) = listing(group)
    with dynamo.request():
        group.put("k", {"later"}, context=None)
    group.put("k", entry.value | {"c"}, context=entry.context if is_explicit else dynamo.AUTO)
    assert sorted(map(sorted, group.read("k").siblings)) == [["a", "b", "c"], ["later"]]


def test_deleted_and_expired_siblings_are_not_merged_but_identical_ones_are() -> None:
    with dynamo.sim.Ring(nodes=3) as ring:
        small = ring.client(via="n1", always_available=True, timeout=5).group("g")
        large = ring.client(via="n2", timeout=5).group("g")
        small.put("deleted", 100, w="all")
        ring.partition({"n1"}, {"n2", "n3"})
        del small["deleted"]
        small.put("expired", 100, ttl=20)
        small["identical"] = 1
        large.put_many({"deleted": 1, "expired": 1, "identical": 1})
        ring.heal()
        ring.advance(20)
        ring.wait_converged()
        group = ring.client(merge=sum).group("g")
        expected = {"deleted": 1, "expired": 1, "identical": 2}
        for entries in group.scan(), group.range():
            assert {entry.key: entry.value for entry in entries} == expected
        assert group.get_many(expected).found == expected


@unmerged_reads
def test_read_and_watch_do_not_merge_and_their_error_says_so(read: Listing) -> None:
    hint = hint_of(lambda: read(with_siblings(max, 7, 8)).value)
    assert "get(key)" in hint
    assert ADD_A_FUNCTION not in hint


@unmerged_reads
def test_read_and_watch_warn_that_adding_a_function_will_not_change_them(read: Listing) -> None:
    assert "never merge" in hint_of(lambda: read(with_siblings(None, 7, 8)).value)


@listings
def test_a_listing_without_a_function_advises_adding_one(listing: Listing) -> None:
    (entry,) = listing(with_siblings(None, 7, 8))
    assert hint_of(lambda: entry.value) == hint_of(lambda: with_siblings(None, 7, 8).get("k"))
    assert ADD_A_FUNCTION in hint_of(lambda: entry.value)


@pytest.mark.parametrize(
    ("merge", "call"),
    [
        (undecided, lambda group: group.get("k")),
        (undecided, lambda group: group.modify("k", abs)),
        (undecided, lambda group: group.pop("k")),
        (undecided, lambda group: group.touch("k", 60)),
        (None, lambda group: group.get("k", merge=undecided)),
        (max, lambda group: group.get("k", merge=raise_)),
    ],
)
def test_a_call_with_a_function_is_not_advised_to_add_one(merge: Any, call: Listing) -> None:
    hint = hint_of(lambda: call(with_siblings(merge, 7, 8)))
    assert "Undecided" in hint
    assert ADD_A_FUNCTION not in hint
