"""The bound on replication lag is never too low (Z4), and recovers."""

import pytest

from dynamo.core.base import messages as m
from tests.core.admin.lagging_sites import ROW_MESSAGES, is_current, put, small_sites, stop_rows
from tests.support.rings.manual.ring_changes import commit, stage
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough


def two_sites(founders=3, **config):
    hand = SiteManualRing(founders, **config)
    hand.put("n1", "old", "other")
    hand.add_site("us")
    hand.until(lambda: is_current(hand))
    return hand


def assert_covers_until_healed(hand, written_ms):
    for _ in range(40):
        hand.run(50)
        assert not any(name[0] == "u" for name in hand.holders("v"))
        lag = hand.lag()
        assert lag is None or lag >= hand.now - written_ms
    hand.heal()
    hand.until(lambda: is_current(hand))
    assert [name for name in hand.holders("v") if name[0] == "u"] == ["u1", "u2", "u3"]


def test_a_read_between_steps_ages_the_bound():
    hand = small_sites()
    node, now_ms = hand.nodes["n1"], hand.now + 5
    lag_ms = node.components.site_lag.report()["own"]["us"]
    request = m.Get(1, 1_000, hand.full(), 1, 0, 0, 0, m.SLOPPY | m.DIRECT)
    assert node.read_between_steps(now_ms, request, now_ms, hand.epoch_ms + now_ms) is not None
    assert node.components.site_lag.report()["own"]["us"] == lag_ms + 5


def test_a_ring_with_one_site_sends_no_polls():
    hand = SiteManualRing()
    assert hand.nodes["n1"].components.site_lag.report()["sites"] == {}
    assert not any(isinstance(message, m.AskLag) for *_, message in hand.sent)


def test_there_is_no_bound_for_a_site_that_lacks_partitions():
    hand = SiteManualRing()
    hand.stage_site("us")
    hand.lose = lambda source, target, message: isinstance(message, m.Promise) and message.arc == 0
    commit(hand, "n1")
    hand.run(1_000)
    assert hand.lag() is None


def test_an_open_put_and_then_its_hint_hold_the_bound_back():
    hand = two_sites()
    stop_rows(hand)
    written_ms = put(hand)
    assert hand.lag("us", "eu") < 20
    assert_covers_until_healed(hand, written_ms)


@pytest.mark.parametrize("fault", ["restart", "wipe", "remove"])
def test_the_bound_covers_a_put_whose_coordinator_failed(fault):
    hand = two_sites(4)
    coordinator = hand.owners()[0]
    stop_rows(hand)
    written_ms = put(hand, coordinator)
    hand.kill(coordinator)
    if fault == "remove":
        hand.run(600)
        via = hand.owners()[1]
        stage(hand, via, "remove", coordinator)
        commit(hand, via)
    else:
        if fault == "wipe":
            hand.wipe(coordinator)
        hand.start(coordinator)
    assert_covers_until_healed(hand, written_ms)


def test_the_bound_waits_for_rows_that_a_removed_node_restores():
    hand = two_sites(4)
    removed, via = hand.owners()[:2]
    hand.isolate(removed)
    put(hand, removed, w=1)
    hand.kill(removed)
    hand.heal()
    hand.run(600)
    stage(hand, via, "remove", removed)
    commit(hand, via)
    hand.run(3_000)
    hand.until(lambda: is_current(hand))
    rows = (*ROW_MESSAGES, m.Offer)
    hand.lose = lambda source, target, x: source[0] != target[0] and isinstance(x, rows)
    hand.start(removed)
    hand.until(lambda: hand.nodes[removed].returning.state_name == "compared")
    hand.nodes[removed].components.quarantined_keys.change({"do": "offer"})
    hand.until(lambda: via in hand.holders("v"))
    assert_covers_until_healed(hand, hand.now + 100)


def test_the_bound_does_not_advance_while_hints_are_uncounted(monkeypatch):
    hand = two_sites()
    hints = hand.nodes["n1"].hints
    monkeypatch.setattr(hints, "count_slice", lambda: None)
    hints.uncounted = range(1)
    hand.run(300)
    assert hand.lag() >= 300


def test_the_bound_covers_a_refused_hint():
    hand = two_sites(hint_bytes_max=1)
    stop_rows(hand)
    hand.put("n1", "first", "other", ms=500)
    written_ms = put(hand)
    hand.run(500)
    assert hand.nodes["n1"].stats["hints_refused"] == 3
    lose, other = hand.lose, hand.full("other")
    hand.lose = lambda source, target, x: lose(source, target, x) and getattr(x, "key", 0) != other
    hand.until(lambda: not hand.nodes["n1"].hints.pending)
    assert_covers_until_healed(hand, written_ms)


def test_a_fallback_node_sends_its_hint_to_the_other_site_if_the_coordinator_is_lost():
    hand = two_sites(4, exchange_ms=600_000)
    coordinator, *others = hand.owners()[:3]
    hand.isolate(*others, "u1", "u2", "u3")
    hand.run(1_000)
    put(hand, coordinator)
    hand.kill(coordinator)
    hand.wipe(coordinator)
    hand.hold = lambda source, target, message: isinstance(message, m.Replicate)
    hand.heal()
    hand.start(coordinator)
    hand.run(1_500)
    assert not is_current(hand)
    hand.release()
    hand.until(lambda: is_current(hand))
    assert [name for name in hand.holders("v") if name[0] == "u"] == ["u1", "u2", "u3"]


def test_the_bound_recovers_after_a_restart_although_a_hot_key_never_matches():
    hand = two_sites()
    hand.hold = lambda source, target, x: source[0] != target[0] and isinstance(x, m.Replicate)
    hand.put("n1", "first")
    hand.kill("n2")
    hand.start("n2")
    for number in range(400):
        delayed, hand.held = hand.held, []
        hand.put("n1", str(number), ms=5)
        hand.flying += delayed
    assert hand.lag() < 50


def test_the_surviving_site_keeps_ageing_the_last_bound():
    hand = two_sites()
    hand.run(300)
    destroyed_ms = hand.now
    for name in "n1", "n2", "n3":
        hand.kill(name)
    hand.run(2_000)
    assert 0 <= hand.lag() - (hand.now - destroyed_ms) < 300
    between_steps = hand.nodes["u1"].components.site_lag.report(hand.now + 700)
    assert between_steps["sites"]["eu"]["us"] >= hand.lag() + 700


def test_the_bound_waits_for_replicas_that_were_added_after_the_write():
    hand = SiteManualRing(exchange_ms=600_000)
    hand.add_site("us", replicas=1)
    hand.until(lambda: is_current(hand))
    stop_rows(hand)
    hand.put("n1")
    hand.until(lambda: hand.nodes["n1"].hints.pending)
    hand.stage_replicas(3, "us")
    hand.apply()
    hand.lose = lambda source, target, message: isinstance(message, m.Keys)
    hand.until(lambda: not hand.nodes["n1"].hints.pending)
    assert len([name for name in hand.holders("v") if name[0] == "u"]) == 1
    assert not is_current(hand)
    hand.heal()
    hand.until(lambda: is_current(hand))
    assert len(hand.holders("v")) == 6


def test_a_comparison_from_before_a_restart_does_not_count_toward_the_bound():
    """The coordinator forgets its put, so only the other replica can notice that it is missing."""
    hand = small_sites()
    coordinator, other = hand.owners()[:2]
    view = hand.nodes[other].components.site_lag.report()["view"]
    stop_rows(hand)
    written_ms = put(hand, coordinator)
    hand.kill(coordinator)
    hand.wipe(coordinator)
    hand.start(coordinator)
    hand.until(lambda: hand.nodes[other].components.site_lag.report()["view"] != view)
    for _ in range(20):
        hand.run(50)
        assert hand.nodes[other].components.site_lag.report()["own"] == {}
        lags = [
            node.components.site_lag.report()["sites"].get("eu", {}) for node in hand.nodes.values()
        ]
        assert all(lag["us"] >= hand.now - written_ms for lag in lags if "us" in lag)
    hand.heal()
    hand.until(lambda: is_current(hand))
    assert "u1" in hand.holders("v")


def test_the_bound_of_a_member_that_has_not_noticed_a_restart_does_not_count(monkeypatch):
    hand = small_sites()
    unaware, observer = hand.nodes["n2"].components.site_lag, hand.nodes["u1"].components.site_lag
    hand.until(lambda: observer.report()["sites"].get("eu"))
    view = unaware.report()["view"]
    monkeypatch.setattr(unaware, "_view_of", lambda site: view)
    hand.kill("n1")
    restarted_ms = hand.now
    restarted = hand.start("n1").components.site_lag
    hand.until(lambda: restarted.report()["own"])
    hand.run(3 * hand.config.probe_ms)
    assert observer.report(hand.now)["sites"]["eu"]["us"] >= hand.now - restarted_ms
