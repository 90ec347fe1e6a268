"""Writing a key again after its purge: no dot is reused, and its context does not grow."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import META
from dynamo.core.coordinator.writes import PURGED_ACTORS_MAX
from dynamo.core.rows import retired_actors
from dynamo.core.values.context import peek
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.tombstones import collecting_ring, delete


def purge(manual_ring: ManualRing, *keys: str) -> None:
    for _ in range(100):
        if not any(
            manual_ring.row(name, key) for name in manual_ring.nodes for key in keys or ("k",)
        ):
            return
        manual_ring.run(100)
    pytest.fail("the keys were not purged")


def write(manual_ring: ManualRing, via: str, context: bytes = b"", key: str = "k") -> bytes:
    """Put a value that expires soon, and return the context of the response."""
    answer = manual_ring.put(via, f"v{manual_ring.now}", key, m.CAUSAL, context, ttl_ms=100)
    assert isinstance(answer, m.PutOk)
    return answer.context


def total(manual_ring: ManualRing, counter: str) -> int:
    return sum(node.stats[counter] for node in manual_ring.nodes.values())


def overflow(manual_ring: ManualRing, monkeypatch) -> None:
    """Make every node drop its records of purged actors."""
    monkeypatch.setattr(retired_actors, "PURGED_MAX", 0)
    write(manual_ring, manual_ring.owners("other")[0], key="other")
    purge(manual_ring, "other")


@pytest.mark.invariant("I15")
@pytest.mark.parametrize("has_context", [True, False])
def test_one_coordinator_resumes_its_actor(has_context):
    manual_ring = collecting_ring(3)
    context = b""
    for number in range(1, 4):
        context = write(manual_ring, "n1", context if has_context else b"")
        assert list(peek(context).values()) == [number]
        purge(manual_ring)
    assert [len(node.replica.identity.retired_actors) for node in manual_ring.nodes.values()] == [
        1
    ] * 3


@pytest.mark.parametrize("records", [retired_actors.PURGED_MAX, 0])
def test_alternating_coordinators_keep_one_actor_each(records, monkeypatch):
    monkeypatch.setattr(retired_actors, "PURGED_MAX", records)
    manual_ring = collecting_ring(3, partitions=1)
    context = b""
    for via in ("n1", "n2") * 3:
        context = write(manual_ring, via, context)
        purge(manual_ring)
    assert len(peek(context)) == 2
    assert total(manual_ring, "actors_retired") == 0


@pytest.mark.parametrize("has_reappeared", [False, True])
def test_the_final_counters_of_the_lowest_and_highest_actor_survive_a_restart(has_reappeared):
    store, finals = MemoryStore(), {bytes(12): 3, b"\xff" * 12: 1 << 60}
    before = retired_actors.RetiredActors(store)
    for actor, final in finals.items():
        before.add(b"key", [(actor, final, [])], b"prefix")
        if has_reappeared:
            assert before.note_reappearance(actor, 1, True)
    after = retired_actors.RetiredActors(store)
    assert {actor: after.final(actor) for actor in finals} == finals
    assert len(after) == len(finals)


@pytest.mark.parametrize("has_dropped", [False, True])
def test_a_restarted_node_knows_whether_it_has_dropped_records_of_actors(has_dropped, monkeypatch):
    manual_ring = collecting_ring(1, partitions=1)
    if has_dropped:
        overflow(manual_ring, monkeypatch)
    manual_ring.kill("n1")
    replica = manual_ring.start("n1").replica
    unrecorded = replica.identity.prefix(0) + b"random"
    assert replica.unresumable(0, [], [unrecorded]) == [unrecorded] * has_dropped


@pytest.mark.parametrize("restarts", [False, True])
def test_an_actor_resumes_after_its_final_counter_and_not_after_a_stale_one(restarts):
    manual_ring = collecting_ring(3)
    stale = write(manual_ring, "n1")
    latest = write(manual_ring, "n1", write(manual_ring, "n1", stale))
    purge(manual_ring)
    manual_ring.put("n2", "stale", mode=m.CAUSAL, context=stale)
    if restarts:
        manual_ring.kill("n1")
        manual_ring.start("n1")
        manual_ring.settle()
    manual_ring.put("n1", "resumed", mode=m.BLIND)
    manual_ring.put("n3", "latest", mode=m.CAUSAL, context=latest)
    assert manual_ring.read("n1") == ["latest", "resumed", "stale"]
    assert sorted(peek(manual_ring.context("n1")).values()) == [1, 1, 4]


def test_a_tombstone_that_missed_the_purge_is_superseded_by_the_resumed_actor():
    manual_ring = collecting_ring(3, exchange_ms=100_000)
    first, _, last = manual_ring.owners()
    manual_ring.put(first, "old")
    delete(manual_ring)
    manual_ring.lose = lambda _, to, message: (
        to == last and isinstance(message, m.Bury) and message.mark
    )
    while manual_ring.row(first):
        manual_ring.run(20)
    assert manual_ring.row(last)
    manual_ring.put(first, "new", mode=m.BLIND)
    assert manual_ring.row(last) == manual_ring.row(first)
    assert manual_ring.values(last) == ["new"]


def test_a_forgotten_actor_is_removed_from_the_context(monkeypatch):
    manual_ring = collecting_ring(3)
    overflow(manual_ring, monkeypatch)
    context = b""
    for _ in range(3):
        context = write(manual_ring, "n1", context)
        assert len(peek(context)) == 1
        purge(manual_ring)
    assert (total(manual_ring, "actors_pruned"), total(manual_ring, "actors_retired")) == (2, 0)


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_lost_row_is_not_mistaken_for_a_purged_one(is_silent, monkeypatch):
    manual_ring = collecting_ring(3, exchange_ms=100_000)
    overflow(manual_ring, monkeypatch)
    context = manual_ring.put("n1", "old").context
    manual_ring.forget_row("n1")
    manual_ring.forget_row("n2")
    manual_ring.lose = lambda sender, _, message: (
        is_silent and (sender, type(message)) == ("n3", m.IdIs)
    )
    assert isinstance(manual_ring.put("n1", "new", mode=m.CAUSAL, context=context, ms=190), m.PutOk)
    assert [manual_ring.values(name) for name in manual_ring.names] == [["new"]] * 3
    assert total(manual_ring, "actors_pruned") == 0


def test_a_context_stays_short_although_every_write_has_a_new_actor():
    manual_ring = collecting_ring(3, partitions=1)
    context, lengths = b"", []
    for _ in range(PURGED_ACTORS_MAX + 3):
        manual_ring.nodes["n1"].replica.identity.new_incarnation()  # as after a crash
        context = write(manual_ring, "n1", context)
        lengths.append(len(peek(context)))
        purge(manual_ring)
    assert lengths[-3:] == [PURGED_ACTORS_MAX + 1, 1, 2]


def test_a_context_that_grew_under_an_earlier_release_shrinks(monkeypatch):
    manual_ring = collecting_ring(3)

    def forget_counters() -> None:
        """Store the records as 0.4.0 does, and restart."""
        store = manual_ring.stores["n1"]
        manual_ring.kill("n1")
        for key, _ in list(store.scan(META, b"purged/", b"purged0")):
            store.delete(META, key)
            store.put(META, retired_actors.REAPPEARED_PREFIX + key.removeprefix(b"purged/"), b"")
        store.commit()
        manual_ring.start("n1")
        manual_ring.settle()

    context = b""
    with monkeypatch.context() as patch:
        patch.setattr("dynamo.core.rows.replica.Replica.unresumable", lambda *_: [])
        for _ in range(4):
            context = write(manual_ring, "n1", context)
            purge(manual_ring)
            forget_counters()
    assert len(peek(context)) == 4
    assert len(peek(write(manual_ring, "n1", context))) == 1
    assert total(manual_ring, "actors_retired") == 0
