"""Range listings skip the tombstones that they have seen, and never a value (Y11)."""

from __future__ import annotations

import random
from functools import partial

import pytest
from msgspec.structs import replace

from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.coordinator import failback, group_pages
from dynamo.core.coordinator.group_pages import KeyPage
from dynamo.core.rows import deleted_spans
from dynamo.core.rows.quarantine import quarantine_row
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record
from dynamo.sim.hardware.slow_pages import SlowLoader
from dynamo.storage import open_store
from tests.support.plugins.engines import on_each_engine
from tests.support.rings.manual.base import ManualRing, value_id
from tests.support.rings.manual.moving import MovingManualRing
from tests.support.rings.manual.old_disks import run_until

HEAD = groups.prefix(b"default", b"jobs")
WHOLE = m.Span(b"", sort_keys.END, False, 256)
DELETED, INSIDE, LAST = range(40), 20, 100
DELETER, WRITER = b"a" * dvv.ACTOR_BYTES, b"b" * dvv.ACTOR_BYTES
both_directions = pytest.mark.parametrize("reverse", [False, True])


def value(key: int, expires_ms: int = 0) -> bytes:
    return dvv.encode([(WRITER, 1, [(value_id(f"put {key}"), 0, 1, expires_ms, b"v")])])


def tombstone(key: int) -> bytes:
    """An object that supersedes `value`."""
    delete = value_id(f"delete {key}"), dvv.TOMBSTONE, 1, 0, b""
    return dvv.encode([(DELETER, 1, [delete]), (WRITER, 1, [])])


def sibling(key: int) -> bytes:
    """An object that is concurrent with `tombstone`."""
    return dvv.encode([(WRITER, 2, [(value_id(f"again {key}"), 0, 2, 0, b"v")])])


class QueueManualRing(ManualRing):
    """A ring whose keys are all in one group."""

    head = HEAD

    def full(self, key: str | int = "k") -> bytes:
        return self.head + sort_keys.encode(key)

    def store(self, names, keys, obj=tombstone) -> None:
        for name in names:
            for key in keys:
                self.nodes[name].replica.merge(self.partition(), self.storage_key(key), obj(key))
            self.stores[name].commit()

    def page(self, name: str, span: m.Span = WHOLE) -> KeyPage:
        """List one node's own rows, in a step of their own."""
        self.run(1)
        head = ring.storage_key(self.head, self.config.partitions)
        return self.nodes[name].components.ranges._pages.read(head, span, 0)

    def pages(self, name: str, span: m.Span = WHOLE) -> list[KeyPage]:
        pages = [self.page(name, span)]
        while upto := pages[-1].upto:
            assert span.low <= upto < span.high, "clients reject any other"
            span = replace(span, high=upto) if span.reverse else replace(span, low=upto + b"\0")
            pages.append(self.page(name, span))
        return pages

    def listed(self, name: str, span: m.Span = WHOLE) -> list:
        return [sort_keys.decode(key) for page in self.pages(name, span) for key in page.keys]

    def range(self, via: str, r: int, span: m.Span = WHOLE, ms: int = 6) -> m.Message | None:
        self._req += 1
        return self._ask(via, m.Range(self._req, 200, self.head, r, span), ms)

    def spans(self, name: str) -> int:
        return len(self.nodes[name].replica.deleted_spans)

    def record_spans(self, names) -> None:
        """Give these nodes a span of the keys DELETED, and a value for LAST."""
        self.store(names, DELETED)
        self.store(names, [LAST], value)
        for name in names:
            assert (self.listed(name), self.spans(name)) == ([LAST], 1)

    def assert_lists_again(self, name: str, keys=(INSIDE,)) -> None:
        assert self.spans(name), "the test must not have made the node forget its spans"
        assert self.listed(name) == [*keys, LAST]
        assert self.listed(name, replace(WHOLE, reverse=True)) == [*keys, LAST][::-1]
        self.nodes[name].check_rows()


@pytest.fixture
def manual_ring() -> QueueManualRing:
    manual_ring = QueueManualRing()
    manual_ring.record_spans(manual_ring.names)
    return manual_ring


def record_scans(monkeypatch, store) -> list[list[bytes]]:
    """Return a list that receives the keys of each later scan of rows or hints."""
    scans: list[list[bytes]] = []

    def recorded(real):
        def scan(space, *args, **options):
            keys: list[bytes] = []
            if space in (OBJECTS, HINTS):
                scans.append(keys)
            for row in real(space, *args, **options):
                keys.append(row[0])
                yield row

        return scan

    for name in ("scan", "scan_reverse"):
        monkeypatch.setattr(store, name, recorded(getattr(store, name)))
    return scans


def only(*kinds):
    return lambda src, dst, message: not isinstance(message, (m.Ping, m.Pong, *kinds))


# --- what is skipped ------------------------------------------------------------------------------


@both_directions
@pytest.mark.parametrize("with_hints", [False, True])
def test_a_second_listing_reads_no_tombstone(reverse, with_hints, monkeypatch):
    monkeypatch.setattr(group_pages, "ROWS_MAX", 50)
    manual_ring, span = QueueManualRing(), replace(WHOLE, reverse=reverse)
    manual_ring.kill("n3")
    manual_ring.store(["n1"], range(160))
    manual_ring.store(["n1"], [-1, 160], value)
    for key in range(160) if with_hints else ():
        manual_ring.nodes["n1"].hints.add_own(manual_ring.storage_key(key), "n3", 0)
    assert len(manual_ring.pages("n1", span)) == 4
    monkeypatch.setattr(manual_ring, "run", lambda ms: None)
    scans = record_scans(monkeypatch, manual_ring.stores["n1"])
    assert len(manual_ring.pages("n1", span)) == 1
    assert sorted(key for keys in scans for key in keys) == [
        *map(manual_ring.storage_key, (-1, 160))
    ]


def test_a_short_run_only_extends_or_joins_spans(manual_ring):
    manual_ring.store(["n1"], range(200, 199 + group_pages.RUN_ROWS_MIN))
    manual_ring.store(["n1"], [INSIDE], sibling)
    assert (manual_ring.listed("n1"), manual_ring.spans("n1")) == ([INSIDE, LAST], 2)
    manual_ring.delete(
        "n1", "done", key=INSIDE, mode=m.CAUSAL, context=manual_ring.context("n1", INSIDE)
    )
    manual_ring.store(["n1"], [DELETED.stop])
    assert manual_ring.listed("n1") == [LAST]
    start, end = manual_ring.storage_key(0), manual_ring.storage_key(DELETED.stop) + b"\0"
    assert manual_ring.nodes["n1"].replica.deleted_spans._edges == [start, end]


@pytest.mark.parametrize("rows_max", [3, 1_000])
def test_any_bounds_and_direction_list_exactly_the_live_keys(rows_max, monkeypatch):
    """Among them are bounds inside a span, and live keys between two spans."""
    monkeypatch.setattr(group_pages, "RUN_ROWS_MIN", 2)
    monkeypatch.setattr(group_pages, "ROWS_MAX", rows_max)
    manual_ring, rng = QueueManualRing(1), random.Random(1)
    keys = sorted(stem + tail for stem in "abcdefghij" for tail in ("", "\0", "\0\0", "x"))
    manual_ring.store(["n1"], keys)
    live = set()
    for number in range(400):
        if (key := rng.choice(keys)) in live or rng.random() < 0.2:
            flags = m.DELETE if key in live else 0
            manual_ring.put("n1", f"v{number}", key=key, flags=flags, ms=1)
            live ^= {key}
        low, high = rng.choice(["a", *keys]), rng.choice([*keys, *"z" * 20])
        span = m.Span(*map(sort_keys.encode, (low, high)), rng.random() < 0.5, rng.choice((1, 256)))
        expected = sorted((key for key in live if low <= key < high), reverse=span.reverse)
        assert manual_ring.listed("n1", span) == expected
        manual_ring.nodes["n1"].check_rows()
    assert manual_ring.nodes["n1"].stats["spans_skipped"] > 400


def test_a_quorum_combines_a_page_that_skips_with_one_that_does_not(manual_ring, monkeypatch):
    monkeypatch.setattr(group_pages, "ROWS_MAX", 10)
    manual_ring.lose = only(m.ListRange, m.RangeListed)
    manual_ring.nodes["n2"].replica.deleted_spans.clear()
    manual_ring.store(["n2"], [5], sibling)
    page = manual_ring.range("n1", r=3)
    assert (page.keys, page.upto) == ([sort_keys.encode(5)], sort_keys.encode(9))


# --- a key in a span is written again -------------------------------------------------------------


@pytest.mark.invariant("Y11")
@pytest.mark.parametrize("key", [DELETED[0], INSIDE, INSIDE * 1_000, DELETED[-1]])
def test_a_put_is_listed_by_its_coordinator_and_replicas(manual_ring, key):
    assert isinstance(manual_ring.put("n1", key=key), m.PutOk)
    for name in manual_ring.names:
        assert manual_ring.listed(name) == sorted([key, LAST])


def test_a_new_key_between_two_tombstones_is_listed():
    manual_ring = QueueManualRing(1)
    manual_ring.store(["n1"], range(0, 80, 2))
    assert (manual_ring.listed("n1"), manual_ring.spans("n1")) == ([], 1)
    manual_ring.put("n1", key=21)
    assert manual_ring.listed("n1") == [21]


def test_a_batch_of_puts_is_listed(monkeypatch):
    monkeypatch.setattr(failback, "FAILBACK_MS", 0)
    manual_ring = QueueManualRing()
    manual_ring.record_spans(manual_ring.names)
    via, keys = manual_ring.owners()[0], (10, 11, 30)
    manual_ring.put(via, key=LAST)
    for key in keys:
        put = m.Put(
            key + 100, 1000, manual_ring.full(key), 1, 0, m.CAUSAL, manual_ring.context(via, key),
            value_id(f"new {key}"), 0, 0, 0, m.SLOPPY, 0, b"v",
        )  # fmt: skip
        manual_ring.held.append(("client", via, put))
    manual_ring.release()
    manual_ring.run(6)
    assert manual_ring.nodes[via].stats["puts_batched"] == len(keys)
    for name in manual_ring.names:
        manual_ring.assert_lists_again(name, keys)


@pytest.mark.invariant("Y11")
def test_a_hint_on_a_replica_is_listed(manual_ring):
    manual_ring.lose = only()
    manual_ring.nodes["n1"].hints.add(
        manual_ring.storage_key(INSIDE), "n2", sibling(INSIDE), True, 0
    )
    manual_ring.assert_lists_again("n1")


def test_a_delivered_hint_is_listed(manual_ring):
    manual_ring.lose = only(m.Replicate, m.ReplicateOk)
    manual_ring.nodes["n1"].hints.add(
        manual_ring.storage_key(INSIDE), "n2", sibling(INSIDE), True, 0
    )
    run_until(manual_ring, lambda: not manual_ring.hints("n1"))
    manual_ring.assert_lists_again("n2")


def test_a_read_repair_is_listed(manual_ring):
    manual_ring.lose = only(m.Fetch, m.Fetched, m.Replicate)
    manual_ring.store(["n1"], [INSIDE], sibling)
    assert manual_ring.read("n2", INSIDE, r=3) == ["v"]
    for name in ("n2", "n3"):
        manual_ring.assert_lists_again(name)


def test_a_row_from_anti_entropy_is_listed(manual_ring):
    manual_ring.store(["n1"], [INSIDE], sibling)
    manual_ring.settle()
    for name in ("n2", "n3"):
        manual_ring.assert_lists_again(name)


def test_a_row_restored_from_quarantine_is_listed(manual_ring):
    storage_key = manual_ring.storage_key(INSIDE)
    quarantine_row(
        manual_ring.stores["n1"], storage_key, encode_record(storage_key, sibling(INSIDE))
    )
    assert manual_ring.nodes["n1"].components.quarantined_keys.change({"do": "offer"})["keys"] == 1
    manual_ring.assert_lists_again("n1")


class MovingQueueManualRing(QueueManualRing, MovingManualRing):
    pass


@pytest.mark.thorough
def test_a_partition_that_moves_away_and_back_lists_the_writes_in_between():
    manual_ring = MovingQueueManualRing(4)
    first, second, third = owners = manual_ring.owners()
    manual_ring.store(owners, DELETED)
    manual_ring.store(owners, [LAST], value)
    numbers = replace(WHOLE, high=sort_keys.encode(LAST + 1))
    assert (manual_ring.listed(third, numbers), manual_ring.spans(third)) == ([LAST], 1)
    manual_ring.go(first, second, *manual_ring.spare)
    manual_ring.until(lambda: not manual_ring.row(third, LAST))
    assert isinstance(manual_ring.put(first, "again", key=INSIDE), m.PutOk)
    manual_ring.go(*owners)
    manual_ring.until_done(*owners)
    assert manual_ring.spans(third)
    assert manual_ring.listed(third, numbers) == [INSIDE, LAST]
    manual_ring.nodes[third].check_rows()


def test_a_key_written_after_its_purge_is_listed():
    manual_ring = QueueManualRing(timeout_ms_max=200, background_timeout_ms=200, exchange_ms=200)
    manual_ring.record_spans(manual_ring.names)
    run_until(
        manual_ring, lambda: not any(manual_ring.row(name, INSIDE) for name in manual_ring.names)
    )
    manual_ring.put("n1", key=INSIDE)
    for name in manual_ring.names:
        manual_ring.assert_lists_again(name)


def test_a_value_is_listed_again_if_its_delete_was_never_committed():
    manual_ring = QueueManualRing(1)
    manual_ring.store(["n1"], DELETED, value)
    node, head = manual_ring.nodes["n1"], ring.storage_key(HEAD, manual_ring.config.partitions)
    for key in DELETED:
        node.replica.merge(manual_ring.partition(), manual_ring.storage_key(key), tombstone(key))
    assert (node.components.ranges._pages.read(head, WHOLE, 0).keys, manual_ring.spans("n1")) == (
        [],
        1,
    )
    manual_ring.kill("n1")
    manual_ring.start("n1")
    assert manual_ring.listed("n1") == [*DELETED]


def test_a_replica_with_a_full_disk_lists_the_write_that_it_stores_later(manual_ring):
    manual_ring.stores["n3"].disk_full = True
    assert isinstance(manual_ring.put("n1", key=INSIDE), m.PutOk)
    assert manual_ring.listed("n3") == [LAST]
    assert sort_keys.encode(INSIDE) in manual_ring.range("n3", r=2).keys
    manual_ring.stores["n3"].disk_full = False
    manual_ring.settle()
    manual_ring.assert_lists_again("n3")


@on_each_engine
def test_each_engine_lists_the_gaps_in_both_directions(tmp_path):
    manual_ring = QueueManualRing(1)
    manual_ring.kill("n1")
    store = manual_ring.stores["n1"] = open_store(tmp_path / "n1", "fsync", "test", "n1")
    try:
        manual_ring.start("n1")
        manual_ring.run(40)
        manual_ring.record_spans(["n1"])
        for key in (0, INSIDE, INSIDE + 1):
            assert isinstance(manual_ring.put("n1", f"v{key}", key=key), m.PutOk)
        manual_ring.assert_lists_again("n1", (0, INSIDE, INSIDE + 1))
    finally:
        store.close()


# --- expiry ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("space", [OBJECTS, HINTS])
def test_an_expired_value_is_listed_again_after_the_clock_goes_back(space):
    manual_ring = QueueManualRing()
    manual_ring.lose = only()
    expires_ms = manual_ring.epoch_ms + 5_000
    for key in DELETED:
        if space == OBJECTS:
            manual_ring.store(["n1"], [key], lambda key: value(key, expires_ms))
        else:
            manual_ring.nodes["n1"].hints.add(
                manual_ring.storage_key(key), "n2", value(key, expires_ms), True, 0
            )
    manual_ring.ahead_ms["n1"] = 6_000
    assert manual_ring.listed("n1") == []
    manual_ring.ahead_ms["n1"] = 0
    assert manual_ring.listed("n1") == [*DELETED]


def test_released_values_form_a_span():
    manual_ring = QueueManualRing()
    manual_ring.store(["n1"], DELETED, lambda key: value(key, expires_ms=2))
    assert (manual_ring.listed("n1"), manual_ring.spans("n1")) == ([], 0)
    for key in DELETED:
        assert manual_ring.nodes["n1"].replica.release(
            manual_ring.storage_key(key),
            manual_ring.record("n1", key),
            partial(dvv.release, wall_ms=2),
        )
    assert (manual_ring.listed("n1"), manual_ring.spans("n1")) == ([], 1)


# --- corruption -----------------------------------------------------------------------------------


def assert_counts_only_after_a_sync(manual_ring: QueueManualRing) -> None:
    assert not manual_ring.spans("n1")
    assert manual_ring.range("n2", r=3, ms=210).silent == ["n1"]
    manual_ring.settle()
    run_until(manual_ring, lambda: not manual_ring.nodes["n1"].replica.has_damage)
    assert manual_ring.range("n2", r=3).keys == [sort_keys.encode(LAST)]
    assert manual_ring.spans("n1") == 1


@pytest.mark.parametrize("found_by", ["get", "listing"])
def test_a_corrupt_row_in_a_span_is_listed_as_unknown(manual_ring, found_by):
    manual_ring.lose = only(m.ListRange, m.RangeListed)
    manual_ring.stores["n1"].put(OBJECTS, manual_ring.storage_key(INSIDE), b"corrupt record")
    if found_by == "get":
        manual_ring.get("n1", INSIDE, r=1)
    else:
        manual_ring.nodes["n1"].replica.deleted_spans.clear()
    assert manual_ring.listed("n1") == [INSIDE, LAST]
    assert_counts_only_after_a_sync(manual_ring)


@pytest.mark.parametrize("found_by", ["get", "listing"])
def test_a_replica_with_a_lost_range_in_a_span_does_not_count(manual_ring, found_by):
    manual_ring.lose = only(m.ListRange, m.RangeListed)
    lost = INSIDE if found_by == "get" else LAST
    manual_ring.stores["n1"].corrupt_range(
        OBJECTS, manual_ring.storage_key(INSIDE), manual_ring.storage_key(lost + 1)
    )
    if found_by == "get":
        manual_ring.get("n1", INSIDE, r=1)
    else:
        manual_ring.listed("n1")
    assert_counts_only_after_a_sync(manual_ring)


def test_a_loss_of_hints_clears_the_spans(manual_ring):
    manual_ring.nodes["n1"].components.lost_rows.on_loss(HINTS, b"", None)
    manual_ring.run(2)
    assert not manual_ring.spans("n1")


# --- limits ---------------------------------------------------------------------------------------


@pytest.mark.thorough
def test_more_groups_than_spans_are_all_listed_correctly(monkeypatch):
    monkeypatch.setattr(group_pages, "RUN_ROWS_MIN", 3)
    manual_ring = QueueManualRing(1)
    heads = [groups.prefix(b"default", b"%d" % n) for n in range(deleted_spans.SPANS_MAX + 50)]
    for keys, obj, expected in (((0, 1, 2), tombstone, []), ((1,), sibling, [1])):
        for manual_ring.head in heads:
            manual_ring.store(["n1"], keys, obj)
            assert manual_ring.listed("n1") == expected
        assert manual_ring.spans("n1") == deleted_spans.SPANS_MAX
    manual_ring.nodes["n1"].check_rows()


def test_a_listing_forgets_the_spans_between_keys_that_were_all_written_again(manual_ring):
    manual_ring.store(["n1"], DELETED, sibling)
    assert manual_ring.spans("n1") == len(DELETED) - 1
    assert manual_ring.listed("n1") == [*DELETED, LAST]
    assert manual_ring.spans("n1") == group_pages.UNCHECKED_SPANS


def test_a_span_does_not_keep_the_bounds_of_a_request(manual_ring):
    spans = manual_ring.nodes["n1"].replica.deleted_spans
    spans.clear()
    low, high = (sort_keys.encode(key) + b"x" * 10_000 for key in (1, 38))
    manual_ring.listed("n1", replace(WHOLE, low=low, high=high))
    assert spans._edges == [manual_ring.storage_key(2), manual_ring.storage_key(38) + b"\0"]


@both_directions
def test_a_thousand_empty_gaps_stay_within_the_budget_of_a_step(reverse, monkeypatch):
    monkeypatch.setattr(group_pages, "STEP_ROWS", 500)
    manual_ring, span = QueueManualRing(1), replace(WHOLE, reverse=reverse)
    manual_ring.store(["n1"], range(0, 2_000, 2))
    manual_ring.store(["n1"], [1_501], value)
    spans = manual_ring.nodes["n1"].replica.deleted_spans
    for key in range(0, 2_000, 2):
        spans.add(manual_ring.storage_key(key), manual_ring.storage_key(key) + b"\0")
    with monkeypatch.context() as patch:
        scans = record_scans(patch, manual_ring.stores["n1"])
        manual_ring.range("n1", 1, span, ms=0)
        manual_ring.range("n1", 1, span, ms=1)
    assert len(scans) <= group_pages.ROWS_MAX + group_pages.SHORT_ROWS + 2 * group_pages.GAP_ROWS
    assert [bool(page.upto) for page in manual_ring.replies] == [True, True]
    assert manual_ring.listed("n1", span) == [1_501]
    assert manual_ring.spans("n1") == 2


@both_directions
def test_a_slow_disk_loads_the_gaps_and_not_the_span(reverse, monkeypatch):
    manual_ring = QueueManualRing(1)
    manual_ring.record_spans(["n1"])
    manual_ring.store(["n1"], [-1], value)
    read_ahead, store = manual_ring.nodes["n1"].read_ahead, manual_ring.stores["n1"]
    read_ahead._loader, loaded = SlowLoader(store, misses=lambda: True), []
    real = read_ahead._loader.rows

    def rows(*args):
        for row in real(*args):
            loaded.append(row[0])
            yield row

    monkeypatch.setattr(read_ahead._loader, "rows", rows)
    page = manual_ring.range("n1", 1, replace(WHOLE, reverse=reverse, limit=2), ms=50)
    expected = sorted((-1, LAST), reverse=reverse)
    assert page.keys == [*map(sort_keys.encode, expected)]
    assert loaded == [*map(manual_ring.storage_key, expected)]
