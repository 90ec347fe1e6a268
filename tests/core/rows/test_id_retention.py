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


def overwrite(manual_ring: ManualRing, via: str, count: int, key: str = "k") -> None:
    for number in range(count):
        assert isinstance(manual_ring.put(via, f"{key}{number}", key), m.PutOk)


def delete(manual_ring: ManualRing, via: str) -> None:
    response = manual_ring.delete(via, "deleted", mode=m.CAUSAL, context=manual_ring.context(via))
    assert isinstance(response, m.PutOk)


def store_and_crash(manual_ring: ManualRing, name: str) -> None:
    """Leave the only copy of the put's first attempt on a node that is down."""
    manual_ring.isolate(name)
    manual_ring.put(name, "resent", ms=2)
    manual_ring.kill(name)
    manual_ring.heal()
    manual_ring.run(400)


def forward_and_lose_response(manual_ring: ManualRing) -> str:
    """Make the replicas store a first attempt, and the forwarding node a second copy as a hint."""
    (outsider,) = set(manual_ring.names) - set(manual_ring.owners())
    manual_ring.put(outsider, "resent", w=1, timeout_ms=200, ms=1)
    manual_ring.isolate(outsider)
    manual_ring.run(400)
    assert manual_ring.hints(outsider) == 1
    assert manual_ring.values(manual_ring.owners()[0]) == ["resent"]
    return outsider


def has_id(manual_ring: ManualRing, name: str) -> bool:
    return PUT in manual_ring.nodes[name].replica.superseded_ids


def test_replicas_keep_ids_until_a_reachable_member_has_delivered_its_hints():
    manual_ring = ManualRing(nodes=4, timeout_ms_max=200, background_timeout_ms=100)
    forward_and_lose_response(manual_ring)
    a, *_ = manual_ring.owners()
    delete(manual_ring, a)
    manual_ring.lose = lambda src, dst, message: is_hint_delivery(message)
    manual_ring.run(3 * manual_ring.config.id_memory_ms)
    manual_ring.settle()
    assert manual_ring.read(a, r=3) == []
    manual_ring.run(2 * manual_ring.config.id_memory_ms)
    assert not any(node.replica.superseded_ids for node in manual_ring.nodes.values())


def test_a_node_reports_to_its_peers_whether_it_has_hints():
    manual_ring = ManualRing(nodes=4)
    a, *_ = manual_ring.owners()
    (outsider,) = set(manual_ring.names) - set(manual_ring.owners())
    manual_ring.put(a)
    manual_ring.lose = lambda src, dst, message: is_hint_delivery(message)
    obj = manual_ring.nodes[a].replica.obj(manual_ring.storage_key())
    manual_ring.nodes[outsider].hints.add(manual_ring.storage_key(), a, obj, True, 0)
    manual_ring.run(4 * manual_ring.config.probe_ms)
    assert manual_ring.nodes[a].detector.peers_with_hints == {outsider}


def test_a_delivered_hint_extends_retention_if_its_sender_does_not_report_hints():
    manual_ring = ManualRing(nodes=4, timeout_ms_max=200)
    a, *_ = manual_ring.owners()
    (outsider,) = set(manual_ring.names) - set(manual_ring.owners())
    manual_ring.nodes[outsider].detector.has_hints = lambda: False  # as between two probes
    manual_ring.put(a, "resent")
    delete(manual_ring, a)
    for _ in range(10):
        obj = manual_ring.nodes[a].replica.obj(manual_ring.storage_key())
        manual_ring.nodes[outsider].hints.add(manual_ring.storage_key(), a, obj, True, 0)
        manual_ring.run(100)
    assert has_id(manual_ring, a)


def test_ids_outlast_the_anti_entropy_with_a_node_that_has_returned():
    manual_ring = ManualRing(timeout_ms_max=200, background_timeout_ms=100, exchange_ms=200)
    a, b, c = manual_ring.owners()
    store_and_crash(manual_ring, a)
    manual_ring.put(b, "resent", attempt=1)
    delete(manual_ring, b)
    for name in b, c:
        manual_ring.nodes[name].hints.discard()
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Parents, m.Keys))
    manual_ring.start(a)
    manual_ring.run(4 * manual_ring.config.id_memory_ms)
    manual_ring.settle()
    assert manual_ring.read(b, r=3) == []


@pytest.mark.parametrize("restart", [False, True])
def test_the_id_of_a_resent_put_survives_an_outage_beyond_ids_max(restart):
    manual_ring = ManualRing(partitions=1, ids_max=IDS_MAX)
    a, b, c = manual_ring.owners()
    store_and_crash(manual_ring, a)
    manual_ring.put(b, "resent", attempt=1)
    for name in (b, c) if restart else ():  # while the value is current
        manual_ring.kill(name)
        manual_ring.start(name)
        manual_ring.run(400)
    delete(manual_ring, b)
    overwrite(manual_ring, b, 2 * IDS_MAX, "other")
    for name in (b, c) if restart else ():
        manual_ring.kill(name)
        manual_ring.start(name)
        manual_ring.run(400)
    overwrite(manual_ring, b, 2 * IDS_MAX, "another")
    for name in b, c:
        node = manual_ring.nodes[name]
        assert has_id(manual_ring, name)
        assert (
            len(list(manual_ring.stores[name].scan(IDS)))
            == len(node.replica.superseded_ids)
            == IDS_MAX
        )
        assert node.stats["ids_evicted"] > IDS_MAX
        assert not node.stats["resent_ids_evicted"]
        assert node.events.count(("put ids evicted", str(IDS_MAX))) == 1
    manual_ring.start(a)
    manual_ring.settle()
    assert manual_ring.read(b, r=3) == []


def test_a_retry_that_finds_its_first_attempt_marks_the_put_as_resent():
    manual_ring = ManualRing()
    a, b, _ = manual_ring.owners()
    manual_ring.put(a, "resent")
    assert not any(node.replica.superseded_ids for node in manual_ring.nodes.values())
    manual_ring.put(b, "resent", attempt=2)
    assert all(node.replica.ids.is_resent(PUT) for node in manual_ring.nodes.values())


def test_a_put_forwarded_by_a_node_that_is_cut_off_survives_ids_max():
    manual_ring = ManualRing(nodes=4, partitions=1, timeout_ms_max=200, ids_max=IDS_MAX)
    forward_and_lose_response(manual_ring)
    a, *_ = manual_ring.owners()
    delete(manual_ring, a)
    overwrite(manual_ring, a, 2 * IDS_MAX, "other")
    manual_ring.settle()
    assert manual_ring.read(a, r=3) == []


def test_a_node_without_disk_space_stays_within_ids_max_when_it_marks_forwarded_puts():
    manual_ring = ManualRing(nodes=4, partitions=1, timeout_ms_max=2_000, ids_max=IDS_MAX)
    owners = manual_ring.owners()
    (outsider,) = set(manual_ring.names) - set(owners)
    overwrite(manual_ring, owners[0], 2 * IDS_MAX, "other")
    assert isinstance(manual_ring.put(outsider, "resent"), m.PutOk)
    for name in owners:
        manual_ring.stores[name].disk_exhausted = True
    manual_ring.isolate(outsider)
    manual_ring.run(1_000)
    ids = [manual_ring.nodes[name].replica.ids for name in owners]
    assert any(each.is_resent(PUT) for each in ids)
    assert [len(each.superseded_ids) for each in ids] == [IDS_MAX] * 3


def test_a_hint_keeps_the_id_of_a_resent_put_among_many_later_ones():
    manual_ring = ManualRing(nodes=4)
    a, b, _ = manual_ring.owners()
    (fallback,) = set(manual_ring.names) - set(manual_ring.owners())
    store_and_crash(manual_ring, a)
    manual_ring.put(b, "resent", attempt=1)
    overwrite(manual_ring, b, SUPERSEDED_IDS_MAX + 5)
    ids = manual_ring.nodes[fallback].hints.row(manual_ring.storage_key()).superseded
    assert len(ids) == SUPERSEDED_IDS_MAX
    assert {PUT, marker_of(PUT), value_id(f"k{SUPERSEDED_IDS_MAX + 3}")} <= set(ids)


def test_the_hint_of_a_fallback_coordinator_marks_its_put_as_resent():
    manual_ring = ManualRing(nodes=4, timeout_ms_max=200)
    forward_and_lose_response(manual_ring)
    manual_ring.heal()
    manual_ring.run(150)
    assert all(node.replica.ids.is_resent(PUT) for node in manual_ring.nodes.values())


def test_a_resent_dot_that_was_superseded_unseen_hides_the_first_attempt():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    store_and_crash(manual_ring, a)
    manual_ring.hold = lambda src, dst, message: (src, dst) == (b, c)
    context = manual_ring.put(b, "resent", attempt=1, w=1, ms=200).context
    manual_ring.kill(b)
    manual_ring.delete(c, "deleted", mode=m.CAUSAL, context=context, w=1)
    manual_ring.release()
    manual_ring.run(3)
    assert has_id(manual_ring, c)


def test_a_new_replica_receives_the_marker_of_a_resent_put():
    manual_ring = MovingManualRing(nodes=4)
    a, b, (future,) = manual_ring.a, manual_ring.b, manual_ring.spare
    manual_ring.put(a, "resent", attempt=1)
    delete(manual_ring, a)
    manual_ring.go(a, b, future)
    manual_ring.until_done(a, b, future)
    assert has_id(manual_ring, future)
    assert manual_ring.nodes[future].replica.ids.is_resent(PUT)


def test_resent_puts_alone_stay_within_ids_max_and_their_eviction_is_reported():
    manual_ring = ManualRing(ids_max=IDS_MAX)
    a, b, _ = manual_ring.owners()
    manual_ring.kill(a)
    manual_ring.run(400)
    for number in range(IDS_MAX):
        manual_ring.put(b, f"v{number}", attempt=1)
    node = manual_ring.nodes[b]
    assert len(node.replica.superseded_ids) == IDS_MAX
    assert node.stats["resent_ids_evicted"]
    assert ("resent put ids evicted", str(IDS_MAX)) in node.events
