"""The count of keys with unresolved siblings equals the number of reads that would conflict."""

from __future__ import annotations

import random

import pytest

from dynamo.client.calls.responses import merge_crdt_siblings
from dynamo.core.admin.usage import Usage
from dynamo.core.base import groups, sort_keys
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.buckets import change_bucket
from dynamo.core.node import Node
from dynamo.core.rows import conflict_counts
from dynamo.core.rows.conflict_counts import ConflictCounts, entry_of_record
from dynamo.core.rows.tree_rebuild import CONFLICTS_PREFIX, LONG_SLICE_FACTOR, SLICE_ROWS
from dynamo.core.values import crdt, dvv, web_session
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.sim.runs import simulation
from dynamo.sim.runs.profiles import short
from tests.support.repetitions import slow_after
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

PARTITIONS = 2
SOON_MS = ManualRing.epoch_ms + 2_000
COUNTER, SET = (crdt.encode(crdt.CrdtState(kind)) for kind in (crdt.COUNTER, crdt.SET))
SESSIONS = [web_session.encode(web_session.Record(lifetime_ms=ms)) for ms in (1, 2)]


def value(put_id: str, payload: bytes = b"v", flags: int = 0, expires_ms: int = 0) -> dvv.Value:
    return put_id.encode().ljust(16), flags, 1, expires_ms, payload


TWO = [value("a"), value("b")]
# The values of a key, and whether they conflict now and after SOON_MS.
ROWS = {
    "two updates with equal results": (TWO, 1, 1),
    "different plain puts": ([value("a", b"1", dvv.PLAIN), value("b", b"2", dvv.PLAIN)], 1, 1),
    "equal plain puts": ([value("a", b"1", dvv.PLAIN), value("b", b"1", dvv.PLAIN)], 0, 0),
    "a plain put and an equal update": ([value("a", b"1", dvv.PLAIN), value("b", b"1")], 1, 1),
    "one put with two dots": ([value("a"), value("a")], 0, 0),
    "a value and a tombstone": ([value("a"), value("b", b"", dvv.TOMBSTONE)], 0, 0),
    "two values and a tombstone": ([*TWO, value("c", b"", dvv.TOMBSTONE)], 1, 1),
    "one of two expires": ([value("a"), value("b", expires_ms=SOON_MS)], 1, 0),
    "one of three expires": ([*TWO, value("c", expires_ms=SOON_MS)], 1, 1),
    "one has expired": ([value("a"), value("b", expires_ms=5)], 0, 0),
    "a very distant expiry": ([value("a"), value("b", expires_ms=1 << 60)], 1, 1),
    "two counters": ([value(x, COUNTER, dvv.CRDT) for x in "ab"], 0, 0),
    "a counter and a set": ([value("a", COUNTER, dvv.CRDT), value("b", SET, dvv.CRDT)], 1, 1),
    "a counter and a plain value": ([value("a", COUNTER, dvv.CRDT), value("b")], 1, 1),
    "two web sessions": ([value(str(n), x, dvv.CRDT) for n, x in enumerate(SESSIONS)], 0, 0),
}


def write(node: Node, full: bytes, values: list[dvv.Value]) -> bytes:
    """Replicate concurrent values one at a time, and return the storage key."""
    storage_key = ring.storage_key(full, PARTITIONS)
    for number, each in enumerate(values):
        obj = dvv.encode([(bytes([number + 1]) * dvv.ACTOR_BYTES, 1, [each])])
        node.replica.merge(partition_of_storage_key(storage_key), storage_key, obj)
    return storage_key


def counted(node: Node) -> int:
    return node.components.inspection.status()["conflicts"]


def conflicting_reads(node: Node) -> int:
    """Count the rows that a client would receive as a conflict."""
    count, visibility = 0, node.components.visibility
    for storage_key, record in node.replica.rows(b"", b"\xff" * 3, 1 << 30):
        is_newest = visibility.is_last_write_wins(full_key_of(storage_key))
        live = visibility.visible_values(dvv.decode(record[CHECKSUM_BYTES:]), is_newest)
        merged = merge_crdt_siblings([[x[dvv.STAMP_MS], x[dvv.PAYLOAD]] for x in live])
        count += len(merged) > 1 and not dvv.are_identical(live)
    return count


@pytest.fixture
def manual_ring() -> ManualRing:
    return ManualRing(1, partitions=PARTITIONS)


@pytest.mark.parametrize("name", ROWS)
def test_only_siblings_that_a_read_reports_are_counted_and_listed(manual_ring, name):
    node, (values, now, later) = manual_ring.nodes["n1"], ROWS[name]
    write(node, manual_ring.full(), values)
    assert counted(node) == conflicting_reads(node) == now
    usage = Usage(
        node.cluster,
        manual_ring.stores["n1"],
        node.replica,
        node.components.visibility,
        node.read_ahead,
    )
    assert [key["conflict"] for key in usage.top(" 0000,0001")["keys"]] == [now]
    manual_ring.now += 2_000
    manual_ring.run(2)
    assert counted(node) == conflicting_reads(node) == later


def test_the_count_follows_the_properties_of_a_bucket(manual_ring):
    node = manual_ring.nodes["n1"]
    grouped = groups.prefix(b"a", b"group") + sort_keys.encode("k")
    for full in ring.full_key(b"a", b"k"), grouped, ring.full_key(b"b", b"k"):
        write(node, full, TWO)
    for conflicts, expected in ("siblings", 3), ("newest", 1), ("siblings", 3):
        change_bucket(node.cluster, 1, {"bucket": b"a".hex(), "set": {"conflicts": conflicts}})
        assert counted(node) == conflicting_reads(node) == expected


def test_a_hidden_dot_of_a_superseded_put_is_not_counted(manual_ring):
    node, storage_key = manual_ring.nodes["n1"], manual_ring.storage_key()
    retried = value("retried")
    obj = dvv.encode([(b"A" * dvv.ACTOR_BYTES, 2, [retried, value("current")])])
    node.replica.merge(manual_ring.partition(), storage_key, obj, [retried[dvv.PUT_ID]])
    assert len(dvv.values_of(manual_ring.row("n1"))) == 2
    assert counted(node) == conflicting_reads(node) == 0


@pytest.mark.parametrize("last_run", ["clean", "crash", "saved by 0.6.0"])
def test_the_count_is_right_after_a_restart_with_writes_during_the_recount(manual_ring, last_run):
    node, store, rng = manual_ring.nodes["n1"], manual_ring.stores["n1"], random.Random(1)
    names = [f"k{number}" for number in range(3 * LONG_SLICE_FACTOR * SLICE_ROWS)]
    for name in names:
        write(node, manual_ring.full(name), TWO)
    store.commit()
    if last_run != "crash":
        node.close()
    if last_run == "saved by 0.6.0":
        store.delete_range(TREES, CONFLICTS_PREFIX, None)
        store.commit()
    manual_ring.kill("n1")
    store.fresh = store.unclean = False
    node = manual_ring.start("n1")
    assert bool(node.replica.trees.rebuilding) == (last_run != "clean")
    assert bool(node.components.inspection.status()["conflicts_uncounted"]) == (last_run != "clean")
    resolved = dvv.encode([(b"\1" * 12, 2, [value("resolved")]), (b"\2" * 12, 1, [])])
    for number, name in enumerate(rng.sample(names, 100)):
        node.replica.merge(manual_ring.partition(name), manual_ring.storage_key(name), resolved)
        if number % 2:
            write(node, manual_ring.full(f"new {name}"), [value("c"), value("d")])
        manual_ring.run(2)
    assert not node.components.inspection.status()["conflicts_uncounted"]
    assert counted(node) == conflicting_reads(node) == len(names) - 50


def test_the_shortcut_for_permanent_siblings_changes_no_result(monkeypatch):
    rng = random.Random(1)
    fields = [b"a", b"b", b"c"], [0, dvv.PLAIN, dvv.TOMBSTONE], [0], [0, 0, 5_000]
    payloads = [b"x", b"y", crdt.CRDT_TAG + b"11", crdt.CRDT_TAG + b"11 later"]
    rows = [
        [tuple(map(rng.choice, (*fields, payloads))) for _ in range(rng.randint(2, 4))]
        for _ in range(3_000)
    ]
    expected = [conflict_counts.conflict_end_s(values) for values in rows]
    monkeypatch.setattr(conflict_counts, "_differ_permanently", lambda *_: False)
    assert [conflict_counts.conflict_end_s(values) for values in rows] == expected


def test_counting_reads_no_row(manual_ring, monkeypatch):
    write(manual_ring.nodes["n1"], manual_ring.full(), TWO)
    for method in "get", "scan", "keys":
        real = getattr(manual_ring.stores["n1"], method)

        def read(space, *arguments, real=real):
            assert space != OBJECTS
            return real(space, *arguments)

        monkeypatch.setattr(manual_ring.stores["n1"], method, read)
    assert counted(manual_ring.nodes["n1"]) == 1


@pytest.mark.parametrize("seed", slow_after(2, range(100)))
def test_the_counts_equal_those_of_the_rows_under_faults(seed, monkeypatch):
    def check_rows(node: Node) -> None:
        for partition, counts in node.replica.trees.conflicts().items():
            expected = ConflictCounts()
            for row in node._store.scan(OBJECTS, *ring.partition_range(partition)):
                expected.replace(0, entry_of_record(*row))
            assert counts.pack() == expected.pack()

    monkeypatch.setattr(Node, "check_rows", check_rows)
    assert not simulation.run(short(seed)).violations
