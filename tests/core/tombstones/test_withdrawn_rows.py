"""A quarantine takes many steps. Meanwhile no row is used, and a crash changes no result."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.row_budget import BACKLOG_PAUSE_MS
from dynamo.core.base.spaces import ASIDE, META, OBJECTS
from dynamo.core.base.trust import DUPLICATE_LATER
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.rows.quarantine import quarantine_row
from dynamo.core.tombstones import marks
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.old_disks import purge, restore, run_until, start_apart, write
from tests.support.rings.manual.tombstones import collecting_ring
from tests.support.rings.simulated.health import health_of

DELETED = [f"deleted{n}" for n in range(6)]
LIVE = [f"live{n}" for n in range(6)]


def ring_with_images(nodes: int = 3) -> tuple[ManualRing, dict[str, list]]:
    """Return a ring that moves one row per step, and its disks from before a purge.

    The key "earlier" is only in the quarantine of each image.
    """
    hand = collecting_ring(nodes, partitions=1, gossip_ms=100, exchange_rows=1)
    first = hand.owners()[0]
    hand.put(first, "earlier", key="earlier")
    record = hand.record(first, "earlier")
    purge(hand, "earlier")
    for key in DELETED + LIVE:
        hand.put(first, key, key=key)
    for name in hand.owners():
        quarantine_row(hand.stores[name], hand.storage_key("earlier"), record)
        hand.stores[name].commit()
    images = {name: hand.stores[name].snapshot() for name in hand.owners()}
    purge(hand, *DELETED)
    hand.run(300)
    return hand, images


def run_until_withdrawn(hand: ManualRing, name: str, further_steps: int) -> None:
    for _ in range(1_000):
        if not hand.nodes[name].trust.is_withdrawn:
            hand.run(1)
    hand.run(further_steps)
    assert hand.nodes[name].trust.is_withdrawn


def withdrawn_ring(further_steps: int = 2) -> ManualRing:
    """Return a ring in which n1 has written two keys on an old disk, and has begun to move rows."""
    hand, images = ring_with_images()
    restore(hand, "n1", images["n1"])
    start_apart(hand, "n1")
    write(hand, "n1", "new", DELETED[0])
    write(hand, "n1", "fresh", "fresh")
    hand.heal()
    run_until_withdrawn(hand, "n1", further_steps)
    return hand


def assert_recovers(hand: ManualRing, **changed: list[str]) -> None:
    hand.settle(1_500)
    expected = {key: [] for key in DELETED} | {key: [key] for key in LIVE}
    expected |= {DELETED[0]: ["new"], "fresh": ["fresh"], **changed}
    for name in hand.names:
        assert {key: hand.values(name, key) for key in expected} == expected, name
    assert all(hand.stores["n1"].get(ASIDE, hand.storage_key(key)) for key in DELETED)
    hand.nodes["n1"].replica.expiry_index.check()


def test_no_withdrawn_row_is_served_sent_or_merged_and_other_nodes_accept_writes():
    hand = withdrawn_ring()
    node, sent = hand.nodes["n1"], len(hand.sent)
    key = max(DELETED[1:], key=hand.storage_key)
    direct = m.Get(0, 1000, hand.full(key), 1, 0, 1, 0, m.DIRECT)
    assert hand.values("n1", key) == [key]
    assert node.read_between_steps(hand.now, direct, hand.now) is None
    assert hand.get("n1", key, r=1, ms=1).code == m.NOT_READY
    assert hand.put("n1", "rejected", key=key, w=1, ms=1).code == m.NOT_READY
    assert isinstance(hand.put("n2", "later", key=key, ms=3), m.PutOk)
    assert hand.get("n2", key, r=3, ms=3) is None
    status = node.components.inspection.status()
    assert (status["ready"], status["partitions_to_quarantine"]) == (False, 1)
    assert not [x for src, _, x in hand.sent[sent:] if src == "n1" and type(x) in m.ROW_MESSAGES]
    assert_recovers(hand, **{key: ["later"]})


@pytest.mark.parametrize(
    "steps", [6, *(pytest.param(n, marks=pytest.mark.thorough) for n in (0, 1, 13, 15))]
)
def test_a_crash_repeats_the_quarantine_even_without_a_peer(steps):
    hand = withdrawn_ring(steps)
    recorded = int.from_bytes(hand.stores["n1"].get(META, marks.KEY + b"\0\0"))
    assert recorded < marks.collected(hand.nodes["n1"].cluster, 0)
    hand.kill("n1")
    start_apart(hand, "n1")
    assert [hand.values("n1", key) for key in DELETED] == [["new"]] + [[]] * 5
    assert not isinstance(hand.get("n1", LIVE[0], r=1), m.GetOk)
    assert_recovers(hand)


@pytest.mark.thorough
def test_a_backup_from_the_middle_of_a_quarantine_repeats_it():
    hand = withdrawn_ring(6)
    image = hand.stores["n1"].snapshot()
    assert_recovers(hand)
    restore(hand, "n1", image)
    hand.start("n1")
    assert_recovers(hand)


@pytest.mark.thorough
def test_a_disk_that_fills_suspends_the_quarantine():
    hand = withdrawn_ring(4)
    store = hand.stores["n1"]
    store.disk_full = store.disk_exhausted = True
    before = list(store.scan(OBJECTS))
    hand.run(300)
    assert list(store.scan(OBJECTS)) == before
    assert "no disk space" in hand.get("n1", LIVE[0], r=1).text
    store.disk_full = store.disk_exhausted = False
    assert_recovers(hand)


@pytest.mark.thorough
@pytest.mark.parametrize("steps", [0, 1, 7])
def test_rows_that_moved_before_a_crash_are_reinstated_and_earlier_ones_are_not(steps):
    hand, images = ring_with_images(4)
    first, *others = hand.owners()
    for name in (first, *others):
        restore(hand, name, images[name])
    for name in others:
        hand.wipe(name)
    hand.start(first)
    run_until_withdrawn(hand, first, steps)
    hand.kill(first)
    for name in (first, *others):
        hand.start(name)
    run_until(hand, lambda: all(node.ready for node in hand.nodes.values()))
    assert [hand.read(first, key) for key in LIVE] == [[key] for key in LIVE]
    assert hand.read(first, "earlier") == []


@pytest.mark.thorough
@pytest.mark.parametrize("action", ["offer", "forget"])
def test_an_incomplete_quarantine_can_be_neither_restored_nor_purged(action):
    with pytest.raises(Refusal, match="still moving"):
        withdrawn_ring().nodes["n1"].components.quarantined_keys.change(
            {"do": action, "force": True}
        )


@pytest.mark.thorough
def test_a_scan_that_was_queued_before_the_withdrawal_is_rejected():
    hand = ManualRing(partitions=1)
    node = hand.nodes["n1"]
    hand.stores["n1"].disk_exhausted = True
    hand.run(1)
    scan = m.Scan(req=7, timeout_ms=1000, arc=0, ver=1, phase=0, start=b"", limit=10, match=b"")
    node.components.scanning.on_scan(b"client", scan, hand.now)
    node.components.marks._withdraw()
    node.turn.awake = True
    hand.run(1)
    assert hand.answer(7).code == m.NOT_READY


@pytest.mark.thorough
def test_health_shows_the_progress():
    verdict = health_of(list(withdrawn_ring().nodes.values()))
    assert "n1 has an outdated disk, with 1 partition left to quarantine" in repr(verdict)


@pytest.mark.thorough
def test_the_quarantine_of_an_unsynced_partition_is_read_only_once(monkeypatch):
    monkeypatch.setattr("dynamo.core.tombstones.quarantined_keys.RECHECK_MS", 100)
    hand = withdrawn_ring()
    hand.isolate("n1")
    quarantined, store = hand.nodes["n1"].components.quarantined_keys, hand.stores["n1"]
    count = len(DELETED + LIVE) + 1
    run_until(hand, lambda: quarantined.count == count)
    read, real_scan = set(), store.scan

    def scan(space, *args):
        for key, record in real_scan(space, *args):
            read.add((space, key))
            yield key, record

    monkeypatch.setattr(store, "scan", scan)
    hand.run(400)
    assert sum(space == ASIDE for space, _ in read) == 0
    assert quarantined.count == count
    assert_recovers(hand)
    assert quarantined.count == len(DELETED) + 1


def test_a_paused_node_ignores_a_new_type_of_message():
    class Unlisted(m.Message, tag=127):
        pass

    pause = ManualRing(1).nodes["n1"].components.write_pause
    assert pause.admit(m.Ping(1))
    assert not pause.admit(Unlisted())


@pytest.mark.thorough
def test_a_duplicate_does_not_report_zero_writes_if_it_has_examined_only_some_hints(monkeypatch):
    monkeypatch.setattr("dynamo.core.base.row_budget.STEP_BYTES", 1)
    hand = ManualRing(partitions=1)
    node = hand.nodes["n1"]
    replicated, unreplicated = sorted(LIVE[:2], key=hand.storage_key)
    for key, targets in (replicated, ["n2"]), (unreplicated, ["n2", "n3"]):
        hand.lose = lambda source, target, message, lost=targets: target in lost
        hand.put("n1", key, key=key, w=1, ms=200)
    node.trust.report(DUPLICATE_LATER)
    assert node.components.quarantined_keys.duplicate_writes == 1


@pytest.mark.thorough
@pytest.mark.parametrize("target", [ASIDE, OBJECTS], ids=["quarantine", "reinstatement"])
def test_rewriting_slows_down_but_continues_while_compactions_are_behind(monkeypatch, target):
    monkeypatch.setattr("dynamo.core.base.row_budget.STEP_BYTES", 1)
    hand, images = ring_with_images(4)
    first, *others = hand.owners()
    for name in (first, *others):
        restore(hand, name, images[name])
    for name in others:
        hand.wipe(name)
    for name in (first, *others):
        hand.start(name)
    store = hand.stores[first]
    for _ in range(5_000):
        has_begun = hand.nodes[first].trust.is_withdrawn == (target == ASIDE)
        if has_begun and len(list(store.scan(target))) == 3:
            break
        hand.run(1)
    with monkeypatch.context() as patch:
        patch.setattr(type(store), "has_write_backlog", lambda self: True)
        hand.run(BACKLOG_PAUSE_MS * 3 // 2)
        assert len(list(store.scan(target))) in (4, 5)  # "earlier" takes a step, but does not move
    hand.run(BACKLOG_PAUSE_MS)
    assert [hand.values(first, key) for key in LIVE] == [[key] for key in LIVE]


def recovered_ring(monkeypatch) -> ManualRing:
    """Return a ring in which n1 has a complete quarantine, and resolves one key per request."""
    monkeypatch.setattr("dynamo.core.tombstones.quarantined_keys.BATCH_KEYS", 1)
    monkeypatch.setattr("dynamo.core.tombstones.quarantined_keys.RECHECK_MS", 100)
    hand = withdrawn_ring()
    assert_recovers(hand)
    assert hand.nodes["n1"].components.quarantined_keys.count == len(DELETED) + 1
    return hand


@pytest.mark.thorough
@pytest.mark.parametrize("action", ["offer", "forget"])
def test_only_the_first_and_last_batch_scan_the_quarantine_from_its_start(monkeypatch, action):
    hand = recovered_ring(monkeypatch)
    quarantined, store = hand.nodes["n1"].components.quarantined_keys, hand.stores["n1"]
    assert quarantined.change({"do": action})["more"]
    starts, real_scan = [], store.scan

    def scan(space, start=b"", *args, **options):
        if space == ASIDE:
            starts.append(start)
        return real_scan(space, start, *args, **options)

    monkeypatch.setattr(store, "scan", scan)
    for _ in DELETED[1:]:
        assert quarantined.change({"do": action})["more"]
        hand.run(50)
    assert min(starts) > b""
    assert quarantined.count == 1
    assert not quarantined.change({"do": action})["more"]
    assert not list(store.scan(ASIDE))


@pytest.mark.thorough
def test_a_purge_after_an_interrupted_one_includes_rows_that_were_added_meanwhile(monkeypatch):
    hand = recovered_ring(monkeypatch)
    quarantined, store = hand.nodes["n1"].components.quarantined_keys, hand.stores["n1"]
    rows = list(store.scan(ASIDE))
    for _ in range(3):
        quarantined.change({"do": "forget"})
    quarantine_row(store, *rows[0])
    results = [quarantined.change({"do": "forget"})["more"] for _ in rows[2:]]
    assert results == [True] * (len(rows) - 3) + [False]
    assert not list(store.scan(ASIDE))
