"""Deleted keys go away, and only when nothing is left that could bring them back (Y1 to Y5).

What others lost that way: riak_kv#1094 and #679 (the "doomstone": a tombstone that comes home late
and takes a new value with it), scylladb#23712 (a hint that outlives a tombstone).
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, FADING, OBJECTS
from dynamo.core.values.records import CHECK_BYTES
from dynamo.storage.memory import MemoryStore
from tests.support.hand import Hand
from tests.support.tombstones import delete, ring_in_hand, rows

QUIET_MS = 310  # with the deadlines below


def is_collected(hand: Hand, within_ms: int = 6 * QUIET_MS) -> bool:
    """Whether nothing is left anywhere after a while."""
    hand.run(within_ms)
    for node in hand.nodes.values():
        node.check_rows()
    return not any(rows(hand).values())


def outsider(hand: Hand) -> str:
    """The node that is no owner of "k"."""
    return next(name for name in hand.names if name not in hand.owners())


def kept_by(hand: Hand) -> dict[str, str]:
    found: dict[str, str] = {}
    for node in hand.nodes.values():
        found.update(node.tombstone_gc.view()["kept_by"])
    return found


# --- what goes, and comes back --------------------------------------------------------------------


def test_a_deleted_key_goes_away_and_may_be_written_again():
    hand = ring_in_hand()
    hand.put(hand.owners()[0], "v")
    delete(hand)
    hand.run(2 * QUIET_MS)
    assert sum(rows(hand).values()) == 3, "not before everybody was asked twice"
    assert is_collected(hand)
    assert not any(list(store.scan(FADING)) for store in hand.stores.values())
    assert hand.read(hand.owners()[1]) == []
    assert isinstance(hand.put(hand.owners()[2], "again"), m.PutOk)
    hand.settle()
    assert [hand.values(name) for name in hand.owners()] == [["again"]] * 3


def test_an_old_context_covers_nothing_of_a_key_that_was_collected_and_is_new():
    """riak_kv#679: counting began anew, and whoever had seen the old count erased the new value."""
    hand = ring_in_hand()
    first, second, third = hand.owners()
    for value in ("v1", "v2", "v3"):
        hand.put(first, value)
    old = hand.context(second)
    delete(hand)
    assert is_collected(hand)
    hand.put(first, "new", mode=m.BLIND)
    hand.put(third, "late", mode=m.CAUSAL, context=old)
    hand.settle()
    assert hand.read(second) == ["late", "new"]
    for via in hand.owners() * 2:  # whoever continued an old count would lose one of these
        hand.put(via, f"{via} {hand.now}", mode=m.BLIND)
    assert len(hand.read(second)) == 8


def test_keys_written_again_with_old_contexts_do_not_cost_the_arc_its_actors():
    hand = ring_in_hand(partitions=1)
    hand.put("n1", "stays", key="other")
    for _ in range(3):
        hand.put(hand.owners()[0], f"v{hand.now}")
        old = delete(hand)
        hand.run(6 * QUIET_MS)
        assert not any(hand.row(name) for name in hand.names), "collected"
        hand.put(hand.owners()[1], f"w{hand.now}", mode=m.CAUSAL, context=old)
        hand.put(hand.owners()[0], f"x{hand.now}", mode=m.BLIND)
        delete(hand)
    assert all(node.stats["actors_retired"] == 0 for node in hand.nodes.values())


def test_what_expires_goes_away_when_all_owners_say_that_it_has():
    hand = ring_in_hand()
    hand.put(hand.owners()[0], "v", ttl_ms=500)
    hand.run(300)
    assert hand.read(hand.owners()[1]) == ["v"]
    hand.run(300)
    assert hand.read(hand.owners()[1]) == []
    assert sum(rows(hand).values()) == 3, "hidden, and there"
    assert is_collected(hand)


def test_a_value_beside_a_tombstone_keeps_its_row():
    hand = ring_in_hand()
    hand.put(hand.owners()[0], "v")
    hand.put(hand.owners()[1], "beside", mode=m.BLIND)
    hand.delete(hand.owners()[2], "end", mode=m.BLIND)
    assert not is_collected(hand)
    assert hand.read(hand.owners()[0]) == ["beside", "v"]


# --- who keeps it ---------------------------------------------------------------------------------


def test_an_owner_that_is_away_keeps_all_tombstones_and_is_named():
    """Grace seconds forget the delete, and the owner that was away brings the value back."""
    hand = ring_in_hand()
    first, away, _ = hand.owners()
    hand.put(first, "v")
    hand.isolate(away)
    hand.run(700)
    delete(hand)
    assert not is_collected(hand, 20 * QUIET_MS)
    assert kept_by(hand)[away] == f"{away} does not answer"
    hand.settle()
    assert hand.read(first) == []
    assert is_collected(hand)


def test_a_member_that_owns_nothing_of_the_key_keeps_it_as_well():
    """scylladb#23712: a hint outlived the tombstone, and was replayed."""
    hand = ring_in_hand()
    first, away, _ = hand.owners()
    hand.isolate(away)
    hand.run(700)
    hand.put(first, "v")
    hand.run(50)
    holder = outsider(hand)
    assert hand.hints(holder) == 1
    hand.isolate(holder)  # with the value in its hand
    hand.run(400)
    delete(hand)
    hand.run(20 * QUIET_MS)
    assert kept_by(hand)[holder] == f"{holder} does not answer"
    hand.settle()
    assert hand.read(first) == []
    assert is_collected(hand)
    assert hand.read(away) == []


def test_a_hint_keeps_a_tombstone():
    hand = ring_in_hand()
    first, away, _ = hand.owners()
    hand.put(first, "v")
    hand.isolate(away)
    hand.run(700)
    delete(hand)
    holder = outsider(hand)
    assert hand.hints(holder) == 1, "the tombstone itself, for the owner that is away"
    # It is back, the hint is not.
    hand.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    hand.run(20 * QUIET_MS)
    assert kept_by(hand)[holder] == f"{holder} has pending hints for the partition"
    assert hand.row(first), "and so the tombstone stays"
    hand.settle()
    assert is_collected(hand)


def test_the_doomstone():
    """riak_kv#1094: the tombstone was on two owners and a stand-in, the owners forgot it, the key
    was written anew, counting from one, and the stand-in brought its tombstone home."""
    hand = ring_in_hand()
    first, away, _ = hand.owners()
    hand.put(first, "v")
    hand.isolate(away)
    hand.run(700)
    delete(hand)
    late = [
        entry for entry in hand.sent if isinstance(entry[2], m.Replicate) and entry[2].home == away
    ]
    assert late, "a tombstone went to a stand-in"
    hand.settle()
    assert is_collected(hand)
    hand.put(first, "new")
    src, _, message = late[-1]
    register = hand.nodes[first].table.registers[hand.arc()]
    home = replace(message, ver=register.ver, phase=register.phase, home="")
    hand.flying.append((src, away, home))  # long after its time, and all the same
    hand.run(20)
    hand.settle()
    assert hand.read(away) == ["new"]


def test_an_owner_that_lost_its_disk_keeps_it_until_it_has_compared():
    hand = ring_in_hand()
    first, _, third = hand.owners()
    hand.put(first, "v")
    delete(hand)
    hand.run(QUIET_MS)
    hand.kill(third)
    hand.wipe(third)
    hand.start(third)
    hand.run(3 * QUIET_MS)
    assert is_collected(hand, 5 * QUIET_MS)


def test_a_tombstone_that_is_written_while_the_owners_are_asked_stays():
    """It was erased with the old one, by the owner that had asked."""
    hand = ring_in_hand()
    first, *others = hand.owners()
    hand.put(first, "v")
    delete(hand)
    hand.hold = lambda src, dst, message: isinstance(message, m.Buried)
    while not hand.held:
        hand.run(1)
    delete(hand)
    hand.release()
    hand.run(5)
    assert all(hand.row(name) for name in (first, *others)), "acknowledged a moment ago"
    assert is_collected(hand)


def test_an_owner_that_misses_the_order_brings_the_tombstone_back_and_it_goes_the_next_time():
    hand = ring_in_hand()
    first, _, third = hand.owners()
    hand.put(first, "v")
    delete(hand)
    hand.lose = lambda src, dst, message: (
        dst == third and isinstance(message, m.Bury) and message.mark > 0
    )
    hand.run(6 * QUIET_MS)
    assert hand.row(third), "it has not heard that it may"
    hand.heal()
    assert is_collected(hand, 10 * QUIET_MS)


# --- disks that went back in time -----------------------------------------------------------------


def old_copy(store: MemoryStore, snapshot, told: bool) -> None:
    store.restore(snapshot)
    store.unclean = told


@pytest.mark.parametrize("told", [True, False])
def test_an_old_copy_of_a_disk_does_not_bring_back_what_was_collected(told: bool):
    hand = ring_in_hand()
    first, second, _ = hand.owners()
    hand.put(first, "ends", key="old")  # so that every store has answered a sweep
    delete(hand, "old")
    assert is_collected(hand)
    hand.put(first, "v")
    hand.run(50)
    snapshot = hand.stores[second].snapshot()
    delete(hand)
    assert is_collected(hand)
    hand.put(first, "kept", key="k2")
    hand.kill(second)
    old_copy(hand.stores[second], snapshot, told)
    hand.start(second)
    hand.run(100)
    hand.settle()
    assert [hand.read(name) for name in hand.owners()] == [[], [], []]
    assert hand.read(second, "k2") == ["kept"]
    aside = hand.stores[second].get(ASIDE, hand.skey())
    assert aside is not None, "people may still look at it"
    assert b"v" in aside[CHECK_BYTES:]


@pytest.mark.parametrize("restarts", [0, 1])
def test_rows_that_are_back_after_a_repair_of_their_disk_stay_deleted(restarts: int):
    """The marks of all sweeps are there, and the disk has rows of before them."""
    hand = ring_in_hand()
    first, second, _ = hand.owners()
    hand.put(first, "v")
    hand.run(50)
    store = hand.stores[second]
    row = store.get(OBJECTS, hand.skey())
    delete(hand)
    assert is_collected(hand)
    hand.put(first, "kept", key="k2")
    hand.run(50)
    hand.kill(second)
    store.put(OBJECTS, hand.skey(), row)
    store.commit()
    store.unclean = store.undeleted = True
    for _ in range(restarts):
        hand.start(second)
        hand.run(1)
        hand.kill(second)
        store.unclean = store.undeleted = False  # a commit has followed
    hand.start(second)
    hand.run(100)
    hand.settle()
    assert [hand.read(name) for name in hand.owners()] == [[], [], []]
    assert hand.read(second, "k2") == ["kept"]


def test_a_backup_from_before_all_sweeps_compares_nothing_before_it_is_told():
    hand = ring_in_hand()
    first, second, _ = hand.owners()
    hand.put(first, "v")
    snapshot = hand.stores[second].snapshot()
    delete(hand)
    assert is_collected(hand)
    hand.kill(second)
    old_copy(hand.stores[second], snapshot, told=True)
    hand.start(second)
    hand.hold = lambda src, dst, msg: dst == second and isinstance(msg, (m.Buckets, m.Items))
    hand.run(250)
    hand.settle()
    assert [hand.read(name) for name in hand.owners()] == [[], [], []]
