"""Two small sites, between which a test can stop the replication of rows."""

from dynamo.core.base import messages as m
from tests.support.rings.manual.sites import SiteManualRing

ROW_MESSAGES = (m.Replicate, m.Keys, m.KeysAre)


def small_sites():
    manual_ring = SiteManualRing(2, partitions=1)
    manual_ring.put("n1", "old", "other")
    manual_ring.add_site("us", nodes=1, replicas=1)
    manual_ring.until(lambda: is_current(manual_ring))
    return manual_ring


def is_current(manual_ring):
    lag = manual_ring.lag()
    return lag is not None and lag < 20


def stop_rows(manual_ring):
    """Let everything but rows pass between the sites."""
    manual_ring.lose = lambda source, target, x: (
        source[0] != target[0] and isinstance(x, ROW_MESSAGES)
    )


def put(manual_ring, via="n1", **options):
    assert isinstance(manual_ring.put(via, ms=3, **options), m.PutOk)
    return manual_ring.now
