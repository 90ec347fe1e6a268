"""Nodes remember how their peers were started."""

import pytest

from dynamo.core.cluster.launches import CHARS_MAX
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


def test_a_description_outlives_its_node_and_a_restart_of_the_peer() -> None:
    hand = ManualRing(3, gossip_ms=50)
    hand.nodes["n2"].components.gossip.launches.own = "by systemd"
    hand.nodes["n3"].components.gossip.launches.own = "x" * (CHARS_MAX + 1)
    hand.run(2_000)
    hand.kill("n2")
    hand.kill("n1")
    hand.start("n1")
    assert hand.nodes["n1"].components.inspection.status()["launches"] == {"n2": "by systemd"}
    hand.start("n2")  # like an older release, it sends none
    hand.run(2_000)
    assert hand.nodes["n1"].components.inspection.status()["launches"] == {}
