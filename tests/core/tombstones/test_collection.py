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
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.hints import spare_of
from tests.support.rings.manual.ring_changes import done
from tests.support.rings.manual.tombstones import collecting_ring, delete, rows

QUIET_MS = 310  # with the deadlines below


def is_collected(manual_ring: ManualRing, within_ms: int = 6 * QUIET_MS) -> bool:
    """Run for `within_ms`, and return whether no node has any rows left."""
    manual_ring.run(within_ms)
    for node in manual_ring.nodes.values():
        node.check_rows()
    return not any(rows(manual_ring).values())


def kept_by(manual_ring: ManualRing) -> dict[str, str]:
    blockers: dict[str, str] = {}
    for node in manual_ring.nodes.values():
        blockers.update(node.components.tombstone_gc.view()["kept_by"])
    return blockers


# --- collection -----------------------------------------------------------------------------------


def test_deleted_key_is_collected_and_can_be_written_again():
    manual_ring = collecting_ring()
    manual_ring.put(manual_ring.owners()[0], "v")
    delete(manual_ring)
    manual_ring.run(2 * QUIET_MS)
    assert sum(rows(manual_ring).values()) == 3, "collection first needs two rounds with all nodes"
    assert is_collected(manual_ring)
    assert not any(list(store.scan(DUE)) for store in manual_ring.stores.values())
    assert manual_ring.read(manual_ring.owners()[1]) == []
    assert isinstance(manual_ring.put(manual_ring.owners()[2], "again"), m.PutOk)
    manual_ring.settle()
    assert [manual_ring.values(name) for name in manual_ring.owners()] == [["again"]] * 3


def test_old_context_does_not_overwrite_a_key_recreated_after_collection():
    """riak_kv#679: counters restarted, so an old context deleted the new value."""
    manual_ring = collecting_ring()
    first, second, third = manual_ring.owners()
    for value in ("v1", "v2", "v3"):
        manual_ring.put(first, value)
    old = manual_ring.context(second)
    delete(manual_ring)
    assert is_collected(manual_ring)
    manual_ring.put(first, "new", mode=m.BLIND)
    manual_ring.put(third, "late", mode=m.CAUSAL, context=old)
    manual_ring.settle()
    assert manual_ring.read(second) == ["late", "new"]
    for via in manual_ring.owners() * 2:  # reusing an old counter would lose one of these
        manual_ring.put(via, f"{via} {manual_ring.now}", mode=m.BLIND)
    assert len(manual_ring.read(second)) == 8


def test_old_contexts_after_collection_do_not_retire_actors():
    manual_ring = collecting_ring(partitions=1)
    manual_ring.put("n1", "stays", key="other")
    for _ in range(3):
        manual_ring.put(manual_ring.owners()[0], f"v{manual_ring.now}")
        old = delete(manual_ring)
        manual_ring.run(6 * QUIET_MS)
        assert not any(manual_ring.row(name) for name in manual_ring.names), (
            "the tombstones were collected"
        )
        manual_ring.put(manual_ring.owners()[1], f"w{manual_ring.now}", mode=m.CAUSAL, context=old)
        manual_ring.put(manual_ring.owners()[0], f"x{manual_ring.now}", mode=m.BLIND)
        delete(manual_ring)
    assert all(node.stats["actors_retired"] == 0 for node in manual_ring.nodes.values())


@pytest.mark.invariant("I36")
def test_expired_value_is_hidden_and_then_collected():
    manual_ring = collecting_ring()
    manual_ring.put(manual_ring.owners()[0], "v", ttl_ms=500)
    manual_ring.run(300)
    assert manual_ring.read(manual_ring.owners()[1]) == ["v"]
    manual_ring.run(300)
    assert manual_ring.read(manual_ring.owners()[1]) == []
    assert sum(rows(manual_ring).values()) == 3, "the value is hidden but still stored"
    assert is_collected(manual_ring)


def test_tombstone_with_a_live_sibling_is_not_collected():
    manual_ring = collecting_ring()
    manual_ring.put(manual_ring.owners()[0], "v")
    manual_ring.put(manual_ring.owners()[1], "beside", mode=m.BLIND)
    manual_ring.delete(manual_ring.owners()[2], "end", mode=m.BLIND)
    assert not is_collected(manual_ring)
    assert manual_ring.read(manual_ring.owners()[0]) == ["beside", "v"]


# --- what blocks collection -----------------------------------------------------------------------


@pytest.mark.invariant("Y3", "I3")
def test_unreachable_replica_blocks_collection_and_is_reported():
    """With a fixed grace period, the returning replica would resurrect the value."""
    manual_ring = collecting_ring()
    first, away, _ = manual_ring.owners()
    manual_ring.put(first, "v")
    manual_ring.isolate(away)
    manual_ring.run(700)
    delete(manual_ring)
    assert not is_collected(manual_ring, 20 * QUIET_MS)
    assert kept_by(manual_ring)[away] == f"{away} is not responding"
    manual_ring.settle()
    assert manual_ring.read(first) == []
    assert is_collected(manual_ring)


def test_unreachable_non_replica_also_blocks_collection():
    """scylladb#23712: a hint outlived the tombstone, and was replayed."""
    manual_ring = collecting_ring()
    first, away, _ = manual_ring.owners()
    manual_ring.isolate(away)
    manual_ring.run(700)
    manual_ring.put(first, "v")
    manual_ring.run(50)
    holder = spare_of(manual_ring)
    assert manual_ring.hints(holder) == 1
    manual_ring.isolate(holder)  # while it holds the hint
    manual_ring.run(400)
    delete(manual_ring)
    manual_ring.run(20 * QUIET_MS)
    assert kept_by(manual_ring)[holder] == f"{holder} is not responding"
    manual_ring.settle()
    assert manual_ring.read(first) == []
    assert is_collected(manual_ring)
    assert manual_ring.read(away) == []


@pytest.mark.invariant("Y1")
@pytest.mark.parametrize("is_counted", [True, False], ids=["counted", "uncounted"])
def test_row_on_a_former_replica_blocks_collection(is_counted: bool, monkeypatch):
    """Its handover would bring the deleted value back."""
    manual_ring = collecting_ring(partitions=1)
    first, former = manual_ring.owners()[0], spare_of(manual_ring)
    manual_ring.put(first, "v")
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Offer)
    replica = manual_ring.nodes[former].replica
    replica.merge(0, manual_ring.storage_key(), manual_ring.record(first)[CHECKSUM_BYTES:])
    if not is_counted:  # as after a crash, until the partition's tree has been rebuilt
        monkeypatch.setattr(replica.trees, "known", lambda partition: False)
        monkeypatch.setattr(replica.trees.tree(0), "rows", 0)
        monkeypatch.setattr(
            manual_ring.nodes[former].components.row_handover, "run", lambda now_ms: None
        )
    delete(manual_ring)
    manual_ring.run(8 * QUIET_MS)
    assert all(manual_ring.row(name) for name in manual_ring.owners()), "the tombstone is kept"
    assert list(kept_by(manual_ring)) == [former]
    monkeypatch.undo()
    manual_ring.settle()
    manual_ring.run(SCAN_MS)
    assert is_collected(manual_ring)


@pytest.mark.invariant("Y1")
def test_pending_hint_blocks_collection():
    manual_ring = collecting_ring()
    first, away, _ = manual_ring.owners()
    manual_ring.put(first, "v")
    manual_ring.isolate(away)
    manual_ring.run(700)
    delete(manual_ring)
    holder = spare_of(manual_ring)
    assert manual_ring.hints(holder) == 1, "the tombstone is hinted for the unreachable replica"
    # The replica is reachable again, but the hint cannot be delivered.
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.run(20 * QUIET_MS)
    assert kept_by(manual_ring)[holder] == f"{holder} has pending hints for the partition"
    assert manual_ring.row(first), "the pending hint keeps the tombstone"
    manual_ring.settle()
    assert is_collected(manual_ring)


def test_late_tombstone_does_not_delete_a_recreated_key():
    """riak_kv#1094, the "doomstone": the replicas collected a tombstone, the key was recreated with
    its counter at one, and a fallback then delivered its copy of the tombstone."""
    manual_ring = collecting_ring()
    first, away, _ = manual_ring.owners()
    manual_ring.put(first, "v")
    manual_ring.isolate(away)
    manual_ring.run(700)
    delete(manual_ring)
    late = [
        entry
        for entry in manual_ring.sent
        if isinstance(entry[2], m.Replicate) and entry[2].home == away
    ]
    assert late, "a tombstone was sent to a fallback node"
    manual_ring.settle()
    assert is_collected(manual_ring)
    manual_ring.put(first, "new")
    src, _, message = late[-1]
    ownership = manual_ring.nodes[first].table.ownerships[manual_ring.partition()]
    unhinted = replace(message, ver=ownership.ver, phase=ownership.phase, home="")
    manual_ring.flying.append((src, away, unhinted))  # delivered long after its deadline
    manual_ring.run(20)
    manual_ring.settle()
    assert manual_ring.read(away) == ["new"]


def test_collection_completes_after_a_replica_is_wiped():
    manual_ring = collecting_ring()
    first, _, third = manual_ring.owners()
    manual_ring.put(first, "v")
    delete(manual_ring)
    manual_ring.run(QUIET_MS)
    manual_ring.kill(third)
    manual_ring.wipe(third)
    manual_ring.start(third)
    manual_ring.run(3 * QUIET_MS)
    assert is_collected(manual_ring, 5 * QUIET_MS)


def test_tombstone_written_during_a_collection_round_is_kept():
    """Regression: the replica that ran the round purged it along with the old one."""
    manual_ring = collecting_ring()
    first, *others = manual_ring.owners()
    manual_ring.put(first, "v")
    delete(manual_ring)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Buried)
    while not manual_ring.held:
        manual_ring.run(1)
    delete(manual_ring)
    manual_ring.release()
    manual_ring.run(5)
    assert all(manual_ring.row(name) for name in (first, *others)), "a recent tombstone is kept"
    assert is_collected(manual_ring)


def test_replica_that_misses_the_purge_is_collected_in_a_later_round():
    manual_ring = collecting_ring()
    first, _, third = manual_ring.owners()
    manual_ring.put(first, "v")
    delete(manual_ring)
    manual_ring.lose = lambda src, dst, message: (
        dst == third and isinstance(message, m.Bury) and message.mark > 0
    )
    manual_ring.run(6 * QUIET_MS)
    assert manual_ring.row(third), "it missed the purge message"
    manual_ring.heal()
    assert is_collected(manual_ring, 10 * QUIET_MS)


# --- restored disks -------------------------------------------------------------------------------


def old_copy(store: MemoryStore, snapshot, unclean: bool) -> None:
    store.restore(snapshot)
    store.unclean = unclean


@pytest.mark.invariant("Y5", "I3")
@pytest.mark.parametrize("unclean", [True, False])
def test_restored_disk_does_not_resurrect_a_collected_key(unclean: bool):
    manual_ring = collecting_ring()
    first, second, _ = manual_ring.owners()
    manual_ring.put(first, "ends", key="old")  # so that every store has taken part in a collection
    delete(manual_ring, "old")
    assert is_collected(manual_ring)
    manual_ring.put(first, "v")
    manual_ring.run(50)
    snapshot = manual_ring.stores[second].snapshot()
    delete(manual_ring)
    assert is_collected(manual_ring)
    manual_ring.put(first, "kept", key="k2")
    manual_ring.kill(second)
    old_copy(manual_ring.stores[second], snapshot, unclean)
    manual_ring.start(second)
    manual_ring.run(100)
    manual_ring.settle()
    assert [manual_ring.read(name) for name in manual_ring.owners()] == [[], [], []]
    assert manual_ring.read(second, "k2") == ["kept"]
    quarantined = manual_ring.stores[second].get(ASIDE, manual_ring.storage_key())
    assert quarantined is not None, "an operator can still inspect the row"
    assert b"v" in quarantined[CHECKSUM_BYTES:]


@pytest.mark.parametrize("restarts", [0, 1])
def test_rows_revived_by_storage_repair_stay_deleted(restarts: int):
    """The disk has all collection marks, but also rows that predate them."""
    manual_ring = collecting_ring()
    first, second, _ = manual_ring.owners()
    manual_ring.put(first, "v")
    manual_ring.run(50)
    store = manual_ring.stores[second]
    row = store.get(OBJECTS, manual_ring.storage_key())
    delete(manual_ring)
    assert is_collected(manual_ring)
    manual_ring.put(first, "kept", key="k2")
    manual_ring.run(50)
    manual_ring.kill(second)
    store.put(OBJECTS, manual_ring.storage_key(), row)
    store.commit()
    store.unclean = store.undeleted = True
    for _ in range(restarts):
        manual_ring.start(second)
        manual_ring.run(1)
        manual_ring.kill(second)
        store.unclean = store.undeleted = False  # a commit has followed
    manual_ring.start(second)
    manual_ring.run(100)
    manual_ring.settle()
    assert [manual_ring.read(name) for name in manual_ring.owners()] == [[], [], []]
    assert manual_ring.read(second, "k2") == ["kept"]


def test_backup_older_than_all_collections_does_not_sync_before_learning_of_them():
    manual_ring = collecting_ring()
    first, second, _ = manual_ring.owners()
    manual_ring.put(first, "v")
    snapshot = manual_ring.stores[second].snapshot()
    delete(manual_ring)
    assert is_collected(manual_ring)
    manual_ring.kill(second)
    old_copy(manual_ring.stores[second], snapshot, unclean=True)
    manual_ring.start(second)
    manual_ring.hold = lambda src, dst, msg: dst == second and isinstance(msg, (m.Buckets, m.Items))
    manual_ring.run(250)
    manual_ring.settle()
    assert [manual_ring.read(name) for name in manual_ring.owners()] == [[], [], []]


# --- last write wins ------------------------------------------------------------------------------


def set_conflicts(manual_ring: ManualRing, mode: str) -> None:
    done(manual_ring, "n1", "bucket", bucket=b"default".hex(), set={"conflicts": mode})
    manual_ring.run(300)


def store_siblings(manual_ring: ManualRing, **last_write) -> None:
    """Store a value, and a later write that has not seen it."""
    first, second, _ = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.put(first, "older", w=1, ms=3)
    manual_ring.put(second, "last", w=1, ms=3, **last_write)
    manual_ring.settle()
    assert len(dvv.values_of(manual_ring.row(first))) == 2


@pytest.mark.parametrize("last_write", [{"flags": m.DELETE}, {"ttl_ms": 100}], ids=str)
@pytest.mark.parametrize("is_set_before", [True, False])
def test_under_last_write_wins_older_siblings_are_purged_with_the_last_write(
    last_write, is_set_before
):
    manual_ring = collecting_ring()
    if is_set_before:
        set_conflicts(manual_ring, "newest")
    store_siblings(manual_ring, **last_write)
    if not is_set_before:
        assert not is_collected(manual_ring)
        set_conflicts(manual_ring, "newest")
    assert is_collected(manual_ring, 12 * QUIET_MS)
    assert not any(list(store.scan(DUE)) for store in manual_ring.stores.values())


def test_an_older_sibling_is_kept_while_one_replica_keeps_siblings(monkeypatch):
    manual_ring = collecting_ring()
    store_siblings(manual_ring, flags=m.DELETE)
    cluster = manual_ring.nodes[manual_ring.owners()[-1]].cluster
    monkeypatch.setattr(cluster, "properties", {})  # it never learns of the change
    set_conflicts(manual_ring, "newest")
    assert not is_collected(manual_ring, 12 * QUIET_MS)
    monkeypatch.undo()
    set_conflicts(manual_ring, "siblings")
    assert not is_collected(manual_ring)
    assert manual_ring.read("n1", r=3) == ["older"]
    assert not any(list(store.scan(DUE)) for store in manual_ring.stores.values())
