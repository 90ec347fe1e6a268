"""A direct read between two steps gets the response that a step would send, or none."""

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster.buckets import change_bucket
from tests.support.rings.manual.base import ManualRing


@pytest.fixture
def hand():
    return ManualRing(4)


def direct_get(hand):
    return m.Get(1, 1_000, hand.full(), 1, 0, 0, 0, m.SLOPPY | m.DIRECT)


def read(hand, name, request, waited_ms=0, wall_ms=1_000_000):
    now_ms = hand.now
    return hand.nodes[name].read_between_steps(
        now_ms, request, now_ms - waited_ms, wall_ms + now_ms
    )


def set_properties(hand, **properties):
    for node in hand.nodes.values():
        change_bucket(node.cluster, 3, {"bucket": b"default".hex(), "set": properties})


@pytest.mark.parametrize(
    ("properties", "values", "r"),
    [({}, 2, 2), ({"conflicts": "newest"}, 1, 2), ({"r": "all"}, 2, 3)],
)
def test_the_response_is_that_of_a_step(hand, properties, values, r):
    first, second, _ = hand.owners()
    hand.put(first, "a", mode=m.BLIND)
    hand.put(second, "b", mode=m.BLIND)
    set_properties(hand, **properties)
    response = read(hand, first, direct_get(hand))
    assert (len(response.values), response.part & 0xFF) == (values, r)
    assert response == replace(hand.get(first, flags=m.SLOPPY | m.DIRECT), req=1)


def test_a_value_expires_without_a_step():
    hand = ManualRing(1, n=1, r=1, w=1)
    hand.put("n1", "a", ttl_ms=500)
    assert len(read(hand, "n1", direct_get(hand)).values) == 1
    assert read(hand, "n1", direct_get(hand), wall_ms=1_000_500).values == []


@pytest.mark.parametrize(
    "change", [{"flags": m.SLOPPY}, {"pr": 2}, {"sites": 2}, {"key": b""}, {"key": b"\1" * 5_000}]
)
def test_other_reads_need_a_step(hand, change):
    assert read(hand, hand.owners()[0], replace(direct_get(hand), **change)) is None


def test_a_read_past_its_deadline_is_not_served(hand):
    first = hand.owners()[0]
    assert read(hand, first, direct_get(hand), waited_ms=999) is not None
    assert read(hand, first, direct_get(hand), waited_ms=1_000) is None


def test_only_a_synced_replica_responds(hand):
    first, second, _ = owners = hand.owners()
    hand.nodes[first].trust.report_partition(WRITES_MISSED, hand.partition())
    (spare,) = {*hand.names} - {*owners}
    responses = [read(hand, name, direct_get(hand)) for name in (first, spare, second)]
    assert [response is not None for response in responses] == [False, False, True]


def test_an_overloaded_node_does_not_respond():
    hand = ManualRing(pending_ops_max=1)
    first = hand.owners()[0]
    hand.hold = lambda source, target, message: isinstance(message, m.ReplicateOk)
    assert hand.put(first) is None
    assert read(hand, first, direct_get(hand)) is None
    assert hand.get(first, flags=m.SLOPPY | m.DIRECT).code == m.OVERLOADED
