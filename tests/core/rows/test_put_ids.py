"""Superseded put ids across restarts, lost rows and reordered messages."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import IDS, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.rows.put_ids import CHECKED_IDS_MAX, GROUP_IDS_MAX
from dynamo.core.values import dvv
from tests.support.rings.manual.base import ManualRing, value_id


def test_value_is_visible_again_after_its_successor_is_lost_everywhere():
    """D5: an id marked superseded by a replicated write is valid only while that row exists."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "acked")
    seen = hand.get(a).context
    hand.put(b, "other", mode=m.BLIND)
    old = hand.record(a)
    hand.lose = lambda src, dst, message: dst == b or (src, dst) == (c, a)
    hand.put(a, "newer", mode=m.CAUSAL, context=seen, w=2, ms=3)
    assert hand.values(c) == ["newer", "other"]
    hand.kill(a)
    hand.kill(c)
    # As if a power failure lost unsynced writes.
    hand.stores[a].put(OBJECTS, hand.storage_key(), old)
    hand.stores[a].commit()
    hand.stores[c].delete(OBJECTS, hand.storage_key())
    hand.stores[c].commit()
    hand.start(a)
    hand.start(c)
    hand.settle(2_000)
    assert hand.read(b) == ["acked", "other"]


def test_an_id_is_not_applied_after_the_peer_has_lost_the_row_that_superseded_it():
    """D5: the peer sent the id before it found that row corrupt, and became unsynced."""
    hand = ManualRing(2, n=2)
    (a, b), partition = hand.owners(), hand.partition()
    hand.put(a, "acked")
    for name in a, b:
        hand.nodes[name].trust.report_corruption(partition)
    hand.lose = lambda src, dst, message: True
    hand.run()
    hand.nodes[b].components.exchange.sync_status.buffer_ids(
        a, [[partition, [value_id("acked")]]], {}
    )
    hand.lose = lambda src, dst, message: src == b and type(message) is m.RootsAre
    hand.run(2_000)
    hand.heal()
    hand.settle(2_000)
    hand.put(b, "other", mode=m.BLIND)
    assert hand.read(b) == ["acked", "other"]


def test_duplicate_of_a_superseded_put_stays_hidden_after_a_restart():
    """D5: a node must remember a superseded id for as long as the row holds its value."""
    hand = ManualRing(timeout_ms_max=200)
    a, b, c = hand.owners()
    hand.isolate(a)
    hand.run(400)
    hand.put(a, "old", mode=m.BLIND, w=1)
    hand.put(a, "first", mode=m.BLIND, w=1)
    hand.put(a, "y", mode=m.BLIND, w=1)
    hand.put(b, "first", attempt=1, mode=m.BLIND)
    hand.put(b, "next", mode=m.CAUSAL, context=hand.context(b))
    hand.settle()
    assert hand.read(b) == ["next", "old", "y"]
    for name in hand.names:
        hand.kill(name)
        hand.start(name)
        hand.run(300)
    hand.run(2_500)  # longer than ids are kept
    assert [hand.read(name) for name in (a, b, c)] == [["next", "old", "y"]] * 3


def test_superseded_id_arriving_after_its_row_hides_the_duplicate():
    hand = ManualRing(timeout_ms_max=200)
    a, b, c = hand.owners()
    hand.isolate(a)
    hand.run(400)
    for value in ("old", "first", "y"):
        hand.put(a, value, mode=m.BLIND, w=1)
    hand.put(b, "first", attempt=1, mode=m.BLIND)
    hand.put(b, "next", mode=m.CAUSAL, context=hand.context(b))
    hand.lose = lambda src, dst, message: (
        isinstance(message, m.Replicate) and message.req and dst == a
    )
    for node in hand.nodes.values():
        node.components.exchange.hurry_all()
    hand.run(400)  # anti-entropy delivers the rows before the hints arrive
    hand.settle()
    hand.run(3_000)  # longer than ids are kept
    assert [hand.read(name) for name in (a, b, c)] == [["next", "old", "y"]] * 3


def test_a_refilled_replica_hides_a_duplicate_for_longer_than_ids_are_kept():
    hand = ManualRing(2, n=2, timeout_ms_max=200, background_timeout_ms=100, exchange_ms=200)
    old, resent, newer = [(value_id(x), 0, 0, 0, x.encode()) for x in ("old", "resent", "newer")]
    clock = [(b"A" * dvv.ACTOR_BYTES, 2, [resent, old]), (b"B" * dvv.ACTOR_BYTES, 2, [newer])]
    replica = hand.nodes["n1"].replica
    replica.merge(hand.partition(), hand.storage_key(), dvv.encode(clock), [value_id("resent")])
    hand.kill("n2")
    hand.wipe("n2")
    hand.start("n2")
    hand.settle(5 * hand.config.id_memory_ms)
    hand.kill("n1")
    assert hand.read("n2", r=1) == ["newer", "old"]


@pytest.mark.parametrize("scope", [(), (3,)], ids=["all partitions", "one partition"])
def test_the_id_history_is_complete_only_after_the_millisecond_of_a_loss(scope):
    """An update that was sent in that millisecond may have been applied before the loss."""
    hand = ManualRing(1)
    ids = hand.nodes["n1"].replica.ids
    ids.mark_incomplete(*scope)
    assert not ids.is_complete_since(3, hand.now)
    assert ids.is_complete_since(3, hand.now + 1)
    assert ids.is_complete_since(4, hand.now) == bool(scope)


def test_a_future_replica_returns_the_successor_of_a_value_that_it_hides():
    """I6: the successor arrived during the get, as a row that this node serves no reads of."""
    hand = ManualRing(nodes=4)
    a, b, c = hand.owners()
    (future,) = set(hand.names) - {a, b, c}
    hand.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.State))  # stops the move
    for node in hand.nodes.values():
        moving = ring.proposal(1, ring.COPYING, (a, b, c), (a, b, future))
        node.cluster.adopt(hand.partition(), moving)
    hand.put(a, "old")
    context = hand.context(a)
    hand.hold = lambda src, dst, message: isinstance(message, m.Fetched)
    get = m.Get(999, 1_000, hand.full(), 1, 0, 0, 0, 0)
    hand.nodes[future].components.reads.start(b"client", get, hand.now + 1_000, forwarded=True)
    hand.run(3)
    hand.put(a, "new", mode=m.CAUSAL, context=context, ms=4)
    hand.release()
    hand.run(3)
    assert [value[1] for value in hand.answer(999).values] == [b"new"]


@pytest.fixture
def many_ids() -> ManualRing:
    """A ring whose stopped node n1 has many ids that the row of "k" superseded."""
    hand = ManualRing()
    hand.put("n1", "v")
    put_ids = [b"%16d" % number for number in range(3 * CHECKED_IDS_MAX)]
    hand.nodes["n1"].replica.ids.remember_all(put_ids, hand.partition(), hand.storage_key())
    hand.run(1)
    hand.kill("n1")
    return hand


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
    hand = ManualRing()
    a, *_ = hand.owners()
    resent, newer = [(bytes([n]) * 16, 0, 0, 0, b"\0%d" % n) for n in (1, 2)]
    first, second, third = (bytes([n]) * 12 for n in (1, 2, 3))
    replica, storage_key = hand.nodes[a].replica, hand.storage_key()
    for clock in (
        [(first, 1, [resent])],
        [(second, 1, []), (third, 1, [newer])],
        [(second, 1, [resent])],
    ):
        row = replica.merge(partition_of_storage_key(storage_key), storage_key, dvv.encode(clock))
    assert dvv.live(dvv.decode(row), 0, replica.superseded_ids) == [newer]
