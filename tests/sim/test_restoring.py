"""The checks of rows that only a removed node or a clone has, tested with hand-made rows."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import IDS, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.recovery.compared_rows import OUTDATED, ComparedRows, Difference
from dynamo.core.recovery.returning import ReturnCheck
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record
from dynamo.sim.checkers import crdts
from dynamo.sim.checkers.disks import DotChecker
from dynamo.sim.checkers.oracle import INFO, OK
from dynamo.sim.runs import restoring
from tests.sim.checker_bench import KEY, SKEY, A, B, Bench, put_id, value

pytestmark = pytest.mark.thorough

OLD = (A, 1, [value("a1")])
DELETE = (A, 2, [value("d", tombstone=True)])
OTHER = (B, 1, [value("b1")])
SECOND_DOT = (B, 1, [(put_id("a1"), 0, 5, 0, b"\0a1")])  # with a later timestamp


def offer(patch: pytest.MonkeyPatch, *clocks: dvv.Clock, storage_key: bytes = SKEY) -> None:
    """Let a removed node offer each of these rows. Restoring them changes no replica."""
    offered = {f"removed{number}": {storage_key: row} for number, row in enumerate(clocks)}
    patch.setattr(restoring, "_offered", lambda world: offered)
    patch.setattr(restoring, "_listed", lambda world, name, rows: rows)
    patch.setattr(restoring._Restorer, "restore", lambda restorer, name: True)


@pytest.mark.parametrize(
    ("offered", "stored", "is_reported"),
    [
        pytest.param([[DELETE]], [], False, id="purged delete"),
        pytest.param([[DELETE]], [OTHER], False, id="value written after the purge"),
        pytest.param([[DELETE], [OLD]], [], False, id="value that a purged delete covers"),
        pytest.param([[OLD]], [SECOND_DOT], False, id="second dot of a stored put"),
        pytest.param([[DELETE]], [OLD], True, id="missing delete"),
        pytest.param([[OTHER]], [OLD], True, id="missing sibling"),
        pytest.param([[OLD]], [], True, id="missing row"),
    ],
)
def test_replicas_may_lack_a_restored_row_only_if_it_adds_and_removes_no_put(
    monkeypatch: pytest.MonkeyPatch, offered: list[dvv.Clock], stored: dvv.Clock, is_reported: bool
) -> None:
    bench = Bench()
    for at in range(3) if stored else ():
        bench.store(*stored, at=at)
    offer(monkeypatch, *offered)
    restoring.check_restore(bench.world, crdts.crdt_checker(bench.world))
    assert bench.numbers() == ["I1"] * 3 * is_reported


@pytest.mark.parametrize(("wiped", "numbers"), [(0, {"I7"}), (2, {"I7"}), (3, set())])
def test_a_restored_crdt_is_checked_after_a_drill_unless_it_wiped_all_replicas(
    monkeypatch: pytest.MonkeyPatch, wiped: int, numbers: set[str]
) -> None:
    bench, key = Bench(), crdts.PREFIX + b"counter"
    world, checker = bench.world, crdts.crdt_checker(bench.world)
    increment = world.oracle.begin_write(key, "i1", None, world.now_ms)
    checker.note(key, crdts.RecordedUpdate(increment, amount=1))
    world.oracle.end_write(increment, OK, world.now_ms)
    offer(monkeypatch, [], storage_key=ring.storage_key(key, world.config.partitions))
    world.judges = []
    replicas = world.table.owners(ring.partition_of(key, world.config.partitions))
    restoring.check_restore(world, checker, replicas[:wiped])
    assert set(bench.numbers()) == numbers


@pytest.mark.parametrize(("holders", "numbers"), [(3, []), (1, ["I1"])])
def test_a_removed_node_may_drop_the_part_of_a_row_that_it_has_restored(
    holders: int, numbers: list[str]
) -> None:
    bench = Bench()
    disk = bench.world.hosts[bench.other].disk
    for at in range(holders):
        bench.store(OTHER, at=at)
    for clock in [OLD, OTHER], [OLD]:
        disk.put(OBJECTS, SKEY, encode_record(SKEY, dvv.encode(clock)))
        disk.commit()
    assert bench.numbers() == numbers


def test_an_offered_row_excuses_the_writes_whose_dots_it_covers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The client of a2 had not seen a1, as when it writes after a delete."""
    bench = Bench()
    bench.store(OLD, OTHER)
    offer(monkeypatch, [(A, 3, [value("a2")])])
    restoring.excuse_offered_writes(bench.world)
    assert [x.uid for x in bench.world.oracle.writes_of(KEY) if x.exemption] == ["a1", "a2"]


@pytest.mark.parametrize(
    ("is_lost", "status", "excused"), [(False, OK, []), (True, OK, ["a1"]), (False, INFO, ["a1"])]
)
def test_an_outdated_row_excuses_an_acknowledged_write_only_if_all_replicas_were_removed(
    monkeypatch: pytest.MonkeyPatch, is_lost: bool, status: str, excused: list[str]
) -> None:
    bench = Bench()
    world, removed = bench.world, bench.world.hosts[bench.other]
    removed.disk.put(OBJECTS, SKEY, encode_record(SKEY, dvv.encode([OLD])))
    ComparedRows(removed.disk).set(SKEY, Difference(OUTDATED, [put_id("a1")]))
    monkeypatch.setattr(ReturnCheck, "is_active", property(lambda x: x is removed.node.returning))
    world.oracle.writes["a1"].status = status
    if is_lost:
        world.census.lost_partitions.add(ring.partition_of(KEY, world.config.partitions))
    restoring.excuse_offered_writes(world)
    assert [x.uid for x in world.oracle.writes_of(KEY) if x.exemption] == excused


@pytest.mark.parametrize(("on_removed_node", "expected"), [(SECOND_DOT, []), (OLD, ["I3"])])
def test_a_deleted_put_may_return_if_only_a_removed_node_has_its_other_dot(
    monkeypatch: pytest.MonkeyPatch, on_removed_node: dvv.Entry, expected: list[str]
) -> None:
    bench = Bench()
    oracle, removed = bench.world.oracle, bench.world.hosts[bench.other]
    resent, delete = oracle.writes["a1"], oracle.writes["d"]
    resent.attempts, delete.past = 2, resent.bit
    oracle.end_write(delete, OK, 310)
    bench.store(OLD)
    removed.disk.put(OBJECTS, SKEY, encode_record(SKEY, dvv.encode([on_removed_node])))
    removed.disk.commit()
    monkeypatch.setattr(ReturnCheck, "is_active", property(lambda x: x is removed.node.returning))
    restoring.excuse_resent_puts(bench.world)
    oracle.at_rest(KEY, {"n1": ["a1"]}, ["a1"])
    assert bench.numbers() == expected


@pytest.mark.parametrize(
    ("copies", "excused"),
    [([(A, 1), (B, 2)], ["b1"]), ([(B, 2)], []), ([(A, 9), (B, 2)], []), ([(A, 1)], [])],
    ids=["resent", "sent once", "the ring lacks it", "the ring's own copy"],
)
def test_a_write_is_excused_if_a_resent_put_has_replaced_it_on_a_removed_node(
    monkeypatch: pytest.MonkeyPatch, copies: list, excused: list[str]
) -> None:
    bench = Bench()
    oracle, removed = bench.world.oracle, bench.world.hosts[bench.other]
    bench.store(OLD)
    dots = {put_id("a1"): copies, put_id("b1"): [(B, 1)]}
    monkeypatch.setattr(DotChecker, "of", lambda self, x: dots.get(x, []))
    row = dvv.encode([(B, 2, [value("a1")])])
    removed.disk.put(OBJECTS, SKEY, encode_record(SKEY, row))
    removed.disk.commit()
    monkeypatch.setattr(ReturnCheck, "is_active", property(lambda x: x is removed.node.returning))
    restoring.excuse_resent_puts(bench.world)
    assert [x.uid for x in oracle.writes_of(KEY) if x.exemption] == excused


@pytest.mark.parametrize(
    ("ttl_ms", "lost_site", "expected"),
    [
        (1, "", []),
        (3_600_000, "", ["I1"]),
        (0, "", ["I1"]),
        (0, "without the write", ["I1"]),
        (0, "with the write", []),
    ],
)
def test_a_clone_must_list_a_write_that_only_it_has_unless_that_was_expired_or_replicated(
    ttl_ms: int, lost_site: str, expected: list[str]
) -> None:
    bench = Bench()
    world, write = bench.world, bench.world.oracle.writes["a1"]
    put = m.Put(9, 0, KEY, 1, 0, m.BLIND, b"", put_id("a1"), 0, 1, 0, m.SLOPPY, ttl_ms, b"")
    world.watch_put("c0", write, put)
    world.oracle.note_ttl(write, ttl_ms, put.flags)
    world.oracle.end_write(write, OK, world.now_ms)
    world.run_until(world.now_ms + 10)
    alias = world.clones.start(bench.owners[0], bench.disk().snapshot(), ())
    clone = world.clones.hosts[alias]
    clone.disk.put(IDS, put.put_id, b"")
    clone.disk.commit()
    if lost_site:
        write.ended_ms = world.now_ms  # through the clone
        world.oracle.note_unsent(write)
    if lost_site == "with the write":
        world.oracle.on_lost_sites.add(write.uid)
    world.clones._yielded_ms[alias] = 0
    world.clones._check_yielded(clone, clone.node)
    assert bench.numbers() == expected


@pytest.mark.parametrize(
    ("refused", "hints", "expected"), [(0, 1, ["I1"]), (1, 1, []), (1, 2, ["I1"])]
)
def test_a_clone_may_omit_a_write_only_if_it_has_refused_one_of_its_hints(
    refused: int, hints: int, expected: list[str]
) -> None:
    bench = Bench()
    world, write = bench.world, bench.world.oracle.writes["a1"]
    put = m.Put(9, 0, KEY, 1, 0, m.BLIND, b"", put_id("a1"), 0, 1, 0, m.SLOPPY, 0, b"")
    world.watch_put("c0", write, put)
    world.oracle.end_write(write, OK, world.now_ms)
    world.run_until(world.now_ms + 10)
    alias = world.clones.start(bench.owners[0], bench.disk().snapshot(), ())
    clone = world.clones.hosts[alias]
    clone.disk.put(IDS, put.put_id, b"")
    for name in bench.owners[1 : 1 + hints]:
        clone.node.hints.add(SKEY, name, dvv.encode([OTHER]), True, 0)
    clone.disk.commit()
    clone.node.stats["hints_refused"] = refused
    world.clones._yielded_ms[alias] = 0
    world.clones._check_yielded(clone, clone.node)
    assert bench.numbers() == expected


@pytest.mark.parametrize(("overwriters", "is_excused"), [(["a2"], True), (["a2", "b1"], False)])
def test_an_overwritten_put_is_excused_with_the_puts_that_were_stored_in_its_place(
    monkeypatch: pytest.MonkeyPatch, overwriters: list[str], is_excused: bool
) -> None:
    bench = Bench()
    oracle = bench.world.oracle
    oracle.writes["a1"].overwriters = tuple(oracle.writes[uid] for uid in overwriters)
    offer(monkeypatch, [(A, 1, [value("a2")])])
    restoring.excuse_offered_writes(bench.world)
    assert bool(oracle.loss_exemption(oracle.writes["a1"])) == is_excused
