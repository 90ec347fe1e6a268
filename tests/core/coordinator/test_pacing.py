"""A burst of updates to a large CRDT is spread over steps, and other keys are served meanwhile."""

from __future__ import annotations

from collections import Counter

import pytest

from dynamo.core.base import messages as m
from dynamo.core.coordinator.pacing import HEAVY_BYTES, QUEUE_SHARE
from dynamo.core.values import crdt as cv
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

COUNT = [[[cv.COUNTER, "n"]], cv.INCREMENT, 1]


def burst(count: int, timeout_ms: int = 1000, **config: int) -> tuple[ManualRing, str]:
    """A ring with a large map, and increments that will all arrive in the next step."""
    manual_ring = ManualRing(3, timeout_ms_max=1000, **config)
    manual_ring.run(1000)
    node = manual_ring.owners()[0]
    manual_ring.update(
        node, cv.MAP, [[[cv.REGISTER, "r"]], cv.WRITE, bytes(HEAVY_BYTES)], put_id="big"
    )
    manual_ring.replies.clear()
    for i in range(count):
        manual_ring.update(node, cv.MAP, COUNT, put_id=f"p{i}", timeout_ms=timeout_ms, ms=0)
    return manual_ring, node


def outcomes(manual_ring: ManualRing) -> Counter[object]:
    return Counter(r.code if isinstance(r, m.Failed) else "ok" for r in manual_ring.replies)


def test_other_keys_overtake_a_burst_and_every_update_is_applied_once():
    manual_ring, node = burst(20)
    manual_ring.update(
        node, cv.MAP, COUNT, put_id="p19", attempt=1, ms=0
    )  # a retry of a queued update
    small = manual_ring.update(node, cv.MAP, COUNT, put_id="s", key="small", ms=6)
    assert isinstance(small, m.PutOk)
    assert len(manual_ring.replies) <= 3
    manual_ring.run(200)
    assert outcomes(manual_ring) == {"ok": 22}
    assert manual_ring.merged(node)["n"] == 20
    assert not manual_ring.nodes[node].operations.pending


def test_updates_that_wait_too_long_are_rejected_in_time_and_not_applied():
    manual_ring, node = burst(50, timeout_ms=40)
    manual_ring.run(40)
    counts = outcomes(manual_ring)
    assert set(counts) == {"ok", m.OVERLOADED}
    assert counts.total() == 50
    assert manual_ring.merged(node)["n"] == counts["ok"]


def test_a_full_queue_leaves_capacity_for_other_keys():
    manual_ring, node = burst(100, pending_ops_max=4 * QUEUE_SHARE)
    assert isinstance(manual_ring.put(node, key="other", ms=50), m.PutOk)
    assert outcomes(manual_ring) == {"ok": 6, m.OVERLOADED: 95}


def test_a_retry_moves_to_another_replica_only_when_the_first_is_unreachable():
    manual_ring, first = burst(0)
    second, add = manual_ring.owners()[1], [[[cv.SET, "s"]], cv.ADD, b"x"]
    assert manual_ring.update(second, cv.MAP, add, put_id="a", attempt=1).code == m.OVERLOADED
    manual_ring.isolate(first)
    manual_ring.run(3000)
    assert isinstance(
        manual_ring.update(second, cv.MAP, add, put_id="a", attempt=2, ms=200), m.PutOk
    )
