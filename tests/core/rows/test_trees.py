"""Merkle trees: independent of update order, saved at shutdown and rebuilt after a crash."""

from __future__ import annotations

import random
import sys
from array import array
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster import ring
from dynamo.core.node import Node
from dynamo.core.rows import tree_rebuild
from dynamo.core.rows.trees import FANOUT, GROUP_BYTES, MerkleTree, MerkleTrees
from dynamo.core.values.records import encode_record, tree_hash
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import CLUSTER, ManualRing

PARTITIONS = 4
KEYS = [ring.storage_key(ring.full_key(b"b", b"%d" % i), PARTITIONS) for i in range(24)]


def summed(rows: dict[bytes, int]) -> MerkleTrees:
    trees = MerkleTrees()
    for storage_key, checksum in rows.items():
        trees.change(storage_key, checksum, 1)
    return trees


def follow(trees: MerkleTrees, rows: dict[bytes, int], storage_key: bytes, checksum: int) -> None:
    """Write, overwrite or delete (`checksum` 0) a row, in both the store and its tree."""
    old = rows.pop(storage_key, 0)
    if checksum:
        rows[storage_key] = checksum
    if old or checksum:
        trees.change(storage_key, old ^ checksum, bool(checksum) - bool(old))


CHANGES = st.lists(st.tuples(st.sampled_from(KEYS), st.integers(0, 5)), max_size=60)


@pytest.mark.invariant("M1")
@given(CHANGES)
def test_equal_rows_give_equal_trees_regardless_of_history(changes):
    """M1, riak_core#828: an emptied leaf must equal a leaf that was never used."""
    trees, rows = MerkleTrees(), {}
    for storage_key, checksum in changes:
        follow(trees, rows, storage_key, checksum)
    fresh = summed(rows)
    assert trees.pack() == fresh.pack()
    assert trees.roots() == fresh.roots()
    assert trees.rows == len(rows)
    for partition in range(PARTITIONS):
        assert trees.tree(partition).parents() == fresh.tree(partition).parents()
        assert trees.root(partition) == fresh.root(partition)


@given(CHANGES, CHANGES, st.integers(1, 5), st.booleans())
@settings(max_examples=60)
def test_tree_rebuild_tracks_concurrent_row_changes(before, meanwhile, slice_rows, wrong):
    """Changes to rows that the scan has already passed are applied to the new tree."""
    trees, rows = MerkleTrees(), {}
    for storage_key, checksum in before:
        follow(trees, rows, storage_key, checksum)
    for partition in range(PARTITIONS):
        (trees.forget if wrong else trees.start_rebuild)(partition)
    left = iter(meanwhile)
    while trees.rebuilding:
        partition, growth = next(iter(trees.rebuilding.items()))
        low, high = growth.at, ring.partition_range(partition)[1]
        page = sorted(it for it in rows.items() if low <= it[0] < high)[:slice_rows]
        assert trees.known(partition) != wrong
        at = page[-1][0] + b"\0" if len(page) == slice_rows else b""
        assert trees.rebuild_slice(partition, page, at) in ((None,) if wrong or at else (True,))
        for storage_key, checksum in [change for change, _ in zip(left, range(2), strict=False)]:
            follow(trees, rows, storage_key, checksum)
    assert not trees.unknown
    assert trees.pack() == summed(rows).pack()


def test_each_tree_level_is_the_xor_of_the_level_below():
    rng = random.Random(1)
    trees = summed({storage_key: rng.getrandbits(64) for storage_key in KEYS})
    tree = trees.tree(2)
    parents = array("Q", tree.parents())
    total = 0
    for number, parent in enumerate(parents):
        leaves = array("Q", tree.leaves(number))
        assert len(leaves) == FANOUT
        both = 0
        for leaf in leaves:
            both ^= leaf
        assert both == parent
        total ^= parent
    assert total == trees.root(2) != 0


def test_cached_parent_hashes_follow_later_changes():
    rng = random.Random(2)
    rows = {storage_key: rng.getrandbits(64) for storage_key in KEYS}
    asked, fresh = summed(rows), summed(rows)
    asked.tree(2).parents()
    for trees in (asked, fresh):
        for number, storage_key in enumerate(
            [storage_key for storage_key in KEYS if storage_key[:2] == b"\0\2"]
        ):
            trees.change(
                storage_key, rows[storage_key] if number % 2 else 77, -1 if number % 2 else 0
            )
    assert asked.tree(2).parents() == fresh.tree(2).parents()


def test_recount_detects_and_repairs_a_wrong_tree():
    rows = {storage_key: 7 + i for i, storage_key in enumerate(KEYS)}
    trees = summed(rows)
    trees.change(KEYS[0], 1, 0)
    partition = KEYS[0][0] << 8 | KEYS[0][1]
    trees.start_rebuild(partition)
    mine = [
        (storage_key, checksum)
        for storage_key, checksum in rows.items()
        if storage_key[:2] == KEYS[0][:2]
    ]
    assert trees.rebuild_slice(partition, mine, b"") is False
    assert trees.pack() == summed(rows).pack()


def test_tree_takes_at_most_forty_kilobytes():
    tree = MerkleTree()
    for leaf in range(FANOUT * FANOUT):
        tree.change(b"\0\0" + leaf.to_bytes(2, "big"), leaf + 1, 1)
    groups = [group for group in tree.groups if group is not None]
    size = sys.getsizeof(tree) + sys.getsizeof(tree.groups) + sum(map(sys.getsizeof, groups))
    assert len(groups) == FANOUT
    assert size <= 40_000
    sparse = MerkleTree()
    sparse.change(b"\0\0\0\0", 1, 1)
    assert sum(group is not None for group in sparse.groups) == 1, "leaves are allocated on demand"
    assert len(tree.pack()) <= 40_000
    assert len(sparse.pack()) < 2 * GROUP_BYTES


# --- across restarts ------------------------------------------------------------------------------


def filled(rows: int = 300) -> ManualRing:
    manual_ring = ManualRing(nodes=1, partitions=PARTITIONS)
    for i in range(rows):
        manual_ring.put("n1", f"v{i}", key=f"key{i}", ms=1)
    manual_ring.run(10)
    return manual_ring


def packed(node: Node) -> dict[int, bytes]:
    return node.replica.trees.pack()


def again(manual_ring: ManualRing) -> Node:
    """Start a new node on the same store."""
    return Node(
        manual_ring.config,
        manual_ring.members[0],
        manual_ring.members,
        CLUSTER,
        manual_ring.stores["n1"],
        random.Random(9),
        manual_ring.now,
    )


def count_scans(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that records which spaces are scanned from now on."""
    scanned: list[int] = []
    real = MemoryStore.scan

    def scan(self, space, *rest, **more):
        scanned.append(space)
        return real(self, space, *rest, **more)

    monkeypatch.setattr(MemoryStore, "scan", scan)
    return scanned


def test_trees_saved_at_clean_shutdown_are_loaded_only_once(monkeypatch):
    manual_ring = filled()
    before = packed(manual_ring.nodes["n1"])
    manual_ring.nodes["n1"].close()
    scanned = count_scans(monkeypatch)
    second = again(manual_ring)
    assert packed(second) == before
    assert OBJECTS not in scanned
    assert list(manual_ring.stores["n1"].scan(TREES)) == []
    manual_ring.stores["n1"].crash()
    scanned.clear()
    assert packed(again(manual_ring)) == before
    assert OBJECTS in scanned, "the second run crashed without saving its trees"


@pytest.mark.invariant("M2")
def test_tree_saved_by_an_earlier_boot_is_ignored():
    """M2, riak_kv#473: a stale tree would permanently hide later writes."""
    manual_ring = filled(20)
    manual_ring.nodes["n1"].close()
    store = manual_ring.stores["n1"]
    old = list(store.scan(TREES))
    manual_ring.start("n1")
    manual_ring.put("n1", "later", key="key3")
    for name, row in old:
        store.put(TREES, name, row)  # as if the batch that deleted them had been lost
    store.commit()
    store.crash()
    third = again(manual_ring)
    third.check_rows()
    manual_ring.nodes["n1"].components.tree_rebuilder.save()


def test_corrupt_saved_tree_is_ignored():
    manual_ring = filled(20)
    before = packed(manual_ring.nodes["n1"])
    manual_ring.nodes["n1"].close()
    store = manual_ring.stores["n1"]
    name, row = next(iter(store.scan(TREES)))
    store.put(TREES, name, row[:-1] + bytes([row[-1] ^ 1]))
    store.commit()
    assert packed(again(manual_ring)) == before


def test_trees_are_rebuilt_incrementally_while_the_node_serves(monkeypatch):
    """M3: until its tree is rebuilt, a partition is reported as unknown."""
    manual_ring = filled()
    before = packed(manual_ring.nodes["n1"])
    manual_ring.kill("n1")
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 40)
    node = manual_ring.start("n1")
    trees = node.replica.trees
    assert trees.unknown
    assert manual_ring.read("n1", "key7") == ["v7"]
    answer = node.components.inspection.roots()
    assert answer["unknown"] == sorted(trees.unknown)
    assert not set(answer["roots"]) & set(map(str, trees.unknown))
    node.check_rows()
    manual_ring.run(200)
    assert not trees.unknown
    assert packed(node) == before


def test_tree_rebuild_follows_the_repair_rate(monkeypatch):
    """riak_kv#689: tree rebuilds took a third of a ring's capacity and could not be stopped."""
    manual_ring = filled()
    manual_ring.kill("n1")
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 1)
    node = manual_ring.start("n1")
    trees = node.replica.trees

    def grown(ms: int) -> int:
        before = trees.rows
        manual_ring.run(ms)
        return trees.rows - before

    def set_rate(bytes_per_s: int) -> None:
        node.components.changes.handlers["repair"]({"do": "rate", "bytes_per_s": bytes_per_s})

    usual, rate = grown(100), node.components.throttle.rate
    set_rate(rate // 500)
    assert grown(500) <= 1
    set_rate(rate)
    assert usual >= 5
    assert grown(100) >= usual - 1  # without waiting out the long pause


def slice_times(monkeypatch, every_ms: int, sender: str = "client", wait_ms: int = 0) -> list[int]:
    """Return when a rebuild reads rows within 100 ms, beside requests that begin at time 0."""
    manual_ring = ManualRing(nodes=2, n=2, partitions=1)
    for i in range(150):
        manual_ring.put("n1", f"v{i}", key=f"key{i}", ms=1)
    manual_ring.kill("n1")
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 1)
    node, times = manual_ring.start("n1"), []
    manual_ring.run(1)
    for _ in range(100):
        node.components.throttle.record_queue_delay(
            wait_ms if sender == "client" else -1, manual_ring.now
        )
    request = m.Status(1, 1_000, "roots") if sender == "client" else m.Ping(1)
    for elapsed_ms in range(100):
        now_ms, rows = manual_ring.now + 1 + elapsed_ms, node.replica.keys
        inbox = [(b"client" if sender == "client" else sender, request, now_ms - wait_ms)]
        if elapsed_ms % every_ms == 0 or node.next_due_ms() <= now_ms:
            node.step(now_ms, [] if elapsed_ms % every_ms else inbox)
        if node.replica.keys > rows:
            times.append(elapsed_ms)
            assert node.components.tree_rebuilder.next_due_ms() > now_ms, (
                "one slice per millisecond"
            )
    return times


def test_tree_rebuild_uses_the_time_between_requests(monkeypatch):
    """It pauses after each request, because the responses of the other replicas soon follow."""
    assert slice_times(monkeypatch, every_ms=10) == [x for x in range(100) if x % 10 >= 2]


@pytest.mark.parametrize(
    ("load", "pause_ms"),
    [
        ({"every_ms": 1}, tree_rebuild.BUSY_SLICE_MS),
        ({"every_ms": 1, "sender": "n2"}, tree_rebuild.SLICE_MS),
        ({"every_ms": 10, "wait_ms": 20}, tree_rebuild.BUSY_SLICE_MS * tree_rebuild.BACKOFF_MAX),
    ],
    ids=["clients", "peers", "queuing"],
)
def test_tree_rebuild_keeps_a_minimum_pace_under_load(monkeypatch, load, pause_ms):
    times = slice_times(monkeypatch, **load)
    assert {later - earlier for earlier, later in pairwise(times)} == {pause_ms}


def test_tree_rebuild_is_faster_when_other_replicas_are_unsynced_too(monkeypatch):
    """Regression: all replicas were unsynced, and client load throttled their rebuilds."""
    grown = []
    for others_too in (False, True):
        manual_ring = ManualRing(partitions=2)
        for i in range(40):
            manual_ring.put("n1", f"v{i}", key=f"key{i}", ms=4)
        manual_ring.kill("n1")
        monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 1)
        node = manual_ring.start("n1")
        manual_ring.isolate("n1")  # so that it cannot sync
        for partition in range(node.config.partitions):
            node.trust.report_partition(WRITES_MISSED, partition)
            node.components.exchange.on_unsynced(partition)
        if others_too:
            node.components.throttle.set_rate(node.components.throttle.rate // 100)
            node.components.exchange.peer_progress.peers["n2"].unsynced[0] = None
        before = node.replica.trees.rows
        for _ in range(60):
            node.components.throttle.record_queue_delay(0, manual_ring.now)
            manual_ring.run(1)
        grown.append(node.replica.trees.rows - before)
    assert 3 * grown[0] <= grown[1] >= 15


def test_partition_does_not_become_synced_until_its_tree_is_rebuilt(monkeypatch):
    """M3: an incomplete tree proves nothing, either to its own node or to a peer."""
    manual_ring = ManualRing(partitions=1)
    for i in range(30):
        manual_ring.put("n1", f"v{i}", key=f"key{i}", ms=4)
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 1)
    for name in manual_ring.names:
        manual_ring.kill(name)
        manual_ring.start(name)
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 0)
    node = manual_ring.nodes["n1"]
    assert node.replica.trees.unknown
    node.trust.report_partition(WRITES_MISSED, 0)
    node.components.exchange.on_unsynced(0)
    manual_ring.run(3_000)
    assert not node.trust.synced(0)
    monkeypatch.undo()
    manual_ring.run(3_000)
    assert node.trust.synced(0)


def test_response_does_not_sync_a_partition_that_was_not_in_the_request(monkeypatch):
    """M3: the partition's tree is completed while a request without it is in flight."""
    manual_ring = ManualRing(partitions=1)
    manual_ring.put("n1", "here")
    manual_ring.isolate("n1")
    manual_ring.put("n2", "not at n1", key="other", ms=900)
    manual_ring.kill("n1")
    monkeypatch.setattr(tree_rebuild, "SLICE_ROWS", 0)
    node = manual_ring.start("n1")
    node.trust.report_partition(WRITES_MISSED, 0)
    node.components.exchange.on_unsynced(0)
    let = (m.Ping, m.Pong, m.Gossip, m.Buckets, m.Items, m.Roots, m.RootsAre)
    manual_ring.lose = lambda src, dst, message: "n1" in (src, dst) and type(message) not in let
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.RootsAre)
    manual_ring.run(700)
    assert node.replica.trees.unknown
    monkeypatch.undo()
    manual_ring.run(20)
    assert not node.replica.trees.unknown
    manual_ring.release()
    manual_ring.run(2)
    assert not node.trust.synced(0)


def test_record_contributes_its_checksum_to_the_tree():
    record = encode_record(KEYS[0], b"obj")
    assert tree_hash(record) == int.from_bytes(record[:8], "big")
