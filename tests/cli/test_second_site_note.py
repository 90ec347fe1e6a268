"""`cluster plan` says that a second site changes which Redis commands the gateways accept."""

import pytest

from dynamo.cli.change import planview
from tests.support.rings.manual.ring_changes import commit, done
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough


def mentions_nx(ring):
    plan = done(ring, "n1", "plan")
    return any("--redis-allow-nx" in text for _, text in planview._notes(plan))


def test_only_the_plan_that_adds_the_second_site_mentions_nx():
    ring = SiteManualRing(1, n=1)
    ring.stage_site("us", nodes=1, replicas=1)
    assert mentions_nx(ring)
    commit(ring, "n1")
    ring.stage_site("asia", nodes=1, replicas=1)
    assert not mentions_nx(ring)
