"""Anti-entropy with large values, corrupt rows, slow links and lost replicas."""

from __future__ import annotations

import pytest

from dynamo.core.antientropy.exchange_replies import read_page
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import FORCED, REMOVED, DesiredStatus
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.moving import MovingManualRing

pytestmark = pytest.mark.thorough


def test_a_page_of_large_values_is_bounded_in_bytes():
    """Regression: size was checked only after 64 rows, so an empty replica never filled."""
    manual_ring = ManualRing(partitions=1)
    for i in range(12):
        manual_ring.put("n1", "v" * 300_000, key=f"k{i}", put_id=f"k{i}", ms=6)
    manual_ring.kill("n3")
    manual_ring.wipe("n3")
    manual_ring.start("n3")
    manual_ring.sent.clear()
    manual_ring.settle(2_000)
    sizes = [
        sum(len(obj) for _, obj in msg.objs)
        for _, _, msg in manual_ring.sent
        if isinstance(msg, m.KeysAre)
    ]
    assert manual_ring.nodes["n3"].replica.keys == 12
    assert max(sizes) <= (1 << 20) + 300_000 + 1_000


def test_resyncing_replica_does_not_wait_for_a_force_removed_node():
    """X1 regression: with one replica dead and one unsynced, the partition could not move."""
    manual_ring = MovingManualRing()
    x = manual_ring.spare[0]
    manual_ring.kill(manual_ring.a)
    manual_ring.run(400)
    manual_ring.nodes[manual_ring.b].trust.report_partition(WRITES_MISSED, manual_ring.partition())
    manual_ring.nodes[manual_ring.b].components.exchange.sync_status.mark_unsynced(
        manual_ring.partition()
    )
    manual_ring.go(x, manual_ring.b, manual_ring.c)
    manual_ring.run(3_000)
    assert not manual_ring.is_done(x, manual_ring.b, manual_ring.c)
    manual_ring.nodes[x].cluster.change(f"w/{manual_ring.a}", DesiredStatus(5, REMOVED, 1, FORCED))
    manual_ring.until_done(x, manual_ring.b, manual_ring.c)
    assert manual_ring.values(x) == ["v"]


def test_response_requested_before_becoming_unsynced_is_ignored():
    """V7 regression: a replica became synced without learning its peers' ballot promises."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    node = manual_ring.nodes[a]
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.RootsAre)
    node.components.exchange.compare([manual_ring.partition()], manual_ring.now)
    manual_ring.run(5)
    assert manual_ring.held
    node.trust.report_partition(WRITES_MISSED, manual_ring.partition())
    node.components.exchange.on_unsynced(manual_ring.partition())
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.State))
    manual_ring.release()
    manual_ring.run(5)
    assert not node.trust.synced(manual_ring.partition())
    manual_ring.settle()
    assert node.trust.synced(manual_ring.partition())


def test_corrupt_row_does_not_truncate_a_page():
    """Regression: the retry got only the leftover byte budget, and skipped the other rows."""
    manual_ring = ManualRing(partitions=1)
    for i in range(6):
        manual_ring.put("n1", "v" * 200_000, key=f"k{i}", put_id=f"k{i}", ms=6)
    storage_keys = sorted(manual_ring.storage_key(f"k{i}") for i in range(6))
    record = manual_ring.stores["n1"].get(OBJECTS, storage_keys[3])
    assert record is not None
    manual_ring.stores["n1"].put(OBJECTS, storage_keys[3], record[:-1] + b"?")
    low, high = ring.partition_range(0)
    rows, upto = read_page(manual_ring.nodes["n1"].replica, low, high, [[low, high]], 1_000)
    assert [storage_key for storage_key, _ in rows] == [
        storage_key for storage_key in storage_keys if storage_key != storage_keys[3]
    ]
    assert upto > storage_keys[5]


def test_replica_is_refilled_when_each_page_takes_five_seconds():
    manual_ring = ManualRing(partitions=1)
    for i in range(4):
        manual_ring.put("n1", f"v{i}", key=f"k{i}", put_id=f"k{i}", ms=6)
    manual_ring.kill("n3")
    manual_ring.wipe("n3")
    manual_ring.start("n3")
    slow: list[tuple[int, tuple[str, str, m.Message]]] = []
    real = manual_ring._send

    def send(src, dst, message) -> None:
        if isinstance(message, m.KeysAre):
            slow.append((manual_ring.now + 5_000, (src, dst, message)))
        elif not isinstance(message, m.Replicate):  # drop pushed rows, so that only pages fill it
            real(src, dst, message)

    manual_ring._send = send
    for _ in range(30_000):
        manual_ring.run(1)
        manual_ring.flying += [entry for at, entry in slow if at == manual_ring.now]
        if manual_ring.nodes["n3"].replica.keys == 4:
            break
    assert manual_ring.nodes["n3"].replica.keys == 4
