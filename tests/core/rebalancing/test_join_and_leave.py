"""Joining and leaving under load, with a full disk or with a partial cluster state."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.paxos.rules import ABSTAIN_MS
from dynamo.core.quorum.levels import quorum
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.moving import MovingManualRing


def test_node_that_receives_cluster_state_in_parts_takes_over_its_partitions(monkeypatch):
    """G5 regression: it checked its partitions during the transfer, but not at the end."""
    monkeypatch.setattr("dynamo.core.cluster.gossip.MESSAGE_BYTES", 200)
    manual_ring = MovingManualRing(partitions=64)
    new = manual_ring.spare[0]
    manual_ring.isolate(new)
    manual_ring.run(400)
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.kill(new)
    manual_ring.wipe(new)
    manual_ring.start(new)
    manual_ring.heal()
    manual_ring.until_done(new, manual_ring.b, manual_ring.c)


class FiveReplicaManualRing(MovingManualRing):
    """A ring with N=5 and no periodic anti-entropy, so that only moves transfer rows."""

    def __init__(self) -> None:
        ManualRing.__init__(self, 5, n=5, partitions=4, gossip_ms=50, exchange_ms=1_000_000)
        self.run(ABSTAIN_MS)
        self.tasks = 0


def test_shrinking_replica_list_waits_until_pushed_rows_are_stored():
    """V8 without an incoming replica: a row that was sent may not have been stored."""
    manual_ring = FiveReplicaManualRing()
    a, b, c, d, e = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: (
        isinstance(message, (m.Replicate, m.Offer)) and dst in (d, e)
    )
    answer = manual_ring.put(a, "acked", w=3)
    assert answer is not None
    assert isinstance(answer, m.PutOk)
    manual_ring.go(c, d, e)
    manual_ring.run(4_000)
    current = manual_ring.ownership(c).current
    holders = [name for name in current if manual_ring.values(name) == ["acked"]]
    assert len(holders) > len(current) - quorum(len(current)), "every read quorum includes a holder"
    manual_ring.heal()
    manual_ring.until_done(c, d, e)
    assert [manual_ring.values(name) for name in (c, d, e)] == [["acked"]] * 3


def test_leave_completes_under_continuous_writes_to_one_key():
    """The move waits for rows already pushed, but not for later writes."""
    manual_ring = FiveReplicaManualRing()
    a, b, c, d, e = manual_ring.owners()
    manual_ring.put(a, "v0")
    manual_ring.go(c, d, e)
    for i in range(1_000):
        manual_ring.put(c, f"v{i + 1}", ms=2)
        if manual_ring.is_done(c, d, e):
            break
    assert manual_ring.is_done(c, d, e)


def test_a_node_with_a_full_disk_may_leave():
    """Regression: the remaining node waited for the leaving node to store what it lacked."""
    manual_ring = MovingManualRing(nodes=2, n=2)
    a, b = manual_ring.owners()
    manual_ring.stores[a].disk_full = True
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate) and dst == a
    manual_ring.put(b, "v" * 2_000, key="k", put_id="large", w=1)
    manual_ring.heal()
    manual_ring.go(b)
    manual_ring.until_done(b)
