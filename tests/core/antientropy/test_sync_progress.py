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
    hand = ManualRing(partitions=1)
    for i in range(12):
        hand.put("n1", "v" * 300_000, key=f"k{i}", put_id=f"k{i}", ms=6)
    hand.kill("n3")
    hand.wipe("n3")
    hand.start("n3")
    hand.sent.clear()
    hand.settle(2_000)
    sizes = [
        sum(len(obj) for _, obj in msg.objs)
        for _, _, msg in hand.sent
        if isinstance(msg, m.KeysAre)
    ]
    assert hand.nodes["n3"].replica.keys == 12
    assert max(sizes) <= (1 << 20) + 300_000 + 1_000


def test_resyncing_replica_does_not_wait_for_a_force_removed_node():
    """X1 regression: with one replica dead and one unsynced, the partition could not move."""
    hand = MovingManualRing()
    x = hand.spare[0]
    hand.kill(hand.a)
    hand.run(400)
    hand.nodes[hand.b].trust.report_partition(WRITES_MISSED, hand.partition())
    hand.nodes[hand.b].components.exchange.sync_status.mark_unsynced(hand.partition())
    hand.go(x, hand.b, hand.c)
    hand.run(3_000)
    assert not hand.is_done(x, hand.b, hand.c)
    hand.nodes[x].cluster.change(f"w/{hand.a}", DesiredStatus(5, REMOVED, 1, FORCED))
    hand.until_done(x, hand.b, hand.c)
    assert hand.values(x) == ["v"]


def test_response_requested_before_becoming_unsynced_is_ignored():
    """V7 regression: a replica became synced without learning its peers' ballot promises."""
    hand = ManualRing()
    a, b, c = hand.owners()
    node = hand.nodes[a]
    hand.hold = lambda src, dst, message: isinstance(message, m.RootsAre)
    node.components.exchange.compare([hand.partition()], hand.now)
    hand.run(5)
    assert hand.held
    node.trust.report_partition(WRITES_MISSED, hand.partition())
    node.components.exchange.on_unsynced(hand.partition())
    hand.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.State))
    hand.release()
    hand.run(5)
    assert not node.trust.synced(hand.partition())
    hand.settle()
    assert node.trust.synced(hand.partition())


def test_corrupt_row_does_not_truncate_a_page():
    """Regression: the retry got only the leftover byte budget, and skipped the other rows."""
    hand = ManualRing(partitions=1)
    for i in range(6):
        hand.put("n1", "v" * 200_000, key=f"k{i}", put_id=f"k{i}", ms=6)
    storage_keys = sorted(hand.storage_key(f"k{i}") for i in range(6))
    record = hand.stores["n1"].get(OBJECTS, storage_keys[3])
    assert record is not None
    hand.stores["n1"].put(OBJECTS, storage_keys[3], record[:-1] + b"?")
    low, high = ring.partition_range(0)
    rows, upto = read_page(hand.nodes["n1"].replica, low, high, [[low, high]], 1_000)
    assert [storage_key for storage_key, _ in rows] == [
        storage_key for storage_key in storage_keys if storage_key != storage_keys[3]
    ]
    assert upto > storage_keys[5]


def test_replica_is_refilled_when_each_page_takes_five_seconds():
    hand = ManualRing(partitions=1)
    for i in range(4):
        hand.put("n1", f"v{i}", key=f"k{i}", put_id=f"k{i}", ms=6)
    hand.kill("n3")
    hand.wipe("n3")
    hand.start("n3")
    slow: list[tuple[int, tuple[str, str, m.Message]]] = []
    real = hand._send

    def send(src, dst, message) -> None:
        if isinstance(message, m.KeysAre):
            slow.append((hand.now + 5_000, (src, dst, message)))
        elif not isinstance(message, m.Replicate):  # drop pushed rows, so that only pages fill it
            real(src, dst, message)

    hand._send = send
    for _ in range(30_000):
        hand.run(1)
        hand.flying += [entry for at, entry in slow if at == hand.now]
        if hand.nodes["n3"].replica.keys == 4:
            break
    assert hand.nodes["n3"].replica.keys == 4
