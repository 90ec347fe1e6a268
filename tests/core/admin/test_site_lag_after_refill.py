"""A node that has lost its disk verifies the other sites again after it has refilled (Z4)."""

import pytest

from tests.core.admin.lagging_sites import ROW_MESSAGES, put, small_sites, stop_rows

pytestmark = pytest.mark.thorough


def test_a_refilled_node_reports_no_bound_until_the_other_site_has_its_rows() -> None:
    hand = small_sites()
    stop_rows(hand)
    put(hand, "n1")
    hand.kill("n1")
    hand.wipe("n1")
    hand.lose = lambda source, target, message: isinstance(message, ROW_MESSAGES)
    node, peer = hand.start("n1"), hand.nodes["n2"]
    hand.until(
        lambda: (
            node.components.site_lag.report()["view"] == peer.components.site_lag.report()["view"]
        )
    )
    assert node.replica.keys == 0
    hand.lose = lambda source, target, x: target == "u1" and isinstance(x, ROW_MESSAGES)
    hand.until(lambda: node.components.exchange.ready)
    assert hand.holders("v") == ["n1", "n2"]
    assert node.components.site_lag.report()["own"] == {}
    hand.heal()
    hand.until(lambda: "us" in node.components.site_lag.report()["own"])
    assert hand.holders("v") == ["n1", "n2", "u1"]
