"""A forwarded put succeeds as long as one replica has disk space."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS
from tests.support.rings.manual.paired import one_partition


def fill(manual_ring, names):
    for name in names:
        for store in manual_ring.disks[name]:
            store.disk_full = True


def send(manual_ring, via, flags=0, **fields):
    put = manual_ring.new_put(manual_ring.full(), flags=m.SLOPPY | flags, **fields)
    (response,) = manual_ring.send(via, [put], ms=20)
    return response


@pytest.mark.parametrize("mode", [m.AUTO, m.BLIND])
@pytest.mark.parametrize("free", ["n1", "n2", "n3"])
def test_a_put_is_forwarded_past_the_full_replicas(free, mode):
    manual_ring = one_partition(4)
    fill(manual_ring, {"n1", "n2", "n3"} - {free})
    assert type(send(manual_ring, "n4", mode=mode)) is m.PutOk


@pytest.mark.parametrize("via", ["n2", "n3"])
@pytest.mark.parametrize("reason", [{"routing": m.SUBSTITUTE}, {"flags": m.WITH_EDITS}], ids=str)
def test_a_replica_coordinates_a_put_that_it_would_leave_to_a_full_primary(via, reason):
    manual_ring = one_partition(3)
    fill(manual_ring, ["n1"])
    assert type(send(manual_ring, via, mode=m.AUTO, **reason)) is m.PutOk


@pytest.mark.parametrize("starting", ["", "n1", "n2", "n3"])
def test_a_put_is_rejected_if_all_serving_replicas_are_full(starting):
    manual_ring = one_partition(5)
    fill(manual_ring, ["n1", "n2", "n3"])
    for node in manual_ring.nodes[starting].both if starting else ():
        node.cluster.closed = m.NOT_READY, "it is starting"
    response = send(manual_ring, "n4", mode=m.AUTO)
    assert (response.code, response.maybe_applied) == (m.DISK_FULL, False)
    assert manual_ring.stores["n4"].get(HINTS, manual_ring.storage_key()) is None
