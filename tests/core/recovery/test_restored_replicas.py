"""Rows that missed a purge return to service only if no replica of their partition is current."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, COMPARED, META
from dynamo.core.base.trust import CURRENT, IS_OUTDATED, Partition
from dynamo.core.cluster.gossip import NEWS
from dynamo.core.cluster.items import FORCED, REMOVED, CollectionMark, DesiredStatus
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.releases import LEVEL
from dynamo.core.recovery import quarantined_keys, sync_status
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.old_disks import purge, restore, run_until, write
from tests.support.rings.manual.tombstones import collecting_ring

LIVE = ("a", "b", "c")


class RestoredManualRing:
    """One partition with three replicas, and a fourth member that knows of the purges."""

    def __init__(self) -> None:
        self.manual_ring = manual_ring = collecting_ring(4, partitions=1, gossip_ms=100)
        self.replicas = manual_ring.owners()
        self.survivor = next(name for name in manual_ring.names if name not in self.replicas)
        for key in (*LIVE, "deleted"):
            manual_ring.put(self.replicas[0], f"old {key}", key=key)
        self.back_up()
        self.purge("deleted")

    def back_up(self) -> None:
        self.backups = {name: self.manual_ring.stores[name].snapshot() for name in self.replicas}

    def purge(self, key: str) -> None:
        purge(self.manual_ring, key)
        marks = [node.cluster.collected for node in self.manual_ring.nodes.values()]
        run_until(self.manual_ring, lambda: all(x == marks[0] for x in marks))

    def restore(self, *names: str) -> None:
        for name in names:
            restore(self.manual_ring, name, self.backups[name])

    def start(self, *names: str) -> None:
        for name in names:
            self.manual_ring.start(name)
        self.manual_ring.run(2_500)

    def states(self, *names: str) -> set[Partition]:
        return {self.manual_ring.nodes[name].trust.partitions[0] for name in names}

    def quarantined(self, name: str) -> list[str]:
        store = self.manual_ring.stores[name]
        return [x for x in (*LIVE, "deleted") if store.get(ASIDE, self.manual_ring.storage_key(x))]

    def assert_serves(self, *keys: str, on: tuple[str, ...] = ()) -> None:
        """Check that the replicas are synced, and have exactly the old values of these keys."""
        names, manual_ring = on or self.replicas, self.manual_ring
        run_until(manual_ring, lambda: self.states(*names) == {Partition.SYNCED})
        expected = {key: [f"old {key}"] if key in keys else [] for key in (*LIVE, "deleted")}
        for name in names:
            assert {key: manual_ring.values(name, key) for key in expected} == expected, name
            assert manual_ring.stores[name].get(META, b"outdated") is None
            manual_ring.nodes[name].check_rows()


@pytest.fixture
def ring() -> RestoredManualRing:
    return RestoredManualRing()


def read_fails(manual_ring: ManualRing, via: str) -> bool:
    return not isinstance(manual_ring.get(via, "a", r=1, timeout_ms=200, ms=250), m.GetOk)


@pytest.mark.invariant("I37")
@pytest.mark.parametrize("empty", [0, 1, 2])
def test_rows_return_when_every_replica_is_restored_or_empty(ring, empty, monkeypatch):
    monkeypatch.setattr(quarantined_keys, "STEP_ROWS", 3)  # so that there are two batches
    ring.restore(*ring.replicas)
    for name in ring.replicas[:empty]:
        ring.manual_ring.wipe(name)
    ring.start(*ring.replicas)
    ring.assert_serves(*LIVE, "deleted")
    assert [ring.quarantined(name) for name in ring.replicas] == [[], [], []]
    assert not any(
        node.components.quarantined_keys.count for node in ring.manual_ring.nodes.values()
    )


@pytest.mark.invariant("Y10")
@pytest.mark.parametrize("last_is_current", [True, False])
def test_reads_fail_until_the_last_replica_has_reported(ring, last_is_current):
    *early, last = ring.replicas
    ring.restore(*early)
    ring.manual_ring.kill(last) if last_is_current else ring.restore(last)
    ring.start(*early)
    for name in early:
        ring.manual_ring.kill(name)
    ring.start(*early)
    assert ring.states(*early) == {Partition.OUTDATED}
    assert all(read_fails(ring.manual_ring, via) for via in (*early, ring.survivor))
    with pytest.raises(Refusal, match="only copies"):
        ring.manual_ring.nodes[early[0]].components.quarantined_keys.change({"do": "forget"})
    ring.start(last)
    ring.assert_serves(*LIVE, *([] if last_is_current else ["deleted"]))
    assert ("deleted" in ring.quarantined(early[0])) == last_is_current


def test_an_operator_can_force_a_purge_during_the_wait(ring):
    ring.restore(*ring.replicas)
    ring.start(ring.replicas[0])
    ring.manual_ring.nodes[ring.replicas[0]].components.quarantined_keys.change(
        {"do": "forget", "force": True}
    )
    assert ring.quarantined(ring.replicas[0]) == []


@pytest.mark.invariant("I37")
def test_a_current_replica_counts_even_if_it_is_unsynced(ring):
    *old, current = ring.replicas
    ring.restore(*old)
    ring.manual_ring.kill(current)
    ring.manual_ring.stores[current].unclean = True
    ring.start(*ring.replicas)
    ring.assert_serves(*LIVE)


@pytest.mark.invariant("Y10")
def test_no_replica_serves_while_another_has_yet_to_reinstate_its_rows(ring):
    first, second, holder = ring.replicas
    ring.restore(*ring.replicas)
    ring.manual_ring.wipe(first)
    ring.manual_ring.wipe(second)
    ring.manual_ring.lose = lambda _, target, x: target == holder and type(x) is m.RootsAre
    ring.start(*ring.replicas)
    assert ring.states(first, second) == {Partition.REINSTATED}
    assert read_fails(ring.manual_ring, first)
    ring.manual_ring.kill(first)
    ring.start(first)
    ring.manual_ring.heal()
    ring.assert_serves(*LIVE, "deleted")


def test_a_replica_that_has_not_refilled_does_not_count_as_current(ring):
    *early, last = ring.replicas
    ring.restore(*early)
    ring.manual_ring.lose = lambda source, target, x: type(x) in (m.Keys, m.Parents)
    ring.start(*early)
    ring.restore(last)
    ring.manual_ring.heal()
    ring.start(last)
    ring.assert_serves(*LIVE, "deleted")


def test_an_old_report_does_not_count(ring, monkeypatch):
    monkeypatch.setattr(sync_status, "FRESHNESS_MS", 1_000)
    first, second, last = ring.replicas
    ring.restore(first, second)
    ring.manual_ring.kill(last)
    ring.start(first, second)
    ring.manual_ring.isolate(first)
    ring.start(last)
    ring.manual_ring.kill(second)  # it is current by now
    ring.restore(last)
    ring.manual_ring.heal()
    ring.start(last)
    assert ring.states(first, last) == {Partition.OUTDATED}
    ring.start(second)
    ring.assert_serves(*LIVE)


def test_a_replica_that_was_removed_by_force_is_not_awaited(ring):
    *early, last = ring.replicas
    ring.restore(*early)
    ring.manual_ring.kill(last)
    ring.start(*early)
    for node in ring.manual_ring.nodes.values():
        node.cluster.change(f"w/{last}", DesiredStatus(9, REMOVED, 1, FORCED))
    ring.assert_serves(*LIVE, "deleted", on=tuple(early))


def test_writes_during_the_wait_are_kept(ring):
    *early, last = ring.replicas
    ring.restore(*ring.replicas)
    ring.start(*early)
    ring.manual_ring.lose = lambda source, target, x: (
        type(x) is m.Replicate
    )  # so that the trees differ
    write(ring.manual_ring, early[0], "new a", "a")
    ring.manual_ring.run(1_500)
    assert ring.manual_ring.values(early[1], "a") == ["new a"]
    assert ring.states(*early) == {Partition.OUTDATED}
    ring.manual_ring.heal()
    ring.start(last)
    run_until(ring.manual_ring, lambda: ring.states(*ring.replicas) == {Partition.SYNCED})
    assert ring.manual_ring.read(last, "a", r=3) == ["new a", "old a"]


@pytest.mark.parametrize("is_written_again", [False, True])
def test_keys_that_were_in_quarantine_before_the_backup_stay_there(ring, is_written_again):
    manual_ring, first = ring.manual_ring, ring.replicas[0]
    ring.restore(first)
    ring.start(first)
    if is_written_again:
        write(manual_ring, first, "new", "deleted")
    ring.back_up()
    ring.purge("c")
    ring.restore(*ring.replicas)
    for name in ring.replicas[1:]:
        manual_ring.wipe(name)
    ring.start(*ring.replicas)
    run_until(manual_ring, lambda: ring.states(*ring.replicas) == {Partition.SYNCED})
    assert manual_ring.read(first, "c", r=3) == ["old c"]
    assert manual_ring.read(first, "deleted", r=3) == ["new"] * is_written_again
    run_until(manual_ring, lambda: ring.quarantined(first) == ["deleted"])
    manual_ring.nodes[first].components.quarantined_keys.change({"do": "forget"})
    assert not list(manual_ring.stores[first].scan(COMPARED))


def test_rows_return_if_a_replica_learns_of_two_missed_purges_in_turn(ring):
    first, *others = ring.replicas
    ring.restore(*ring.replicas)
    ring.start(first)
    cluster = ring.manual_ring.nodes[ring.survivor].cluster
    cluster.change("c/0", CollectionMark(cluster.collected["0"].number + 2))
    ring.manual_ring.run(500)
    for name in others:
        ring.manual_ring.wipe(name)
    ring.start(*others)
    ring.assert_serves(*LIVE, "deleted")


def test_a_missed_purge_before_the_last_batch_starts_the_reinstatement_again(ring, monkeypatch):
    monkeypatch.setattr(quarantined_keys, "STEP_ROWS", 3)
    manual_ring, (first, *others) = ring.manual_ring, ring.replicas
    ring.restore(*ring.replicas)
    ring.start(first)
    for name in others:
        manual_ring.wipe(name)
        manual_ring.start(name)
    node = manual_ring.nodes[first]
    for _ in range(3_000):
        if not node.replica.keys:
            manual_ring.run(1)
    assert node.replica.keys == 3
    node.cluster.change("c/0", CollectionMark(node.cluster.collected["0"].number + 2))
    manual_ring.run(2_000)
    ring.assert_serves(*LIVE, "deleted")


def test_a_replica_that_turns_out_to_be_current_stops_the_reinstatement(ring):
    first, second, last = ring.replicas
    ring.restore(*ring.replicas)
    ring.start(first, second)
    status = ring.manual_ring.nodes[first].components.exchange.sync_status
    status.record_freshness(0, last, IS_OUTDATED, ring.manual_ring.now)
    assert list(status.to_reinstate) == [0]
    status.record_freshness(0, last, CURRENT, ring.manual_ring.now)  # its real disk was mounted
    ring.manual_ring.run(100)
    assert ring.quarantined(first) == [*LIVE, "deleted"]


def test_a_later_restore_of_one_replica_is_quarantined_again(ring):
    older = ring.backups
    ring.back_up()
    ring.purge("c")
    ring.restore(*ring.replicas)
    ring.start(*ring.replicas)
    ring.assert_serves(*LIVE)
    ring.backups = older
    ring.restore(ring.replicas[0])
    ring.start(ring.replicas[0])
    ring.assert_serves(*LIVE)


def test_a_purge_is_allowed_once_a_current_replica_responds(ring):
    """The quarantined rows may occupy the space that the refill needs."""
    first = ring.replicas[0]
    ring.restore(first)
    ring.manual_ring.lose = lambda source, target, x: type(x) in (m.Keys, m.Parents)
    ring.start(first)
    assert ring.states(first) == {Partition.OUTDATED}
    assert (
        ring.manual_ring.nodes[first].components.quarantined_keys.change({"do": "forget"})["keys"]
        == 4
    )


@pytest.mark.parametrize("rows", [[1], [[0]], [[0, "x"]], [[0, 1, 2]]])
def test_a_malformed_report_is_rejected(rows):
    with pytest.raises(m.Malformed):
        sync_status.parse_outdated(rows)


def test_quarantined_keys_are_still_counted_after_a_long_wait_for_a_replica():
    ring = RestoredManualRing()
    restored, *others = ring.replicas
    ring.restore(restored)
    for name in others:
        ring.manual_ring.kill(name)
    ring.start(restored)
    keys = ring.manual_ring.nodes[restored].components.quarantined_keys
    assert keys.count == 4
    ring.manual_ring.run(11_000)
    assert keys.count == 4
    ring.start(*others)
    ring.manual_ring.run(6_000)
    assert (keys.count, ring.quarantined(restored)) == (1, ["deleted"])


def push_only_the_mark(ring: RestoredManualRing, name: str) -> None:
    """Start a node, and let a pushed purge mark reach it before any other cluster state."""
    manual_ring, sender = ring.manual_ring, ring.manual_ring.nodes[ring.survivor]
    manual_ring.isolate(name)
    manual_ring.start(name)
    gossip = sender.components.gossip
    push = m.Items(
        promise=gossip._settings,
        life=1,
        heard=0,
        step=NEWS,
        items=[["c/0", list(sender.cluster.item("c/0"))]],
        buckets=[],
        level=LEVEL,
    )
    manual_ring.flying.append((ring.survivor, name, push))
    manual_ring.run(5)
    manual_ring.heal()


def test_an_empty_replica_that_gets_the_mark_before_the_table_is_not_current(ring):
    manual_ring, (empty, *others) = ring.manual_ring, ring.replicas
    ring.restore(*ring.replicas)
    manual_ring.wipe(empty)
    members = manual_ring.members
    manual_ring.members = [x for x in members if x.name == empty]  # it is the only initial member
    push_only_the_mark(ring, empty)
    manual_ring.members = members
    ring.start(*others)
    ring.assert_serves(*LIVE, "deleted")
