"""Removed nodes return after they have started sweeps that the rest of the ring never saw."""

from __future__ import annotations

import pytest

import dynamo.sim
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import META
from dynamo.core.tombstones import marks
from dynamo.core.tombstones.marks import SweepMarks
from tests.support.removed_node import BRIEF, NEW, OLD, RemovalRing

pytestmark = pytest.mark.thorough


@pytest.fixture(params=["returning nodes", "members"])
def safeguard(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the protection to one side, as if the other ran 0.5.0."""
    if request.param == "returning nodes":
        monkeypatch.setattr(marks, "REMOVAL_GAP", 0)
    else:
        record_sweep = SweepMarks.record_sweep

        def record_as_completed(self: SweepMarks, partition: int, mark: int) -> None:
            record_sweep(self, partition, mark)
            self.record_completed(partition, mark)

        monkeypatch.setattr(SweepMarks, "record_sweep", record_as_completed)


def restart(hand: RemovalRing, *names: str) -> None:
    for name in names:
        hand.kill(name)
        hand.start(name)
    hand.run(400)


def ring_with_incomplete_sweeps(count: int) -> RemovalRing:
    """Return a ring that removed `count` nodes, including the leader, and then purged OLD."""
    hand = RemovalRing(partitions=1)
    hand.cut = tuple(hand.owners()[:count])
    hand.rest = [name for name in hand.names if name not in hand.cut]
    for key in (*OLD, "scratch"):
        hand.write(key, "old")
    hand.end("scratch")
    hand.part()
    for key in NEW:
        hand.write(key, "new", via=hand.cut[-1], w=1)
    for _ in range(20):  # each run starts a sweep with a higher mark
        restart(hand, hand.cut[0])
    hand.remove(force=True)
    for key in OLD:
        hand.end(key)
    hand.collect()
    return hand


def check_nothing_lost_or_revived(hand: RemovalRing) -> None:
    assert [key for key in OLD if hand.read(hand.rest[0], key)] == []
    assert [key for key in NEW if hand.read(hand.rest[0], key) != ["new"]] == []


@pytest.mark.usefixtures("safeguard")
@pytest.mark.parametrize("count", [1, 2])
def test_incomplete_sweeps_do_not_hide_a_missed_collection(count: int):
    hand = ring_with_incomplete_sweeps(count)
    hand.reunite()
    check_nothing_lost_or_revived(hand)


def test_node_that_learns_of_a_collection_before_its_removal_checks_its_rows():
    hand = ring_with_incomplete_sweeps(1)
    mark = hand.nodes[hand.rest[0]].cluster.item("c/0")
    hand.nodes[hand.cut[0]].cluster.merge("c/0", mark)
    hand.run(400)
    restart(hand, *hand.cut)
    hand.reunite()
    check_nothing_lost_or_revived(hand)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_collection_before_the_removal_does_not_quarantine_hints(is_upgraded: bool):
    hand = RemovalRing(partitions=1)
    hand.write("scratch", "v")
    hand.end("scratch")
    hand.collect()
    fallback = next(name for name in hand.names if name not in hand.owners())
    hand.cut, hand.rest = (fallback,), [name for name in hand.names if name != fallback]
    hand.part()
    if is_upgraded:
        hand.stores[fallback].delete_range(META, marks.HAS_COMPLETED, marks.COMPLETED + b"\xff")
        hand.stores[fallback].commit()
        restart(hand, fallback)
    for key in NEW:
        hand.write(key, "new", via=fallback, w=1, flags=m.SLOPPY)
    hand.remove()
    hand.write("scratch", "v")
    hand.end("scratch")
    hand.collect()
    hand.reunite()
    check_nothing_lost_or_revived(hand)


@pytest.mark.parametrize("sites", [("eu", "us"), ("eu", "us", "ap")])
def test_removed_site_returns_without_its_deleted_and_expired_keys(sites: tuple[str, ...]):
    deleted, expired = OLD[:8], OLD[8:]
    with dynamo.sim.Ring(sites=dict.fromkeys(sites, 2), n=2, partitions=2, **BRIEF) as ring:
        eu, us = ring.client(site="eu"), ring.client(site="us")
        for key in deleted + expired + NEW:
            eu[key] = 1
        eu.group("group")["key"] = 1
        ring.wait_converged()
        removed = ring.sites["eu"]
        ring.cut_off("eu")
        for key in NEW:
            del eu[key]
        eu["unsent"] = 1
        for name in removed * 15:
            ring.kill(name)
            ring.start(name)
            ring.advance(0.1)
        ring.remove_site("eu")
        for key in deleted:
            del us[key]
        del us.group("group")["key"]
        for key in expired:
            us.put(key, 2, ttl=0.1)
        ring.advance(2)
        assert sum(ring.world.hosts[x].node.stats["rows_collected"] for x in ring.sites["us"])
        ring.heal()
        ring.advance(15)
        assert [key for key in deleted + expired + NEW if key in us] == []
        assert "key" not in us.group("group")
        assert us["unsent"] == 1
