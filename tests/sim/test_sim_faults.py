"""Simulated faults: each has its intended effect and stays within the data loss limits.

A fault without effect would still be counted as coverage. So each kind is shown to reach the state
that only it produces: a corrupt record is quarantined, a lost row is restored from other replicas,
and a frozen host's frames are accepted again.
"""

from __future__ import annotations

import random
from dataclasses import replace
from functools import cache
from itertools import pairwise
from typing import Any

import pytest

from dynamo.client.protocol.params import PutParams
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import REMOVED, DesiredStatus
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.admin.operators import Step, StepRunner
from dynamo.sim.failures import force
from dynamo.sim.failures.faults import KINDS, LOSSES, Fault, links_of, schedule
from dynamo.sim.failures.limits import LossLimits
from dynamo.sim.hardware.machine import Disk, Host
from dynamo.sim.hardware.network import Frame, Network, NetworkConditions
from dynamo.sim.runs.environment import EXTREMES
from dynamo.sim.runs.liveness import LivenessPhase
from dynamo.sim.runs.profiles import PROFILES, deletes, short
from dynamo.sim.runs.simulation import Draw, Report, faults_of, run
from dynamo.sim.runs.timeline_text import describe_fault
from dynamo.storage.contract import StoreFailed
from tests.support.repetitions import slow_after
from tests.support.rings.simulated.config import CONFIG
from tests.support.rings.simulated.faults import KEY, SKEY, FaultSimulatedRing

pytestmark = pytest.mark.thorough


# --- Every kind is generated, injected and counted ------------------------------------------------


@cache
def of_one_kind(kind: str, seed: int) -> Report:
    scenario = short(seed)
    durability = "interval" if kind == "power" else "fsync"
    return run(
        replace(
            scenario,
            kinds=(kind,),
            every_ms=150,
            longest_ms=600,
            nodes=5,
            load_ms=2_000,
            config=replace(scenario.config, n=3, r=0, w=0),
            durability=durability,
            interval_ms=200,
            weather=NetworkConditions(),
            forced=(),
            broken=(),
            drift=(),
            core_ms=0,
        )
    )


@pytest.mark.heavy
@pytest.mark.parametrize("kind", KINDS)
def test_each_fault_kind_is_injected_and_violates_no_invariant(kind: str) -> None:
    for seed in range(4):
        report = of_one_kind(kind, seed)
        assert not report.violations, "\n" + report.story()
        if report.marks.get(f"fault {kind}"):
            return
    pytest.fail(f"{kind} was never injected")


def test_schedule_contains_exactly_the_known_fault_kinds() -> None:
    faults = schedule(random.Random(3), KINDS, ["n1", "n2", "n3"], ["c0"], 60_000, 50, 500)
    assert {fault.kind for fault in faults} == set(KINDS)


@pytest.mark.heavy
def test_scenario_can_list_its_faults_explicitly() -> None:
    given = (Fault(50, "kill", "n1", 100), Fault(70, "split", "n2", 100, (("n1",), ("n2", "n3"))))
    scenario = replace(short(2), faults=given, singly=False, broken=(), core_ms=0)
    assert faults_of(scenario) == given
    marks = run(scenario).marks
    assert {what: n for what, n in marks.items() if what.startswith("fault ")} == {
        "fault kill": 1,
        "fault split": 1,
    }


# --- Links --------------------------------------------------------------------------------------


def hears(links: list[tuple[str, str]], hosts: list[str]) -> dict[str, set[str]]:
    """Return the hosts that each host can receive from, including itself."""
    return {a: {b for b in hosts if (b, a) not in links} for a in hosts}


@pytest.mark.parametrize("count", [3, 4, 5, 6, 7])
def test_ring_partition_gives_hosts_differing_majorities(count: int) -> None:
    hosts = [f"n{i}" for i in range(count)]
    (fault,) = schedule(random.Random(1), ("ring",), hosts, [], 101, 100, 50)[:1]
    heard = hears(links_of("ring", fault.groups), hosts)
    assert all(len(names) > count // 2 for names in heard.values())
    assert len({frozenset(names) for names in heard.values()}) > 1


def test_partition_kinds_have_the_expected_side_sizes() -> None:
    hosts = [f"n{i}" for i in range(7)]
    sizes = {}
    for kind in ("isolate", "halves", "majority", "third"):
        (fault,) = schedule(random.Random(1), (kind,), hosts, [], 101, 100, 50)[:1]
        sizes[kind] = [len(side) for side in fault.groups]
    assert sizes == {"isolate": [1, 6], "halves": [3, 4], "majority": [4, 3], "third": [2, 5]}


def test_bridge_host_reaches_both_sides_of_a_partition() -> None:
    hosts = [f"n{i}" for i in range(5)]
    (fault,) = schedule(random.Random(1), ("bridge",), hosts, [], 101, 100, 50)[:1]
    heard = hears(links_of("bridge", fault.groups), hosts)
    assert heard[fault.host] == set(hosts)
    assert sorted(len(names) for names in heard.values()) == [3, 3, 3, 3, 5]


def test_one_way_partition_lasts_until_the_end() -> None:
    faults = schedule(random.Random(1), ("oneway",), ["n1", "n2", "n3"], [], 5_000, 500, 50)
    assert faults
    assert all(fault.at_ms + fault.for_ms == 5_000 for fault in faults)
    cluster = FaultSimulatedRing()
    cluster.play("oneway", for_ms=60_000, groups=(("n1",), ("n2",)))
    send = cluster.world.network.send
    assert send(0, "n1", "n2", ("n1", 0, 0, [])) == []
    assert len(send(0, "n2", "n1", ("n2", 0, 0, []))) == 1


def test_flapping_link_alternates_between_up_and_down() -> None:
    cluster = FaultSimulatedRing()
    cluster.play("flap", for_ms=100, amount_ms=20, groups=(("n1",), ("n2", "n3")))
    states = []
    for _ in range(10):
        states.append(bool(cluster.world.network.send(0, "n1", "n2", ("n1", 0, 0, []))))
        cluster.run(10)
    assert states.count(True) in (4, 5, 6)
    assert sum(a != b for a, b in pairwise(states)) > 6


def test_swizzle_isolates_hosts_in_one_order_and_restores_them_in_another() -> None:
    cluster = FaultSimulatedRing()
    cluster.play("swizzle", for_ms=60, groups=(("n1", "n2", "n3"), ("n2", "n3", "n1")))
    seen = []
    for _ in range(6):
        cluster.run(4)
        silent = [
            name
            for name in cluster.world.hosts
            if not cluster.world.network.send(0, name, "c0", (name, 0, 0, []))
        ]
        seen.append(silent)
        cluster.run(6)
    assert seen == [["n1"], ["n1", "n2"], ["n1", "n2", "n3"], ["n1", "n3"], ["n1"], []]


@pytest.mark.parametrize("shape", ["fixed", "even", "tail"])
def test_delays_follow_the_configured_distribution(shape: str) -> None:
    network = Network(random.Random(1), NetworkConditions(delay_ms=2, jitter_ms=10, shape=shape))
    delays = sorted(network.send(0, "a", "b", ("a", 0, 0, []))[0][0] for _ in range(2_000))
    assert delays[0] >= 2
    if shape == "fixed":
        assert delays[0] == delays[-1] == 12
    elif shape == "even":
        assert delays[-1] == 12
    else:
        assert delays[1_000] < 15
        assert delays[-1] > 300


def test_corrupt_frames_are_dropped_and_counted_and_the_ring_recovers() -> None:
    cluster = FaultSimulatedRing(encode=True, conditions=NetworkConditions(corrupt=0.2))
    for _ in range(10):
        cluster.put()
    assert cluster.world.network.counts["corrupted"] > 20
    dropped = cluster.world.marks["malformed frame dropped"]
    dropped_by_clients = sum(x.engine.stats["malformed"] for x in cluster.world.clients.values())
    assert dropped_by_clients
    dropped += dropped_by_clients
    assert abs(dropped - cluster.world.network.counts["corrupted"]) <= 20, "some are in flight"
    cluster.world.heal()
    cluster.run(1_000)
    assert cluster.world.unsettled() == ("", "")


def test_unencoded_frames_are_not_corrupted() -> None:
    network = Network(random.Random(1), NetworkConditions(corrupt=1.0))
    frame = Frame("a", 0, 0, [])
    assert network.send(0, "a", "b", frame)[0][3] == frame


# --- Processes and clocks -----------------------------------------------------------------------


def test_crash_loop_restarts_a_node_with_a_rising_boot_counter() -> None:
    cluster = FaultSimulatedRing()
    boots = []
    cluster.play("loop", for_ms=400, amount_ms=50)
    for _ in range(80):
        cluster.run(5)
        node = cluster.world.hosts["n1"].node
        if node is not None:
            boots.append(node.replica.identity.boot)
    assert cluster.world.marks["died again and again"] >= 5
    assert boots == sorted(boots)
    assert boots[-1] >= 6
    cluster.run(1_000)
    assert cluster.world.unsettled() == ("", "")


def test_monotonic_clock_stops_while_a_host_is_frozen() -> None:
    host = Host("n1", 1_000, 0)
    assert host.clock(50) == 1_050
    host.froze_ms = 50
    host.thaw(5_050)
    assert host.clock(5_050) == 1_050
    assert host.clock(5_060) == 1_060


def test_frames_of_a_frozen_host_are_accepted_again_after_a_while() -> None:
    """Its frames look too old and are dropped until peers adjust to its clock."""
    cluster = FaultSimulatedRing()
    cluster.put()
    cluster.play("freeze", for_ms=3_000)
    cluster.run(3_100)
    cluster.put("n1")
    assert max(cluster.stats(name)["expired"] for name in ("n2", "n3")) > 0
    cluster.run(2 * frames.DelayEstimator.WINDOW_MS)
    assert cluster.put("n1").response is not None
    cluster.run(1_000)
    assert cluster.world.unsettled() == ("", "")


@pytest.mark.parametrize("ppm", [-100, -1, 0, 1, 100, 5_000])
def test_timer_on_a_drifting_clock_fires_exactly_when_due(ppm: int) -> None:
    host = Host("n1", 123_456, 0, ppm)
    for due in (200_000, 10_000_000, 123_456_789):
        at = host.when(due)
        assert host.clock(at) >= due
        assert host.clock(at - 1) < due or at == 0


def test_strobing_wall_clock_alternates_between_two_offsets() -> None:
    cluster = FaultSimulatedRing()
    host = cluster.world.hosts["n1"]
    before = host.wall_ms
    seen = set()
    cluster.play("strobe", for_ms=100, amount_ms=3_600_000)
    for _ in range(110):
        seen.add(host.wall_ms - before)
        cluster.run(1)
    assert seen == {0, 3_600_000}


# --- Disks --------------------------------------------------------------------------------------


def test_corrupt_record_is_quarantined_and_restored_from_other_replicas() -> None:
    cluster = FaultSimulatedRing()
    cluster.put()
    for at in (3, CHECKSUM_BYTES + 5):  # in the checksum, then in the body
        cluster.world.rot("n2", OBJECTS, SKEY, at, 1)
        assert not intact(SKEY, cluster.disk("n2").get(OBJECTS, SKEY) or b"")
        cluster.get("n2")
        cluster.run(1_000)
        assert cluster.get("n2").response is not None
        assert not cluster.disk("n2").still_rotten()
        assert cluster.world.unsettled() == ("", "")
    assert cluster.stats("n2")["records_corrupt"] == 2
    cluster.world.hosts["n2"].node.check_rows()  # type: ignore[union-attr]


def test_scrub_finds_unread_corruption() -> None:
    cluster = FaultSimulatedRing()
    cluster.put()
    cluster.world.rot("n3", OBJECTS, SKEY, 20, 4)
    cluster.run(500)
    assert cluster.disk("n3").still_rotten()
    cluster.world.hosts["n3"].node.components.scrub.hurry()  # type: ignore[union-attr]
    cluster.run(1_000)
    assert cluster.stats("n3")["records_corrupt"] == 1
    assert cluster.world.unsettled() == ("", "")


def test_target_of_a_corrupt_hint_is_still_repaired() -> None:
    cluster = FaultSimulatedRing(nodes=4)
    owners = cluster.world.table.owners(int.from_bytes(SKEY[:2], "big"))
    (spare,) = [name for name in cluster.world.hosts if name not in owners]
    cluster.world.kill(owners[2])
    cluster.run(300)
    cluster.put(owners[0])
    assert cluster.disk(spare).get(HINTS, SKEY) is not None
    cluster.world.rot(spare, HINTS, SKEY, 15, 1)
    cluster.world.start(owners[2])
    cluster.run(1_500)
    assert cluster.stats(spare)["hints_corrupt"] == 1
    assert cluster.holds(owners[2])
    assert cluster.world.unsettled() == ("", "")


def test_hint_marker_for_a_corrupt_row_is_not_delivered_as_empty() -> None:
    """Without a fallback node, the hint is a marker that refers to the node's own row."""
    cluster = FaultSimulatedRing()
    cluster.world.kill("n3")
    cluster.run(300)
    cluster.put("n1")
    node = cluster.world.hosts["n1"].node
    assert node is not None
    assert node.hints.counts() == {"n3": 1}
    cluster.world.rot("n1", OBJECTS, SKEY, 20, 1)
    cluster.get("n1", r=1)
    assert cluster.stats("n1")["records_corrupt"] == 1
    cluster.disk("n1").delete(OBJECTS, SKEY)  # undo any repair by the other replica
    node.replica.trees.clear()
    cluster.disk("n1").commit()
    cluster.world.start("n3")
    cluster.run(2_000)
    assert cluster.stats("n1")["hints_delivered"] == 0
    assert node.hints.counts() == {}
    assert cluster.holds("n1")
    assert cluster.holds("n3")
    assert cluster.world.unsettled() == ("", "")


def test_silently_lost_row_is_restored() -> None:
    cluster = FaultSimulatedRing()
    cluster.put()
    cluster.play("forget", "n2")
    assert not cluster.holds("n2")
    cluster.run(1_000)
    assert cluster.holds("n2")
    assert cluster.world.unsettled() == ("", "")


def test_power_failure_loses_unsynced_data_and_marks_the_store_unclean() -> None:
    cluster = FaultSimulatedRing(durability="interval", interval_ms=10_000)
    cluster.put(key=ring.full_key(b"sim", b"before"))
    disk = cluster.disk("n2")
    disk.commit(sync=True)
    cluster.put()
    assert cluster.holds("n2")
    assert disk.unsynced > 0
    incarnation = cluster.world.hosts["n2"].node.replica.identity._incarnation
    cluster.world.lose_power("n2", 0)
    assert not cluster.holds("n2")
    assert disk.get(OBJECTS, ring.storage_key(ring.full_key(b"sim", b"before"), 4)) is not None
    assert disk.unclean
    cluster.world.start("n2")
    node = cluster.world.hosts["n2"].node
    assert node is not None
    assert not node.ready
    assert node.replica.identity._incarnation != incarnation
    cluster.run(1_500)
    assert cluster.holds("n2")
    assert cluster.world.unsettled() == ("", "")


def test_durable_put_survives_power_failure_with_interval_durability() -> None:
    cluster = FaultSimulatedRing(durability="interval", interval_ms=10_000)
    cluster.put(flags=m.DURABLE)
    for name in cluster.world.hosts:
        cluster.world.lose_power(name, 0)
    assert sum(cluster.holds(name) for name in cluster.world.hosts) >= 2


def test_delivered_hint_survives_power_failure_of_its_target() -> None:
    """H1 regression: a durable put was left with only one synced replica."""
    cluster = FaultSimulatedRing(nodes=4, durability="interval", interval_ms=10_000)
    owners = cluster.world.table.owners(int.from_bytes(SKEY[:2], "big"))
    cluster.world.kill(owners[2])
    cluster.run(300)
    cluster.put(owners[0], flags=m.DURABLE)
    cluster.world.start(owners[2])
    cluster.run(30)
    assert not any(cluster.disk(name).get(HINTS, SKEY) for name in cluster.world.hosts)
    cluster.world.lose_power(owners[2], 0)
    assert cluster.holds(owners[2])


def test_crash_with_interval_durability_loses_nothing_but_is_unclean() -> None:
    cluster = FaultSimulatedRing(durability="interval", interval_ms=10_000)
    cluster.put()
    cluster.world.kill("n2")
    assert cluster.holds("n2")
    assert cluster.disk("n2").unclean


def test_read_error_crashes_the_node_which_then_recovers() -> None:
    cluster = FaultSimulatedRing()
    cluster.put()
    cluster.play("unreadable", "n2", for_ms=100)
    cluster.get("n2")
    assert cluster.world.marks["died of its disk"] == 1
    cluster.run(1_000)
    assert cluster.get("n2").response is not None


@pytest.mark.parametrize("kept", [True, False])
def test_failed_fsync_crashes_the_node_and_may_lose_its_batch(kept: bool) -> None:
    cluster = FaultSimulatedRing()
    cluster.play("fsync", "n1", for_ms=5_000, hold=kept)
    op = cluster.put("n1")
    assert op.response is None
    assert cluster.world.marks["died of its disk"] == 1
    assert [cluster.holds(name) for name in ("n1", "n2", "n3")] == [kept, True, True], (
        "the write was replicated before the fsync"
    )


def test_failed_store_keeps_failing_until_restart() -> None:
    disk = Disk()
    disk.put(OBJECTS, b"k", b"v")
    disk.commit()
    disk.fail_reads()
    assert disk.get(OBJECTS, b"k") == b"v", "reads from outside the node still work"
    disk.stepping = True
    for _ in range(2):
        with pytest.raises(StoreFailed):
            disk.get(OBJECTS, b"k")
    with pytest.raises(StoreFailed):
        disk.commit()
    disk.crash()
    assert disk.get(OBJECTS, b"k") == b"v"


def test_full_disk_rejects_puts_but_allows_reads_and_deletes() -> None:
    cluster = FaultSimulatedRing()
    cluster.put()
    cluster.play("full", "n1", for_ms=800)
    refused = cluster.put("n1")
    assert refused.response is None
    assert not refused.maybe_applied
    assert cluster.get("n1").response is not None
    assert (
        cluster.ask(m.Put, PutParams(0, 0, m.SLOPPY | m.DELETE, 0, b""), "n1", KEY).response
        is not None
    )
    cluster.run(800)
    assert cluster.put("n1").response is not None


def test_replica_with_a_full_disk_misses_a_large_write_and_catches_up() -> None:
    cluster = FaultSimulatedRing(nodes=4)
    owners = cluster.world.table.owners(int.from_bytes(SKEY[:2], "big"))
    cluster.play("full", owners[2], for_ms=400)
    assert cluster.put(owners[0], size=2_000).response is not None
    assert not cluster.holds(owners[2])
    cluster.run(3_000)
    assert cluster.holds(owners[2])
    assert cluster.world.unsettled() == ("", "")


# --- Data loss limits -----------------------------------------------------------------------------


def test_simultaneous_disk_losses_are_limited_by_w() -> None:
    for w, allowed in ((1, 0), (2, 1), (3, 2)):
        cluster = FaultSimulatedRing(nodes=5)
        cluster.put("n1")
        cluster.run(200)
        limits = LossLimits(cluster.world, w)
        for name in ("n4", "n5"):  # the wiped node stays down, so it cannot catch up
            if limits.may_lose(name):
                cluster.world.wipe(name)
        assert len(limits._lost) == (allowed if w > 1 else 1)


def test_next_disk_loss_waits_until_the_wiped_node_has_caught_up() -> None:
    cluster = FaultSimulatedRing()
    cluster.put()
    limits = LossLimits(cluster.world, 2)
    assert limits.may_lose("n1")
    cluster.world.wipe("n1")
    assert not limits.may_lose("n2"), "n1 has not caught up"
    cluster.world.start("n1")
    cluster.run(1_500)
    cluster.world.wipe("n3")
    assert limits.may_lose("n2"), "n1 has caught up"


def test_a_wiped_node_that_has_not_found_its_ring_has_not_caught_up() -> None:
    cluster = FaultSimulatedRing()
    cluster.put()
    limits = LossLimits(cluster.world, 2)
    assert limits.may_lose("n1")
    cluster.world.wipe("n1")
    cluster.world.network.cut([("n2", "n1"), ("n3", "n1")], hold=False)
    cluster.world.start("n1")
    cluster.run(500)
    assert not limits.may_lose("n2")


def test_the_copy_on_a_removed_node_does_not_permit_the_loss_of_the_other():
    cluster = FaultSimulatedRing()
    cluster.world.kill("n3")
    cluster.put("n1")
    cluster.world.census.wishes["n2"] = DesiredStatus(2, REMOVED, 1, 0)
    assert not LossLimits(cluster.world, 2).may_lose("n1")


def test_corruption_may_hit_every_disk_but_not_the_same_key() -> None:
    cluster = FaultSimulatedRing()
    keys = [ring.full_key(b"sim", b"%d" % i) for i in range(3)]
    for key in keys:
        cluster.put(key=key)
    limits = LossLimits(cluster.world, 2)
    storage_keys = [ring.storage_key(key, 4) for key in keys]
    for name, storage_key in zip(("n1", "n2", "n3"), storage_keys, strict=True):
        assert limits.may_corrupt(name, storage_key)
        cluster.world.rot(name, OBJECTS, storage_key, 20, 1)
    assert not limits.may_corrupt("n2", storage_keys[0])
    assert not limits.may_lose("n2")


def test_row_may_be_lost_only_if_all_other_replicas_have_it() -> None:
    cluster = FaultSimulatedRing()
    cluster.world.doom("n1", "after commit", 5_000)
    cluster.put("n1")
    limits = LossLimits(cluster.world, 2)
    assert not limits.may_forget("n1", OBJECTS, SKEY)
    cluster = FaultSimulatedRing()
    cluster.put("n1")
    assert LossLimits(cluster.world, 2).may_forget("n1", OBJECTS, SKEY)


def test_silent_rollback_is_allowed_only_if_the_node_issued_no_dots_since() -> None:
    cluster = FaultSimulatedRing()
    cluster.put("n1")
    snapshots = {name: cluster.disk(name).snapshot() for name in ("n1", "n2")}
    cluster.put("n1")
    cluster.run(100)
    limits = LossLimits(cluster.world, 2)
    assert not limits.may_roll_back("n1", snapshots["n1"])
    assert limits.may_roll_back("n2", snapshots["n2"])


def test_simulated_operator_force_removes_all_lost_replicas_when_no_quorum_remains() -> None:
    """Of two lost replicas, only one has been removed. A move needs three of the four.

    If the other were counted as alive, only one would be force-removed and the partition would wait
    forever.
    """
    world = FaultSimulatedRing(nodes=6, config=replace(CONFIG, n=4)).world
    first, second = world.table.owners(0)[:2]
    changes = StepRunner(world, LossLimits(world, 3), (Step(0, "remove", (first,)),))
    world.run_until(world.now_ms + 1)
    world.destroy_host(second)
    world.run_until(world.now_ms + 1_000)
    assert world.census.status(first) == REMOVED
    assert world.census.inside(second)
    assert not world.census.forced(first)
    changes.remove_lost_nodes()
    assert [name for name in (first, second) if world.census.forced(name)] == [first, second]
    world.run_until(world.now_ms + 5_000)
    assert world.unsettled() == ("", "")


# --- Forced branches ------------------------------------------------------------------------------


def run_forcing(name: str, seed: int) -> dict[str, int]:
    """Return the marks of a run that forces this branch as often as allowed."""
    scenario = short(seed)
    report = run(
        replace(
            scenario,
            nodes=5,
            config=replace(scenario.config, n=3, r=0, w=0),
            forced=((name, force.POINTS[name].chance),),
            singly=False,
            load_ms=2_000,
            kinds=("kill", "full", "split", "pause"),
            every_ms=200,
            longest_ms=500,
        )
    )
    assert not report.violations, "\n" + report.story()
    return report.marks


@pytest.mark.heavy
@pytest.mark.parametrize("runs_min", slow_after(1, [1, 3]))
@pytest.mark.parametrize("name", [name for name in force.POINTS if name != "purge beside hints"])
def test_forced_branch_is_taken_and_violates_no_invariant(name: str, runs_min: int) -> None:
    taken = 0
    for seed in range(1, 20):
        taken += run_forcing(name, seed).get(f"forced {name}", 0)
        if taken and seed >= runs_min:
            break
    assert taken > 0


@pytest.mark.heavy
def test_forcing_purges_beside_hints_violates_no_invariant() -> None:
    """This point needs deadlines that are short enough for a purge."""
    for seed in range(1, 20):
        scenario = replace(deletes(seed), forced=(("purge beside hints", 1.0),))
        report = run(scenario, tracing=False, brief=True)
        assert not report.violations
        if report.marks.get("forced purge beside hints"):
            return
    pytest.fail("no sweep met a hint")


def test_sites_are_added_without_forced_branches() -> None:
    scenario = replace(short(1), nodes=2, sites=("eu", "us"), load_ms=100, kinds=(), broken=())
    config = replace(scenario.config, n=1, r=0, w=0, partitions=2, first_site="eu")
    forced = (("register lost", 1.0), ("asks first", 1.0))
    report = run(replace(scenario, config=config, forced=forced), tracing=False, brief=True)
    assert not report.violations
    assert report.marks["forced asks first"]


def test_forced_branches_are_restored_after_a_run() -> None:
    def methods() -> list[Any]:
        return [getattr(point.owner, point.method) for point in force.POINTS.values()]

    before = methods()
    everything = tuple((name, point.chance) for name, point in force.POINTS.items())
    run(replace(short(1), forced=everything, load_ms=300))
    assert methods() == before


def test_forcing_probabilities_cover_all_points_within_their_limits() -> None:
    scenario = [dict(force.draw_chances(random.Random(seed))) for seed in range(60)]
    assert {name for chances in scenario for name in chances} == set(force.POINTS)
    assert all(
        0 < chance <= force.POINTS[name].chance
        for chances in scenario
        for name, chance in chances.items()
    )


# --- Permanent failures ---------------------------------------------------------------------------


def with_broken(*broken: tuple[str, str], nodes: int = 5) -> Draw:
    scenario = short(1)
    profile = scenario.habits[0]
    assert profile is not None
    return replace(
        scenario,
        nodes=nodes,
        broken=broken,
        core_ms=500,
        kinds=(),
        weather=NetworkConditions(),
        load_ms=2_000,
        config=CONFIG,
        forced=(),
        habits=(replace(profile, pinned=""),),
    )


@pytest.mark.parametrize("how", ["dead", "paused", "deaf", "mute", "flapping"])
def test_healthy_nodes_converge_and_serve_with_a_permanently_broken_host(how: str) -> None:
    report = run(with_broken(("n1", how)))
    assert not report.violations, "\n" + report.story()
    assert report.marks[f"broken for ever: {how}"] == 1
    assert report.marks["the core came to rest without the others"] == 1


@pytest.mark.heavy
def test_healthy_nodes_that_do_not_converge_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HintDelivery, "run", lambda self, now_ms, slowed=1.0: None)
    scenario = replace(
        with_broken(("n1", "dead")), seed=2, kinds=("kill",), every_ms=200, longest_ms=500
    )
    violations = [violation for violation in run(scenario).violations if violation.number == "I9"]
    assert any("the core of" in violation.text for violation in violations)


def test_permanent_failures_leave_every_partition_enough_replicas() -> None:
    cluster = FaultSimulatedRing(nodes=3)
    scenario = with_broken(("n1", "dead"), ("n2", "dead"), nodes=3)
    phase = LivenessPhase(scenario, cluster.world)
    phase.begin()
    assert list(phase.broken) == ["n1"]
    cluster = FaultSimulatedRing(nodes=3)
    cluster.world.wipe("n2")
    cluster.world.start("n2")
    phase = LivenessPhase(scenario, cluster.world)
    phase.begin()
    assert phase.core == ["n1", "n3"] or not phase.broken, "n2 does not count toward reads yet"


# --- Profiles -------------------------------------------------------------------------------------


@pytest.mark.parametrize("profile", sorted(PROFILES))
def test_scenario_depends_only_on_its_seed_and_profile(profile: str) -> None:
    assert PROFILES[profile](11) == PROFILES[profile](11)
    assert PROFILES[profile](11) != PROFILES[profile](12)
    assert PROFILES[profile](11).profile == profile


def test_default_profile_runs_long_enough_and_covers_all_faults_and_extremes() -> None:
    scenario = [PROFILES["default"](seed) for seed in range(400)]
    assert all(one.load_ms >= 20_000 for one in scenario)
    assert {one.nodes for one in scenario} == {3, 4, 5, 6, 7}
    assert {kind for one in scenario for kind in one.kinds} == set(KINDS)
    assert {how for one in scenario for _, how in one.broken} == {
        "dead",
        "paused",
        "deaf",
        "mute",
        "flapping",
    }
    for name, values in EXTREMES.items():
        assert {getattr(one.config, name) for one in scenario} >= set(values), name


def test_data_loss_faults_require_w_of_at_least_two() -> None:
    for seed in range(300):
        scenario = PROFILES["default"](seed)
        if set(scenario.kinds) & set(LOSSES):
            assert scenario.copies >= 2
            assert scenario.w >= 2


def test_every_kind_of_fault_can_be_described_in_a_timeline() -> None:
    for kind in KINDS:
        host, text = describe_fault("fault", (kind, "n2", 250, [], False, 7))
        assert host == "n2"
        assert ("all nodes" if kind == "blackout" else "n2") in text
