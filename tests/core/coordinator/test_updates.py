"""CRDT updates: merged on the coordinator and applied at most once (T4)."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from dynamo.core.base import messages as m
from dynamo.core.rows.put_ids import EXPIRE_BATCH_MIN, EXPIRE_EVERY_MS
from dynamo.core.values import crdt, dvv
from dynamo.core.values.crdt import ADD, COUNTER, ENABLE, FLAG, INCREMENT, REMOVE, SET
from tests.support.rings.manual.base import ManualRing, never

BY_ONE = [[], INCREMENT, 1]


def at_work(nodes: int = 3, **config: Any) -> ManualRing:
    """Return a ring that has been up for longer than the maximum request timeout."""
    manual_ring = ManualRing(nodes, timeout_ms_max=1000, **config)
    manual_ring.run(1000)
    return manual_ring


def count(manual_ring: ManualRing, via: str, name: str, **options: Any) -> m.Message | None:
    return manual_ring.update(via, COUNTER, BY_ONE, put_id=name, **options)


def lose_answers(src: str, dst: str, message: m.Message) -> bool:
    return isinstance(message, m.ReplicateOk)


def test_increments_on_any_replica_add_up_without_siblings():
    manual_ring = at_work()
    a, b, c = manual_ring.owners()
    for i, via in enumerate((a, b, c, a, b)):
        answer = count(manual_ring, via, f"p{i}")
        assert (type(answer), answer.values) == (m.PutOk, [])
    assert [manual_ring.merged(via) for via in (a, b, c)] == [5, 5, 5]
    assert len(dvv.values_of(manual_ring.row(a))) == 1


def test_increments_across_a_network_partition_are_merged_on_read_and_update():
    manual_ring = at_work()
    a, b, c = manual_ring.owners()
    count(manual_ring, a, "p0")
    manual_ring.isolate(a)
    count(manual_ring, a, "p1", w=1, ms=300)
    count(manual_ring, b, "p2")
    manual_ring.settle()
    assert len(dvv.values_of(manual_ring.row(c))) == 2
    assert manual_ring.merged(c) == 3
    count(manual_ring, c, "p3")
    assert len(dvv.values_of(manual_ring.row(c))) == 1
    assert manual_ring.merged(a) == 4


@pytest.mark.invariant("T4", "I7")
def test_retry_on_the_same_node_is_applied_once_even_after_later_updates():
    manual_ring = at_work()
    a = manual_ring.owners()[0]
    manual_ring.lose = lose_answers
    assert count(manual_ring, a, "p1") is None
    manual_ring.heal()
    assert isinstance(count(manual_ring, a, "p1", attempt=1), m.PutOk)
    count(manual_ring, a, "p2")
    assert isinstance(count(manual_ring, a, "p1", attempt=2), m.PutOk)
    assert manual_ring.merged(a) == 2


def test_a_first_attempt_that_comes_after_the_retry_is_not_applied_again():
    manual_ring = at_work()
    a = manual_ring.owners()[0]
    assert isinstance(count(manual_ring, a, "p1", attempt=1), m.PutOk)
    count(manual_ring, a, "p2")
    assert isinstance(count(manual_ring, a, "p1", attempt=0), m.PutOk)
    assert manual_ring.merged(a) == 2


def test_increment_retried_on_another_node_counts_twice():
    """Why clients never do this (T4): only the first node knows about the first attempt."""
    manual_ring = at_work()
    a, b, _ = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: src == a and not isinstance(message, m.AskId)
    count(manual_ring, a, "p1")
    count(manual_ring, b, "p1", attempt=1)
    manual_ring.settle()
    assert manual_ring.merged(b) == 2


def test_retry_on_a_wiped_node_reports_an_unknown_outcome():
    manual_ring = at_work()
    a, b, _ = manual_ring.owners()
    manual_ring.lose = lose_answers
    count(manual_ring, a, "p1")
    manual_ring.heal()
    manual_ring.kill(a)
    manual_ring.wipe(a)
    count(manual_ring, b, "p2")  # p1 is no longer in any row
    manual_ring.start(a)
    manual_ring.run(300)
    manual_ring.nodes[a].replica.ids.revive(b"p1".ljust(16, b"."))  # as if it never learned the id
    answer = count(manual_ring, a, "p1", attempt=1, timeout_ms=500)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.TIMED_OUT, 1)
    assert manual_ring.merged(b) == 2
    manual_ring.run(500)  # longer than any earlier update can be in flight
    assert isinstance(count(manual_ring, a, "p3", attempt=1, timeout_ms=500), m.PutOk)
    assert manual_ring.merged(b) == 3


def test_applied_update_ids_survive_a_crash():
    manual_ring = at_work()
    a, b, _ = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: src == a and not isinstance(message, m.AskId)
    count(manual_ring, a, "p1")
    count(manual_ring, a, "p2")
    manual_ring.kill(a)
    manual_ring.heal()
    manual_ring.start(a)
    manual_ring.run(300)
    assert isinstance(count(manual_ring, a, "p1", attempt=1), m.PutOk)
    assert manual_ring.merged(b) == 2


def test_retry_after_id_eviction_and_restart_reports_an_unknown_outcome():
    manual_ring = at_work(ids_max=1)
    a, b, _ = manual_ring.owners()
    manual_ring.lose = lose_answers
    count(manual_ring, a, "p1", timeout_ms=1000)
    manual_ring.heal()
    count(manual_ring, a, "p2")
    count(manual_ring, a, "p3")  # supersedes p1 and p2, but only one id fits
    manual_ring.run(10)
    manual_ring.kill(a)
    manual_ring.start(a)
    manual_ring.run(300)
    answer = count(manual_ring, a, "p1", attempt=1, timeout_ms=500)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.TIMED_OUT, 1)
    assert manual_ring.merged(b) == 3
    manual_ring.run(3 * manual_ring.config.id_memory_ms)
    manual_ring.kill(a)
    manual_ring.start(a)
    manual_ring.run(300)
    assert isinstance(count(manual_ring, a, "p4", attempt=1, timeout_ms=500), m.PutOk)


def test_increment_reissued_after_amnesia_counts_once():
    """The row already includes the increment, under a dot that was used twice."""
    manual_ring = at_work()
    a, b, c = manual_ring.owners()
    count(manual_ring, a, "p1")
    old = manual_ring.record(a)
    count(manual_ring, a, "p2")
    count(manual_ring, a, "p3")
    manual_ring.forget_row(a, row=old)
    assert isinstance(count(manual_ring, a, "p4", w=3), m.PutOk)
    assert manual_ring.nodes[a].stats["amnesia"] == 1
    assert [manual_ring.merged(via) for via in (a, b, c)] == [4, 4, 4]
    manual_ring.settle()
    assert manual_ring.merged(a, r=3) == 4


def test_two_in_flight_increments_each_count_once_after_amnesia():
    manual_ring = at_work()
    a = manual_ring.owners()[0]
    count(manual_ring, a, "p1")
    old = manual_ring.record(a)
    for name in ("p2", "p3", "p4"):
        count(manual_ring, a, name)
    manual_ring.forget_row(a, row=old)
    manual_ring.hold = lambda src, dst, message: dst == a
    count(manual_ring, a, "p5", ms=2)
    count(manual_ring, a, "p6", ms=2)
    manual_ring.release()
    manual_ring.settle()
    assert manual_ring.merged(a, r=3) == 6


def test_fallback_applies_an_update_but_cannot_deduplicate_its_retry():
    manual_ring = at_work(5)
    owners = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in owners)
    count(manual_ring, owners[0], "p0")
    manual_ring.isolate(*owners)
    manual_ring.run(900)  # until they are known to be down
    assert isinstance(count(manual_ring, spare, "p1"), m.PutOk)
    manual_ring.settle()
    answer = count(manual_ring, spare, "p1", attempt=1)
    assert (answer.code, answer.maybe_applied) == (m.TIMED_OUT, 1)
    assert manual_ring.merged(owners[0]) == 2


def test_non_replica_forwards_an_increment_to_only_one_replica():
    manual_ring = at_work(5)
    owners = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in owners)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Forwarded)
    answer = count(manual_ring, spare, "p1", timeout_ms=200, ms=300)
    assert (answer.code, answer.maybe_applied) == (m.TIMED_OUT, 1)
    assert sum(isinstance(message, m.Forward) for _, _, message in manual_ring.sent) == 1
    manual_ring.settle()
    assert manual_ring.merged(owners[0]) == 1


def add(manual_ring: ManualRing, via: str, element: bytes, **options: Any) -> m.Message | None:
    return manual_ring.update(via, SET, [[], ADD, element], **options)


def test_set_add_retried_on_another_replica_yields_one_element():
    manual_ring = at_work()
    a, b, _ = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: src == a and not isinstance(message, m.AskId)
    assert add(manual_ring, a, b"tea", put_id="p1") is None
    assert isinstance(add(manual_ring, b, b"tea", put_id="p1", attempt=1), m.PutOk)
    manual_ring.settle()
    assert manual_ring.merged(a) == manual_ring.merged(b) == {"tea"}


def test_retried_set_add_does_not_restore_a_removed_element():
    manual_ring = at_work()
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: (
        dst in ("client", a) and type(message) is not m.IdIs
    )
    assert add(manual_ring, a, b"tea", put_id="p1") is None
    manual_ring.heal()
    dots, context = seen_of(manual_ring, c, b"tea"), manual_ring.get(c).context
    out = manual_ring.update(c, SET, [[], REMOVE, b"tea", dots], put_id="p2", context=context)
    assert isinstance(out, m.PutOk)
    assert isinstance(add(manual_ring, b, b"tea", put_id="p1", attempt=1), m.PutOk)
    assert manual_ring.merged(b) == set(), "the retry restored a removed element"


def test_write_of_a_different_type_is_rejected():
    manual_ring = at_work()
    a, b, _ = manual_ring.owners()
    count(manual_ring, a, "p1")
    texts = []
    for answer in (
        manual_ring.update(b, SET, [[], ADD, b"x"], put_id="p2"),
        manual_ring.put(b, "plain"),
        manual_ring.put(b, "blind", mode=m.BLIND),
        manual_ring.put(b, "seen", mode=m.CAUSAL, context=manual_ring.context(a)),
    ):
        assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.WRONG_TYPE, 0)
        texts.append(answer.text)
    assert texts[:2] == [
        "the key holds a counter, and not a set",
        "the key holds a counter, which a plain value cannot replace: delete it first",
    ]
    assert manual_ring.merged(a) == 1
    manual_ring.put(a, "plain", key="other")
    answer = count(manual_ring, b, "p3", key="other")
    assert answer.text == "the key holds a plain value, and not a counter"


def test_deleted_counter_restarts_from_zero():
    manual_ring = at_work()
    a, b, _ = manual_ring.owners()
    for i in range(3):
        count(manual_ring, a, f"p{i}")
    manual_ring.delete(b, "d", mode=m.CAUSAL, context=manual_ring.context(b))
    assert manual_ring.merged(a) is None
    count(manual_ring, a, "p4")
    manual_ring.settle()
    assert manual_ring.merged(b, r=3) == 1


def seen_of(manual_ring: ManualRing, via: str, element: bytes) -> list[Any]:
    """Return the dots that a client has read for an element, as a remove sends them."""
    state = crdt.decode(manual_ring.get(via, ms=100).values[0][1])
    leaf = state.store.get(element, {}) if state.kind == SET else state.store
    return [part for dot in leaf for part in dot]


def test_remove_succeeds_on_a_replica_that_has_not_seen_the_add():
    """Two adds share one row dot. One is removed before the other has arrived."""
    manual_ring = at_work()
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: (
        dst == a or (src == a and not isinstance(message, m.ReplicateOk))
    )
    manual_ring.update(b, SET, [[], ADD, b"x"], [[], ADD, b"y"], put_id="p1")
    dots, context = seen_of(manual_ring, b, b"x"), manual_ring.get(b, ms=100).context
    remove = [[], REMOVE, b"x", dots]
    assert isinstance(
        manual_ring.update(a, SET, remove, put_id="p2", w=1, context=context), m.PutOk
    )
    manual_ring.settle()
    assert manual_ring.merged(c, r=3) == {"y"}


def test_concurrent_add_wins_over_remove():
    manual_ring = at_work()
    a, b, c = manual_ring.owners()
    manual_ring.update(a, SET, [[], ADD, b"x"], put_id="p1")
    remove, context = [[], REMOVE, b"x", seen_of(manual_ring, a, b"x")], manual_ring.context(a)
    manual_ring.update(b, SET, [[], ADD, b"x"], put_id="p2")
    manual_ring.update(b, SET, remove, put_id="p3", context=context)
    assert manual_ring.merged(c) == {"x"}


def test_remove_of_an_unknown_dot_is_rejected():
    manual_ring = at_work()
    a = manual_ring.owners()[0]
    manual_ring.update(a, FLAG, [[], ENABLE], put_id="p1")
    actor, n, _ = seen_of(manual_ring, a, b"")
    answer = manual_ring.update(a, FLAG, [[], REMOVE, b"", [actor, n + 1, 0]], put_id="p2")
    assert answer.code == m.BAD_CONTEXT


def test_crdt_value_is_kept_when_its_put_id_is_marked_superseded():
    """D5 does not apply to CRDTs. A replica learns the id before it has the newer value."""
    manual_ring = at_work()
    a, b, c = manual_ring.owners()
    count(manual_ring, a, "p1")
    manual_ring.isolate(c)
    count(manual_ring, a, "p2")
    count(manual_ring, c, "p3", w=1, ms=300)
    node = manual_ring.nodes[c]
    node.replica.ids.remember(b"p1".ljust(16, b"."), manual_ring.partition())
    node.replica.ids.remember(b"p3".ljust(16, b"."), manual_ring.partition())
    count(manual_ring, c, "p4", w=1, ms=300)
    manual_ring.settle()
    assert manual_ring.merged(b, r=3) == 4


NONE = [
    b"",
    b"\xc1",
    b"\x01",
    b"\x92\x09\x90",
    b"\x92\x01\x91\x07",
    b"\x92\xc3\x90",
    b"\x92\x91\x01\x90",
    b"\x91" * 100_000,
]


@pytest.mark.parametrize("flags", [m.SLOPPY, m.SLOPPY | m.UPDATE])
@pytest.mark.parametrize("payload", NONE, ids=range(len(NONE)))
def test_malformed_update_or_crdt_payload_is_rejected(payload, flags):
    """An unhashable type or deeply nested lists must not crash the node."""
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    if not flags & m.UPDATE:
        payload = crdt.CRDT_TAG + payload
    answer = manual_ring.put_payload(a, payload, flags)
    assert (answer.code, answer.maybe_applied) == (m.INVALID, 0)
    assert manual_ring.row(a) == []


def test_update_that_would_exceed_the_value_limit_is_rejected():
    manual_ring = at_work(value_bytes_max=330)
    a = manual_ring.owners()[0]
    answers = [
        manual_ring.update(a, SET, [[], ADD, b"%060d" % i], put_id=f"p{i}") for i in range(5)
    ]
    assert [type(answer) for answer in answers] == [m.PutOk] * 4 + [m.Failed]
    assert answers[4].code == m.TOO_LARGE
    assert len(manual_ring.merged(a)) == 4


def test_a_set_that_a_merge_took_over_the_value_limit_accepts_only_removals():
    manual_ring = at_work(value_bytes_max=330)
    a, b, _ = manual_ring.owners()
    elements = [b"%060d" % number for number in range(8)]
    manual_ring.isolate(a)
    for number, element in enumerate(elements):
        response = add(manual_ring, (a, b)[number % 2], element, put_id=f"p{number}", w=1, ms=300)
        assert isinstance(response, m.PutOk)
    manual_ring.settle()
    assert add(manual_ring, a, b"more", put_id="add").code == m.TOO_LARGE

    read = manual_ring.get(a)
    merged = crdt.merge([crdt.decode(payload) for _, payload, *_ in read.values])
    dots = [part for dot in merged.store[elements[0]] for part in dot]
    removal = [[], REMOVE, elements[0], dots]
    assert isinstance(
        manual_ring.update(a, SET, removal, put_id="remove", context=read.context), m.PutOk
    )
    assert manual_ring.merged(a) == {element.decode() for element in elements[1:]}


def test_put_ids_expire_in_bounded_batches():
    """Ids learned together also expire together; dropping 40,000 at once would stall clients."""
    manual_ring = at_work()
    node, term_ms = manual_ring.nodes["n1"], manual_ring.config.id_memory_ms
    for number in range(1_000):
        node.replica.ids.remember(b"%016d" % number, 0)
    manual_ring.run(term_ms - 1)
    assert len(node.replica.superseded_ids) == 1_000
    left = [1_000]
    while left[-1]:
        manual_ring.run(EXPIRE_EVERY_MS)
        left.append(len(node.replica.superseded_ids))
        share = max(EXPIRE_BATCH_MIN, left[-2] * EXPIRE_EVERY_MS // term_ms)
        assert left[-2] - left[-1] <= share
    assert len(left) < 4 * term_ms // EXPIRE_EVERY_MS, "put ids must eventually expire"


def test_delayed_first_attempt_is_applied_on_a_newly_started_ring():
    """A newly started ring has no earlier ids, but a first attempt needs none."""
    manual_ring = ManualRing()
    manual_ring.run(1000)
    a = manual_ring.owners()[0]
    message = m.Put(
        1_000,
        3000,
        manual_ring.full(),
        1,
        0,
        m.CAUSAL,
        b"",
        b"late".ljust(16),
        0,
        0,
        0,
        m.UPDATE,
        0,
        msgspec.msgpack.encode([COUNTER, [BY_ONE]]),
    )
    outbox = manual_ring.nodes[a].step(
        manual_ring.now, [(b"client", message, manual_ring.now - 300)], 1_000_000 + manual_ring.now
    )
    manual_ring.flying += [(a, name, lookup) for name, lookup in outbox]
    manual_ring.run(6)
    assert manual_ring.merged(a) == 1
    again = msgspec.structs.replace(message, attempt=1)
    manual_ring.nodes[a].step(
        manual_ring.now, [(b"client", again, manual_ring.now)], 1_000_000 + manual_ring.now
    )
    assert manual_ring.merged(a) == 1


@pytest.mark.parametrize("ids_max", [1, 100])
def test_a_delayed_increment_is_not_applied_again_after_its_actor_was_retired(ids_max):
    """It reaches a replica whose state includes it, but which has never seen its put id."""
    manual_ring = at_work(ids_max=ids_max)
    a, b, c = manual_ring.owners()
    manual_ring.hold = lambda src, dst, message: (src, dst, type(message)) == (a, b, m.Replicate)
    count(manual_ring, a, "p1", ms=4)
    count(manual_ring, a, "p2", ms=4)
    first, *_ = manual_ring.held
    manual_ring.hold = never
    count(manual_ring, a, "p3", ms=4)
    manual_ring.nodes[a].replica.identity.retire(manual_ring.partition(), "another key")
    manual_ring.flying.append(first)
    manual_ring.held.clear()
    manual_ring.settle()
    assert [manual_ring.merged(name) for name in (a, b, c)] == [3, 3, 3]
