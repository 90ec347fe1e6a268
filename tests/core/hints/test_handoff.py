"""Hinted handoff: hints are stored, delivered to their target, and deleted once acknowledged."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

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


@pytest.mark.invariant("H3")
def test_hint_is_delivered_when_its_target_returns():
    """Dynamo §4.6."""
    manual_ring, hint_target, spare = away()
    manual_ring.put(manual_ring.owners()[0], "v1")
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 1}
    manual_ring.start(hint_target)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    manual_ring.run(150)
    assert manual_ring.values(hint_target) == ["v1"]
    assert manual_ring.hints(spare) == 0
    assert manual_ring.nodes[spare].hints.counts() == {}


def test_repeated_writes_to_a_key_share_one_hint():
    manual_ring, hint_target, spare = away()
    for value in ("v1", "v2", "v3"):
        manual_ring.put(manual_ring.owners()[0], value)
    assert manual_ring.hints(spare) == 1
    assert manual_ring.nodes[spare].stats["hints_created"] == 1


def test_refused_hints_trigger_anti_entropy_only_when_the_target_returns():
    """Over the limit, every write's hint is refused and the target is left to anti-entropy."""
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000, hint_bytes_max=1)
    hint_target = manual_ring.owners()[2]
    manual_ring.kill(hint_target)
    manual_ring.run(500)
    coordinator = manual_ring.owners()[0]
    before = len(manual_ring.sent)
    for i in range(60):
        manual_ring.put(coordinator, f"v{i}", key=f"k{i}", mode=m.BLIND)
    assert manual_ring.nodes[coordinator].stats["hints_refused"] > 50

    def rounds() -> list[tuple[str, str]]:
        sent = manual_ring.sent[before:]
        return [(src, dst) for src, dst, message in sent if isinstance(message, (m.State, m.Roots))]

    assert rounds() == [], "no anti-entropy while the target is down"
    manual_ring.start(hint_target)
    manual_ring.run(1_000)
    assert manual_ring.values(hint_target, "k7") == ["v7"]
    assert rounds().count((coordinator, hint_target)) <= 4


def test_no_hints_are_stored_after_the_hint_window():
    """H2: with two replicas up, no hint is needed, although it is sent before W is met."""
    manual_ring, hint_target, spare = away(hint_window_ms=100)
    a, b = manual_ring.owners()[:2]
    keys = [
        key for key in map(str, range(200)) if set(manual_ring.owners(key)) == {a, b, hint_target}
    ][:4]
    manual_ring.put(manual_ring.owners(keys[0])[0], "early", key=keys[0])
    manual_ring.run(200)
    for key in keys[1:]:
        answer = manual_ring.put(a, f"late {key}", key=key)
        assert (type(answer), sorted(answer.acked)) == (m.PutOk, sorted([a, b]))
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 1}
    assert manual_ring.nodes[spare].stats["hints_refused"] == 3
    assert not manual_ring.nodes[a].operations.pending
    manual_ring.start(hint_target)
    manual_ring.run(1_000)
    assert [manual_ring.values(hint_target, key) for key in keys[1:]] == [
        [f"late {key}"] for key in keys[1:]
    ]


def test_refused_hint_is_requested_again_if_needed_for_w():
    """H2: the second replica stops responding, so the only fallback must now store the hint."""
    manual_ring, hint_target, spare = away(hint_window_ms=100)
    a, b = manual_ring.owners()[:2]
    keys = [
        key for key in map(str, range(200)) if set(manual_ring.owners(key)) == {a, b, hint_target}
    ][:2]
    manual_ring.put(a, "early", key=keys[0])
    manual_ring.run(200)
    manual_ring.lose = lambda src, dst, message: dst == b
    answer = manual_ring.put(a, "late", key=keys[1], ms=400)
    assert (type(answer), sorted(answer.acked)) == (m.PutOk, sorted([a, spare]))
    assert manual_ring.nodes[spare].stats["hints_refused"] == 1


def lost_acknowledgement() -> tuple[ManualRing, str]:
    manual_ring, hint_target, spare = away()
    manual_ring.put(manual_ring.owners()[0], "v1")
    manual_ring.start(hint_target)
    manual_ring.lose = lambda src, dst, message: src == spare and isinstance(message, m.Replicate)
    manual_ring.run(150)
    return manual_ring, spare


@pytest.mark.invariant("H1", "I9")
def test_hint_is_deleted_only_after_its_target_acknowledges(monkeypatch):
    """H1: if hints were deleted when sent, a lost message would lose a write."""
    manual_ring, spare = lost_acknowledgement()
    assert manual_ring.hints(spare) == 1

    deliver = HintDelivery._deliver

    def erase_on_send(self, hint_target, storage_key, now_ms):
        size = deliver(self, hint_target, storage_key, now_ms)
        self._hints.mark_delivered(hint_target, storage_key, self._hints.row(storage_key))
        return size

    monkeypatch.setattr(HintDelivery, "_deliver", erase_on_send)
    manual_ring, spare = lost_acknowledgement()
    assert manual_ring.hints(spare) == 0, "the injected bug deletes the undelivered hint"


def own_hint_in_flight() -> tuple[ManualRing, str, str]:
    """Return a ring that holds back the acknowledgement of a hint, its holder and its target."""
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, _, hint_target = manual_ring.owners()
    manual_ring.kill(hint_target)
    manual_ring.run(500)
    manual_ring.put(a, "v1", mode=m.BLIND)
    manual_ring.hold = lambda src, dst, message: (
        isinstance(message, m.ReplicateOk) and bool(message.req & OF_HINTS)
    )
    manual_ring.start(hint_target)
    manual_ring.run(150)
    assert (manual_ring.hints(a), len(manual_ring.held)) == (1, 1)
    return manual_ring, a, hint_target


def test_hint_for_the_local_row_is_deleted_although_later_puts_changed_that_row():
    """H1: otherwise a key that is written once per round trip would keep its hint."""
    manual_ring, a, hint_target = own_hint_in_flight()
    manual_ring.put(a, "v2", mode=m.BLIND)
    manual_ring.release()
    manual_ring.run(1)
    assert (manual_ring.hints(a), manual_ring.values(hint_target)) == (0, ["v1", "v2"])


@pytest.mark.invariant("H1")
def test_hint_for_the_local_row_is_sent_again_if_a_later_put_needed_it():
    """H1: the second put writes an identical hint."""
    manual_ring, a, hint_target = own_hint_in_flight()
    manual_ring.lose = lambda src, dst, message: (
        dst == hint_target and not isinstance(message, m.Ping)
    )
    manual_ring.put(a, "v2", mode=m.BLIND, ms=200)
    manual_ring.release()
    manual_ring.run(1)
    assert (manual_ring.hints(a), manual_ring.values(hint_target)) == (1, ["v1"])


@pytest.mark.invariant("I9")
def test_hint_updated_during_delivery_is_sent_again():
    """H1: the acknowledgement covers the version that was sent, not the current one."""
    manual_ring, hint_target, spare = away()
    a = manual_ring.owners()[0]
    manual_ring.put(a, "v1")
    manual_ring.start(hint_target)
    manual_ring.hold = lambda src, dst, message: (
        (src, dst) == (hint_target, spare) and (isinstance(message, m.ReplicateOk))
    )
    manual_ring.run(150)
    storage_key = manual_ring.storage_key()
    manual_ring.nodes[spare].hints.add(
        storage_key, hint_target, manual_ring.nodes[a].replica.obj(storage_key), True, 0
    )
    manual_ring.lose = lambda src, dst, message: (src, dst) == (a, hint_target)
    manual_ring.put(a, "v2", ms=170)
    manual_ring.release()
    manual_ring.run(2)
    assert manual_ring.hints(spare) == 1
    manual_ring.run(150)
    assert manual_ring.hints(spare) == 0
    assert manual_ring.values(hint_target) == ["v2"]


def test_hints_are_delivered_after_the_fallback_restarts():
    """H4: riak_core#154, fallback data that nobody handed off after a restart."""
    manual_ring, hint_target, spare = away()
    manual_ring.put(manual_ring.owners()[0], "v1")
    manual_ring.kill(spare)
    manual_ring.start(spare)
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 1}
    manual_ring.start(hint_target)
    manual_ring.run(200)
    assert manual_ring.values(hint_target) == ["v1"]
    assert manual_ring.hints(spare) == 0


def test_coordinator_keeps_a_hint_marker_when_there_is_no_fallback():
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(500)
    answer = manual_ring.put(a, "v1")
    assert (type(answer), answer.acked, answer.stand_ins) == (m.PutOk, [a, b], [])
    assert manual_ring.nodes[a].hints.counts() == {c: 1}
    assert manual_ring.put(a, "v2", w=3).code == m.UNAVAILABLE, (
        "each disk counts only once toward W"
    )
    manual_ring.start(c)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    manual_ring.run(200)
    assert manual_ring.values(c) == ["v1"]
    assert manual_ring.hints(a) == 0


def test_hint_limit_does_not_apply_to_hints_needed_for_w():
    """H2: a write that met its quorum never fails because a hint could not be kept."""
    manual_ring, hint_target, spare = away(hint_bytes_max=1)
    a, b = manual_ring.owners()[:2]
    first = manual_ring.put(a, "v1")  # fills the cap
    assert isinstance(first, m.PutOk)
    keys = [f"key{i}" for i in range(200)]
    other = next(
        key
        for key in keys
        if set(manual_ring.owners(key)) == set(manual_ring.owners()) and key != "k"
    )
    manual_ring.hold = lambda src, dst, message: dst == spare
    answer = manual_ring.put(a, "w1", key=other)
    assert isinstance(answer, m.PutOk)
    manual_ring.release()
    manual_ring.run(5)
    assert manual_ring.nodes[spare].stats["hints_refused"] == 1
    assert not manual_ring.nodes[a].operations.pending
    manual_ring.kill(b)
    manual_ring.run(500)
    manual_ring.lose = lambda src, dst, message: dst == b
    assert isinstance(manual_ring.put(a, "w2", key=other), m.PutOk), (
        "a hint needed for W may exceed the limit"
    )


@pytest.mark.invariant("H2")
def test_a_fallback_node_at_its_limit_stores_only_the_hint_that_is_needed_for_w():
    """Invariant H2."""
    manual_ring, hint_target, spare = away(hint_bytes_max=1, partitions=1)
    first = manual_ring.owners()[0]
    manual_ring.put(first, "v1")  # reaches the limit
    manual_ring.put(first, "v2", key="other")
    *_, refused = (x for _, to, x in manual_ring.sent if to == spare and type(x) is m.Replicate)
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 1}
    manual_ring.flying.append((first, spare, replace(refused, needed=1)))
    manual_ring.run()
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 2}


def test_fallback_keeps_a_value_whose_successor_it_has_handed_off():
    """Otherwise a node that reads from it would drop the value without getting the successor."""
    manual_ring, hint_target, spare = away()
    a, b = manual_ring.owners()[:2]
    manual_ring.put(a, "old", ms=30)
    old = manual_ring.get(a)
    manual_ring.isolate(b)  # which keeps the old value
    manual_ring.put(a, "new", mode=m.CAUSAL, context=old.context, ms=400)
    manual_ring.start(hint_target)
    manual_ring.run(400)
    assert manual_ring.hints(spare) == 0
    manual_ring.isolate(a, hint_target)
    manual_ring.run(300)
    manual_ring.put(b, "beside", mode=m.BLIND, ms=700)
    assert manual_ring.hints(spare) == 1
    shown = manual_ring.get(b, ms=200)
    assert sorted(payload for _, payload in shown.values) == [b"beside", b"old"]


@pytest.mark.invariant("H2")
def test_the_window_counts_from_the_oldest_undelivered_hint():
    manual_ring, hint_target, spare = away(hint_window_ms=100)
    hints = manual_ring.nodes[spare].hints
    storage_keys = [manual_ring.storage_key(f"x{i}") for i in range(3)]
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
    manual_ring, hint_target, spare = away()
    keys = [key for key in ("k", *map(str, range(99))) if hint_target in manual_ring.owners(key)]
    keys = [key for key in keys if spare not in manual_ring.owners(key)][:5]
    for key in keys:
        manual_ring.put(manual_ring.owners(key)[0], "v1", key=key)
    store = manual_ring.stores[spare]
    bad, record = next(iter(store.scan(HINTS)))
    store.put(HINTS, bad, record[:-1] + b"?")
    store.commit()
    manual_ring.start(hint_target)
    manual_ring.settle()
    assert manual_ring.hints(spare) == 0
    assert manual_ring.nodes[spare].stats["hints_corrupt"] == 1
    assert [manual_ring.values(hint_target, key) for key in keys] == [["v1"]] * len(keys), (
        "repaired by anti-entropy"
    )


def test_corrupt_hint_does_not_occupy_the_only_delivery_slot():
    """Regression: with nothing in flight, the remaining hints were never sent."""
    manual_ring, hint_target, spare = away(hint_batch=1)
    keys = [key for key in ("k", *map(str, range(99))) if hint_target in manual_ring.owners(key)]
    keys = [key for key in keys if spare not in manual_ring.owners(key)][:5]
    for key in keys:
        manual_ring.put(manual_ring.owners(key)[0], "v1", key=key)
    store = manual_ring.stores[spare]
    first = next(iter(manual_ring.nodes[spare].hints.pending[hint_target].queue))
    store.put(HINTS, first, store.get(HINTS, first)[:-1] + b"?")
    store.commit()
    manual_ring.start(hint_target)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    manual_ring.run(300)
    assert manual_ring.nodes[spare].stats["hints_corrupt"] == 1
    assert manual_ring.hints(spare) == 0
    assert sum(manual_ring.values(hint_target, key) == ["v1"] for key in keys) == len(keys) - 1


def test_corrupt_hint_may_be_in_flight_to_a_second_target():
    """Regression: the node crashed, because that target no longer had any hints."""
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.kill(b)
    manual_ring.kill(c)
    manual_ring.run(500)
    manual_ring.put(a, "v1", w=1)
    hints, store = manual_ring.nodes[a].hints, manual_ring.stores[a]
    first, second = hints.pending
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk)
    manual_ring.start(second)
    while not hints.unchanged:
        manual_ring.run(1)
    store.put(
        HINTS, manual_ring.storage_key(), store.get(HINTS, manual_ring.storage_key())[:-1] + b"?"
    )
    store.commit()
    manual_ring.start(first)
    manual_ring.run(50)
    assert manual_ring.nodes[a].stats["hints_corrupt"] == 1
    manual_ring.settle()
    assert manual_ring.values(first) == manual_ring.values(second) == ["v1"]


def test_delivery_to_a_full_disk_backs_off_and_resumes():
    """Regression: a refused hint was resent immediately, keeping both nodes busy."""
    manual_ring, hint_target, spare = away(background_timeout_ms=400)
    manual_ring.put(manual_ring.owners()[0], "large " * 100, put_id="v1")
    manual_ring.start(hint_target)
    manual_ring.stores[hint_target].disk_full = True
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Keys, m.Roots))
    before = len(manual_ring.sent)
    manual_ring.run(2_000)
    sent = manual_ring.sent[before:]
    refusals = [
        entry for entry in sent if isinstance(entry[2], m.ReplicateOk) and entry[0] == hint_target
    ]
    assert {entry[2].status for entry in refusals} == {m.NO_SPACE}
    assert 4 <= len(refusals) <= 6, "one attempt every 400 ms"
    assert manual_ring.nodes[spare].stats["hints_put_off"] == len(refusals)
    assert manual_ring.hints(spare) == 1, "the hint is still pending"
    manual_ring.stores[hint_target].disk_full = False
    manual_ring.run(450)
    assert manual_ring.values(hint_target) == ["large " * 100]
    assert manual_ring.hints(spare) == 0


@pytest.mark.parametrize(("slowed", "at_once"), [(1.0, 4), (16.0, 4)])
def test_hint_batch_limits_the_deliveries_in_flight(monkeypatch, slowed, at_once):
    monkeypatch.setattr(RepairThrottle, "backoff", slowed)
    manual_ring, hint_target, spare = away(hint_batch=4)
    keys = [str(i) for i in range(300)]
    keys = [
        k
        for k in keys
        if hint_target in manual_ring.owners(k) and spare not in manual_ring.owners(k)
    ][:40]
    for key in keys:
        manual_ring.put(
            manual_ring.owners(key)[0]
            if manual_ring.owners(key)[0] != hint_target
            else manual_ring.owners(key)[1],
            "v",
            key=key,
            ms=3,
        )
    manual_ring.run(10)
    assert manual_ring.nodes[spare].hints.counts()[hint_target] >= 40
    manual_ring.start(hint_target)
    manual_ring.hold = lambda src, dst, message: (
        src == hint_target and isinstance(message, m.ReplicateOk)
    )
    manual_ring.sent.clear()
    manual_ring.run(200)
    sent = [msg for src, dst, msg in manual_ring.sent if (src, dst) == (spare, hint_target)]
    assert len([1 for msg in sent if isinstance(msg, m.Replicate)]) == at_once
    manual_ring.release()
    manual_ring.run(200)
    assert manual_ring.nodes[spare].hints.counts() == {}


@pytest.mark.parametrize("owners_back", [1, 3])
def test_write_coordinated_by_a_fallback_is_handed_off_to_every_replica(owners_back):
    manual_ring = ManualRing(nodes=4, exchange_ms=1_000_000)
    owners = manual_ring.owners()
    spare = spare_of(manual_ring)
    for name in owners:
        manual_ring.kill(name)
    manual_ring.run(500)
    answer = manual_ring.put(spare, "v1", w=1)
    assert (type(answer), answer.acked) == (m.PutOk, [spare])
    assert answer.stand_ins == [[spare, owners[0]]]
    assert manual_ring.read(spare, r=1) == ["v1"], "the fallback reads its own hint"
    assert manual_ring.put(spare, "v2", w=2).code == m.UNAVAILABLE
    for name in owners[:owners_back]:
        manual_ring.start(name)
    manual_ring.run(200)
    assert [manual_ring.values(name) for name in owners[:owners_back]] == [["v1"]] * owners_back
    assert manual_ring.hints(spare) == (0 if owners_back == 3 else 1)


def test_boot_counter_is_stored_and_incremented():
    manual_ring = ManualRing()
    assert manual_ring.nodes["n1"].components.inspection.status()["boot"] == 1
    manual_ring.kill("n1")
    assert manual_ring.start("n1").components.inspection.status()["boot"] == 2
    assert manual_ring.stores["n1"].get(META, b"boot") == (2).to_bytes(8, "big")


# --- Targets that no longer own the partition (H5) ------------------------------------------------


def give(manual_ring: ManualRing, owners: tuple[str, ...], key: str = "k") -> None:
    """Tell every node that `owners` own the key's partition."""
    partition = manual_ring.partition(key)
    for node in manual_ring.nodes.values():
        held = node.table.ownerships[partition]
        node.cluster.adopt(partition, ring.proposal(held.round + 1, ring.DONE, owners, ()))


def remove(manual_ring: ManualRing, name: str) -> None:
    for node in manual_ring.nodes.values():
        ver = node.cluster.desired_statuses[name].ver + 1
        node.cluster.change("w/" + name, DesiredStatus(ver, REMOVED, 1, FORCED))


@pytest.fixture
def to_reroute(monkeypatch):
    """Five nodes; "k" was written with one replica down. Return (ring, target, fallback, other)."""
    manual_ring, hint_target, _ = away(nodes=5)
    monkeypatch.setattr(Exchange, "run", lambda self, now_ms: None)
    manual_ring.put(manual_ring.owners()[0], "v1")
    spare = next(name for name in manual_ring.nodes if manual_ring.hints(name))
    other = next(name for name in manual_ring.nodes if name not in (*manual_ring.owners(), spare))
    return manual_ring, hint_target, spare, other


def test_hint_for_a_replaced_target_goes_to_all_current_replicas(to_reroute):
    """riak_core#154: the target never returned, and its replacement never got the write."""
    manual_ring, hint_target, spare, other = to_reroute
    a, b, _ = manual_ring.owners()
    give(manual_ring, (a, b, other))
    manual_ring.run(20)
    assert manual_ring.values(other) == ["v1"]
    assert manual_ring.hints(spare) == 0
    assert manual_ring.nodes[spare].components.inspection.hints()["rerouted"] == 1
    assert balanced(manual_ring, spare)
    assert not manual_ring.nodes[spare].hints.to_reroute
    manual_ring.nodes[spare].check_rows()


def test_rerouted_hint_is_not_sent_to_its_former_target(to_reroute):
    manual_ring, hint_target, spare, other = to_reroute
    a, b, _ = manual_ring.owners()
    give(manual_ring, (a, b, other))
    manual_ring.lose = lambda src, dst, message: dst == other and isinstance(message, m.Replicate)
    manual_ring.run(20)
    assert manual_ring.nodes[spare].hints.counts() == {other: 1}, "a and b have acknowledged it"
    manual_ring.sent.clear()
    manual_ring.start(hint_target)
    manual_ring.run(150)
    assert not [
        1
        for src, dst, msg in manual_ring.sent
        if dst == hint_target and isinstance(msg, m.Replicate)
    ]
    assert balanced(manual_ring, spare)


@pytest.mark.invariant("H5")
def test_hint_for_a_removed_node_waits_for_its_replacement(to_reroute):
    """H5 regression: it went to the remaining replicas, which already had it, leaving a write
    acknowledged by three nodes on two disks."""
    manual_ring, hint_target, spare, other = to_reroute
    a, b, _ = manual_ring.owners()
    remove(manual_ring, hint_target)
    manual_ring.run(50)
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 1}, (
        "the register still lists the node"
    )
    give(manual_ring, (a, b, other))
    manual_ring.run(2_100)
    assert manual_ring.hints(spare) == 0
    assert manual_ring.values(other) == ["v1"]
    assert balanced(manual_ring, spare)


def test_hint_is_not_rerouted_while_its_target_is_still_a_replica(to_reroute):
    manual_ring, hint_target, spare, other = to_reroute
    a, b, _ = manual_ring.owners()
    give(manual_ring, (hint_target, b, other))
    manual_ring.run(50)
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 1}
    assert manual_ring.nodes[spare].stats["hints_rerouted"] == 0


def test_hint_rerouted_during_a_move_goes_to_old_and_new_replicas(to_reroute):
    manual_ring, hint_target, spare, other = to_reroute
    a, b, _ = manual_ring.owners()
    moving = ring.proposal(1, ring.COPYING, (a, b), (a, other))
    for node in manual_ring.nodes.values():
        node.cluster.adopt(manual_ring.partition(), moving)
    manual_ring.sent.clear()
    manual_ring.run(20)
    sent = [
        dst for src, dst, msg in manual_ring.sent if src == spare and isinstance(msg, m.Replicate)
    ]
    assert sorted(sent) == sorted((a, b, other))


def test_rerouted_hint_marker_sends_the_local_row_to_all_replicas(monkeypatch):
    """A marker from `add_own` holds no object; it refers to the node's own row."""
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(500)
    monkeypatch.setattr(Exchange, "run", lambda self, now_ms: None)
    manual_ring.put(a, "v1")
    assert manual_ring.nodes[a].hints.counts() == {c: 1}
    manual_ring.forget_row(b)
    give(manual_ring, (a, b))
    manual_ring.run(20)
    assert manual_ring.values(b) == ["v1"]
    assert manual_ring.hints(a) == 0
    assert manual_ring.values(a) == ["v1"]
    assert balanced(manual_ring, a)


def test_hint_marker_for_a_corrupt_row_is_left_to_anti_entropy():
    """If an empty object were sent, the target would acknowledge it and the marker be deleted."""
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(500)
    manual_ring.put(a, "v1")
    assert manual_ring.nodes[a].hints.counts() == {c: 1}
    record = manual_ring.record(a)
    manual_ring.stores[a].put(OBJECTS, manual_ring.storage_key(), record[:-1] + b"?")
    manual_ring.stores[a].commit()
    manual_ring.sent.clear()
    manual_ring.start(c)
    manual_ring.run(400)
    copies = [msg for src, _, msg in manual_ring.sent if src == a and isinstance(msg, m.Replicate)]
    assert all(msg.obj for msg in copies)
    assert manual_ring.nodes[a].stats["hints_corrupt"] == 1
    assert manual_ring.values(c) == ["v1"], "repaired from the other replica"


def test_hint_marker_omits_superseded_ids_that_the_replica_has_forgotten():
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    seen = manual_ring.put(a, "v1").context
    manual_ring.kill(c)
    manual_ring.run(500)
    manual_ring.put(a, "v2", mode=m.CAUSAL, context=seen)
    node = manual_ring.nodes[a]
    assert node.hints.row(manual_ring.storage_key()).superseded == (value_id("v1"),)
    del node.replica.superseded_ids[value_id("v1")]
    manual_ring.sent.clear()
    manual_ring.start(c)
    manual_ring.run(100)
    sent_ids = [
        msg.dead
        for src, dst, msg in manual_ring.sent
        if (src, dst) == (a, c) and isinstance(msg, m.Replicate)
    ]
    assert sent_ids == [[]]


def test_hint_marker_added_to_an_older_hint_delivers_the_local_row():
    """Regression: a fallback became a replica, overwrote the hinted value and added a marker. The
    old hint was delivered alone, with its own id marked superseded, so a strict read returned
    neither the old value nor the new one."""
    manual_ring, hint_target, spare = away()
    a = manual_ring.owners()[0]
    manual_ring.put(a, "v1")
    node = manual_ring.nodes[spare]
    assert node.hints.counts() == {hint_target: 1}
    partition, storage_key = manual_ring.partition(), manual_ring.storage_key()
    old = node.replica.obj(storage_key)
    value = (b"%16d" % 2, 0, 0, 0, b"v2")
    clock = dvv.decode(manual_ring.nodes[a].replica.obj(storage_key))
    _, obj, *_, gone = node.replica.put(
        partition, storage_key, old, clock, dvv.context_of(clock), value
    )
    assert gone
    node.hints.add_own(storage_key, hint_target, 0, gone)
    manual_ring.start(hint_target)
    manual_ring.run(20)
    assert manual_ring.values(hint_target) == ["v2"]


def test_hint_added_to_a_marker_includes_the_local_row():
    """The reverse order: a replica that holds a marker becomes a fallback."""
    manual_ring = ManualRing(nodes=3, exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.kill(c)
    manual_ring.run(500)
    manual_ring.put(a, "v1")
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.put(b, "v2", w=1, mode=m.BLIND)
    hints, storage_key = manual_ring.nodes[a].hints, manual_ring.storage_key()
    assert hints.counts() == {c: 1}
    assert hints.peek(storage_key) == b"", "the hint is only a marker"
    assert hints.add(storage_key, c, manual_ring.nodes[b].replica.obj(storage_key), True, 0)
    assert sorted(v[4] for v in dvv.values_of(dvv.decode(hints.peek(storage_key)))) == [
        b"v1",
        b"v2",
    ]


def test_a_marker_keeps_its_row_targets_and_ids_when_an_unrelated_object_is_added():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "local")
    hints, storage_key = manual_ring.nodes[a].hints, manual_ring.storage_key()
    hints.add_own(storage_key, b, 5, [value_id("replaced")])
    other = [(b"A" * dvv.ACTOR_BYTES, 1, [(value_id("other"), 0, 1, 0, b"other")])]
    hints.add(storage_key, c, dvv.encode(other), True, 9)
    both = dvv.encode(dvv.merge(manual_ring.row(a), other))
    assert hints.row(storage_key) == (sorted([b, c]), 5, both, (value_id("replaced"),))


def test_a_hint_keeps_its_value_when_a_concurrent_one_is_added():
    manual_ring = ManualRing()
    hints, storage_key = manual_ring.nodes["n1"].hints, manual_ring.storage_key()
    entries = [(x.encode() * dvv.ACTOR_BYTES, 1, [(value_id(x), 0, 1, 0, b"v")]) for x in "AB"]
    for entry in entries:
        hints.add(storage_key, "n2", dvv.encode([entry]), True, 0)
    assert dvv.decode(hints.peek(storage_key)) == entries


def test_fallback_that_becomes_a_replica_applies_its_hint_locally(to_reroute):
    manual_ring, hint_target, spare, _ = to_reroute
    a, b, _ = manual_ring.owners()
    give(manual_ring, (spare, a))
    manual_ring.run(20)
    assert manual_ring.values(spare) == ["v1"]
    assert manual_ring.hints(spare) == 0
    assert balanced(manual_ring, spare)
    manual_ring.nodes[spare].check_rows()


def test_fallback_that_becomes_the_only_replica_applies_and_deletes_its_hint(to_reroute):
    manual_ring, hint_target, spare, _ = to_reroute
    give(manual_ring, (spare,))
    manual_ring.run(2)
    assert manual_ring.values(spare) == ["v1"]
    assert manual_ring.hints(spare) == 0
    assert balanced(manual_ring, spare)


def test_hint_is_kept_while_all_replicas_are_removed(to_reroute):
    """The hint waits until the partition has new owners, and then goes to them."""
    manual_ring, hint_target, spare, other = to_reroute
    owners = manual_ring.owners()
    for name in owners:
        remove(manual_ring, name)
        manual_ring.nodes.pop(name, None)
    manual_ring.run(20)
    assert manual_ring.nodes[spare].hints.counts() == {hint_target: 1}
    assert manual_ring.nodes[spare].components.hint_delivery.next_due_ms() is None, (
        "no delivery is scheduled"
    )
    give(manual_ring, (other,))
    manual_ring.run(20)
    assert manual_ring.values(other) == ["v1"]
    assert manual_ring.hints(spare) == 0


def test_hints_are_rerouted_after_a_restart(to_reroute):
    """H4, H5: stored hints are checked against the current ownership."""
    manual_ring, hint_target, spare, other = to_reroute
    a, b, _ = manual_ring.owners()
    manual_ring.kill(spare)
    give(manual_ring, (a, b, other))
    manual_ring.start(spare)
    manual_ring.run(150)
    assert manual_ring.hints(spare) == 0
    assert manual_ring.values(other) == ["v1"]


def test_rerouting_is_bounded_per_step(to_reroute):
    manual_ring, hint_target, spare, other = to_reroute
    hints, hint_delivery = (
        manual_ring.nodes[spare].hints,
        manual_ring.nodes[spare].components.hint_delivery,
    )
    obj = hints.peek(manual_ring.storage_key())
    keys = [f"x{i}" for i in range(3_000)]
    keys = [key for key in keys if manual_ring.partition(key) == manual_ring.partition()][
        : 3 * REROUTE_ROWS
    ]
    for key in keys:
        hints.add(manual_ring.storage_key(key), hint_target, obj, True, 0)
    manual_ring.hold = lambda src, dst, message: src == spare
    give(manual_ring, (other,))
    counts = []
    for _ in range(5):
        before = manual_ring.nodes[spare].stats["hints_rerouted"]
        assert (
            hint_delivery.next_due_ms() is None
            or hint_delivery.next_due_ms() <= manual_ring.now
            or counts
        )
        manual_ring.run(1)
        counts.append(manual_ring.nodes[spare].stats["hints_rerouted"] - before)
    assert counts == [REROUTE_ROWS] * 3 + [1, 0]
    manual_ring.release()
    manual_ring.run(100)
    assert hints.counts() == {}
    assert balanced(manual_ring, spare)


def test_corrupt_hint_does_not_block_rerouting(to_reroute):
    manual_ring, hint_target, spare, other = to_reroute
    hints, store = manual_ring.nodes[spare].hints, manual_ring.stores[spare]
    obj = hints.peek(manual_ring.storage_key())
    key = next(
        f"x{i}" for i in range(99) if manual_ring.partition(f"x{i}") == manual_ring.partition()
    )
    hints.add(manual_ring.storage_key(key), hint_target, obj, True, 0)
    store.put(
        HINTS, manual_ring.storage_key(), store.get(HINTS, manual_ring.storage_key())[:-1] + b"?"
    )
    store.commit()
    give(manual_ring, (other,))
    manual_ring.run(20)
    assert manual_ring.values(other, key) == ["v1"]
    assert manual_ring.hints(spare) == 0
    assert manual_ring.nodes[spare].stats["hints_corrupt"] == 1


def test_hint_with_only_superseded_ids_does_not_count_toward_r():
    """I6 regression: a read through a fallback returned nothing for a key that had a value."""
    manual_ring = ManualRing(nodes=5)
    a, b, c = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in (a, b, c))
    ver, phase = manual_ring.nodes[a].table.ownerships[manual_ring.partition()][:2]
    hint = m.Replicate(9, 500, manual_ring.full(), ver, phase, b, 1, 0, b"", [b"i" * 16], b"")
    manual_ring.lose = lambda src, dst, message: dst == b
    manual_ring.flying.append((a, spare, hint))
    manual_ring.run(3)
    assert manual_ring.hints(spare) == 1
    manual_ring.sent.clear()
    manual_ring.flying.append((a, spare, m.Fetch(10, 500, manual_ring.full(), ver, phase, b"")))
    manual_ring.run(3)
    (answer,) = [
        msg for src, _, msg in manual_ring.sent if src == spare and isinstance(msg, m.Fetched)
    ]
    assert answer.counts == 0
