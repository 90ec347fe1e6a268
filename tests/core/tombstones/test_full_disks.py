"""New values stay out of a disk's reserve, and a node without any space only reads (N3)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, DUE, HINTS, IDS, OBJECTS
from dynamo.core.cluster.releases import PURGE_BESIDE_HINTS
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.clocked import QUIET_MS, ClockedManualRing
from tests.support.rings.manual.old_disks import ring_with_outdated_rows_on_a_paused_node
from tests.support.rings.manual.ring_changes import commit, stage
from tests.support.rings.manual.tombstones import collecting_ring, delete, rows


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


def test_a_put_that_has_waited_for_a_lookup_does_not_use_the_reserve():
    hand = collecting_ring()
    first = hand.owners()[0]

    def fill_the_disk(src, dst, message):
        hand.stores[first].disk_full |= src == first and getattr(message, "key", b"") == hand.full()

    hand.lose = fill_the_disk
    reply = hand.put(first, "v", attempt=1)
    assert hand.stores[first].disk_full
    assert (type(reply), hand.values(first)) == (m.Failed, [])
    assert (reply.code, reply.maybe_applied) == (m.DISK_FULL, False)


@pytest.mark.parametrize("nodes", [3, 4])
def test_small_expired_values_are_purged_while_full_disks_refuse_the_hints_of_lasting_ones(nodes):
    hand = ClockedManualRing(nodes)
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
    releases = hand.nodes[fallback].components.gossip.releases
    releases.level = lambda name: PURGE_BESIDE_HINTS - 1
    hand.settle(10 * QUIET_MS)
    assert all(hand.row(name) for name in hand.owners())


# --- the last part of the reserve -----------------------------------------------------------------


def test_deletes_stop_before_they_pause_a_node_and_are_purged_when_a_member_returns():
    hand = ClockedManualRing(3)
    first, second, away = hand.owners()
    keys = keys_beside(hand, 12)
    for key in keys:
        hand.put(first, key, key)
    hand.stop(away)

    def run(ms: int) -> None:
        """Each entry of the expiry index and each hint takes a tenth of the reserve."""
        for _ in range(ms // 20):
            for store in hand.stores.values():
                used = sum(len(list(store.scan(space))) for space in (DUE, HINTS))
                store.disk_full, store.reserve_share = True, 1 - used / 10
                store.disk_exhausted = store.reserve_share < 1 / 8
            hand.run(20)

    def try_delete(key: str) -> bool:
        run(100)
        options = {"key": key, "mode": m.CAUSAL, "context": hand.context(first, key)}
        return isinstance(hand.delete(first, f"end {hand.now}", ms=100, **options), m.PutOk)

    remaining = [key for key in keys if not try_delete(key)]
    assert 0 < len(remaining) < len(keys)
    assert not any(hand.nodes[name].turn.is_paused for name in (first, second))
    hand.start(away)
    run(8 * QUIET_MS)
    assert set(rows(hand).values()) == {len(remaining)}
    assert try_delete(remaining[0])


@pytest.mark.parametrize(
    ("share", "is_member_down", "size", "is_stored"),
    [
        (0.6, True, 1, True),
        (0.4, True, 1, False),
        (0.4, False, 1, True),
        (0.2, False, 1, False),
        (0.2, True, 2_000, True),
    ],
)
def test_low_reserve_takes_a_tombstone_only_if_it_frees_space_or_can_be_purged(
    share, is_member_down, size, is_stored
):
    hand = ClockedManualRing(4)
    first, _, full, other = roles(hand)
    hand.put(first, "v" * size, put_id="value")
    if is_member_down:
        hand.stop(other)
    hand.stores[full].disk_full, hand.stores[full].reserve_share = True, share
    before = hand.row(full)
    delete(hand)
    assert (hand.row(full) != before) == is_stored
    reply = hand.delete(full, "another", key=keys_beside(hand, 1)[0])
    assert isinstance(reply, m.PutOk) == (is_stored and size == 1)


def test_refused_tombstone_blocks_the_purge_of_its_own_key_only():
    hand = ClockedManualRing(3)
    first, _, full = hand.owners()
    (large,) = keys_beside(hand, 1)
    hand.put(first, "small")
    hand.put(first, "v" * 2_000, large, put_id="large")
    hand.stores[full].disk_full, hand.stores[full].reserve_share = True, 0.2
    delete(hand)
    delete(hand, large)
    hand.run(8 * QUIET_MS)
    assert (set(rows(hand).values()), hand.values(full)) == ({1}, ["small"])
    hand.stores[full].reserve_share = 0.3
    hand.run(8 * QUIET_MS)
    assert set(rows(hand).values()) == {0}


# --- transfers that a purge waits for -------------------------------------------------------------


@pytest.mark.parametrize(
    ("ttl_ms", "share", "values"), [(700, 1, ["lasting"]), (700, 0.5, []), (0, 1, [])]
)
def test_unsynced_replica_uses_half_of_its_reserve_only_if_a_purge_waits(ttl_ms, share, values):
    hand = ClockedManualRing(3)
    first, _, away = hand.owners()
    hand.put(first, "other", keys_beside(hand, 1)[0], ttl_ms=ttl_ms)
    hand.stop(away)
    hand.put(first, "lasting")
    store = hand.stores[away]
    store.disk_full, store.reserve_share, store.unclean = True, share, True
    hand.start(away)
    hand.run(8 * QUIET_MS)
    assert (hand.values(away), rows(hand)[first]) == (values, 1 if values else 2)


def test_partition_with_expired_values_moves_to_a_full_disk_and_is_purged():
    hand = ClockedManualRing(4)
    first, _, leaving, gaining = roles(hand)
    hand.put(first, "lasting")
    hand.stores[gaining].disk_full = True
    stage(hand, first, "leave", leaving)
    commit(hand, first)
    while not hand.nodes[first].table.ownerships[hand.partition()].next:
        hand.run(100)
    hand.run(QUIET_MS)
    assert hand.values(gaining) == []

    hand.put(first, "expiring", keys_beside(hand, 1)[0], ttl_ms=100)
    for store in hand.stores.values():
        store.disk_full = True
    hand.run(15 * QUIET_MS)
    assert (hand.values(gaining), rows(hand)[first]) == (["lasting"], 1)


def test_row_of_a_former_replica_is_handed_over_to_full_disks_so_that_they_can_purge():
    hand = ClockedManualRing(4)
    first, *_, former = roles(hand)
    hand.put(first, "left behind")
    row = hand.nodes[first].replica.obj(hand.storage_key())
    hand.put(first, "expiring", keys_beside(hand, 1)[0], ttl_ms=100)
    hand.nodes[former].replica.merge(hand.partition(), hand.storage_key(), row)
    hand.stores[former].commit()
    for name in hand.owners():
        hand.forget_row(name)
        hand.stores[name].disk_full = True
    hand.kill(former)
    hand.start(former)
    hand.run(15 * QUIET_MS)
    assert (hand.values(first), rows(hand)[first], rows(hand)[former]) == (["left behind"], 1, 0)


# --- no space at all ------------------------------------------------------------------------------


def test_node_without_space_serves_reads_without_writing_and_resumes_by_itself():
    hand = ClockedManualRing(3)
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


def restart_unclean_without_space(hand: ManualRing, *names: str) -> None:
    for name in names:
        hand.kill(name)
        hand.stores[name].disk_exhausted = hand.stores[name].unclean = True
        hand.start(name)
    hand.run(3_000)


@pytest.mark.parametrize("nodes", [1, 3])
def test_equal_replicas_serve_reads_after_an_unclean_restart_without_space(nodes):
    hand = collecting_ring(nodes)
    hand.put("n1", "v")
    restart_unclean_without_space(hand, *hand.names)
    assert all(node.ready for node in hand.nodes.values())
    assert hand.read("n1") == ["v"]


@pytest.mark.parametrize("space", [OBJECTS, IDS])
def test_replica_without_space_stays_unsynced_while_it_lacks_a_row_or_put_id(space):
    hand = ManualRing(3)
    first, _, paused = hand.owners()
    hand.put(first, "old")
    hand.put(first, "new", mode=m.CAUSAL, context=hand.context(first))
    store = hand.stores[paused]
    store.delete_range(space, b"", None)
    store.commit()
    restart_unclean_without_space(hand, paused)
    assert not hand.nodes[paused].trust.synced(hand.partition())
    assert not list(store.scan(space))
    assert hand.nodes[paused].next_due_ms() > hand.now

    store.disk_exhausted = False
    hand.run(1_500)
    assert hand.nodes[paused].ready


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
