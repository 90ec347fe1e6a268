"""Runs one seed through all phases.

    draw      generate the ring, settings, network conditions, faults and clients
    calm      bursts of puts form batches, which faults then interrupt (`calm_stretches`)
    safety    clients work while faults are injected
    liveness  some hosts stay broken, and the others must make progress (`liveness`)
    healing   all faults end, all nodes run, and clients have stopped
    rest      hints drain and replicas converge, within a time derived from the settings
    space     with finite disks, large puts succeed again (`disk_space`)
    reading   every key is read from all its replicas
    verdict   the oracle compares the results with the client history
    drill     further faults test what the admin tools report (`drill`)
    restore   several nodes are restored from backups that missed a purge (`restore_drill`)
    loss      the replicas of a partition lose a table (`loss_drill`)

Each concern has its own random generator derived from the seed, so changing one (fewer clients, no
faults) does not affect the others.
"""

from __future__ import annotations

import random
import traceback
from contextlib import suppress
from dataclasses import dataclass

from dynamo.core.antientropy.scrub import Scrub
from dynamo.core.base.frames import DelayEstimator
from dynamo.sim.admin.operators import Operator, Step, StepRunner
from dynamo.sim.checkers.crdts import crdt_checker
from dynamo.sim.checkers.handoff import HandoffChecker
from dynamo.sim.checkers.lag import LagChecker
from dynamo.sim.checkers.lww import install
from dynamo.sim.checkers.oracle import Oracle, StopRun, Violation
from dynamo.sim.checkers.performance import DrainChecker, LatencyChecker
from dynamo.sim.checkers.ring_time import RingTimeChecker
from dynamo.sim.clients.actions import BUCKETS, choose
from dynamo.sim.clients.watchers import WatchClients
from dynamo.sim.clients.workload import LoadPacer, SimClient
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.cluster.world import World
from dynamo.sim.failures.faults import Fault, schedule
from dynamo.sim.failures.force import ForcedBranches
from dynamo.sim.failures.limits import LossLimits
from dynamo.sim.failures.nemesis import Nemesis
from dynamo.sim.hardware.network import Network, NetworkConditions
from dynamo.sim.runs import disk_space, empty_starts, final_checks, restoring
from dynamo.sim.runs.calm_stretches import CalmStretches
from dynamo.sim.runs.evidence import EvidenceRecorder
from dynamo.sim.runs.liveness import LivenessPhase
from dynamo.sim.runs.memoize import Memoized
from dynamo.sim.runs.profiles import draw
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.timeline import tell

__all__ = ["Draw", "Report", "draw", "faults_of", "run"]

TIMELINE_LINES = 60
DRAIN_ROUNDS_MAX = 64  # a client may finish its current action, which for a scan takes a while


@dataclass(slots=True)
class Report:
    """The result of running the scenario `draw` in `world`, with its `violations`.

    Equal runs have the same `digest`. `ops` counts client calls by outcome, `marks` the rare states
    reached, and `retry_siblings` the siblings that retries explain. The run took `steps` steps and
    `events` events in `simulated_ms`, and converged in `rested_ms`, or -1 if it did not.
    """

    draw: Draw
    digest: str
    violations: list[Violation]
    retry_siblings: int
    ops: dict[str, int]
    steps: int
    events: int
    simulated_ms: int
    rested_ms: int
    marks: dict[str, int]
    world: World

    def story(self) -> str:
        """Return a readable failure report."""
        digest = f"digest {self.digest}, " if self.digest else ""
        lines = [self.draw.story(), f"  {digest}ops {self.ops}"]
        lines += [f"  {violation}" for violation in self.violations[:12]]
        key = next((violation.key for violation in self.violations if violation.key), b"")
        if key and not self.world.log:
            # Rerun with a log. That is cheaper than logging every run.
            lines.append(tell(run(self.draw, logging=True).world, key, TIMELINE_LINES))
        if self.draw == draw(self.draw.seed, self.draw.profile):
            seed, profile = self.draw.seed, self.draw.profile
            lines.append(f"replay: dynamo sim replay {seed} --profile {profile}")
        return "\n".join(lines)


def run(
    what: int | Draw, *, logging: bool = False, tracing: bool = True, brief: bool = False
) -> Report:
    """Run a seed or a scenario and check all invariants.

    `logging` records events for `tell`. `tracing` computes the digest. `brief` stops at the first
    violation.
    """
    scenario = draw(what) if isinstance(what, int) else what
    oracle = Oracle(scenario.cuts, brief)
    world = _world_of(scenario, oracle)
    world.logging, world.tracing = logging, tracing
    rested_ms = -1
    clients: list[SimClient] = []
    with Memoized(), ForcedBranches(world, scenario.forced) as forced:
        try:
            watches = _load(scenario, world, forced, clients)
            rested_ms = _await_convergence(scenario, world)
            if scenario.unmounts and rested_ms >= 0:
                empty_starts.restart_unmounted(world)
                _await_convergence(scenario, world)
            if scenario.disk_bytes and rested_ms >= 0:
                disk_space.check_puts(world, scenario.rest_ms)
                _await_convergence(scenario, world)
            watches.check()
            final_checks.check_all(
                world, lambda: _await_convergence(scenario, world), scenario.rest_ms
            )
            crdts = crdt_checker(world)  # a drill removes the checkers
            disks = {name: host.disk for name, host in world.hosts.items()}
            if scenario.drills and not oracle.violations:
                from dynamo.sim.runs.drill import Drill  # it loads the admin package

                Drill(world, _convergence_limit_ms(scenario, world)).run()
            if not oracle.violations:
                wiped = [name for name in disks if world.hosts[name].disk is not disks[name]]
                restoring.check_restore(world, crdts, wiped)
            if scenario.drills and scenario.buries and not oracle.violations:
                from dynamo.sim.runs.restore_drill import RestoreDrill

                RestoreDrill(world, _convergence_limit_ms(scenario, world)).run()
            if scenario.drills and not oracle.violations:
                from dynamo.sim.runs.loss_drill import LossDrill

                LossDrill(world, _convergence_limit_ms(scenario, world)).run()
        except StopRun:
            pass
        except Exception as error:  # an exception from a node or client is a violation too
            where = traceback.extract_tb(error.__traceback__)[-1]
            text = f"{type(error).__name__} in {where.name}, line {where.lineno}: {error}"
            with suppress(StopRun):
                oracle.accuse("N0", b"", text)
    world.note_all_stats()
    ops: dict[str, int] = {}
    for client in clients:
        for status, count in client.counts.items():
            ops[status] = ops.get(status, 0) + count
    return Report(
        scenario,
        world.digest,
        oracle.violations,
        oracle.retry_siblings,
        ops,
        world.steps,
        world.events,
        world.now_ms,
        rested_ms,
        world.marks,
        world,
    )


def _world_of(scenario: Draw, oracle: Oracle) -> CheckedWorld:
    """Create a world with the hosts of the first site, and the checkers of the scenario."""
    seed = scenario.seed
    network = Network(random.Random(f"{seed}/network"), scenario.weather)
    network.sites = dict(zip(scenario.names, scenario.sites, strict=False))
    network.site_delay_ms = scenario.site_delay_ms
    world = CheckedWorld(
        seed,
        network.in_site(network.site_of("n1"), scenario.names),
        scenario.config,
        network,
        oracle,
        encode=scenario.encode,
        split=scenario.split,
        notice_lost=scenario.notice_lost,
        work_ms=scenario.work_ms,
        durability=scenario.durability,
        interval_ms=scenario.interval_ms,
        sync_ms=scenario.sync_ms,
        disk_bytes=scenario.disk_bytes,
        drift=scenario.drift,
        zones=scenario.zones,
        wall_spread_ms=scenario.wall_spread_ms,
    )
    for name, host in world.hosts.items():
        host.reset_wall(host.wall_ms + dict(scenario.wrong_clock).get(name, 0))
    world.buries, world.faultless = scenario.buries, scenario.faultless
    world.reports_long_steps = scenario.reports_long_steps
    counts = [step.weight for step in scenario.steps if step.verb == "replicas" and step.weight]
    world.census.n_min = min([scenario.copies, *counts])
    world.census.n_max = max([scenario.config.n, *counts])
    world.census.is_recreatable = scenario.is_recreatable
    world.judges = [*world.judges, EvidenceRecorder(world), RingTimeChecker(world)]
    if scenario.checks_handoff:
        world.judges = [*world.judges, HandoffChecker(world)]
    if scenario.checks_drain:
        world.judges = [*world.judges, DrainChecker(world)]
    if scenario.sites:
        world.judges = [*world.judges, LagChecker(world)]
    return world


def faults_of(scenario: Draw) -> tuple[Fault, ...]:
    """Return the scenario's faults, with times relative to the first operation."""
    if scenario.faults is not None:
        return scenario.faults
    return tuple(
        schedule(
            random.Random(f"{scenario.seed}/faults"),
            scenario.kinds,
            scenario.names,
            [f"c{i}" for i in range(len(scenario.habits))],
            scenario.load_ms - scenario.core_ms,
            scenario.every_ms,
            scenario.longest_ms,
        )
    )


def _load(
    scenario: Draw, world: CheckedWorld, forced: ForcedBranches, clients: list[SimClient]
) -> WatchClients:
    """Run the clients through the fault and liveness phases, until all have finished."""
    if scenario.interrupts_first_start:
        empty_starts.interrupt_first_start(world)
        _await_convergence(scenario, world)
    for name in world.hosts:
        world.start(name)
    world.network.conditions = NetworkConditions()
    world.run_until(world.now_ms + 300)  # let all nodes hear from each other
    with forced.suspended():
        _add_sites(scenario, world)
    _install_buckets(scenario, world)
    nemesis = Nemesis(world, scenario.singly, w=0)
    changes = StepRunner(world, nemesis.limits, ())
    if scenario.stretches:
        stretches = CalmStretches(scenario, world, nemesis, changes)
        clients += stretches.clients
        with forced.suspended():
            stretches.run()
    world.network.conditions = scenario.weather
    began_ms = world.now_ms
    until_ms = began_ms + scenario.load_ms
    pace = LoadPacer(began_ms, [x.pace_ms for x in scenario.habits if x and x.pace_ms] or [1])
    for i, profile in enumerate(scenario.habits):
        rng = random.Random(f"{scenario.seed}/client/{i}")
        if profile is not None:
            client = SimClient(f"c{i}", profile, world, rng, until_ms)
            client.pace = pace
            clients.append(client)
            client.begin(began_ms + rng.randrange(50), choose)
    watches = WatchClients(world, scenario.watchers, scenario.load_ms, scenario.faultless)
    faults = [fault._replace(at_ms=began_ms + fault.at_ms) for fault in faults_of(scenario)]
    if scenario.checks_latency and faults:
        world.judges = [*world.judges, LatencyChecker(world, faults[0].at_ms, faults[0].for_ms)]
    nemesis.add(faults)
    changes.add(scenario.steps)
    if scenario.broken and not scenario.step_count:
        world.run_until(until_ms - scenario.core_ms)
        forced.stop()
        changes.stop()
        nemesis.stop()
        _liveness_phase(scenario, world, until_ms)
    else:
        _drain(world, until_ms)
        forced.stop()
        changes.stop()
        nemesis.stop()
    changes.remove_lost_nodes()
    if scenario.broken and scenario.step_count and _await_convergence(scenario, world) >= 0:
        _liveness_phase(scenario, world, until_ms)
    world.oracle.nothing_open(world.now_ms)
    return watches


def _install_buckets(scenario: Draw, world: CheckedWorld) -> None:
    """Set the properties of the buckets that the clients use."""
    actions = {action for profile in scenario.habits if profile for action in profile.weights}
    for action, buckets in BUCKETS.items():
        if action in actions or (action == "many" and scenario.stretches):
            for bucket, properties in buckets.items():
                install(world, bucket, properties)


def _add_sites(scenario: Draw, world: CheckedWorld) -> None:
    """Add the sites other than the first, each with the founding N, and wait until they serve."""
    for number, site in enumerate(list(dict.fromkeys(scenario.sites))[1:]):
        names = tuple(world.network.in_site(site, scenario.names))
        for name in names:
            world.add_host(name, site)
            world.start(name)
        step = Step(0, "replicas", names, weight=scenario.config.n, site=site)
        operator = Operator(world, step, -1 - number)
        operator.begin()
        while operator.busy:
            world.run_until(world.now_ms + 50)
        if not operator.task:
            world.oracle.accuse("I10", b"", f"a healthy ring did not accept the site {site}")
    if scenario.sites:
        _await_convergence(scenario, world)


def _drain(world: CheckedWorld, until_ms: int) -> None:
    """Run to the end of the load, and until clients know the outcomes of their operations.

    This happens before healing. Overdue operations are not waited for.
    """
    world.run_until(until_ms)
    for _ in range(DRAIN_ROUNDS_MAX):
        world.run_until(max(world.oracle.last_due_ms(), world.now_ms) + 50)
        if world.oracle.last_due_ms() < world.now_ms:
            return


def _liveness_phase(scenario: Draw, world: CheckedWorld, until_ms: int) -> None:
    phase = LivenessPhase(scenario, world)
    alone = phase.begin()
    _drain(world, until_ms)
    if alone:
        disk_space.fit_live_data(world)
        if phase.await_convergence(_convergence_limit_ms(scenario, world)):
            phase.serve()
    phase.end()


def _convergence_limit_ms(scenario: Draw, world: CheckedWorld) -> int:
    """Return the time that a healed ring may take to converge, including all repairs."""
    # Frames that are still delayed.
    recovery_ms = scenario.config.suspicion_ms + scenario.weather.straggle_ms
    if "freeze" in scenario.kinds:
        recovery_ms += 2 * DelayEstimator.WINDOW_MS  # until peers adjust to a frozen clock
    if scenario.step_count or scenario.sites:  # a new change must finish at its rate limit
        recovery_ms += 30_000 + 100 * scenario.config.partitions
        size = max(host.disk.object_bytes for host in world.hosts.values())
        recovery_ms += 1_000 * size * scenario.step_count // scenario.config.transfer_bytes_per_s
    trips = len(world.oracle.keys()) // min(
        scenario.config.hint_batch, scenario.config.exchange_rows
    )
    return scenario.rest_ms + recovery_ms + trips * 20 * scenario.nodes


def _speed_up_scrubs(world: CheckedWorld) -> list[Scrub]:
    """Speed up all scrubs, because a ring with undetected corruption has not converged."""
    scrubs = [host.node.components.scrub for host in world.hosts.values() if host.node is not None]
    for scrub in scrubs:
        scrub.hurry()
    return scrubs


def _await_convergence(scenario: Draw, world: CheckedWorld, may_force: bool = True) -> int:
    """Run until the ring converges. Return the time taken, or -1 if it does not converge."""
    began_ms = world.now_ms
    limit_ms = _convergence_limit_ms(scenario, world)
    scrubs = _speed_up_scrubs(world)
    disk_space.fit_live_data(world)
    if scenario.weather.straggle:
        # Frames from the fault phase are still in flight. Those from earlier boots can make peers
        # ignore a node that lost its disk and boot counter, for one suspicion timeout.
        world.run_until(began_ms + scenario.weather.straggle_ms + scenario.config.suspicion_ms)
    while True:
        world.run_until(world.now_ms + 50)
        if world.clones.start_over():
            scrubs = _speed_up_scrubs(world)
        number, why = world.unsettled()
        if not number and not any(scrub.hurried for scrub in scrubs):
            return world.now_ms - began_ms
        if world.now_ms - began_ms > limit_ms:
            if may_force and StepRunner(world, LossLimits(world), ()).force_advised_removals():
                return _await_convergence(scenario, world, may_force=False)
            world.oracle.accuse(number, b"", f"not at rest after {limit_ms} ms: {why}")
            return -1
