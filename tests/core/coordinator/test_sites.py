"""Requests in a ring with several sites."""

from dataclasses import replace

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from tests.support.rings.manual.ring_changes import commit
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough


@pytest.fixture
def hand():
    hand = SiteManualRing(4)
    hand.add_site("us", nodes=4)
    return hand


def replicas(hand, site):
    return hand.nodes["n1"].table.sites.part(hand.owners(), site)


def cut(hand):
    hand.isolate(*[name for name in hand.names if name[0] == "u"])


def test_requests_stay_in_their_site_and_writes_reach_the_other(hand):
    (spare,) = {"u1", "u2", "u3", "u4"} - {*replicas(hand, "us")}
    hand.sent.clear()
    assert len({*hand.put(spare).acked} & {*replicas(hand, "us")}) >= 2
    assert hand.read(spare) == ["v"]
    crossing = {type(x) for source, target, x in hand.sent if source[0] != target[0]}
    assert not crossing & {m.Forward, m.Fetch, m.AskId}
    assert sorted(hand.holders("v")) == sorted(hand.owners())


def test_other_sites_do_not_count_toward_w_or_r(hand):
    first, *others = replicas(hand, "eu")
    hand.isolate(*others)
    assert hand.put(first, flags=0, timeout_ms=100, ms=110).received == 1
    assert set(replicas(hand, "us")) <= set(hand.holders("v"))
    assert hand.get(first, flags=0, timeout_ms=100, ms=110).code == m.TIMED_OUT
    assert hand.put(first, w=4).code == m.INVALID


@pytest.mark.parametrize("timeout_ms", [50, 1_000])
def test_hints_for_another_site_stay_on_the_coordinator(hand, timeout_ms):
    first = replicas(hand, "eu")[0]
    cut(hand)
    assert isinstance(hand.put(first, timeout_ms=timeout_ms, ms=400), m.PutOk)
    pending = {name: node.hints.counts() for name, node in hand.nodes.items() if node.hints.pending}
    assert pending == {first: dict.fromkeys(replicas(hand, "us"), 1)}


def test_a_degraded_put_does_not_wait_for_the_other_site(hand):
    first = replicas(hand, "eu")[0]
    hand.isolate(*[name for name in hand.names if name[0] == "n" and name != first])
    hand.run(1_000)
    hand.hold = lambda source, target, message: isinstance(message, m.ReplicateOk)
    assert hand.put(first, flags=m.SLOPPY | m.DEGRADE, ms=2).degraded


@pytest.mark.parametrize("sites", [2, m.ALL])
def test_sites_needs_the_level_in_the_other_site_and_never_degrades(hand, sites):
    first, far = replicas(hand, "eu")[0], replicas(hand, "us")
    hand.sites, flags = sites, m.SLOPPY | m.DEGRADE
    hand.isolate(*far[1:])
    assert hand.put(first, "a", flags=flags, timeout_ms=200, ms=210).maybe_applied
    assert hand.get(first, flags=flags, timeout_ms=50, ms=60).code == m.TIMED_OUT
    hand.run(1_000)
    refusal = hand.put(first, "b", flags=flags)
    assert (refusal.code, refusal.maybe_applied) == (m.UNAVAILABLE, 0)
    assert hand.get(first, flags=flags).code == m.UNAVAILABLE
    assert isinstance(hand.put(first, "c", w=1), m.PutOk)


def test_a_read_with_sites_sees_a_write_that_has_not_arrived(hand):
    hand.lose = lambda source, target, x: source[0] != target[0] and isinstance(x, m.Replicate)
    hand.put(replicas(hand, "us")[0])
    assert hand.read("n1") == []
    hand.sites = 2
    assert hand.read(replicas(hand, "eu")[0], flags=m.SLOPPY | m.DIRECT) == ["v"]


@pytest.mark.parametrize("sites", [3, -1, -3])
def test_an_impossible_number_of_sites_is_invalid(hand, sites):
    hand.sites = sites
    assert (hand.put("n1").code, hand.get("n1").code) == (m.INVALID, m.INVALID)
    assert hand.holders("v") == []


def test_a_node_that_does_not_know_a_replicas_site_is_not_ready(hand):
    first = replicas(hand, "eu")[0]
    moving = ring.proposal(99, ring.COPYING, hand.owners(), (*hand.owners(), "x1"))
    hand.nodes[first].cluster.adopt(hand.partition(), moving)
    assert (hand.put(first).code, hand.get(first).code) == (m.NOT_READY, m.NOT_READY)


def test_the_ring_lists_one_site(hand):
    def listed(site, via="u1"):
        return "".join(sorted({name[0] for name, *_ in hand.ring(via, site).members}))

    assert [listed(site) for site in ("", "eu", "us", "*")] == ["n", "n", "u", "nu"]
    assert [listed("@"), listed("@n2"), listed("@nobody")] == ["u", "n", "n"]
    assert hand.ring("n1", "ap").code == m.INVALID
    assert [(x.name, x.n, x.state) for x in hand.ring("n1").sites] == [
        ("eu", 3, m.SERVING),
        ("us", 3, m.SERVING),
    ]


def test_a_site_refuses_clients_until_it_is_filled_but_not_during_later_changes():
    hand = SiteManualRing()
    hand.put("n1")
    hand.stage_site("us", nodes=4)
    commit(hand, "n1")
    table = hand.nodes["u1"].table
    hand.until(lambda: all(len(x.readers) > 3 for x in table.ownerships))
    replica = next(name for name in table.owners(hand.partition()) if name[0] == "u")
    assert hand.get(replica, flags=m.SLOPPY | m.DIRECT, ms=1).code == m.NOT_READY
    assert hand.ring("u1", "us").code == hand.get("u1").code == m.NOT_READY
    hand.finish()
    hand.stage_replicas(4, "us")
    commit(hand, "n1")
    for _ in range(10):
        assert isinstance(hand.ring("u1", "us"), m.RingIs)
        assert hand.read("u1") == ["v"]


def test_an_explicit_majority_stays_a_majority_when_n_rises():
    hand = SiteManualRing(5)
    hand.stage_replicas(5)
    hand.apply()
    hand.config = replace(hand.config, r=2, w=2)
    hand.kill("n1")
    hand.start("n1")
    hand.run(500)
    hand.isolate("n1", "n2")
    assert hand.put("n1", flags=0, timeout_ms=50, ms=60).required == 3
    assert (hand.ring("n1").r, hand.ring("n1").w) == (0, 0)


def test_a_put_with_sites_survives_a_lost_frame(hand):
    hand.sites, first = 2, replicas(hand, "eu")[0]
    hand.lose = lambda source, target, x: target[0] == "u" and isinstance(x, m.Replicate)
    assert hand.put(first) is None
    hand.heal()
    hand.run(200)
    assert isinstance(hand.answer(), m.PutOk)


def test_the_trace_of_a_read_with_sites_includes_the_other_site(hand):
    hand.sites = 2
    *_, (_, owners, _, events) = hand.get(replicas(hand, "eu")[0], flags=m.EXPLAIN).acked
    assert set(replicas(hand, "us")) <= {event[1] for event in events}
    assert sorted(owners) == sorted(hand.owners())


def test_a_replica_of_an_unknown_site_is_not_listed(hand):
    moving = ring.proposal(99, ring.COPYING, hand.owners(), (*hand.owners(), "x1"))
    hand.nodes["n1"].cluster.adopt(hand.partition(), ring.advanced(moving))
    assert [name for name, *_ in hand.ring("n1", "eu").members] == ["n1", "n2", "n3", "n4"]


def test_a_site_that_lacks_a_partition_does_not_send_its_clients_elsewhere(hand):
    only_eu = ring.proposal(99, ring.STABLE, replicas(hand, "eu"), ())
    hand.nodes["u1"].cluster.adopt(hand.partition(), only_eu)
    hand.isolate("u1")
    assert hand.ring("u1", "us").code == hand.get("u1").code == m.NOT_READY


def test_clients_learn_of_the_next_site_before_the_oldest_loses_a_replica(hand):
    version = hand.ring("n1").version
    hand.stage_replicas(0, "eu")
    commit(hand, "n1")
    hand.run(2_500)
    listing = hand.ring("n2")
    assert (listing.site, listing.version, len(listing.members)) == ("eu", version, 8)
