"""Superseded put ids across restarts, lost rows and reordered messages."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, IDS, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.hints.hints import SUPERSEDED_IDS_MAX
from dynamo.core.rows.put_ids import CHECKED_IDS_MAX, GROUP_IDS_MAX, marker_of
from dynamo.core.values import dvv
from tests.support.rings.manual.base import ManualRing, value_id


def test_value_is_visible_again_after_its_successor_is_lost_everywhere():
    """D5: an id marked superseded by a replicated write is valid only while that row exists."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "acked")
    seen = manual_ring.get(a).context
    manual_ring.put(b, "other", mode=m.BLIND)
    old = manual_ring.record(a)
    manual_ring.lose = lambda src, dst, message: dst == b or (src, dst) == (c, a)
    manual_ring.put(a, "newer", mode=m.CAUSAL, context=seen, w=2, ms=3)
    assert manual_ring.values(c) == ["newer", "other"]
    manual_ring.kill(a)
    manual_ring.kill(c)
    # As if a power failure lost unsynced writes.
    manual_ring.stores[a].put(OBJECTS, manual_ring.storage_key(), old)
    manual_ring.stores[a].commit()
    manual_ring.stores[c].delete(OBJECTS, manual_ring.storage_key())
    manual_ring.stores[c].commit()
    manual_ring.start(a)
    manual_ring.start(c)
    manual_ring.settle(2_000)
    assert manual_ring.read(b) == ["acked", "other"]


def test_an_id_is_not_applied_after_the_peer_has_lost_the_row_that_superseded_it():
    """D5: the peer sent the id before it found that row corrupt, and became unsynced."""
    manual_ring = ManualRing(2, n=2)
    (a, b), partition = manual_ring.owners(), manual_ring.partition()
    manual_ring.put(a, "acked")
    for name in a, b:
        manual_ring.nodes[name].trust.report_corruption(partition)
    manual_ring.lose = lambda src, dst, message: True
    manual_ring.run()
    manual_ring.nodes[b].components.exchange.sync_status.buffer_ids(
        a, [[partition, [value_id("acked")]]], {}
    )
    manual_ring.lose = lambda src, dst, message: src == b and type(message) is m.RootsAre
    manual_ring.run(2_000)
    manual_ring.heal()
    manual_ring.settle(2_000)
    manual_ring.put(b, "other", mode=m.BLIND)
    assert manual_ring.read(b) == ["acked", "other"]


def test_duplicate_of_a_superseded_put_stays_hidden_after_a_restart():
    """D5: a node must remember a superseded id for as long as the row holds its value."""
    manual_ring = ManualRing(timeout_ms_max=200)
    a, b, c = manual_ring.owners()
    manual_ring.isolate(a)
    manual_ring.run(400)
    manual_ring.put(a, "old", mode=m.BLIND, w=1)
    manual_ring.put(a, "first", mode=m.BLIND, w=1)
    manual_ring.put(a, "y", mode=m.BLIND, w=1)
    manual_ring.put(b, "first", attempt=1, mode=m.BLIND)
    manual_ring.put(b, "next", mode=m.CAUSAL, context=manual_ring.context(b))
    manual_ring.settle()
    assert manual_ring.read(b) == ["next", "old", "y"]
    for name in manual_ring.names:
        manual_ring.kill(name)
        manual_ring.start(name)
        manual_ring.run(300)
    manual_ring.run(2_500)  # longer than ids are kept
    assert [manual_ring.read(name) for name in (a, b, c)] == [["next", "old", "y"]] * 3


def test_superseded_id_arriving_after_its_row_hides_the_duplicate():
    manual_ring = ManualRing(timeout_ms_max=200)
    a, b, c = manual_ring.owners()
    manual_ring.isolate(a)
    manual_ring.run(400)
    for value in ("old", "first", "y"):
        manual_ring.put(a, value, mode=m.BLIND, w=1)
    manual_ring.put(b, "first", attempt=1, mode=m.BLIND)
    manual_ring.put(b, "next", mode=m.CAUSAL, context=manual_ring.context(b))
    manual_ring.lose = lambda src, dst, message: (
        isinstance(message, m.Replicate) and message.req and dst == a
    )
    for node in manual_ring.nodes.values():
        node.components.exchange.hurry_all()
    manual_ring.run(400)  # anti-entropy delivers the rows before the hints arrive
    manual_ring.settle()
    manual_ring.run(3_000)  # longer than ids are kept
    assert [manual_ring.read(name) for name in (a, b, c)] == [["next", "old", "y"]] * 3


def test_a_refilled_replica_hides_a_duplicate_for_longer_than_ids_are_kept():
    manual_ring = ManualRing(2, n=2, timeout_ms_max=200, background_timeout_ms=100, exchange_ms=200)
    old, resent, newer = [(value_id(x), 0, 0, 0, x.encode()) for x in ("old", "resent", "newer")]
    clock = [(b"A" * dvv.ACTOR_BYTES, 2, [resent, old]), (b"B" * dvv.ACTOR_BYTES, 2, [newer])]
    replica = manual_ring.nodes["n1"].replica
    replica.merge(
        manual_ring.partition(), manual_ring.storage_key(), dvv.encode(clock), [value_id("resent")]
    )
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    manual_ring.start("n2")
    manual_ring.settle(5 * manual_ring.config.id_memory_ms)
    manual_ring.kill("n1")
    assert manual_ring.read("n2", r=1) == ["newer", "old"]


@pytest.mark.parametrize("scope", [(), (3,)], ids=["all partitions", "one partition"])
def test_the_id_history_is_complete_only_after_the_millisecond_of_a_loss(scope):
    """An update that was sent in that millisecond may have been applied before the loss."""
    manual_ring = ManualRing(1)
    ids = manual_ring.nodes["n1"].replica.ids
    ids.mark_incomplete(*scope)
    assert not ids.is_complete_since(3, manual_ring.now)
    assert ids.is_complete_since(3, manual_ring.now + 1)
    assert ids.is_complete_since(4, manual_ring.now) == bool(scope)


def test_a_future_replica_returns_the_successor_of_a_value_that_it_hides():
    """I6: the successor arrived during the get, as a row that this node serves no reads of."""
    manual_ring = ManualRing(nodes=4)
    a, b, c = manual_ring.owners()
    (future,) = set(manual_ring.names) - {a, b, c}
    manual_ring.lose = lambda src, dst, message: isinstance(
        message, (m.Roots, m.State)
    )  # stops the move
    for node in manual_ring.nodes.values():
        moving = ring.proposal(1, ring.COPYING, (a, b, c), (a, b, future))
        node.cluster.adopt(manual_ring.partition(), moving)
    manual_ring.put(a, "old")
    context = manual_ring.context(a)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Fetched)
    get = m.Get(999, 1_000, manual_ring.full(), 1, 0, 0, 0, 0)
    manual_ring.nodes[future].components.reads.start(
        b"client", get, manual_ring.now + 1_000, forwarded=True
    )
    manual_ring.run(3)
    manual_ring.put(a, "new", mode=m.CAUSAL, context=context, ms=4)
    manual_ring.release()
    manual_ring.run(3)
    assert [value[1] for value in manual_ring.answer(999).values] == [b"new"]


@pytest.fixture
def many_ids() -> ManualRing:
    """A ring whose stopped node n1 has many ids that the row of "k" superseded."""
    manual_ring = ManualRing()
    manual_ring.put("n1", "v")
    put_ids = [b"%16d" % number for number in range(3 * CHECKED_IDS_MAX)]
    manual_ring.nodes["n1"].replica.ids.remember_all(
        put_ids, manual_ring.partition(), manual_ring.storage_key()
    )
    manual_ring.run(1)
    manual_ring.kill("n1")
    return manual_ring


def record_spaces(monkeypatch, store, method: str) -> list[int]:
    spaces, real = [], getattr(store, method)

    def recording(space, *args, **options):
        spaces.append(space)
        return real(space, *args, **options)

    monkeypatch.setattr(store, method, recording)
    return spaces


def test_an_ordinary_startup_looks_up_the_rows_of_few_ids(many_ids, monkeypatch):
    gets = record_spaces(monkeypatch, many_ids.stores["n1"], "get")
    ids = many_ids.start("n1").replica.ids
    assert len(ids.superseded_ids) == 3 * CHECKED_IDS_MAX
    assert gets.count(OBJECTS) <= CHECKED_IDS_MAX
    assert max(len(group) for _, group in ids._by_expiry) <= GROUP_IDS_MAX


@pytest.mark.parametrize("flag", ["unclean", "undeleted"])
def test_a_store_that_may_have_lost_rows_drops_every_id_without_a_row(many_ids, flag):
    store = many_ids.stores["n1"]
    store.delete(OBJECTS, many_ids.storage_key())
    setattr(store, flag, True)
    assert not many_ids.start("n1").replica.superseded_ids


def test_a_corrupt_row_reads_only_the_ids_of_its_partition(many_ids, monkeypatch):
    ids, store = many_ids.start("n1").replica.ids, many_ids.stores["n1"]
    other = next(key for key in "abcdef" if many_ids.partition(key) != many_ids.partition())
    gets, scans = (record_spaces(monkeypatch, store, method) for method in ("get", "scan"))
    ids.forget_for_row(many_ids.storage_key(other))
    assert IDS not in gets + scans
    ids.forget_for_row(many_ids.storage_key())
    assert not ids.superseded_ids


def test_late_dot_of_a_superseded_put_hides_its_other_dot():
    """D5: a row can supersede a dot before it has seen the put id, which arrives with the value."""
    manual_ring = ManualRing()
    a, *_ = manual_ring.owners()
    resent, newer = [(bytes([n]) * 16, 0, 0, 0, b"\0%d" % n) for n in (1, 2)]
    first, second, third = (bytes([n]) * 12 for n in (1, 2, 3))
    replica, storage_key = manual_ring.nodes[a].replica, manual_ring.storage_key()
    for clock in (
        [(first, 1, [resent])],
        [(second, 1, []), (third, 1, [newer])],
        [(second, 1, [resent])],
    ):
        row = replica.merge(partition_of_storage_key(storage_key), storage_key, dvv.encode(clock))
    assert dvv.live(dvv.decode(row), 0, replica.superseded_ids) == [newer]


@pytest.mark.parametrize("is_expired", [False, True])
def test_an_id_that_a_row_holds_does_not_count_twice_as_evicted(is_expired):
    manual_ring = ManualRing(ids_max=1)
    first, partition = manual_ring.owners()[0], manual_ring.partition()
    manual_ring.put(first, "held")
    ids = manual_ring.nodes[first].replica.ids
    ids.remember(value_id("held"), partition)
    ids.retain_while_stored(value_id("held"), manual_ring.storage_key())
    ids.now_ms += 10 * manual_ring.config.id_memory_ms if is_expired else 1
    for name in ("x", "y"):
        ids.remember(marker_of(value_id(name)), partition)
    ids.expire()
    assert set(ids.superseded_ids) == {value_id("held"), marker_of(value_id("y"))}


@pytest.mark.parametrize("count", [1, SUPERSEDED_IDS_MAX + 1])
def test_a_replica_that_gets_a_row_without_its_ids_learns_which_values_are_hidden(count):
    """D5: the second dots cannot be dropped, because their actor has an older value."""
    manual_ring = ManualRing(hint_window_ms=1)
    a, b, c = manual_ring.owners()
    names = [f"resent {number}" for number in range(count)]
    manual_ring.lose = lambda src, dst, message: type(message) not in (m.Ping, m.Pong)
    manual_ring.put(c, "older", mode=m.BLIND, w=1, ms=3)
    for name in names:
        manual_ring.put(c, name, mode=m.BLIND, w=1, ms=3)
        replaced = manual_ring.put(a, name, mode=m.BLIND, w=1, ms=3)
    manual_ring.put(a, "successor", mode=m.CAUSAL, context=replaced.context, w=1, ms=3)
    for name in a, c:  # the hints of these puts are lost
        manual_ring.kill(name)
        manual_ring.stores[name].delete_range(HINTS, b"", b"\xff")
        manual_ring.stores[name].commit()
        manual_ring.start(name)
    manual_ring.lose = lambda src, dst, message: src == a and type(message) in (m.Roots, m.State)
    manual_ring.run(3_000)
    manual_ring.settle(3_000)
    assert manual_ring.row(a) == manual_ring.row(b) == manual_ring.row(c)
    assert [manual_ring.read(name) for name in (a, b, c)] == [["older", "successor"]] * 3
    assert not any(map(manual_ring.hints, manual_ring.names))
