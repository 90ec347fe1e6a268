"""Two small sites, between which a test can stop the replication of rows."""

from dynamo.core.base import messages as m
from tests.support.rings.manual.sites import SiteManualRing

ROW_MESSAGES = (m.Replicate, m.Keys, m.KeysAre)


def small_sites():
    hand = SiteManualRing(2, partitions=1)
    hand.put("n1", "old", "other")
    hand.add_site("us", nodes=1, replicas=1)
    hand.until(lambda: is_current(hand))
    return hand


def is_current(hand):
    lag = hand.lag()
    return lag is not None and lag < 20


def stop_rows(hand):
    """Let everything but rows pass between the sites."""
    hand.lose = lambda source, target, x: source[0] != target[0] and isinstance(x, ROW_MESSAGES)


def put(hand, via="n1", **options):
    assert isinstance(hand.put(via, ms=3, **options), m.PutOk)
    return hand.now
