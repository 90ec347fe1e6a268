"""Scans: pages from one node, the client's walk over partitions, and guarantees under faults."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import astuple, replace

import dynamo
import dynamo.sim
import dynamo.testing
from dynamo.client.calls.pacing import Pacing
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.calls.scan_cursors import RingFingerprint, from_cursor, to_cursor
from dynamo.client.calls.scan_pages import Listings
from dynamo.client.deadlines import SystemClock
from dynamo.client.errors import ConfigurationError, QuorumTimeout, ScanUnavailable
from dynamo.client.options import Options
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import CORRUPT, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.coordinator.row_search import RESPONSE_BYTES
from dynamo.core.coordinator.scanning import QUEUE_MAX, ROWS_MAX, VALUE_BYTES
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record, tree_hash
from dynamo.testing import Ring as SimRing
from tests.support.rings.manual.base import ManualRing, value_id

pytestmark = pytest.mark.thorough


# --- one page from one node ---------------------------------------------------------------------


def ask(
    manual_ring: ManualRing, via: str, partition: int, *, match: bytes = b"", start: bytes = b"",
    limit: int = 100, ver: int = 1, timeout_ms: int = 1_000, ms: int = 2,
) -> m.Message | None:  # fmt: skip
    manual_ring._req += 1
    message = m.Scan(manual_ring._req, timeout_ms, partition, ver, 0, match, start, limit)
    return manual_ring._ask(via, message, ms)


def page(
    manual_ring: ManualRing, via: str, partition: int, **options
) -> tuple[list[str], bytes, int]:
    """Return a page's keys without their bucket, its continuation, and whether it counts for a
    quorum.
    """
    answer = ask(manual_ring, via, partition, **options)
    assert answer is not None
    assert isinstance(answer, m.ScanIs), answer
    keys, upto, stamp = answer.keys, answer.upto, answer.stamp
    return [ring.split_key(key)[1].decode() for key in keys], upto, min(stamp, 1)


def filled(count: int = 40, **config) -> ManualRing:
    manual_ring = ManualRing(**config)
    for i in range(count):
        manual_ring.put("n1", f"v{i}", key=f"k{i}", ms=3)
    manual_ring.run(10)
    return manual_ring


def keys_of(manual_ring: ManualRing, partition: int, count: int = 40) -> list[str]:
    """Return the keys of a partition in storage order."""
    keys = [f"k{i}" for i in range(count) if manual_ring.partition(f"k{i}") == partition]
    return sorted(keys, key=manual_ring.storage_key)


def test_page_lists_the_keys_of_its_partition_in_storage_order():
    manual_ring = filled()
    for partition in range(8):
        assert page(manual_ring, "n2", partition) == (keys_of(manual_ring, partition), b"", 1)


def test_pages_follow_each_other_without_gap_or_repetition():
    manual_ring = filled()
    for partition in range(8):
        scanned, start = [], b""
        for _ in range(100):
            keys, start, _ = page(manual_ring, "n1", partition, start=start, limit=2)
            assert len(keys) <= 2
            scanned += keys
            if not start:
                break
        assert scanned == keys_of(manual_ring, partition)


def test_page_lists_only_keys_with_the_prefix():
    manual_ring = filled()
    match = manual_ring.full("k1")
    scanned = [
        key for partition in range(8) for key in page(manual_ring, "n1", partition, match=match)[0]
    ]
    assert sorted(scanned) == sorted(f"k{i}" for i in range(40) if f"k{i}".startswith("k1"))
    assert all(
        page(manual_ring, "n1", partition, match=b"\x05other")[0] == [] for partition in range(8)
    )


def test_filtered_rows_count_toward_the_page_limit():
    manual_ring = filled()
    partition = manual_ring.partition()
    keys, upto, _ = page(manual_ring, "n1", partition, match=b"\x07defaultother", limit=1)
    assert keys == []
    assert upto[:4] == manual_ring.storage_key(keys_of(manual_ring, partition)[0])[:4]


def test_tombstones_and_expired_values_are_left_out():
    manual_ring = ManualRing()
    manual_ring.put("n1", "v1")
    assert page(manual_ring, "n1", manual_ring.partition())[0] == ["k"]
    manual_ring.delete("n1", "gone")
    assert page(manual_ring, "n1", manual_ring.partition()) == ([], b"", 1)
    manual_ring.put("n1", "v2", key="short", ttl_ms=50)
    assert page(manual_ring, "n1", manual_ring.partition("short"))[0] == ["short"]
    manual_ring.run(60)
    assert page(manual_ring, "n1", manual_ring.partition("short"))[0] == []


def test_value_concurrent_with_a_tombstone_is_listed():
    manual_ring = ManualRing()
    context = manual_ring.context("n1")
    manual_ring.put("n1", "v1", mode=m.BLIND)
    manual_ring.delete("n1", "gone", mode=m.CAUSAL, context=context)
    assert page(manual_ring, "n1", manual_ring.partition())[0] == ["k"]


def test_fallback_node_lists_hinted_keys_but_does_not_count_toward_quorum():
    """R4: a fallback node's page is no evidence that other keys are absent."""
    manual_ring = ManualRing(nodes=4, exchange_ms=1_000_000)
    hint_target = manual_ring.owners()[2]
    spare = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.kill(hint_target)
    manual_ring.run(500)
    manual_ring.put(manual_ring.owners()[0], "v1")
    assert manual_ring.hints(spare) == 1
    assert page(manual_ring, spare, manual_ring.partition()) == (["k"], b"", 0)


def test_replica_that_also_holds_a_hint_lists_the_key_once():
    manual_ring = ManualRing(exchange_ms=1_000_000)
    hint_target = manual_ring.owners()[2]
    manual_ring.kill(hint_target)
    manual_ring.run(500)
    coordinator = manual_ring.owners()[0]
    manual_ring.put(coordinator, "v1")
    assert manual_ring.hints(coordinator) == 1
    assert page(manual_ring, coordinator, manual_ring.partition()) == (["k"], b"", 1)


def test_a_page_never_ends_between_the_two_rows_of_one_key():
    """The object row is a tombstone and the hint row has a value. A split between them lost the
    key.
    """
    manual_ring = ManualRing(nodes=4)
    owner = manual_ring.owners()[0]
    manual_ring.put(owner, "v1")
    manual_ring.delete(owner, "gone")
    node = manual_ring.nodes[owner]
    value = (value_id("v2"), 0, 1, 0, b"v2")
    node.hints.add(
        manual_ring.storage_key(),
        manual_ring.owners()[1],
        dvv.encode([(b"a" * 12, 1, [value])]),
        True,
        1,
    )
    manual_ring.lose = lambda src, dst, message: True  # prevents hinted handoff
    assert page(manual_ring, owner, manual_ring.partition(), limit=1, ms=1)[0] == ["k"]


def test_unsynced_replica_marks_its_page():
    manual_ring = filled(exchange_ms=1_000_000)
    manual_ring.kill("n3")
    manual_ring.wipe("n3")
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.start("n3")
    manual_ring.run(20)
    assert page(manual_ring, "n3", manual_ring.partition()) == ([], b"", 0)
    manual_ring.settle()
    assert page(manual_ring, "n3", manual_ring.partition()) == (
        keys_of(manual_ring, manual_ring.partition()),
        b"",
        1,
    )


def test_corrupt_record_is_quarantined_and_marks_the_page_unsynced():
    manual_ring = filled(exchange_ms=1_000_000)
    partition = manual_ring.partition("k7")
    store, storage_key = manual_ring.stores["n2"], manual_ring.storage_key("k7")
    record = store.get(OBJECTS, storage_key)
    # Corrupt the record but keep its checksum, so that the Merkle root does not change.
    store.put(OBJECTS, storage_key, record[:-1] + bytes([record[-1] ^ 1]))
    store.commit()
    manual_ring.lose = lambda src, dst, message: True
    keys, _, synced = page(manual_ring, "n2", partition, ms=1)
    assert keys == [key for key in keys_of(manual_ring, partition) if key != "k7"]
    assert synced == 0, "its silence about k7 is no evidence"
    assert store.get(CORRUPT, storage_key) is not None
    manual_ring.settle()
    assert page(manual_ring, "n2", partition) == (keys_of(manual_ring, partition), b"", 1)


@pytest.mark.parametrize(
    ("partition", "start", "limit", "text"),
    [
        (8, b"", 10, "partition 8 does not exist: the range is 0 to 7"),
        (-1, b"", 10, "partition -1 does not exist"),
        (1 << 40, b"", 10, "does not exist"),
        (2, b"\x00\x03abc", 10, "outside partition 2"),
        (2, b"\xff" * 2000, 10, "outside partition 2"),
        (2, b"\x00", 10, "outside partition 2"),
        (2, b"", 0, "must be 1 or more"),
        (2, b"", -5, "must be 1 or more"),
    ],
)
def test_invalid_page_request_is_rejected_and_the_node_keeps_serving(partition, start, limit, text):
    manual_ring = filled(4)
    answer = ask(manual_ring, "n1", partition, start=start, limit=limit)
    assert answer is not None
    assert (type(answer), answer.req, answer.code) == (m.Failed, manual_ring._req, m.INVALID)
    assert text in answer.text
    assert manual_ring.read("n1", key="k1") == ["v1"]


def test_unmatched_start_or_prefix_returns_an_empty_page():
    manual_ring = filled(8)
    assert page(manual_ring, "n1", 3, start=b"\x00\x03\xff\xff\xff")[0] == []
    assert page(manual_ring, "n1", 3, match=b"\xff" * 3000)[0] == []


def test_page_is_served_for_any_ownership_version():
    manual_ring = filled()
    partition = manual_ring.partition()
    for ver in (0, 1, 99):
        assert page(manual_ring, "n1", partition, ver=ver)[0] == keys_of(manual_ring, partition)


def test_page_is_stamped_with_the_ownership_version():
    manual_ring = filled(nodes=4)
    a, b, c = manual_ring.owners()
    (d,) = [name for name in manual_ring.names if name not in (a, b, c)]
    partition, table = manual_ring.partition(), manual_ring.nodes[b].table
    assert ask(manual_ring, b, partition).stamp == (1 << 2) << 8 | 3
    assert ask(manual_ring, d, partition).stamp == 0, "no owner"
    moved = ring.proposal(1, ring.DONE, (d, b, c), ())
    manual_ring.isolate(a, b)
    manual_ring.nodes[b].cluster.adopt(partition, moved)
    assert ask(manual_ring, b, partition).stamp == (moved.ver << 2 | ring.DONE) << 8 | 3
    assert table.owners(partition) == (d, b, c)
    manual_ring.nodes[a].cluster.adopt(partition, moved)
    assert ask(manual_ring, a, partition).stamp == 0, "an owner no more"


def full_partition(rows: int, key_bytes: int = 8, value_bytes: int = 4) -> tuple[ManualRing, int]:
    """Return one node with an average of `rows` rows in each of two partitions."""
    manual_ring = ManualRing(nodes=1, partitions=2)
    store, node = manual_ring.stores["n1"], manual_ring.nodes["n1"]
    for i in range(2 * rows):
        full = ring.full_key(b"default", b"%0*d" % (key_bytes, i))
        storage_key = ring.storage_key(full, 2)
        clock = [(b"a" * 12, 1, [(b"%016d" % i, 0, 1, 0, b"v" * value_bytes)])]
        record = encode_record(storage_key, dvv.encode(clock))
        store.put(OBJECTS, storage_key, record)
        node.replica.trees.change(storage_key, tree_hash(record), 1)
    store.commit()
    return manual_ring, 0


def test_page_row_count_is_capped():
    manual_ring, partition = full_partition(1_200)
    keys, upto, _ = page(manual_ring, "n1", partition, limit=1 << 60)
    assert len(keys) == ROWS_MAX
    assert upto == manual_ring.storage_key(keys[-1])


def test_a_page_is_bounded_in_bytes_of_rows_and_of_keys():
    manual_ring, partition = full_partition(60, value_bytes=100_000)
    keys, upto, _ = page(manual_ring, "n1", partition, limit=1_000)
    assert 10 <= len(keys) <= 12
    assert upto
    manual_ring, partition = full_partition(500, key_bytes=1_000)
    keys, upto, _ = page(manual_ring, "n1", partition, limit=1_000)
    assert sum(map(len, keys)) <= RESPONSE_BYTES + 1_010
    assert upto


def test_scans_take_a_bounded_share_of_a_step_and_puts_come_first():
    manual_ring, partition = full_partition(600)
    for _ in range(20):
        manual_ring._req += 1
        scan = m.Scan(manual_ring._req, 1_000, partition, 1, 0, b"", b"", 200)
        manual_ring.flying.append(("client", "n1", scan))
    first = manual_ring._req - 19
    manual_ring._req += 1
    manual_ring.flying.append(
        ("client", "n1", m.Get(manual_ring._req, 1_000, manual_ring.full("x"), 1, 0, 0, 0, 0))
    )
    manual_ring.run(1)
    assert manual_ring.answer() is not None, "the get did not wait for the scans"
    answered = sum(manual_ring.answer(req) is not None for req in range(first, first + 20))
    assert answered == 2, "256 rows a step, in whole pages"
    assert manual_ring.nodes["n1"].next_due_ms() <= manual_ring.now
    manual_ring.run(10)
    assert all(manual_ring.answer(req) is not None for req in range(first, first + 20))


def test_page_requests_beyond_the_queue_limit_are_rejected():
    manual_ring, partition = full_partition(300)
    reqs = []
    for _ in range(QUEUE_MAX + 5):
        manual_ring._req += 1
        reqs.append(manual_ring._req)
        scan = m.Scan(manual_ring._req, 10_000, partition, 1, 0, b"", b"", 1_000)
        manual_ring.flying.append(("client", "n1", scan))
    manual_ring.run(1)
    refused = [
        answer
        for req in reqs
        if (answer := manual_ring.answer(req)) and isinstance(answer, m.Failed)
    ]
    assert [answer.code for answer in refused] == [m.OVERLOADED] * 5
    assert all(answer.retry_after_ms > 0 for answer in refused), "it says when to come again"


def test_expired_page_requests_are_dropped():
    manual_ring, partition = full_partition(1_000)
    for _ in range(10):
        manual_ring._req += 1
        scan = m.Scan(manual_ring._req, 3, partition, 1, 0, b"", b"", 1_000)
        manual_ring.flying.append(("client", "n1", scan))
    manual_ring.run(20)
    stats = manual_ring.nodes["n1"].stats
    assert stats["scan_pages"] + stats["expired"] == 10
    assert stats["expired"] >= 6


# --- walks over manually stepped nodes ----------------------------------------------------------


class Walker:
    """Runs a walk's operations on the nodes of a `ManualRing`. Dead nodes do not respond."""

    def __init__(
        self,
        manual_ring: ManualRing,
        level: int = 0,
        after=None,
        match: bytes = b"",
        partial=False,
        **options,
    ):
        self.manual_ring = manual_ring
        self.asked: list[tuple[str, Op]] = []
        self.walk = ScanWalk(
            match, after, level, Pacing(Options(**options), SystemClock()),
            until=lambda timeout: manual_ring.now + 1_000,
            get=lambda full, count: Op(
                m.Get, full, manual_ring.now + 1_000, GetParams(count or level, 0, m.SLOPPY)
            ),
            clock=lambda: 0, partial=partial,
        )  # fmt: skip

    def run(self, op: Op) -> None:
        if op.kind is m.Wait:  # a timer, which expires at once
            op.done = True
            return
        manual_ring = self.manual_ring
        manual_ring._req += 1
        head = (manual_ring._req, 1_000)
        live = list(manual_ring.nodes)
        via = op.pin or next(iter(live), "")
        if op.kind == m.Get:
            via = next((name for name in manual_ring.owners_of(op.key) if name in live), "")
            head = (*head, op.key, 1, 0)
        self.asked.append((via, op))
        answer = None
        if via in live:
            manual_ring.flying.append(("client", via, op.kind(*head, *astuple(op.params))))
            for _ in range(200):
                manual_ring.run(1)
                answer = manual_ring.answer()
                if answer is not None:
                    break
        op.done = True
        if answer is None or isinstance(answer, m.Failed):
            op.error = QuorumTimeout(f"no answer of {via}")
        else:
            if op.kind == m.Ring:  # these nodes share an address, so give each its own
                members = [[name, host, i] for i, (name, host, _) in enumerate(answer.members, 1)]
                answer = replace(answer, members=members)
            op.response = answer

    def bring_in(self) -> None:
        """Run one fetch, as a driver would."""
        flow = self.walk.fetch()
        with suppress(StopIteration):
            ops = next(flow)
            while True:
                for op in ops:
                    self.run(op)
                ops = flow.send(ops)

    def fetch(self) -> list[str]:
        self.bring_in()
        scanned = iter(self.walk.take, None)
        return [ring.split_key(each.full)[1].decode() for each in scanned]

    def all(self) -> list[str]:
        return self.collect([])

    def collect(self, scanned: list[str]) -> list[str]:
        """Add keys to `scanned` until the walk completes or raises."""
        while not self.walk.complete:
            scanned += self.fetch()
        return scanned


@pytest.fixture
def manual_ring(monkeypatch) -> ManualRing:
    monkeypatch.setattr(
        ManualRing,
        "owners_of",
        lambda self, full: next(iter(self.nodes.values())).table.owners(
            ring.partition_of(full, self.config.partitions)
        ),
        raising=False,
    )
    return filled(exchange_ms=1_000_000, suspicion_ms=200)


def everything(count: int = 40) -> list[str]:
    return sorted(f"k{i}" for i in range(count))


def test_a_walk_yields_every_key_once_in_the_order_of_the_ring(manual_ring):
    scanned = Walker(manual_ring).all()
    assert scanned == sorted(scanned, key=manual_ring.storage_key)
    assert sorted(scanned) == everything()


def test_walk_of_an_empty_ring_completes():
    walker = Walker(ManualRing())
    assert walker.all() == []
    assert walker.walk.complete
    assert walker.walk.share == 1.0


def test_deleted_keys_are_not_yielded(manual_ring):
    manual_ring.delete("n1", "gone", key="k3")
    assert sorted(Walker(manual_ring).all()) == sorted({*everything()} - {"k3"})


@pytest.mark.parametrize("behind", ["n1", "n2", "n3"])
def test_key_missing_from_one_replica_is_yielded(manual_ring, behind):
    for key in everything():
        manual_ring.forget_row(behind, key)
    assert sorted(Walker(manual_ring).all()) == everything()


def test_deleted_key_on_a_stale_replica_is_not_yielded(manual_ring):
    manual_ring.isolate("n3")
    manual_ring.delete("n1", "gone", key="k5")
    assert "k5" in page(manual_ring, "n3", manual_ring.partition("k5"))[0]
    manual_ring.heal()
    assert "k5" not in Walker(manual_ring).all()


def test_scan_tolerates_one_of_three_replicas_down(manual_ring):
    manual_ring.kill("n2")
    walker = Walker(manual_ring)
    assert sorted(walker.all()) == everything()
    to_the_dead = sum(via == "n2" for via, _ in walker.asked)
    assert to_the_dead < 8, "an owner that is silent is not waited for at every arc"


def test_scan_fails_with_two_of_three_replicas_down(manual_ring):
    manual_ring.kill("n2")
    manual_ring.kill("n3")
    with pytest.raises(ScanUnavailable, match=r"2 replicas .* 1 did \(.*n2 no response") as info:
        Walker(manual_ring).all()
    error = info.value
    assert (error.required, error.received, error.asked) == (2, 1, 3)
    assert error.arc == 0
    assert error.retryable
    assert not error.maybe_applied


def test_partial_scan_reads_from_the_last_replica(manual_ring):
    manual_ring.isolate("n1")
    manual_ring.put("n1", "alone", key="only n1")
    manual_ring.heal()
    manual_ring.kill("n1")
    manual_ring.kill("n3")
    walker = Walker(manual_ring, 1, partial=True)
    assert sorted(walker.all()) == everything()
    assert walker.walk.missing == {"n1", "n3"}
    assert walker.walk.lost == 0
    pages = [via for via, op in walker.asked if op.kind == m.Scan and via != "n2"]
    assert len(pages) < 20, "who is away is not waited for at every arc"


def test_partial_scan_misses_nothing_when_a_quorum_is_up(manual_ring):
    for key in everything():
        manual_ring.forget_row("n1", key)
    manual_ring.kill("n3")
    walker = Walker(manual_ring, 1, partial=True)
    assert sorted(walker.all()) == everything()
    assert walker.walk.missing == set()
    assert {op.params.r for _, op in walker.asked if op.kind == m.Get} == {2}


def test_partial_scan_counts_partitions_with_no_live_replica(monkeypatch):
    manual_ring = filled(nodes=5, exchange_ms=1_000_000, suspicion_ms=200)
    table = manual_ring.nodes["n1"].table
    gone = table.owners(0)
    left = [name for name in manual_ring.names if name not in gone]
    monkeypatch.setattr(ManualRing, "owners_of", lambda self, full: left, raising=False)
    held = [
        partition for partition in range(table.partitions) if {*table.owners(partition)} - {*gone}
    ]
    for name in gone:
        manual_ring.kill(name)
    walker = Walker(manual_ring, 1, partial=True)
    scanned = walker.all()
    assert sorted(scanned) == [key for key in everything() if manual_ring.partition(key) in held]
    assert 0 < walker.walk.lost == table.partitions - len(held)


def test_partial_scan_fails_when_all_nodes_are_down(manual_ring):
    for name in ("n1", "n2", "n3"):
        manual_ring.kill(name)
    with pytest.raises(QuorumTimeout):
        Walker(manual_ring, 1, partial=True).all()


def test_failed_walk_resumes_from_its_cursor(manual_ring):
    walker = Walker(manual_ring)
    scanned = walker.fetch()
    manual_ring.kill("n2")
    manual_ring.kill("n3")
    with pytest.raises(ScanUnavailable) as info:
        walker.collect(scanned)
    error = info.value
    assert 0 < len(scanned) < 40
    assert error.cursor == walker.walk.cursor
    assert not walker.walk.complete
    for name in ("n2", "n3"):
        manual_ring.start(name)
    manual_ring.settle()
    again = Walker(manual_ring, after=error.cursor).all()
    assert sorted(scanned + again) == everything(), "and nothing twice"
    scanned += walker.all()
    assert sorted(scanned) == everything(), "the walk itself goes on, too"


def test_wiped_replica_does_not_count_until_it_has_synced(manual_ring):
    manual_ring.kill("n3")
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    manual_ring.start("n2")
    manual_ring.run(20)
    with pytest.raises(ScanUnavailable, match="n2 not synced"):
        Walker(manual_ring).all()
    manual_ring.start("n3")
    manual_ring.settle()
    assert sorted(Walker(manual_ring).all()) == everything()


def test_pages_form_a_quorum_only_with_the_same_ownership_version(manual_ring):
    """X2. Otherwise, replicas from before and after a move could form a quorum that misses writes
    acknowledged by the other replicas.
    """
    walker = Walker(manual_ring)
    walker.fetch()
    old, new, few = 4 << 8 | 3, 9 << 8 | 3, 4 << 8 | 1

    def enough(*stamps):
        listings = Listings((0, b""), 1, 0)
        listings.stamps[0] = dict(zip(manual_ring.names, stamps, strict=False))
        return walker.walk._enough(0, listings)

    assert enough(old, old)
    assert not enough(old, new, 0)
    assert not enough(0, 0, 0)
    assert enough(old, new, new)
    assert enough(few), "of one owner, one is enough"
    assert not enough(new), "of three it is not, however many the walk knew of"


def gets_of(walker: Walker) -> list[str]:
    return [ring.split_key(op.key)[1].decode() for _, op in walker.asked if op.kind is m.Get]


def test_only_large_or_differing_values_need_a_get(manual_ring):
    manual_ring.put("n1", "x" * (VALUE_BYTES + 1), key="large", put_id="large")
    manual_ring.delete("n1", "deleted", key="k2")
    manual_ring.lose = lambda src, dst, message: dst == "n3"
    manual_ring.put("n1", "newer", key="k1")
    manual_ring.heal()
    walker = Walker(manual_ring)
    assert sorted(walker.all()) == sorted({*everything(), "large"} - {"k2"})
    assert sorted(gets_of(walker)) == ["k1", "large"]


def test_scan_needs_no_get_while_a_replica_stays_down(manual_ring):
    manual_ring.kill("n2")
    walker = Walker(manual_ring)
    assert sorted(walker.all()) == everything()
    assert len(gets_of(walker)) < len(everything()) / 2


def test_scan_returns_the_same_entries_as_reads():
    with SimRing(nodes=3) as simulated:
        kv = simulated.client()
        kv.put("expiring", 1, ttl=60)
        kv.put("expired", 1, ttl=0.01)
        kv.counter("counter").increment(3)
        for value in "ab":
            kv.put("siblings", value, context=None)
        simulated.advance(1)
        entries = list(kv.scan())
        assert sorted(entry.key for entry in entries) == ["counter", "expiring", "siblings"]
        for entry in entries:
            read = kv.read(entry.key)
            fields = ("siblings", "context", "expires_at", "degraded")
            assert [getattr(entry, x) for x in fields] == [getattr(read, x) for x in fields]


@pytest.mark.parametrize("match", [b"\x07default000012", b"\x07default0000", b"\x05other"])
def test_search_by_key_finds_the_same_keys_in_fewer_pages(match):
    manual_ring, partition = full_partition(5_000)
    manual_ring.nodes["n1"].replica.trees.tree(partition).buckets = None
    stored = [
        key[4:] for key, _ in manual_ring.stores["n1"].scan(OBJECTS, *ring.partition_range(0))
    ]
    listed, start, pages = [], b"", 0
    while start or not pages:
        response = ask(manual_ring, "n1", partition, match=match, start=start, limit=256)
        assert len(response.keys) <= 256
        listed, start, pages = listed + response.keys, response.upto, pages + 1
    assert listed == [key for key in stored if key.startswith(match)]
    assert pages == 3 or len(listed) == len(stored)


def test_large_rows_are_not_skipped_by_key():
    """RocksDB reads the values of the keys that it skips."""
    manual_ring, partition = full_partition(200, value_bytes=20_000)
    manual_ring.nodes["n1"].replica.trees.tree(partition).buckets = None
    assert page(manual_ring, "n1", partition, match=b"\x05other", limit=256)[1]


def test_r_all_requires_every_replica(manual_ring):
    assert sorted(Walker(manual_ring, m.ALL).all()) == everything()
    manual_ring.kill("n2")
    with pytest.raises(ScanUnavailable, match="3 replicas"):
        Walker(manual_ring, m.ALL).all()


def test_r_above_the_replication_factor_is_rejected(manual_ring):
    with pytest.raises(ConfigurationError, match="r=4, but the ring keeps 3"):
        Walker(manual_ring, 4).fetch()


def test_a_scan_through_one_node_lists_the_keys_of_all_replicas(manual_ring):
    for key in everything():
        manual_ring.forget_row("n1", key)
    walker = Walker(manual_ring, via="n1")
    assert sorted(walker.all()) == everything()
    assert {via for via, op in walker.asked if op.kind is m.Scan} == {"n1"}


def test_a_scan_through_one_node_needs_a_quorum(manual_ring):
    manual_ring.kill("n2")
    assert sorted(Walker(manual_ring, via="n1").all()) == everything()
    manual_ring.kill("n3")
    with pytest.raises(ScanUnavailable):
        Walker(manual_ring, via="n1").all()


def test_a_scan_through_one_node_of_a_simulated_ring_survives_a_crash():
    with dynamo.sim.Ring(nodes=5, seed=1) as simulated:
        kv = simulated.client(via="n1")
        kv.put_many(dict.fromkeys(everything(), 1)).check()
        simulated.kill("n3")
        assert sorted(entry.key for entry in kv.scan()) == everything()


def test_the_cursor_after_any_key_yields_exactly_the_rest(manual_ring):
    order = Walker(manual_ring).all()
    walker = Walker(manual_ring)
    for taken in range(len(order)):
        while (scanned := walker.walk.take()) is None:
            walker.bring_in()
        assert ring.split_key(scanned.full)[1].decode() == order[taken]
        if taken % 7 == 0:
            assert Walker(manual_ring, after=walker.walk.cursor).all() == order[taken + 1 :]
    assert Walker(manual_ring, after=walker.walk.cursor).all() == []


def test_walk_interrupted_during_a_fetch_loses_nothing(manual_ring):
    """After Ctrl-C or cancellation, keys that were listed but not yet read must be
    yielded later.
    """
    walker = Walker(manual_ring)
    scanned: list[str] = []
    for stop_after in range(60):
        flow = walker.walk.fetch()
        done = 0
        try:
            ops = next(flow)
            while done < stop_after % 9:
                for op in ops:
                    walker.run(op)
                done += 1
                ops = flow.send(ops)
        except StopIteration:
            pass
        flow.close()
        scanned += [ring.split_key(f.full)[1].decode() for f in iter(walker.walk.take, None)]
    assert sorted(scanned) == everything()


def test_pages_of_different_length_are_merged_up_to_the_shortest(manual_ring):
    """One replica returns short pages. The keys beyond them are listed again, but yielded once."""
    real = Walker.run

    def short(self, op: Op) -> None:
        if op.kind == m.Scan and op.pin == "n3":
            op.params = replace(op.params, limit=1, node="", groups=0)
        real(self, op)

    walker = Walker(manual_ring)
    walker.run = short.__get__(walker)
    assert sorted(walker.all()) == everything()


@pytest.mark.parametrize("bad", [[b""], [5], [b"\x07default"], ["text"], [b"\x07defaultzzz"]])
def test_replica_that_returns_malformed_keys_is_ignored(manual_ring, bad):
    real = Walker.run

    def lying(self, op: Op) -> None:
        real(self, op)
        if op.kind == m.Scan and op.pin == "n3" and op.response is not None:
            keys = [
                key
                for key in bad
                if type(key) is not bytes or partition_of_key(key) != op.params.partition
            ]
            op.response = replace(op.response, keys=keys or [b""], stamps=[op.response.stamp])

    def partition_of_key(key: bytes) -> int:
        return ring.partition_of(key, 8) if key else -1

    walker = Walker(manual_ring)
    walker.run = lying.__get__(walker)
    assert sorted(walker.all()) == everything()


def test_replica_whose_cursor_does_not_advance_does_not_stall_the_walk(manual_ring):
    real = Walker.run

    def turning(self, op: Op) -> None:
        real(self, op)
        if op.kind == m.Scan and op.pin == "n3" and op.response is not None and op.params.start:
            op.response = replace(op.response, upto=op.params.start, stamp=1)

    walker = Walker(manual_ring)
    walker.run = turning.__get__(walker)
    assert sorted(walker.all()) == everything()


def test_a_read_that_fails_stops_the_walk_before_its_key(manual_ring):
    order = Walker(manual_ring).all()
    real = Walker.run
    bad = order[10]
    manual_ring.forget_row("n1", bad)  # the replicas must differ for a get to be sent

    def failing(self, op: Op) -> None:
        if op.kind == m.Get and op.key == manual_ring.full(bad):
            op.done, op.error = True, QuorumTimeout("too few answers", required=2, received=1)
        else:
            real(self, op)

    walker = Walker(manual_ring)
    walker.run = failing.__get__(walker)
    scanned: list[str] = []
    with pytest.raises(ScanUnavailable, match="too few answers") as info:
        walker.collect(scanned)
    assert scanned == order[:10]
    assert info.value.key == bad
    assert isinstance(info.value.__cause__, QuorumTimeout)
    assert Walker(manual_ring, after=info.value.cursor).all() == order[10:]


def test_cursors_are_checked():
    cursor = to_cursor(8, (3, b"\x00\x03xy\x01az"), b"\x01a")
    assert from_cursor(cursor, b"\x01a") == (8, (3, b"\x00\x03xy\x01az"), RingFingerprint())
    for text in ("", "zzz", cursor[:-2], "é", cursor.swapcase(), "A" * 400):
        with pytest.raises(ConfigurationError, match="is not a cursor"):
            from_cursor(text, b"\x01a")
    with pytest.raises(ConfigurationError, match="another bucket or another prefix"):
        from_cursor(cursor, b"\x01b")


def test_cursor_for_a_different_partition_count_is_rejected(manual_ring):
    with pytest.raises(ConfigurationError, match=r"64 partitions, but .* has 8"):
        Walker(manual_ring, after=to_cursor(64, (3, b""), b"")).fetch()


@pytest.mark.parametrize(
    ("one", "other", "differs"),
    [
        (RingFingerprint(b"a"), RingFingerprint(b"b"), True),
        (RingFingerprint(b"a"), RingFingerprint(), False),
        (RingFingerprint(b"a", (1, 2)), RingFingerprint(b"a", (3, 4)), True),
        (RingFingerprint(b"a", (1, 2)), RingFingerprint(b"a", (3, 2)), False),
        (RingFingerprint(b"a", (1, 2)), RingFingerprint(b"a"), False),
    ],
)
def test_rings_differ_in_their_tags_or_in_all_of_their_founders(one, other, differs):
    assert one.differs_from(other) is other.differs_from(one) is differs


def test_fake_and_simulated_rings_refuse_each_others_cursors():
    with dynamo.sim.Ring(nodes=1) as one, dynamo.sim.Ring(nodes=1) as two:
        fakes = dynamo.testing.FakeClient(), dynamo.testing.FakeClient()
        for kv, other in (one.client(), two.client()), fakes:
            kv.put_many({"a": 1, "b": 2})
            next(scan := kv.scan())
            assert len(list(kv.scan(after=scan.cursor))) == 1
            with pytest.raises(ConfigurationError, match="another ring"):
                next(other.scan(after=scan.cursor))


def test_read_ahead_is_bounded_by_bytes():
    manual_ring = ManualRing()
    ManualRing.owners_of = lambda self, full: self.names  # type: ignore[attr-defined]
    try:
        for i in range(60):
            manual_ring.put("n1", "x" * 1_000_000, key=f"k{i}", put_id=f"p{i}", ms=3)
        manual_ring.run(50)
        walker = Walker(manual_ring)
        sizes = []
        while not walker.walk.complete:
            sizes.append(len(walker.fetch()))
    finally:
        del ManualRing.owners_of  # type: ignore[attr-defined]
    assert sum(sizes) == 60
    assert max(sizes) <= 16, sizes
    assert max(sizes[2:]) <= 8, "8 MiB of values at a time, once their size is known"


# --- the clients, on simulated nodes ------------------------------------------------------------


def test_a_scan_of_a_bucket_yields_entries():
    with SimRing(nodes=4, seed=1) as sim, sim.client() as kv:
        kv.put_many({f"user:{i}": {"i": i} for i in range(300)}, context=None)
        kv["other"] = 1
        people = kv.bucket("people")
        people[b"\xff"] = "bytes"
        people["x"] = "text"
        scanned = {entry.key: entry.value for entry in kv.scan("user:")}
        assert scanned == {f"user:{i}": {"i": i} for i in range(300)}
        assert {entry.key: entry.value for entry in people.scan()} == {
            b"\xff": "bytes",
            "x": "text",
        }
        assert [entry.key for entry in people.scan(b"\xff")] == [b"\xff"]
        assert len(list(kv.scan(b""))) == 301
        assert list(kv.bucket("none").scan()) == []


def test_a_scan_shows_siblings_and_its_context_replaces_them():
    with SimRing(nodes=3, seed=2) as sim, sim.client() as kv:
        kv.put("cart", ["tea"], context=None)
        kv.put("cart", ["jam"], context=None)
        (entry,) = kv.scan()
        assert entry.conflict
        assert sorted(entry.siblings) == [["jam"], ["tea"]]
        kv.put("cart", ["both"], context=entry.context)
        assert kv["cart"] == ["both"]


def test_only_yielded_entries_count_as_read():
    """A put must not replace siblings that were only prefetched and never shown to the caller."""
    with SimRing(nodes=3, seed=3) as sim, sim.client() as kv, sim.client() as other:
        for i in range(4):
            other.put(f"k{i}", 1, context=None)
            other.put(f"k{i}", 2, context=None)
        with kv.scan() as scan:
            seen = next(scan).key
        kv[seen] = "over both"
        assert kv[seen] == "over both"
        unseen = next(f"k{i}" for i in range(4) if f"k{i}" != seen)
        kv[unseen] = "beside both"
        assert sorted(kv.read(unseen).siblings, key=str) == [1, 2, "beside both"]


def test_closed_scan_can_be_resumed_from_its_cursor():
    with SimRing(nodes=3, seed=4) as sim, sim.client() as kv:
        kv.put_many({f"k{i}": i for i in range(200)}, context=None)
        with kv.scan() as scan:
            first = [next(scan).key for _ in range(77)]
        assert not scan.complete
        assert 0 < scan.share < 1
        assert list(scan) == [], "it was closed"
        rest = kv.scan(after=scan.cursor)
        scanned = first + [entry.key for entry in rest]
        assert sorted(scanned) == sorted(f"k{i}" for i in range(200))
        assert rest.complete
        assert list(kv.scan(after=rest.cursor)) == []


def test_undecodable_value_raises_and_the_scan_continues():
    class Secret:
        name, tag = "secret", 200

        def encode(self, value):
            return value.encode()

        def decode(self, data):
            return data.decode()

    with SimRing(nodes=3, seed=5) as sim, sim.client() as kv:
        kv.put_many({f"k{i}": i for i in range(20)}, context=None)
        kv.bucket("default", codec=Secret())["odd"] = "whisper"
        scan, scanned, odd = kv.scan(), [], []
        while not scan.complete:
            try:
                for entry in scan:
                    scanned.append(entry.key)
            except dynamo.CodecError as error:
                odd.append(error.key)
        assert sorted(scanned) == sorted(f"k{i}" for i in range(20))
        assert odd == ["odd"]


def test_deadline_block_applies_to_each_fetch_of_a_scan():
    with SimRing(nodes=3, seed=8) as sim, sim.client(timeout=10.0) as kv:
        kv.put_many({f"k{i}": i for i in range(50)}, context=None)
        with dynamo.deadline(0.5):
            assert len(list(kv.scan())) == 50
        for name in sim.nodes:
            sim.kill(name)
        began = sim.now
        with dynamo.deadline(0.5), pytest.raises(dynamo.DynamoError):
            list(kv.scan())
        assert sim.now - began < 1.0


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"prefix": 5}, dynamo.WrongType, "keys must be str or bytes"),
        ({"after": b"x"}, dynamo.WrongType, "after= must be a cursor"),
        ({"after": "nonsense"}, ConfigurationError, "is not a cursor"),
        ({"r": 0}, ConfigurationError, "r must be"),
    ],
)
def test_bad_arguments_are_refused_at_the_call(arguments, error, text):
    with SimRing(nodes=3) as sim, sim.client() as kv, pytest.raises(error, match=text):
        kv.scan(**arguments)


def test_len_iter_and_clear_raise_and_suggest_alternatives():
    with SimRing(nodes=3) as sim, sim.client() as kv:
        for refused in (len, iter, lambda bucket: bucket.clear()):
            with pytest.raises(dynamo.WrongType, match=r"scan\(\)|delete_all"):
                refused(kv)


def test_asyncio_scan_resumes_and_can_be_cancelled():
    async def walk(kv: dynamo.AsyncClient) -> list[str]:
        await kv.put_many({f"k{i}": i for i in range(100)}, context=None)
        scan = kv.scan("k")
        async with scan:
            first = [(await anext(scan)).key for _ in range(30)]
        scanned = first + [entry.key async for entry in kv.scan("k", after=scan.cursor)]
        task = asyncio.ensure_future(anext(kv.scan()))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await kv.get("k1") == 1, "a scan that is cancelled leaves no debris"
        return sorted(map(str, scanned))

    with SimRing(nodes=3, seed=6) as sim:
        (scanned,) = sim.run_async(walk)
    assert scanned == sorted(f"k{i}" for i in range(100))


# --- guarantees under faults --------------------------------------------------------------------


class Ledger:
    """The outcomes that writers observed. Times are in virtual milliseconds."""

    def __init__(self) -> None:
        self.acknowledged: dict[str, int] = {}
        self.written: dict[str, None] = {}
        self.deleting: dict[str, int] = {}  # a delete was started, and may have been applied
        self.deleted: dict[str, int] = {}  # a delete was acknowledged
        self.writers = 0

    def write(self, sim: SimRing, name: str, count: int):
        """Return an actor that writes its own keys with strict quorums, and deletes some of them.

        Each call has one attempt, because a retry across a network partition can resurrect a value
        (D5).
        """

        def act(kv: dynamo.Client) -> None:
            kv = kv.with_options(tries=1)
            for i in range(count):
                key = f"{name}-{i}"
                self.written[key] = None
                try:
                    kv.put(key, key, context=None, sloppy=False)
                except dynamo.DynamoError:
                    continue
                self.acknowledged[key] = sim.now_ms
                if i % 5 == 0:
                    self.deleting[key] = sim.now_ms
                    try:
                        kv.delete(key, sloppy=False)
                    except dynamo.DynamoError:
                        continue
                    self.deleted[key] = sim.now_ms
            self.writers -= 1

        self.writers += 1
        return act

    def judge(self, began_ms: int, ended_ms: int, scanned: list[str]) -> None:
        """Check that a completed scan met its guarantees."""
        assert len(scanned) == len(set(scanned)), "a key came twice"
        must = {
            key
            for key, at_ms in self.acknowledged.items()
            if at_ms < began_ms and self.deleting.get(key, ended_ms) >= ended_ms
        }
        assert not must - set(scanned), "acknowledged before, not deleted, and missed"
        assert not set(scanned) - set(self.written), "a key that nobody has written"
        gone = {key for key, at_ms in self.deleted.items() if at_ms < began_ms}
        assert not gone & set(scanned), "a key whose deletion was acknowledged before"


@pytest.mark.parametrize(
    ("faults", "seed"),
    [
        ("mild", 1),
        ("storm", 3),
        (["wipe", "kill"], 6),
        pytest.param("storm", 4, marks=pytest.mark.slow),
        pytest.param("mild", 2, marks=pytest.mark.slow),
        pytest.param("storm", 5, marks=pytest.mark.slow),
    ],
)
def test_a_scan_misses_nothing_that_was_acknowledged_and_shows_no_phantom(faults, seed):
    ledger = Ledger()
    complete = errors = 0

    def scanner(kv: dynamo.Client) -> None:
        nonlocal complete, errors
        while ledger.writers:
            began_ms, scanned = sim.now_ms, []
            scan = kv.scan()
            for _ in range(200):
                try:
                    for entry in scan:
                        scanned.append(entry.key)
                    break
                except dynamo.DynamoError as error:  # too few replicas: resume the scan
                    errors += 1
                    if isinstance(error, ScanUnavailable) and errors % 2:
                        scan = kv.scan(after=error.cursor)
                    sim.advance(0.05)
            if scan.complete:
                complete += 1
                ledger.judge(began_ms, sim.now_ms, scanned)

    with SimRing(nodes=5, seed=seed, faults=faults, partitions=16) as sim:
        writers = [ledger.write(sim, f"w{i}", 60) for i in range(3)]
        sim.run(*writers, scanner, scanner)
        sim.heal()
        sim.wait_converged(60)
        with sim.client() as kv:
            began_ms = sim.now_ms
            ledger.judge(began_ms, began_ms + 1, [entry.key for entry in kv.scan()])
    assert complete >= 2, (complete, errors)


def test_scan_checker_detects_violations():
    ledger = Ledger()
    ledger.written = dict.fromkeys("abc")
    ledger.acknowledged = {"a": 5, "b": 5}
    ledger.deleting = ledger.deleted = {"b": 6}
    ledger.judge(10, 20, ["a", "c"])
    for scanned in ([], ["a", "a"], ["a", "x"], ["a", "b"]):
        with pytest.raises(AssertionError):
            ledger.judge(10, 20, scanned)


def test_partial_results_require_partial_true() -> None:
    with SimRing(nodes=3, seed=1) as ring:
        kv = ring.client()
        for number in range(30):
            kv[f"k{number}"] = number
        ring.wait_converged()
        ring.kill("n1")
        ring.kill("n3")
        ring.advance(3)
        with pytest.raises(dynamo.ScanUnavailable):
            list(kv.scan(r=1))
        scan = kv.scan(partial=True)
        assert {entry.key for entry in scan} == {f"k{number}" for number in range(30)}
        assert scan.missing == {"n1", "n3"}


# --- low consistency levels ---------------------------------------------------------------------

KEYS = {f"k{number}": number for number in range(40)}


@pytest.mark.parametrize("where", ["ring", "bucket", "client"])
@pytest.mark.parametrize("size", [1, VALUE_BYTES])
def test_scan_and_delete_all_at_r_1_cover_the_writes_that_a_replica_missed(where, size) -> None:
    with SimRing(nodes=3, seed=1, partitions=8, r=1 if where == "ring" else 2) as ring:
        kv = ring.client(r=1) if where == "client" else ring.client()
        if where == "bucket":
            kv.set_properties(r=1)
        kv.put_many(dict.fromkeys(list(KEYS)[::2], "old")).check()
        ring.wait_converged()
        items = dict.fromkeys(KEYS, "x" * size)
        writer = ring.client(via="n1")
        writer.get_many(KEYS)
        ring.partition(["n3"])
        writer.put_many(items, pw=2, sloppy=False).check()
        assert {entry.key: entry.value for entry in kv.scan()} == items
        assert {entry.key: entry.value for entry in kv.scan(partial=True)} == items
        assert kv.delete_all() == len(KEYS)
        ring.heal()
        ring.wait_converged()
        assert not list(kv.scan())


@pytest.mark.invariant("X2")
@pytest.mark.quick
def test_scan_at_a_default_of_w_1_needs_every_replica() -> None:
    with SimRing(nodes=3, seed=1, partitions=8, w=1) as ring:
        kv = ring.client()
        ring.wait_converged()
        ring.partition(["n3"])
        ring.client(via="n3").put_many(KEYS, sloppy=False).check()
        with pytest.raises(ScanUnavailable):  # n3 lists the keys, but no read reaches all replicas
            list(kv.scan())
        scan = kv.scan(partial=True)
        assert len(list(scan)) == len(KEYS) or scan.missing
        ring.kill("n3")
        with pytest.raises(ScanUnavailable):
            list(kv.scan())
        with pytest.raises(ScanUnavailable):
            kv.delete_all()
