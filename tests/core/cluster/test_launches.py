"""Nodes remember how their peers were started."""

import pytest

from dynamo.core.base.reports import LAUNCH_CHARS_MAX
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


def test_a_description_outlives_its_node_and_a_restart_of_the_peer() -> None:
    manual_ring = ManualRing(3, gossip_ms=50)
    manual_ring.nodes["n2"].components.gossip.launches.own = "by systemd"
    manual_ring.nodes["n3"].components.gossip.launches.own = "x" * (LAUNCH_CHARS_MAX + 1)
    manual_ring.run(2_000)
    manual_ring.kill("n2")
    manual_ring.kill("n1")
    manual_ring.start("n1")
    assert manual_ring.nodes["n1"].components.inspection.status()["launches"] == {
        "n2": "by systemd"
    }
    manual_ring.start("n2")  # like a simulated node, it sends none
    manual_ring.run(2_000)
    assert manual_ring.nodes["n1"].components.inspection.status()["launches"] == {}
