"""Staging, planning, committing and aborting a scatter width."""

import pytest

from dynamo.core.base.spaces import META
from dynamo.core.cluster.goals import current_owners, site_table
from dynamo.core.cluster.releases import SCATTER_WIDTH
from tests.core.admin.change_requests import refused
from tests.support.plans import peers
from tests.support.rings.manual.ring_changes import commit, done, stage
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough


def stage_width(hand, width, via="n1", **more):
    return done(hand, via, "stage", verb="scatter-width", scatter_width=width, **more)


def most_peers(hand, site="eu"):
    cluster = hand.nodes["n1"].cluster
    return max(peers(site_table(current_owners(cluster), cluster.sites, site)).values())


def primaries(hand):
    return {owners[0] for owners in current_owners(hand.nodes["n1"].cluster)}


def widths(hand):
    return {node.cluster.factor("eu").scatter_width for node in hand.nodes.values()}


def test_the_width_is_planned_survives_a_restart_and_is_kept_by_later_changes():
    hand = SiteManualRing(6, partitions=32)
    keys = [f"k{number}" for number in range(12)]
    for key in keys:
        hand.put("n1", key, key, ms=5)
    stage_width(hand, 4)
    plan = done(hand, "n1", "plan")
    ((now, after),) = [(x["now"], x["after"]) for x in plan["scatter"]]
    assert (now["width"], now["peers"]) == (0, 5)
    assert after == {"width": 4, "peers": 4, "replica_sets": 6}
    assert plan["moves"] > 0
    assert not [x for x in plan["violations"] if "scatter" in x]
    hand.apply()
    assert len(primaries(hand)) == 2
    hand.kill("n1")
    hand.start("n1").cluster.check()
    hand.launch("n7", "n8")
    stage(hand, "n1", "join", "n7")
    hand.apply()
    assert most_peers(hand) == 4
    stage(hand, "n1", "replace", "n2", by="n8")
    commit(hand, "n1")
    hand.until(lambda: not hand.nodes["n1"].cluster.table.partitions_of("n2"))
    assert most_peers(hand) == 4
    assert widths(hand) == {4}
    assert all(hand.read("n3", key) == [key] for key in keys)


@pytest.mark.heavy
def test_the_plan_reports_a_width_that_another_n_exceeds():
    hand = SiteManualRing(6, partitions=16)
    stage_width(hand, 2)
    hand.apply()
    hand.stage_replicas(4)
    assert "scatter width 2 is exceeded" in done(hand, "n1", "plan")["violations"][0]
    hand.apply()
    assert "nothing is staged" in refused(hand, "n1", "plan")[0]
    hand.stage_replicas(2)
    hand.apply()
    assert most_peers(hand) <= 2


@pytest.mark.heavy
def test_removing_the_limit_spreads_the_replicas_and_primaries_again():
    hand = SiteManualRing(6, partitions=32)
    stage_width(hand, 2)
    hand.apply()
    stage_width(hand, 0)
    hand.apply()
    assert (most_peers(hand), len(primaries(hand))) == (5, 6)
    hand.launch("n7")
    stage(hand, "n1", "join", "n7")
    assert done(hand, "n1", "plan")["scatter"] == []
    hand.apply()
    assert most_peers(hand) == 6


@pytest.mark.parametrize("level", [SCATTER_WIDTH - 1, None])
def test_a_width_waits_until_every_member_has_reported_support(level):
    hand = SiteManualRing(4)
    hand.stage_replicas(2)
    hand.apply()
    stage_width(hand, 2)
    hand.kill("n3")
    hand.run(5)
    if level is None:
        hand.stores["n1"].delete(META, b"releases")
    else:
        hand.nodes["n1"].components.gossip.releases.heard("n3", level)
    assert "n3" in refused(hand, "n1", "plan")[0]
    assert "n3" in refused(hand, "n1", "stage", verb="scatter-width", scatter_width=4)[0]


def test_a_node_without_support_cannot_join_a_ring_with_a_width():
    hand = SiteManualRing(4)
    stage_width(hand, 4)
    hand.apply()
    hand.launch("n5")
    hand.nodes["n1"].components.gossip.releases.heard("n5", SCATTER_WIDTH - 1)
    assert "n5" in refused(hand, "n1", "stage", verb="join", node="n5")[0]


def test_an_abort_restores_the_previous_width_and_a_resume_sets_it_again():
    hand = SiteManualRing(6, partitions=16)
    stage_width(hand, 2)
    task = commit(hand, "n1")["task"]
    assert done(hand, "n1", "abort", task=task)["moves"] == 0
    hand.finish()
    assert (widths(hand), most_peers(hand)) == ({0}, 5)
    done(hand, "n1", "resume", task=task)
    hand.finish()
    assert (widths(hand), most_peers(hand)) == ({2}, 2)


def test_an_abort_keeps_a_width_that_was_set_later():
    hand = SiteManualRing(6, partitions=16)
    stage_width(hand, 2)
    stage(hand, "n1", "reweight", "n2", weight=2)
    task = commit(hand, "n1")["task"]
    stage_width(hand, 4)
    commit(hand, "n1")
    kept = done(hand, "n1", "abort", task=task)["kept"]
    assert kept == ["the site eu has been changed again since then"]
    hand.finish()
    assert widths(hand) == {4}


def test_a_join_that_is_concurrent_with_a_new_width_is_replanned_within_it():
    hand = SiteManualRing(6, partitions=32)
    hand.launch("n7")
    stage_width(hand, 4)
    stage(hand, "n2", "join", "n7")
    commit(hand, "n1"), commit(hand, "n2")
    hand.until(lambda: hand.nodes["n1"].stats["ring_replans"])
    hand.finish()
    assert widths(hand) == {4}
    assert most_peers(hand) <= 4


@pytest.mark.heavy
def test_a_new_site_can_start_with_a_width_of_its_own():
    hand = SiteManualRing(6, partitions=16)
    hand.stage_site("us", nodes=6)
    stage_width(hand, 2, site="us")
    hand.apply()
    assert (most_peers(hand, "eu"), most_peers(hand, "us")) == (5, 2)
    assert "--site" in refused(hand, "n1", "stage", verb="scatter-width", scatter_width=4)[0]


@pytest.mark.parametrize(
    "body",
    [{"scatter_width": width} for width in (0, -1, 4_097, "4", 4.0, True, None)]
    + [{"scatter_width": 4, "site": "us"}],
)
def test_an_invalid_width_is_refused(body):
    refused(SiteManualRing(), "n1", "stage", verb="scatter-width", **body)
