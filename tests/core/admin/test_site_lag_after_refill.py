"""A node that has lost its disk verifies the other sites again after it has refilled (Z4)."""

import pytest

from dynamo.core.base.trust import QUARANTINE_NEEDED
from tests.core.admin.lagging_sites import ROW_MESSAGES, put, small_sites, stop_rows

pytestmark = pytest.mark.thorough


def test_a_refilled_node_reports_no_bound_until_the_other_site_has_its_rows() -> None:
    manual_ring = small_sites()
    stop_rows(manual_ring)
    put(manual_ring, "n1")
    manual_ring.kill("n1")
    manual_ring.wipe("n1")
    manual_ring.lose = lambda source, target, message: isinstance(message, ROW_MESSAGES)
    node, peer = manual_ring.start("n1"), manual_ring.nodes["n2"]
    manual_ring.until(
        lambda: (
            node.components.site_lag.report()["view"] == peer.components.site_lag.report()["view"]
        )
    )
    assert node.replica.keys == 0
    manual_ring.lose = lambda source, target, x: target == "u1" and isinstance(x, ROW_MESSAGES)
    manual_ring.until(lambda: node.components.exchange.ready)
    assert manual_ring.holders("v") == ["n1", "n2"]
    assert node.components.site_lag.report()["own"] == {}
    manual_ring.heal()
    manual_ring.until(lambda: "us" in node.components.site_lag.report()["own"])
    assert manual_ring.holders("v") == ["n1", "n2", "u1"]


def test_no_bound_is_reported_for_a_site_whose_node_has_withdrawn_its_rows() -> None:
    """Until its quarantine is complete, a node has not begun the syncs that would list it."""
    manual_ring = small_sites()
    target = manual_ring.nodes["u1"]
    target.components.marks.run = lambda: None  # the quarantine takes a while
    target.trust.report(QUARANTINE_NEEDED)
    assert manual_ring.lag() is None
