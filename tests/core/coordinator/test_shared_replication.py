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
    manual_ring = one_partition(nodes)
    manual_ring.put("n1", "old", w=m.ALL)
    manual_ring.sent.clear()
    return manual_ring


@pytest.fixture
def manual_ring() -> PairedManualRing:
    return with_a_value()


def siblings(manual_ring: PairedManualRing, count: int, **fields: Any) -> list[m.Put]:
    return [
        manual_ring.new_put(manual_ring.full(), **{"mode": m.CAUSAL} | fields) for _ in range(count)
    ]


def replicates_to(manual_ring: PairedManualRing, name: str) -> list[m.Replicate]:
    return [x for _, to, x in manual_ring.sent if to == name and type(x) is m.Replicate]


def is_replicate(src: str, dst: str, message: m.Message) -> bool:
    return type(message) in (m.Replicate, m.Chunk)


def test_each_replica_receives_the_row_once_with_every_dot_id_and_expiry(manual_ring):
    puts = [siblings(manual_ring, 1, value=b"same", ttl_ms=60_000 + x)[0] for x in range(8)]
    answers = manual_ring.send("n1", puts)
    assert [len(replicates_to(manual_ring, name)) for name in ("n2", "n3")] == [1, 1]
    assert [(len(x.values), len(x.acked)) for x in answers] == [(2 + x, 2) for x in range(8)]
    for name in REPLICAS:
        stored = [x for x in dvv.values_of(manual_ring.row(name)) if x[dvv.EXPIRES_MS]]
        ttls = {x[dvv.PUT_ID]: x[dvv.EXPIRES_MS] - x[dvv.STAMP_MS] for x in stored}
        assert ttls == {put.put_id: put.ttl_ms for put in puts}
    node = manual_ring.nodes["n1"]
    assert (node.operations.pending, node.budget.bytes_held) == ({}, 0)


def test_the_context_of_a_carried_put_replaces_only_that_put(manual_ring):
    first, _ = manual_ring.send("n1", siblings(manual_ring, 2, value=b"sibling"))
    manual_ring.put("n1", "next", mode=m.CAUSAL, context=first.own)
    assert manual_ring.values("n2") == ["next", "old", "sibling"]


def test_replicas_learn_the_ids_that_a_carried_put_superseded(manual_ring):
    manual_ring.lose = is_replicate
    missed = manual_ring.put("n1", "missed", mode=m.CAUSAL, w=1)
    manual_ring.heal()
    manual_ring.send("n1", siblings(manual_ring, 1, context=missed.own) + siblings(manual_ring, 1))
    assert manual_ring.count("puts_carried") == 1
    assert b"missed".ljust(16, b".") in manual_ring.nodes["n2"].replica.superseded_ids


@pytest.mark.invariant("C8")
@pytest.mark.parametrize(
    "option", [{"w": 3}, {"pw": 2}, {"flags": 0}, {"timeout_ms": 500}, {"attempt": 1}], ids=str
)
def test_a_put_is_not_carried_by_one_with_other_options(manual_ring, option):
    answers = manual_ring.send("n1", siblings(manual_ring, 1, **option) + siblings(manual_ring, 1))
    assert [type(x) for x in answers] == [m.PutOk] * 2
    assert manual_ring.count("puts_carried") == 0


@pytest.mark.invariant("C8")
def test_a_put_is_not_carried_by_one_whose_row_has_lost_it(manual_ring):
    node, (first, second) = manual_ring.nodes["n1"].node, siblings(manual_ring, 2)
    record = manual_ring.record("n1")
    node.turn.offers_inbox = True
    node.router.hold_message = lambda _: manual_ring.stores["n1"].put(
        OBJECTS, manual_ring.storage_key(), record
    )
    node.step(
        manual_ring.now,
        [(b"client", put, manual_ring.now) for put in (first, second)],
        manual_ring.epoch_ms,
    )
    assert (len(node.operations.pending), node.stats["puts_carried"]) == (2, 0)


@pytest.mark.parametrize("size", [1, LARGE_BYTES])
def test_carried_puts_time_out_with_their_carrier(manual_ring, size):
    manual_ring.lose = is_replicate
    answers = manual_ring.send("n1", siblings(manual_ring, 3, value=bytes(size)), ms=1_010)
    assert manual_ring.count("puts_carried") == 2
    assert [(x.code, x.maybe_applied) for x in answers] == [(m.TIMED_OUT, 1)] * 3


def test_carried_puts_fail_as_soon_as_no_node_can_store_them(manual_ring, monkeypatch):
    for disk in manual_ring.disks["n2"] + manual_ring.disks["n3"]:
        monkeypatch.setattr(disk, "has_free_space", lambda: False)
    answers = manual_ring.send("n1", siblings(manual_ring, 3))
    assert [(x.code, x.maybe_applied) for x in answers] == [(m.TIMED_OUT, 1)] * 3


def test_the_clients_of_carried_puts_are_asked_to_wait_for_a_large_row(manual_ring):
    puts = siblings(manual_ring, 3, value=bytes(LARGE_BYTES // 2))
    manual_ring.send("n1", puts, ms=100)
    assert {x.req for x in manual_ring.progress} == {put.req for put in puts}


def test_carried_puts_share_a_fallback_node():
    manual_ring = with_a_value(4)
    manual_ring.lose = lambda src, dst, message: dst == "n3"
    answers = manual_ring.send("n1", siblings(manual_ring, 3, w=m.ALL), ms=300)
    assert [x.stand_ins for x in answers] == [[["n4", "n3"]]] * 3
    assert (
        len(
            dvv.values_of(dvv.decode(manual_ring.nodes["n4"].hints.peek(manual_ring.storage_key())))
        )
        == 4
    )


def test_carried_puts_follow_a_partition_move():
    manual_ring = with_a_value(4)
    moving = ring.proposal(2, ring.COPYING, REPLICAS, ("n1", "n2", "n4"))
    manual_ring.adopt(0, moving, only=["n2", "n3", "n4"])
    answers = manual_ring.send("n1", siblings(manual_ring, 3, w=m.ALL))
    assert [set(x.acked) for x in answers] == [{*REPLICAS, "n4"}] * 3


def test_carried_puts_list_the_values_that_a_replica_returns(manual_ring):
    manual_ring.lose = lambda src, dst, message: dst == "n1"
    manual_ring.put("n2", "unseen", mode=m.BLIND)
    manual_ring.heal()
    for answer in manual_ring.send("n1", siblings(manual_ring, 3)):
        assert b"unseen" in [value[m.VALUE_PAYLOAD] for value in answer.values]


@pytest.mark.parametrize("w", [1, 2])
def test_a_carried_put_whose_dot_was_used_before_a_rollback_gets_a_new_dot(manual_ring, w):
    record, context = manual_ring.record("n1"), manual_ring.context("n1")
    manual_ring.put("n1", "lost", mode=m.CAUSAL, context=context, w=m.ALL)
    for node in manual_ring.nodes["n1"].both:
        node.replica._write(
            manual_ring.storage_key(), manual_ring.record("n2"), record[CHECKSUM_BYTES:]
        )
    reused = siblings(manual_ring, 1, value=b"reused", w=w, context=context)
    puts = (
        siblings(manual_ring, 1, value=b"a", w=w)
        + reused
        + siblings(manual_ring, 1, value=b"b", w=w)
    )
    assert [type(x) for x in manual_ring.send("n1", puts)] == [m.PutOk] * 3
    assert manual_ring.count("carried_puts_separated") == 1
    assert manual_ring.values("n2") == manual_ring.values("n3") == ["a", "b", "lost", "reused"]
