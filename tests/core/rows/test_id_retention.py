"""Put ids last while another node may hold a second dot, and those of resent puts longest (D5)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import IDS
from dynamo.core.hints.hints import SUPERSEDED_IDS_MAX
from dynamo.core.rows.put_ids import marker_of
from tests.support.rings.manual.base import ManualRing, value_id
from tests.support.rings.manual.moving import MovingManualRing

IDS_MAX = 24
PUT = value_id("resent")


def is_hint_delivery(message: m.Message) -> bool:
    return isinstance(message, m.Replicate) and message.durable == m.SYNCED_IF_KEPT


def overwrite(hand: ManualRing, via: str, count: int, key: str = "k") -> None:
    for number in range(count):
        assert isinstance(hand.put(via, f"{key}{number}", key), m.PutOk)


def delete(hand: ManualRing, via: str) -> None:
    response = hand.delete(via, "deleted", mode=m.CAUSAL, context=hand.context(via))
    assert isinstance(response, m.PutOk)


def store_and_crash(hand: ManualRing, name: str) -> None:
    """Leave the only copy of the put's first attempt on a node that is down."""
    hand.isolate(name)
    hand.put(name, "resent", ms=2)
    hand.kill(name)
    hand.heal()
    hand.run(400)


def forward_and_lose_response(hand: ManualRing) -> str:
    """Make the replicas store a first attempt, and the forwarding node a second copy as a hint."""
    (outsider,) = set(hand.names) - set(hand.owners())
    hand.put(outsider, "resent", w=1, timeout_ms=200, ms=1)
    hand.isolate(outsider)
    hand.run(400)
    assert hand.hints(outsider) == 1
    assert hand.values(hand.owners()[0]) == ["resent"]
    return outsider


def has_id(hand: ManualRing, name: str) -> bool:
    return PUT in hand.nodes[name].replica.superseded_ids


def test_replicas_keep_ids_until_a_reachable_member_has_delivered_its_hints():
    hand = ManualRing(nodes=4, timeout_ms_max=200, background_timeout_ms=100)
    forward_and_lose_response(hand)
    a, *_ = hand.owners()
    delete(hand, a)
    hand.lose = lambda src, dst, message: is_hint_delivery(message)
    hand.run(3 * hand.config.id_memory_ms)
    hand.settle()
    assert hand.read(a, r=3) == []
    hand.run(2 * hand.config.id_memory_ms)
    assert not any(node.replica.superseded_ids for node in hand.nodes.values())


def test_a_node_reports_to_its_peers_whether_it_has_hints():
    hand = ManualRing(nodes=4)
    a, *_ = hand.owners()
    (outsider,) = set(hand.names) - set(hand.owners())
    hand.put(a)
    hand.lose = lambda src, dst, message: is_hint_delivery(message)
    obj = hand.nodes[a].replica.obj(hand.storage_key())
    hand.nodes[outsider].hints.add(hand.storage_key(), a, obj, True, 0)
    hand.run(4 * hand.config.probe_ms)
    assert hand.nodes[a].detector.peers_with_hints == {outsider}


def test_a_delivered_hint_extends_retention_if_its_sender_does_not_report_hints():
    hand = ManualRing(nodes=4, timeout_ms_max=200)
    a, *_ = hand.owners()
    (outsider,) = set(hand.names) - set(hand.owners())
    hand.nodes[outsider].detector.has_hints = lambda: False  # as before 0.8.0
    hand.put(a, "resent")
    delete(hand, a)
    for _ in range(10):
        obj = hand.nodes[a].replica.obj(hand.storage_key())
        hand.nodes[outsider].hints.add(hand.storage_key(), a, obj, True, 0)
        hand.run(100)
    assert has_id(hand, a)


def test_ids_outlast_the_anti_entropy_with_a_node_that_has_returned():
    hand = ManualRing(timeout_ms_max=200, background_timeout_ms=100, exchange_ms=200)
    a, b, c = hand.owners()
    store_and_crash(hand, a)
    hand.put(b, "resent", attempt=1)
    delete(hand, b)
    for name in b, c:
        hand.nodes[name].hints.discard()
    hand.lose = lambda src, dst, message: isinstance(message, (m.Parents, m.Keys))
    hand.start(a)
    hand.run(4 * hand.config.id_memory_ms)
    hand.settle()
    assert hand.read(b, r=3) == []


@pytest.mark.parametrize("restart", [False, True])
def test_the_id_of_a_resent_put_survives_an_outage_beyond_ids_max(restart):
    hand = ManualRing(partitions=1, ids_max=IDS_MAX)
    a, b, c = hand.owners()
    store_and_crash(hand, a)
    hand.put(b, "resent", attempt=1)
    for name in (b, c) if restart else ():  # while the value is current
        hand.kill(name)
        hand.start(name)
        hand.run(400)
    delete(hand, b)
    overwrite(hand, b, 2 * IDS_MAX, "other")
    for name in (b, c) if restart else ():
        hand.kill(name)
        hand.start(name)
        hand.run(400)
    overwrite(hand, b, 2 * IDS_MAX, "another")
    for name in b, c:
        node = hand.nodes[name]
        assert has_id(hand, name)
        assert len(list(hand.stores[name].scan(IDS))) == len(node.replica.superseded_ids) == IDS_MAX
        assert node.stats["ids_evicted"] > IDS_MAX
        assert not node.stats["resent_ids_evicted"]
        assert node.events.count(("put ids evicted", str(IDS_MAX))) == 1
    hand.start(a)
    hand.settle()
    assert hand.read(b, r=3) == []


def test_a_retry_that_finds_its_first_attempt_marks_the_put_as_resent():
    hand = ManualRing()
    a, b, _ = hand.owners()
    hand.put(a, "resent")
    assert not any(node.replica.superseded_ids for node in hand.nodes.values())
    hand.put(b, "resent", attempt=2)
    assert all(node.replica.ids.is_resent(PUT) for node in hand.nodes.values())


def test_a_put_forwarded_by_a_node_that_is_cut_off_survives_ids_max():
    hand = ManualRing(nodes=4, partitions=1, timeout_ms_max=200, ids_max=IDS_MAX)
    forward_and_lose_response(hand)
    a, *_ = hand.owners()
    delete(hand, a)
    overwrite(hand, a, 2 * IDS_MAX, "other")
    hand.settle()
    assert hand.read(a, r=3) == []


def test_a_hint_keeps_the_id_of_a_resent_put_among_many_later_ones():
    hand = ManualRing(nodes=4)
    a, b, _ = hand.owners()
    (fallback,) = set(hand.names) - set(hand.owners())
    store_and_crash(hand, a)
    hand.put(b, "resent", attempt=1)
    overwrite(hand, b, SUPERSEDED_IDS_MAX + 5)
    ids = hand.nodes[fallback].hints.row(hand.storage_key()).superseded
    assert len(ids) == SUPERSEDED_IDS_MAX
    assert {PUT, marker_of(PUT), value_id(f"k{SUPERSEDED_IDS_MAX + 3}")} <= set(ids)


def test_the_hint_of_a_fallback_coordinator_marks_its_put_as_resent():
    hand = ManualRing(nodes=4, timeout_ms_max=200)
    forward_and_lose_response(hand)
    hand.heal()
    hand.run(150)
    assert all(node.replica.ids.is_resent(PUT) for node in hand.nodes.values())


def test_a_resent_dot_that_was_superseded_unseen_hides_the_first_attempt():
    hand = ManualRing()
    a, b, c = hand.owners()
    store_and_crash(hand, a)
    hand.hold = lambda src, dst, message: (src, dst) == (b, c)
    context = hand.put(b, "resent", attempt=1, w=1, ms=200).context
    hand.kill(b)
    hand.delete(c, "deleted", mode=m.CAUSAL, context=context, w=1)
    hand.release()
    hand.run(3)
    assert has_id(hand, c)


def test_a_new_replica_receives_the_marker_of_a_resent_put():
    hand = MovingManualRing(nodes=4)
    a, b, (future,) = hand.a, hand.b, hand.spare
    hand.put(a, "resent", attempt=1)
    delete(hand, a)
    hand.go(a, b, future)
    hand.until_done(a, b, future)
    assert has_id(hand, future)
    assert hand.nodes[future].replica.ids.is_resent(PUT)


def test_resent_puts_alone_stay_within_ids_max_and_their_eviction_is_reported():
    hand = ManualRing(ids_max=IDS_MAX)
    a, b, _ = hand.owners()
    hand.kill(a)
    hand.run(400)
    for number in range(IDS_MAX):
        hand.put(b, f"v{number}", attempt=1)
    node = hand.nodes[b]
    assert len(node.replica.superseded_ids) == IDS_MAX
    assert node.stats["resent_ids_evicted"]
    assert ("resent put ids evicted", str(IDS_MAX)) in node.events
