"""A quarantine takes many steps. Meanwhile no row is used, and a crash changes no result."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.row_budget import BACKLOG_PAUSE_MS
from dynamo.core.base.spaces import ASIDE, META, OBJECTS
from dynamo.core.base.trust import DUPLICATE_LATER
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.recovery import marks
from dynamo.core.rows.quarantine import quarantine_row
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
    manual_ring = collecting_ring(nodes, partitions=1, gossip_ms=100, exchange_rows=1)
    first = manual_ring.owners()[0]
    manual_ring.put(first, "earlier", key="earlier")
    record = manual_ring.record(first, "earlier")
    purge(manual_ring, "earlier")
    for key in DELETED + LIVE:
        manual_ring.put(first, key, key=key)
    for name in manual_ring.owners():
        quarantine_row(manual_ring.stores[name], manual_ring.storage_key("earlier"), record)
        manual_ring.stores[name].commit()
    images = {name: manual_ring.stores[name].snapshot() for name in manual_ring.owners()}
    purge(manual_ring, *DELETED)
    manual_ring.run(300)
    return manual_ring, images


def run_until_withdrawn(manual_ring: ManualRing, name: str, further_steps: int) -> None:
    for _ in range(1_000):
        if not manual_ring.nodes[name].trust.is_withdrawn:
            manual_ring.run(1)
    manual_ring.run(further_steps)
    assert manual_ring.nodes[name].trust.is_withdrawn


def withdrawn_ring(further_steps: int = 2) -> ManualRing:
    """Return a ring in which n1 has written two keys on an old disk, and has begun to move rows."""
    manual_ring, images = ring_with_images()
    restore(manual_ring, "n1", images["n1"])
    start_apart(manual_ring, "n1")
    write(manual_ring, "n1", "new", DELETED[0])
    write(manual_ring, "n1", "fresh", "fresh")
    manual_ring.heal()
    run_until_withdrawn(manual_ring, "n1", further_steps)
    return manual_ring


def assert_recovers(manual_ring: ManualRing, **changed: list[str]) -> None:
    manual_ring.settle(1_500)
    expected = {key: [] for key in DELETED} | {key: [key] for key in LIVE}
    expected |= {DELETED[0]: ["new"], "fresh": ["fresh"], **changed}
    for name in manual_ring.names:
        assert {key: manual_ring.values(name, key) for key in expected} == expected, name
    assert all(manual_ring.stores["n1"].get(ASIDE, manual_ring.storage_key(key)) for key in DELETED)
    manual_ring.nodes["n1"].replica.expiry_index.check()


def test_no_withdrawn_row_is_served_sent_or_merged_and_other_nodes_accept_writes():
    manual_ring = withdrawn_ring()
    node, sent = manual_ring.nodes["n1"], len(manual_ring.sent)
    key = max(DELETED[1:], key=manual_ring.storage_key)
    direct = m.Get(0, 1000, manual_ring.full(key), 1, 0, 1, 0, m.DIRECT)
    assert manual_ring.values("n1", key) == [key]
    assert node.read_between_steps(manual_ring.now, direct, manual_ring.now) is None
    assert manual_ring.get("n1", key, r=1, ms=1).code == m.NOT_READY
    assert manual_ring.put("n1", "rejected", key=key, w=1, ms=1).code == m.NOT_READY
    assert isinstance(manual_ring.put("n2", "later", key=key, ms=3), m.PutOk)
    assert manual_ring.get("n2", key, r=3, ms=3) is None
    status = node.components.inspection.status()
    assert (status["ready"], status["partitions_to_quarantine"]) == (False, 1)
    assert not [
        x for src, _, x in manual_ring.sent[sent:] if src == "n1" and type(x) in m.ROW_MESSAGES
    ]
    assert_recovers(manual_ring, **{key: ["later"]})


@pytest.mark.parametrize(
    "steps", [6, *(pytest.param(n, marks=pytest.mark.thorough) for n in (0, 1, 13, 15))]
)
def test_a_crash_repeats_the_quarantine_even_without_a_peer(steps):
    manual_ring = withdrawn_ring(steps)
    recorded = int.from_bytes(manual_ring.stores["n1"].get(META, marks.KEY + b"\0\0"))
    assert recorded < marks.collected(manual_ring.nodes["n1"].cluster, 0)
    manual_ring.kill("n1")
    start_apart(manual_ring, "n1")
    assert [manual_ring.values("n1", key) for key in DELETED] == [["new"]] + [[]] * 5
    assert not isinstance(manual_ring.get("n1", LIVE[0], r=1), m.GetOk)
    assert_recovers(manual_ring)


@pytest.mark.thorough
def test_a_backup_from_the_middle_of_a_quarantine_repeats_it():
    manual_ring = withdrawn_ring(6)
    image = manual_ring.stores["n1"].snapshot()
    assert_recovers(manual_ring)
    restore(manual_ring, "n1", image)
    manual_ring.start("n1")
    assert_recovers(manual_ring)


@pytest.mark.thorough
def test_a_disk_that_fills_suspends_the_quarantine():
    manual_ring = withdrawn_ring(4)
    store = manual_ring.stores["n1"]
    store.disk_full = store.disk_exhausted = True
    before = list(store.scan(OBJECTS))
    manual_ring.run(300)
    assert list(store.scan(OBJECTS)) == before
    assert "no disk space" in manual_ring.get("n1", LIVE[0], r=1).text
    store.disk_full = store.disk_exhausted = False
    assert_recovers(manual_ring)


@pytest.mark.thorough
@pytest.mark.parametrize("steps", [0, 1, 7])
def test_rows_that_moved_before_a_crash_are_reinstated_and_earlier_ones_are_not(steps):
    manual_ring, images = ring_with_images(4)
    first, *others = manual_ring.owners()
    for name in (first, *others):
        restore(manual_ring, name, images[name])
    for name in others:
        manual_ring.wipe(name)
    manual_ring.start(first)
    run_until_withdrawn(manual_ring, first, steps)
    manual_ring.kill(first)
    for name in (first, *others):
        manual_ring.start(name)
    run_until(manual_ring, lambda: all(node.ready for node in manual_ring.nodes.values()))
    assert [manual_ring.read(first, key) for key in LIVE] == [[key] for key in LIVE]
    assert manual_ring.read(first, "earlier") == []


@pytest.mark.thorough
@pytest.mark.parametrize("action", ["offer", "forget"])
def test_an_incomplete_quarantine_can_be_neither_restored_nor_purged(action):
    with pytest.raises(Refusal, match="still moving"):
        withdrawn_ring().nodes["n1"].components.quarantined_keys.change(
            {"do": action, "force": True}
        )


@pytest.mark.thorough
def test_a_scan_that_was_queued_before_the_withdrawal_is_rejected():
    manual_ring = ManualRing(partitions=1)
    node = manual_ring.nodes["n1"]
    manual_ring.stores["n1"].disk_exhausted = True
    manual_ring.run(1)
    scan = m.Scan(req=7, timeout_ms=1000, arc=0, ver=1, phase=0, start=b"", limit=10, match=b"")
    node.components.scanning.on_scan(b"client", scan, manual_ring.now)
    node.components.marks._withdraw()
    node.turn.awake = True
    manual_ring.run(1)
    assert manual_ring.answer(7).code == m.NOT_READY


@pytest.mark.thorough
def test_health_shows_the_progress():
    verdict = health_of(list(withdrawn_ring().nodes.values()))
    assert "n1 has an outdated disk, with 1 partition left to quarantine" in repr(verdict)


@pytest.mark.thorough
def test_the_quarantine_of_an_unsynced_partition_is_read_only_once(monkeypatch):
    monkeypatch.setattr("dynamo.core.recovery.quarantined_keys.RECHECK_MS", 100)
    manual_ring = withdrawn_ring()
    manual_ring.isolate("n1")
    quarantined, store = (
        manual_ring.nodes["n1"].components.quarantined_keys,
        manual_ring.stores["n1"],
    )
    count = len(DELETED + LIVE) + 1
    run_until(manual_ring, lambda: quarantined.count == count)
    read, real_scan = set(), store.scan

    def scan(space, *args):
        for key, record in real_scan(space, *args):
            read.add((space, key))
            yield key, record

    monkeypatch.setattr(store, "scan", scan)
    manual_ring.run(400)
    assert sum(space == ASIDE for space, _ in read) == 0
    assert quarantined.count == count
    assert_recovers(manual_ring)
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
    manual_ring = ManualRing(partitions=1)
    node = manual_ring.nodes["n1"]
    replicated, unreplicated = sorted(LIVE[:2], key=manual_ring.storage_key)
    for key, targets in (replicated, ["n2"]), (unreplicated, ["n2", "n3"]):
        manual_ring.lose = lambda source, target, message, lost=targets: target in lost
        manual_ring.put("n1", key, key=key, w=1, ms=200)
    node.trust.report(DUPLICATE_LATER)
    assert node.components.quarantined_keys.duplicate_writes == 1


@pytest.mark.thorough
@pytest.mark.parametrize("target", [ASIDE, OBJECTS], ids=["quarantine", "reinstatement"])
def test_rewriting_slows_down_but_continues_while_compactions_are_behind(monkeypatch, target):
    monkeypatch.setattr("dynamo.core.base.row_budget.STEP_BYTES", 1)
    manual_ring, images = ring_with_images(4)
    first, *others = manual_ring.owners()
    for name in (first, *others):
        restore(manual_ring, name, images[name])
    for name in others:
        manual_ring.wipe(name)
    for name in (first, *others):
        manual_ring.start(name)
    store = manual_ring.stores[first]
    for _ in range(5_000):
        has_begun = manual_ring.nodes[first].trust.is_withdrawn == (target == ASIDE)
        if has_begun and len(list(store.scan(target))) == 3:
            break
        manual_ring.run(1)
    with monkeypatch.context() as patch:
        patch.setattr(type(store), "has_write_backlog", lambda self: True)
        manual_ring.run(BACKLOG_PAUSE_MS * 3 // 2)
        assert len(list(store.scan(target))) in (4, 5)  # "earlier" takes a step, but does not move
    manual_ring.run(BACKLOG_PAUSE_MS)
    assert [manual_ring.values(first, key) for key in LIVE] == [[key] for key in LIVE]


def recovered_ring(monkeypatch) -> ManualRing:
    """Return a ring in which n1 has a complete quarantine, and resolves one key per request."""
    monkeypatch.setattr("dynamo.core.recovery.quarantined_keys.BATCH_KEYS", 1)
    monkeypatch.setattr("dynamo.core.recovery.quarantined_keys.RECHECK_MS", 100)
    manual_ring = withdrawn_ring()
    assert_recovers(manual_ring)
    assert manual_ring.nodes["n1"].components.quarantined_keys.count == len(DELETED) + 1
    return manual_ring


@pytest.mark.thorough
@pytest.mark.parametrize("action", ["offer", "forget"])
def test_only_the_first_and_last_batch_scan_the_quarantine_from_its_start(monkeypatch, action):
    manual_ring = recovered_ring(monkeypatch)
    quarantined, store = (
        manual_ring.nodes["n1"].components.quarantined_keys,
        manual_ring.stores["n1"],
    )
    assert quarantined.change({"do": action})["more"]
    starts, real_scan = [], store.scan

    def scan(space, start=b"", *args, **options):
        if space == ASIDE:
            starts.append(start)
        return real_scan(space, start, *args, **options)

    monkeypatch.setattr(store, "scan", scan)
    for _ in DELETED[1:]:
        assert quarantined.change({"do": action})["more"]
        manual_ring.run(50)
    assert min(starts) > b""
    assert quarantined.count == 1
    assert not quarantined.change({"do": action})["more"]
    assert not list(store.scan(ASIDE))


@pytest.mark.thorough
def test_a_purge_after_an_interrupted_one_includes_rows_that_were_added_meanwhile(monkeypatch):
    manual_ring = recovered_ring(monkeypatch)
    quarantined, store = (
        manual_ring.nodes["n1"].components.quarantined_keys,
        manual_ring.stores["n1"],
    )
    rows = list(store.scan(ASIDE))
    for _ in range(3):
        quarantined.change({"do": "forget"})
    quarantine_row(store, *rows[0])
    results = [quarantined.change({"do": "forget"})["more"] for _ in rows[2:]]
    assert results == [True] * (len(rows) - 3) + [False]
    assert not list(store.scan(ASIDE))
