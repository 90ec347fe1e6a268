"""Statements about failures in the developers' guides that no feature's own tests cover."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

import dynamo
import dynamo.sim

pytestmark = pytest.mark.thorough

NO_QUORUM = (dynamo.QuorumUnavailable, dynamo.QuorumTimeout)


@pytest.fixture
def ring() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(nodes=5) as ring:
        yield ring


def sides(ring: dynamo.sim.Ring, replicas: int) -> tuple[Any, Any]:
    """Cut off two nodes, of which `replicas` hold the key "k". Return a client for each side."""
    ring.wait_converged()
    owners = list(ring.client().read("k", explain=True).trace.owners)
    others = sorted({"n1", "n2", "n3", "n4", "n5"} - {*owners})
    small = owners[:replicas] + others[: 2 - replicas]
    large = owners[replicas:] + others[2 - replicas :]
    ring.partition(set(small), set(large))
    ring.advance(10)
    return ring.client(via=small[0], always_available=True), ring.client(via=large[0])


def heal(ring: dynamo.sim.Ring) -> Any:
    ring.heal()
    ring.wait_converged()
    return ring.client()


def test_a_key_without_a_replica_is_readable_once_it_is_written(ring: Any) -> None:
    ring.client()["k"] = "before"
    small, _ = sides(ring, replicas=0)
    with pytest.raises(dynamo.QuorumUnavailable):
        small.get("k")
    small["k"] = "during"
    assert small["k"] == "during"
    assert sorted(heal(ring).read("k").siblings) == ["before", "during"]


def test_a_set_without_a_replica_shows_only_its_own_sides_additions(ring: Any) -> None:
    ring.client().set("k").add("tea")
    small, large = sides(ring, replicas=0)
    small.set("k").add("jam")
    assert small.set("k").value == small.with_options(r=1).set("k").value == {"jam"}
    with pytest.raises(NO_QUORUM):
        small.with_options(pr="quorum").get("k")
    assert large.with_options(pr="quorum").get("k") == {"tea"}
    assert heal(ring).set("k").value == {"tea", "jam"}


def test_a_degraded_write_is_lost_with_its_only_disk() -> None:
    with dynamo.sim.Ring(nodes=3) as ring:
        ring.partition({"n1"}, {"n2", "n3"})
        assert ring.client(via="n1", always_available=True).put("k", 1).degraded
        ring.wipe("n1")
        ring.start("n1")
        assert heal(ring).get("k") is None


def test_conditional_writes_succeed_on_both_sides_with_one_acknowledgement(ring: Any) -> None:
    small, large = (kv.with_options(r=1, w=1) for kv in sides(ring, replicas=1))
    assert small.add("k", "small")
    assert large.add("k", "large")
    assert sorted(heal(ring).read("k").siblings) == ["large", "small"]


def test_last_write_wins_discards_one_side(ring: Any) -> None:
    ring.client().set_properties(conflicts="newest")
    small, large = sides(ring, replicas=1)
    large.modify("k", lambda items: [*items, "jam"], [])
    ring.advance(1)
    small["k"] = ["milk"]
    kv = heal(ring)
    assert kv["k"] == ["milk"]
    kv.set_properties(conflicts="siblings")
    assert sorted(kv.read("k").siblings) == [["jam"], ["milk"]]


def test_a_crdt_change_that_is_concurrent_with_a_delete_restores_its_contents(ring: Any) -> None:
    ring.client().set("k").add("tea")
    small, large = sides(ring, replicas=1)
    del large["k"]
    small.set("k").add("jam")
    assert heal(ring).set("k").value == {"tea", "jam"}
