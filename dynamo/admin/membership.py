"""Current and planned membership, moving partitions, and agreement on the ring state.

Queries the nodes that responded to the survey.
"""

from __future__ import annotations

from collections.abc import Set
from functools import cached_property
from typing import Any

from dynamo.admin.changes import is_key_rejected
from dynamo.admin.connection import AdminConnection
from dynamo.admin.survey import Survey
from dynamo.client.formatting import natural_order, plural, sides_text
from dynamo.core.base import reports

COPYING, SWITCHED = 1, 2  # phases of a partition move (see `dynamo.core.cluster.ring`)
GONE = ("left", "removed")
NOT_JOINED = "not in the ring"


class Membership:
    """Every responding node's membership view, with one node's ownership table and tasks."""

    def __init__(
        self,
        views: dict[str, reports.Members],
        table: reports.Table | None,
        tasks: list[reports.Task],
    ) -> None:
        self.views = views
        self.table = table
        self._goals = table["goals"] if table else []
        self._ownerships = table["registers"] if table else []
        self.running = [task for task in tasks if task["state"] == "running"]

    @cached_property
    def members(self) -> dict[str, reports.Member]:
        """Every node the ring knows, of whatever status, as the first view has it."""
        first = next(iter(self.views.values()), None)
        return {member["node"]: member for member in first["members"]} if first else {}

    @property
    def staged(self) -> list[reports.StagedChange]:
        first = next(iter(self.views.values()), None)
        staged = first["staged"] if first else []
        return sorted(staged, key=lambda change: natural_order(change["node"]))

    @property
    def scatter(self) -> dict[str, reports.Scatter]:
        """How widely the replicas are spread, for each site that has a scatter width."""
        first = next(iter(self.views.values()), None)
        return first["scatter"] if first else {}

    @property
    def unjoined(self) -> list[str]:
        """Nodes that the ring has discovered but that have not joined it."""
        names = [
            name
            for name, member in self.members.items()
            if member["status"] == "out" or member["can_rejoin"]
        ]
        return sorted(names, key=natural_order)

    def sides(self, exact: bool = False) -> list[list[str]]:
        """Group responding nodes by ring state hash, largest group first.

        Unless `exact`, this ignores the items that are always being gossiped under load.
        """
        groups: dict[str, list[str]] = {}
        for name in sorted(self.views, key=natural_order):
            view = self.views[name]
            groups.setdefault(view["hash"] if exact else view["stable_hash"], []).append(name)
        return sorted(groups.values(), key=lambda group: (-len(group), natural_order(group[0])))

    @cached_property
    def moving(self) -> list[int]:
        """Partitions that are not yet on their target replicas."""
        goals = self._goals
        partition_ids = []
        for partition, (_, phase, current, _) in enumerate(self._ownerships):
            goal = goals[partition] if partition < len(goals) else ()
            if phase in (COPYING, SWITCHED) or (goal and set(goal) != set(current)):
                partition_ids.append(partition)
        return partition_ids

    def moving_among(self, names: Set[str]) -> list[int]:
        """Return the moving partitions that one of these nodes has yet to receive or hand off."""
        partition_ids = []
        for partition in self.moving:
            _, _, current, coming = self._ownerships[partition]
            goal = self._goals[partition] if partition < len(self._goals) else ()
            if ({*current} ^ {*(goal or coming)}) & names:
                partition_ids.append(partition)
        return partition_ids

    def pending_moves(self, name: str) -> tuple[int, int]:
        """Count the partitions that a node has yet to receive and to hand off."""
        gains = loses = 0
        goals = self._goals
        for partition in self.moving:
            _, _, current, coming = self._ownerships[partition]
            goal = (goals[partition] if partition < len(goals) else ()) or coming
            gains += name in goal and name not in current
            loses += name in current and name not in goal
        return gains, loses

    def zone(self, name: str) -> str:
        """Return a node's zone, or "" if it has none or is unknown."""
        return self.members[name]["zone"] if name in self.members else ""

    def transition(self, name: str) -> str:
        """Return a node's membership transition, such as "joining", or "" if there is none."""
        member = self.members.get(name)
        if member is None:
            return ""
        status = str(member["status"])
        if status == "out":
            return NOT_JOINED
        if status == "leaving" or status in GONE:
            return status
        return "joining" if name in self._joining else ""

    @cached_property
    def _joining(self) -> list[str]:
        """Members added by a running task that still have partitions to receive."""
        return [
            name
            for task in self.running
            for name, verb in task["nodes"].items()
            if verb == "join" and self.pending_moves(name)[0]
        ]

    def change_text(self) -> str:
        """Describe the ring change in progress; "" if there is none."""
        if not self.moving:
            return ""
        count = len(self.moving)
        text = f"{plural(count, 'partition')} of {len(self._ownerships):,} "
        text += "has yet to move" if count == 1 else "have yet to move"
        what = [f"{'; '.join(task['changes'])}, {task['task']}" for task in self.running]
        return text + (f" ({' · '.join(what)})" if what else "")

    def changes(self) -> list[str]:
        """Describe any transfers or departures in progress, or disagreement on the ring state."""
        descriptions = []
        if text := self.change_text():
            descriptions.append(text)
        sides = self.sides()
        if len(sides) > 1 and not self.moving:
            descriptions.append(f"nodes disagree on the ring state: {sides_text(sides)}")
        elif self._leaving and not self.moving:
            descriptions.append(f"waiting for {', '.join(self._leaving)} to finish leaving")
        return descriptions

    @property
    def _leaving(self) -> list[str]:
        return [name for name in self.members if self.transition(name) == "leaving"]

    def changing_nodes(self) -> tuple[str, ...]:
        """Return the nodes that `changes` is about."""
        if self.moving:
            return tuple({name: None for task in self.running for name in task["nodes"]})
        if self._leaving and len(self.sides()) < 2:
            return tuple(self._leaving)
        return tuple(name for side in self.sides() for name in side)

    def rejected_keys(self) -> tuple[str, ...]:
        """Return the nodes that refuse requests because the ring rejects their access keys."""
        return tuple(name for name, view in self.views.items() if is_key_rejected(name, view))

    def refusals(self) -> dict[str, str]:
        """Describe the responding members that refuse client requests, by name."""
        reasons = {}
        for name, view in self.views.items():
            if not view["closed"] or self.transition(name) in (*GONE, NOT_JOINED):
                continue
            own = next((x["status"] for x in view["members"] if x["node"] == name), "")
            if own == "out":  # gossip has not yet brought the commit to this node
                reasons[name] = f"{name} has not yet learned that it has joined the ring"
            else:
                reasons[name] = f"{name} refuses requests: {view['closed']}"
        return reasons


def fetch_membership(connection: AdminConnection, survey: Survey) -> Membership:
    """Fetch membership from all responding nodes, and ownership and tasks from the first."""
    nodes = {name: survey.ring.nodes[name] for name in survey.replies}
    views = (
        connection.transport.status(nodes, reports.MEMBERS, connection.query_timeout)
        if nodes
        else {}
    )
    ordered = {name: views[name] for name in nodes if name in views}
    first = next((name for name, view in ordered.items() if not view["closed"]), None)
    if first is None:
        return Membership(ordered, None, [])
    ordered = {first: ordered[first], **ordered}
    source = {first: nodes[first]}
    table = connection.transport.status(source, reports.TABLE, connection.query_timeout).get(first)
    tasks = connection.transport.status(source, reports.TASKS, connection.query_timeout).get(first)
    return Membership(ordered, table, tasks["tasks"] if tasks else [])


def as_json(membership: Membership) -> dict[str, Any]:
    """Return the membership section of the --json output of `status` and `health`."""
    return {
        "views": membership.sides(),
        "moving": len(membership.moving),
        "tasks": [task["task"] for task in membership.running],
        "staged": membership.staged,
        "outside": membership.unjoined,
    }
