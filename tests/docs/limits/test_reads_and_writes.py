"""The limits of reads, resent puts, CRDTs and `touch`."""

import pytest

import dynamo
from dynamo.core.base.spaces import HINTS, IDS, OBJECTS
from dynamo.sim.cluster.world import WALL_ORIGIN_MS
from tests.docs.limits.steps import (
    isolate,
    quarantined,
    reconnect,
    replicas,
    resend,
    small_ring,
    two_sites,
)
from tests.support.rings.simulated.connections import line_of, primary_of

pytestmark = pytest.mark.thorough


def test_a_write_with_a_low_w_is_missed_and_then_lost_with_its_disk():
    with small_ring() as ring:
        isolate(ring, "n1")
        ring.client(via="n1").put("k", 1, w=1)
        assert ring.client(via="n2").get("k") is None
        ring.wipe("n1")
        ring.start("n1")
        assert reconnect(ring).get("k", r="all") is None


def test_a_write_on_fallback_nodes_is_missed_until_they_deliver_it():
    with small_ring(5) as ring:
        isolate(ring, *replicas(ring))
        fallback = min({*ring.nodes} - {*replicas(ring)})
        ring.client(via=fallback)["k"] = 1
        reader = ring.client(via=primary_of(ring))
        assert (reader.get("k"), list(reader.scan())) == (None, [])
        assert reconnect(ring)["k"] == 1


def test_a_read_with_a_low_r_misses_a_write_on_a_former_replica():
    with small_ring(4) as ring:
        ring.client()["k"] = "old"
        isolate(ring, former := primary_of(ring))
        ring.kill(former)
        ring.remove(former)
        ring.client().put("k", "new", w="all")
        ring.start(former)
        ring.advance(2)
        assert ring.client(via=former).get("k", r=1) == "old"


@pytest.mark.parametrize(("lost", "expected"), [(0, ["coffee"]), (2, ["coffee", "tea"])])
def test_a_resent_put_reappears_if_the_records_of_its_id_are_lost(lost, expected):
    with small_ring() as ring:
        kv = ring.client()
        first = resend(ring, kv, lambda: kv.put("k", "tea"))
        ring.client().modify("k", lambda _: "coffee")
        for name in sorted({*ring.nodes} - {first})[:lost]:
            ring.kill(name)
            forget_put_ids(ring, name)
            ring.start(name)
        ring.start(first)
        assert sorted(reconnect(ring).read("k", r="all").siblings) == expected


def forget_put_ids(ring, name):
    disk = ring.world.hosts[name].disk
    for space in IDS, HINTS:
        for key, _ in list(disk.scan(space)):
            disk.delete(space, key)
    disk.commit()


def test_an_update_in_another_site_brings_back_deleted_contents():
    with two_sites() as (ring, eu, us):
        eu.set("k").add("deleted")
        ring.wait_converged()
        ring.cut_off("us")
        eu.delete("k")
        us.set("k").add("new")
        assert reconnect(ring)["k"] == {"deleted", "new"}


def test_a_put_becomes_a_sibling_of_a_crdt_that_its_node_has_missed():
    with small_ring() as ring:
        isolate(ring, "n1")
        ring.client(via="n2").counter("k").increment()
        ring.client(via="n1").put("k", "plain", w=1)
        with pytest.raises(dynamo.ConflictError):
            reconnect(ring).get("k")


def test_a_first_attempt_outlives_a_delete_together_with_an_unknown_change():
    with small_ring() as ring:
        kv = ring.client()

        def add_twice():
            with pytest.raises(dynamo.DynamoError):
                ring.client(via=primary_of(ring), timeout=0.3).set("k").add("unknown")
            kv.set("k").add("resent")

        first = resend(ring, kv, add_twice)
        assert kv["k"] == {"resent"}
        del kv["k"]
        ring.start(first)
        assert "unknown" in reconnect(ring)["k"]


def test_a_resent_put_that_only_a_removed_node_has_is_not_offered():
    with small_ring(4) as ring:
        kv = ring.client()
        kv["k"] = "old"

        def replace_twice():
            alone = ring.client(via=primary_of(ring), w=1)
            alone.put("k", "only here", context=None)
            kv.put("k", "resent", context=alone.read("k", r=1).context)

        first = resend(ring, kv, replace_twice)
        ring.remove(first)
        ring.start(first)
        assert quarantined(ring, first) == []


def test_an_element_reappears_if_its_addition_had_an_unknown_outcome():
    with small_ring() as ring:
        kv = ring.client(via="n2")
        kv.set("k").add("tea")
        ring.wait_converged()
        ring.partition(["n1"])
        with pytest.raises(dynamo.DynamoError) as caught:
            ring.client(via="n1").with_options(w=1, pw=2).set("k").add("tea")
        assert caught.value.maybe_applied
        kv.set("k").discard("tea")
        assert reconnect(ring)["k"] == {"tea"}


def test_a_removal_is_lost_if_it_expires_before_it_reaches_the_renewing_site():
    with two_sites(n=2) as (ring, eu, us):
        eu.set("k", ttl=30).add("tea", "jam")
        ring.wait_converged()
        ring.cut_off("us")
        us.set("k", ttl=5).discard("tea")
        eu.set("k", ttl=600).add("milk")
        ring.advance(120)
        assert reconnect(ring)["k"] == {"tea", "jam", "milk"}


def test_a_modify_in_another_site_keeps_the_expiry_from_before_a_touch():
    with two_sites() as (ring, eu, us):
        eu.put("k", 1, ttl=100)
        ring.wait_converged()
        ring.cut_off("us")
        eu.touch("k", 5_000)
        us.modify("k", lambda n: n + 1)
        assert reconnect(ring).ttl("k") <= 100


def test_an_update_in_another_site_undoes_a_touch_that_shortens_a_crdt():
    with two_sites() as (ring, eu, us):
        eu.set("k", ttl=5_000).add("tea")
        ring.wait_converged()
        ring.cut_off("us")
        eu.touch("k", 100)
        us.set("k").add("jam")
        assert reconnect(ring).ttl("k") > 4_000


def test_a_touch_that_only_a_removed_node_has_is_not_offered():
    with small_ring(4) as ring:
        ring.client().put("k", 1, ttl=1_000)
        isolate(ring, first := primary_of(ring))
        assert ring.client(via=first, r=1, w=1).touch("k", 5_000)
        ring.kill(first)
        ring.remove(first)
        ring.heal()
        ring.start(first)
        assert quarantined(ring, first) == []
        assert ring.client().ttl("k") <= 1_000


def test_equal_siblings_are_each_stored():
    with small_ring() as ring:
        kv, value = ring.client(), bytes(range(256)) * 40
        for _ in range(3):
            kv.put("k", value, context=None)
        assert kv["k"] == value
        ((_, record),) = ring.world.hosts[primary_of(ring)].disk.scan(OBJECTS)
        assert len(record) > 3 * len(value)


def test_an_etag_changes_when_the_second_copy_of_a_put_arrives():
    with small_ring() as ring:
        kv = ring.client()
        first = resend(ring, kv, lambda: kv.put("k", "tea"))
        before = kv.read("k")
        ring.start(first)
        assert reconnect(ring)["k"] == "tea"
        with pytest.raises(dynamo.PreconditionFailed):
            kv.put("k", "coffee", if_match=before.etag)


def test_a_put_through_an_isolated_node_has_an_unknown_outcome_but_no_effect():
    with small_ring(4) as ring:
        (outsider,) = {*ring.nodes} - {*replicas(ring)}
        kv = ring.client(via=outsider)
        ring.partition([outsider])
        with pytest.raises(dynamo.QuorumTimeout) as caught:
            kv.put("k", 1, sloppy=False)
        assert caught.value.maybe_applied
        assert reconnect(ring).get("k", r="all") is None


def test_an_earlier_write_wins_within_the_disagreement_of_the_clocks():
    with two_sites(n=2) as (ring, eu, us):
        eu.set_properties(conflicts="newest")
        hosts = ring.world.hosts
        for site, error_ms in ("eu", 40), ("us", 0):
            for name in ring.sites[site]:
                hosts[name].wall_ms = WALL_ORIGIN_MS + error_ms
        ring.advance(15)
        eu["warm"] = us["warm"] = 1
        ring.cut_off("us")
        eu["k"] = "earlier"
        us["k"] = "later"
        assert reconnect(ring)["k"] == "earlier"


def test_a_lone_node_whose_clock_jumped_ahead_treats_values_as_expired():
    with small_ring() as ring:
        ring.client().put("k", 1, ttl=600)
        isolate(ring, "n1")
        ring.stop("n1")
        host = ring.world.hosts["n1"]
        host.wall_ms += 3_600_000
        host.clock_ms -= 1_000_000  # a reboot
        ring.start("n1")
        assert ring.client(via="n1").get("k", r=1) is None
        assert reconnect(ring).get("k", r="all") == 1


def test_a_briefly_delayed_write_replaces_a_later_one_under_last_write_wins():
    with small_ring(timeout_ms_max=10_000) as ring:
        kv = ring.client(timeout=10)
        kv.set_properties(conflicts="newest")
        slow = ring.client(timeout=10)
        slow.get("k")
        ring.world.network.slow(line_of(slow).name, 200)

        def later(_):
            ring.advance(0.05)
            kv["k"] = "later"

        ring.run(lambda _: slow.put("k", "earlier"), later)
        assert kv["k"] == "earlier"
