"""Performs `restart`, `upgrade` and `downgrade`, one host at a time."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from dynamo.admin.consequences import Risk
from dynamo.admin.errors import Unhealthy
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import join_words
from dynamo.core.version import OLDEST_SUPPORTED
from dynamo.operations.hosts import changes, plan_rolling, wheels
from dynamo.operations.hosts.model import (
    HostError,
    HostState,
    HostUnreachable,
    Kind,
    RingView,
    Step,
)
from dynamo.operations.hosts.observe import observe_host
from dynamo.operations.hosts.ring import verify
from dynamo.operations.hosts.run import CHECKS, Run
from dynamo.operations.hosts.wheels import Wheel

# How old a change to its files must be for a node's `start_problem` to reflect it.
START_CHECK_S = 5


class RollingOptions(NamedTuple):
    wait_s: float  # for a healthy ring after each host
    wheel: Wheel | None = None
    backups: Path = Path("backups")


def roll(run: Run, names: Sequence[str], options: RollingOptions) -> None:
    """Restart the hosts of these nodes, by default all members, and install the wheel, if any."""
    goal = plan_rolling.Goal(run.options.action, run.options.skipped)
    if options.wheel:
        goal = goal._replace(release=options.wheel.release, checksum=options.wheel.checksum)
        plan_rolling.check_wheel(goal)
    ring = _first_view(run, names)
    selected = plan_rolling.select_hosts(names, ring)
    if options.wheel:
        plan_rolling.check_formats(goal, ring)
        plan_rolling.check_running_releases(goal, ring, [*chain(*selected.values())])
    unlocked = _lock(run, selected, ring)
    # The commands of an interrupted run have ended meanwhile.
    first_view, ring = ring, run.ring.optional_view()
    hosts = [observe_host(run.hosts.to(host), nodes) for host, nodes in selected.items()]
    if options.wheel:
        _check_releases(run, goal, ring or first_view, hosts, unlocked)
    plan = plan_rolling.plan_rolling(hosts, goal, ring)
    for host, progress in plan.progress.items():
        if progress == plan_rolling.DONE:
            run.reporter.say(f"{host} already runs this wheel.")
    # A dry run cannot predict the state of the ring once the stopped hosts are back.
    is_incomplete = plan_rolling.STOPPED in plan.progress.values()
    checks = (Kind.TRY_WHEEL, Kind.CHECK_FILES) if is_incomplete else CHECKS
    roller = _Roller(run, options, hosts)
    try:
        run.perform(plan.steps, roller.handlers(), checks)
    finally:
        roller.remove_trials()
    if not run.options.dry_run and (versions := run.ring.describe_versions()):
        run.reporter.say(versions)


def _first_view(run: Run, names: Sequence[str]) -> RingView | None:
    if names and all("@" in name for name in names):
        return run.ring.optional_view()
    try:
        return run.ring.view()
    except DynamoError as error:
        hint = "If no node responds, name each node with its host, as in n1@10.0.0.1"
        raise HostError(f"no member list: {error}", hint=hint) from error


def _lock(run: Run, selected: Mapping[str, Sequence[str]], ring: RingView | None) -> list[str]:
    """Lock the hosts, and return those that are not selected and could not be locked."""
    for host, names in selected.items():
        try:
            run.hosts.to(host)
        except HostUnreachable as error:
            if ring is None or any(map(ring.is_responding, names)):
                raise
            raise HostUnreachable(
                f"{host} seems to be down, because {join_words(names)} did not respond either: "
                f"{str(error).removesuffix(f'. {error.hint}')}",
                hint="Bring it back, or see `dynamo docs disaster-recovery`. To continue without "
                "it, name the other nodes, and add --skip health",
            ) from None
    unlocked = []
    for host in plan_rolling.hosts_to_lock(selected, ring):
        try:
            run.lock([host])
        except HostError as error:
            if host in selected:
                raise
            effect = f"another run on {host} would not be noticed: {error}"
            run.reporter.warn(Risk(effect, "Make sure that nobody else restarts nodes meanwhile"))
            unlocked.append(host)
    return unlocked


def _check_releases(
    run: Run,
    goal: plan_rolling.Goal,
    ring: RingView | None,
    selected: Sequence[HostState],
    unlocked: Sequence[str],
) -> None:
    """Check the selected hosts, and those of the other members as far as they can be reached."""
    others, concerns_all = [], plan_rolling.concerns_all_members(goal)
    names = {name for host in selected for name in host.names}
    if ring and concerns_all and (rest := [x for x in ring.members if x not in names]):
        for host, nodes in plan_rolling.select_hosts(rest, ring).items():
            if host not in unlocked:
                with suppress(HostError):
                    others.append(observe_host(run.hosts.to(host), nodes))
    plan_rolling.check_releases(goal, ring, selected, others)
    if ring is None and concerns_all:
        effect = "no node responds, so only the releases on the named hosts were checked"
        advice = f"Make sure that any other member has {OLDEST_SUPPORTED} or later"
        run.reporter.warn(Risk(effect, advice))


class _Roller:
    """The steps of a rolling restart."""

    def __init__(self, run: Run, options: RollingOptions, hosts: Sequence[HostState]) -> None:
        self._run, self._options, self._say = run, options, run.reporter.say
        self._hosts = {host.address: host for host in hosts}
        self._trials: list[str] = []  # the hosts that may have one
        self._is_outage_accepted = False

    def handlers(self) -> dict[Kind, Callable[[Step], None]]:
        return {
            Kind.CHECK_HEALTH: self._run.check_health,
            Kind.TRY_WHEEL: self._try_wheel,
            Kind.CHECK_FILES: self._check_files,
            Kind.BACK_UP: self._back_up,
            Kind.CHECK_QUORUM: self._check_before_stop,
            Kind.RESTART: self._restart,
            Kind.INSTALL: self._restart,
            Kind.AWAIT_HEALTH: self._await_health,
            Kind.FINISH: self._finish,
        }

    def remove_trials(self) -> None:
        for host in self._trials:
            with suppress(HostError):  # the next run removes it
                wheels.remove_trial(self._run.hosts.to(host))

    def _try_wheel(self, step: Step) -> None:
        run, wheel = self._run, self._options.wheel
        assert wheel is not None
        self._say(f"Trying {wheel.release} on {step.host}.")
        self._trials.append(step.host)
        with run.reporter.progress() as progress:
            changed = wheels.try_wheel(
                run.hosts.to(step.host), self._hosts[step.host], wheel, progress
            )
        run.outcome.dependencies[step.host] = changed
        for package, installed, new in changed:
            self._say(f"{step.host} needs {package} {new}, and has {installed or 'none'}.")
        if not changed:
            self._say(f"{step.host} keeps all its dependencies.")

    def _observe(self, step: Step) -> tuple[HostState, RingView | None]:
        """Return the present state, in which the running nodes have checked their files."""
        host = observe_host(self._run.hosts.to(step.host), step.nodes)
        ages = [node.files_age_s for node in host.nodes if node.is_running]
        if ages and min(ages) < START_CHECK_S and "files" not in self._run.options.skipped:
            time.sleep(START_CHECK_S - max(0, min(ages)))
        ring = self._run.ring.optional_view()
        plan_rolling.check_membership(host, ring)
        return host, ring

    def _check_files(self, step: Step) -> None:
        self._check_startable(*self._observe(step))

    def _check_startable(self, host: HostState, ring: RingView | None) -> None:
        connection = self._run.hosts.to(host.address)
        dynamo = wheels.TRIAL_DYNAMO if self._options.wheel else changes.DYNAMO
        errors = {x: changes.check_installed_files(connection, x, dynamo) for x in host.names}
        plan_rolling.check_startable(host, ring, errors)

    def _check_before_stop(self, step: Step) -> None:
        """Check the host's files again, because hours may have passed, and then the quorum."""
        run, (host, ring) = self._run, self._observe(step)
        running = [node.name for node in host.nodes if node.is_running]
        if not running:
            return
        if "files" not in run.options.skipped:
            self._check_startable(host, ring)
        if "quorum" not in run.options.skipped:
            if ring is None:
                ring = run.ring.view()  # says why the ring cannot be checked
                plan_rolling.check_membership(host, ring)
            if loss := self._quorum_loss(running, ring):
                hint = "See `dynamo docs restart-and-upgrade#if-a-step-fails`"
                raise Unhealthy(f"{step.host} was not stopped: {loss}", hint=hint)
        elif ring is not None and not self._is_outage_accepted:
            loss = ""
            with suppress(DynamoError):
                loss = self._quorum_loss(running, ring)
            if loss:
                run.reporter.accept_risk(Risk(loss, "Requests fail until the host is back"))
                self._is_outage_accepted = True

    def _quorum_loss(self, names: Sequence[str], ring: RingView) -> str:
        members = [name for name in names if name in ring.members]
        return self._run.ring.quorum_loss(members) if members else ""

    def _back_up(self, _: Step) -> None:
        run, wheel = self._run, self._options.wheel
        assert wheel is not None
        name = f"before-{wheel.release}-{time.strftime('%Y%m%d-%H%M%S')}"
        directory = self._options.backups / name
        self._say(f"Backing up the ring into {directory}.")
        with run.reporter.progress() as progress:
            run.ring.back_up(directory, progress)
            summary = verify(directory, progress)
        self._say(summary)
        run.outcome.backup = str(directory)

    def _restart(self, step: Step) -> None:
        run, wheel = self._run, self._options.wheel
        run.check_locks()
        self._say(f"Restarting {' '.join(step.nodes)} on {step.host}.")
        install = wheels.install_commands(wheel) if wheel else ""
        try:
            changes.restart_nodes(run.hosts.to(step.host), step.nodes, run.options.action, install)
        except KeyboardInterrupt:  # the installation continues, and then removes its own trial
            self._trials = [host for host in self._trials if host != step.host]
            raise

    def _await_health(self, _: Step) -> None:
        self._run.ring.await_health(self._options.wait_s, self._run.reporter.waiting())

    def _finish(self, step: Step) -> None:
        changes.finish_host(self._run.hosts.to(step.host), step.nodes)
