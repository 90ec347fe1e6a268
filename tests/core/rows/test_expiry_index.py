"""The expiry index: work follows the rows that are due, and a wrong index only delays it (Y7)."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import DUE, EXPIRY, META, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.turn import NEVER_MS
from dynamo.core.rows import expiry_index
from dynamo.core.rows.expiry_rebuild import SLICE_ROWS
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record
from tests.support.rings.manual.tombstones import collecting_ring, delete, rows

QUIET_MS = 310
HOUR_MS = 3_600_000


def obj(manual_ring, name: str, ttl_ms: int) -> bytes:
    wall_ms = manual_ring.epoch_ms + manual_ring.now
    value = (name.encode().ljust(16), 0, wall_ms, ttl_ms and wall_ms + ttl_ms, b"v")
    return dvv.encode([(b"A" * dvv.ACTOR_BYTES, 1, [value])])


def fill(manual_ring, prefix: str, count: int, ttl_ms: int) -> None:
    """Write rows directly to all nodes."""
    for name, node in manual_ring.nodes.items():
        for n in range(count):
            key = manual_ring.storage_key(f"{prefix}{n}")
            node.replica.merge(
                partition_of_storage_key(key), key, obj(manual_ring, f"{prefix}{n}", ttl_ms)
            )
        manual_ring.stores[name].commit()


def count_reads(store, monkeypatch) -> Counter[int]:
    """Count the rows that are read from each space."""
    reads: Counter[int] = Counter()
    get, scan = store.get, store.scan

    def counted_get(space, key):
        reads[space] += 1
        return get(space, key)

    def counted_scan(space, *args):
        for row in scan(space, *args):
            reads[space] += 1
            yield row

    monkeypatch.setattr(store, "get", counted_get)
    monkeypatch.setattr(store, "scan", counted_scan)
    return reads


def test_a_purge_reads_only_the_rows_that_are_due(monkeypatch):
    manual_ring = collecting_ring(1, partitions=1)
    fill(manual_ring, "session", 2_000, HOUR_MS)
    manual_ring.run(50)
    reads = count_reads(manual_ring.stores["n1"], monkeypatch)
    fill(manual_ring, "page", 5, 10)
    manual_ring.run(6 * QUIET_MS)
    assert manual_ring.nodes["n1"].replica.keys == 2_000
    assert reads[OBJECTS] + reads[DUE] < 100


@pytest.mark.parametrize("is_clean", [True, False])
def test_startup_does_not_read_the_index(is_clean, monkeypatch):
    manual_ring = collecting_ring(1)
    fill(manual_ring, "session", 2_000, HOUR_MS)
    if is_clean:
        manual_ring.nodes["n1"].close()
    manual_ring.kill("n1")
    manual_ring.stores["n1"].fresh = manual_ring.stores["n1"].unclean = False
    reads = count_reads(manual_ring.stores["n1"], monkeypatch)
    node = manual_ring.start("n1")
    manual_ring.run(QUIET_MS)
    assert not node.replica.expiry_index.incomplete
    assert reads[DUE] < 50


def test_the_count_of_dead_rows_survives_a_restart():
    manual_ring = collecting_ring(2, n=2, w=1, r=1)
    fill(manual_ring, "session", 50, HOUR_MS)
    fill(manual_ring, "page", 30, 10)
    manual_ring.isolate("n2")
    manual_ring.run(20)
    manual_ring.kill("n1")
    manual_ring.start("n1")
    manual_ring.run(4_000)
    assert (
        sum(node.components.tombstone_gc.view()["keys"] for node in manual_ring.nodes.values())
        == 30
    )


def run_older_release(manual_ring, name: str) -> None:
    """Change a stopped node's store as 0.6.0 would: without the index, and in a boot of its own."""
    store = manual_ring.stores[name]
    store.put(META, b"boot", (int.from_bytes(store.get(META, b"boot")) + 1).to_bytes(8))
    store.put(META, b"fading", b"")
    for n in range(3 * SLICE_ROWS):
        key = manual_ring.storage_key(f"old{n}")
        store.put(OBJECTS, key, encode_record(key, obj(manual_ring, f"old{n}", 10)))
        store.put(EXPIRY, key, bytes(32))
    key = manual_ring.storage_key("page0")
    store.put(OBJECTS, key, encode_record(key, obj(manual_ring, "permanent", 0)))
    store.commit()


def test_rows_that_an_older_release_wrote_are_indexed_in_the_background():
    manual_ring = collecting_ring(1)
    fill(manual_ring, "page", 2, 10)
    manual_ring.kill("n1")
    run_older_release(manual_ring, "n1")
    store = manual_ring.stores["n1"]
    manual_ring.start("n1")
    manual_ring.run(3)
    assert store.get(META, b"fading") is None
    manual_ring.kill("n1")
    node = manual_ring.start("n1")
    assert node.components.tombstone_gc.view()["unindexed"], "an interrupted build continues"
    manual_ring.run(8 * QUIET_MS)
    assert (rows(manual_ring), manual_ring.read("n1", "page0")) == ({"n1": 1}, ["v"])
    assert not node.components.tombstone_gc.view()["unindexed"]
    assert [*store.scan(EXPIRY), *store.scan(DUE)] == []


@pytest.mark.invariant("Y7")
def test_the_scrub_corrects_an_index_that_is_wrong():
    manual_ring = collecting_ring(3)
    for key in ("live", "deleted"):
        manual_ring.put("n1", key, key=key)
    delete(manual_ring, "deleted")
    for name, node in manual_ring.nodes.items():
        manual_ring.stores[name].delete_range(DUE, b"", None)
        expired = dvv.decode(obj(manual_ring, "stale", 1))
        node.replica.expiry_index.update(manual_ring.storage_key("live"), [], expired, (), 0)
    manual_ring.run(8 * QUIET_MS)
    assert set(rows(manual_ring).values()) == {2}
    for node in manual_ring.nodes.values():
        node.components.scrub.read_all()
    manual_ring.run(8 * QUIET_MS)
    assert (set(rows(manual_ring).values()), manual_ring.read("n1", "live")) == ({1}, ["live"])
    for name, node in manual_ring.nodes.items():
        assert node.stats["expiry_entries_corrected"]
        assert list(manual_ring.stores[name].scan(DUE)) == []


def finish_scrub(manual_ring) -> None:
    """Run until the current pass of n1, and the checks that follow it, have ended."""
    node = manual_ring.nodes["n1"]
    passes, index = node.stats["scrubs"], node.replica.expiry_index
    for _ in range(5_000):
        manual_ring.run(1)
        is_checking = index.rows_to_check or index.entries_to_check
        is_rebuilding = node.components.tree_rebuilder.next_due_ms() < NEVER_MS
        if node.stats["scrubs"] > passes and not is_checking and not is_rebuilding:
            return
    raise AssertionError("the scrub has not ended")


def begin_scrub(rows: int = 500, partitions: int = 1):
    """Return a node with expiring rows that is about to read the first slice of a pass."""
    manual_ring = collecting_ring(1, partitions=partitions)
    manual_ring.nodes["n1"].components.scrub.read_all()
    fill(manual_ring, "session", rows, HOUR_MS)
    manual_ring.nodes["n1"].components.scrub.hurry()
    return manual_ring


def read_one_slice(manual_ring) -> list[bytes]:
    """Return the storage keys, of which the scrub has then read the first but not the last."""
    while not manual_ring.nodes["n1"].components.scrub.rows:
        manual_ring.run(1)
    return [storage_key for storage_key, _ in manual_ring.stores["n1"].scan(OBJECTS)]


@pytest.mark.parametrize(("verified_max", "read_again"), [(500, 0), (200, 300)])
def test_a_scrub_reads_each_row_once_if_its_entry_fits_in_memory(
    verified_max, read_again, monkeypatch
):
    monkeypatch.setattr(expiry_index, "VERIFIED_MAX", verified_max)
    manual_ring = begin_scrub()
    reads = count_reads(manual_ring.stores["n1"], monkeypatch)
    for passes in (1, 2):
        finish_scrub(manual_ring)
        assert reads[OBJECTS] == passes * (500 + read_again)
        manual_ring.nodes["n1"].components.scrub.hurry()


def test_one_read_of_each_row_corrects_the_trees_and_the_index(monkeypatch):
    manual_ring = begin_scrub(partitions=4)
    node, store = manual_ring.nodes["n1"], manual_ring.stores["n1"]
    entries = [key for key, _ in store.scan(DUE)]
    store.delete(DUE, entries[0])
    later = dvv.decode(obj(manual_ring, "stale", 2 * HOUR_MS))
    for key in ("session1", "absent"):
        node.replica.expiry_index.update(manual_ring.storage_key(key), [], later, (), 0)
    for partition in range(4):
        node.replica.trees.change(bytes([0, partition, 0, 0]), 1, 0)
    reads = count_reads(store, monkeypatch)
    finish_scrub(manual_ring)
    assert reads[OBJECTS] == 500 + 2, "and the rows of the stale entries"
    assert (node.stats["trees_wrong"], node.stats["expiry_entries_corrected"]) == (4, 3)
    assert [key for key, _ in store.scan(DUE)] == entries
    node.check_rows()


def test_writes_on_both_sides_of_the_scrub_need_no_correction():
    manual_ring = begin_scrub()
    node, storage_keys = manual_ring.nodes["n1"], read_one_slice(manual_ring)
    for storage_key in (storage_keys[0], storage_keys[-1]):
        node.replica.purge(storage_key, node.replica.record(storage_key))
    for number in range(20):
        manual_ring.put(
            "n1", f"v{number}", key=f"session{number}", ttl_ms=number % 2 * HOUR_MS, ms=1
        )
        manual_ring.put("n1", f"w{number}", key=f"new{number}", ttl_ms=HOUR_MS, ms=1)
    assert node.components.scrub.hurried
    finish_scrub(manual_ring)
    assert (node.stats["trees_wrong"], node.stats["expiry_entries_corrected"]) == (0, 0)
    node.check_rows()
    node.replica.expiry_index.check()


@pytest.mark.parametrize("damage", ["corrupt", "vanished"])
def test_the_entry_of_a_row_that_is_lost_behind_the_scrub_is_removed(damage):
    manual_ring = begin_scrub()
    node, store, first = (
        manual_ring.nodes["n1"],
        manual_ring.stores["n1"],
        read_one_slice(manual_ring)[0],
    )
    if damage == "corrupt":
        store.put(OBJECTS, first, b"corrupt record")
        node.replica.record(first)
        node.components.scrub.paused = True
    else:
        store.delete(OBJECTS, first)
        node.components.scrub.read_all()
    manual_ring.run(50)
    assert len(list(store.scan(DUE))) == 499


def test_a_tree_is_verified_after_a_restart_within_its_partition():
    manual_ring = begin_scrub()
    read_one_slice(manual_ring)
    manual_ring.nodes["n1"].components.scrub._save_position()  # as an embedded node does
    manual_ring.nodes["n1"].replica.trees.change(bytes(4), 1, 0)
    manual_ring.nodes["n1"].close()
    manual_ring.kill("n1")
    manual_ring.stores["n1"].fresh = manual_ring.stores["n1"].unclean = False
    node = manual_ring.start("n1")
    node.components.scrub.hurry()
    while not node.stats["scrubs"]:
        manual_ring.run(1)
    node.components.scrub.paused = True
    manual_ring.run(50)
    assert (node.stats["trees_wrong"], node.replica.keys) == (1, 500)
    node.check_rows()


@pytest.mark.parametrize("seed", range(5))
def test_the_index_matches_the_rows_after_any_writes(seed):
    rng, manual_ring = random.Random(seed), collecting_ring(3, partitions=2, exchange_rows=3)
    for step in range(150):
        via, key = rng.choice(manual_ring.names), f"k{rng.randrange(12)}"
        options = {"key": key, "mode": rng.choice([m.AUTO, m.AUTO, m.BLIND])}
        if rng.random() < 0.05:
            manual_ring.kill(via)
            manual_ring.start(via)
        elif rng.random() < 0.3:
            manual_ring.delete(via, f"d{step}", **options)
        else:
            manual_ring.put(
                via, f"v{step}", ttl_ms=rng.choice([0, 5, 100, 900, (1 << 62) - 1]), **options
            )
        for node in manual_ring.nodes.values():
            node.replica.expiry_index.check()


def test_pages_of_many_partitions_are_in_flight_at_once():
    manual_ring = collecting_ring(3, partitions=64)
    fill(manual_ring, "page", 300, 10)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Buried)
    while not manual_ring.held:
        manual_ring.run(1)
    manual_ring.run(30)
    assert len({message.req for _, _, message in manual_ring.held}) > 32
    manual_ring.settle(6 * QUIET_MS)
    assert not any(rows(manual_ring).values())


def test_the_purge_keeps_up_with_steps_that_store_more_than_a_page():
    manual_ring = collecting_ring(1, partitions=1, exchange_rows=2)
    backlog = []
    for step in range(8 * QUIET_MS):
        fill(manual_ring, f"{step}-", 3, 1)
        manual_ring.run(1)
        backlog.append(manual_ring.nodes["n1"].replica.keys)
    assert max(backlog) < 3 * 4 * QUIET_MS
