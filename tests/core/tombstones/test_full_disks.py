"""New values stay out of a disk's reserve, and a node without any space only reads (N3)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, OBJECTS
from dynamo.core.cluster.releases import PURGE_BESIDE_HINTS
from tests.core.tombstones.test_release import QUIET_MS, ClockedRing
from tests.support.manual_ring import ManualRing
from tests.support.tombstones import collecting_ring, delete, rows


def keys_beside(hand: ManualRing, count: int) -> list[str]:
    """Return other keys of the partition of "k"."""
    return [key for n in range(999) if hand.partition(key := f"k{n}") == hand.partition()][:count]


def roles(hand: ManualRing) -> tuple[str, ...]:
    """Return the replicas of "k", followed by the other nodes."""
    return *hand.owners(), *sorted(set(hand.names) - set(hand.owners()))


def test_full_disks_store_no_small_value_from_a_put_hint_read_or_sync():
    hand = collecting_ring()
    first, _, full, fallback = roles(hand)
    hand.stores[full].disk_full = hand.stores[fallback].disk_full = True
    assert isinstance(hand.put(first, "v"), m.PutOk)
    assert hand.read(full, r=3) == hand.read(first, r=3) == ["v"]
    hand.settle()
    assert (hand.values(full), hand.hints(fallback)) == ([], 0)
    hand.stores[full].disk_full = False
    hand.settle()
    assert hand.values(full) == ["v"]


@pytest.mark.parametrize("nodes", [3, 4])
def test_small_expired_values_are_purged_while_full_disks_refuse_the_hints_of_lasting_ones(nodes):
    hand = ClockedRing(nodes)
    first, _, away, *_ = roles(hand)
    for key in keys_beside(hand, 5):
        hand.put(first, key.ljust(50), key, put_id=key, ttl_ms=700)
    hand.stop(away)
    hand.put(first, "lasting")
    for store in hand.stores.values():
        store.disk_full = True
    hand.start(away)
    hand.run(10 * QUIET_MS)
    assert [rows(hand)[name] for name in hand.owners()] == [1, 1, 0]
    assert sum(map(hand.hints, hand.names)) == 1

    hand.stores[away].disk_full = False
    hand.run(QUIET_MS)
    assert (hand.values(away), sum(map(hand.hints, hand.names))) == (["lasting"], 0)


def ring_with_a_deleted_value_in_a_refused_hint() -> tuple[ManualRing, str]:
    """The fallback node has hints for "k", which was deleted since, and for a lasting key."""
    hand = collecting_ring()
    first, _, full, fallback = roles(hand)
    (lasting,) = keys_beside(hand, 1)
    hand.stores[full].disk_full = True
    hand.lose = lambda src, dst, message: (
        src == fallback and isinstance(message, m.Replicate) and message.key == hand.full()
    )
    hand.put(first, "deleted")
    hand.put(first, "lasting", lasting)
    delete(hand)
    assert hand.hints(fallback) == 2
    return hand, fallback


def test_tombstone_is_kept_while_its_own_key_has_a_hint():
    hand, fallback = ring_with_a_deleted_value_in_a_refused_hint()
    hand.run(10 * QUIET_MS)
    assert any(isinstance(x, m.Bury) and dst == fallback for _, dst, x in hand.sent)
    assert all(hand.row(name) for name in hand.owners())
    hand.settle(10 * QUIET_MS)
    assert not any(hand.row(name) for name in hand.owners())
    assert hand.hints(fallback) == 1


def test_tombstone_is_kept_if_its_hint_was_delivered_only_after_the_sweeps():
    """A duplicate of that delivery may still be in flight."""
    hand, fallback = ring_with_a_deleted_value_in_a_refused_hint()
    hand.hold = lambda src, dst, message: dst == fallback and isinstance(message, m.Bury)
    while not hand.held:
        hand.run(5)
    hand.heal()
    while hand.hints(fallback) > 1:
        hand.run(5)
    hand.release()
    hand.run(20)
    assert all(hand.row(name) for name in hand.owners())


def test_refused_hints_block_their_partition_while_a_member_runs_an_older_release():
    hand, fallback = ring_with_a_deleted_value_in_a_refused_hint()
    releases = hand.nodes[fallback].gossip.releases
    releases.level = lambda name: PURGE_BESIDE_HINTS - 1
    hand.settle(10 * QUIET_MS)
    assert all(hand.row(name) for name in hand.owners())


# --- no space at all ------------------------------------------------------------------------------


def test_node_without_space_serves_reads_without_writing_and_resumes_by_itself():
    hand = ClockedRing(3)
    first, second, _ = hand.owners()
    expiring, deleted = keys_beside(hand, 2)
    hand.put(first, "lasting")
    hand.put(first, "expiring", expiring, ttl_ms=100)
    hand.put(first, "deleted", deleted)
    hand.run(QUIET_MS)
    store = hand.stores[first]
    store.disk_exhausted, stored_rows = True, store.snapshot()[OBJECTS]
    assert hand.delete(first, "refused", key=deleted).code == m.DISK_FULL
    delete(hand, deleted, via=second)
    while hand.nodes[first].trust.has_new_data:  # it records that once, in the cluster state
        hand.run(100)
    before = store.snapshot()
    hand.run(10 * QUIET_MS)
    assert (hand.read(first), hand.read(first, deleted)) == (["lasting"], [])
    assert (store.snapshot(), before[OBJECTS]) == (before, stored_rows)
    assert hand.nodes[first].next_due_ms() > hand.now

    store.disk_exhausted = False
    hand.run(10 * QUIET_MS)
    assert set(rows(hand).values()) == {1}


def test_node_without_space_neither_votes_nor_responds_to_sweeps():
    hand = collecting_ring()
    first, paused, _ = hand.owners()
    hand.put(first, "v")
    delete(hand)
    hand.stores[paused].disk_exhausted = True
    prepare = m.Promise(1, 0, 1 << 17, *hand.nodes[first].table.ownerships[0].epoch)
    hand.flying.append((first, paused, prepare))
    hand.run(10 * QUIET_MS)
    promises = m.Promised, m.Swept
    assert not [x for src, _, x in hand.sent if src == paused and isinstance(x, promises)]

    hand.stores[paused].disk_exhausted = False
    hand.flying.append((first, paused, prepare))
    hand.run(QUIET_MS)
    assert {type(x) for src, _, x in hand.sent if src == paused} >= {*promises}


def ring_with_outdated_rows_on_a_paused_node() -> ManualRing:
    """The last replica of "k" runs on a backup from before that key was deleted and purged."""
    hand = collecting_ring()
    first, _, restored = hand.owners()
    hand.put(first, "deleted")
    store, backup = hand.stores[restored], hand.stores[restored].snapshot()
    delete(hand)
    hand.run(10 * QUIET_MS)
    assert not any(rows(hand).values())
    hand.kill(restored)
    store.restore(backup)
    store.disk_exhausted = True
    hand.start(restored)
    hand.run(3 * QUIET_MS)
    return hand


def test_outdated_rows_are_not_served_while_there_is_no_space_to_quarantine_them():
    hand = ring_with_outdated_rows_on_a_paused_node()
    first, second, restored = hand.owners()
    store = hand.stores[restored]
    assert hand.get(restored, r=1).code == m.NOT_READY
    hand.get(second, r=3, ms=QUIET_MS)
    assert hand.read(first, ms=QUIET_MS) == hand.read(second, ms=QUIET_MS) == []
    assert not list(store.scan(ASIDE))

    store.disk_exhausted = False
    hand.run(3 * QUIET_MS)
    assert [len(list(store.scan(space))) for space in (OBJECTS, ASIDE)] == [0, 1]
    assert hand.read(restored) == []


def test_outdated_rows_are_not_served_in_the_step_that_finds_space_again():
    hand = ring_with_outdated_rows_on_a_paused_node()
    restored = hand.owners()[-1]
    hand.stores[restored].disk_exhausted = False
    assert hand.read(restored, r=1, ms=QUIET_MS) == []
