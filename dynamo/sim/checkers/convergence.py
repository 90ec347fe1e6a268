"""Determines whether a ring, or a connected part of it, has converged (is at rest).

At rest, no disk is full, no deliverable hint remains, all running nodes are seen as up, and the
replicas of each partition are equal. When only a part is checked, the other nodes, their hints and
their perceived liveness are ignored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dynamo.core.base.messages import Site
from dynamo.core.cluster.items import IN, LEAVING, LEFT
from dynamo.core.values import dvv
from dynamo.sim.checkers.released_values import unreleased_value
from dynamo.sim.checkers.world_view import WorldState
from dynamo.sim.hardware.machine import Host


def unsettled(world: WorldState, names: Sequence[str]) -> tuple[str, str]:
    """Return the invariant id and reason why these nodes are not at rest, or ("", "")."""
    for name in filter(world.census.inside, names):
        if (disk := world.hosts[name].disk).is_filled:
            return "I32", f"{name} uses {disk.used_bytes} of {disk.size_bytes} bytes of its disk"
    for name in names:
        number, why = _unsettled_node(world, world.hosts[name], names)
        if number:
            return number, why
    number, why = _unfinished_change(world, names)
    if number:
        return number, why
    for partition in range(world.config.partitions):
        roots = {
            name: node.replica.trees.root(partition)
            for name in world.table.owners(partition)
            if name in names and (node := world.hosts[name].node) is not None
        }
        if len(dict.fromkeys(roots.values())) > 1:
            return "I5", f"partition {partition} has differing Merkle roots {roots}"
    if len(names) < len(world.running):
        has_finite_disks = any(host.disk.size_bytes for host in world.hosts.values())
        return unreleased_value(world, names) if has_finite_disks else ("", "")
    return _remaining_tombstone(world, names) if world.buries else ("", "")


def _remaining_tombstone(world: WorldState, names: Sequence[str]) -> tuple[str, str]:
    """Report any remaining key that has only tombstones."""
    for name in filter(lambda name: world.census.status(name) < LEFT, names):
        node = world.hosts[name].node
        for entry in node.replica.expiry_index.page(b"", b"\xff" * 5, 1 << 30) if node else ():
            storage_key = entry.storage_key
            values = dvv.values_of(dvv.decode(node.replica.obj(storage_key))) if node else []
            if values and all(value[dvv.FLAGS] & dvv.TOMBSTONE for value in values):
                kept = {
                    x: y
                    for x, host in world.hosts.items()
                    if host.node
                    for y in [host.node.components.tombstone_gc.view()["kept_by"]]
                    if y
                }
                return "I15", f"{name} still has a tombstone of {storage_key.hex()}, kept by {kept}"
    return "", ""


def _unfinished_change(world: WorldState, names: Sequence[str]) -> tuple[str, str]:
    """Report an unfinished ring change, or nodes that disagree on the cluster state.

    This is skipped for a part of the ring, which cannot finish a change alone.
    """
    if len(names) < len(world.running):
        return "", ""
    states = {name: node.cluster for name in names if (node := world.hosts[name].node) is not None}
    # Departed nodes get no further updates.
    members = [name for name in states if world.census.status(name) < LEFT]
    hashes = {name: states[name].hash for name in members}
    if len(dict.fromkeys(hashes.values())) > 1:
        return "I10", f"nodes disagree on the cluster state: {hashes}"
    cluster = states[members[0]]
    both = zip(cluster.table.ownerships, cluster.goals, strict=True)
    for partition, (ownership, goal) in enumerate(both):
        if ownership.next or (goal.ver and sorted(goal.owners) != sorted(ownership.current)):
            return "I10", f"partition {partition} is at {ownership}, but its goal is {goal.owners}"
        if goal.ver and goal.owners[0] != ownership.current[0]:
            return (
                "I10",
                f"partition {partition} is at {ownership}, but {goal.owners[0]} should be first",
            )
    for name, host in world.hosts.items():
        if host.is_destroyed and world.census.inside(name):
            return "I10", f"{name} is lost but has not been removed"
    for name, status in ((name, world.census.status(name)) for name in names):
        if status == LEAVING:
            return "I10", f"{name} is still leaving"
        node = world.hosts[name].node
        roots = node.replica.trees.roots() if node is not None and status < LEFT else {}
        strays = [partition for partition in roots if name not in cluster.table.writers(partition)]
        if strays:
            return "I10", f"{name} holds rows of partitions {strays}, which it does not own"
    return _wrong_replica_count(world, cluster.site_list())


def _wrong_replica_count(world: WorldState, sites: list[Site]) -> tuple[str, str]:
    """Report a partition whose replicas in a site differ in number from the site's N."""
    members = [name for name in world.running if world.census.status(name) == IN]
    for site in sites:
        nodes = world.network.in_site(site.name, members) if world.network.sites else members
        for partition, ownership in enumerate(world.table.ownerships):
            if sum(name in nodes for name in ownership.current) != min(site.n, len(nodes)):
                return "I10", f"partition {partition} is at {ownership.current}, despite {site}"
    return "", ""


def _unsettled_node(world: WorldState, host: Host, names: Sequence[str]) -> tuple[str, str]:
    node, name = host.node, host.name
    if node is None:
        return "I5", f"{name} is down"
    if node.hints.uncounted:
        return "I9", f"{name} is still counting its hints"
    if world.census.status(name) >= LEFT:
        if node.returning.state_name == "comparing":
            return "I5", f"{name} is out of the ring, and still compares its rows"
        kept = node.hints.counts()
        return ("I9", f"{name} is out of the ring but keeps hints {kept}") if kept else ("", "")
    if not node.ready:
        return "I5", f"{name} is not ready"
    if node.replica.trees.unknown:
        return "I5", f"{name} is still building its Merkle trees"
    hints = {
        hint_target: count
        for hint_target, count in node.hints.counts().items()
        if hint_target in names
    }
    if hints:
        return "I9", f"{name} keeps hints {hints}"
    for peer, state in node.detector.states().items():
        if state != "up" and peer in names and world.census.status(peer) < LEFT:
            return "I5", f"{name} considers {peer} {state}"
    return "", ""


def is_synced(host: Host, partition: int) -> bool:
    """Whether a host's node is running and counts toward R for a partition."""
    return host.node is not None and host.node.replica.trust.counts_toward_r(partition)


def only_copy(hosts: Mapping[str, Host], name: str, only: bytes | None = None) -> bool:
    """Whether this disk has data for any key (or for `only`) that no other disk has."""
    mine = hosts[name].disk
    for storage_key in [only] if only is not None else mine.skeys():
        others: dvv.Clock = []
        for other, host in hosts.items():
            if other != name:
                for obj in host.disk.held(storage_key):
                    others = dvv.merge(others, dvv.decode(obj))
        for obj in mine.held(storage_key):
            if dvv.merge(others, dvv.decode(obj)) != others:
                return True
    return False
