"""A direct read between two steps gets the response that a step would send, or none."""

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster.buckets import change_bucket
from tests.support.rings.manual.base import ManualRing


@pytest.fixture
def manual_ring():
    return ManualRing(4)


def direct_get(manual_ring):
    return m.Get(1, 1_000, manual_ring.full(), 1, 0, 0, 0, m.SLOPPY | m.DIRECT)


def read(manual_ring, name, request, waited_ms=0, wall_ms=1_000_000):
    now_ms = manual_ring.now
    return manual_ring.nodes[name].read_between_steps(
        now_ms, request, now_ms - waited_ms, wall_ms + now_ms
    )


def set_properties(manual_ring, **properties):
    for node in manual_ring.nodes.values():
        change_bucket(node.cluster, 3, {"bucket": b"default".hex(), "set": properties})


@pytest.mark.parametrize(
    ("properties", "values", "r"),
    [({}, 2, 2), ({"conflicts": "newest"}, 1, 2), ({"r": "all"}, 2, 3)],
)
def test_the_response_is_that_of_a_step(manual_ring, properties, values, r):
    first, second, _ = manual_ring.owners()
    manual_ring.put(first, "a", mode=m.BLIND)
    manual_ring.put(second, "b", mode=m.BLIND)
    set_properties(manual_ring, **properties)
    response = read(manual_ring, first, direct_get(manual_ring))
    assert (len(response.values), response.part & 0xFF) == (values, r)
    assert response == replace(manual_ring.get(first, flags=m.SLOPPY | m.DIRECT), req=1)


def test_a_value_expires_without_a_step():
    manual_ring = ManualRing(1, n=1, r=1, w=1)
    manual_ring.put("n1", "a", ttl_ms=500)
    assert len(read(manual_ring, "n1", direct_get(manual_ring)).values) == 1
    assert read(manual_ring, "n1", direct_get(manual_ring), wall_ms=1_000_500).values == []


@pytest.mark.parametrize(
    "change", [{"flags": m.SLOPPY}, {"pr": 2}, {"sites": 2}, {"key": b""}, {"key": b"\1" * 5_000}]
)
def test_other_reads_need_a_step(manual_ring, change):
    assert (
        read(manual_ring, manual_ring.owners()[0], replace(direct_get(manual_ring), **change))
        is None
    )


def test_a_read_past_its_deadline_is_not_served(manual_ring):
    first = manual_ring.owners()[0]
    assert read(manual_ring, first, direct_get(manual_ring), waited_ms=999) is not None
    assert read(manual_ring, first, direct_get(manual_ring), waited_ms=1_000) is None


def test_only_a_synced_replica_responds(manual_ring):
    first, second, _ = owners = manual_ring.owners()
    manual_ring.nodes[first].trust.report_partition(WRITES_MISSED, manual_ring.partition())
    (spare,) = {*manual_ring.names} - {*owners}
    responses = [
        read(manual_ring, name, direct_get(manual_ring)) for name in (first, spare, second)
    ]
    assert [response is not None for response in responses] == [False, False, True]


def test_an_overloaded_node_does_not_respond():
    manual_ring = ManualRing(pending_ops_max=1)
    first = manual_ring.owners()[0]
    manual_ring.hold = lambda source, target, message: isinstance(message, m.ReplicateOk)
    assert manual_ring.put(first) is None
    assert read(manual_ring, first, direct_get(manual_ring)) is None
    assert manual_ring.get(first, flags=m.SLOPPY | m.DIRECT).code == m.OVERLOADED
