"""The bound on replication lag is never too low (Z4), and recovers."""

import pytest

from dynamo.core.base import messages as m
from tests.core.admin.lagging_sites import ROW_MESSAGES, is_current, put, small_sites, stop_rows
from tests.support.rings.manual.ring_changes import commit, stage
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough


def two_sites(founders=3, **config):
    manual_ring = SiteManualRing(founders, **config)
    manual_ring.put("n1", "old", "other")
    manual_ring.add_site("us")
    manual_ring.until(lambda: is_current(manual_ring))
    return manual_ring


def assert_covers_until_healed(manual_ring, written_ms):
    for _ in range(40):
        manual_ring.run(50)
        assert not any(name[0] == "u" for name in manual_ring.holders("v"))
        lag = manual_ring.lag()
        assert lag is None or lag >= manual_ring.now - written_ms
    manual_ring.heal()
    manual_ring.until(lambda: is_current(manual_ring))
    assert [name for name in manual_ring.holders("v") if name[0] == "u"] == ["u1", "u2", "u3"]


def test_a_read_between_steps_ages_the_bound():
    manual_ring = small_sites()
    node, now_ms = manual_ring.nodes["n1"], manual_ring.now + 5
    lag_ms = node.components.site_lag.report()["own"]["us"]
    request = m.Get(1, 1_000, manual_ring.full(), 1, 0, 0, 0, m.SLOPPY | m.DIRECT)
    assert (
        node.read_between_steps(now_ms, request, now_ms, manual_ring.epoch_ms + now_ms) is not None
    )
    assert node.components.site_lag.report()["own"]["us"] == lag_ms + 5


def test_a_ring_with_one_site_sends_no_polls():
    manual_ring = SiteManualRing()
    assert manual_ring.nodes["n1"].components.site_lag.report()["sites"] == {}
    assert not any(isinstance(message, m.AskLag) for *_, message in manual_ring.sent)


def test_there_is_no_bound_for_a_site_that_lacks_partitions():
    manual_ring = SiteManualRing()
    manual_ring.stage_site("us")
    manual_ring.lose = lambda source, target, message: (
        isinstance(message, m.Promise) and message.arc == 0
    )
    commit(manual_ring, "n1")
    manual_ring.run(1_000)
    assert manual_ring.lag() is None


@pytest.mark.invariant("Z4")
@pytest.mark.quick
def test_an_open_put_and_then_its_hint_hold_the_bound_back():
    manual_ring = two_sites()
    stop_rows(manual_ring)
    written_ms = put(manual_ring)
    assert manual_ring.lag("us", "eu") < 20
    assert_covers_until_healed(manual_ring, written_ms)


@pytest.mark.parametrize("fault", ["restart", "wipe", "remove"])
def test_the_bound_covers_a_put_whose_coordinator_failed(fault):
    manual_ring = two_sites(4)
    coordinator = manual_ring.owners()[0]
    stop_rows(manual_ring)
    written_ms = put(manual_ring, coordinator)
    manual_ring.kill(coordinator)
    if fault == "remove":
        manual_ring.run(600)
        via = manual_ring.owners()[1]
        stage(manual_ring, via, "remove", coordinator)
        commit(manual_ring, via)
    else:
        if fault == "wipe":
            manual_ring.wipe(coordinator)
        manual_ring.start(coordinator)
    assert_covers_until_healed(manual_ring, written_ms)


def test_the_bound_waits_for_rows_that_a_removed_node_restores():
    manual_ring = two_sites(4)
    removed, via = manual_ring.owners()[:2]
    manual_ring.isolate(removed)
    put(manual_ring, removed, w=1)
    manual_ring.kill(removed)
    manual_ring.heal()
    manual_ring.run(600)
    stage(manual_ring, via, "remove", removed)
    commit(manual_ring, via)
    manual_ring.run(3_000)
    manual_ring.until(lambda: is_current(manual_ring))
    rows = (*ROW_MESSAGES, m.Offer)
    manual_ring.lose = lambda source, target, x: source[0] != target[0] and isinstance(x, rows)
    manual_ring.start(removed)
    manual_ring.until(lambda: manual_ring.nodes[removed].returning.state_name == "compared")
    manual_ring.nodes[removed].components.quarantined_keys.change({"do": "offer"})
    manual_ring.until(lambda: via in manual_ring.holders("v"))
    assert_covers_until_healed(manual_ring, manual_ring.now + 100)


def test_the_bound_does_not_advance_while_hints_are_uncounted(monkeypatch):
    manual_ring = two_sites()
    hints = manual_ring.nodes["n1"].hints
    monkeypatch.setattr(hints, "count_slice", lambda: None)
    hints.uncounted = range(1)
    manual_ring.run(300)
    assert manual_ring.lag() >= 300


def test_the_bound_covers_a_refused_hint():
    manual_ring = two_sites(hint_bytes_max=1)
    stop_rows(manual_ring)
    manual_ring.put("n1", "first", "other", ms=500)
    written_ms = put(manual_ring)
    manual_ring.run(500)
    assert manual_ring.nodes["n1"].stats["hints_refused"] == 3
    lose, other = manual_ring.lose, manual_ring.full("other")
    manual_ring.lose = lambda source, target, x: (
        lose(source, target, x) and getattr(x, "key", 0) != other
    )
    manual_ring.until(lambda: not manual_ring.nodes["n1"].hints.pending)
    assert_covers_until_healed(manual_ring, written_ms)


def test_a_fallback_node_sends_its_hint_to_the_other_site_if_the_coordinator_is_lost():
    manual_ring = two_sites(4, exchange_ms=600_000)
    coordinator, *others = manual_ring.owners()[:3]
    manual_ring.isolate(*others, "u1", "u2", "u3")
    manual_ring.run(1_000)
    put(manual_ring, coordinator)
    manual_ring.kill(coordinator)
    manual_ring.wipe(coordinator)
    manual_ring.hold = lambda source, target, message: isinstance(message, m.Replicate)
    manual_ring.heal()
    manual_ring.start(coordinator)
    manual_ring.run(1_500)
    assert not is_current(manual_ring)
    manual_ring.release()
    manual_ring.until(lambda: is_current(manual_ring))
    assert [name for name in manual_ring.holders("v") if name[0] == "u"] == ["u1", "u2", "u3"]


def test_the_bound_recovers_after_a_restart_although_a_hot_key_never_matches():
    manual_ring = two_sites()
    manual_ring.hold = lambda source, target, x: (
        source[0] != target[0] and isinstance(x, m.Replicate)
    )
    manual_ring.put("n1", "first")
    manual_ring.kill("n2")
    manual_ring.start("n2")
    for number in range(400):
        delayed, manual_ring.held = manual_ring.held, []
        manual_ring.put("n1", str(number), ms=5)
        manual_ring.flying += delayed
    assert manual_ring.lag() < 50


def test_the_surviving_site_keeps_ageing_the_last_bound():
    manual_ring = two_sites()
    manual_ring.run(300)
    destroyed_ms = manual_ring.now
    for name in "n1", "n2", "n3":
        manual_ring.kill(name)
    manual_ring.run(2_000)
    assert 0 <= manual_ring.lag() - (manual_ring.now - destroyed_ms) < 300
    between_steps = manual_ring.nodes["u1"].components.site_lag.report(manual_ring.now + 700)
    assert between_steps["sites"]["eu"]["us"] >= manual_ring.lag() + 700


def test_the_bound_waits_for_replicas_that_were_added_after_the_write():
    manual_ring = SiteManualRing(exchange_ms=600_000)
    manual_ring.add_site("us", replicas=1)
    manual_ring.until(lambda: is_current(manual_ring))
    stop_rows(manual_ring)
    manual_ring.put("n1")
    manual_ring.until(lambda: manual_ring.nodes["n1"].hints.pending)
    manual_ring.stage_replicas(3, "us")
    manual_ring.apply()
    manual_ring.lose = lambda source, target, message: isinstance(message, m.Keys)
    manual_ring.until(lambda: not manual_ring.nodes["n1"].hints.pending)
    assert len([name for name in manual_ring.holders("v") if name[0] == "u"]) == 1
    assert not is_current(manual_ring)
    manual_ring.heal()
    manual_ring.until(lambda: is_current(manual_ring))
    assert len(manual_ring.holders("v")) == 6


def test_a_comparison_from_before_a_restart_does_not_count_toward_the_bound():
    """The coordinator forgets its put, so only the other replica can notice that it is missing."""
    manual_ring = small_sites()
    coordinator, other = manual_ring.owners()[:2]
    view = manual_ring.nodes[other].components.site_lag.report()["view"]
    stop_rows(manual_ring)
    written_ms = put(manual_ring, coordinator)
    manual_ring.kill(coordinator)
    manual_ring.wipe(coordinator)
    manual_ring.start(coordinator)
    manual_ring.until(lambda: manual_ring.nodes[other].components.site_lag.report()["view"] != view)
    for _ in range(20):
        manual_ring.run(50)
        assert manual_ring.nodes[other].components.site_lag.report()["own"] == {}
        lags = [
            node.components.site_lag.report()["sites"].get("eu", {})
            for node in manual_ring.nodes.values()
        ]
        assert all(lag["us"] >= manual_ring.now - written_ms for lag in lags if "us" in lag)
    manual_ring.heal()
    manual_ring.until(lambda: is_current(manual_ring))
    assert "u1" in manual_ring.holders("v")


def test_the_bound_of_a_member_that_has_not_noticed_a_restart_does_not_count(monkeypatch):
    manual_ring = small_sites()
    unaware, observer = (
        manual_ring.nodes["n2"].components.site_lag,
        manual_ring.nodes["u1"].components.site_lag,
    )
    manual_ring.until(lambda: observer.report()["sites"].get("eu"))
    view = unaware.report()["view"]
    monkeypatch.setattr(unaware, "_view_of", lambda site: view)
    manual_ring.kill("n1")
    restarted_ms = manual_ring.now
    restarted = manual_ring.start("n1").components.site_lag
    manual_ring.until(lambda: restarted.report()["own"])
    manual_ring.run(3 * manual_ring.config.probe_ms)
    assert observer.report(manual_ring.now)["sites"]["eu"]["us"] >= manual_ring.now - restarted_ms
