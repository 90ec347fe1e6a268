"""Decides whether a start creates its ring (see `dynamo.server.startup.permit`).

A permit on the workstation is no proof of a new ring, because the directory may be an old copy. It
is used only if nothing shows that the ring exists. One node gets it, and the others join that node.
Once the ring exists, its permits are deleted on the workstation and on the hosts.

A `memory` node is exempt. It keeps its permit, which only names its ring.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from dynamo.operations.hosts.model import HostState, NodeState, Placement


class PermitPlan(NamedTuple):
    """What a run does with the permits of one ring."""

    nodes: tuple[str, ...]  # those that the run is about
    creator: str  # the node that gets a permit, or ""
    on_workstation: Sequence[Path]
    on_hosts: Sequence[tuple[str, str]]  # the address of a host, and the name of its node


def choose_creator(placements: Sequence[Placement]) -> Placement | None:
    """Return the node that would create the ring, if there is a permit."""
    durable = [x for x in placements if x.files.is_durable and x.files.members]
    return next((x for x in durable if x.files.permit or x.node.has_permit), None)


def has_held_ring(host: HostState, node: NodeState, ring_id: str) -> bool:
    """Whether a member may have run on its host, even if a disk is missing there now."""
    if ring_id in host.started_rings:
        return True
    if node.ring.id not in ("", ring_id):  # a node of another ring has this name
        return False
    # A permit arrives before the other files, and a node deletes it before it serves.
    has_files = node.data.has_data or (node.has_config and node.ring.id == ring_id)
    return node.is_running or (has_files and not node.has_permit)
