"""Rollback detection: a node that restarts on an old disk learns of it from its peers."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.trust import PEERS_REPLIED
from dynamo.core.cluster.items import CONTESTED, Boot, merge_boots
from dynamo.core.recovery.rollback import BEAT_ROUNDS, WAIT_MS, RollbackDetector
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.base import ManualRing


def old_copy(starts: int = 1) -> tuple[ManualRing, str]:
    """Snapshot a's disk, write v1 and v2, restart a `starts` times, and restore the snapshot.

    Peers hold (a,3), and the restored disk continues from (a,1). With `starts` 0, only the
    heartbeat reveals the rollback.
    """
    manual_ring = ManualRing(gossip_ms=20)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v0")
    copy = manual_ring.stores[a].snapshot()
    manual_ring.put(a, "v1", mode=m.CAUSAL, context=manual_ring.context(a))
    manual_ring.put(a, "v2", mode=m.CAUSAL, context=manual_ring.context(a))
    manual_ring.run(BEAT_ROUNDS * manual_ring.config.gossip_ms + 50)
    for _ in range(starts):
        manual_ring.kill(a)
        manual_ring.start(a)
        manual_ring.run(20)
    manual_ring.kill(a)
    manual_ring.stores[a].restore(copy)
    manual_ring.stores[a].unclean = False
    return manual_ring, a


def written_after(manual_ring: ManualRing, a: str) -> list[str]:
    """Write v3 blindly through a and read it from another replica. It should supersede nothing."""
    answer = manual_ring.put(a, "v3", mode=m.BLIND, timeout_ms=400, ms=40)
    for _ in range(5):
        if answer is not None and isinstance(answer, m.PutOk):
            break
        answer = manual_ring.put(a, "v3", mode=m.BLIND, timeout_ms=400, ms=40)
    assert isinstance(answer, m.PutOk)
    manual_ring.settle()
    return manual_ring.read(manual_ring.owners()[1])


@pytest.mark.invariant("D6")
@pytest.mark.parametrize("starts", [0, 1, 3])
def test_rollback_is_detected_before_the_node_accepts_writes(starts):
    """Invariant D3."""
    manual_ring, a = old_copy(starts)
    before = manual_ring.stores[a].get(3, b"incarnation")
    node = manual_ring.start(a)
    assert node.cluster.closed[0] == m.NOT_READY
    assert not node.trust.counts_toward_r(manual_ring.partition())
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(5)
    assert node.cluster.closed is None, "it serves after a round trip"
    assert node.stats["rolled_back"] == 1
    assert node.replica.identity.incarnation != before
    assert not node.ready, "X1: it must not count toward reads until it has synced"
    assert written_after(manual_ring, a) == ["v2", "v3"]
    assert node.ready
    assert manual_ring.nodes[a].components.rollback.lost_boot.number >= 2 + starts


def test_without_rollback_detection_an_acknowledged_write_is_lost(monkeypatch):
    """The restored disk continues from (a,1), and its dots collide with (a,2) and (a,3)."""
    monkeypatch.setattr(RollbackDetector, "run", lambda self, now_ms: self._advance(PEERS_REPLIED))
    monkeypatch.setattr(Replica, "detect_reused_dot", lambda self, mine, theirs, actor: 0)
    monkeypatch.setattr(
        Replica, "retire_if_peer_ahead", lambda self, partition, mine, theirs: False
    )
    manual_ring, a = old_copy()
    manual_ring.start(a)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(5)
    assert written_after(manual_ring, a) != ["v2", "v3"]


def test_plain_restart_keeps_its_actors_and_stays_synced():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    manual_ring.put(a, "v1")
    before = manual_ring.nodes[a].replica.identity.incarnation
    manual_ring.kill(a)
    node = manual_ring.start(a)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(5)
    assert node.ready
    assert (node.replica.identity.incarnation, node.stats["rolled_back"]) == (before, 0)


def test_wiped_node_continues_its_previous_boot_counter():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    for _ in range(3):
        manual_ring.kill(a)
        manual_ring.start(a)
        manual_ring.run(10)
    manual_ring.run(60)
    before = manual_ring.nodes[a].replica.identity.boot
    manual_ring.kill(a)
    manual_ring.wipe(a)
    node = manual_ring.start(a)
    assert node.replica.identity.boot == 1
    manual_ring.run(60)
    assert node.replica.identity.boot > before
    assert node.stats["rolled_back"] == 0, "an empty store is not a rollback"


def test_isolated_node_serves_after_a_timeout_and_detects_rollback_later():
    """Availability comes first; the rollback is detected when the network partition heals."""
    manual_ring, a = old_copy()
    manual_ring.isolate(a)
    node = manual_ring.start(a)
    wait_ms = min(WAIT_MS, manual_ring.config.suspicion_ms)
    manual_ring.run(wait_ms - 5)
    assert node.cluster.closed[0] == m.NOT_READY
    manual_ring.run(10)
    assert node.cluster.closed is None
    assert node.stats["rolled_back"] == 0
    manual_ring.settle()
    assert node.stats["rolled_back"] == 1
    assert node.ready


@pytest.mark.invariant("D1")
def test_isolated_rolled_back_node_does_not_reuse_dots():
    """D1 regression: v3 got the dot (a,2), like v1, and one of the two was lost."""
    manual_ring, a = old_copy()
    manual_ring.isolate(a)
    manual_ring.start(a)
    manual_ring.run(min(WAIT_MS, manual_ring.config.suspicion_ms) + 5)
    manual_ring.put(a, "v3", mode=m.BLIND, w=1)
    clock = dvv.decode(manual_ring.record(a)[CHECKSUM_BYTES:])
    assert [n for _, n, _ in clock] == [1, 1], "v0 and v3 have different actors"
    manual_ring.settle()
    assert manual_ring.read(a) == ["v2", "v3"]


def test_boot_records_merge_in_any_order_and_equal_numbers_become_contested():
    """G1: if the larger ident won, its process would never learn of the conflict."""
    boots = [Boot(3, 7), Boot(3, 9), Boot(3, CONTESTED), Boot(4, 1), Boot(2, 8)]
    for x in boots:
        assert merge_boots(x, x) == x
        for y in boots:
            assert merge_boots(x, y) == merge_boots(y, x)
            for z in boots:
                assert merge_boots(merge_boots(x, y), z) == merge_boots(x, merge_boots(y, z))
    assert merge_boots(boots[0], boots[1]) == Boot(3, CONTESTED)


def test_wiped_node_learns_boot_records_from_its_peers():
    manual_ring = ManualRing()
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    node = manual_ring.start("n2")
    manual_ring.run(60)
    assert node.cluster.boots["n1"] == manual_ring.nodes["n1"].cluster.boots["n1"]


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["starts", "writes"])
def test_rollback_is_detected_after_restarts_or_writes_in_isolation(how):
    """Regression: its counter advanced in isolation, past the value that its peers remembered."""
    manual_ring, a = old_copy()
    manual_ring.isolate(a)
    manual_ring.start(a)
    for i in range(6):
        manual_ring.run(BEAT_ROUNDS * manual_ring.config.gossip_ms + 400)
        if how == "writes":
            manual_ring.put(a, f"alone{i}", key="alone", mode=m.BLIND, w=1)
        else:
            manual_ring.kill(a)
            manual_ring.start(a)
    manual_ring.settle()
    assert manual_ring.nodes[a].stats["rolled_back"] == 1
    assert manual_ring.nodes[a].ready
