"""What a replica stores about each partition: whether it is synced, and whether it lost rows."""

from __future__ import annotations

import pytest

from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster.ring import partition_range
from dynamo.core.rows.coverage import LOST, Coverage
from tests.support.rings.manual.base import ManualRing

PARTITIONS = range(32)  # their flags take several bytes


@pytest.mark.parametrize("partition", [0, 7, 8, 21, 31])
def test_each_partition_has_its_own_sync_flag(partition):
    trust = ManualRing(1, partitions=len(PARTITIONS)).nodes["n1"].trust

    def unsynced() -> list[int]:
        assert all(trust.synced(x) == trust.counts_toward_r(x) for x in PARTITIONS)
        flags = int.from_bytes(trust.synced_partitions, "little")
        assert all(trust.synced(x) == flags >> x & 1 for x in PARTITIONS)
        return [x for x in PARTITIONS if not trust.synced(x)]

    trust.report_partition(WRITES_MISSED, partition)
    assert unsynced() == [partition]
    trust.report_sync(partition)
    assert unsynced() == []
    trust.report_corruption(partition)
    assert unsynced() == [partition]


def test_a_restart_keeps_an_inherited_loss_unless_it_was_resolved():
    manual_ring = ManualRing()
    ledger = manual_ring.nodes["n1"].replica.ledger
    for partition in (1, 2):
        ledger.mark_empty(partition)
        lost = Coverage(LOST, (partition_range(partition),), "n2")
        ledger.record_sync(partition, "n2", lost)
    (resolved,), (unresolved,) = ledger.losses[1], ledger.losses[2]
    ledger.remove(1, resolved)
    manual_ring.stores["n1"].commit()
    manual_ring.kill("n1")
    assert manual_ring.start("n1").replica.ledger.losses == {2: [unresolved]}
