"""Messages wait for their rows on a slow disk: which, in what order and within what bounds."""

from __future__ import annotations

import random
from collections.abc import Iterator

import msgspec
import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import DUE, HINTS, OBJECTS
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.core.node import Node
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record
from dynamo.embedded.pidfile import until
from dynamo.server.disk import prefetch
from dynamo.server.disk.prefetch import BEHIND_MS, CLIENT_RESERVE, READS_PER_MESSAGE, Prefetcher
from dynamo.storage import disk_store, open_store, space_policy
from dynamo.storage.prefetched_rows import SUBMITTED_MAX, UNCACHED
from dynamo.storage.read_speed import KEPT_S, SLOW_READS, TEST_S_MAX
from tests.nemesis.machines import NemesisProcessRing, preloaded
from tests.support.fakes.slow_reads import FakeDisk, ManualReaders
from tests.support.fakes.stub_node import write_settings
from tests.support.plugins.engines import ENGINES

pytestmark = pytest.mark.thorough

CLIENT, OTHER_CLIENT, PEER = b"client", b"other", "n2"
PARTITIONS, TIMEOUT_MS = 8, 5_000


def key(number: int) -> bytes:
    return full_key(b"default", b"%d" % number)


def row(number: int) -> bytes:
    return storage_key(key(number), PARTITIONS)


def request(kind, number: int, req: int = 1, **fields):
    """Return a message about a key, with empty values in all other required fields."""
    empty = {x.name: x.type() for x in msgspec.structs.fields(kind) if x.required}
    return kind(**empty | {"req": req, "timeout_ms": TIMEOUT_MS, "key": key(number)} | fields)


def forward(message) -> m.Forward:
    packed = msgspec.Raw(msgspec.msgpack.encode(message))
    return m.Forward(req=message.req, request=packed, ver=0, phase=0)


def keys_are(numbers, req: int = 1) -> m.KeysAre:
    return m.KeysAre(req=req, want=[row(x) for x in numbers], objs=[], upto=b"", counts=1)


class Rig:
    """A node of two, whose rows are cached only once they have been prefetched."""

    def __init__(self, tmp_path, monkeypatch) -> None:
        monkeypatch.setattr(disk_store, "ThreadPool", ManualReaders)
        self.disk = FakeDisk(monkeypatch)
        settings = write_settings(tmp_path, [7001, 7101, 7002, 7102], False, "")
        self.store = open_store(settings.data_dir, "fsync", "ring", "n1", cache_bytes=64 << 10)
        self.store._read_cached = lambda key: UNCACHED
        self.readers = self.store.readers
        members, cluster = settings.members, settings.cluster
        self.node = Node(
            settings.config, settings.me, members, cluster, self.store, random.Random(1)
        )
        self.node.cluster.closed = None
        self.prefetcher = Prefetcher(self.node, self.store)
        self.disk.slow_down(self.store)
        self.rejected, self.now_ms = [], 0

    def turn(self, *arrived) -> list:
        """Return the messages for the next step. Each that has arrived is (sender, message)."""
        inbox = [(sender, message, self.now_ms) for sender, message in arrived]
        if self.prefetcher.is_active:
            inbox = self.prefetcher.ready(inbox, self.rejected, self.now_ms)
        return [(sender, message) for sender, message, _ in inbox]

    def finish(self) -> list:
        ready = []
        while self.readers.unfinished:
            self.readers.wait()
            ready += self.turn()
        return ready

    def cache(self, number: int) -> None:
        self.turn((CLIENT, request(m.Get, number)))
        self.finish()


@pytest.fixture
def rig(engine, tmp_path, monkeypatch) -> Iterator[Rig]:
    rig = Rig(tmp_path, monkeypatch)
    yield rig
    rig.store.close(clean=False)


def test_each_request_waits_for_its_row_while_cached_requests_and_probes_pass(rig):
    rig.cache(0)
    cold = [(CLIENT, request(m.Get, 1)), (CLIENT, request(m.Put, 2))]
    cold += [(PEER, request(x, n)) for n, x in enumerate((m.Replicate, m.Fetch, m.AskId), 3)]
    cold += [(PEER, forward(request(m.Put, 6)))]
    others = [(CLIENT, request(m.Get, 0)), (PEER, request(m.Fetch, 0)), (PEER, m.Ping(1))]
    assert rig.turn(*cold, *others) == others
    assert len(rig.readers.queued) == len(cold)
    assert rig.prefetcher.must_wait(request(m.Get, 1))
    assert rig.prefetcher.must_wait(request(m.Get, 99))
    assert not rig.prefetcher.must_wait(request(m.Get, 0))
    assert rig.finish() == cold
    assert rig.node.stats["background_reads"] == 1 + len(cold)


def test_page_of_a_repair_delays_the_next_page_but_no_request(rig):
    rig.cache(0)
    pages = [(PEER, keys_are(range(1, 100))), (PEER, keys_are([], req=2))]
    fetch = (PEER, request(m.Fetch, 0))
    assert rig.turn(*pages, fetch) == [fetch]
    assert len(rig.readers.queued) == READS_PER_MESSAGE
    assert rig.finish() == pages


def test_message_that_arrives_in_chunks_waits_for_its_rows_too(rig):
    page = keys_are(range(3))
    data = msgspec.msgpack.encode(page)
    position = {"number": 1, "size": len(data), "offset": 0, "age_ms": 0, "is_write": False}
    chunk = m.Chunk(req=1, timeout_ms=TIMEOUT_MS, data=data, **position)
    rig.node.router._on_chunk(PEER, chunk, 0)
    assert rig.finish() == [(PEER, page)]


def test_step_hands_over_its_remaining_messages_once_reads_turn_out_to_be_slow(rig, monkeypatch):
    rig.disk.now_s += KEPT_S
    rig.turn()
    assert not rig.prefetcher.is_active
    monkeypatch.setattr(disk_store, "perf_counter", lambda: rig.disk.now_s)
    monkeypatch.setattr(space_policy, "perf_counter", lambda: rig.disk.now_s)
    monkeypatch.setattr(rig.store, "_read", lambda key: rig.disk.read(0.001))
    handler = (lambda client, get, _: rig.store.get(OBJECTS, row(get.req)), True, False)
    rig.node.router._client_handlers[m.Get] = handler
    gets = [(CLIENT, request(m.Get, x, x)) for x in range(20)]
    rig.node.router.handle([(*get, 0) for get in gets], 0)
    assert rig.finish() == gets[SLOW_READS + 1 :]
    assert not rig.node.turn.offers_inbox


def test_nothing_remains_once_reads_are_fast_again(rig):
    get = (CLIENT, request(m.Get, 1))
    rig.turn(get)
    rig.disk.now_s += KEPT_S
    assert rig.turn(get) + rig.finish() + rig.turn() == [get, get]
    assert not rig.prefetcher.is_active
    assert rig.store.peek(OBJECTS, row(1)) is UNCACHED


def test_write_also_waits_for_the_hint_and_the_index_entry_that_it_reads(rig, monkeypatch):
    index = rig.node.replica.expiry_index
    clock = [(bytes(dvv.ACTOR_BYTES), 1, [(bytes(16), 0, 1, 5, b"v")])]
    rig.store.put(OBJECTS, row(1), encode_record(row(1), dvv.encode(clock)))
    index.update(row(1), [], clock, (), 0)
    rig.node.hints.add(row(1), PEER, dvv.encode(clock), True, 0)
    rig.store.commit()
    for queue in index.queues.values():
        queue.counted = b"\xff"  # the value has expired
    spaces, read = [], rig.store._read_in_thread
    monkeypatch.setattr(rig.store.prefetched, "_read", lambda x: spaces.append(x[0]) or read(x))
    put = (CLIENT, request(m.Put, 1))
    assert rig.turn(put) + rig.finish() == [put]
    assert spaces == [OBJECTS, HINTS, DUE]
    monkeypatch.setattr(rig.store, "_read", pytest.fail)
    index.update(row(1), clock, [], (), 0)


def test_malformed_and_expired_messages_go_straight_to_the_step(rig):
    page = m.KeysAre(req=1, want=[7, None], objs=[[], 3, [4]], upto=b"", counts=1)
    arrived = [(PEER, forward(m.Status(1, 1, ""))), (PEER, page)]
    arrived.append((CLIENT, request(m.Get, 1, timeout_ms=0)))
    assert rig.turn(*arrived) == arrived


def test_row_that_cannot_be_decoded_is_left_to_the_step(rig):
    rig.node.replica.expiry_index.is_empty = False
    rig.store.put(OBJECTS, row(1), encode_record(row(1), b"invalid"))
    rig.store.commit()
    put = (CLIENT, request(m.Put, 1))
    assert rig.turn(put) + rig.finish() == [put]


def test_only_uncached_requests_of_busy_clients_are_rejected_while_the_disk_is_behind(rig):
    rig.cache(0)
    rig.turn(*((CLIENT, request(m.Get, x)) for x in range(1, 2 * SUBMITTED_MAX)))
    assert len(rig.readers.queued) == SUBMITTED_MAX
    rig.now_ms += BEHIND_MS + 1
    cached, uncached = (CLIENT, request(m.Get, 0)), (CLIENT, request(m.Get, 1_000))
    others = [(OTHER_CLIENT, request(m.Get, 2_000 + x)) for x in range(CLIENT_RESERVE)]
    assert rig.turn(cached, uncached, *others, (PEER, request(m.Fetch, 3_000))) == [cached]
    assert [x[:2] for x in rig.rejected] == [uncached]


@pytest.mark.parametrize(("bound", "limit"), [("HELD_MAX", 10), ("HELD_BYTES_MAX", 10_100)])
def test_at_the_bounds_clients_are_rejected_and_the_loop_waits_for_peers(
    rig, monkeypatch, bound, limit
):
    """Invariant B1."""
    monkeypatch.setattr(prefetch, bound, limit)
    puts = [(CLIENT, request(m.Put, x, value=bytes(1_000))) for x in range(10, 17)]
    assert rig.turn(*puts) == []
    assert [x[:2] for x in rig.rejected] == puts[5:]
    copies = [(PEER, request(m.Replicate, x, obj=bytes(1_000))) for x in range(20, 26)]
    assert rig.turn(*copies) == puts[:5] + copies


def test_stopping_node_holds_nothing(rig):
    first, second = (CLIENT, request(m.Put, 1)), (CLIENT, request(m.Put, 2))
    assert rig.turn(first) == []
    rig.node.cluster.closed = (m.NOT_READY, "draining")
    assert rig.turn(second) == [first, second]


def test_peers_learn_of_a_disk_whose_reads_stay_very_slow(rig):
    for seconds in [0.01] * 4 + [0.05] * 4:
        assert rig.node.step_times.speed(0).sync_us == 0
        rig.disk.slow_down(rig.store, seconds)
        rig.turn()
    assert rig.node.step_times.speed(0).sync_us == pytest.approx(50_000, abs=1)
    assert rig.node.step_times.speed(60_000).sync_us == 0


def random_message(rng: random.Random, req: int) -> tuple:
    """Return a sender, a message, and the number of its key or None."""
    number = rng.randrange(12)
    client, peer = rng.choice((CLIENT, OTHER_CLIENT)), rng.choice((PEER, "n3"))
    return rng.choice(
        [
            (client, request(rng.choice((m.Get, m.Put)), number, req), number),
            (peer, request(rng.choice((m.Replicate, m.Fetch, m.AskId)), number, req), number),
            (peer, forward(request(m.Put, number, req)), number),
            (peer, keys_are(rng.sample(range(30), rng.randrange(12)), req), None),
        ]
    )


def disturb(rig: Rig, rng: random.Random) -> None:
    """Advance some of the reads, in any order, and sometimes change the disk's speed."""
    for _ in range(rng.randrange(6)):
        if rig.readers.queued:
            rig.readers.run(rng.randrange(len(rig.readers.queued)))
        if rig.readers.running and rng.random() < 0.7:
            rig.readers.end(rng.randrange(len(rig.readers.running)))
    if rng.random() < 0.05:
        rig.disk.now_s += rng.choice((TEST_S_MAX, KEPT_S))
    elif rng.random() < 0.3:
        rig.disk.slow_down(rig.store)


@pytest.mark.parametrize("seed", range(4))
def test_messages_keep_their_order_and_see_the_latest_rows(rig, seed):
    """Invariant S5. The rows are so large that the cache holds only a few."""
    rng, waiting, truth = random.Random(seed), {}, {}

    def step(ready):
        for sender, message in ready:
            _, number = waiting.pop(message.req)
            earlier = [x for req, x in waiting.items() if req < message.req]
            if number is None:
                assert sender not in [x for x, _ in earlier]
                number = rng.randrange(12)  # a repair writes rows that are being read
            else:
                assert number not in [x for _, x in earlier]
            assert rig.store.get(OBJECTS, row(number)) == truth.get(number)
            if rng.random() < 0.1:
                rig.store.delete_range(OBJECTS, row(number), row(number) + b"\0")
                truth.pop(number, None)
            elif type(message) not in (m.Get, m.Fetch):
                truth[number] = rng.randbytes(4_000)
                rig.store.put(OBJECTS, row(number), truth[number])
        rig.store.write()

    for first in range(0, 600, 3):
        arrived = [random_message(rng, first + x) for x in range(rng.randrange(4))]
        waiting |= {message.req: (sender, number) for sender, message, number in arrived}
        step(rig.turn(*(x[:2] for x in arrived)))
        disturb(rig, rng)
    step(rig.finish())
    assert waiting == {}
    assert rig.store.prefetched.reads > 50


@pytest.mark.net
@pytest.mark.parametrize("kind", ENGINES)
def test_real_node_reads_in_threads_and_reports_it(kind, tmp_path):
    values = {f"k{number}": number for number in range(100)}
    with (
        preloaded(tmp_path, read_ms=2),
        NemesisProcessRing(1, tmp_path / "ring", kind) as ring,
        ring.client(timeout=30) as kv,
    ):
        kv.put_many(values, raise_on_error=True)
        assert [kv[name] for name in values] == [*values.values()]
        assert ring.background_reads() > 0

        def read_seconds() -> float:
            reports = ring._transport.status(ring._addresses(["n1"]), "metrics", 30.0)
            families = {x[0]: x[-1] for x in reports["n1"]["metrics"]}
            return families["dynamo_slow_read_seconds"][0][1]

        assert until(lambda: read_seconds() > 0, 30)
