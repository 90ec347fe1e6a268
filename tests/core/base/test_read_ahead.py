"""On a slow disk, no step of a scan or a background job makes more than a few disk reads.

The stores are real. Each of their read system calls counts as a wait, so nothing here is timed.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dynamo.core.admin.usage import Usage
from dynamo.core.base import groups, read_ahead, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.node import Node
from dynamo.storage import disk_waits, loader, open_store, read_speed
from tests.support.plugins.engines import on_each_engine
from tests.support.rings.manual.base import ManualRing, value_id

IO_COUNTERS = Path("/proc/thread-self/io")
KEYS, VALUE_BYTES, READ_S = 60, 3_000, 0.01
READS_MAX = 8  # a first seek also reads the pages of an index
GROUP = groups.prefix(b"default", b"group")

pytestmark = [
    on_each_engine,
    pytest.mark.skipif(not os.access(IO_COUNTERS, os.R_OK), reason="needs Linux's I/O counters"),
    pytest.mark.thorough,
]


class ReadAheadManualRing(ManualRing):
    """n1 has a real store. `most_reads` is the most that a step has made before its commit."""

    def __init__(self, path: Path) -> None:
        self.path, self.most_reads, self._counts = path, 0, 0
        self.prefix = b""
        super().__init__(partitions=1, timeout_ms_max=400, background_timeout_ms=400)

    def reads(self) -> int:
        """Count this thread's read calls, except for those of the counter itself."""
        with IO_COUNTERS.open("rb", buffering=0) as counters:
            self._counts += 1
            return int(counters.read(4096).split()[5]) - self._counts

    def start(self, name: str, cold_start: int = 0) -> Node:
        if name != "n1":
            return super().start(name)
        store = self.stores[name] = open_store(self.path, "interval", "test", name, monotonic=float)
        store.allow_read_ahead()
        node = super().start(name)
        real = node.prepare

        def prepare(*args):
            before = self.reads()
            outbox = real(*args)
            self.most_reads = max(self.most_reads, self.reads() - before)
            return outbox

        node.prepare = prepare
        return node

    def full(self, key: str = "k") -> bytes:
        return self.prefix + sort_keys.encode(key) if self.prefix else super().full(key)

    def fill(self, ttl_ms: int = 0, saves_trees: bool = True) -> None:
        """Store the keys, and restart n1 with an empty cache."""
        rng = random.Random(1)
        for number in range(KEYS):
            fields = value_id(str(number)), 0, 0, 0, m.SLOPPY, ttl_ms, rng.randbytes(VALUE_BYTES)
            put = m.Put(-1 - number, 400, self.full(str(number)), 1, 0, m.AUTO, b"", *fields)
            self.flying.append(("client", "n1", put))
        self.run(200)
        if saves_trees:
            self.nodes["n1"].close()
        self.stores["n1"].close()
        self.start("n1")
        self.most_reads = 0
        self.until(lambda: self.nodes["n1"].ready or not saves_trees or "n2" not in self.nodes)

    def until(self, is_done: Callable[[], object]) -> None:
        for _ in range(1_000):
            if is_done():
                return
            self.run(10)
        raise AssertionError("it did not finish")

    def ask(self, request: m.Request) -> m.Message:
        self.replies.clear()
        self.flying.append(("client", "n1", request))
        self.until(lambda: self.replies)
        return self.replies[0]


@pytest.fixture
def manual_ring(tmp_path, monkeypatch) -> Iterator[ReadAheadManualRing]:
    monkeypatch.setattr(read_speed, "WAIT_S_MIN", float("inf"))
    monkeypatch.setattr(disk_waits, "thread_sleeps", lambda: 0)
    ring = ReadAheadManualRing(tmp_path / "n1")
    monkeypatch.setattr(loader, "CHECK_S", 0.0)
    monkeypatch.setattr(disk_waits, "thread_sleeps", ring.reads)
    monkeypatch.setattr(disk_waits, "off_cpu_s", lambda: ring.reads() * READ_S)
    monkeypatch.setattr(read_ahead, "IDLE_SLICE_US", 0)
    monkeypatch.setattr(read_ahead, "LOAD_MS", 20)  # so that pages also end early
    monkeypatch.setattr(read_ahead, "TRUST_ROWS", 1 << 30)
    try:
        yield ring
        assert ring.most_reads <= READS_MAX
    finally:
        ring.stores["n1"].close()


def test_a_scan_lists_every_key(manual_ring):
    manual_ring.fill()
    keys, start = [], b""
    while True:
        page = manual_ring.ask(m.Scan(1, 400, 0, 1, 0, b"", start, 1_000))
        keys += page.keys
        if not (start := page.upto):
            break
    assert sorted(keys) == sorted(manual_ring.full(str(number)) for number in range(KEYS))


@pytest.mark.parametrize("reverse", [False, True])
def test_a_group_lists_every_key_in_order(manual_ring, reverse):
    manual_ring.prefix = GROUP
    manual_ring.fill()
    keys, low, high = [], b"", sort_keys.END
    while True:
        page = manual_ring.ask(m.Range(1, 400, GROUP, 1, m.Span(low, high, reverse, 1_000)))
        keys += page.keys
        if not page.upto:
            break
        low, high = (low, page.upto) if reverse else (page.upto + b"\0", high)
    assert keys == sorted((sort_keys.encode(str(x)) for x in range(KEYS)), reverse=reverse)


def test_usage_counts_every_key(manual_ring):
    manual_ring.fill()
    node = manual_ring.nodes["n1"]
    usage = Usage(
        node.cluster,
        manual_ring.stores["n1"],
        node.replica,
        node.components.visibility,
        node.read_ahead,
    )
    node.components.inspection.queries["usage"] = usage.buckets
    keys, cursor = 0, "0000"
    while cursor:
        page = json.loads(manual_ring.ask(m.Status(1, 400, f"usage {cursor}")).body)
        keys += sum(bucket["keys"] for bucket in page["buckets"].values())
        cursor = page["cursors"]["0"]
    assert keys == KEYS


def test_the_scrub_reads_every_row(manual_ring):
    manual_ring.fill()
    scrub = manual_ring.nodes["n1"].components.scrub
    scrub.hurry()
    manual_ring.until(lambda: not scrub.hurried)
    assert scrub.stats["rows_scrubbed"] >= KEYS


def test_a_tree_is_rebuilt(manual_ring):
    manual_ring.fill(saves_trees=False)
    trees = manual_ring.nodes["n1"].replica.trees
    manual_ring.until(lambda: trees.known(0))
    assert trees.root(0) == manual_ring.nodes["n2"].replica.trees.root(0)


def test_an_empty_replica_is_refilled(manual_ring):
    manual_ring.fill()
    manual_ring.lose = lambda source, target, _: {source, target} == {"n2", "n3"}
    manual_ring.wipe("n2")
    node = manual_ring.start("n2")
    manual_ring.until(lambda: node.replica.keys == KEYS)


def test_hints_are_delivered(manual_ring):
    manual_ring.kill("n2")
    manual_ring.fill()
    hints = manual_ring.nodes["n1"].hints
    manual_ring.lose = lambda source, target, message: type(message) in (m.Keys, m.Parents)
    node = manual_ring.start("n2")
    manual_ring.until(lambda: hints.empty)
    assert node.replica.keys == KEYS


def test_expired_rows_are_purged(manual_ring):
    manual_ring.fill(ttl_ms=500)
    manual_ring.until(lambda: not any(node.replica.keys for node in manual_ring.nodes.values()))


def test_a_request_that_waited_for_a_load_pauses_the_loads(manual_ring):
    manual_ring.fill()
    manual_ring.get("n1", "absent")
    node = manual_ring.nodes["n1"]
    manual_ring.flying.append(("client", "n1", m.Scan(1, 400, 0, 1, 0, b"", b"", 1_000)))
    manual_ring.run(1)
    manual_ring.get("n1", "absent", ms=1)
    assert node.read_ahead.due_ms >= manual_ring.now + read_ahead.PAUSE_FACTOR * READ_S * 1_000


def test_a_page_that_is_running_out_of_time_is_not_paused(manual_ring):
    manual_ring.fill()
    manual_ring.replies.clear()
    manual_ring.flying.append(("client", "n1", m.Scan(-1, 40, 0, 1, 0, b"", b"", 1_000)))
    for _ in range(19):  # less than one pause
        manual_ring.get("n1", "absent", ms=1)
    assert type(manual_ring.answer(-1)) is m.ScanIs


def test_a_load_continues_after_a_commit_and_does_not_keep_the_store_open(manual_ring):
    manual_ring.fill()
    store, keys = manual_ring.stores["n1"], []
    reads = (keys.append(key) for key, _ in store.loader.rows(OBJECTS, b"", None, 2, False))
    unfinished = (None for _ in store.loader.rows(OBJECTS, b"", None, 2, False))
    assert not store.loader.run(unfinished, 0)[0]
    while not store.loader.run(reads, 0)[0]:
        store.delete(OBJECTS, b"absent")
        store.commit()
        store.check_files()
    assert keys == [key for key, _ in store.scan(OBJECTS)]
    store.close()
    manual_ring.start("n1")


def test_a_job_whose_rows_are_cached_rarely_reads_ahead(manual_ring, monkeypatch):
    monkeypatch.setattr(read_ahead, "TRUST_ROWS", 3)
    real, loads = loader.DiskLoader.run, []
    monkeypatch.setattr(loader.DiskLoader, "run", lambda *args: loads.append(1) or real(*args))
    monkeypatch.setattr(disk_waits, "thread_sleeps", lambda: 0)
    ahead = read_ahead.ReadAhead(
        context := NodeContext(manual_ring.config, "n1", manual_ring.stores["n1"], None)
    )
    for _ in range(2):
        assert [ahead.rows("job", OBJECTS, [(b"", None)], 5) for _ in range(9)] == [5] * 9
        context.turn.now_ms += read_ahead.TRUST_MS
    assert len(loads) == 4
