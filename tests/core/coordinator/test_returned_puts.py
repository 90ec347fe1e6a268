"""A node checks its disk again before it coordinates a put that it has forwarded in vain (N3)."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from tests.support.rings.manual.paired import one_partition


@pytest.mark.parametrize("via", ["n2", "n4"], ids=["replica", "fallback node"])
@pytest.mark.parametrize("is_delete", [False, True])
@pytest.mark.parametrize("disk", ["free", "in reserve", "exhausted"])
def test_a_put_is_stored_only_if_the_disk_still_has_space(via, is_delete, disk):
    manual_ring = one_partition(4)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Forward)
    put = manual_ring.new_put(
        manual_ring.full(),
        value=b"" if is_delete else b"v",
        mode=m.AUTO if via == "n2" else m.CAUSAL,
        flags=m.SLOPPY | (m.DELETE if is_delete else 0),
        routing=m.SUBSTITUTE,
        w=1,
    )
    manual_ring.delayed.append((manual_ring.now, b"client", via, put, manual_ring.now))
    manual_ring.run(3)
    assert any(isinstance(message, m.Forward) for _, _, message in manual_ring.sent)
    for store in manual_ring.disks[via]:
        store.disk_full, store.disk_exhausted = disk != "free", disk == "exhausted"
    manual_ring.run(1_000)

    may_store = disk == "free" or (disk == "in reserve" and is_delete)
    key = manual_ring.storage_key()
    stored = [
        store.get(space, key) for store in manual_ring.stores.values() for space in (OBJECTS, HINTS)
    ]
    assert any(stored) == may_store
    response = manual_ring.answer()
    assert isinstance(response, m.PutOk) if may_store else response.maybe_applied


@pytest.mark.parametrize("is_exhausted", [False, True])
def test_a_put_that_the_primary_has_rejected_fails_without_an_effect(is_exhausted):
    manual_ring = one_partition(3)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Forward)
    put = manual_ring.new_put(manual_ring.full(), mode=m.AUTO, routing=m.SUBSTITUTE)
    manual_ring.delayed.append((manual_ring.now, b"client", "n2", put, manual_ring.now))
    manual_ring.run(3)
    assert manual_ring.held
    for node in manual_ring.nodes["n1"].both:
        node.cluster.closed = m.NOT_READY, "it is starting"
    for store in manual_ring.disks["n2"]:
        store.disk_full, store.disk_exhausted = True, is_exhausted
    manual_ring.release()
    manual_ring.run(20)

    assert manual_ring.stores["n2"].get(OBJECTS, manual_ring.storage_key()) is None
    assert (manual_ring.answer().code, manual_ring.answer().maybe_applied) == (m.DISK_FULL, False)
