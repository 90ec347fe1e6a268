"""A value that a watch has seen expire stays expired, even if the nodes' clocks go back."""

import pytest

from dynamo.sim import Ring

HOUR_MS = 3_600_000


@pytest.fixture
def ring():
    with Ring() as ring:
        yield ring


def move_clocks(ring, by_ms):
    for host in ring.world.hosts.values():
        host.set_wall(host.wall_ms + by_ms)
    ring.advance(10)


@pytest.mark.parametrize("later", [[], ["second"]])
def test_a_sibling_that_expires_just_before_a_write_does_not_return(ring, later):
    kv = ring.client()
    kv.put("k", "expiring", ttl=300)
    watch = kv.watch("k")
    assert next(watch).value == "expiring"
    ring.advance(301)
    kv.put("k", "first", context=None)
    assert next(watch).siblings == ["first"]

    move_clocks(ring, -HOUR_MS)
    for value in later:
        kv.put("k", value, context=None)
    assert "expiring" in kv.read("k").siblings
    entry = watch.poll(60)
    assert (sorted(entry.siblings) == ["first", *later]) if later else entry is None


def test_a_sibling_that_expired_before_the_watch_began_is_not_a_change(ring):
    kv = ring.client()
    kv.put("k", "expiring", ttl=5)
    kv.put("k", "lasting", context=None)
    ring.advance(6)
    watch = kv.watch("k")
    assert next(watch).siblings == ["lasting"]

    move_clocks(ring, -HOUR_MS)
    assert "expiring" in kv.read("k").siblings
    assert watch.poll(60) is None
