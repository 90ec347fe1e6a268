"""A touch changes a value in place, so whatever replaces the value removes the touch (D9)."""

from contextlib import contextmanager

import pytest

import dynamo
import dynamo.testing
from dynamo.sim import Ring

BRIEF = {"timeout_ms_max": 1_000, "background_timeout_ms": 1_000}  # for early purges and releases
CREATE = {
    "plain": lambda kv, ttl: kv.put("k", "ada", ttl=ttl),
    "counter": lambda kv, ttl: kv.counter("k", ttl=ttl).increment(5),
    "set": lambda kv, ttl: kv.set("k", ttl=ttl).add("ada"),
    "siblings": lambda kv, ttl: [kv.put("k", [x], ttl=ttl, context=None) for x in "ab"],
}


@contextmanager
def separated_sites(kind: str = "plain", ttl: float | None = 600, conflicts: str = "siblings"):
    """Yield a client in each of two sites that both have the key, and cannot reach each other."""
    with Ring(sites={"eu": 3, "us": 3}, rtt=0.08, partitions=1, **BRIEF) as ring:
        eu, us = (ring.client(site=x, merge=dynamo.merge.union) for x in ("eu", "us"))
        eu.set_properties(conflicts=conflicts)
        CREATE[kind](eu, ttl)
        ring.wait_converged()
        ring.cut_off("us")
        yield ring, eu, us


def states(ring: Ring) -> list[tuple[list, int | None]]:
    """Heal the ring, and return the key's values and TTL in hundreds of seconds, by site."""
    ring.heal()
    ring.wait_converged()
    found = []
    for kv in (ring.client(site="eu"), ring.client(site="us")):
        values = kv.read("k").siblings
        ttl = kv.ttl("k") if values else None
        found.append((values, ttl and round(ttl / 100)))
    return found


@pytest.mark.invariant("D9")
@pytest.mark.parametrize("kind", CREATE)
@pytest.mark.parametrize("ttl", [9_000, None])
def test_a_concurrent_touch_does_not_undo_a_delete(kind, ttl):
    with separated_sites(kind) as (ring, eu, us):
        eu.delete("k")
        assert us.touch("k", ttl)
        assert states(ring) == [([], None)] * 2
        ring.advance(15)
        assert not any(host.node.replica.keys for host in ring.world.hosts.values()), "purged"


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_a_concurrent_put_replaces_the_touched_value(conflicts):
    with separated_sites(conflicts=conflicts) as (ring, eu, us):
        eu.put("k", "new", ttl=300)
        us.touch("k", None)
        assert states(ring) == [(["new"], 3)] * 2


def test_a_concurrent_put_survives_the_delete_with_its_own_touch():
    with separated_sites() as (ring, eu, us):
        eu.delete("k")
        us.put("k", "new")
        us.touch("k", 900)
        assert states(ring) == [(["new"], 9)] * 2


@pytest.mark.parametrize("kind", CREATE)
@pytest.mark.parametrize(("first", "last"), [(9_000, 300), (300, 9_000)])
def test_the_later_of_two_concurrent_touches_wins(kind, first, last):
    with separated_sites(kind) as (ring, eu, us):
        values = eu.read("k").siblings
        eu.touch("k", first)
        ring.advance(1)
        us.touch("k", last)
        assert states(ring) == [(values, last / 100)] * 2


@pytest.mark.parametrize("ttl", [9_000, None])
def test_a_concurrent_update_of_a_crdt_keeps_an_extension(ttl):
    with separated_sites("counter") as (ring, eu, us):
        us.touch("k", ttl)
        for _ in range(3):
            eu.counter("k").increment()
        assert states(ring) == [([8], ttl and 90)] * 2
        eu.touch("k", 300)
        eu.counter("k").increment()
        assert states(ring) == [([9], 3)] * 2


def test_the_touch_of_a_deleted_crdt_does_not_extend_its_successor():
    with separated_sites("set") as (ring, eu, us):
        eu.delete("k")
        eu.set("k", ttl=300).add("visitor")
        us.touch("k", None)
        assert states(ring) == [([{"visitor"}], 3)] * 2


@pytest.mark.parametrize("kind", ["plain", "set"])
def test_a_touch_outlasts_the_release_of_the_value_elsewhere(kind):
    with separated_sites(kind, ttl=10) as (ring, eu, us):
        values = eu.read("k").siblings
        us.touch("k", 9_000)
        ring.advance(25)
        assert ring.world.hosts[ring.sites["eu"][0]].node.stats["rows_released"] == 1
        assert states(ring) == [(values, 90)] * 2


@pytest.fixture(params=["ring", "fake"])
def kv(request):
    if request.param == "fake":
        yield dynamo.testing.FakeClient()
    else:
        with Ring(nodes=3, partitions=1) as ring:
            yield ring.client()


def test_a_put_or_delete_after_an_earlier_read_replaces_the_touched_value(kv):
    kv.put("k", 1)
    entry = kv.read("k")
    kv.touch("k", 60)
    assert not kv.put("k", 2, context=entry.context).siblings
    entry = kv.read("k")
    kv.touch("k", 60)
    kv.delete("k", context=entry.context)
    assert "k" not in kv


@pytest.mark.parametrize(("before", "after"), [(None, 60), (60, None), (600, 60)])
def test_resolve_follows_a_touch_that_came_after_its_read(kv, before, after):
    CREATE["siblings"](kv, before)
    with pytest.raises(dynamo.ConflictError) as raised:
        kv.get("k")
    assert kv.bucket("default", merge=dynamo.merge.union).touch("k", after)
    raised.value.resolve(["c"])
    ttl = kv.ttl("k")
    assert (kv["k"], ttl and round(ttl)) == (["c"], after)


def test_the_last_of_many_touches_in_one_millisecond_wins():
    kv = dynamo.testing.FakeClient()
    kv.put("k", 1)
    for ttl in range(1_000, 400, -1):
        kv.touch("k", ttl)
    assert round(kv.ttl("k")) == 401


def test_a_session_reads_its_own_touch():
    with Ring(nodes=3, partitions=1) as ring:
        stale, *others = ring.nodes
        ring.client().put("k", 1, ttl=60, w="all")
        ring.partition([stale])
        session = dynamo.Session()
        ring.client(via=others[0]).with_session(session).touch("k", None)
        with pytest.raises(dynamo.StaleRead):
            ring.client(via=stale, r=1).with_session(session).get("k")


def test_a_touch_applies_to_the_first_attempt_of_a_resent_put():
    with Ring(nodes=3, seed=1, partitions=1) as ring:
        kv = ring.client()
        primary = kv.put("warm", 1, w="all").acked_by[0]
        ring.partition([primary])
        kv.put("k", "token")
        assert ring.world.hosts[primary].node.replica.keys == 2, "it has stored a first attempt"
        ring.kill(primary)
        ring.heal()
        kv.touch("k", 2)
        ring.advance(60)
        ring.start(primary)
        assert kv.get("k", r="all") is None
