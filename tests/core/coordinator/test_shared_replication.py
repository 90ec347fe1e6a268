"""The puts that add siblings to a key in one step share one REPLICATE per replica (C8)."""

from __future__ import annotations

from typing import Any

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import LARGE_BYTES
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.paired import REPLICAS, PairedManualRing, one_partition


def with_a_value(nodes: int = 3) -> PairedManualRing:
    hand = one_partition(nodes)
    hand.put("n1", "old", w=m.ALL)
    hand.sent.clear()
    return hand


@pytest.fixture
def hand() -> PairedManualRing:
    return with_a_value()


def siblings(hand: PairedManualRing, count: int, **fields: Any) -> list[m.Put]:
    return [hand.new_put(hand.full(), **{"mode": m.CAUSAL} | fields) for _ in range(count)]


def replicates_to(hand: PairedManualRing, name: str) -> list[m.Replicate]:
    return [x for _, to, x in hand.sent if to == name and type(x) is m.Replicate]


def is_replicate(src: str, dst: str, message: m.Message) -> bool:
    return type(message) in (m.Replicate, m.Chunk)


def test_each_replica_receives_the_row_once_with_every_dot_id_and_expiry(hand):
    puts = [siblings(hand, 1, value=b"same", ttl_ms=60_000 + x)[0] for x in range(8)]
    answers = hand.send("n1", puts)
    assert [len(replicates_to(hand, name)) for name in ("n2", "n3")] == [1, 1]
    assert [(len(x.values), len(x.acked)) for x in answers] == [(2 + x, 2) for x in range(8)]
    for name in REPLICAS:
        stored = [x for x in dvv.values_of(hand.row(name)) if x[dvv.EXPIRES_MS]]
        ttls = {x[dvv.PUT_ID]: x[dvv.EXPIRES_MS] - x[dvv.STAMP_MS] for x in stored}
        assert ttls == {put.put_id: put.ttl_ms for put in puts}
    node = hand.nodes["n1"]
    assert (node.operations.pending, node.budget.bytes_held) == ({}, 0)


def test_the_context_of_a_carried_put_replaces_only_that_put(hand):
    first, _ = hand.send("n1", siblings(hand, 2, value=b"sibling"))
    hand.put("n1", "next", mode=m.CAUSAL, context=first.own)
    assert hand.values("n2") == ["next", "old", "sibling"]


def test_replicas_learn_the_ids_that_a_carried_put_superseded(hand):
    hand.lose = is_replicate
    missed = hand.put("n1", "missed", mode=m.CAUSAL, w=1)
    hand.heal()
    hand.send("n1", siblings(hand, 1, context=missed.own) + siblings(hand, 1))
    assert hand.count("puts_carried") == 1
    assert b"missed".ljust(16, b".") in hand.nodes["n2"].replica.superseded_ids


@pytest.mark.parametrize(
    "option", [{"w": 3}, {"pw": 2}, {"flags": 0}, {"timeout_ms": 500}, {"attempt": 1}], ids=str
)
def test_a_put_is_not_carried_by_one_with_other_options(hand, option):
    answers = hand.send("n1", siblings(hand, 1, **option) + siblings(hand, 1))
    assert [type(x) for x in answers] == [m.PutOk] * 2
    assert hand.count("puts_carried") == 0


def test_a_put_is_not_carried_by_one_whose_row_has_lost_it(hand):
    node, (first, second) = hand.nodes["n1"].node, siblings(hand, 2)
    record = hand.record("n1")
    node.turn.offers_inbox = True
    node.router.hold_message = lambda _: hand.stores["n1"].put(OBJECTS, hand.storage_key(), record)
    node.step(hand.now, [(b"client", put, hand.now) for put in (first, second)], hand.epoch_ms)
    assert (len(node.operations.pending), node.stats["puts_carried"]) == (2, 0)


@pytest.mark.parametrize("size", [1, LARGE_BYTES])
def test_carried_puts_time_out_with_their_carrier(hand, size):
    hand.lose = is_replicate
    answers = hand.send("n1", siblings(hand, 3, value=bytes(size)), ms=1_010)
    assert hand.count("puts_carried") == 2
    assert [(x.code, x.maybe_applied) for x in answers] == [(m.TIMED_OUT, 1)] * 3


def test_carried_puts_fail_as_soon_as_no_node_can_store_them(hand, monkeypatch):
    for disk in hand.disks["n2"] + hand.disks["n3"]:
        monkeypatch.setattr(disk, "has_free_space", lambda: False)
    answers = hand.send("n1", siblings(hand, 3))
    assert [(x.code, x.maybe_applied) for x in answers] == [(m.TIMED_OUT, 1)] * 3


def test_the_clients_of_carried_puts_are_asked_to_wait_for_a_large_row(hand):
    puts = siblings(hand, 3, value=bytes(LARGE_BYTES // 2))
    hand.send("n1", puts, ms=100)
    assert {x.req for x in hand.progress} == {put.req for put in puts}


def test_carried_puts_share_a_fallback_node():
    hand = with_a_value(4)
    hand.lose = lambda src, dst, message: dst == "n3"
    answers = hand.send("n1", siblings(hand, 3, w=m.ALL), ms=300)
    assert [x.stand_ins for x in answers] == [[["n4", "n3"]]] * 3
    assert len(dvv.values_of(dvv.decode(hand.nodes["n4"].hints.peek(hand.storage_key())))) == 4


def test_carried_puts_follow_a_partition_move():
    hand = with_a_value(4)
    moving = ring.proposal(2, ring.COPYING, REPLICAS, ("n1", "n2", "n4"))
    hand.adopt(0, moving, only=["n2", "n3", "n4"])
    answers = hand.send("n1", siblings(hand, 3, w=m.ALL))
    assert [set(x.acked) for x in answers] == [{*REPLICAS, "n4"}] * 3


def test_carried_puts_list_the_values_that_a_replica_returns(hand):
    hand.lose = lambda src, dst, message: dst == "n1"
    hand.put("n2", "unseen", mode=m.BLIND)
    hand.heal()
    for answer in hand.send("n1", siblings(hand, 3)):
        assert b"unseen" in [value[m.VALUE_PAYLOAD] for value in answer.values]


@pytest.mark.parametrize("w", [1, 2])
def test_a_carried_put_whose_dot_was_used_before_a_rollback_gets_a_new_dot(hand, w):
    record, context = hand.record("n1"), hand.context("n1")
    hand.put("n1", "lost", mode=m.CAUSAL, context=context, w=m.ALL)
    for node in hand.nodes["n1"].both:
        node.replica._write(hand.storage_key(), hand.record("n2"), record[CHECKSUM_BYTES:])
    reused = siblings(hand, 1, value=b"reused", w=w, context=context)
    puts = siblings(hand, 1, value=b"a", w=w) + reused + siblings(hand, 1, value=b"b", w=w)
    assert [type(x) for x in hand.send("n1", puts)] == [m.PutOk] * 3
    assert hand.count("carried_puts_separated") == 1
    assert hand.values("n2") == hand.values("n3") == ["a", "b", "lost", "reused"]
