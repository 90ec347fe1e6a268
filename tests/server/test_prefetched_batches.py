"""On a slow disk, the puts and rows of a batch wait for their reads one by one."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.batch_messages import expand
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster.ring import storage_key
from dynamo.core.node import Node
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.server.disk.prefetch import Prefetcher
from dynamo.storage import disk_store, open_store, space_policy
from dynamo.storage.prefetched_rows import UNCACHED
from dynamo.storage.read_speed import SLOW_READS
from tests.support.fakes.slow_reads import FakeDisk, ManualReaders
from tests.support.rings.manual.base import CLUSTER, ManualRing

pytestmark = pytest.mark.thorough

ROWS = 10
CACHED = 99  # a key that is known to be absent without a read


def is_cached(key: bytes) -> bool:
    return key.endswith(b"default%d" % CACHED)


class PrefetchManualRing(ManualRing):
    """Two nodes, of which `slow` has a real store whose reads take as long as a test wants."""

    def __init__(self, role: int, tmp_path, monkeypatch) -> None:
        monkeypatch.setattr(disk_store, "ThreadPool", ManualReaders)
        monkeypatch.setattr("dynamo.core.coordinator.failback.FAILBACK_MS", 0)
        self.disk = FakeDisk(monkeypatch)
        monkeypatch.setattr(disk_store, "perf_counter", lambda: self.disk.now_s)
        monkeypatch.setattr(space_policy, "perf_counter", lambda: self.disk.now_s)
        self.slow = ManualRing(2, partitions=1).owners()[role]
        self.store = open_store(tmp_path, "fsync", "ring", self.slow, cache_bytes=64 << 10)
        self.store._read_cached = lambda key: None if is_cached(key) else UNCACHED
        super().__init__(2, partitions=1, gossip_ms=10)
        self.primary = self.owners()[0]
        self.put(self.primary)

    def start(self, name: str) -> Node:
        if name != self.slow:
            return super().start(name)
        self.stores[name], rng = self.store, random.Random(1)
        node = Node(self.config, self.member(name), self.members, CLUSTER, self.store, rng)
        prefetcher, step = Prefetcher(node, self.store), node.step

        def turn(now_ms: int, inbox: m.Inbox, wall_ms: int) -> list:
            if prefetcher.is_active:
                inbox = prefetcher.ready(inbox, [], now_ms)
            return step(now_ms, inbox, wall_ms)

        node.step = turn
        self.nodes[name] = node
        return node

    def slow_down_after(self, fast_reads: int) -> list[bytes]:
        """Let later reads wait for the disk. Return a list to which their keys are added."""
        read, keys = self.store._read, []

        def slow_read(key: bytes) -> bytes | None:
            if not is_cached(key):
                keys.append(key)
                if len(keys) > fast_reads:
                    self.disk.read(0.001)
            return read(key)

        self.store._read = slow_read
        return keys

    def send_puts(self, names: list[int]) -> list[m.Put]:
        puts = []
        for name in names:
            self._req += 1
            tail = self._req.to_bytes(16), 0, m.ALL, 0, m.SLOPPY, 0, b"%d" % self._req
            puts.append(m.Put(self._req, 1_000, self.full(str(name)), 1, 0, m.CAUSAL, b"", *tail))
        self.flying += [("client", self.primary, put) for put in puts]
        self.run(4)
        return puts

    def finish_reads(self) -> None:
        for _ in range(3):
            self.store.readers.wait()
            self.run(4)

    def payloads(self, put: m.Put) -> list[bytes]:
        """The values of a put's key on the slow node."""
        record = self.store.get(OBJECTS, storage_key(put.key, 1))
        return [x[dvv.PAYLOAD] for x in dvv.values_of(dvv.decode(record[CHECKSUM_BYTES:]))]


@pytest.fixture(params=[0, 1], ids=["coordinator", "replica"])
def manual_ring(request, engine, tmp_path, monkeypatch) -> Iterator[PrefetchManualRing]:
    manual_ring = PrefetchManualRing(request.param, tmp_path / "data", monkeypatch)
    yield manual_ring
    manual_ring.store.close(clean=False)


def test_a_disk_that_turns_slow_during_a_batch_blocks_only_a_few_reads(manual_ring):
    reads = manual_ring.slow_down_after(2)
    # The repeated key begins a second batch.
    puts = manual_ring.send_puts([CACHED, *range(ROWS), CACHED, *range(ROWS - 1, ROWS + 2)])
    assert len(reads) == 2 + 1 + SLOW_READS  # the first slow read is not timed
    assert manual_ring.answer(puts[0].req) is not None
    assert manual_ring.answer(puts[-1].req) is None
    manual_ring.finish_reads()
    assert [type(manual_ring.answer(put.req)) for put in puts] == [m.PutOk] * len(puts)
    for put in puts:
        assert sorted(manual_ring.payloads(put)) == sorted(
            x.value for x in puts if x.key == put.key
        )
    acks = [x for _, _, each in manual_ring.sent for x in expand(each) if type(x) is m.ReplicateOk]
    assert not any(ack.obj for ack in acks), "the puts of one key arrived in order"


def test_a_batch_on_a_slow_disk_blocks_no_read(manual_ring):
    manual_ring.disk.slow_down(manual_ring.store)
    reads = manual_ring.slow_down_after(0)
    puts = manual_ring.send_puts([*range(ROWS)])
    assert (reads, len(manual_ring.store.readers.queued)) == ([], ROWS)
    manual_ring.finish_reads()
    assert reads == []
    assert [type(manual_ring.answer(put.req)) for put in puts] == [m.PutOk] * ROWS
    assert manual_ring.nodes[manual_ring.primary].stats["puts_batched"] == ROWS
