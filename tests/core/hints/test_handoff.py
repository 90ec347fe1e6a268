"""Hinted handoff: hints are stored, delivered to their target, and deleted once acknowledged."""

from __future__ import annotations

import pytest

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, META, OBJECTS
from dynamo.core.base.throttle import RepairThrottle
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import FORCED, REMOVED, DesiredStatus
from dynamo.core.hints.hint_delivery import OF_HINTS, REROUTE_ROWS, HintDelivery
from dynamo.core.values import dvv
from tests.support.rings.manual.base import ManualRing, value_id
from tests.support.rings.manual.hints import away, balanced, spare_of


def test_hint_is_delivered_when_its_target_returns():
    """Dynamo §4.6."""
    hand, hint_target, spare = away()
    hand.put(hand.owners()[0], "v1")
    assert hand.nodes[spare].hints.counts() == {hint_target: 1}
    hand.start(hint_target)
    hand.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    hand.run(150)
    assert hand.values(hint_target) == ["v1"]
    assert hand.hints(spare) == 0
    assert hand.nodes[spare].hints.counts() == {}


def test_repeated_writes_to_a_key_share_one_hint():
    hand, hint_target, spare = away()
    for value in ("v1", "v2", "v3"):
        hand.put(hand.owners()[0], value)
    assert hand.hints(spare) == 1
    assert hand.nodes[spare].stats["hints_created"] == 1


def test_refused_hints_trigger_anti_entropy_only_when_the_target_returns():
    """Over the limit, every write's hint is refused and the target is left to anti-entropy."""
    hand = ManualRing(nodes=3, exchange_ms=1_000_000, hint_bytes_max=1)
    hint_target = hand.owners()[2]
    hand.kill(hint_target)
    hand.run(500)
    coordinator = hand.owners()[0]
    before = len(hand.sent)
    for i in range(60):
        hand.put(coordinator, f"v{i}", key=f"k{i}", mode=m.BLIND)
    assert hand.nodes[coordinator].stats["hints_refused"] > 50

    def rounds() -> list[tuple[str, str]]:
        sent = hand.sent[before:]
        return [(src, dst) for src, dst, message in sent if isinstance(message, (m.State, m.Roots))]

    assert rounds() == [], "no anti-entropy while the target is down"
    hand.start(hint_target)
    hand.run(1_000)
    assert hand.values(hint_target, "k7") == ["v7"]
    assert rounds().count((coordinator, hint_target)) <= 4


def test_no_hints_are_stored_after_the_hint_window():
    """H2: with two replicas up, no hint is needed, although it is sent before W is met."""
    hand, hint_target, spare = away(hint_window_ms=100)
    a, b = hand.owners()[:2]
    keys = [key for key in map(str, range(200)) if set(hand.owners(key)) == {a, b, hint_target}][:4]
    hand.put(hand.owners(keys[0])[0], "early", key=keys[0])
    hand.run(200)
    for key in keys[1:]:
        answer = hand.put(a, f"late {key}", key=key)
        assert (type(answer), sorted(answer.acked)) == (m.PutOk, sorted([a, b]))
    assert hand.nodes[spare].hints.counts() == {hint_target: 1}
    assert hand.nodes[spare].stats["hints_refused"] == 3
    assert not hand.nodes[a].operations.pending
    hand.start(hint_target)
    hand.run(1_000)
    assert [hand.values(hint_target, key) for key in keys[1:]] == [
        [f"late {key}"] for key in keys[1:]
    ]


def test_refused_hint_is_requested_again_if_needed_for_w():
    """H2: the second replica stops responding, so the only fallback must now store the hint."""
    hand, hint_target, spare = away(hint_window_ms=100)
    a, b = hand.owners()[:2]
    keys = [key for key in map(str, range(200)) if set(hand.owners(key)) == {a, b, hint_target}][:2]
    hand.put(a, "early", key=keys[0])
    hand.run(200)
    hand.lose = lambda src, dst, message: dst == b
    answer = hand.put(a, "late", key=keys[1], ms=400)
    assert (type(answer), sorted(answer.acked)) == (m.PutOk, sorted([a, spare]))
    assert hand.nodes[spare].stats["hints_refused"] == 1


def lost_acknowledgement() -> tuple[ManualRing, str]:
    hand, hint_target, spare = away()
    hand.put(hand.owners()[0], "v1")
    hand.start(hint_target)
    hand.lose = lambda src, dst, message: src == spare and isinstance(message, m.Replicate)
    hand.run(150)
    return hand, spare


def test_hint_is_deleted_only_after_its_target_acknowledges(monkeypatch):
    """H1: if hints were deleted when sent, a lost message would lose a write."""
    hand, spare = lost_acknowledgement()
    assert hand.hints(spare) == 1

    deliver = HintDelivery._deliver

    def erase_on_send(self, hint_target, storage_key, now_ms):
        size = deliver(self, hint_target, storage_key, now_ms)
        self._hints.mark_delivered(hint_target, storage_key, self._hints.row(storage_key))
        return size

    monkeypatch.setattr(HintDelivery, "_deliver", erase_on_send)
    hand, spare = lost_acknowledgement()
    assert hand.hints(spare) == 0, "the injected bug deletes the undelivered hint"


def own_hint_in_flight() -> tuple[ManualRing, str, str]:
    """Return a ring that holds back the acknowledgement of a hint, its holder and its target."""
    hand = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, _, hint_target = hand.owners()
    hand.kill(hint_target)
    hand.run(500)
    hand.put(a, "v1", mode=m.BLIND)
    hand.hold = lambda src, dst, message: (
        isinstance(message, m.ReplicateOk) and bool(message.req & OF_HINTS)
    )
    hand.start(hint_target)
    hand.run(150)
    assert (hand.hints(a), len(hand.held)) == (1, 1)
    return hand, a, hint_target


def test_hint_for_the_local_row_is_deleted_although_later_puts_changed_that_row():
    """H1: otherwise a key that is written once per round trip would keep its hint."""
    hand, a, hint_target = own_hint_in_flight()
    hand.put(a, "v2", mode=m.BLIND)
    hand.release()
    hand.run(1)
    assert (hand.hints(a), hand.values(hint_target)) == (0, ["v1", "v2"])


def test_hint_for_the_local_row_is_sent_again_if_a_later_put_needed_it():
    """H1: the second put writes an identical hint."""
    hand, a, hint_target = own_hint_in_flight()
    hand.lose = lambda src, dst, message: dst == hint_target and not isinstance(message, m.Ping)
    hand.put(a, "v2", mode=m.BLIND, ms=200)
    hand.release()
    hand.run(1)
    assert (hand.hints(a), hand.values(hint_target)) == (1, ["v1"])


def test_hint_updated_during_delivery_is_sent_again():
    """H1: the acknowledgement covers the version that was sent, not the current one."""
    hand, hint_target, spare = away()
    a = hand.owners()[0]
    hand.put(a, "v1")
    hand.start(hint_target)
    hand.hold = lambda src, dst, message: (
        (src, dst) == (hint_target, spare) and (isinstance(message, m.ReplicateOk))
    )
    hand.run(150)
    storage_key = hand.storage_key()
    hand.nodes[spare].hints.add(
        storage_key, hint_target, hand.nodes[a].replica.obj(storage_key), True, 0
    )
    hand.lose = lambda src, dst, message: (src, dst) == (a, hint_target)
    hand.put(a, "v2", ms=170)
    hand.release()
    hand.run(2)
    assert hand.hints(spare) == 1
    hand.run(150)
    assert hand.hints(spare) == 0
    assert hand.values(hint_target) == ["v2"]


def test_hints_are_delivered_after_the_fallback_restarts():
    """H4: riak_core#154, fallback data that nobody handed off after a restart."""
    hand, hint_target, spare = away()
    hand.put(hand.owners()[0], "v1")
    hand.kill(spare)
    hand.start(spare)
    assert hand.nodes[spare].hints.counts() == {hint_target: 1}
    hand.start(hint_target)
    hand.run(200)
    assert hand.values(hint_target) == ["v1"]
    assert hand.hints(spare) == 0


def test_coordinator_keeps_a_hint_marker_when_there_is_no_fallback():
    hand = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = hand.owners()
    hand.kill(c)
    hand.run(500)
    answer = hand.put(a, "v1")
    assert (type(answer), answer.acked, answer.stand_ins) == (m.PutOk, [a, b], [])
    assert hand.nodes[a].hints.counts() == {c: 1}
    assert hand.put(a, "v2", w=3).code == m.UNAVAILABLE, "each disk counts only once toward W"
    hand.start(c)
    hand.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    hand.run(200)
    assert hand.values(c) == ["v1"]
    assert hand.hints(a) == 0


def test_hint_limit_does_not_apply_to_hints_needed_for_w():
    """H2: a write that met its quorum never fails because a hint could not be kept."""
    hand, hint_target, spare = away(hint_bytes_max=1)
    a, b = hand.owners()[:2]
    first = hand.put(a, "v1")  # fills the cap
    assert isinstance(first, m.PutOk)
    keys = [f"key{i}" for i in range(200)]
    other = next(key for key in keys if set(hand.owners(key)) == set(hand.owners()) and key != "k")
    hand.hold = lambda src, dst, message: dst == spare
    answer = hand.put(a, "w1", key=other)
    assert isinstance(answer, m.PutOk)
    hand.release()
    hand.run(5)
    assert hand.nodes[spare].stats["hints_refused"] == 1
    assert not hand.nodes[a].operations.pending
    hand.kill(b)
    hand.run(500)
    hand.lose = lambda src, dst, message: dst == b
    assert isinstance(hand.put(a, "w2", key=other), m.PutOk), (
        "a hint needed for W may exceed the limit"
    )


def test_fallback_keeps_a_value_whose_successor_it_has_handed_off():
    """Otherwise a node that reads from it would drop the value without getting the successor."""
    hand, hint_target, spare = away()
    a, b = hand.owners()[:2]
    hand.put(a, "old", ms=30)
    old = hand.get(a)
    hand.isolate(b)  # which keeps the old value
    hand.put(a, "new", mode=m.CAUSAL, context=old.context, ms=400)
    hand.start(hint_target)
    hand.run(400)
    assert hand.hints(spare) == 0
    hand.isolate(a, hint_target)
    hand.run(300)
    hand.put(b, "beside", mode=m.BLIND, ms=700)
    assert hand.hints(spare) == 1
    shown = hand.get(b, ms=200)
    assert sorted(payload for _, payload in shown.values) == [b"beside", b"old"]


def test_the_window_counts_from_the_oldest_undelivered_hint():
    hand, hint_target, spare = away(hint_window_ms=100)
    hints = hand.nodes[spare].hints
    storage_keys = [hand.storage_key(f"x{i}") for i in range(3)]
    obj = b"\x91\x93\xc4\x0cAAAAAAAAAAAA\x01\x90"
    assert hints.add(storage_keys[0], hint_target, obj, False, 1000)
    assert hints.add(storage_keys[1], hint_target, obj, False, 1100)
    assert not hints.add(storage_keys[2], hint_target, obj, False, 1101)
    assert hints.add(storage_keys[0], hint_target, obj, False, 9999), (
        "merging into an existing hint adds no row"
    )
    assert hints.add(storage_keys[2], hint_target, obj, True, 9999), (
        "a hint needed for W is kept at any age"
    )


def test_corrupt_hint_is_dropped_and_the_others_are_delivered():
    """One bad record must not stop delivery."""
    hand, hint_target, spare = away()
    keys = [key for key in ("k", *map(str, range(99))) if hint_target in hand.owners(key)]
    keys = [key for key in keys if spare not in hand.owners(key)][:5]
    for key in keys:
        hand.put(hand.owners(key)[0], "v1", key=key)
    store = hand.stores[spare]
    bad, record = next(iter(store.scan(HINTS)))
    store.put(HINTS, bad, record[:-1] + b"?")
    store.commit()
    hand.start(hint_target)
    hand.settle()
    assert hand.hints(spare) == 0
    assert hand.nodes[spare].stats["hints_corrupt"] == 1
    assert [hand.values(hint_target, key) for key in keys] == [["v1"]] * len(keys), (
        "repaired by anti-entropy"
    )


def test_corrupt_hint_does_not_occupy_the_only_delivery_slot():
    """Regression: with nothing in flight, the remaining hints were never sent."""
    hand, hint_target, spare = away(hint_batch=1)
    keys = [key for key in ("k", *map(str, range(99))) if hint_target in hand.owners(key)]
    keys = [key for key in keys if spare not in hand.owners(key)][:5]
    for key in keys:
        hand.put(hand.owners(key)[0], "v1", key=key)
    store = hand.stores[spare]
    first = next(iter(hand.nodes[spare].hints.pending[hint_target].queue))
    store.put(HINTS, first, store.get(HINTS, first)[:-1] + b"?")
    store.commit()
    hand.start(hint_target)
    hand.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    hand.run(300)
    assert hand.nodes[spare].stats["hints_corrupt"] == 1
    assert hand.hints(spare) == 0
    assert sum(hand.values(hint_target, key) == ["v1"] for key in keys) == len(keys) - 1


def test_corrupt_hint_may_be_in_flight_to_a_second_target():
    """Regression: the node crashed, because that target no longer had any hints."""
    hand = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = hand.owners()
    hand.kill(b)
    hand.kill(c)
    hand.run(500)
    hand.put(a, "v1", w=1)
    hints, store = hand.nodes[a].hints, hand.stores[a]
    first, second = hints.pending
    hand.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk)
    hand.start(second)
    while not hints.unchanged:
        hand.run(1)
    store.put(HINTS, hand.storage_key(), store.get(HINTS, hand.storage_key())[:-1] + b"?")
    store.commit()
    hand.start(first)
    hand.run(50)
    assert hand.nodes[a].stats["hints_corrupt"] == 1
    hand.settle()
    assert hand.values(first) == hand.values(second) == ["v1"]


def test_delivery_to_a_full_disk_backs_off_and_resumes():
    """Regression: a refused hint was resent immediately, keeping both nodes busy."""
    hand, hint_target, spare = away(background_timeout_ms=400)
    hand.put(hand.owners()[0], "large " * 100, put_id="v1")
    hand.start(hint_target)
    hand.stores[hint_target].disk_full = True
    hand.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    before = len(hand.sent)
    hand.run(2_000)
    sent = hand.sent[before:]
    refusals = [
        entry for entry in sent if isinstance(entry[2], m.ReplicateOk) and entry[0] == hint_target
    ]
    assert {entry[2].status for entry in refusals} == {m.NO_SPACE}
    assert 4 <= len(refusals) <= 6, "one attempt every 400 ms"
    assert hand.nodes[spare].stats["hints_put_off"] == len(refusals)
    assert hand.hints(spare) == 1, "the hint is still pending"
    hand.stores[hint_target].disk_full = False
    hand.run(450)
    assert hand.values(hint_target) == ["large " * 100]
    assert hand.hints(spare) == 0


@pytest.mark.parametrize(("slowed", "at_once"), [(1.0, 4), (16.0, 4)])
def test_hint_batch_limits_the_deliveries_in_flight(monkeypatch, slowed, at_once):
    monkeypatch.setattr(RepairThrottle, "backoff", slowed)
    hand, hint_target, spare = away(hint_batch=4)
    keys = [str(i) for i in range(300)]
    keys = [k for k in keys if hint_target in hand.owners(k) and spare not in hand.owners(k)][:40]
    for key in keys:
        hand.put(
            hand.owners(key)[0] if hand.owners(key)[0] != hint_target else hand.owners(key)[1],
            "v",
            key=key,
            ms=3,
        )
    hand.run(10)
    assert hand.nodes[spare].hints.counts()[hint_target] >= 40
    hand.start(hint_target)
    hand.hold = lambda src, dst, message: src == hint_target and isinstance(message, m.ReplicateOk)
    hand.sent.clear()
    hand.run(200)
    sent = [msg for src, dst, msg in hand.sent if (src, dst) == (spare, hint_target)]
    assert len([1 for msg in sent if isinstance(msg, m.Replicate)]) == at_once
    hand.release()
    hand.run(200)
    assert hand.nodes[spare].hints.counts() == {}


@pytest.mark.parametrize("owners_back", [1, 3])
def test_write_coordinated_by_a_fallback_is_handed_off_to_every_replica(owners_back):
    hand = ManualRing(nodes=4, exchange_ms=1_000_000)
    owners = hand.owners()
    spare = spare_of(hand)
    for name in owners:
        hand.kill(name)
    hand.run(500)
    answer = hand.put(spare, "v1", w=1)
    assert (type(answer), answer.acked) == (m.PutOk, [spare])
    assert answer.stand_ins == [[spare, owners[0]]]
    assert hand.read(spare, r=1) == ["v1"], "the fallback reads its own hint"
    assert hand.put(spare, "v2", w=2).code == m.UNAVAILABLE
    for name in owners[:owners_back]:
        hand.start(name)
    hand.run(200)
    assert [hand.values(name) for name in owners[:owners_back]] == [["v1"]] * owners_back
    assert hand.hints(spare) == (0 if owners_back == 3 else 1)


def test_boot_counter_is_stored_and_incremented():
    hand = ManualRing()
    assert hand.nodes["n1"].components.inspection.status()["boot"] == 1
    hand.kill("n1")
    assert hand.start("n1").components.inspection.status()["boot"] == 2
    assert hand.stores["n1"].get(META, b"boot") == (2).to_bytes(8, "big")


# --- Targets that no longer own the partition (H5) ------------------------------------------------


def give(hand: ManualRing, owners: tuple[str, ...], key: str = "k") -> None:
    """Tell every node that `owners` own the key's partition."""
    partition = hand.partition(key)
    for node in hand.nodes.values():
        held = node.table.ownerships[partition]
        node.cluster.adopt(partition, ring.proposal(held.round + 1, ring.DONE, owners, ()))


def remove(hand: ManualRing, name: str) -> None:
    for node in hand.nodes.values():
        ver = node.cluster.desired_statuses[name].ver + 1
        node.cluster.change("w/" + name, DesiredStatus(ver, REMOVED, 1, FORCED))


@pytest.fixture
def to_reroute(monkeypatch):
    """Five nodes; "k" was written with one replica down. Return (ring, target, fallback, other)."""
    hand, hint_target, _ = away(nodes=5)
    monkeypatch.setattr(Exchange, "run", lambda self, now_ms: None)
    hand.put(hand.owners()[0], "v1")
    spare = next(name for name in hand.nodes if hand.hints(name))
    other = next(name for name in hand.nodes if name not in (*hand.owners(), spare))
    return hand, hint_target, spare, other


def test_hint_for_a_replaced_target_goes_to_all_current_replicas(to_reroute):
    """riak_core#154: the target never returned, and its replacement never got the write."""
    hand, hint_target, spare, other = to_reroute
    a, b, _ = hand.owners()
    give(hand, (a, b, other))
    hand.run(20)
    assert hand.values(other) == ["v1"]
    assert hand.hints(spare) == 0
    assert hand.nodes[spare].components.inspection.hints()["rerouted"] == 1
    assert balanced(hand, spare)
    assert not hand.nodes[spare].hints.to_reroute
    hand.nodes[spare].check_rows()


def test_rerouted_hint_is_not_sent_to_its_former_target(to_reroute):
    hand, hint_target, spare, other = to_reroute
    a, b, _ = hand.owners()
    give(hand, (a, b, other))
    hand.lose = lambda src, dst, message: dst == other and isinstance(message, m.Replicate)
    hand.run(20)
    assert hand.nodes[spare].hints.counts() == {other: 1}, "a and b have acknowledged it"
    hand.sent.clear()
    hand.start(hint_target)
    hand.run(150)
    assert not [
        1 for src, dst, msg in hand.sent if dst == hint_target and isinstance(msg, m.Replicate)
    ]
    assert balanced(hand, spare)


def test_hint_for_a_removed_node_waits_for_its_replacement(to_reroute):
    """H5 regression: it went to the remaining replicas, which already had it, leaving a write
    acknowledged by three nodes on two disks."""
    hand, hint_target, spare, other = to_reroute
    a, b, _ = hand.owners()
    remove(hand, hint_target)
    hand.run(50)
    assert hand.nodes[spare].hints.counts() == {hint_target: 1}, "the register still lists the node"
    give(hand, (a, b, other))
    hand.run(2_100)
    assert hand.hints(spare) == 0
    assert hand.values(other) == ["v1"]
    assert balanced(hand, spare)


def test_hint_is_not_rerouted_while_its_target_is_still_a_replica(to_reroute):
    hand, hint_target, spare, other = to_reroute
    a, b, _ = hand.owners()
    give(hand, (hint_target, b, other))
    hand.run(50)
    assert hand.nodes[spare].hints.counts() == {hint_target: 1}
    assert hand.nodes[spare].stats["hints_rerouted"] == 0


def test_hint_rerouted_during_a_move_goes_to_old_and_new_replicas(to_reroute):
    hand, hint_target, spare, other = to_reroute
    a, b, _ = hand.owners()
    moving = ring.proposal(1, ring.COPYING, (a, b), (a, other))
    for node in hand.nodes.values():
        node.cluster.adopt(hand.partition(), moving)
    hand.sent.clear()
    hand.run(20)
    sent = [dst for src, dst, msg in hand.sent if src == spare and isinstance(msg, m.Replicate)]
    assert sorted(sent) == sorted((a, b, other))


def test_rerouted_hint_marker_sends_the_local_row_to_all_replicas(monkeypatch):
    """A marker from `add_own` holds no object; it refers to the node's own row."""
    hand = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = hand.owners()
    hand.kill(c)
    hand.run(500)
    monkeypatch.setattr(Exchange, "run", lambda self, now_ms: None)
    hand.put(a, "v1")
    assert hand.nodes[a].hints.counts() == {c: 1}
    hand.forget_row(b)
    give(hand, (a, b))
    hand.run(20)
    assert hand.values(b) == ["v1"]
    assert hand.hints(a) == 0
    assert hand.values(a) == ["v1"]
    assert balanced(hand, a)


def test_hint_marker_for_a_corrupt_row_is_left_to_anti_entropy():
    """If an empty object were sent, the target would acknowledge it and the marker be deleted."""
    hand = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = hand.owners()
    hand.kill(c)
    hand.run(500)
    hand.put(a, "v1")
    assert hand.nodes[a].hints.counts() == {c: 1}
    record = hand.record(a)
    hand.stores[a].put(OBJECTS, hand.storage_key(), record[:-1] + b"?")
    hand.stores[a].commit()
    hand.sent.clear()
    hand.start(c)
    hand.run(400)
    copies = [msg for src, _, msg in hand.sent if src == a and isinstance(msg, m.Replicate)]
    assert all(msg.obj for msg in copies)
    assert hand.nodes[a].stats["hints_corrupt"] == 1
    assert hand.values(c) == ["v1"], "repaired from the other replica"


def test_hint_marker_omits_superseded_ids_that_the_replica_has_forgotten():
    hand = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = hand.owners()
    seen = hand.put(a, "v1").context
    hand.kill(c)
    hand.run(500)
    hand.put(a, "v2", mode=m.CAUSAL, context=seen)
    node = hand.nodes[a]
    assert node.hints.row(hand.storage_key()).superseded == (value_id("v1"),)
    del node.replica.superseded_ids[value_id("v1")]
    hand.sent.clear()
    hand.start(c)
    hand.run(100)
    sent_ids = [
        msg.dead
        for src, dst, msg in hand.sent
        if (src, dst) == (a, c) and isinstance(msg, m.Replicate)
    ]
    assert sent_ids == [[]]


def test_hint_marker_added_to_an_older_hint_delivers_the_local_row():
    """Regression: a fallback became a replica, overwrote the hinted value and added a marker. The
    old hint was delivered alone, with its own id marked superseded, so a strict read returned
    neither the old value nor the new one."""
    hand, hint_target, spare = away()
    a = hand.owners()[0]
    hand.put(a, "v1")
    node = hand.nodes[spare]
    assert node.hints.counts() == {hint_target: 1}
    partition, storage_key = hand.partition(), hand.storage_key()
    old = node.replica.obj(storage_key)
    value = (b"%16d" % 2, 0, 0, 0, b"v2")
    clock = dvv.decode(hand.nodes[a].replica.obj(storage_key))
    _, obj, *_, gone = node.replica.put(
        partition, storage_key, old, clock, dvv.context_of(clock), value
    )
    assert gone
    node.hints.add_own(storage_key, hint_target, 0, gone)
    hand.start(hint_target)
    hand.run(20)
    assert hand.values(hint_target) == ["v2"]


def test_hint_added_to_a_marker_includes_the_local_row():
    """The reverse order: a replica that holds a marker becomes a fallback."""
    hand = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = hand.owners()
    hand.kill(c)
    hand.run(500)
    hand.put(a, "v1")
    hand.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    hand.put(b, "v2", w=1, mode=m.BLIND)
    hints, storage_key = hand.nodes[a].hints, hand.storage_key()
    assert hints.counts() == {c: 1}
    assert hints.peek(storage_key) == b"", "the hint is only a marker"
    assert hints.add(storage_key, c, hand.nodes[b].replica.obj(storage_key), True, 0)
    assert sorted(v[4] for v in dvv.values_of(dvv.decode(hints.peek(storage_key)))) == [
        b"v1",
        b"v2",
    ]


def test_a_marker_keeps_its_row_targets_and_ids_when_an_unrelated_object_is_added():
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "local")
    hints, storage_key = hand.nodes[a].hints, hand.storage_key()
    hints.add_own(storage_key, b, 5, [value_id("replaced")])
    other = [(b"A" * dvv.ACTOR_BYTES, 1, [(value_id("other"), 0, 1, 0, b"other")])]
    hints.add(storage_key, c, dvv.encode(other), True, 9)
    both = dvv.encode(dvv.merge(hand.row(a), other))
    assert hints.row(storage_key) == (sorted([b, c]), 5, both, (value_id("replaced"),))


def test_a_hint_keeps_its_value_when_a_concurrent_one_is_added():
    hand = ManualRing()
    hints, storage_key = hand.nodes["n1"].hints, hand.storage_key()
    entries = [(x.encode() * dvv.ACTOR_BYTES, 1, [(value_id(x), 0, 1, 0, b"v")]) for x in "AB"]
    for entry in entries:
        hints.add(storage_key, "n2", dvv.encode([entry]), True, 0)
    assert dvv.decode(hints.peek(storage_key)) == entries


def test_fallback_that_becomes_a_replica_applies_its_hint_locally(to_reroute):
    hand, hint_target, spare, _ = to_reroute
    a, b, _ = hand.owners()
    give(hand, (spare, a))
    hand.run(20)
    assert hand.values(spare) == ["v1"]
    assert hand.hints(spare) == 0
    assert balanced(hand, spare)
    hand.nodes[spare].check_rows()


def test_fallback_that_becomes_the_only_replica_applies_and_deletes_its_hint(to_reroute):
    hand, hint_target, spare, _ = to_reroute
    give(hand, (spare,))
    hand.run(2)
    assert hand.values(spare) == ["v1"]
    assert hand.hints(spare) == 0
    assert balanced(hand, spare)


def test_hint_is_kept_while_all_replicas_are_removed(to_reroute):
    """The hint waits until the partition has new owners, and then goes to them."""
    hand, hint_target, spare, other = to_reroute
    owners = hand.owners()
    for name in owners:
        remove(hand, name)
        hand.nodes.pop(name, None)
    hand.run(20)
    assert hand.nodes[spare].hints.counts() == {hint_target: 1}
    assert hand.nodes[spare].components.hint_delivery.next_due_ms() is None, (
        "no delivery is scheduled"
    )
    give(hand, (other,))
    hand.run(20)
    assert hand.values(other) == ["v1"]
    assert hand.hints(spare) == 0


def test_hints_are_rerouted_after_a_restart(to_reroute):
    """H4, H5: stored hints are checked against the current ownership."""
    hand, hint_target, spare, other = to_reroute
    a, b, _ = hand.owners()
    hand.kill(spare)
    give(hand, (a, b, other))
    hand.start(spare)
    hand.run(150)
    assert hand.hints(spare) == 0
    assert hand.values(other) == ["v1"]


def test_rerouting_is_bounded_per_step(to_reroute):
    hand, hint_target, spare, other = to_reroute
    hints, hint_delivery = hand.nodes[spare].hints, hand.nodes[spare].components.hint_delivery
    obj = hints.peek(hand.storage_key())
    keys = [f"x{i}" for i in range(3_000)]
    keys = [key for key in keys if hand.partition(key) == hand.partition()][: 3 * REROUTE_ROWS]
    for key in keys:
        hints.add(hand.storage_key(key), hint_target, obj, True, 0)
    hand.hold = lambda src, dst, message: src == spare
    give(hand, (other,))
    counts = []
    for _ in range(5):
        before = hand.nodes[spare].stats["hints_rerouted"]
        assert (
            hint_delivery.next_due_ms() is None or hint_delivery.next_due_ms() <= hand.now or counts
        )
        hand.run(1)
        counts.append(hand.nodes[spare].stats["hints_rerouted"] - before)
    assert counts == [REROUTE_ROWS] * 3 + [1, 0]
    hand.release()
    hand.run(100)
    assert hints.counts() == {}
    assert balanced(hand, spare)


def test_corrupt_hint_does_not_block_rerouting(to_reroute):
    hand, hint_target, spare, other = to_reroute
    hints, store = hand.nodes[spare].hints, hand.stores[spare]
    obj = hints.peek(hand.storage_key())
    key = next(f"x{i}" for i in range(99) if hand.partition(f"x{i}") == hand.partition())
    hints.add(hand.storage_key(key), hint_target, obj, True, 0)
    store.put(HINTS, hand.storage_key(), store.get(HINTS, hand.storage_key())[:-1] + b"?")
    store.commit()
    give(hand, (other,))
    hand.run(20)
    assert hand.values(other, key) == ["v1"]
    assert hand.hints(spare) == 0
    assert hand.nodes[spare].stats["hints_corrupt"] == 1


def test_hint_with_only_superseded_ids_does_not_count_toward_r():
    """I6 regression: a read through a fallback returned nothing for a key that had a value."""
    hand = ManualRing(nodes=5)
    a, b, c = hand.owners()
    spare = next(name for name in hand.names if name not in (a, b, c))
    ver, phase = hand.nodes[a].table.ownerships[hand.partition()][:2]
    hint = m.Replicate(9, 500, hand.full(), ver, phase, b, 1, 0, b"", [b"i" * 16], b"")
    hand.lose = lambda src, dst, message: dst == b
    hand.flying.append((a, spare, hint))
    hand.run(3)
    assert hand.hints(spare) == 1
    hand.sent.clear()
    hand.flying.append((a, spare, m.Fetch(10, 500, hand.full(), ver, phase, b"")))
    hand.run(3)
    (answer,) = [msg for src, _, msg in hand.sent if src == spare and isinstance(msg, m.Fetched)]
    assert answer.counts == 0
