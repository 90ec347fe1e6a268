"""The simulator's invariant checkers, tested with hand-made violations.

Tests write to a simulated disk directly, as a buggy node would, and the commit is checked.
"""

from __future__ import annotations

import pytest

from dynamo.client.errors import BadContext
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import CORRUPT, HINTS, IDS, META, OBJECTS, RING
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record
from dynamo.sim.campaigns.rare_states import GROUPS, RARE_STATES, missed
from dynamo.sim.checkers import disks, lww
from dynamo.sim.checkers.checker import Changes, Checker
from dynamo.sim.checkers.lww import LwwChecker
from dynamo.sim.checkers.oracle import FAIL, OK, Oracle
from dynamo.sim.clients.watchers import Delivered, WatchClients
from dynamo.sim.cluster.world import WALL_ORIGIN_MS
from dynamo.sim.hardware.machine import Disk, Host, SimulatedCrash
from dynamo.sim.hardware.network import NetworkConditions, across
from dynamo.sim.runs import final_checks
from tests.sim.checker_bench import KEY, SKEY, A, Asker, B, Bench, put_id, value
from tests.support.rings.simulated.config import CONFIG

pytestmark = pytest.mark.thorough


@pytest.fixture
def bench() -> Bench:
    return Bench()


# --- Dots -----------------------------------------------------------------------------------------


def test_same_dot_and_write_on_several_disks_is_valid(bench: Bench) -> None:
    bench.store((A, 1, [value("a1")]))
    bench.store((A, 1, [value("a1")]), at=1)
    bench.store((A, 2, [value("a2"), value("a1")]), at=1)
    assert bench.numbers() == []


def test_dot_reused_on_another_disk_is_reported(bench: Bench) -> None:
    bench.store((A, 1, [value("a1")]))
    bench.store((A, 1, [value("a2")]), at=2)
    assert bench.numbers() == ["D1"]


def test_put_overwritten_within_one_commit_keeps_its_own_dot(bench: Bench) -> None:
    """A node that knows a2 has the successor of a1, but need not know b1."""
    bench.write((A, 5, [value("a1")]))
    bench.write((A, 6, [value("a2")]))
    bench.store((A, 6, []), (B, 7, [value("b1")]))
    dots = next(checker for checker in bench.world.judges if isinstance(checker, disks.DotChecker))
    assert [list(dots.of(put_id(uid))) for uid in ("a1", "a2", "b1")] == [
        [(A, 5)],
        [(A, 6)],
        [(B, 7)],
    ]


@pytest.mark.parametrize(("replaced", "numbers"), [([(A, 2, [])], []), ([], ["I12"])])
def test_uncommitted_put_counts_as_stored_where_its_successor_is(
    bench: Bench, replaced: list[dvv.Entry], numbers: list[str]
) -> None:
    """A replica dies before its commit, after sending a1 and a2 in one frame (N1).

    The receiver knows a1 as superseded. A hint that supersedes a2 therefore covers a1 as well; a
    concurrent value does not.
    """
    world, oracle = bench.world, bench.world.oracle
    request = m.Put(9, 0, KEY, 1, 0, m.BLIND, b"", put_id("a1"), 1, 2, 0, m.SLOPPY, 0, b"")
    world.watch_put("c0", oracle.writes["a1"], request)
    bench.write((A, 1, [value("a1")]))
    bench.write((A, 2, [value("a2")]))
    bench.disk().doomed = True
    with pytest.raises(SimulatedCrash):
        bench.disk().commit()
    bench.disk().crash()
    bench.disk(1).put(IDS, put_id("a1"), SKEY[:2] + SKEY)
    bench.store((A, 2, [value("a2")]), at=1)
    bench.keep([bench.owners[0]], *replaced, (B, 1, [value("b1")]))
    world._before_response("c0", m.PutOk(9, b"", [], [], []))
    assert bench.numbers() == numbers


def test_phantom_value_on_disk_is_reported(bench: Bench) -> None:
    bench.world.oracle.begin_write(ring.full_key(b"sim", b"other"), "o1", 0, 300)
    bench.world.uids[put_id("o1")] = "o1"
    bench.store((A, 1, [value("o1")]))
    bench.store((B, 1, [value("x9")]), at=1)
    assert bench.numbers() == ["I2", "I2"]


def test_altered_payload_on_disk_is_reported(bench: Bench) -> None:
    bench.store((A, 1, [value("a1", b"\0a1 and more")]))
    assert bench.numbers() == ["I14"]


def test_committing_a_corrupt_record_is_reported(bench: Bench) -> None:
    record = encode_record(SKEY, dvv.encode([(A, 1, [value("a1")])]))
    bench.disk().put(OBJECTS, SKEY, record[:-1] + b"!")
    bench.disk().commit()
    assert bench.numbers() == ["I14"]


def test_committing_a_failed_write_is_reported(bench: Bench) -> None:
    oracle = bench.world.oracle
    oracle.end_write(oracle.writes["a1"], FAIL, 310)
    bench.store((A, 1, [value("a1")]))
    assert bench.numbers() == ["I2"]


# --- Rows -----------------------------------------------------------------------------------------


def test_row_may_gain_and_supersede_values(bench: Bench) -> None:
    bench.store((A, 1, [value("a1")]))
    bench.store((A, 2, [value("a2"), value("a1")]), (B, 1, []))
    bench.store((A, 2, [value("a2")]), (B, 2, [value("b1")]))
    assert bench.numbers() == []


def test_superseded_value_returning_to_a_row_is_reported(bench: Bench) -> None:
    bench.store((A, 2, [value("a2")]))
    bench.store((A, 2, [value("a2"), value("a1")]))
    assert bench.numbers() == ["I3"]


def test_row_losing_clock_entries_is_reported(bench: Bench) -> None:
    bench.store((A, 1, [value("a1")]), (B, 1, [value("b1")]))
    bench.store((A, 1, [value("a1")]))
    assert bench.numbers() == ["I1"]


def test_vanishing_row_is_reported(bench: Bench) -> None:
    bench.store((A, 1, [value("a1")]))
    bench.disk().delete(OBJECTS, SKEY)
    bench.disk().commit()
    assert bench.numbers() == ["I1"]


@pytest.mark.parametrize(("left", "numbers"), [(False, []), (True, ["I3"])])
def test_tombstone_may_be_purged_only_if_no_disk_has_the_deleted_value(
    bench: Bench, left: bool, numbers: list[str]
) -> None:
    if left:
        bench.store((A, 1, [value("a1")]), at=1)
    bench.store((A, 2, [value("d", tombstone=True)]))
    bench.disk().delete(OBJECTS, SKEY)
    bench.disk().commit()
    assert bench.numbers() == numbers


@pytest.mark.parametrize("is_purged", [False, True])
def test_write_that_the_ring_has_purged_is_not_unique_to_a_copy_of_a_disk(
    bench: Bench, is_purged: bool
) -> None:
    world, write = bench.world, bench.world.oracle.writes["a1"]
    world.watch_put(
        "c0", write, m.Put(9, 0, KEY, 1, 0, m.BLIND, b"", put_id("a1"), 0, 1, 0, 0, 0, b"")
    )
    bench.store((A, 1, [value("a1")]))
    world.oracle.end_write(write, OK, 310)
    copy = Disk("fsync")
    copy.restore(bench.disk().snapshot())
    if is_purged:
        bench.store((A, 2, [value("d", tombstone=True)]))
        bench.disk().delete(OBJECTS, SKEY)
        bench.disk().commit()
    else:
        world.wipe(bench.owners[0])
    assert world.acks.only_on(copy) == ([] if is_purged else [write])


def test_row_may_be_quarantined(bench: Bench) -> None:
    bench.store((A, 1, [value("a1")]))
    bench.disk().put(CORRUPT, SKEY, b"what was there")
    bench.disk().delete(OBJECTS, SKEY)
    bench.disk().commit()
    assert bench.numbers() == []


# --- Hints ----------------------------------------------------------------------------------------


def unbalanced(bench: Bench) -> list[str]:
    """Return all violations except hint counter mismatches, which direct disk writes cause."""
    violations = bench.world.oracle.violations
    return [violation.text for violation in violations if "created" not in violation.text]


def test_hint_may_be_deleted_once_its_target_has_the_data(bench: Bench) -> None:
    hint_target = bench.owners[0]
    bench.keep([hint_target], (A, 1, [value("a1")]))
    bench.store((A, 2, [value("a2")]))
    bench.keep([])
    assert unbalanced(bench) == []


def test_hint_deleted_before_delivery_is_reported(bench: Bench) -> None:
    bench.keep([bench.owners[0]], (A, 2, [value("a2")]))
    bench.store((A, 1, [value("a1")]))
    bench.keep([])
    assert len(unbalanced(bench)) == 1
    assert "erases its hint" in unbalanced(bench)[0]


def test_each_target_of_a_hint_is_checked_separately(bench: Bench) -> None:
    first, second = bench.owners[:2]
    bench.keep([first, second], (A, 1, [value("a1")]))
    bench.store((A, 1, [value("a1")]))
    bench.keep([second], (A, 1, [value("a1")]))
    assert unbalanced(bench) == []
    bench.keep([])
    assert [f"for {second}" in text for text in unbalanced(bench)] == [True]


def test_hint_may_be_deleted_if_its_target_was_wiped_after_delivery(bench: Bench) -> None:
    hint_target = bench.owners[0]
    bench.keep([hint_target], (A, 1, [value("a1")]))
    bench.store((A, 1, [value("a1")]))
    bench.world.wipe(hint_target)
    bench.keep([])
    assert unbalanced(bench) == []


@pytest.mark.parametrize(("counter", "violations"), [(1, 0), (2, 1)])
def test_hint_that_only_copies_its_row_may_have_been_delivered_before_a_wipe(
    bench, counter, violations
):
    disk, hint_target = bench.disk(), bench.owners[1]
    for at in (0, 1):
        bench.store((A, 1, [value("a1")]), at=at)
    copy = dvv.encode([(A, counter, [value(f"a{counter}")])])
    for obj in b"", copy:
        disk.put(HINTS, SKEY, encode_record(SKEY, dvv.encode(([hint_target], 0, obj))))
        disk.commit()
        if not obj:
            bench.world.wipe(hint_target)
            bench.world.now_ms += 1
    disk.delete(HINTS, SKEY)
    disk.commit()
    assert len(unbalanced(bench)) == violations


@pytest.mark.parametrize("written_again", [False, True])
def test_hint_for_the_local_row_covers_the_row_as_of_its_last_write(
    bench: Bench, written_again: bool
) -> None:
    disk = bench.disk()
    hint = encode_record(SKEY, dvv.encode(([bench.owners[1]], 0, b"")))  # type: ignore[arg-type]
    for at in (0, 1):
        bench.store((A, 1, [value("a1")]), at=at)
    disk.put(HINTS, SKEY, hint)
    disk.commit()
    bench.store((A, 2, [value("a2")]))
    if written_again:
        disk.put(HINTS, SKEY, hint)
        disk.commit()
    disk.delete(HINTS, SKEY)
    disk.commit()
    assert len(unbalanced(bench)) == written_again


@pytest.mark.parametrize(("is_lost", "violations"), [(False, 1), (True, 0)])
def test_hint_for_the_local_row_may_be_deleted_if_the_disk_has_lost_that_row(
    bench: Bench, is_lost: bool, violations: int
) -> None:
    disk = bench.disk()
    bench.store((A, 1, [value("a1")]))
    hint = dvv.encode(([bench.owners[1]], 0, b""))  # type: ignore[arg-type]
    disk.put(HINTS, SKEY, encode_record(SKEY, hint))
    disk.commit()
    bench.store((A, 2, [value("a2")]))
    if is_lost:
        disk.forget(OBJECTS, SKEY)
    disk.delete(HINTS, SKEY)
    disk.commit()
    assert len(unbalanced(bench)) == violations


@pytest.mark.parametrize(("holders", "violations"), [((1, 2), 0), ((1,), 1)])
def test_hint_may_be_deleted_if_its_target_has_handed_the_row_to_all_new_replicas(
    bench: Bench, holders: tuple[int, ...], violations: int
) -> None:
    """The fallback node has not heard of the move when the acknowledgement arrives."""
    table, partition = bench.world.table, ring.partition_of(KEY, CONFIG.partitions)
    bench.keep([bench.owners[0]], (A, 1, [value("a1")]))
    for at in holders:
        bench.store((A, 1, [value("a1")]), at=at)
    before = table.ownerships[partition]
    assert table.adopt(partition, before._replace(ver=before.ver + 1, current=bench.owners[1:]))
    bench.keep([])
    assert len(unbalanced(bench)) == violations


def test_hint_counter_mismatch_is_reported(bench: Bench) -> None:
    node = bench.world.hosts[bench.other].node
    assert node is not None
    node.stats["hints_created"] += 1
    bench.keep([bench.owners[0]], (A, 1, [value("a1")]))
    assert bench.numbers() == ["I9"]


# --- Boot counters and limits ---------------------------------------------------------------------


def test_boot_counter_going_backwards_is_reported(bench: Bench) -> None:
    name = bench.owners[0]
    bench.world.kill(name)
    bench.world.start(name)
    assert bench.numbers() == []
    bench.world.kill(name)
    disk = bench.world.hosts[name].disk
    boot = int.from_bytes(disk.get(META, b"boot") or b"", "big")
    disk.put(META, b"boot", (boot - 1).to_bytes(8, "big"))
    disk.delete(RING, b"l/" + name.encode())
    disk.commit()
    bench.world.start(name)
    assert bench.numbers() == ["I11"]


def test_wiped_store_may_restart_its_boot_counter(bench: Bench) -> None:
    name = bench.owners[0]
    bench.world.kill(name)
    bench.world.start(name)
    bench.world.run_until(310)
    bench.world.wipe(name)
    bench.world.start(name)
    assert bench.numbers() == []


def test_collection_beyond_its_limit_is_reported(bench: Bench) -> None:
    host = bench.world.hosts["n1"]
    assert host.node is not None
    bounds = disks.LimitChecker(bench.world)
    bounds.stepped(host, host.node)
    assert bench.numbers() == []
    host.node.events += [("up", "n2")] * 2_000
    bounds.stepped(host, host.node)
    assert bench.numbers() == ["I15"]


def test_leaked_request_memory_at_rest_is_reported(bench: Bench) -> None:
    bounds = disks.LimitChecker(bench.world)
    bench.world.run_until(3_000)
    bounds.at_rest()
    assert bench.numbers() == []
    node = bench.world.hosts["n1"].node
    assert node is not None
    node.budget.bytes_held += 1
    assert not bounds.is_idle()
    bounds.at_rest()
    assert bench.numbers() == ["I15"]


def test_drain_waits_for_the_sync_of_a_node_whose_clock_was_frozen(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Peers drop its requests as too old until they adjust to its clock; it keeps resending."""
    monkeypatch.setattr(final_checks, "DRAIN_MS", 500)  # too short for that adjustment
    world, (name, peer, *_) = bench.world, bench.owners
    world.run_until(10_000)
    world.pause(name, freeze=True)
    world.run_until(10_000 + CONFIG.background_timeout_ms + 200)
    world.resume(name)
    node = world.hosts[name].node
    assert node is not None
    node.components.exchange._peers[peer].differing[ring.partition_of(KEY, CONFIG.partitions)] = (
        True
    )
    node.components.exchange.hurry([peer])
    world.run_until(world.now_ms + 4_000)
    assert node.components.exchange.schedule._in_flight
    final_checks._drain(world)
    assert not node.components.exchange.schedule._in_flight
    for checker in world.judges:
        checker.at_rest()
    assert bench.numbers() == []


# --- Availability ---------------------------------------------------------------------------------


PUT = PutParams(0, 0, m.SLOPPY, 0, b"")


def test_failure_on_a_healthy_ring_is_reported(bench: Bench) -> None:
    asker = Asker(bench)
    assert asker.fails() == ["I13"]
    assert asker.fails(m.Put, PUT) == ["I13"]
    assert asker.fails(error=BadContext("not ours")) == []


def test_failure_just_after_a_fault_is_allowed(bench: Bench) -> None:
    asker = Asker(bench)
    bench.world.kill(bench.other)
    assert asker.later(20).fails() == []
    assert asker.later().fails() == ["I13"]


def test_failure_just_after_a_slow_step_is_allowed(bench: Bench) -> None:
    """A step that begins on a slow host can last far longer than the fault."""
    asker, host = Asker(bench), bench.world.hosts[bench.other]
    host.limit(sync_ms=3_000)
    host.capacity.finish_step(host.node, True, bench.world.now_ms)
    host.limit(sync_ms=0)
    assert asker.later(3_020).fails() == []
    assert asker.later().fails() == ["I13"]


def test_sloppy_put_must_succeed_with_one_replica_and_a_fallback(bench: Bench) -> None:
    asker = Asker(bench)
    for name in bench.owners[:2]:
        bench.world.kill(name)
    asker.later()
    assert asker.fails(m.Put, PUT) == ["I13"], "one replica and a fallback are enough"
    assert asker.fails(m.Put, PutParams(0, 0, 0, 0, b"")) == [], "a strict put may fail"
    assert asker.fails(m.Put, PutParams(0, 2, m.SLOPPY, 0, b"")) == [], "a put with pw=2 may fail"
    assert asker.fails() == [], "a read needs two replicas, and only one is up"
    assert asker.fails(params=GetParams(1, 0, m.SLOPPY)) == ["I13"]


def test_failure_is_allowed_with_too_few_attempts_to_skip_down_nodes(bench: Bench) -> None:
    asker = Asker(bench, tries=1)
    bench.world.kill(bench.other)
    assert asker.later().fails() == []


def test_message_loss_and_one_way_partitions_allow_any_failure(bench: Bench) -> None:
    asker = Asker(bench)
    network = bench.world.network
    network.conditions = NetworkConditions(loss=0.1)
    assert asker.fails() == []
    network.conditions = NetworkConditions()
    assert asker.fails() == ["I13"]
    network.cut([(bench.other, bench.owners[0])], False)
    assert asker.later().fails() == []


def test_symmetric_partition_excuses_only_requests_that_need_the_other_side(bench: Bench) -> None:
    asker = Asker(bench)
    far = [bench.owners[0]]
    near = [*(name for name in bench.world.hosts if name not in far), "c0"]
    bench.world.network.cut(across([far, near]), False)
    bench.world.note_change()
    asker.later()
    assert asker.fails() == ["I13"]
    assert asker.fails(params=GetParams(3, 0, 0)) == []


# --- Checks at rest, and others -------------------------------------------------------------------


def test_row_of_an_unwritten_key_is_reported_at_rest(bench: Bench) -> None:
    key = ring.full_key(b"sim", b"nobody")
    storage_key = ring.storage_key(key, CONFIG.partitions)
    rows = {
        name: {storage_key: encode_record(storage_key, dvv.encode([(A, 1, [])]))}
        for name in ("n1",)
    }
    final_checks._check_rows(bench.world, rows)
    assert "I2" in bench.numbers()


def test_corrupt_row_is_reported_at_rest(bench: Bench) -> None:
    rows = {name: {SKEY: b"12345678"} for name in bench.owners}
    final_checks._check_rows(bench.world, rows)
    assert bench.numbers() == ["I14"] * 3


def test_visible_expired_value_is_reported_at_rest(bench: Bench) -> None:
    ends = {"a1": 500}
    final_checks._check_expiry(bench.world, KEY, ["a1", "a2"], ends, "n1", 499)
    assert bench.numbers() == []
    final_checks._check_expiry(bench.world, KEY, ["a1", "a2"], ends, "n1", 500)
    assert bench.numbers() == ["I3"]


@pytest.mark.parametrize(("ttl_ms", "numbers"), [(100, []), (60_000, ["I19"])])
def test_watch_may_omit_a_stored_value_only_after_its_ttl_in_true_time(
    bench: Bench, ttl_ms: int, numbers: list[str]
) -> None:
    """The timestamps are an hour ahead of the replicas, as after their clocks have gone back."""
    world = bench.world
    watches = WatchClients(world, 1, 0, is_faultless=True)
    (client,) = watches._all
    client.stop()
    client.delivered = {KEY: Delivered()}
    stamp_ms = WALL_ORIGIN_MS + 3_600_000
    world.oracle.expiry.note_ring_time(stamp_ms)
    for at in range(3):
        bench.store((A, 1, [(put_id("a1"), 0, stamp_ms, stamp_ms + ttl_ms, b"\0a1")]), at=at)
    watches.check()
    assert bench.numbers() == numbers


def test_unsynced_data_does_not_count_for_a_durable_put(bench: Bench) -> None:
    disk = Disk("interval", 1_000)
    disk.put(OBJECTS, SKEY, b"12345678first")
    disk.commit(sync=True)
    disk.put(OBJECTS, SKEY, b"12345678second")
    disk.commit()
    assert disk.held(SKEY) == [b"second"]
    assert disk.held(SKEY, synced=True) == [b"first"]
    disk.commit(sync=True)
    assert disk.held(SKEY, synced=True) == [b"second"]


def test_rare_states_are_unique_and_described() -> None:
    assert len(RARE_STATES) == len(set(RARE_STATES)) >= 60
    assert all(meaning for group in GROUPS.values() for meaning in group.values())
    assert missed({}) == list(RARE_STATES)
    assert missed(dict.fromkeys(RARE_STATES, 1)) == []
    assert missed(dict.fromkeys(RARE_STATES[1:], 1)) == [RARE_STATES[0]]


# --- Last write wins ------------------------------------------------------------------------------


def last_writes() -> tuple[Oracle, LwwChecker, bytes]:
    """Acknowledge concurrent writes a and b, then c from a client that had seen a."""
    world = Bench().world
    key = lww.PREFIX + b"k"
    for uid, seen in (("a", 0), ("b", 0), ("c", 1)):
        write = world.oracle.begin_write(key, uid, seen, 300)
        write.payload = b"\0" + uid.encode()
        world.oracle.end_write(write, OK, 310, strict=True)
    return world.oracle, lww.lww_checker(world), key


@pytest.mark.parametrize(
    ("answers", "numbers"),
    [
        (["b", "b"], []),
        (["c", "c"], []),
        (["a", "a"], ["I4", "I4"]),
        (["b", "c"], ["I5"]),
        (["", "c"], ["I1", "I5"]),
        (["bc"], ["I4"]),
        (["x"], ["I2"]),
    ],
)
def test_winner_must_be_a_single_unsuperseded_write(answers: list[str], numbers: list[str]):
    oracle, checker, key = last_writes()
    checker.judge(
        key,
        [(f"n{i}", [(5, b"\0" + uid.encode()) for uid in uids]) for i, uids in enumerate(answers)],
    )
    assert [violation.number for violation in oracle.violations] == numbers


def test_strict_read_of_a_superseded_winner_is_reported():
    oracle, checker, key = last_writes()
    old = [(5, b"\0a")]
    checker.read(key, old, 305, strict=True)
    checker.read(key, old, 320, strict=False)
    assert oracle.violations == []
    checker.read(key, old, 320, strict=True)
    assert [violation.number for violation in oracle.violations] == ["I4"]


def test_only_a_recreated_ring_may_lack_the_bucket_properties() -> None:
    world = Bench().world
    checker = lww.lww_checker(world)
    assert not checker.excuses(world.now_ms)
    world.census.is_recreatable = True
    assert checker.excuses(world.now_ms)  # the properties are not set yet
    lww.install_lww(world)
    world.run_until(world.now_ms + 1)
    assert not checker.excuses(world.now_ms)
    del world.hosts["n2"].node.cluster.properties[lww.BUCKET.hex()]
    assert checker.excuses(world.now_ms)


def test_tell_committed_reports_a_batch_to_the_judges() -> None:
    seen = []

    class Recorder(Checker):
        spaces = (OBJECTS,)

        def committed(self, host: Host, first: Changes) -> None:
            seen.append((host.name, first))

    world = Bench().world
    world.judges = [Recorder(world)]
    world.tell_committed(world.hosts["n1"], [(OBJECTS, SKEY, None), (OBJECTS, SKEY, b"draft")])
    world.tell_committed(world.hosts["n2"], [(META, b"other", None)])
    assert seen == [("n1", {(OBJECTS, SKEY): None})]
