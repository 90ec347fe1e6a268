"""Bucket summaries: a scan reads only its own bucket, and trusts only a complete summary."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from dynamo.core.admin.usage import Usage
from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.core.base.storage_keys import leaf_of
from dynamo.core.cluster import ring
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.rows import bucket_summary, tree_rebuild
from dynamo.core.rows.bucket_summary import BucketSummary, bucket_of
from dynamo.core.rows.tree_rebuild import BOOT_KEY, CONFLICTS_PREFIX
from dynamo.core.values import dvv
from dynamo.core.values.records import HintRow, encode_record, tree_hash
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

SMALL = ring.full_key(b"small", b"")


def plain(bucket: bytes, count: int) -> list[bytes]:
    return [ring.full_key(bucket, b"k%d" % number) for number in range(count)]


def grouped(bucket: bytes, group: bytes, count: int) -> list[bytes]:
    return [groups.prefix(bucket, group) + sort_keys.encode(number) for number in range(count)]


def in_order(keys: Iterable[bytes]) -> list[bytes]:
    return sorted(ring.storage_key(full, 1) for full in keys)


def summary_of(storage_keys: Iterable[bytes]) -> BucketSummary:
    summary = BucketSummary()
    for storage_key in storage_keys:
        summary.add(bucket_of(storage_key), leaf_of(storage_key))
    return summary


def leaves(summary: BucketSummary, match: bytes) -> set[bytes]:
    return {low[:4] for low, _ in summary.ranges(match, b"\0\0")}


# --- the summary ----------------------------------------------------------------------------------


@pytest.mark.parametrize("peak", [50, 3_000], ids=["entries", "table"])
def test_summary_names_only_the_leaves_that_still_have_rows(peak):
    rows = in_order(plain(b"small", peak))
    random.Random(1).shuffle(rows)
    summary = summary_of([*rows, *in_order(plain(b"other", 500))])
    for storage_key in rows[10:]:
        summary.remove(storage_key)
    for each in (summary, BucketSummary.unpack(summary.pack())):
        assert (each.rows(SMALL), each.total_rows) == (10, 510)
        assert leaves(each, SMALL) == {storage_key[:4] for storage_key in rows[:10]}


def test_leaf_of_a_large_group_is_named_until_its_last_row_is_removed():
    rows = in_order(grouped(b"small", b"g", 2_000))
    summary = summary_of(rows)
    for storage_key in rows[1:]:
        summary.remove(storage_key)
    assert leaves(summary, SMALL) == {rows[0][:4]}
    summary.remove(rows[0])
    assert leaves(summary, SMALL) == set()


def test_many_buckets_survive_saving_and_removal():
    rows = in_order(key for number in range(300) for key in plain(b"%d" % number, 5))
    summary = BucketSummary.unpack(summary_of(rows).pack())
    for storage_key in rows[::2]:
        summary.remove(storage_key)
    remaining = summary_of(rows[1::2])
    assert summary.covers(remaining)
    assert remaining.covers(summary)


def test_large_bucket_takes_a_byte_per_leaf():
    assert len(summary_of(in_order(plain(b"large", 10_000))).pack()) < 4_200


def test_summary_above_the_memory_limit_is_abandoned(monkeypatch):
    monkeypatch.setattr(bucket_summary, "BYTES_MAX", 1_000)
    monkeypatch.setattr(bucket_summary, "COMPACT_EVERY", 2)
    rows = in_order(ring.full_key(b"%d" % number, b"k") for number in range(500))
    summary = summary_of(rows)
    summary.remove(rows[0])
    assert summary.rows(SMALL) is None
    assert len(summary.pack()) < 20
    assert summary.covers(summary_of(rows[1:]))


def test_summary_that_lacks_a_removed_row_is_not_used():
    summary = BucketSummary()
    summary.remove(*in_order(plain(b"small", 1)))
    assert summary.rows(SMALL) is None
    assert not summary.covers(BucketSummary())


@pytest.mark.parametrize("match", [b"", b"\0", b"\x05sma", b"\0\x05sma", b"\0\0a"])
def test_match_without_a_whole_bucket_name_has_no_summary(match):
    assert summary_of(in_order(plain(b"small", 5))).rows(match) is None


# --- scans ----------------------------------------------------------------------------------------


class OneNode:
    """A node whose rows are written directly, and whose reads are counted."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, partitions: int = 1) -> None:
        self.manual_ring = ManualRing(nodes=1, partitions=partitions)
        self.node, self.store = self.manual_ring.nodes["n1"], self.manual_ring.stores["n1"]
        self.node.components.scrub.paused = True
        self.rows_read = self.bytes_read = 0
        real = MemoryStore.scan

        def scan(store, space, *bounds, **named):
            for row in real(store, space, *bounds, **named):
                if space != TREES:
                    self.rows_read += 1
                    self.bytes_read += len(row[1])
                yield row

        monkeypatch.setattr(MemoryStore, "scan", scan)

    def write(self, keys: list[bytes], value_bytes: int = 4) -> None:
        obj = dvv.encode([(b"a" * 12, 1, [(bytes(16), 0, 1, 0, b"v" * value_bytes)])])
        for full in keys:
            storage_key = ring.storage_key(full, self.manual_ring.config.partitions)
            record = encode_record(storage_key, obj)
            self.store.put(OBJECTS, storage_key, record)
            self.node.replica.trees.change(storage_key, tree_hash(record), 1)
        self.store.commit()

    def start(self) -> None:
        self.rows_read = self.bytes_read = 0
        self.node = self.manual_ring.start("n1")
        self.node.components.scrub.paused = True

    def scan(self, match: bytes, limit: int = 256) -> list[bytes]:
        manual_ring, keys = self.manual_ring, []
        self.rows_read = self.bytes_read = 0
        for partition in range(manual_ring.config.partitions):
            page = None
            while page is None or page.upto:
                assert manual_ring._req < 1_000, "the cursor must pass a whole range with each page"
                manual_ring._req += 1
                start = page.upto if page else b""
                request = m.Scan(
                    manual_ring._req, 1_000, partition, 1, 0, match, start, limit, groups=1
                )
                page = manual_ring._ask("n1", request, 1)
                assert not page.upto or page.upto > start
                keys += page.keys
        return sorted(keys)


@pytest.fixture
def one(monkeypatch) -> OneNode:
    """A node with a bucket of 20 keys beside 2,000 others."""
    one = OneNode(monkeypatch)
    one.write(plain(b"small", 20) + plain(b"other", 2_000))
    return one


@pytest.mark.parametrize("limit", [1, 3, 256])
@pytest.mark.parametrize("prefix", [b"", b"k1", b"k19", b"\xff"])
def test_scan_reads_only_its_bucket_with_its_groups(one, prefix, limit):
    more = grouped(b"small", b"k1", 5) + grouped(b"small", b"x", 5) + [SMALL + b"\xff\xff"]
    one.write(more + grouped(b"other", b"k1", 50))
    expected = [key for key in plain(b"small", 20) + more if groups.matches(key, SMALL + prefix)]
    assert one.scan(SMALL + prefix, limit) == sorted(expected)
    assert one.rows_read <= 31


def test_scan_beside_many_buckets_reads_only_its_own(one):
    one.write([ring.full_key(b"b%d" % number, b"k") for number in range(2_000)])
    assert len(one.scan(SMALL)) == one.rows_read == 20


def test_bucket_with_most_rows_does_not_read_the_large_values_of_the_rest(monkeypatch):
    one = OneNode(monkeypatch, partitions=8)
    one.write(plain(b"small", 200))
    one.write(plain(b"other", 100), value_bytes=200_000)
    assert one.scan(SMALL) == sorted(plain(b"small", 200))
    assert one.bytes_read < 3 << 20


def test_bucket_with_most_rows_is_read_without_a_seek_per_row(one, monkeypatch):
    monkeypatch.delattr(BucketSummary, "ranges")
    assert len(one.scan(ring.full_key(b"other", b""))) == 2_000


def test_top_keys_of_a_bucket_reads_only_that_bucket(one):
    node, one.rows_read = one.node, 0
    usage = Usage(
        node.cluster, one.store, node.replica, node.components.visibility, node.read_ahead
    )
    page = usage.top(f"{SMALL.hex()} 0000")
    assert len(page["keys"]) == one.rows_read == 20
    assert page["cursors"] == {"0": ""}


def test_bucket_checksum_reads_only_that_bucket(one):
    one.rows_read = 0
    checksums = one.node.components.inspection._bucket(SMALL.hex(), "0")
    assert one.rows_read == 20
    one.node.replica.trees.tree(0).buckets = None
    assert one.node.components.inspection._bucket(SMALL.hex(), "0") == checksums != {}


@pytest.mark.parametrize("limit", [1, 256])
def test_scan_reads_only_the_hints_of_its_bucket(one, monkeypatch, limit):
    obj = dvv.encode([(b"a" * 12, 1, [(bytes(16), 0, 1, 0, b"v")])])
    hinted = [SMALL + b"hinted%d" % number for number in range(5)]
    for storage_key in in_order(hinted + plain(b"other", 500)):
        one.node.hints.write(storage_key, HintRow(["n2"], 0, obj))
    monkeypatch.setattr(HintDelivery, "run", lambda *_: None)
    assert one.scan(SMALL, limit) == sorted(plain(b"small", 20) + hinted)
    assert one.rows_read <= 35
    one.node.hints.check()


# --- restarts -------------------------------------------------------------------------------------


def test_summary_is_loaded_after_a_clean_shutdown(one):
    one.node.close()
    one.start()
    assert not one.node.replica.trees.rebuilding
    assert len(one.scan(SMALL)) == one.rows_read == 20


@pytest.mark.invariant("M4")
@pytest.mark.quick
@pytest.mark.parametrize("fault", ["saved by 0.6.0", "corrupt", "stale", "crash"])
def test_scan_reads_rows_until_an_unusable_summary_is_rebuilt(one, fault):
    one.node.components.tree_rebuilder.save()
    [(name, stale)] = one.store.scan(TREES, BOOT_KEY + b"\0", CONFLICTS_PREFIX)
    one.write([SMALL + b"later"])
    one.node.close()
    if fault == "saved by 0.6.0":
        one.store.delete(TREES, name)
    elif fault == "crash":
        one.store.delete_range(TREES, b"", None)
    else:
        one.store.put(TREES, name, stale if fault == "stale" else one.store.get(TREES, name)[:-1])
    one.start()
    assert one.node.replica.trees.known(0) == (fault != "crash")
    assert one.node.replica.trees.buckets(0) is None
    one.write([SMALL + b"meanwhile%d" % number for number in range(9)])
    assert len(one.scan(SMALL)) == 30
    one.manual_ring.run(200)
    assert len(one.scan(SMALL)) == one.rows_read == 30
    assert not one.node.stats["trees_wrong"]


def test_node_that_only_runs_briefly_gains_all_trees_and_summaries(monkeypatch):
    one = OneNode(monkeypatch, partitions=8)
    one.write(plain(b"small", 20) + plain(b"other", 2_000))
    one.manual_ring.kill("n1")
    for _ in range(8):
        one.start()
        one.node.check_rows()
        one.write([SMALL + b"%d" % one.node.replica.identity.boot])
        is_complete = not one.node.replica.trees.unknown
        one.node.close()
        boot = one.node.replica.identity.boot.to_bytes(8, "big")
        assert (one.store.get(TREES, BOOT_KEY) == boot) == is_complete, "the test that 0.6.0 makes"
    assert is_complete
    one.start()
    assert len(one.scan(SMALL)) == one.rows_read == 28


def test_scrub_counts_and_replaces_a_wrong_summary(one):
    one.node.replica.trees.buckets(0).remove(ring.storage_key(SMALL + b"k1", 1))
    with pytest.raises(AssertionError, match="M4"):
        one.node.check_rows()
    one.node.components.scrub.read_all()
    one.manual_ring.run(200)
    assert one.node.stats["trees_wrong"] == 1
    assert len(one.scan(SMALL)) == 20


def test_startup_and_rebuild_slices_are_bounded_in_bytes(monkeypatch):
    monkeypatch.setattr(tree_rebuild, "SLICE_BYTES", 50_000)
    monkeypatch.setattr(tree_rebuild, "PROBE_BYTES", 50_000)
    one = OneNode(monkeypatch, partitions=32)
    one.write(plain(b"large", 200), value_bytes=10_000)
    one.manual_ring.kill("n1")
    one.start()
    while one.node.replica.trees.unknown:
        assert one.bytes_read < 120_000
        one.bytes_read = 0
        one.manual_ring.run(1)
    assert one.node.replica.keys == 200
    one.node.check_rows()
