"""A replica that may lack writes reports its partition as behind until its next sync."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing


def behind(manual_ring: ManualRing, name: str) -> int:
    return manual_ring.nodes[name].components.inspection.behind()["arcs"]


def test_replica_is_behind_after_its_full_disk_has_refused_a_write() -> None:
    manual_ring = ManualRing(3, partitions=1, exchange_ms=1_000_000)
    manual_ring.settle(100)
    assert behind(manual_ring, "n3") == 0
    manual_ring.stores["n3"].disk_full = True
    assert isinstance(manual_ring.put("n1", "v"), m.PutOk)
    manual_ring.stores["n3"].disk_full = False
    assert (manual_ring.values("n3"), behind(manual_ring, "n3")) == ([], 1)
    manual_ring.settle(300)  # repairs the row
    manual_ring.settle(50)  # finds the replicas equal
    assert (len(manual_ring.values("n3")), behind(manual_ring, "n3")) == (1, 0)


@pytest.mark.parametrize("has_refilled", [False, True])
def test_replica_is_behind_after_a_hint_if_a_peer_has_refilled(has_refilled: bool) -> None:
    """The lost disk may have had the only other copy of the hinted write."""
    manual_ring = ManualRing(4, partitions=1, exchange_ms=1_000_000)
    target, second, third = manual_ring.owners()
    (fallback,) = {*manual_ring.names} - {*manual_ring.owners()}
    manual_ring.put(target, "old", key="other")
    manual_ring.isolate(target, third)
    manual_ring.run(500)
    assert isinstance(manual_ring.put(second, "hinted"), m.PutOk)
    manual_ring.forget_row(second)
    if has_refilled:
        manual_ring.kill(second)
        manual_ring.wipe(second)
        manual_ring.start(second)
    manual_ring.heal()
    manual_ring.hold = lambda source, _, x: source == fallback and isinstance(x, m.Replicate)
    manual_ring.run(500)
    manual_ring.nodes[target].components.exchange.hurry_all()
    manual_ring.run(50)
    assert (manual_ring.values(target), behind(manual_ring, target)) == ([], 0)
    manual_ring.release()
    manual_ring.run(3)
    assert (manual_ring.values(target), behind(manual_ring, target)) == (["hinted"], has_refilled)


def test_replica_is_not_behind_once_it_matches_although_its_walk_is_still_deferred() -> None:
    manual_ring = ManualRing(2, partitions=1, exchange_ms=500)
    manual_ring.settle(100)
    parts = manual_ring.nodes["n1"].components
    parts.sender.on_backlog("n2", m.Backlog(30_000), manual_ring.now)
    parts.exchange.peer_progress.peers["n2"].differing[0] = True  # hints have repaired it since
    assert behind(manual_ring, "n1") == 1
    manual_ring.run(1_500)
    assert behind(manual_ring, "n1") == 0
