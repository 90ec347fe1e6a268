"""Identical plain puts read as one value; other equal siblings remain a conflict."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.testing import FakeClient
from tests.support.rings.simulated.connections import held


@pytest.fixture
def ring() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(nodes=5, seed=1) as ring:
        yield ring


def on_both_sides(ring: Any, left: Callable[[Any], Any], right: Callable[[Any], Any]) -> None:
    clients = ring.client(via="n1"), ring.client(via="n4")
    ring.partition({"n1", "n2"}, {"n3", "n4", "n5"})
    for write, client in zip((left, right), clients, strict=True):
        write(client)
    ring.heal()
    ring.wait_converged()


def plain(kv: Any) -> None:
    kv["k"] = 6


@pytest.fixture(params=["direct reads", "coordinated reads", "fake"])
def kv(request: pytest.FixtureRequest, ring: Any) -> Any:
    """A client that has not read "k", which holds two plain puts of 6."""
    if request.param == "fake":
        fake = FakeClient()
        for _ in range(2):
            fake.put("k", 6, context=None)
        return fake
    on_both_sides(ring, plain, plain)
    return ring.client(sloppy=request.param == "direct reads")


def test_a_put_repeated_after_an_unknown_outcome_is_readable() -> None:
    with dynamo.sim.Ring(nodes=3, seed=1) as ring:
        near, far = ring.client(via="n1"), ring.client(via="n2")
        near.get("warm-up")
        ring.partition({"n1"}, {"n2", "n3"})
        with pytest.raises(dynamo.QuorumTimeout):
            plain(near)
        plain(far)
        ring.heal()
        ring.wait_converged()
        assert (far["k"], far.read("k").siblings) == (6, [6, 6])


def test_every_kind_of_read_returns_one_value(kv: Any) -> None:
    assert kv["k"] == kv.get_many(["k"]).found["k"] == kv.setdefault("k", 0) == 6
    for entry in (kv.read("k"), *kv.scan(), pickle.loads(pickle.dumps(kv.read("k")))):
        assert (entry.value, entry.conflict, entry.siblings) == (6, False, [6, 6])
    assert kv.get("k", merge=sum) == 12


@pytest.mark.parametrize(
    ("write", "left"),
    [
        (lambda kv: kv.put("k", 7), [7]),
        (lambda kv: kv.put("k", kv["k"] + 1), [7]),
        (lambda kv: kv.modify("k", lambda number: number + 1), [7]),
        (lambda kv: kv.bucket("default", merge=dynamo.merge.raise_).put("k", 7), [7]),
        (lambda kv: kv.bucket("default", merge=sum).put("k", 7), [19]),
        (lambda kv: kv.pop("k"), []),
    ],
)
def test_a_write_replaces_all_identical_siblings(kv: Any, write: Any, left: list[int]) -> None:
    write(kv)
    assert kv.read("k").siblings == left


def test_identical_siblings_are_still_one_value_after_a_touch(kv: Any) -> None:
    assert kv.touch("k", 60)
    assert (kv["k"], round(kv.ttl("k"))) == (6, 60)


@pytest.mark.parametrize("other_is_plain", [False, True])
@pytest.mark.parametrize(
    "update",
    [
        lambda kv: kv.put("k", kv.get("k", 5) + 1),
        lambda kv: kv.put("k", kv.get("k", 5) + 1, context=None),
        lambda kv: kv.put("k", 6, context=kv.read("k").context),
        lambda kv: kv.modify("k", lambda number: number + 1, 5),
    ],
)
def test_updates_with_equal_results_conflict(ring: Any, update: Any, other_is_plain: bool) -> None:
    ring.client().put("k", 5, w="all")
    on_both_sides(
        ring,
        lambda kv: update(kv.with_options(r=1)),
        plain if other_is_plain else lambda kv: update(kv.with_options(r=1)),
    )
    with pytest.raises(dynamo.ConflictError) as caught:
        ring.client().get("k")
    assert caught.value.siblings.count(6) == 2


def test_plain_puts_with_different_bytes_conflict(ring: Any) -> None:
    on_both_sides(ring, plain, lambda kv: kv.put("k", 6.0))
    assert ring.client().read("k").conflict


def heal_with_empty_disks(ring: dynamo.sim.Ring, names: list[str]) -> None:
    for name in names:
        ring.wipe(name)
    ring.heal()
    for name in names:
        ring.start(name)
    ring.wait_converged()
    ring.advance(5)


@pytest.mark.parametrize("last", ["put", "delete", "other client"])
def test_a_writer_replaces_the_second_copy_of_its_resent_put(last: str) -> None:
    with dynamo.sim.Ring(nodes=3, seed=1, partitions=1) as ring:
        first, *others = ring.world.table.owners(0)
        kv = ring.client(timeout=3)
        kv.get("k")
        ring.partition([first])
        kv["k"] = "resent"  # `first` stores it too, and gets no acknowledgement
        with held(ring, kv, first):
            kv["k"] = "second"
            ring.advance(3)
        heal_with_empty_disks(ring, others)  # only they knew that the put was replaced
        assert "resent" in ring.client().read("k", r="all").siblings
        if last == "delete":
            del kv["k"]
        else:
            if last == "other client":
                ring.client().put("k", "resent", context=None)
            kv["k"] = "third"
        siblings = {*ring.client().read("k", r="all").siblings}
        if last == "other client":  # an equal value that was written later is not a copy
            assert siblings >= {"resent", "third"}
        else:
            assert siblings == ({"third"} if last == "put" else set())


def test_a_writer_replaces_the_second_copy_of_a_resent_put_that_had_a_sibling() -> None:
    with dynamo.sim.Ring(nodes=3, seed=1, partitions=1) as ring:
        first, *others = ring.world.table.owners(0)
        kv = ring.client(timeout=3)
        kv.get("k")
        ring.client().put("k", "sibling", w="all")
        ring.partition([first])
        assert sorted(kv.put("k", "resent").siblings) == ["resent", "sibling"]
        kv.read("k")
        kv["k"] = "second"
        heal_with_empty_disks(ring, others)
        assert "resent" in ring.client().read("k", r="all").siblings
        kv["k"] = "third"
        assert ring.client().read("k", r="all").siblings == ["third"]
