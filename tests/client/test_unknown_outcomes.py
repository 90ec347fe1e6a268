"""Puts that follow a put with an unknown outcome."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import dynamo
from dynamo.client.causality import uncertain_puts
from dynamo.core.base import messages as m
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.support.rings.simulated.connections import primary_of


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


@pytest.mark.parametrize("has_read", [False, True])
@pytest.mark.parametrize("situation", ["alone", "beside another value", "appears late"])
def test_the_next_put_replaces_a_timed_out_put_without_a_further_request(situation, has_read):
    with Ring(nodes=3, seed=1, partitions=1) as ring:
        kv, other = ring.client(timeout=3), ring.client(timeout=3)
        kv["k"] = "start"
        assert not has_read or kv["k"] == "start"
        ring.partition([primary_of(ring)])
        with pytest.raises(dynamo.QuorumTimeout):
            kv.put("k", "timed out", w=3, sloppy=False, timeout=0.1)
        if situation != "appears late":
            ring.heal()
            ring.wait_converged()
        theirs = ["theirs"] if situation == "beside another value" else []
        for value in theirs:
            other.put("k", value, context=None)
        stored = kv.metrics()["requests"]["put"]["ok"]
        kv["k"] = "next"
        assert kv.metrics()["requests"]["put"]["ok"] == stored + 1
        ring.heal()
        ring.wait_converged()
        expected = ["next", *theirs] if has_read else ["next"]
        assert sorted(other.read("k", r="all").siblings) == expected


def test_a_put_does_not_replace_a_timed_out_change_of_a_value_that_it_has_not_read():
    """Regression: the acknowledged addition of "theirs" was lost with the timed-out put."""
    kv = FakeClient()
    kv["k"] = ["first"]
    old = kv.read("k")
    kv.overtake("k", ["first", "theirs"])
    kv.time_out("k", applied=True, op="put")
    with pytest.raises(dynamo.QuorumTimeout):
        kv.modify("k", lambda items: [*items, "timed out"])
    kv.put("k", ["first", "mine"], context=old.context)
    assert any("theirs" in items for items in kv.read("k").siblings)


@pytest.mark.parametrize("contexts_max", [uncertain_puts.CONTEXTS_MAX, 0])
def test_successive_puts_do_not_replace_a_timed_out_change_that_they_have_not_read(
    contexts_max, monkeypatch
):
    """The context of such a put covers the dot of "theirs", which was superseded by then."""
    monkeypatch.setattr(uncertain_puts, "CONTEXTS_MAX", contexts_max)
    with Ring(nodes=3, partitions=1) as ring:
        kv, other = ring.client(), ring.client()
        kv["k"] = ["first"]
        assert kv["k"] == ["first"]
        other["k"] = ["first", "theirs"]
        newer = other.read("k")
        ring.pause(primary := primary_of(ring))
        with pytest.raises(dynamo.QuorumTimeout):
            kv.put("k", [*newer.value, "timed out"], context=newer.context, w=3, timeout=0.9)
        ring.advance(2)
        ring.resume(primary)
        ring.wait_converged()
        ring.advance(10)  # until the client uses the primary again
        for number in range(5):
            kv["k"] = ["first", number]
        assert sorted(other.read("k", r="all").siblings, key=len) == [
            ["first", 4],
            ["first", "theirs", "timed out"],
        ]


def test_a_timed_out_put_is_named_for_a_minute_and_then_once_more():
    kv = FakeClient()
    kv.time_out("k", applied=True, op="put")
    with pytest.raises(dynamo.QuorumTimeout):
        kv["k"] = 1
    uncertain = kv._calls.callers.shared.uncertain
    kv["k"] = 2
    kv.advance(61)
    assert uncertain.by_key
    kv["k"] = 3
    assert not uncertain.by_key


@pytest.mark.parametrize("ids", [(b"short",), (bytes(16),) * 9])
def test_a_put_that_names_invalid_ids_is_rejected(ids):
    with Ring(nodes=3) as ring, ring.client() as kv:
        params = replace(kv._calls.put_params(payload=b"v"), replaces=ids)
        op = kv._calls.put_op(b"\x07defaultk", kv._calls.deadline_ms(), params, b"")
        kv._calls.driver.transport.begin(op, lambda op: None)
        ring.wait(lambda: op.done)
        assert op.failure[1].code == m.INVALID
