"""A node checks its disk again before it coordinates a put that it has forwarded in vain (N3)."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from tests.support.rings.manual.paired import one_partition


@pytest.mark.parametrize("via", ["n2", "n4"], ids=["replica", "fallback node"])
@pytest.mark.parametrize("is_delete", [False, True])
@pytest.mark.parametrize("disk", ["free", "in reserve", "exhausted"])
def test_a_put_is_stored_only_if_the_disk_still_has_space(via, is_delete, disk):
    hand = one_partition(4)
    hand.lose = lambda src, dst, message: isinstance(message, m.Forward)
    put = hand.new_put(
        hand.full(),
        value=b"" if is_delete else b"v",
        mode=m.AUTO if via == "n2" else m.CAUSAL,
        flags=m.SLOPPY | (m.DELETE if is_delete else 0),
        routing=m.SUBSTITUTE,
        w=1,
    )
    hand.delayed.append((hand.now, b"client", via, put, hand.now))
    hand.run(3)
    assert any(isinstance(message, m.Forward) for _, _, message in hand.sent)
    for store in hand.disks[via]:
        store.disk_full, store.disk_exhausted = disk != "free", disk == "exhausted"
    hand.run(1_000)

    may_store = disk == "free" or (disk == "in reserve" and is_delete)
    key = hand.storage_key()
    stored = [store.get(space, key) for store in hand.stores.values() for space in (OBJECTS, HINTS)]
    assert any(stored) == may_store
    response = hand.answer()
    assert isinstance(response, m.PutOk) if may_store else response.maybe_applied


@pytest.mark.parametrize("is_exhausted", [False, True])
def test_a_put_that_the_primary_has_rejected_fails_without_an_effect(is_exhausted):
    hand = one_partition(3)
    hand.hold = lambda src, dst, message: isinstance(message, m.Forward)
    put = hand.new_put(hand.full(), mode=m.AUTO, routing=m.SUBSTITUTE)
    hand.delayed.append((hand.now, b"client", "n2", put, hand.now))
    hand.run(3)
    assert hand.held
    for node in hand.nodes["n1"].both:
        node.cluster.closed = m.NOT_READY, "it is starting"
    for store in hand.disks["n2"]:
        store.disk_full, store.disk_exhausted = True, is_exhausted
    hand.release()
    hand.run(20)

    assert hand.stores["n2"].get(OBJECTS, hand.storage_key()) is None
    assert (hand.answer().code, hand.answer().maybe_applied) == (m.DISK_FULL, False)
