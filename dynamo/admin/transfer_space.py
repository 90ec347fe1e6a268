"""Compares the data that a ring change moves to each node with that node's disk space.

The admin client does this, because nodes do not know each other's disks. It assumes that partitions
have equal sizes. Space that a node releases does not count, because it returns only after a
compaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from dynamo.admin import suggest
from dynamo.admin.connection import QUERY_TIMEOUT_S, AdminConnection
from dynamo.admin.consequences import FULL_DISK, Risk
from dynamo.client.errors import AccessDenied
from dynamo.client.formatting import join_words, natural_order, size_text
from dynamo.core.base import reports
from dynamo.net.addresses import Address

RESERVE_BYTES, RESERVE_SHARE = 1 << 30, 0.05  # as in `storage.space_policy`
SHORTAGES_SHOWN = 12
# Partitions differ in size, and a store keeps recent rows both in its log and in its tables.
MARGIN = 1.25

Statuses = Mapping[str, reports.Status]


# --- before a change ------------------------------------------------------------------------------


def add_space(
    connection: AdminConnection, members: Mapping[str, reports.Member], plan: reports.Plan
) -> None:
    """Add `space` and its warnings to a plan. Nodes that are down are not asked."""
    places = {name: x["address"].rpartition(":") for name, x in members.items() if x["address"]}
    nodes = {
        name: Address(host, int(port))
        for name, (host, _, port) in places.items()
        if plan["moves"] and members[name]["state"] != "down"
    }
    plan["space"] = space_needed(plan, fetch_statuses(connection, nodes))
    plan["warnings"] = [*space_warnings(plan["space"]), *plan["warnings"]]


def fetch_statuses(connection: AdminConnection, nodes: Mapping[str, Address]) -> Statuses:
    """Ask nodes for their status. The wait is short, even if the command's timeout is long."""
    with suppress(AccessDenied):
        timeout = min(connection.query_timeout, QUERY_TIMEOUT_S)
        replies = connection.transport.status(nodes, reports.STATUS, timeout)
        # The address of a former member may belong to another node now.
        return {name: reply for name, reply in replies.items() if reply["node"] == name}
    return {}


def space_needed(plan: reports.Plan, statuses: Statuses) -> list[reports.PlanSpace]:
    """Return the bytes that each file system receives, and its room for them."""
    gains = {node["node"]: node["replicas_gained"] for node in plan["nodes"]}
    size = _partition_bytes(plan, statuses)
    in_memory = {name for name, x in statuses.items() if x["durability"] == "memory"}
    receivers = [name for name, count in gains.items() if count * size and name not in in_memory]
    disks = {name: disk for name, status in statuses.items() if (disk := status["disk"])}
    return [
        {
            "nodes": names,
            "bytes": round(size * sum(gains[name] for name in names)),
            "room_bytes": min((_room(statuses[x]) for x in names if x in disks), default=None),
        }
        for names in _by_file_system(sorted(receivers, key=natural_order), disks)
    ]


def _partition_bytes(plan: reports.Plan, statuses: Statuses) -> float:
    """Estimate the size of one replica of a partition on disk.

    The plan's own estimate is the fallback: it ignores compression, and may miss large values.
    """
    sizes = sorted(
        disk["used"]["data_bytes"] / node["replicas_now"]
        for node in plan["nodes"]
        if node["replicas_now"] and node["node"] in statuses
        if (disk := statuses[node["node"]]["disk"]) and disk["used"]["keys"]
    )
    return sizes[len(sizes) // 2] if sizes else plan["bytes"] / max(1, plan["moves"])


def _room(status: reports.Status) -> int:
    """Return the bytes that a node can store before it rejects writes."""
    disk = status["disk"]
    if not disk or not status["writable"]:
        return 0
    # `room_bytes` follows a sudden fall of the free space only after some seconds.
    reserve = min(RESERVE_BYTES, int(RESERVE_SHARE * disk["size_bytes"]))
    return max(0, min(disk["room_bytes"], disk["free_bytes"] - reserve))


def _by_file_system(names: Iterable[str], disks: Mapping[str, reports.Disk]) -> list[list[str]]:
    """Group the nodes that share a file system. A node whose disk is unknown is alone."""

    def is_shared(one: str, other: str) -> bool:
        if one not in disks or other not in disks:
            return False
        return disks[one]["file_system"] == disks[other]["file_system"]

    groups: list[list[str]] = []
    for name in names:
        if group := next((group for group in groups if is_shared(group[0], name)), None):
            group.append(name)
        else:
            groups.append([name])
    return groups


def _needed_bytes(space: reports.PlanSpace) -> int:
    return round(MARGIN * space["bytes"])


def _missing_bytes(space: reports.PlanSpace) -> int:
    room = space["room_bytes"]
    return 0 if room is None else max(0, _needed_bytes(space) - room)


def _describe_shortage(space: reports.PlanSpace) -> str:
    names, room = space["nodes"], space["room_bytes"]
    needs, disk = ("need", "their shared disk") if names[1:] else ("needs", "its disk")
    return (
        f"{join_words(names)} {needs} {size_text(_needed_bytes(space))} of free space to receive "
        f"about {size_text(space['bytes'])}, but {disk} has "
        f"{f'only {size_text(room)}' if room else 'none'} beyond the reserve"
    )


def space_warnings(spaces: Sequence[reports.PlanSpace]) -> list[str]:
    """Describe each shortage."""
    shortages = list(filter(_missing_bytes, spaces))
    warnings = list(map(_describe_shortage, shortages[:SHORTAGES_SHOWN]))
    if others := [name for x in shortages[SHORTAGES_SHOWN:] for name in x["nodes"]]:
        warnings.append(f"there is also too little disk space on {join_words(others)}")
    return warnings


def unchecked_notes(plan: reports.Plan) -> list[str]:
    """Name the receiving nodes whose disks are unknown, if there are any."""
    if not (unknown := [x for x in plan.get("space", ()) if x["room_bytes"] is None]):
        return []
    return [
        f"the disk space of {join_words(x['nodes'][0] for x in unknown)} is unknown: check that "
        f"{'each' if unknown[1:] else 'it'} has room for about "
        f"{size_text(max(map(_needed_bytes, unknown)))}"
    ]


def check_space(
    connection: AdminConnection, plan: reports.Plan, can_abort: bool, is_allowed: bool = False
) -> None:
    """Report the risk of a plan that does not fit. It needs a flag, unless it is a recovery."""
    if not (shortages := list(filter(_missing_bytes, plan.get("space", ())))):
        return
    names = [name for space in shortages for name in space["nodes"]]
    effect = (
        f"this change needs about {size_text(sum(map(_missing_bytes, shortages)))} more disk "
        f"space on {join_words(names)}. It is likely to stall, and a node whose disk is full "
        "rejects writes"
    )
    way_back = "Free or add disk space, or add nodes"
    if can_abort:
        way_back += (
            ". A rollback may not free a full disk, so start it early: "
            f"{suggest.command('tasks', abort=True)}"
        )
    needs_flag = not is_allowed and not _is_recovery(connection, plan)
    connection.accept_risk(Risk(effect, way_back, FULL_DISK if needs_flag else ""))


def _is_recovery(connection: AdminConnection, plan: reports.Plan) -> bool:
    """Whether a plan removes a node, or replaces one that is down."""
    if any(change["verb"] == "remove" for change in plan["staged"]):
        return True
    replaced = {change["node"] for change in plan["staged"] if change["verb"] == "replace"}
    return bool(replaced and replaced & connection.reported_down(connection.nodes()))


# --- during a change ------------------------------------------------------------------------------


class Shortage(NamedTuple):
    """The nodes that have no space for the data of a running task, and what to do about it."""

    nodes: tuple[str, ...]
    what: str
    fix: str

    def __str__(self) -> str:
        return f"{self.what}; {self.fix}"


def full_nodes(statuses: Statuses) -> list[str]:
    """Return the nodes that have no space beyond their reserve."""
    return [
        name
        for name, status in statuses.items()
        if not status["directory_error"]
        if not status["writable"] or (status["disk"] and not _room(status))
    ]


def transfer_shortage(
    statuses: Statuses, table: reports.Table | None, running: Sequence[reports.Task]
) -> Shortage | None:
    """Find the full nodes that have yet to receive partitions, or the hints of a leaving node."""
    if not running or not table or not (full := full_nodes(statuses)):
        return None
    receivers = {
        name
        for (_, _, current, coming), goal in zip(table["registers"], table["goals"], strict=False)
        for name in goal or coming
        if name not in current
    }
    for name, status in statuses.items():
        if any(task["nodes"].get(name) == "leave" for task in running):
            receivers.update(target for target, count in status["hints"].items() if count)
    if not (names := sorted(receivers.intersection(full), key=natural_order)):
        return None
    task = running[0]
    fix = f"free or add space on {join_words(names)}"
    if _can_abort(task):
        fix += f", or roll the change back: {suggest.command('tasks', task['task'], abort=True)}"
    what = f"{join_words(names)} {'have' if names[1:] else 'has'} no disk space for the transfer"
    return Shortage(tuple(names), what, fix)


def _can_abort(task: reports.Task) -> bool:
    """Whether a task has a change to roll back. A removal, a rebalance and an abort do not."""
    is_of_site = any(change.startswith("the site ") for change in task["changes"])
    return is_of_site or any(verb != "remove" for verb in task["nodes"].values())
