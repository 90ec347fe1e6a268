"""A group's `count` is the length of its `range`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.client.calls import ranges
from dynamo.testing import FakeAsyncClient, FakeClient

pytestmark = pytest.mark.thorough


@pytest.fixture
def ring() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(nodes=3, seed=1, partitions=4) as ring:
        yield ring


@pytest.mark.parametrize("is_fake", [False, True])
def test_count_agrees_with_range(ring: Any, monkeypatch: pytest.MonkeyPatch, is_fake: bool) -> None:
    monkeypatch.setattr(ranges, "PAGE_KEYS", 4)
    kv: Any = FakeClient() if is_fake else ring.client()
    group = kv.group("g")
    assert group.count() == 0
    group.put_many(dict.fromkeys([*range(20), "a:1", "a:2", "b"], 0))
    group.delete_many(range(3, 9))
    group.put(10, 0, ttl=1)
    group.put(11, 1, context=None)  # siblings are one entry
    kv.group("h").put(1, 0)
    (kv if is_fake else ring).advance(2)
    for expected, bounds in [
        (16, {}),
        (4, {"start": 2, "stop": 13}),
        (2, {"prefix": "a:"}),
        (5, {"after": 17}),
        (3, {"after": 9, "reverse": True}),
        (6, {"limit": 6}),
        (0, {"limit": 0}),
        (0, {"start": 9, "stop": 2}),
        (16, {"r": "all", "timeout": 5}),
    ]:
        assert group.count(**bounds) == len(list(group.range(**bounds))) == expected, bounds


def test_count_omits_a_key_that_only_a_stale_replica_has(ring: Any) -> None:
    group = ring.client().group("g")
    group.put_many({1: 0, 2: 0}, w="all")
    ring.partition(["n1"], ["n2", "n3"])
    ring.client(via="n2").group("g").delete(1)
    with pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout)):
        ring.client(via="n1").group("g").count()
    ring.heal()
    ring.advance(0.1)
    assert ring.client(via="n1", timeout=10).group("g").count() == 1


def test_count_neither_decodes_nor_counts_as_a_read(ring: Any) -> None:
    group, other = ring.client().bucket("b", int).group("g"), ring.client().bucket("b").group("g")
    other.put(1, "text")
    assert group.count() == 1
    other.put(1, 5)
    assert not group.put(1, 6).siblings


def test_count_is_awaited_and_needs_a_group() -> None:
    async def story() -> int:
        group = FakeAsyncClient().group("g")
        await group.put_many({1: 0, 2: 0, 3: 0})
        return await group.count(2)

    assert asyncio.run(story()) == 2
    with pytest.raises(dynamo.WrongType, match=r"group\(name\)\.count\(\)"):
        FakeClient().count()
