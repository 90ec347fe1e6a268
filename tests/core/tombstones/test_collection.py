"""Tombstone collection: a tombstone is purged only when nothing can resurrect its key (Y1 to Y5).

Related bugs in other stores: riak_kv#1094 and #679 (the "doomstone", a late tombstone that deletes
a newer value) and scylladb#23712 (a hint that outlives a tombstone).
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, DUE, OBJECTS
from dynamo.core.rebalancing.row_handover import SCAN_MS
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.tombstones import collecting_ring, delete, rows

QUIET_MS = 310  # with the deadlines below


def is_collected(hand: ManualRing, within_ms: int = 6 * QUIET_MS) -> bool:
    """Run for `within_ms`, and return whether no node has any rows left."""
    hand.run(within_ms)
    for node in hand.nodes.values():
        node.check_rows()
    return not any(rows(hand).values())


def outsider(hand: ManualRing) -> str:
    """Return the node that is not a replica of "k"."""
    return next(name for name in hand.names if name not in hand.owners())


def kept_by(hand: ManualRing) -> dict[str, str]:
    blockers: dict[str, str] = {}
    for node in hand.nodes.values():
        blockers.update(node.components.tombstone_gc.view()["kept_by"])
    return blockers


# --- collection -----------------------------------------------------------------------------------


def test_deleted_key_is_collected_and_can_be_written_again():
    hand = collecting_ring()
    hand.put(hand.owners()[0], "v")
    delete(hand)
    hand.run(2 * QUIET_MS)
    assert sum(rows(hand).values()) == 3, "collection first needs two rounds with all nodes"
    assert is_collected(hand)
    assert not any(list(store.scan(DUE)) for store in hand.stores.values())
    assert hand.read(hand.owners()[1]) == []
    assert isinstance(hand.put(hand.owners()[2], "again"), m.PutOk)
    hand.settle()
    assert [hand.values(name) for name in hand.owners()] == [["again"]] * 3


def test_old_context_does_not_overwrite_a_key_recreated_after_collection():
    """riak_kv#679: counters restarted, so an old context deleted the new value."""
    hand = collecting_ring()
    first, second, third = hand.owners()
    for value in ("v1", "v2", "v3"):
        hand.put(first, value)
    old = hand.context(second)
    delete(hand)
    assert is_collected(hand)
    hand.put(first, "new", mode=m.BLIND)
    hand.put(third, "late", mode=m.CAUSAL, context=old)
    hand.settle()
    assert hand.read(second) == ["late", "new"]
    for via in hand.owners() * 2:  # reusing an old counter would lose one of these
        hand.put(via, f"{via} {hand.now}", mode=m.BLIND)
    assert len(hand.read(second)) == 8


def test_old_contexts_after_collection_do_not_retire_actors():
    hand = collecting_ring(partitions=1)
    hand.put("n1", "stays", key="other")
    for _ in range(3):
        hand.put(hand.owners()[0], f"v{hand.now}")
        old = delete(hand)
        hand.run(6 * QUIET_MS)
        assert not any(hand.row(name) for name in hand.names), "the tombstones were collected"
        hand.put(hand.owners()[1], f"w{hand.now}", mode=m.CAUSAL, context=old)
        hand.put(hand.owners()[0], f"x{hand.now}", mode=m.BLIND)
        delete(hand)
    assert all(node.stats["actors_retired"] == 0 for node in hand.nodes.values())


def test_expired_value_is_hidden_and_then_collected():
    hand = collecting_ring()
    hand.put(hand.owners()[0], "v", ttl_ms=500)
    hand.run(300)
    assert hand.read(hand.owners()[1]) == ["v"]
    hand.run(300)
    assert hand.read(hand.owners()[1]) == []
    assert sum(rows(hand).values()) == 3, "the value is hidden but still stored"
    assert is_collected(hand)


def test_tombstone_with_a_live_sibling_is_not_collected():
    hand = collecting_ring()
    hand.put(hand.owners()[0], "v")
    hand.put(hand.owners()[1], "beside", mode=m.BLIND)
    hand.delete(hand.owners()[2], "end", mode=m.BLIND)
    assert not is_collected(hand)
    assert hand.read(hand.owners()[0]) == ["beside", "v"]


# --- what blocks collection -----------------------------------------------------------------------


def test_unreachable_replica_blocks_collection_and_is_reported():
    """With a fixed grace period, the returning replica would resurrect the value."""
    hand = collecting_ring()
    first, away, _ = hand.owners()
    hand.put(first, "v")
    hand.isolate(away)
    hand.run(700)
    delete(hand)
    assert not is_collected(hand, 20 * QUIET_MS)
    assert kept_by(hand)[away] == f"{away} is not responding"
    hand.settle()
    assert hand.read(first) == []
    assert is_collected(hand)


def test_unreachable_non_replica_also_blocks_collection():
    """scylladb#23712: a hint outlived the tombstone, and was replayed."""
    hand = collecting_ring()
    first, away, _ = hand.owners()
    hand.isolate(away)
    hand.run(700)
    hand.put(first, "v")
    hand.run(50)
    holder = outsider(hand)
    assert hand.hints(holder) == 1
    hand.isolate(holder)  # while it holds the hint
    hand.run(400)
    delete(hand)
    hand.run(20 * QUIET_MS)
    assert kept_by(hand)[holder] == f"{holder} is not responding"
    hand.settle()
    assert hand.read(first) == []
    assert is_collected(hand)
    assert hand.read(away) == []


@pytest.mark.parametrize("is_counted", [True, False], ids=["counted", "uncounted"])
def test_row_on_a_former_replica_blocks_collection(is_counted: bool, monkeypatch):
    """Its handover would bring the deleted value back."""
    hand = collecting_ring(partitions=1)
    first, former = hand.owners()[0], outsider(hand)
    hand.put(first, "v")
    hand.lose = lambda src, dst, message: isinstance(message, m.Offer)
    replica = hand.nodes[former].replica
    replica.merge(0, hand.storage_key(), hand.record(first)[CHECKSUM_BYTES:])
    if not is_counted:  # as after a crash, until the partition's tree has been rebuilt
        monkeypatch.setattr(replica.trees, "known", lambda partition: False)
        monkeypatch.setattr(replica.trees.tree(0), "rows", 0)
        monkeypatch.setattr(hand.nodes[former].components.row_handover, "run", lambda now_ms: None)
    delete(hand)
    hand.run(8 * QUIET_MS)
    assert all(hand.row(name) for name in hand.owners()), "the tombstone is kept"
    assert list(kept_by(hand)) == [former]
    monkeypatch.undo()
    hand.settle()
    hand.run(SCAN_MS)
    assert is_collected(hand)


def test_pending_hint_blocks_collection():
    hand = collecting_ring()
    first, away, _ = hand.owners()
    hand.put(first, "v")
    hand.isolate(away)
    hand.run(700)
    delete(hand)
    holder = outsider(hand)
    assert hand.hints(holder) == 1, "the tombstone is hinted for the unreachable replica"
    # The replica is reachable again, but the hint cannot be delivered.
    hand.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    hand.run(20 * QUIET_MS)
    assert kept_by(hand)[holder] == f"{holder} has pending hints for the partition"
    assert hand.row(first), "the pending hint keeps the tombstone"
    hand.settle()
    assert is_collected(hand)


def test_late_tombstone_does_not_delete_a_recreated_key():
    """riak_kv#1094, the "doomstone": the replicas collected a tombstone, the key was recreated with
    its counter at one, and a fallback then delivered its copy of the tombstone."""
    hand = collecting_ring()
    first, away, _ = hand.owners()
    hand.put(first, "v")
    hand.isolate(away)
    hand.run(700)
    delete(hand)
    late = [
        entry for entry in hand.sent if isinstance(entry[2], m.Replicate) and entry[2].home == away
    ]
    assert late, "a tombstone was sent to a fallback node"
    hand.settle()
    assert is_collected(hand)
    hand.put(first, "new")
    src, _, message = late[-1]
    ownership = hand.nodes[first].table.ownerships[hand.partition()]
    unhinted = replace(message, ver=ownership.ver, phase=ownership.phase, home="")
    hand.flying.append((src, away, unhinted))  # delivered long after its deadline
    hand.run(20)
    hand.settle()
    assert hand.read(away) == ["new"]


def test_collection_completes_after_a_replica_is_wiped():
    hand = collecting_ring()
    first, _, third = hand.owners()
    hand.put(first, "v")
    delete(hand)
    hand.run(QUIET_MS)
    hand.kill(third)
    hand.wipe(third)
    hand.start(third)
    hand.run(3 * QUIET_MS)
    assert is_collected(hand, 5 * QUIET_MS)


def test_tombstone_written_during_a_collection_round_is_kept():
    """Regression: the replica that ran the round purged it along with the old one."""
    hand = collecting_ring()
    first, *others = hand.owners()
    hand.put(first, "v")
    delete(hand)
    hand.hold = lambda src, dst, message: isinstance(message, m.Buried)
    while not hand.held:
        hand.run(1)
    delete(hand)
    hand.release()
    hand.run(5)
    assert all(hand.row(name) for name in (first, *others)), "a recent tombstone is kept"
    assert is_collected(hand)


def test_replica_that_misses_the_purge_is_collected_in_a_later_round():
    hand = collecting_ring()
    first, _, third = hand.owners()
    hand.put(first, "v")
    delete(hand)
    hand.lose = lambda src, dst, message: (
        dst == third and isinstance(message, m.Bury) and message.mark > 0
    )
    hand.run(6 * QUIET_MS)
    assert hand.row(third), "it missed the purge message"
    hand.heal()
    assert is_collected(hand, 10 * QUIET_MS)


# --- restored disks -------------------------------------------------------------------------------


def old_copy(store: MemoryStore, snapshot, unclean: bool) -> None:
    store.restore(snapshot)
    store.unclean = unclean


@pytest.mark.parametrize("unclean", [True, False])
def test_restored_disk_does_not_resurrect_a_collected_key(unclean: bool):
    hand = collecting_ring()
    first, second, _ = hand.owners()
    hand.put(first, "ends", key="old")  # so that every store has taken part in a collection
    delete(hand, "old")
    assert is_collected(hand)
    hand.put(first, "v")
    hand.run(50)
    snapshot = hand.stores[second].snapshot()
    delete(hand)
    assert is_collected(hand)
    hand.put(first, "kept", key="k2")
    hand.kill(second)
    old_copy(hand.stores[second], snapshot, unclean)
    hand.start(second)
    hand.run(100)
    hand.settle()
    assert [hand.read(name) for name in hand.owners()] == [[], [], []]
    assert hand.read(second, "k2") == ["kept"]
    quarantined = hand.stores[second].get(ASIDE, hand.storage_key())
    assert quarantined is not None, "an operator can still inspect the row"
    assert b"v" in quarantined[CHECKSUM_BYTES:]


@pytest.mark.parametrize("restarts", [0, 1])
def test_rows_revived_by_storage_repair_stay_deleted(restarts: int):
    """The disk has all collection marks, but also rows that predate them."""
    hand = collecting_ring()
    first, second, _ = hand.owners()
    hand.put(first, "v")
    hand.run(50)
    store = hand.stores[second]
    row = store.get(OBJECTS, hand.storage_key())
    delete(hand)
    assert is_collected(hand)
    hand.put(first, "kept", key="k2")
    hand.run(50)
    hand.kill(second)
    store.put(OBJECTS, hand.storage_key(), row)
    store.commit()
    store.unclean = store.undeleted = True
    for _ in range(restarts):
        hand.start(second)
        hand.run(1)
        hand.kill(second)
        store.unclean = store.undeleted = False  # a commit has followed
    hand.start(second)
    hand.run(100)
    hand.settle()
    assert [hand.read(name) for name in hand.owners()] == [[], [], []]
    assert hand.read(second, "k2") == ["kept"]


def test_backup_older_than_all_collections_does_not_sync_before_learning_of_them():
    hand = collecting_ring()
    first, second, _ = hand.owners()
    hand.put(first, "v")
    snapshot = hand.stores[second].snapshot()
    delete(hand)
    assert is_collected(hand)
    hand.kill(second)
    old_copy(hand.stores[second], snapshot, unclean=True)
    hand.start(second)
    hand.hold = lambda src, dst, msg: dst == second and isinstance(msg, (m.Buckets, m.Items))
    hand.run(250)
    hand.settle()
    assert [hand.read(name) for name in hand.owners()] == [[], [], []]
