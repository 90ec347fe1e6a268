"""Decides which hosts a restart, upgrade or downgrade handles, in which order and how."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dynamo.client.formatting import join_words
from dynamo.core.version import OLDEST_SUPPORTED, is_supported
from dynamo.operations.hosts.model import (
    STATE,
    HostRefused,
    HostState,
    Kind,
    RingView,
    Step,
    check_plain,
)
from dynamo.operations.hosts.plan_start import SKIP_FILES, check_not_elsewhere
from dynamo.operations.hosts.releases import is_dynamo, refuses_old_nodes, release_order

RESTART, UPGRADE, DOWNGRADE = "restart", "upgrade", "downgrade"
# The progress of a host. An earlier run has left it STOPPED or STARTED, and has not finished it.
PENDING, STOPPED, STARTED, DONE = "pending", "stopped", "started", "done"
OLDER_RINGS = "`dynamo docs upgrade-notes#older-rings`"


class Goal(NamedTuple):
    """An action, the checks that it skips, and the release and checksum of its wheel."""

    action: str
    skipped: Sequence[str] = ()
    release: str = ""
    checksum: str = ""


class RollingPlan(NamedTuple):
    steps: list[Step]
    progress: dict[str, str]  # by host


def select_hosts(names: Sequence[str], ring: RingView | None) -> dict[str, list[str]]:
    """Group nodes by host. A name is NODE or NODE@HOST, and the default is all members."""
    members = ring.members if ring else {}
    hosts: dict[str, str] = {}
    for word in names or members:
        name, at, host = word.partition("@")
        if not at and name not in members:
            message = f"{name!r} is not one of the members: {join_words(members)}"
            raise HostRefused(message, code="not_found")
        host = host if at else members[name].host
        check_plain(name, host)
        if hosts.setdefault(name, host) != host:
            message = f"{name} is named with two hosts, {hosts[name]} and {host}"
            raise HostRefused(message, code="invalid_request")
    return {host: [name for name in hosts if hosts[name] == host] for host in hosts.values()}


def hosts_to_lock(selected: Mapping[str, Sequence[str]], ring: RingView | None) -> list[str]:
    """Return the selected hosts and those of responding members, in the same order for all runs.

    Two runs thus need a common host, whichever nodes they select, but never that of a dead node.
    """
    names = {name for nodes in selected.values() for name in nodes}
    members = ring.members.items() if ring else ()
    others = {x.host for name, x in members if x.release is not None and name not in names}
    return sorted({*selected, *others})


def check_wheel(goal: Goal) -> None:
    """Reject the wheel of an unsupported release."""
    if not is_supported(goal.release):
        raise HostRefused(
            f"the wheel has {goal.release}, but the oldest supported release is {OLDEST_SUPPORTED}",
            hint="See `dynamo docs upgrade-notes#conditions-for-a-downgrade`",
            code="old_version",
        )


def check_formats(goal: Goal, ring: RingView | None) -> None:
    """Reject a downgrade if any member has data that the previous release cannot read.

    The members that are not selected count too, because they would replicate that data.
    """
    names = [name for name, x in (ring.members.items() if ring else ()) if x.prevents_downgrade]
    if names and not refuses_old_nodes(goal.release):
        raise HostRefused(
            f"nothing was changed, because {goal.release} cannot read the storage format of "
            f"{join_words(names)}",
            hint="See `dynamo docs upgrade-notes#conditions-for-a-downgrade`",
            code="old_version",
        )


def check_running_releases(goal: Goal, ring: RingView | None, names: Sequence[str]) -> None:
    """Reject the installation of a wheel for these nodes if a member runs an old release."""
    old = [
        f"{name} runs {member.release}"
        for name, member in (ring.members.items() if ring else ())
        if member.release and not is_supported(member.release)
        if name in names or concerns_all_members(goal)
    ]
    if old:
        raise _old_ring_refusal(old)


def check_releases(
    goal: Goal, ring: RingView | None, selected: Sequence[HostState], others: Sequence[HostState]
) -> None:
    """Reject the installation of a wheel if a node has, or may have, an old release.

    `others` are the reachable hosts of the members that are not selected, if those matter.
    """
    check_running_releases(goal, ring, [name for host in selected for name in host.names])
    hosts = [*selected, *others]
    old = [
        f"{host.address} has installed {release} for {join_words(host.names)}"
        for host in hosts
        for release in _installed_releases(host)
        if not is_supported(release)
    ]
    if old:
        raise _old_ring_refusal(old)
    if goal.action == UPGRADE and ring and not _has_begun(ring, hosts):
        _check_all_respond(goal, ring, selected)


def concerns_all_members(goal: Goal) -> bool:
    """Whether the releases of the nodes that are not selected matter.

    They do not for a downgrade that undoes an upgrade beside old nodes, made by other means.
    """
    return goal.action == UPGRADE or refuses_old_nodes(goal.release)


def _installed_releases(host: HostState) -> list[str]:
    return [release for package, release in host.packages.items() if is_dynamo(package)]


def _old_ring_refusal(old: Sequence[str]) -> HostRefused:
    return HostRefused(
        f"nothing was changed, because this release needs {OLDEST_SUPPORTED} or later on every "
        f"node: {'; '.join(old)}",
        hint=f"Either upgrade to {OLDEST_SUPPORTED} first, with the commands of "
        f"{OLDEST_SUPPORTED}, or stop all nodes and start them with this release. See "
        f"{OLDER_RINGS}",
        code="old_version",
    )


def _has_begun(ring: RingView, hosts: Sequence[HostState]) -> bool:
    """Whether an upgrade is under way or has ended, so that a refusal would protect nothing."""
    releases = [member.release for member in ring.members.values() if member.release]
    releases += [release for host in hosts for release in _installed_releases(host)]
    return any(map(refuses_old_nodes, releases)) or any(x.unfinished == UPGRADE for x in hosts)


def _check_all_respond(goal: Goal, ring: RingView, selected: Sequence[HostState]) -> None:
    """Reject an upgrade that would leave out a member that is down.

    Whatever its host has installed, the other nodes may remember it with an old release. They
    would then keep features off that the upgraded nodes use.
    """
    if "health" not in goal.skipped and not any(host.unfinished for host in selected):
        return  # the first step waits for all members
    names = {name for host in selected for name in host.names}
    if down := [x for x in ring.members if x not in names and not ring.is_responding(x)]:
        raise HostRefused(
            f"nothing was changed, because {join_words(down)} did not respond, and may have a "
            f"release before {OLDEST_SUPPORTED}",
            hint=f"Start or remove each member that is down. See {OLDER_RINGS}",
            code="node_down",
        )


def check_membership(host: HostState, ring: RingView | None) -> None:
    """Check that a host has these nodes, and that they belong to the ring that is checked."""
    for node in host.nodes:
        if not node.has_config:
            message = f"{host.address} has no {STATE}/{node.name}.toml"
            raise HostRefused(message, hint="Check the host", code="not_found")
        if ring is None:
            continue
        member = ring.members.get(node.name)
        if node.ring.id:
            belongs = node.ring.matches(ring.identity)
        else:  # its secret file is lost
            belongs = member is not None and member.host == host.address
        if not belongs:
            raise HostRefused(
                f"according to its secret file, {node.name} on {host.address} does not belong to "
                "the ring that this command would check",
                hint="Check the host, and --url or DYNAMO_URL",
                code="unsafe",
            )
        check_not_elsewhere(host, node, ring)


def check_startable(host: HostState, ring: RingView | None, errors: Mapping[str, str]) -> None:
    """Reject nodes that would not start. `errors` has the results of `config check`, by node."""
    for node in host.nodes:
        member = ring.members.get(node.name) if ring else None
        problem = errors.get(node.name) or (member.start_problem if member else "")
        if not problem and not node.ring.id:
            problem = "its secret file is missing or corrupt"
        if problem:
            raise HostRefused(
                f"{node.name} would not start again on {host.address} ({problem.rstrip('.')})",
                hint=f"Correct its files. {SKIP_FILES}",
                code="unsafe",
            )


def host_progress(host: HostState, goal: Goal, ring: RingView | None) -> str:
    """Return how far a host has come. Raises HostRefused if the action does not suit it."""
    is_stopped = bool(host.unfinished) and not all(node.is_running for node in host.nodes)
    if goal.action == RESTART:
        if is_stopped and host.unfinished != RESTART:
            message = f"{host.address} is in the middle of an installation"
            raise HostRefused(message, hint="Run upgrade or downgrade")
    else:
        if is_stopped and host.unfinished == RESTART and "backup" not in goal.skipped:
            message = f"{host.address} has not finished a restart, so no backup is possible"
            raise HostRefused(message, hint="Run restart first")
        _check_installation(host, goal)
    if host.unfinished:
        return STOPPED if is_stopped else STARTED
    return DONE if goal.action != RESTART and _runs_wheel(host, goal, ring) else PENDING


def _check_installation(host: HostState, goal: Goal) -> None:
    for name in host.running:
        if name not in host.names:
            message = f"{name} shares the installation on {host.address}"
            raise HostRefused(message, hint=f"Also name it, as {name}@{host.address}")
    for installed in _installed_releases(host):
        if goal.action == UPGRADE and release_order(installed) > release_order(goal.release):
            message = f"{host.address} has the newer release {installed}"
            raise HostRefused(message, hint="See `dynamo docs restart-and-upgrade#downgrading`")


def _runs_wheel(host: HostState, goal: Goal, ring: RingView | None) -> bool:
    """The checksum also tells two builds of one release apart."""
    members = ring.members if ring else {}
    releases = {members[name].release if name in members else None for name in host.names}
    return host.wheel_checksum == goal.checksum and releases == {goal.release.partition("+")[0]}


def plan_rolling(hosts: Sequence[HostState], goal: Goal, ring: RingView | None) -> RollingPlan:
    """Return the steps of a run. It stops no node until all selected ones have been checked."""
    for host in hosts:
        check_membership(host, ring)
    progress = {host.address: host_progress(host, goal, ring) for host in hosts}
    stopped, started, pending = (
        [host for host in hosts if progress[host.address] == state]
        for state in (STOPPED, STARTED, PENDING)
    )
    has_wheel = goal.action != RESTART
    trial = [Kind.TRY_WHEEL] if has_wheel else []
    checks = [*trial, *([] if "files" in goal.skipped else [Kind.CHECK_FILES])]
    restart = [Kind.CHECK_QUORUM, Kind.INSTALL if has_wheel else Kind.RESTART]
    finish = [Kind.FINISH] if "health" in goal.skipped else [Kind.AWAIT_HEALTH, Kind.FINISH]

    # The ring cannot become healthy without these hosts, and the earlier run has backed it up.
    steps = _steps(stopped, [*trial, *restart]) + _steps(stopped, finish)
    if rest := started + pending:
        if "health" not in goal.skipped:
            steps.append(Step(Kind.AWAIT_HEALTH if started else Kind.CHECK_HEALTH))
        steps += _steps(rest, checks)
        if has_wheel and "backup" not in goal.skipped:
            steps.append(Step(Kind.BACK_UP))
        steps += _steps(rest, restart + finish)
    return RollingPlan(steps, progress)


def _steps(hosts: Sequence[HostState], kinds: Sequence[Kind]) -> list[Step]:
    return [Step(kind, host.address, host.names) for host in hosts for kind in kinds]
