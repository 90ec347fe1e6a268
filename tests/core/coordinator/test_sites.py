"""Requests in a ring with several sites."""

from dataclasses import replace

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from tests.support.rings.manual.ring_changes import commit
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough


@pytest.fixture
def manual_ring():
    manual_ring = SiteManualRing(4)
    manual_ring.add_site("us", nodes=4)
    return manual_ring


def replicas(manual_ring, site):
    return manual_ring.nodes["n1"].table.sites.part(manual_ring.owners(), site)


def cut(manual_ring):
    manual_ring.isolate(*[name for name in manual_ring.names if name[0] == "u"])


def test_requests_stay_in_their_site_and_writes_reach_the_other(manual_ring):
    (spare,) = {"u1", "u2", "u3", "u4"} - {*replicas(manual_ring, "us")}
    manual_ring.sent.clear()
    assert len({*manual_ring.put(spare).acked} & {*replicas(manual_ring, "us")}) >= 2
    assert manual_ring.read(spare) == ["v"]
    crossing = {type(x) for source, target, x in manual_ring.sent if source[0] != target[0]}
    assert not crossing & {m.Forward, m.Fetch, m.AskId}
    assert sorted(manual_ring.holders("v")) == sorted(manual_ring.owners())


def test_other_sites_do_not_count_toward_w_or_r(manual_ring):
    first, *others = replicas(manual_ring, "eu")
    manual_ring.isolate(*others)
    assert manual_ring.put(first, flags=0, timeout_ms=100, ms=110).received == 1
    assert set(replicas(manual_ring, "us")) <= set(manual_ring.holders("v"))
    assert manual_ring.get(first, flags=0, timeout_ms=100, ms=110).code == m.TIMED_OUT
    assert manual_ring.put(first, w=4).code == m.INVALID


@pytest.mark.parametrize("timeout_ms", [50, 1_000])
def test_hints_for_another_site_stay_on_the_coordinator(manual_ring, timeout_ms):
    first = replicas(manual_ring, "eu")[0]
    cut(manual_ring)
    assert isinstance(manual_ring.put(first, timeout_ms=timeout_ms, ms=400), m.PutOk)
    pending = {
        name: node.hints.counts() for name, node in manual_ring.nodes.items() if node.hints.pending
    }
    assert pending == {first: dict.fromkeys(replicas(manual_ring, "us"), 1)}


def test_a_degraded_put_does_not_wait_for_the_other_site(manual_ring):
    first = replicas(manual_ring, "eu")[0]
    manual_ring.isolate(*[name for name in manual_ring.names if name[0] == "n" and name != first])
    manual_ring.run(1_000)
    manual_ring.hold = lambda source, target, message: isinstance(message, m.ReplicateOk)
    assert manual_ring.put(first, flags=m.SLOPPY | m.DEGRADE, ms=2).degraded


@pytest.mark.parametrize("sites", [2, m.ALL])
def test_sites_needs_the_level_in_the_other_site_and_never_degrades(manual_ring, sites):
    first, far = replicas(manual_ring, "eu")[0], replicas(manual_ring, "us")
    manual_ring.sites, flags = sites, m.SLOPPY | m.DEGRADE
    manual_ring.isolate(*far[1:])
    assert manual_ring.put(first, "a", flags=flags, timeout_ms=200, ms=210).maybe_applied
    assert manual_ring.get(first, flags=flags, timeout_ms=50, ms=60).code == m.TIMED_OUT
    manual_ring.run(1_000)
    refusal = manual_ring.put(first, "b", flags=flags)
    assert (refusal.code, refusal.maybe_applied) == (m.UNAVAILABLE, 0)
    assert manual_ring.get(first, flags=flags).code == m.UNAVAILABLE
    assert isinstance(manual_ring.put(first, "c", w=1), m.PutOk)


def test_a_read_with_sites_sees_a_write_that_has_not_arrived(manual_ring):
    manual_ring.lose = lambda source, target, x: (
        source[0] != target[0] and isinstance(x, m.Replicate)
    )
    manual_ring.put(replicas(manual_ring, "us")[0])
    assert manual_ring.read("n1") == []
    manual_ring.sites = 2
    assert manual_ring.read(replicas(manual_ring, "eu")[0], flags=m.SLOPPY | m.DIRECT) == ["v"]


@pytest.mark.parametrize("sites", [3, -1, -3])
def test_an_impossible_number_of_sites_is_invalid(manual_ring, sites):
    manual_ring.sites = sites
    assert (manual_ring.put("n1").code, manual_ring.get("n1").code) == (m.INVALID, m.INVALID)
    assert manual_ring.holders("v") == []


def test_a_node_that_does_not_know_a_replicas_site_is_not_ready(manual_ring):
    first = replicas(manual_ring, "eu")[0]
    moving = ring.proposal(99, ring.COPYING, manual_ring.owners(), (*manual_ring.owners(), "x1"))
    manual_ring.nodes[first].cluster.adopt(manual_ring.partition(), moving)
    assert (manual_ring.put(first).code, manual_ring.get(first).code) == (m.NOT_READY, m.NOT_READY)


def test_the_ring_lists_one_site(manual_ring):
    def listed(site, via="u1"):
        return "".join(sorted({name[0] for name, *_ in manual_ring.ring(via, site).members}))

    assert [listed(site) for site in ("", "eu", "us", "*")] == ["n", "n", "u", "nu"]
    assert [listed("@"), listed("@n2"), listed("@nobody")] == ["u", "n", "n"]
    assert manual_ring.ring("n1", "ap").code == m.INVALID
    assert [(x.name, x.n, x.state) for x in manual_ring.ring("n1").sites] == [
        ("eu", 3, m.SERVING),
        ("us", 3, m.SERVING),
    ]


def test_a_site_refuses_clients_until_it_is_filled_but_not_during_later_changes():
    manual_ring = SiteManualRing()
    manual_ring.put("n1")
    manual_ring.stage_site("us", nodes=4)
    commit(manual_ring, "n1")
    table = manual_ring.nodes["u1"].table
    manual_ring.until(lambda: all(len(x.readers) > 3 for x in table.ownerships))
    replica = next(name for name in table.owners(manual_ring.partition()) if name[0] == "u")
    assert manual_ring.get(replica, flags=m.SLOPPY | m.DIRECT, ms=1).code == m.NOT_READY
    assert manual_ring.ring("u1", "us").code == manual_ring.get("u1").code == m.NOT_READY
    manual_ring.finish()
    manual_ring.stage_replicas(4, "us")
    commit(manual_ring, "n1")
    for _ in range(10):
        assert isinstance(manual_ring.ring("u1", "us"), m.RingIs)
        assert manual_ring.read("u1") == ["v"]


def test_an_explicit_majority_stays_a_majority_when_n_rises():
    manual_ring = SiteManualRing(5)
    manual_ring.stage_replicas(5)
    manual_ring.apply()
    manual_ring.config = replace(manual_ring.config, r=2, w=2)
    manual_ring.kill("n1")
    manual_ring.start("n1")
    manual_ring.run(500)
    manual_ring.isolate("n1", "n2")
    assert manual_ring.put("n1", flags=0, timeout_ms=50, ms=60).required == 3
    assert (manual_ring.ring("n1").r, manual_ring.ring("n1").w) == (0, 0)


def test_a_put_with_sites_survives_a_lost_frame(manual_ring):
    manual_ring.sites, first = 2, replicas(manual_ring, "eu")[0]
    manual_ring.lose = lambda source, target, x: target[0] == "u" and isinstance(x, m.Replicate)
    assert manual_ring.put(first) is None
    manual_ring.heal()
    manual_ring.run(200)
    assert isinstance(manual_ring.answer(), m.PutOk)


def test_the_trace_of_a_read_with_sites_includes_the_other_site(manual_ring):
    manual_ring.sites = 2
    *_, (_, owners, _, events) = manual_ring.get(
        replicas(manual_ring, "eu")[0], flags=m.EXPLAIN
    ).acked
    assert set(replicas(manual_ring, "us")) <= {event[1] for event in events}
    assert sorted(owners) == sorted(manual_ring.owners())


def test_a_replica_of_an_unknown_site_is_not_listed(manual_ring):
    moving = ring.proposal(99, ring.COPYING, manual_ring.owners(), (*manual_ring.owners(), "x1"))
    manual_ring.nodes["n1"].cluster.adopt(manual_ring.partition(), ring.advanced(moving))
    assert [name for name, *_ in manual_ring.ring("n1", "eu").members] == ["n1", "n2", "n3", "n4"]


def test_a_site_that_lacks_a_partition_does_not_send_its_clients_elsewhere(manual_ring):
    only_eu = ring.proposal(99, ring.STABLE, replicas(manual_ring, "eu"), ())
    manual_ring.nodes["u1"].cluster.adopt(manual_ring.partition(), only_eu)
    manual_ring.isolate("u1")
    assert manual_ring.ring("u1", "us").code == manual_ring.get("u1").code == m.NOT_READY


def test_clients_learn_of_the_next_site_before_the_oldest_loses_a_replica(manual_ring):
    version = manual_ring.ring("n1").version
    manual_ring.stage_replicas(0, "eu")
    commit(manual_ring, "n1")
    manual_ring.run(2_500)
    listing = manual_ring.ring("n2")
    assert (listing.site, listing.version, len(listing.members)) == ("eu", version, 8)
