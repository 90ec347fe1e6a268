"""A replica checks the conditions of a purge or a release itself (Y2, Y4, Y7)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import DUE
from dynamo.core.cluster.failure_detector import UP
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.tombstones import collecting_ring, delete


def ring_before_a_purge() -> ManualRing:
    """Return a ring that holds back its first proposal to purge "k", and has the key "live"."""
    manual_ring = collecting_ring(partitions=1)
    for key in ("k", "live"):
        manual_ring.put(manual_ring.owners()[0], key, key=key)
    delete(manual_ring)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Bury)
    while not manual_ring.held:
        assert manual_ring.now < 3_000
        manual_ring.run(10)
    return manual_ring


def purges(manual_ring: ManualRing, key: str) -> bool:
    """Tell a replica to purge its row of `key`, and return whether it does."""
    leader, replica, request = manual_ring.held[0]
    row = [manual_ring.storage_key(key), manual_ring.record(replica, key)[:CHECKSUM_BYTES]]
    manual_ring.flying.append((leader, replica, replace(request, mark=1, rows=[row])))
    manual_ring.run(1)
    return not manual_ring.row(replica, key)


@pytest.mark.invariant("Y2")
def test_a_replica_keeps_a_tombstone_that_is_recent_by_its_own_clock() -> None:
    """Invariant Y2."""
    manual_ring = ring_before_a_purge()
    delete(manual_ring, "live")
    assert not purges(manual_ring, "live")
    assert purges(manual_ring, "k")


@pytest.mark.invariant("Y4")
def test_a_replica_purges_nothing_while_it_cannot_reach_a_member() -> None:
    """Y4: the member responded to both sweeps, and the leader still reaches it."""
    manual_ring = ring_before_a_purge()
    replica = manual_ring.held[0][1]
    (other,) = set(manual_ring.names) - set(manual_ring.owners())
    manual_ring.lose = lambda src, dst, message: {src, dst} == {replica, other}
    manual_ring.run(400)
    assert manual_ring.nodes[replica].detector.state(other) is not UP
    assert not purges(manual_ring, "k")
    manual_ring.lose = lambda src, dst, message: False
    manual_ring.run(400)
    assert purges(manual_ring, "k")


@pytest.mark.invariant("Y7")
def test_a_wrong_index_entry_does_not_release_a_live_value(monkeypatch: pytest.MonkeyPatch) -> None:
    """Y7: the index says that it expired long ago, and a member that is down blocks the purge."""
    monkeypatch.setattr(ManualRing, "epoch_ms", 1_800_000_000_000)  # a release needs set clocks
    manual_ring = collecting_ring(3, partitions=1)
    manual_ring.put("n1", "v")
    manual_ring.kill("n3")
    expired = dvv.put([], {}, b"A" * 12, (b"another put.....", 0, 0, 1, b"expired"))[0]
    for node in manual_ring.nodes.values():
        node.replica.expiry_index.update(manual_ring.storage_key(), [], expired, (), 0)
    manual_ring.run(2_500)
    for name in manual_ring.nodes:
        assert not list(manual_ring.stores[name].scan(DUE)), "the entry has been examined"
        assert manual_ring.values(name) == ["v"]
