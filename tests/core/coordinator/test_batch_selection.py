"""Which puts form a batch. `PairedManualRing` also checks that each gets its usual response."""

from __future__ import annotations

from typing import Any

import pytest

from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.batch_messages import expand
from dynamo.core.base.spaces import CORRUPT, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.coordinator import batches
from dynamo.core.coordinator.failback import FAILBACK_MS
from dynamo.core.values import crdt
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.paired import REPLICAS, PairedManualRing, one_partition

# Everything else in `m.Put` must take the general path, including what is added later.
SAFE_FLAGS = (m.ALLOW_LOST, m.SLOPPY, m.PLAIN, m.RESERVE, m.IF_SAME, m.NO_TTL, m.ALWAYS_AVAILABLE)
SAFE_FLAGS += (m.KEEP_NO_TTL,)
SAFE_FIELDS = (
    *("req", "timeout_ms", "key", "ver", "phase", "mode", "context", "put_id", "w", "flags"),
    *("ttl_ms", "value", "expires_ms", "reservation", "routing", "omit", "seen_ms"),
)


@pytest.fixture
def manual_ring() -> PairedManualRing:
    return one_partition()


def batched(manual_ring: PairedManualRing, puts: list[m.Put], via: str = "n1") -> int:
    """Send puts in one frame, and return how many of them were in a batch."""
    before = manual_ring.count("puts_batched")
    manual_ring.send(via, puts)
    manual_ring.compare_contents()
    return manual_ring.count("puts_batched") - before


def new_puts(
    manual_ring: PairedManualRing, count: int, bucket: bytes = b"default", **fields: Any
) -> list[Any]:
    return [manual_ring.new_put(key, **fields) for key in manual_ring.keys_of("n1", count, bucket)]


def batch_sizes(manual_ring: PairedManualRing) -> list[int]:
    """The number of rows in each message that n2 was sent, in order."""
    sent = [x for _, to, x in manual_ring.sent if to == "n2"]
    kinds = m.ReplicateBatch | m.Replicate
    return [len(expand(x)) for x in sent if isinstance(x, kinds)][1:]  # after the ring's first row


def test_a_frame_of_puts_takes_one_message_and_one_acknowledgement_per_replica(manual_ring):
    puts, before = new_puts(manual_ring, 5), len(manual_ring.sent)
    assert [type(x) for x in manual_ring.send("n1", puts)] == [m.PutOk] * 5
    sent = [
        (src, to, type(x)) for src, to, x in manual_ring.sent[before:] if type(x) in m.ROW_MESSAGES
    ]
    assert sorted(sent, key=repr) == [
        *[("n1", to, m.ReplicateBatch) for to in ("n2", "n3")],
        *[(src, "n1", m.BatchOk) for src in ("n2", "n3")],
    ]
    assert (
        manual_ring.nodes["n1"].operations.pending,
        manual_ring.nodes["n1"].budget.bytes_held,
    ) == ({}, 0)
    assert manual_ring.nodes["n1"].operations.next_due_ms() is None


def test_only_the_declared_flags_are_batched(manual_ring):
    for flag in [1 << bit for bit in range(40)]:
        puts = new_puts(manual_ring, 2, b"%d" % flag, flags=m.SLOPPY | flag)
        assert batched(manual_ring, puts) == (2 if flag in SAFE_FLAGS else 0), flag


@pytest.mark.parametrize("field", [x for x in m.Put.__struct_fields__ if x not in SAFE_FIELDS])
def test_a_put_with_an_undeclared_field_is_not_batched(manual_ring, field):
    option = {field: (bytes(16),) if field == "replaces" else 1}
    assert batched(manual_ring, new_puts(manual_ring, 2, **option)) == 0
    first, second, third = manual_ring.keys_of("n1", 3, b"other")
    puts = [
        manual_ring.new_put(first),
        manual_ring.new_put(second),
        manual_ring.new_put(third, **option),
    ]
    assert batched(manual_ring, puts) == 2


def test_invalid_modes_and_puts_to_the_substitute_of_a_running_primary_are_not_batched(manual_ring):
    assert batched(manual_ring, new_puts(manual_ring, 2, mode=3)) == 0
    assert batched(manual_ring, new_puts(manual_ring, 2, routing=m.SUBSTITUTE), via="n2") == 0
    assert batched(manual_ring, new_puts(manual_ring, 2, b"other", routing=m.PREFERRED)) == 2


def test_a_batch_ends_at_its_number_of_puts(manual_ring):
    batched(manual_ring, new_puts(manual_ring, batches.BATCH_PUTS_MAX + 2))
    assert batch_sizes(manual_ring) == [batches.BATCH_PUTS_MAX, 2]


@pytest.mark.parametrize(("spare_bytes", "sizes"), [(1, [3]), (0, [2, 1])])
def test_a_batch_ends_at_its_number_of_bytes(manual_ring, spare_bytes, sizes):
    puts = new_puts(manual_ring, 3, value=b"")
    size = batches.BATCH_BYTES_MAX - sum(len(x.key) for x in puts) - spare_bytes
    puts[2] = manual_ring.new_put(puts[2].key, value=bytes(size))
    batched(manual_ring, puts)
    assert batch_sizes(manual_ring) == sizes


@pytest.mark.parametrize(("later_ms", "sizes"), [(-1, [2, 2]), (50, [4]), (51, [2, 2])])
def test_replicas_get_a_timeout_within_a_twentieth_of_that_of_each_put(
    manual_ring, later_ms, sizes
):
    keys, node = manual_ring.keys_of("n1", 4), manual_ring.nodes["n1"].node
    timeouts = [1_000, 1_000, 1_000 + later_ms, 1_000 + later_ms]
    puts = [manual_ring.new_put(key, timeout_ms=ms) for key, ms in zip(keys, timeouts, strict=True)]
    outbox = node.step(
        manual_ring.now, [(b"client", x, manual_ring.now) for x in puts], manual_ring.epoch_ms
    )
    sent = [x for to, x in outbox if to == "n2" and type(x) is m.ReplicateBatch]
    assert [len(x.rows) for x in sent] == sizes
    assert [x.timeout_ms for x in sent] == timeouts[::2][: len(sizes)]


def test_each_put_of_a_batch_keeps_its_own_deadline(manual_ring):
    node, ages_and_timeouts = manual_ring.nodes["n1"].node, [(0, 1_000), (20, 1_030), (5, 1_040)]
    inbox = [
        (b"client", manual_ring.new_put(key, timeout_ms=timeout_ms), manual_ring.now - age_ms)
        for key, (age_ms, timeout_ms) in zip(
            manual_ring.keys_of("n1", 3), ages_and_timeouts, strict=True
        )
    ]
    node.step(manual_ring.now, inbox, manual_ring.epoch_ms)
    assert node.stats["puts_batched"] == 3
    left_ms = [op.deadline_ms - manual_ring.now for op in node.operations.individual()]
    assert left_ms == [
        1_000,
        1_010,
        1_035,
    ]


def test_a_late_put_does_not_join_a_batch(manual_ring):
    node, (first, second, late) = manual_ring.nodes["n1"].node, manual_ring.keys_of("n1", 3)
    inbox = [
        (b"client", manual_ring.new_put(key, timeout_ms=1_000), manual_ring.now)
        for key in (first, second)
    ]
    inbox.append((b"client", manual_ring.new_put(late, timeout_ms=1_100), manual_ring.now - 80))
    node.step(manual_ring.now, inbox, manual_ring.epoch_ms)
    assert (node.stats["puts_batched"], node.stats["late_puts"]) == (2, 1)


def test_puts_beyond_the_limit_of_operations_are_rejected():
    manual_ring = one_partition(pending_ops_max=3)
    answers = manual_ring.send("n1", new_puts(manual_ring, 5))
    assert [getattr(x, "code", 0) for x in answers] == [0, 0, 0, m.OVERLOADED, m.OVERLOADED]
    assert manual_ring.count("puts_batched") == 3


def test_puts_beyond_the_byte_budget_are_rejected():
    manual_ring = one_partition(pending_bytes_max=16 << 20, value_bytes_max=1 << 20)
    for node in manual_ring.nodes["n1"].both:
        node.budget.charge(None, node.budget.bytes_max - 2_500)
    answers = manual_ring.send("n1", new_puts(manual_ring, 5, value=bytes(1_000)))
    assert [getattr(x, "code", 0) for x in answers] == [0, 0, 0, m.OVERLOADED, m.OVERLOADED]


def test_late_puts_and_those_with_little_time_are_not_batched(manual_ring):
    for age_ms, timeout_ms, expected in [(49, 1_000, 2), (50, 1_000, 0), (0, 151, 2), (0, 150, 0)]:
        before, due_ms = manual_ring.count("puts_batched"), manual_ring.now + 1
        for put in new_puts(manual_ring, 2, b"%d %d" % (age_ms, timeout_ms), timeout_ms=timeout_ms):
            manual_ring.delayed.append((due_ms, b"client", "n1", put, due_ms - age_ms))
        manual_ring.run()
        assert manual_ring.count("puts_batched") - before == expected


def test_a_late_put_does_not_join_a_batch_with_the_same_deadline(manual_ring):
    first, second, third = manual_ring.keys_of("n1", 3)
    due_ms = manual_ring.now + 1
    for key, age_ms in [(first, 0), (second, 0), (third, 60)]:
        put = manual_ring.new_put(key, timeout_ms=1_000 + age_ms)
        manual_ring.delayed.append((due_ms, b"client", "n1", put, due_ms - age_ms))
    manual_ring.run()
    assert (manual_ring.count("puts_batched"), manual_ring.count("late_puts")) == (2, 1)


def test_a_put_whose_context_may_name_purged_actors_is_not_batched(manual_ring):
    node, puts = manual_ring.nodes["n1"], []
    for key in manual_ring.keys_of("n1", 2):
        context = node.components.visibility.seal_context(key, [(b"purged actor", 1, [])])
        puts.append(manual_ring.new_put(key, context=context))
    assert batched(manual_ring, puts) == 0


def test_only_the_primary_batches_a_put(manual_ring):
    assert batched(manual_ring, new_puts(manual_ring, 3), via="n2") == 0


def stop(manual_ring: PairedManualRing, name: str) -> None:
    manual_ring.kill(name)
    manual_ring.until(lambda: not any(x.detector.usable(name) for x in manual_ring.nodes.values()))


@pytest.mark.invariant("C7")
@pytest.mark.parametrize(
    ("down", "via", "routing"),
    [("n3", "n1", m.PREFERRED), ("n1", "n2", 0), ("n1", "n2", m.SUBSTITUTE)],
)
def test_a_batch_stores_a_hint_for_a_replica_that_is_down(manual_ring, down, via, routing):
    """Clients send SUBSTITUTE once the ring has told them to avoid the primary."""
    puts = new_puts(manual_ring, 3, routing=routing)
    stop(manual_ring, down)
    assert batched(manual_ring, puts, via) == 3
    assert [type(x) for x in manual_ring.answers(puts)] == [m.PutOk] * 3
    assert manual_ring.nodes[via].hints.counts() == {down: 3}
    assert manual_ring.nodes[via].components.writes._failback.has_substituted == (down == "n1")
    manual_ring.compare_contents()


def test_only_the_first_replica_that_is_up_batches_a_put(manual_ring):
    puts = new_puts(manual_ring, 3)
    stop(manual_ring, "n1")
    assert batched(manual_ring, puts, "n3") == 0


def test_puts_that_need_a_replica_that_is_down_are_rejected(manual_ring):
    stop(manual_ring, "n3")
    assert [x.code for x in manual_ring.send("n1", new_puts(manual_ring, 3, w=m.ALL))] == [
        m.UNAVAILABLE
    ] * 3


def test_puts_are_not_batched_if_a_fallback_node_can_store_their_hints():
    manual_ring = one_partition(4)
    stop(manual_ring, "n3")
    assert batched(manual_ring, new_puts(manual_ring, 3)) == 0
    assert manual_ring.nodes["n4"].hints.counts() == {"n3": 3}


@pytest.mark.parametrize("was_substituted", [True, False])
def test_a_restarted_primary_forms_no_batch_while_it_must_ask_a_substitute(
    manual_ring, was_substituted
):
    manual_ring.kill("n1")
    if was_substituted:
        manual_ring.put("n2", "meanwhile", "meanwhile")
    manual_ring.start("n1")
    manual_ring.run(FAILBACK_MS - 1_000)
    assert batched(manual_ring, new_puts(manual_ring, 3)) == 0
    assert batched(manual_ring, new_puts(manual_ring, 3, b"second")) == (
        0 if was_substituted else 3
    )
    manual_ring.run(1_000)
    assert batched(manual_ring, new_puts(manual_ring, 3, b"third")) == 3


def test_a_new_ring_forms_batches_at_once(manual_ring):
    new = ManualRing(3)
    primary = new.nodes[new.owners()[0]]
    assert new.now < FAILBACK_MS
    primary.step(new.now, [(b"client", put, new.now) for put in new_puts(manual_ring, 2)])
    assert primary.stats["puts_batched"] == 2


def test_a_draining_node_forms_no_batch(manual_ring):
    for node in manual_ring.nodes["n1"].both:
        node.cluster.drain(True)
    puts = new_puts(manual_ring, 3)
    assert batched(manual_ring, puts) == 0
    assert [x.code for x in manual_ring.answers(puts)] == [m.NOT_READY] * 3


def test_an_outlier_forms_no_batch(manual_ring):
    for node in manual_ring.nodes["n1"].both:
        node.outliers.avoided_until_ms = manual_ring.now + 1_000
    assert batched(manual_ring, new_puts(manual_ring, 3)) == 0


def test_a_node_that_cannot_send_rejects_the_puts(manual_ring):
    for node in manual_ring.nodes["n1"].both:
        node.detector.one_way |= {"n2", "n3"}
    assert [x.code for x in manual_ring.send("n1", new_puts(manual_ring, 3))] == [m.UNAVAILABLE] * 3


def test_an_unsynced_partition_is_not_batched(manual_ring):
    manual_ring.lose = lambda src, to, message: type(message) is m.Roots
    for node in manual_ring.nodes["n1"].both:
        for partition in range(manual_ring.config.partitions):
            node.trust.report_corruption(partition)
    assert batched(manual_ring, new_puts(manual_ring, 3)) == 0


def test_a_partition_that_is_being_moved_is_not_batched():
    manual_ring = one_partition(4)
    manual_ring.adopt(0, ring.proposal(2, ring.COPYING, REPLICAS, ("n1", "n2", "n4")))
    assert batched(manual_ring, new_puts(manual_ring, 3)) == 0


def test_puts_are_not_batched_while_the_link_to_another_site_is_congested(monkeypatch):
    manual_ring = PairedManualRing(2, partitions=1)
    manual_ring.add_site("us", nodes=1, replicas=1)
    primary = manual_ring.owners()[0]
    for node in manual_ring.nodes[primary].both:
        monkeypatch.setattr(node.components.sender, "is_congested", lambda name: name == "u1")
    assert (
        batched(
            manual_ring, [manual_ring.new_put(x) for x in manual_ring.keys_of(primary, 3)], primary
        )
        == 0
    )
    assert not any(to == "u1" and type(x) is m.ReplicateBatch for _, to, x in manual_ring.sent)


def test_the_w_of_a_bucket_is_limited_by_the_replicas_of_each_key():
    """While the replication factor is being raised, some partitions have fewer replicas."""
    manual_ring = PairedManualRing(partitions=2)
    manual_ring.set_properties(b"default", w=3)
    manual_ring.adopt(0, ring.proposal(1, ring.DONE, ("n1",), ()))
    manual_ring.adopt(1, ring.proposal(1, ring.DONE, ("n1", "n2", "n3"), ()))
    puts = sorted(new_puts(manual_ring, 8), key=lambda put: ring.partition_of(put.key, 2))
    acks = [len(x.acked) for x in manual_ring.send("n1", puts)]
    assert acks == [(1, 3)[ring.partition_of(put.key, 2)] for put in puts]
    assert set(acks) == {1, 3}


def test_a_plain_put_does_not_replace_a_crdt(manual_ring):
    for name in "ab":
        manual_ring.update("n1", crdt.COUNTER, [[], crdt.INCREMENT, 1], put_id=name, key=name)
    puts = [
        manual_ring.new_put(manual_ring.full(name), context=manual_ring.context("n1", name))
        for name in "ab"
    ]
    assert [x.code for x in manual_ring.send("n1", puts)] == [m.WRONG_TYPE] * 2


def test_the_rows_of_a_group_are_batched(manual_ring):
    head = groups.prefix(b"default", b"group")
    puts = [manual_ring.new_put(head + sort_keys.encode(number)) for number in range(2)]
    assert batched(manual_ring, puts) == 2


@pytest.mark.parametrize("fault", ["disk_full", "disk_exhausted"])
def test_a_coordinator_with_a_full_disk_rejects_the_puts(manual_ring, fault):
    for disk in manual_ring.disks["n1"]:
        setattr(disk, fault, True)
    assert [x.code for x in manual_ring.send("n1", new_puts(manual_ring, 3))] == [m.DISK_FULL] * 3
    assert manual_ring.nodes["n1"].replica.keys == 1


@pytest.mark.parametrize("name", ["n1", "n2"])
@pytest.mark.parametrize("is_unreadable", [False, True])
def test_a_corrupt_row_is_quarantined_and_the_puts_succeed(manual_ring, name, is_unreadable):
    puts = new_puts(manual_ring, 3)
    contexts = [x.context for x in manual_ring.send("n1", puts)]
    storage_key = ring.storage_key(puts[1].key, manual_ring.config.partitions)
    for disk in manual_ring.disks[name]:
        if is_unreadable:
            disk.stepping = True
            disk.corrupt_range(OBJECTS, storage_key, storage_key + b"\0")
        else:
            disk.put(OBJECTS, storage_key, disk.get(OBJECTS, storage_key)[:-1] + b"!")
            disk.commit()
    pairs = zip(puts, contexts, strict=True)
    puts = [manual_ring.new_put(put.key, mode=m.CAUSAL, context=context) for put, context in pairs]
    assert [type(x) for x in manual_ring.send("n1", puts)] == [m.PutOk] * 3
    assert manual_ring.nodes[name].stats["records_corrupt"] == (0 if is_unreadable else 1)
    manual_ring.compare_contents()


def test_a_batch_that_replaces_a_quarantined_row_ends_its_quarantine(manual_ring):
    puts = new_puts(manual_ring, 2)
    contexts = [x.context for x in manual_ring.send("n1", puts)]
    storage_key = ring.storage_key(puts[0].key, manual_ring.config.partitions)
    manual_ring.lose = lambda src, to, message: type(message) is m.Roots
    for node, disk in zip(manual_ring.nodes["n2"].both, manual_ring.disks["n2"], strict=True):
        disk.put(OBJECTS, storage_key, b"corrupt record")
        assert node.replica.record(storage_key) == b""
    puts = [manual_ring.new_put(x.key, context=y) for x, y in zip(puts, contexts, strict=True)]
    assert batched(manual_ring, puts) == 2
    assert (
        manual_ring.nodes["n2"].replica.missing,
        list(manual_ring.stores["n2"].scan(CORRUPT)),
    ) == ({}, [])
