"""A removed node returns: writes that only it has reach the ring, and deleted keys stay deleted.

In each test, an isolated node keeps accepting writes. It is removed, the other nodes collect the
tombstones of deleted keys, and the network partition heals.
"""

from __future__ import annotations

import random

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS, PURGED
from dynamo.core.tombstones.deletions import KEYS
from tests.support.removed_node import NEW, OLD, RemovalRing, ring_with_removed
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.thorough


def check_handed_over(hand: RemovalRing) -> None:
    via = hand.rest[-1]
    assert [key for key in OLD if hand.read(via, key)] == [], "deleted keys were resurrected"
    assert [key for key in NEW if hand.read(via, key) != ["new"]] == [], (
        "acknowledged writes were lost"
    )


# --- writes are recovered -------------------------------------------------------------------------


@pytest.mark.parametrize(("cut", "w"), [(("n5",), 1), (("n4", "n5"), 0)])
def test_writes_accepted_by_a_removed_node_reach_the_ring(cut: tuple[str, ...], w: int):
    hand = ring_with_removed(cut, w)
    hand.reunite()
    check_handed_over(hand)
    for name in cut:
        assert hand.listed(name) == []
        assert list(hand.stores[name].scan(OBJECTS)) == [], "all rows were handed over"


def test_losing_the_deletion_log_does_not_resurrect_keys():
    hand = ring_with_removed(("n5",), 1)
    for name in hand.rest:
        hand.stores[name].corrupt_range(PURGED, b"", None)
        hand.stores[name].compact()
    hand.reunite()
    via = hand.rest[-1]
    assert [key for key in OLD if hand.read(via, key)] == [], "deleted keys were resurrected"
    served = [key for key in NEW if hand.read(via, key) == ["new"]]
    assert {*served, *hand.listed("n5")} >= {*NEW}, "acknowledged writes were lost"
    assert hand.listed("n5"), "keys that may have been deleted are quarantined"


def test_writes_are_recovered_after_both_sides_restart():
    hand = ring_with_removed(("n5",), 1)
    for name in ("n5", "n1", "n3"):
        hand.kill(name)
        hand.start(name)
        hand.run(600)
    hand.reunite()
    check_handed_over(hand)


def test_recovery_survives_restarts_of_the_returning_node():
    hand = ring_with_removed(("n5",), 1, exchange_rows=2)
    hand.heal()
    while not hand.nodes["n5"].marks.missed:
        hand.run(1)
    for _ in range(5):
        hand.run(7)
        hand.kill("n5")
        hand.start("n5")
    hand.reunite()
    check_handed_over(hand)


def test_recovery_tolerates_lost_and_duplicated_responses():
    hand = ring_with_removed(("n5",), 1, exchange_rows=4)
    rng = random.Random(1)
    hand.lose = lambda src, dst, message: isinstance(message, m.DeletedAre) and rng.random() < 0.3
    for _ in range(9_000):
        hand.flying += [entry for entry in hand.flying if isinstance(entry[2], m.DeletedAre)]
        hand.run(1)
    hand.reunite()
    check_handed_over(hand)


def test_key_rewritten_after_its_delete_is_recovered():
    hand = RemovalRing("n5")
    key = hand.key_of("n5")
    hand.write(key, "first")
    hand.end(key)
    hand.part()
    seen = hand.get("n5", key, r=1)
    hand.write(key, "again", via="n5", w=1, mode=m.CAUSAL, context=seen.context)
    hand.remove()
    hand.collect()
    hand.reunite()
    assert hand.read("n1", key) == ["again"]


# --- deletes are preserved ------------------------------------------------------------------------


def test_delete_with_a_context_from_the_isolated_node_is_preserved():
    hand = RemovalRing("n5")
    hand.part()
    hand.write("k", "v", via="n5", w=1)
    seen = hand.get("n5", "k", r=1)
    hand.remove()
    hand.end("k", context=seen.context)
    hand.collect()
    hand.reunite()
    assert hand.read("n1") == []
    assert hand.listed("n5") == [], "nothing is quarantined"


@pytest.mark.parametrize("purged", [True, False])
def test_put_sent_to_both_sides_and_deleted_on_one_is_set_aside(purged: bool):
    hand = RemovalRing("n5")
    hand.part()
    hand.write("k", "v", via="n5", w=1)
    hand.write("k", "v")
    hand.write("other", "v")
    hand.remove()
    hand.end("other")
    hand.collect()
    hand.end("k")
    hand.run(4_000 if purged else 10)
    hand.reunite()
    assert hand.read("n1") == []
    assert hand.listed("n5") == ["k"]


def test_tombstone_collected_during_handover_still_deletes_its_key():
    hand = RemovalRing("n5", partitions=1, exchange_rows=1)
    for key in OLD[:6]:
        hand.write(key, "old")
    hand.part()
    hand.write("k", "new", via="n5", w=1)
    hand.remove()
    hand.write("first", "v")
    hand.end("first")
    hand.collect()
    for key in OLD[:6]:
        hand.end(key)
    hand.hold = lambda src, dst, message: src == "n5" and isinstance(message, m.Offer)
    hand.heal()
    hand.run(4_500)
    hand.release()
    hand.reunite()
    assert [key for key in OLD[:6] if hand.read("n1", key)] == []
    assert hand.read("n1") == ["new"]


def test_page_is_rechecked_after_another_collection(monkeypatch):
    hand = RemovalRing("n5", partitions=1, exchange_rows=1)
    hand.part()
    for key in NEW[:6]:
        hand.write(key, "new", via="n5", w=1)
    seen = {key: hand.get("n5", key, r=1).context for key in NEW[:6]}
    hand.remove()
    hand.write("other", "v")
    hand.end("other")
    hand.collect()
    monkeypatch.setattr("dynamo.core.tombstones.returning.PAUSE_MS", 5_000)
    hand.heal()
    returning = hand.nodes["n5"].returning
    while returning._at[0] < 0 or returning._page:
        hand.run(1)
    monkeypatch.undo()
    for key in NEW[:6]:
        hand.end(key, context=seen[key])
    hand.run(3_500)
    hand.nodes["n5"].marks.on_collection(0, hand.nodes["n1"].cluster.collected["0"].number)
    hand.reunite()
    assert [key for key in NEW[:6] if hand.read("n1", key)] == []


def test_restored_disk_of_a_removed_node_does_not_resurrect_keys():
    """The deletion log does not cover tombstones collected before the removal."""
    hand = RemovalRing("n5", partitions=1)
    hand.write("k", "v")
    hand.run(50)
    snapshot = hand.stores["n5"].snapshot()
    hand.end("k")
    hand.collect()
    hand.part()
    hand.remove()
    hand.kill("n5")
    hand.stores["n5"].restore(snapshot)
    hand.start("n5")
    hand.write("other", "v")
    hand.end("other")
    hand.run(3_500)
    hand.reunite()
    assert hand.read("n1") == []


def test_keys_are_set_aside_when_no_replica_has_a_complete_deletion_log():
    hand = ring_with_removed(("n5",), 1, partitions=1)
    for name in hand.rest:
        for partition in range(hand.config.partitions):
            hand.nodes[name].deletions.forget(partition)
    hand.reunite()
    assert [key for key in OLD if hand.read("n1", key)] == []
    assert {*hand.listed("n5")} >= {*NEW}


def test_keys_are_set_aside_when_the_deletion_log_overflows(monkeypatch):
    monkeypatch.setattr("dynamo.core.tombstones.deletions.KEYS_MAX", 0)
    monkeypatch.setattr("dynamo.core.tombstones.deletions.PARTITION_KEYS_MIN", len(OLD) - 1)
    hand = ring_with_removed(("n5",), 1, partitions=1)
    for name in hand.rest:
        assert not list(hand.stores[name].scan(PURGED, KEYS, KEYS + b"\xff" * 11))
    hand.reunite()
    assert [key for key in OLD if hand.read("n1", key)] == []
    assert {*hand.listed("n5")} >= {*NEW}


def test_no_deletion_log_is_kept_for_nodes_removed_with_discard():
    hand = RemovalRing("n5")
    for key in OLD:
        hand.write(key, "old")
    hand.part()
    hand.remove(discard=True)
    for key in OLD:
        hand.end(key)
    hand.collect()
    for name in hand.rest:
        assert not list(hand.stores[name].scan(PURGED, KEYS, KEYS + b"\xff" * 11))
        assert not list(hand.stores[name].scan(PURGED, b"removed/", b"removed0"))


def test_repeatedly_deleted_key_takes_bounded_space_in_the_deletion_log(monkeypatch):
    """Beyond a limit its clock is dropped, so a returning write is set aside."""
    monkeypatch.setattr("dynamo.core.tombstones.deletions.ACTORS_MAX", 2)
    hand = RemovalRing("n5", partitions=1)
    hand.part()
    hand.write("k", "new", via="n5", w=1)
    hand.remove()
    for number in range(4):
        hand.write("k", f"v{number}")
        hand.end("k")
        hand.run(2_500)
    for name in hand.rest:
        assert len(list(hand.stores[name].scan(PURGED, KEYS, KEYS + b"\xff" * 11))) <= 2
    hand.reunite()
    assert hand.read("n1") == []
    assert hand.listed("n5") == ["k"]


# --- random histories -----------------------------------------------------------------------------


class Model:
    """Tracks which values clients wrote, overwrote and deleted."""

    def __init__(self, hand: RemovalRing, rng: random.Random) -> None:
        self.hand = hand
        self.rng = rng
        self.acked: dict[str, str] = {}  # value -> key
        self.deleted: set[str] = set()
        self.replaced: set[str] = set()
        self.doubtful: set[str] = set()  # the write replacing it was not acknowledged
        self.contexts: dict[str, list[tuple[bytes, list[str]]]] = {}
        self.count = 0

    def act(self, via: str) -> None:
        """Write or delete a key, with a fresh context or an older one from any node."""
        hand, rng = self.hand, self.rng
        key = f"k{rng.randrange(8)}"
        seen = self.contexts.setdefault(key, [(b"", [])])
        answer = hand.get(via, key, r=1, ms=6)
        if answer and isinstance(answer, m.GetOk):
            seen.append((answer.context, [value[1].decode() for value in answer.values]))
        context, values = rng.choice(seen) if rng.random() < 0.3 else seen[-1]
        self.count += 1
        value = f"v{self.count}"
        how = {"key": key, "mode": m.CAUSAL, "context": context, "w": 1, "ms": 6}
        deletes = rng.random() < 0.5
        answer = hand.delete(via, value, **how) if deletes else hand.put(via, value, **how)
        if answer and isinstance(answer, m.PutOk):
            (self.deleted if deletes else self.replaced).update(values)
            if not deletes:
                self.acked[value] = key
        else:
            self.doubtful.update(values)

    def check(self) -> None:
        hand = self.hand
        shown = {value: key for key in self.contexts for value in hand.read(hand.rest[0], key)}
        quarantined = {key for name in hand.cut for key in hand.listed(name)}
        assert not self.deleted & shown.keys()
        again = [value for value in self.replaced & shown.keys() if shown[value] not in quarantined]
        assert not again, "a superseded value returned, and its key is not quarantined"
        over = {*shown, *self.deleted, *self.replaced, *self.doubtful}
        lost = [v for v, key in self.acked.items() if v not in over and key not in quarantined]
        assert not lost, "acknowledged values are neither in the ring nor quarantined"


@pytest.mark.parametrize("seed", slow_after(3, range(12)))
def test_random_histories_neither_resurrect_nor_lose_values(seed: int):
    rng = random.Random(seed)
    cut = rng.choice((("n5",), ("n4", "n5")))
    hand = RemovalRing(*cut, partitions=rng.choice((1, 8)), exchange_rows=rng.choice((1, 1_000)))
    model = Model(hand, rng)
    for _ in range(10):
        model.act(rng.choice(hand.names))
    hand.run(rng.choice((0, 3_000)))
    hand.part()
    for _ in range(20):
        model.act(rng.choice(hand.names))
    hand.remove(force=True)
    for _ in range(25):
        model.act(rng.choice(hand.names))
        hand.run(rng.choice((0, 0, 900)))
    hand.run(rng.choice((0, 1_000, 3_500)))
    hand.heal()
    for _ in range(6):
        model.act(rng.choice(hand.rest))
        hand.run(rng.choice((1, 30, 900)))
    hand.reunite()
    model.check()
