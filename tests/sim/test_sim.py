"""The simulator: seeds that must pass, and its own machinery. `test_bugs` covers injected bugs.

    python -m pytest tests/sim/test_sim.py --seed N          one seed, with its timeline on failure
    python -m pytest tests/sim/test_sim.py --seeds 2000      the first 2000
    python -m pytest tests/sim/test_sim.py --seeds 500..700  a range

Without these options, it runs 10 fixed seeds, and 5 fresh ones derived from the date and the
commit. The coverage test runs 22 more, or 200 with `-m slow`. Turn a failing seed into a
regression test before fixing the bug.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from datetime import date
from hashlib import blake2b
from typing import Any

import pytest
from msgspec import structs

from dynamo.cli.simulator.single_seed import core_lines
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, Params, PutParams
from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.sim import bugs
from dynamo.sim.bugs.registry import Patcher
from dynamo.sim.campaigns.rare_states import RARE_STATES, missed
from dynamo.sim.checkers.convergence import only_copy
from dynamo.sim.checkers.history import Violation
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.clients.workload import Caller
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.failures.faults import KINDS, schedule
from dynamo.sim.hardware.machine import AFTER_COMMIT, BEFORE_COMMIT, WHILE_SENDING
from dynamo.sim.hardware.network import Network, NetworkConditions, across, one_way
from dynamo.sim.runs import simulation
from dynamo.sim.runs.profiles import PROFILES, in_turn
from dynamo.sim.runs.profiles import short as draw
from dynamo.sim.runs.simulation import Draw, Report
from tests.support import ROOT
from tests.support.repetitions import slow_after
from tests.support.rings.simulated.config import CONFIG


def run(what: int | Draw) -> Report:
    """Run a short scenario. Campaigns run the long ones."""
    return simulation.run(draw(what) if isinstance(what, int) else what)


QUICK, FRESH, SEEDS_MAX = 10, 5, 200
# Together these reach every state that seeds 10 to 59 do. If they no longer do, more seeds run.
VARIED = (10, 11, 13, 17, 20, 21, 25, 27, 29, 30, 31, 32, 35, 36, 38, 41, 42, 45, 49, 54, 57, 58)
FRESH_FROM = 1_000_000  # keeps fresh seeds apart from those that are run by hand
LIMITS = ("pending_ops_max", "pending_bytes_max", "siblings_max", "timeout_ms_max")


def fresh_seed(index: int) -> int:
    """Return a seed that depends on the date and the commit, so that runs try new scenarios."""
    commit = subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    ).stdout
    name = f"{date.today()}/{commit.strip()}".encode()
    return FRESH_FROM + int.from_bytes(blake2b(name, digest_size=4).digest(), "big") + index


def seeds_of(config: pytest.Config) -> list[Any]:
    """Return the seeds selected by the command-line options."""
    one, many = config.getoption("--seed"), config.getoption("--seeds")
    if one is not None:
        return [one]
    if many is None:
        return [0, *(pytest.param(x, marks=pytest.mark.thorough) for x in range(1, QUICK))]
    first, dots, last = many.partition("..")
    return list(range(int(first), int(last) + 1)) if dots else list(range(int(first)))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", seeds_of(metafunc.config))


def clean_run(seed: int) -> Report:
    """Run a seed, and fail with its timeline if it violates an invariant."""
    report = simulation.run(draw(seed), tracing=False)
    assert not report.violations, f"seed {seed}:\n{run(seed).story()}"
    return report


def test_seed_violates_no_invariant(seed: int) -> None:
    clean_run(seed)


@pytest.mark.heavy
@pytest.mark.parametrize("index", range(FRESH))
def test_fresh_seed_violates_no_invariant(index: int) -> None:
    clean_run(fresh_seed(index))


@pytest.mark.heavy
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "seeds_min", [len(VARIED), pytest.param(SEEDS_MAX, marks=pytest.mark.slow)]
)
def test_seeds_are_clean_and_cover_most_rare_states(seeds_min: int) -> None:
    allowed = len(RARE_STATES) // 10  # the rarest states need campaigns of thousands of seeds
    marks: Counter[str] = Counter()
    for count, seed in enumerate(dict.fromkeys([*VARIED, *range(QUICK, QUICK + SEEDS_MAX)]), 1):
        marks.update(clean_run(seed).marks)
        if count >= seeds_min and len(missed(marks)) <= allowed:
            break
    assert len(missed(marks)) <= allowed, missed(marks)


def test_seeds_schedule_every_kind_of_fault() -> None:
    """`test_sim_faults` checks that each kind is injected."""
    faults = [fault for seed in range(SEEDS_MAX) for fault in simulation.faults_of(draw(seed))]
    assert set(KINDS) - {fault.kind for fault in faults} == set()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_simulation_covers_ninety_percent_of_the_core() -> None:
    draws = [in_turn(number) for number in range(60)]
    draws += [PROFILES[name](number) for name in ("returns", "clones") for number in range(8)]
    # One setup per injected bug.
    made_for = {id(entry.trigger): entry for entry in bugs.BUGS.values()}
    draws += [entry.tailored(number) for number, entry in enumerate(made_for.values())]
    lines = core_lines()
    with lines:
        for scenario in draws:
            simulation.run(scenario, tracing=False)
    counts = lines.counts().values()
    done, there = sum(done for done, _ in counts), sum(there for _, there in counts)
    assert done >= 0.9 * there, f"{done} of {there}: {lines.missed()}"


@pytest.mark.heavy
@pytest.mark.parametrize("number", slow_after(2, range(6)))
def test_every_operation_succeeds_without_faults(number: int) -> None:
    """Without faults, message loss or tight limits, nothing times out or is rejected."""
    scenario = draw(number)
    usual = {name: getattr(Config(), name) for name in LIMITS}
    habits = tuple(
        replace(profile, weights={**profile.weights, "quit": 0, "pile": 0, "borrow": 0}, hasty=0.0)
        for profile in scenario.habits
        if profile is not None
    )
    report = run(
        replace(
            scenario,
            kinds=(),
            weather=NetworkConditions(),
            forced=(),
            broken=(),
            habits=habits,
            config=replace(scenario.config, **usual),
        )
    )
    assert not report.violations, "\n" + report.story()
    assert report.ops["info"] == 0
    assert report.ops["fail"] == 0
    assert report.retry_siblings == 0


# --- Determinism (I16) ----------------------------------------------------------------------------

DIGEST = (
    "import sys; from dynamo.sim.runs import profiles, simulation; "
    "print(simulation.run(profiles.short(int(sys.argv[1]))).digest)"
)


@pytest.mark.thorough
@pytest.mark.parametrize("number", slow_after(1, [1, 3, 7]))
def test_seed_gives_the_same_run_under_any_hash_seed(number: int) -> None:
    digests = [
        subprocess.run(
            [sys.executable, "-c", DIGEST, str(number)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        ).stdout.strip()
        for hash_seed in ("1", "2")
    ]
    assert digests[0] == digests[1] == run(number).digest


@pytest.mark.heavy
def test_different_seeds_give_different_runs() -> None:
    assert run(4).digest != run(5).digest


# --- The network ----------------------------------------------------------------------------------

FRAME = ("a", 1, 0, [])


def still(**conditions: Any) -> Network:
    return Network(
        random.Random(1), NetworkConditions(**{"delay_ms": 5, "jitter_ms": 0, **conditions})
    )


def test_healthy_link_delivers_once_after_its_delay() -> None:
    assert still().send(100, "a", "b", FRAME) == [(105, "a", "b", FRAME)]


def test_cut_link_drops_frames_in_one_direction() -> None:
    network = still()
    network.cut(one_way(["a"], ["b"]), hold=False)
    assert network.send(100, "a", "b", FRAME) == []
    assert len(network.send(100, "b", "a", FRAME)) == 1
    assert network.mend(200, one_way(["a"], ["b"]), hold=False) == []
    assert len(network.send(300, "a", "b", FRAME)) == 1


def test_holding_link_delivers_its_frames_when_restored() -> None:
    network = still()
    network.cut([("a", "b")], hold=True)
    assert network.send(100, "a", "b", FRAME) == []
    assert network.mend(900, [("a", "b")], hold=True) == [(905, "a", "b", FRAME)]


def test_link_cut_twice_must_be_restored_twice() -> None:
    network = still()
    for _ in range(2):
        network.cut([("a", "b")], hold=True)
    network.send(100, "a", "b", FRAME)
    assert network.mend(200, [("a", "b")], hold=True) == []
    assert len(network.mend(300, [("a", "b")], hold=True)) == 1


def test_heal_restores_all_links_and_releases_held_frames() -> None:
    network = still(loss=1.0)
    network.cut(across([["a"], ["b", "c"]]), hold=True)
    network.send(100, "a", "c", FRAME)
    assert [delivery[1:3] for delivery in network.heal(500)] == [("a", "c")]
    assert len(network.send(600, "a", "b", FRAME)) == 1


def test_client_request_is_never_duplicated() -> None:
    network = still(double=1.0, replay=1.0)
    assert len(network.send(100, "c0", "a", FRAME, again=False)) == 1
    assert len(network.send(100, "a", "b", FRAME)) == 2


# --- The world ------------------------------------------------------------------------------------

KEY = ring.full_key(b"sim", b"k")


class InFlightSimulatedRing:
    """A healthy simulated ring of three nodes and one client, after startup."""

    def __init__(self, **how: Any) -> None:
        network = Network(random.Random(1), NetworkConditions())
        self.world = CheckedWorld(5, ["n1", "n2", "n3"], CONFIG, network, Oracle(), **how)
        self.client = Caller("c0", self.world, random.Random(2))
        for name in self.world.hosts:
            self.world.start(name)
        self.run(300)

    def run(self, ms: int) -> None:
        self.world.run_until(self.world.now_ms + ms)

    def ask(self, kind: int, params: Params, node: str, timeout_ms: int = 100) -> Op:
        op = Op(kind, KEY, self.world.now_ms + timeout_ms, params, tries=1, pin=node)
        self.client.submit(op, lambda op: None)
        self.world.uids[op.put_id] = "v"
        self.world.attend(self.client)
        return op

    def put(self, node: str, **how: int) -> Op:
        return self.ask(m.Put, PutParams(0, 0, m.SLOPPY, 0, b"\0v"), node, **how)

    def held_by(self) -> list[str]:
        storage_key = ring.storage_key(KEY, CONFIG.partitions)
        return [n for n, host in self.world.hosts.items() if host.disk.get(OBJECTS, storage_key)]


def test_put_is_acknowledged_and_stored_on_all_replicas() -> None:
    cluster = InFlightSimulatedRing()
    op = cluster.put("n1")
    cluster.run(20)
    assert op.response is not None
    assert cluster.held_by() == ["n1", "n2", "n3"]
    assert cluster.world.unsettled() == ("", "")


def test_crash_before_commit_leaves_only_the_replicated_rows() -> None:
    cluster = InFlightSimulatedRing()
    cluster.world.doom("n1", BEFORE_COMMIT, 50)
    op = cluster.put("n1")
    cluster.run(20)
    assert cluster.world.hosts["n1"].node is None
    assert cluster.held_by() == ["n2", "n3"]
    cluster.run(300)
    assert op.done
    assert op.response is None
    assert cluster.world.hosts["n1"].node is not None


def test_crash_after_commit_leaves_a_row_that_replicates_later() -> None:
    cluster = InFlightSimulatedRing()
    cluster.world.doom("n1", AFTER_COMMIT, 50)
    op = cluster.put("n1")
    cluster.run(20)
    assert cluster.held_by() == ["n1"]
    cluster.run(1_000)
    assert op.response is None
    assert cluster.held_by() == ["n1", "n2", "n3"]


def test_crash_while_sending_reaches_only_some_replicas() -> None:
    reached = []
    for split in range(8):
        cluster = InFlightSimulatedRing()
        cluster.world._rng.seed(split)
        cluster.world.doom("n1", WHILE_SENDING, 500)
        cluster.put("n1")
        cluster.run(20)
        reached.append(len(cluster.held_by()))
    assert min(reached) < 3
    assert max(reached) > 1


def test_wiped_disk_is_refilled_by_other_replicas() -> None:
    cluster = InFlightSimulatedRing()
    cluster.put("n1")
    cluster.run(20)
    cluster.world.wipe("n2")
    assert cluster.held_by() == ["n1", "n3"]
    assert not only_copy(cluster.world.hosts, "n1")
    cluster.world.start("n2")
    cluster.run(1_000)
    assert cluster.held_by() == ["n1", "n2", "n3"]
    assert cluster.world.unsettled() == ("", "")


def test_only_copy_detects_a_row_on_a_single_disk() -> None:
    cluster = InFlightSimulatedRing()
    cluster.world.doom("n1", AFTER_COMMIT, 5_000)
    cluster.put("n1")
    cluster.run(20)
    assert only_copy(cluster.world.hosts, "n1")
    assert not only_copy(cluster.world.hosts, "n2")


def test_paused_node_drops_requests_that_expired_meanwhile() -> None:
    cluster = InFlightSimulatedRing()
    # N1 needs an earlier frame to estimate a frame's age.
    cluster.ask(m.Get, GetParams(1, 0, 0), "n1")
    cluster.run(20)
    cluster.world.pause("n1")
    op = cluster.put("n1", timeout_ms=100)
    cluster.run(400)
    assert op.done
    cluster.world.resume("n1")
    cluster.run(400)
    assert cluster.held_by() == []


@pytest.mark.thorough
def test_encoding_frames_does_not_change_the_run() -> None:
    plain, encoded = (run(replace(draw(4), encode=encode)) for encode in (False, True))
    assert plain.ops == encoded.ops
    assert not plain.violations
    assert not encoded.violations


def test_an_acknowledgement_is_checked_against_the_disks() -> None:
    cluster = InFlightSimulatedRing()
    world, oracle = cluster.world, cluster.world.oracle
    write = oracle.begin_write(KEY, "v", 0, world.now_ms)
    op = cluster.put("n1")
    cluster.run(20)
    request = m.Put(99, 0, KEY, 1, 0, m.BLIND, b"", op.put_id, 0, m.ALL, 0, 0, 0, b"")
    world.watch_put("c0", write, request)
    world._before_response("c0", m.PutOk(99, b"", [], [], [], b""))
    assert oracle.violations == []
    world.hosts["n3"].disk.delete(OBJECTS, ring.storage_key(KEY, CONFIG.partitions))
    world._before_response("c0", m.PutOk(99, b"", [], [], [], b""))
    assert [violation.number for violation in oracle.violations] == ["I12"]


@pytest.mark.parametrize(
    ("w", "pw", "flags", "expected"),
    [(m.ALL, 0, m.SLOPPY, []), (m.ALL, 0, 0, ["I12"]), (1, m.ALL, m.SLOPPY, ["I12"])],
)
def test_a_hint_counts_only_toward_a_sloppy_w(
    w: int, pw: int, flags: int, expected: list[str]
) -> None:
    cluster = InFlightSimulatedRing()
    world, oracle = cluster.world, cluster.world.oracle
    write = oracle.begin_write(KEY, "v", 0, world.now_ms)
    op = cluster.put("n1")
    cluster.run(20)
    disk, storage_key = world.hosts["n3"].disk, ring.storage_key(KEY, CONFIG.partitions)
    held = disk.held(storage_key)
    disk.delete(OBJECTS, storage_key)
    disk.held = lambda *_: held  # as if the row were a hint
    request = m.Put(99, 0, KEY, 1, 0, m.BLIND, b"", op.put_id, 0, 0, 0, 0, 0, b"")
    world.watch_put("c0", write, structs.replace(request, w=w, pw=pw, flags=flags))
    world._before_response("c0", m.PutOk(99, b"", [], [], [], b""))
    assert [violation.number for violation in oracle.violations] == expected


# --- Scenarios and fault schedules ----------------------------------------------------------------


def test_scenario_depends_only_on_its_seed() -> None:
    assert draw(11) == draw(11)
    assert draw(11) != draw(12)


def test_one_seed_in_eight_encodes_its_frames() -> None:
    assert sum(draw(seed).encode for seed in range(80)) == 10


def test_disks_are_wiped_only_if_w_is_at_least_two() -> None:
    for seed in range(300):
        scenario = draw(seed)
        if "wipe" in scenario.kinds:
            copies = min(scenario.config.n, scenario.nodes)
            assert copies >= 2
            assert (scenario.config.w or copies // 2 + 1) >= 2


def test_fault_schedule_is_deterministic_and_has_every_kind() -> None:
    def one() -> list[Any]:
        return schedule(random.Random(3), KINDS, ["n1", "n2", "n3"], ["c0"], 60_000, 100, 500)

    assert one() == one()
    assert {fault.kind for fault in one()} == set(KINDS)


@pytest.mark.thorough
def test_failure_report_has_the_scenario_timeline_and_replay_command() -> None:
    with bugs.BUGS["nothing-superseded"].injected():
        seed, report = next((x, each) for x in range(20) if (each := run(x)).violations)
    story = report.story()
    assert f"seed {seed} (short):" in story
    assert "covers it" in story
    assert story.endswith(f"replay: dynamo sim replay {seed} --profile short")


@pytest.mark.heavy
@pytest.mark.parametrize("number", slow_after(2, range(6)))
def test_range_reads_and_watches_hold_under_faults(number: int) -> None:
    report = run(PROFILES["groups"](number))
    assert not report.violations, report.story()
    assert report.marks["watch delivered a state"]


def test_a_violation_names_a_grouped_key_readably() -> None:
    key = groups.prefix(b"sim", b"ada") + sort_keys.encode(-3)
    assert str(Violation("I18", key, "is missed")) == "I18 ada/-3: is missed"


def test_every_injected_bug_matches_the_signatures_it_replaces() -> None:
    for entry in bugs.BUGS.values():
        with entry.injected():
            pass
    with pytest.raises(TypeError, match=r"merge takes \['mine', 'theirs'\]"):
        Patcher().set(dvv, "merge", lambda one, other: one)
