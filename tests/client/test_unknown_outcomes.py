"""Puts that follow a put with an unknown outcome."""

from __future__ import annotations

import pytest

import dynamo
from dynamo.sim import Ring
from dynamo.testing import FakeClient


def test_repeating_a_timed_out_put_creates_no_conflict() -> None:
    """The error message says that this is safe, so the value must not become its own sibling."""
    for applied in (True, False):
        kv = FakeClient()
        kv["k"] = 1
        kv.time_out("k", applied=applied, op="put")
        with pytest.raises(dynamo.QuorumTimeout, match="same value is safe"):
            kv["k"] = 2
        kv["k"] = 2
        assert kv["k"] == 2
        kv["k"] = 3
        assert kv["k"] == 3


def test_another_value_after_a_timeout_replaces_what_was_stored() -> None:
    for applied in (True, False):
        kv = FakeClient()
        kv["k"] = 1
        kv.time_out("k", applied=applied, op="put")
        with pytest.raises(dynamo.QuorumTimeout):
            kv["k"] = 2
        kv["k"] = 3
        assert kv.read("k").siblings == [3]


def test_put_repeated_after_an_unknown_outcome_wins_as_a_new_write() -> None:
    """Regression: it was mistaken for the earlier put, and acknowledged without being written."""
    with Ring(nodes=3) as ring, ring.client() as kv, ring.client() as other:
        kv.set_properties(conflicts="newest")
        kv["k"] = "on"
        ring.partition({"n1"}, {"n2"}, {"n3"})
        with pytest.raises(dynamo.DynamoError):
            kv.put("k", "off", w=3, timeout=0.5)
        ring.heal()
        ring.wait_converged()
        other["k"] = "on"
        kv.put("k", "off")
        assert other["k"] == "off"


def test_put_after_a_timeout_has_its_own_ttl() -> None:
    kv = FakeClient()
    kv.time_out("k", applied=True, op="put")
    with pytest.raises(dynamo.QuorumTimeout):
        kv.put("k", 1, ttl=5)
    kv.advance(4)
    kv.put("k", 1, ttl=5)
    kv.advance(3)
    assert kv["k"] == 1


def test_put_after_a_timeout_preserves_concurrent_writes() -> None:
    kv = FakeClient()
    kv["k"] = 1
    assert kv["k"] == 1
    kv.time_out("k", applied=True, op="put")
    with pytest.raises(dynamo.QuorumTimeout):
        kv["k"] = 2
    kv.overtake("k", 9)
    kv["k"] = 2
    assert sorted(kv.read("k").siblings) == [2, 9]


def test_repeating_a_timed_out_put_leaves_one_value_on_a_simulated_ring() -> None:
    with Ring(nodes=3) as ring, ring.client() as kv:
        kv["k"] = 1
        ring.partition({"n1"}, {"n2"}, {"n3"})
        with pytest.raises(dynamo.DynamoError):
            kv.put("k", 2, w=3, timeout=0.5)
        ring.heal()
        kv.put("k", 2, w=3)
        assert kv.read("k").siblings == [2]


def test_successful_put_replaces_several_timed_out_puts() -> None:
    kv = FakeClient()
    kv["k"] = 1
    kv.time_out("k", applied=True, op="put", times=3)
    for value in (2, 2, 3):
        with pytest.raises(dynamo.QuorumTimeout):
            kv["k"] = value
    kv.fail("k", dynamo.QuorumUnavailable, op="put")
    with pytest.raises(dynamo.QuorumUnavailable):
        kv["k"] = 4
    with dynamo.deadline(0.5):
        kv["k"] = 4
    assert kv.read("k").siblings == [4]
    kv.modify("k", lambda x: x + 1)
    kv["k"] = 6
    assert kv["k"] == 6


def test_blind_put_after_a_timed_out_blind_put_creates_siblings() -> None:
    kv = FakeClient()
    kv.time_out("k", applied=True, op="put")
    with pytest.raises(dynamo.QuorumTimeout):
        kv.put("k", 1, context=None)
    kv.put("k", 2, context=None)
    assert sorted(kv.read("k").siblings) == [1, 2]


def test_put_with_a_lower_w_succeeds_after_an_unknown_outcome() -> None:
    """Regression: the error suggests w=1, but the earlier put was first resent at its old level."""
    with Ring(nodes=3) as ring, ring.client(via="n1") as kv:
        ring.partition({"n1"}, {"n2", "n3"})
        for _ in range(3):
            with pytest.raises(dynamo.DynamoError):
                kv.put("k", 1, timeout=0.5)
        kv.put("k", 1, w=1, timeout=0.9)
        assert kv.get("k", r=1) == 1


def test_a_request_does_not_replace_a_write_that_another_request_repeated_elsewhere():
    kv = FakeClient()
    kv["k"] = 1
    late = dynamo.request()
    with late:
        assert kv["k"] == 1
    kv.time_out("k", applied=False, op="put")
    with dynamo.request(), pytest.raises(dynamo.QuorumTimeout):
        kv["k"] = 2
    kv.overtake("k", 2)  # the retry, acknowledged to another process
    with late:
        kv["k"] = 3
    assert sorted(kv.read("k").siblings) == [2, 3]


def test_a_request_replaces_its_own_write_with_an_unknown_outcome():
    kv = FakeClient()
    kv["k"] = 1
    with dynamo.request():
        assert kv["k"] == 1
        kv.time_out("k", applied=True, op="put")
        with pytest.raises(dynamo.QuorumTimeout):
            kv["k"] = 2
        kv["k"] = 3
    assert kv.read("k").siblings == [3]
