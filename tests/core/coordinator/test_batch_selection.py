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
SAFE_FLAGS = (m.SLOPPY, m.PLAIN, m.RESERVE, m.IF_SAME, m.NO_TTL, m.ALWAYS_AVAILABLE)
SAFE_FIELDS = (
    *("req", "timeout_ms", "key", "ver", "phase", "mode", "context", "put_id", "w", "flags"),
    *("ttl_ms", "value", "expires_ms", "reservation", "routing", "omit"),
)


@pytest.fixture
def hand() -> PairedManualRing:
    return one_partition()


def batched(hand: PairedManualRing, puts: list[m.Put], via: str = "n1") -> int:
    """Send puts in one frame, and return how many of them were in a batch."""
    before = hand.count("puts_batched")
    hand.send(via, puts)
    hand.compare_contents()
    return hand.count("puts_batched") - before


def new_puts(
    hand: PairedManualRing, count: int, bucket: bytes = b"default", **fields: Any
) -> list[Any]:
    return [hand.new_put(key, **fields) for key in hand.keys_of("n1", count, bucket)]


def batch_sizes(hand: PairedManualRing) -> list[int]:
    """The number of rows in each message that n2 was sent, in order."""
    sent = [x for _, to, x in hand.sent if to == "n2"]
    kinds = m.ReplicateBatch | m.Replicate
    return [len(expand(x)) for x in sent if isinstance(x, kinds)][1:]  # after the ring's first row


def test_a_frame_of_puts_takes_one_message_and_one_acknowledgement_per_replica(hand):
    puts, before = new_puts(hand, 5), len(hand.sent)
    assert [type(x) for x in hand.send("n1", puts)] == [m.PutOk] * 5
    sent = [(src, to, type(x)) for src, to, x in hand.sent[before:] if type(x) in m.ROW_MESSAGES]
    assert sorted(sent, key=repr) == [
        *[("n1", to, m.ReplicateBatch) for to in ("n2", "n3")],
        *[(src, "n1", m.BatchOk) for src in ("n2", "n3")],
    ]
    assert (hand.nodes["n1"].operations.pending, hand.nodes["n1"].budget.bytes_held) == ({}, 0)
    assert hand.nodes["n1"].operations.next_due_ms() is None


def test_only_the_declared_flags_are_batched(hand):
    for flag in [1 << bit for bit in range(40)]:
        puts = new_puts(hand, 2, b"%d" % flag, flags=m.SLOPPY | flag)
        assert batched(hand, puts) == (2 if flag in SAFE_FLAGS else 0), flag


@pytest.mark.parametrize("field", [x for x in m.Put.__struct_fields__ if x not in SAFE_FIELDS])
def test_a_put_with_an_undeclared_field_is_not_batched(hand, field):
    assert batched(hand, new_puts(hand, 2, **{field: 1})) == 0
    first, second, third = hand.keys_of("n1", 3, b"other")
    puts = [hand.new_put(first), hand.new_put(second), hand.new_put(third, **{field: 1})]
    assert batched(hand, puts) == 2


def test_invalid_modes_and_puts_to_the_substitute_of_a_running_primary_are_not_batched(hand):
    assert batched(hand, new_puts(hand, 2, mode=3)) == 0
    assert batched(hand, new_puts(hand, 2, routing=m.SUBSTITUTE), via="n2") == 0
    assert batched(hand, new_puts(hand, 2, b"other", routing=m.PREFERRED)) == 2


def test_a_batch_ends_at_its_number_of_puts(hand):
    batched(hand, new_puts(hand, batches.BATCH_PUTS_MAX + 2))
    assert batch_sizes(hand) == [batches.BATCH_PUTS_MAX, 2]


@pytest.mark.parametrize(("spare_bytes", "sizes"), [(1, [3]), (0, [2, 1])])
def test_a_batch_ends_at_its_number_of_bytes(hand, spare_bytes, sizes):
    puts = new_puts(hand, 3, value=b"")
    size = batches.BATCH_BYTES_MAX - sum(len(x.key) for x in puts) - spare_bytes
    puts[2] = hand.new_put(puts[2].key, value=bytes(size))
    batched(hand, puts)
    assert batch_sizes(hand) == sizes


@pytest.mark.parametrize(("later_ms", "sizes"), [(-1, [2, 2]), (50, [4]), (51, [2, 2])])
def test_replicas_get_a_timeout_within_a_twentieth_of_that_of_each_put(hand, later_ms, sizes):
    keys, node = hand.keys_of("n1", 4), hand.nodes["n1"].node
    timeouts = [1_000, 1_000, 1_000 + later_ms, 1_000 + later_ms]
    puts = [hand.new_put(key, timeout_ms=ms) for key, ms in zip(keys, timeouts, strict=True)]
    outbox = node.step(hand.now, [(b"client", x, hand.now) for x in puts], hand.epoch_ms)
    sent = [x for to, x in outbox if to == "n2" and type(x) is m.ReplicateBatch]
    assert [len(x.rows) for x in sent] == sizes
    assert [x.timeout_ms for x in sent] == timeouts[::2][: len(sizes)]


def test_each_put_of_a_batch_keeps_its_own_deadline(hand):
    node, ages_and_timeouts = hand.nodes["n1"].node, [(0, 1_000), (20, 1_030), (5, 1_040)]
    inbox = [
        (b"client", hand.new_put(key, timeout_ms=timeout_ms), hand.now - age_ms)
        for key, (age_ms, timeout_ms) in zip(hand.keys_of("n1", 3), ages_and_timeouts, strict=True)
    ]
    node.step(hand.now, inbox, hand.epoch_ms)
    assert node.stats["puts_batched"] == 3
    left_ms = [op.deadline_ms - hand.now for op in node.operations.individual()]
    assert left_ms == [
        1_000,
        1_010,
        1_035,
    ]


def test_a_late_put_does_not_join_a_batch(hand):
    node, (first, second, late) = hand.nodes["n1"].node, hand.keys_of("n1", 3)
    inbox = [(b"client", hand.new_put(key, timeout_ms=1_000), hand.now) for key in (first, second)]
    inbox.append((b"client", hand.new_put(late, timeout_ms=1_100), hand.now - 80))
    node.step(hand.now, inbox, hand.epoch_ms)
    assert (node.stats["puts_batched"], node.stats["late_puts"]) == (2, 1)


def test_puts_beyond_the_limit_of_operations_are_rejected():
    hand = one_partition(pending_ops_max=3)
    answers = hand.send("n1", new_puts(hand, 5))
    assert [getattr(x, "code", 0) for x in answers] == [0, 0, 0, m.OVERLOADED, m.OVERLOADED]
    assert hand.count("puts_batched") == 3


def test_puts_beyond_the_byte_budget_are_rejected():
    hand = one_partition(pending_bytes_max=16 << 20, value_bytes_max=1 << 20)
    for node in hand.nodes["n1"].both:
        node.budget.charge(None, node.budget.bytes_max - 2_500)
    answers = hand.send("n1", new_puts(hand, 5, value=bytes(1_000)))
    assert [getattr(x, "code", 0) for x in answers] == [0, 0, 0, m.OVERLOADED, m.OVERLOADED]


def test_late_puts_and_those_with_little_time_are_not_batched(hand):
    for age_ms, timeout_ms, expected in [(49, 1_000, 2), (50, 1_000, 0), (0, 151, 2), (0, 150, 0)]:
        before, due_ms = hand.count("puts_batched"), hand.now + 1
        for put in new_puts(hand, 2, b"%d %d" % (age_ms, timeout_ms), timeout_ms=timeout_ms):
            hand.delayed.append((due_ms, b"client", "n1", put, due_ms - age_ms))
        hand.run()
        assert hand.count("puts_batched") - before == expected


def test_a_late_put_does_not_join_a_batch_with_the_same_deadline(hand):
    first, second, third = hand.keys_of("n1", 3)
    due_ms = hand.now + 1
    for key, age_ms in [(first, 0), (second, 0), (third, 60)]:
        put = hand.new_put(key, timeout_ms=1_000 + age_ms)
        hand.delayed.append((due_ms, b"client", "n1", put, due_ms - age_ms))
    hand.run()
    assert (hand.count("puts_batched"), hand.count("late_puts")) == (2, 1)


def test_a_put_whose_context_may_name_purged_actors_is_not_batched(hand):
    node, puts = hand.nodes["n1"], []
    for key in hand.keys_of("n1", 2):
        context = node.components.visibility.seal_context(key, [(b"purged actor", 1, [])])
        puts.append(hand.new_put(key, context=context))
    assert batched(hand, puts) == 0


def test_only_the_primary_batches_a_put(hand):
    assert batched(hand, new_puts(hand, 3), via="n2") == 0


def stop(hand: PairedManualRing, name: str) -> None:
    hand.kill(name)
    hand.until(lambda: not any(x.detector.usable(name) for x in hand.nodes.values()))


@pytest.mark.parametrize(
    ("down", "via", "routing"),
    [("n3", "n1", m.PREFERRED), ("n1", "n2", 0), ("n1", "n2", m.SUBSTITUTE)],
)
def test_a_batch_stores_a_hint_for_a_replica_that_is_down(hand, down, via, routing):
    """Clients send SUBSTITUTE once the ring has told them to avoid the primary."""
    puts = new_puts(hand, 3, routing=routing)
    stop(hand, down)
    assert batched(hand, puts, via) == 3
    assert [type(x) for x in hand.answers(puts)] == [m.PutOk] * 3
    assert hand.nodes[via].hints.counts() == {down: 3}
    assert hand.nodes[via].components.writes._failback.has_substituted == (down == "n1")
    hand.compare_contents()


def test_only_the_first_replica_that_is_up_batches_a_put(hand):
    puts = new_puts(hand, 3)
    stop(hand, "n1")
    assert batched(hand, puts, "n3") == 0


def test_puts_that_need_a_replica_that_is_down_are_rejected(hand):
    stop(hand, "n3")
    assert [x.code for x in hand.send("n1", new_puts(hand, 3, w=m.ALL))] == [m.UNAVAILABLE] * 3


def test_puts_are_not_batched_if_a_fallback_node_can_store_their_hints():
    hand = one_partition(4)
    stop(hand, "n3")
    assert batched(hand, new_puts(hand, 3)) == 0
    assert hand.nodes["n4"].hints.counts() == {"n3": 3}


@pytest.mark.parametrize("was_substituted", [True, False])
def test_a_restarted_primary_forms_no_batch_while_it_must_ask_a_substitute(hand, was_substituted):
    hand.kill("n1")
    if was_substituted:
        hand.put("n2", "meanwhile", "meanwhile")
    hand.start("n1")
    hand.run(FAILBACK_MS - 1_000)
    assert batched(hand, new_puts(hand, 3)) == 0
    assert batched(hand, new_puts(hand, 3, b"second")) == (0 if was_substituted else 3)
    hand.run(1_000)
    assert batched(hand, new_puts(hand, 3, b"third")) == 3


def test_a_new_ring_forms_batches_at_once(hand):
    new = ManualRing(3)
    primary = new.nodes[new.owners()[0]]
    assert new.now < FAILBACK_MS
    primary.step(new.now, [(b"client", put, new.now) for put in new_puts(hand, 2)])
    assert primary.stats["puts_batched"] == 2


def test_a_draining_node_forms_no_batch(hand):
    for node in hand.nodes["n1"].both:
        node.cluster.drain(True)
    puts = new_puts(hand, 3)
    assert batched(hand, puts) == 0
    assert [x.code for x in hand.answers(puts)] == [m.NOT_READY] * 3


def test_an_outlier_forms_no_batch(hand):
    for node in hand.nodes["n1"].both:
        node.outliers.avoided_until_ms = hand.now + 1_000
    assert batched(hand, new_puts(hand, 3)) == 0


def test_a_node_that_cannot_send_rejects_the_puts(hand):
    for node in hand.nodes["n1"].both:
        node.detector.one_way |= {"n2", "n3"}
    assert [x.code for x in hand.send("n1", new_puts(hand, 3))] == [m.UNAVAILABLE] * 3


def test_an_unsynced_partition_is_not_batched(hand):
    hand.lose = lambda src, to, message: type(message) is m.Roots
    for node in hand.nodes["n1"].both:
        for partition in range(hand.config.partitions):
            node.trust.report_corruption(partition)
    assert batched(hand, new_puts(hand, 3)) == 0


def test_a_partition_that_is_being_moved_is_not_batched():
    hand = one_partition(4)
    hand.adopt(0, ring.proposal(2, ring.COPYING, REPLICAS, ("n1", "n2", "n4")))
    assert batched(hand, new_puts(hand, 3)) == 0


def test_puts_are_not_batched_while_the_link_to_another_site_is_congested(monkeypatch):
    hand = PairedManualRing(2, partitions=1)
    hand.add_site("us", nodes=1, replicas=1)
    primary = hand.owners()[0]
    for node in hand.nodes[primary].both:
        monkeypatch.setattr(node.components.sender, "is_congested", lambda name: name == "u1")
    assert batched(hand, [hand.new_put(x) for x in hand.keys_of(primary, 3)], primary) == 0
    assert not any(to == "u1" and type(x) is m.ReplicateBatch for _, to, x in hand.sent)


def test_the_w_of_a_bucket_is_limited_by_the_replicas_of_each_key():
    """While the replication factor is being raised, some partitions have fewer replicas."""
    hand = PairedManualRing(partitions=2)
    hand.set_properties(b"default", w=3)
    hand.adopt(0, ring.proposal(1, ring.DONE, ("n1",), ()))
    hand.adopt(1, ring.proposal(1, ring.DONE, ("n1", "n2", "n3"), ()))
    puts = sorted(new_puts(hand, 8), key=lambda put: ring.partition_of(put.key, 2))
    acks = [len(x.acked) for x in hand.send("n1", puts)]
    assert acks == [(1, 3)[ring.partition_of(put.key, 2)] for put in puts]
    assert set(acks) == {1, 3}


def test_a_plain_put_does_not_replace_a_crdt(hand):
    for name in "ab":
        hand.update("n1", crdt.COUNTER, [[], crdt.INCREMENT, 1], put_id=name, key=name)
    puts = [hand.new_put(hand.full(name), context=hand.context("n1", name)) for name in "ab"]
    assert [x.code for x in hand.send("n1", puts)] == [m.WRONG_TYPE] * 2


def test_the_first_rows_of_a_group_mark_the_ring_as_having_groups(hand):
    head = groups.prefix(b"default", b"group")
    puts = [hand.new_put(head + sort_keys.encode(number)) for number in range(2)]
    assert batched(hand, puts) == 2
    assert all(node.turn.grouped for node in hand.nodes.values())


@pytest.mark.parametrize("fault", ["disk_full", "disk_exhausted"])
def test_a_coordinator_with_a_full_disk_rejects_the_puts(hand, fault):
    for disk in hand.disks["n1"]:
        setattr(disk, fault, True)
    assert [x.code for x in hand.send("n1", new_puts(hand, 3))] == [m.DISK_FULL] * 3
    assert hand.nodes["n1"].replica.keys == 1


@pytest.mark.parametrize("name", ["n1", "n2"])
@pytest.mark.parametrize("is_unreadable", [False, True])
def test_a_corrupt_row_is_quarantined_and_the_puts_succeed(hand, name, is_unreadable):
    puts = new_puts(hand, 3)
    contexts = [x.context for x in hand.send("n1", puts)]
    storage_key = ring.storage_key(puts[1].key, hand.config.partitions)
    for disk in hand.disks[name]:
        if is_unreadable:
            disk.stepping = True
            disk.corrupt_range(OBJECTS, storage_key, storage_key + b"\0")
        else:
            disk.put(OBJECTS, storage_key, disk.get(OBJECTS, storage_key)[:-1] + b"!")
            disk.commit()
    pairs = zip(puts, contexts, strict=True)
    puts = [hand.new_put(put.key, mode=m.CAUSAL, context=context) for put, context in pairs]
    assert [type(x) for x in hand.send("n1", puts)] == [m.PutOk] * 3
    assert hand.nodes[name].stats["records_corrupt"] == (0 if is_unreadable else 1)
    hand.compare_contents()


def test_a_batch_that_replaces_a_quarantined_row_ends_its_quarantine(hand):
    puts = new_puts(hand, 2)
    contexts = [x.context for x in hand.send("n1", puts)]
    storage_key = ring.storage_key(puts[0].key, hand.config.partitions)
    hand.lose = lambda src, to, message: type(message) is m.Roots
    for node, disk in zip(hand.nodes["n2"].both, hand.disks["n2"], strict=True):
        disk.put(OBJECTS, storage_key, b"corrupt record")
        assert node.replica.record(storage_key) == b""
    puts = [hand.new_put(x.key, context=y) for x, y in zip(puts, contexts, strict=True)]
    assert batched(hand, puts) == 2
    assert (hand.nodes["n2"].replica.missing, list(hand.stores["n2"].scan(CORRUPT))) == ({}, [])
