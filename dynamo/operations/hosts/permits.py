"""Finds a ring's permits and any sign that it exists, and deletes the permits."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dynamo.admin.consequences import Risk
from dynamo.operations.hosts import changes
from dynamo.operations.hosts.model import HostError, HostState, NodeFiles, Placement, RingView
from dynamo.operations.hosts.node_files import ConfigText
from dynamo.operations.hosts.observe import is_any_listening, observe_host
from dynamo.operations.hosts.plan_permits import PermitPlan, choose_creator, has_held_ring
from dynamo.operations.hosts.run import Run
from dynamo.osutil.fsync import sync
from dynamo.server.startup.permit import permit_file


def plan_permits(
    run: Run, placements: Sequence[Placement], named_ring: RingView | None
) -> list[PermitPlan]:
    """Return a plan for each ring that has a permit. Only `start` can create a ring."""
    plans = []
    for ring_id in dict.fromkeys(x.files.ring.id for x in placements):
        own = [x for x in placements if x.files.ring.id == ring_id]
        hosts = [x.host for x in own if x.files.is_durable]
        creator = choose_creator(own) if run.options.action == "start" else None
        if creator is not None:
            others = _observe_other_members(run, creator.files, own)
            if _ring_exists(run, creator.files, [*(x.host for x in own), *others], named_ring):
                creator = None
            else:
                hosts += others
        on_hosts = [(x.address, x.names[0]) for x in hosts if _has_permit(x, ring_id)]
        if creator is not None:  # a node of an earlier release does not delete its permit
            on_hosts.append((creator.files.host, creator.files.name))
        plan = PermitPlan(
            nodes=tuple(x.files.name for x in own),
            creator=creator.files.name if creator else "",
            on_workstation=_permit_files([x.files for x in own]),
            on_hosts=list(dict.fromkeys(on_hosts)),
        )
        if plan.on_workstation or plan.on_hosts:
            plans.append(plan)
    return plans


def _has_permit(host: HostState, ring_id: str) -> bool:
    (node,) = host.nodes
    return node.has_permit and node.ring.id in ("", ring_id)


def _observe_other_members(
    run: Run, creator: NodeFiles, named: Sequence[Placement]
) -> list[HostState]:
    """Return the hosts of the members that the command does not name, if they can be reached."""
    hosts, names, unreachable = [], {x.files.name for x in named}, set()
    for member in creator.members:
        if member.name in names or member.host in unreachable:
            continue
        try:
            hosts.append(observe_host(run.hosts.to(member.host), [member.name]))
        except HostError as error:
            unreachable.add(member.host)
            run.reporter.say(f"Cannot check whether {member.host} has held the ring: {error}")
    return hosts


def _ring_exists(
    run: Run, creator: NodeFiles, hosts: Sequence[HostState], named_ring: RingView | None
) -> bool:
    if named_ring is not None and named_ring.identity.matches(creator.ring):
        return True
    if any(has_held_ring(host, host.nodes[0], creator.ring.id) for host in hosts):
        return True
    # The workstation may have no route to the peer ports.
    peers = [f"{x.host}:{x.peer_port}" for x in creator.members if x.name != creator.name]
    return is_any_listening(run.hosts.to(creator.host), peers)


def _permit_files(nodes: Sequence[NodeFiles]) -> list[Path]:
    """Return the permits of these nodes, and their copies for the ring's other durable nodes.

    Those of these nodes come last, so that a repeated run still finds the copies.
    """
    permits = {x.permit for x in nodes if x.permit}
    own = [permit_file(Path(x.source)) for x in nodes if x.permit and x.is_durable]
    copies = []
    for directory in {Path(x.source).parent for x in nodes}:
        for file in sorted(directory.glob(permit_file(Path("*")).name)):
            with suppress(OSError):
                if file not in own and file.read_bytes() in permits and not _is_in_memory(file):
                    copies.append(file)
    return copies + own


def _is_in_memory(permit: Path) -> bool:
    config = permit.with_suffix(".toml")
    return config.exists() and not ConfigText(config.read_bytes()).is_durable


def delete_permits(run: Run, plan: PermitPlan) -> None:
    """Delete the permits of a ring that exists. A read-only directory only causes a warning."""
    for host, name in plan.on_hosts:
        changes.delete_permit(run.hosts.to(host), name)
    for file in plan.on_workstation:
        try:
            file.unlink(missing_ok=True)
            sync(file.parent)
        except OSError as error:
            effect = f"cannot delete {file} ({error.strerror}), which could create the ring again"
            run.reporter.warn(Risk(effect, "Delete it yourself"))
