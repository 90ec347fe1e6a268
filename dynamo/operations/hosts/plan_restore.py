"""Decides which nodes a restore must restore, and whether it continues an earlier run.

A node that has run since it was restored may no longer hold the backup. It is accepted only as part
of a restore that has not finished.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dynamo.admin.consequences import Risk
from dynamo.admin.suggest import unbroken
from dynamo.client.formatting import join_words
from dynamo.operations.hosts.model import HostRefused, Kind, NodeState, Placement, Step
from dynamo.operations.hosts.plan_permits import PermitPlan

EMPTY, RESTORED, STARTED, OTHER_DATA = "empty", "restored", "started", "other data"


class BackupPart(NamedTuple):
    """A node's part of a backup. `run` is empty if its manifest has none."""

    run: str
    checksum: str  # of its manifest


class RestorePlan(NamedTuple):
    steps: list[Step]
    restored: list[str]  # the nodes that an earlier run has restored
    risk: Risk | None


def data_state(node: NodeState, part: BackupPart) -> str:
    """Classify a node's data directory."""
    data = node.data
    is_identified = bool(part.run) or node.restoring == part.checksum
    if is_identified and data.restored_run == part.run:
        return STARTED if data.has_run or node.is_running else RESTORED
    return OTHER_DATA if data.has_data or node.is_running else EMPTY


def _is_unfinished(nodes: Sequence[NodeState], parts: Mapping[str, BackupPart]) -> bool:
    """Whether an earlier restore of this backup has yet to start some nodes, or to record that."""
    states = {data_state(node, parts[node.name]) for node in nodes}
    is_recorded = any(node.restoring == parts[node.name].checksum for node in nodes)
    if states == {STARTED}:  # if a node has stopped since, the record is outdated
        return is_recorded and all(node.is_running for node in nodes)
    return is_recorded


def plan_restore(
    placements: Sequence[Placement],
    parts: Mapping[str, BackupPart],
    permits: Sequence[PermitPlan] = (),
) -> RestorePlan:
    """Return the steps that restore every node before any starts. Raises HostRefused."""
    states = {x.node.name: data_state(x.node, parts[x.node.name]) for x in placements}
    is_unfinished = _is_unfinished([x.node for x in placements], parts)
    refused = (OTHER_DATA,) if is_unfinished else (OTHER_DATA, STARTED)
    if occupied := [x for x in placements if states[x.node.name] in refused]:
        raise data_refusal(occupied, parts)

    def steps_for(kind: Kind, selected: Sequence[Placement]) -> list[Step]:
        return [Step(kind, x.files.host, (x.files.name,)) for x in selected]

    stopped = [x for x in placements if not x.node.is_running]
    steps = steps_for(Kind.CHECK_FILES, stopped)
    steps += [Step(Kind.DELETE_PERMITS, nodes=plan.nodes) for plan in permits]
    steps += steps_for(Kind.COPY_FILES, stopped)
    steps += steps_for(Kind.RESTORE, [x for x in placements if states[x.node.name] == EMPTY])
    steps += steps_for(Kind.START, placements) + steps_for(Kind.FINISH, placements)
    risk = None
    if started := [name for name, state in states.items() if state == STARTED]:
        risk = Risk(
            f"this continues an interrupted restore, and keeps any later changes on "
            f"{join_words(started)}",
            "To discard them, repeat the command once it has finished, and follow its advice",
        )
    return RestorePlan(steps, [name for name, state in states.items() if state != EMPTY], risk)


def data_refusal(occupied: Sequence[Placement], parts: Mapping[str, BackupPart]) -> HostRefused:
    """Return the error for nodes whose data a restore would have to replace."""
    reasons, commands = [], []
    for placement in occupied:
        host, node = placement.host, placement.node
        if data_state(node, parts[node.name]) == STARTED:
            reasons.append(f"{node.name} has run on {host.address} since it was restored")
        else:
            reasons.append(f"{node.name} has data on {host.address}")
        sudo, data = "sudo " if host.uses_sudo else "", node.data.path
        stop = f"{sudo}systemctl stop dynamo@{node.name}"
        move = f"{sudo}mv -T --backup=numbered {data} {data}.old"
        command = unbroken(f"ssh {'-t ' if sudo else ''}{host.login} '{stop} && {move}'")
        commands.append(f"\n  {command}")
    return HostRefused(
        f"{'; '.join(reasons)}. To keep that data, use `dynamo hosts start` instead. To replace it "
        f"with the backup, first run:{''.join(commands)}",
        code="already_exists",
    )
