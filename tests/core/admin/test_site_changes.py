"""Changing the replication factor, and adding, retiring and removing sites."""

import msgspec
import pytest

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.spaces import META, RING
from dynamo.core.cluster import fixed_settings, ring
from dynamo.core.cluster.goals import target_owners
from dynamo.core.cluster.releases import SITES
from tests.core.admin.change_requests import refused
from tests.support.rings.manual.ring_changes import change, commit, done, stage
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough

KEYS = [f"k{number}" for number in range(12)]


def loaded(founders=3, **config):
    hand = SiteManualRing(founders, **config)
    for key in KEYS:
        hand.put("n1", key, key, ms=5)
    return hand


def copies(hand):
    return {len(hand.holders(key, key)) for key in KEYS}


def set_bucket(hand, **properties):
    return done(hand, "n1", "bucket", bucket=b"b".hex(), set=properties)


def test_every_key_has_exactly_n_rows_after_each_change():
    hand = loaded(5)
    for count in 5, 2, 1, 3:
        hand.stage_replicas(count)
        hand.apply()
        assert all(hand.read("n2", key) == [key] for key in KEYS)
        hand.until(lambda count=count: copies(hand) == {count})
        assert (
            hand.ring("n3").n
            == hand.nodes["n3"].components.inspection.status()["ring"]["n"]
            == count
        )


def test_the_plan_shows_the_moves_and_what_a_lower_n_risks():
    hand = loaded(5)
    hand.stage_replicas(5)
    plan = done(hand, "n1", "plan")
    assert (plan["n"], plan["moves"], plan["lowered"]) == (5, 8, [])
    assert plan["sites"] == [{"site": "eu", "n_now": 3, "n_after": 5, "nodes": 5}]
    hand.stage_replicas(1)
    (lowered,) = done(hand, "n1", "plan")["lowered"]
    assert "the loss of 1 disk" in lowered


def test_the_plan_distinguishes_losing_recent_writes_from_losing_keys():
    hand = loaded(5)
    hand.stage_replicas(5)
    commit(hand, "n1")
    hand.finish()
    hand.stage_replicas(3)
    (lowered,) = done(hand, "n1", "plan")["lowered"]
    assert "the loss of 2 disks can lose recent writes, and the loss of 3 can lose keys" in lowered


@pytest.mark.parametrize(
    ("config", "bucket", "count", "problem"),
    [
        ({"r": 2, "w": 2}, {}, 5, "r=2 and w=2"),
        ({"r": 2, "w": 2}, {}, 4, "r=2 and w=2"),
        ({"r": 1, "w": 3}, {}, 2, "w=3"),
        ({}, {"r": 2}, 5, "r=2 and w=3"),
        ({}, {"r": 3}, 2, "r=3"),
        ({}, {"r": 1, "w": "all"}, 5, ""),
        ({}, {"r": 1}, 5, ""),
    ],
)
def test_levels_that_would_stop_overlapping_or_exceed_n_are_refused(config, bucket, count, problem):
    hand = SiteManualRing(**config)
    set_bucket(hand, **bucket)
    hand.stage_replicas(count)
    if problem:
        assert problem in refused(hand, "n1", "plan")[0]
        assert problem in refused(hand, "n1", "commit", plan="any")[0]
    else:
        assert done(hand, "n1", "plan")["n"] == count


def test_a_bucket_level_follows_the_current_n():
    hand = SiteManualRing(5)
    hand.stage_replicas(5)
    hand.apply()
    assert set_bucket(hand, r=5)["r"] == 5
    hand.finish()
    refused(hand, "n1", "bucket", bucket=b"b".hex(), set={"r": 6})


@pytest.mark.parametrize(
    "body",
    [
        {"verb": "replicas", "replicas": count} for count in (3, -1, 256, "5", 2.0, True, None)
    ] + [
        {"verb": "replicas", "replicas": 0, "site": "us"},
        {"verb": "replicas", "replicas": 3, "site": "u s"},
        {"verb": "replicas", "replicas": 3, "site": "x" * 33},
        {"verb": "replicas", "replicas": 3, "site": ["us"]},
        {"verb": "leave", "node": "n2", "site": "eu"},
        {"verb": "remove", "site": "us", "force": True},
        {"verb": "remove", "site": "eu", "force": True},
    ],
)  # fmt: skip
def test_an_invalid_request_stages_nothing(body):
    refused(SiteManualRing(), "n1", "stage", **body)


@pytest.mark.parametrize(("site", "count"), [("eu", 0), ("us", 3)])
def test_a_plan_needs_replicas_and_nodes_for_them(site, count):
    hand = SiteManualRing()
    hand.stage_replicas(count, site)
    refused(hand, "n1", "plan")
    assert done(hand, "n1", "clear", node=site)["staged"] == []


@pytest.mark.parametrize("level", [SITES - 1, None])
def test_both_features_wait_until_every_member_has_reported_support(level):
    hand = SiteManualRing()
    hand.launch("u1")
    releases = hand.nodes["n1"].components.gossip.releases
    hand.stage_replicas(2)
    hand.kill("n3")
    hand.run(5)
    if level is None:
        hand.stores["n1"].delete(META, b"releases")
    else:
        releases.heard("n3", level)
    assert "n3" in refused(hand, "n1", "plan")[0]
    assert "n3" in refused(hand, "n1", "stage", verb="join", node="u1", site="us")[0]
    assert not hand.nodes["n1"].turn.has_sites


def test_the_first_commit_marks_every_node_and_its_frames():
    hand = SiteManualRing(first_site="default")
    hand.stage_replicas(2)
    hand.run(200)
    assert not any(node.turn.has_sites for node in hand.nodes.values())
    commit(hand, "n1")
    n1, n2 = hand.nodes["n1"], hand.nodes["n2"]
    n2.lineage.admit("n1", n1.lineage.stamp([m.Ping(1)]), hand.now)
    assert n2.turn.has_sites
    frame = frames.encode_frame(b"t" * 8, "n1", 1, 0, [m.Ping(1)], has_sites=True)
    assert frame[2] == frames.SITES_VERSION
    assert frames.decode_frame(frame, b"t" * 8, m.FROM_PEER)[3] == [m.Ping(1)]
    hand.finish()
    hand.kill("n3")
    assert hand.start("n3").turn.has_sites


def test_the_stored_first_site_and_founding_n_override_the_configuration():
    hand = SiteManualRing(5)
    hand.stage_replicas(5)
    hand.apply()
    edited = Config(n=5, first_site="us")
    stored = fixed_settings.with_stored_n(edited, dict(hand.stores["n1"].scan(RING)))
    assert (stored.n, stored.first_site) == (3, "eu")
    for_n, for_site = fixed_settings.mismatches(edited, stored)
    assert "dynamo cluster replicas" in for_n
    assert 'first_site = "eu"' in for_site


def test_abort_does_not_restore_the_replicas_of_a_site_without_nodes():
    hand = loaded()
    hand.add_site("us", nodes=1, replicas=1)
    hand.kill("u1")
    hand.run(1_000)
    hand.stage_replicas(0, "us")
    task = commit(hand, "n1")["task"]
    stage(hand, "n1", "remove", "u1", force=True)
    commit(hand, "n1")
    assert "the site us has no nodes left" in str(refused(hand, "n1", "abort", task=task))


def test_abort_restores_the_count_and_resume_applies_it_again():
    hand = loaded(5)
    hand.stage_replicas(5)
    task = commit(hand, "n1")["task"]
    hand.run(8)
    done(hand, "n1", "abort", task=task)
    hand.finish()
    hand.until(lambda: copies(hand) == {3})
    done(hand, "n2", "resume", task=task)
    hand.finish()
    assert copies(hand) == {5}


def test_conflicting_counts_on_two_sides_converge_on_one():
    hand = loaded(5)
    hand.isolate("n4", "n5")
    for via, count in ("n1", 2), ("n4", 4):
        hand.stage_replicas(count, via=via)
        commit(hand, via)
    hand.run(500)
    hand.heal()
    hand.until(lambda: copies(hand) == {4})
    assert {node.cluster.factor("eu").n for node in hand.nodes.values()} == {4}


def test_adding_a_site_moves_nothing_in_the_first_and_sends_each_row_once():
    hand = loaded(4)
    before = target_owners(hand.nodes["n1"].cluster)
    hand.stage_site("us", nodes=4)
    plan = done(hand, "n1", "plan")
    assert plan["bytes"] == pytest.approx(3 * plan["bytes_between_sites"], abs=3)
    hand.sent.clear()
    hand.apply()
    assert [names[:3] for names in target_owners(hand.nodes["n1"].cluster)] == before
    crossing = [x for source, target, x in hand.sent if source[0] != target[0]]
    assert sum(len(x.objs) for x in crossing if isinstance(x, m.KeysAre)) == len(KEYS)
    assert copies(hand) == {6}


def test_a_node_keeps_its_site_and_a_replacement_inherits_it():
    hand = SiteManualRing()
    hand.add_site("us")
    hand.launch("x1")
    assert "--site" in refused(hand, "n1", "stage", verb="join", node="x1")[0]
    assert "SITE=COUNT" in refused(hand, "n1", "stage", verb="replicas", replicas=2)[0]
    stage(hand, "n1", "replace", "u1", by="x1")
    commit(hand, "n1")
    assert "cannot move" in refused(hand, "n1", "stage", verb="join", node="u1", site="eu")[0]
    assert hand.nodes["n1"].cluster.sites.of("x1") == "us"


def test_retiring_a_site_hands_over_writes_that_it_had_not_sent():
    hand = SiteManualRing(exchange_ms=600_000)
    hand.add_site("us")
    hand.run(1_500)
    hand.lose = lambda source, target, x: (
        isinstance(x, m.Replicate) and source[0] != target[0] and x.req != 0
    )
    hand.put("n1")
    hand.stage_replicas(0, "eu")
    commit(hand, "n1")
    table = hand.nodes["u1"].table
    hand.until(lambda: table.owners(hand.partition())[0][0] == "u")
    assert len([name for name in hand.holders("v") if name[0] == "u"]) >= 2
    hand.heal()
    hand.finish()
    assert hand.read("n1") == ["v"], "a node of a retired site forwards requests"
    assert (hand.ring("n1").site, hand.ring("n1", "eu").code) == ("us", m.INVALID)


def test_retiring_site_does_not_forward_a_put_to_the_site_that_replaces_it():
    hand = SiteManualRing(4)
    hand.add_site("us")
    (spare,) = {"n1", "n2", "n3", "n4"} - {*hand.owners()}
    hand.hold = lambda source, target, message: isinstance(message, m.Roots)
    hand.stage_replicas(0, "eu")
    commit(hand, "n1")
    hand.until(lambda: all(x.table.ownerships[hand.partition()].next for x in hand.nodes.values()))
    hand.lose = lambda source, target, x: type(x) in (m.Forward, m.Replicate) and target[0] == "n"
    assert isinstance(hand.put(spare, timeout_ms=2_000, ms=2_100), m.Failed)
    assert hand.holders("v") == []


def test_a_site_that_is_added_again_is_the_newest():
    hand = SiteManualRing()
    hand.add_site("us")
    for count in 0, 3:
        hand.stage_replicas(count, "eu")
        hand.apply()
    assert [site.name for site in hand.ring("n1").sites] == ["us", "eu"]
    assert hand.ring("n1").site == "us"


def test_a_destroyed_site_is_removed_by_force_from_the_other():
    hand = loaded()
    hand.add_site("us")
    version = hand.ring("u1").version
    for name in "n1", "n2", "n3":
        hand.kill(name)
    hand.run(600)
    assert "--force" in refused(hand, "u1", "stage", verb="remove", site="eu")[0]
    done(hand, "u1", "stage", verb="remove", site="eu", force=True)
    assert "not sent to another site" in done(hand, "u1", "plan")["loss"]
    hand.hold = lambda source, target, message: isinstance(message, m.Promise)
    commit(hand, "u1")
    listing = hand.ring("u1", known_version=version)
    assert (listing.site, listing.version, bool(listing.owners)) == ("us", version, True)
    hand.release()
    hand.finish()
    assert [site.name for site in hand.ring("u2").sites] == ["us"]
    assert all(hand.read("u2", key) == [key] for key in KEYS)


def test_a_wiped_and_isolated_site_does_not_report_missing_keys():
    hand = loaded()
    names = hand.add_site("us")
    for name in names:
        hand.kill(name)
        hand.wipe(name)
        hand.start(name)
    hand.lose = lambda source, target, message: isinstance(message, m.Roots) and target[0] == "n"
    hand.run(1_500)
    assert hand.get("u1", KEYS[0], timeout_ms=50, ms=60).code == m.TIMED_OUT
    hand.settle()
    assert hand.read("u1", KEYS[0]) == [KEYS[0]]


def test_a_node_with_a_wrong_n_does_not_lock_out_earlier_releases():
    hand = SiteManualRing(n=2)
    node = hand.nodes["n1"]
    node.cluster.adopt(0, ring.proposal(9, ring.STABLE, ("n1", "n2", "n3"), ()))
    assert not node.turn.has_sites


def test_a_driver_that_abstained_after_losing_its_disk_confirms_later():
    hand = loaded(2, n=2, partitions=1)
    hand.stage_replicas(1)
    hand.hold = lambda source, target, message: isinstance(message, m.Registered)
    commit(hand, "n1")
    hand.until(lambda: all(x.table.ownerships[0].next for x in hand.nodes.values()))
    (driver,) = hand.nodes["n1"].table.ownerships[0].next
    hand.kill(driver)
    hand.wipe(driver)
    hand.start(driver)
    hand.release()
    hand.finish()
    assert all(hand.read(driver, key) == [key] for key in KEYS)


def with_unreported_nodes(*names):
    """Return a ring in which n1 knows of these nodes only through others, and rarely gossips."""
    hand = SiteManualRing(gossip_ms=600_000)
    gossip = (m.Gossip, m.Buckets, m.Items)
    hand.lose = lambda source, target, x: type(x) in gossip and source in names and target == "n1"
    hand.launch(*names)
    hand.nodes["n1"].components.gossip.hurry(["n2"])
    hand.nodes["n1"].cluster.turn.awake = True
    hand.run(2_000)
    hand.heal()
    assert hand.nodes["n1"].components.gossip.releases.unreported(names) == [*names]
    return hand


def test_a_node_requests_the_version_of_a_joining_node_that_has_not_reported_it():
    hand = with_unreported_nodes("u1")
    body = {"verb": "join", "node": "u1", "site": "us"}
    refusal = hand._ask("n1", m.Change(1, 1_000, "stage", msgspec.json.encode(body)), 200)
    assert msgspec.json.decode(refusal.body)["code"] == "not_ready"
    assert stage(hand, "n1", "join", "u1", site="us")["staged"][0]["node"] == "u1"


@pytest.mark.parametrize(
    ("verb", "body"),
    [
        ("stage", {"verb": "replicas", "replicas": 1}),
        ("stage", {"verb": "scatter-width", "scatter_width": 2}),
        ("plan", {}),
        ("commit", {}),
    ],
)
def test_a_node_requests_the_version_of_a_member_that_has_not_reported_it(verb, body):
    hand = SiteManualRing(gossip_ms=600_000)
    hand.stage_replicas(2)
    if verb == "commit":
        body = {"plan": done(hand, "n1", "plan")["plan"]}
    hand.run(2_000)
    hand.stores["n1"].delete(META, b"releases")
    hand.nodes["n1"].components.gossip.releases._levels.clear()
    refusal = hand._ask("n1", m.Change(1, 1_000, verb, msgspec.json.encode(body)), 200)
    assert msgspec.json.decode(refusal.body)["code"] == "not_ready"
    assert change(hand, "n1", verb, **body)[0] == 1


def test_a_stopped_node_of_unknown_version_is_reported_as_down():
    hand = with_unreported_nodes("u1")
    hand.kill("u1")
    hand.until(lambda: hand.nodes["n1"].components.changes.state("u1") == "down")
    _, refusal = change(hand, "n1", "stage", verb="join", node="u1", site="us")
    assert refusal["code"] == "node_down"
    assert refusal["error"].endswith("the version of u1: start or remove any that are down")
