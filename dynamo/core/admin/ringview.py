"""Report a node's view of membership, ownership and tasks.

Replies come from the local cluster state, without side effects. Two nodes may reply differently
until gossip converges; equal "hash" values mean equal views.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache

from dynamo.core.admin.preview import count_text, scatter_of
from dynamo.core.base import reports
from dynamo.core.base.config import Config
from dynamo.core.cluster import goals
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import DOWN, UP
from dynamo.core.cluster.goals import TaskProgress, task_id, task_progress
from dynamo.core.cluster.items import STATUS_NAMES, Task
from dynamo.core.cluster.membership_ops import PeerState, op_of, staged_ops
from dynamo.core.paxos.rules import next_owners
from dynamo.core.quorum.sites import can_move

# For each node that is down, how many of the given partitions still need to sync with it.
Missed = Callable[[Iterable[int]], dict[str, int]]


class RingView:
    """Handles the "members", "tasks" and "table" queries."""

    def __init__(
        self, config: Config, cluster: ClusterState, state: PeerState, missed: Missed
    ) -> None:
        self._config = config
        self._cluster = cluster
        self._state = state
        self._missed = missed

    def _head(self) -> reports.RingVersion:
        return {"node": self._cluster.name, "ring": self._cluster.table.version}

    def members(self) -> reports.Members:
        """Return every known node and the staged changes."""
        cluster = self._cluster
        owners = goals.current_owners(cluster)
        replicas = Counter(name for names in owners for name in names)
        primary = Counter(names[0] for names in owners if names)
        names = dict.fromkeys(sorted((*cluster.records, *cluster.desired_statuses, *replicas)))
        members: list[reports.Member] = []
        for name in names:
            record, desired = cluster.records.get(name), cluster.desired_statuses.get(name)
            applies = cluster.is_applicant(name) and not replicas[name]
            members.append(
                {
                    "node": name,
                    "address": f"{record.host}:{record.client_port}" if record else "",
                    "peer": f"{record.host}:{record.peer_port}" if record else "",
                    "site": cluster.sites.of(name) if desired else "",
                    "zone": record.zone if record else "",
                    "weight": desired.weight if desired else 1,
                    "status": STATUS_NAMES[cluster.status(name)],
                    "can_rejoin": applies,
                    "state": UP if applies else self._state(name),
                    "incarnation": record.incarnation if record else 0,
                    "replicas": replicas[name],
                    "primary": primary[name],
                }
            )
        return {
            **self._head(),
            "hash": f"{cluster.hash:016x}",
            "stable_hash": f"{cluster.stable_hash:016x}",
            "closed": cluster.closed[1] if cluster.closed else "",
            "members": members,
            "staged": [op.report() for op in staged_ops(cluster)[0]],
            "scatter": {
                site: scatter_of(goals.site_table(owners, cluster.sites, site), x.scatter_width)
                for site, x in sorted(cluster.factors.items())
                if x.scatter_width and x.n
            },
        }

    def table(self) -> reports.Table:
        """Return the current and target ownership of every partition."""
        cluster = self._cluster
        return {
            **self._head(),
            "n": cluster.table.n,
            "partitions": cluster.table.partitions,
            "registers": [
                (ownership.ver, ownership.phase, ownership.current, ownership.next)
                for ownership in cluster.table.ownerships
            ],
            "goals": [goal.owners for goal in cluster.goals],
        }

    # --- tasks ------------------------------------------------------------------------------------

    def tasks(self) -> reports.Tasks:
        """Return recently committed changes, newest first."""
        tasks = [
            self._task(number, self._cluster.tasks[number], progress)
            for number, progress in task_progress(self._cluster).items()
        ]
        return {"node": self._cluster.name, "tasks": tasks[::-1]}

    def _task(self, number: int, task: Task, progress: TaskProgress) -> reports.Task:
        here = self._waiting_here(progress)
        return {
            "task": task_id(number),
            "state": progress.state,
            "started_wall_ms": task.started_wall_ms,
            "changes": [text for text in map(_sentence, task.entries) if text],
            "arcs": len(progress.partition_ids),
            "arcs_done": len(progress.partition_ids) - len(progress.unfinished),
            "waiting": self._waiting(number, progress) + here,
            "waiting_here": here,
            "nodes": {
                node: effect
                for op in filter(None, map(op_of, task.entries))
                for node, effect in op.effects().items()
            },
        }

    def _waiting_here(self, progress: TaskProgress) -> list[str]:
        """Return the task's blockers that only this node knows about.

        A replica that lost its disk does not count until it has synced with the others. If one of
        those is permanently down, the partitions stall until an operator forces its removal.
        """
        if progress.state != "running":
            return []
        return [
            f"{self._cluster.name} must first sync {count_text(count)} with {name}, which is down; "
            f"to abandon that node's replicas: dynamo cluster remove {name} --force"
            for name, count in self._missed(progress.unfinished).items()
        ]

    def _waiting(self, number: int, progress: TaskProgress) -> list[str]:
        """Return the reasons why a task is blocked."""
        if progress.state == "superseded":
            return [f"its transfers continue under {task_id(progress.superseded_by)}"]
        if progress.state != "running":
            return []
        silent: Counter[str] = Counter()
        few = 0
        gone: list[str] = []
        too_few = cache(self._too_few)  # many partitions have the same lists
        for partition in progress.unfinished:
            current, goal = (
                self._cluster.table.ownerships[partition].current,
                self._cluster.goals[partition].owners,
            )
            silent.update(name for name in goal if name not in current and self._state(name) != UP)
            if too_few(current, goal):
                few += 1
                gone += [
                    n
                    for n in current
                    if self._cluster.has_departed(n) and not self._cluster.is_force_removed(n)
                ]
        reasons = [
            f"{name} is {self._state(name)}: {count_text(count)} waiting for it"
            for name, count in sorted(silent.items())
        ]
        if few:
            text = f"too few current replicas are responding for {count_text(few)}"
            if gone:  # removed nodes do not count even if they return
                text += (
                    f"; to abandon the missing replicas: dynamo cluster remove {min(gone)} --force"
                )
            reasons.append(text)
        if not progress.unfinished:
            reasons += map(self._leaving, goals.leaving_nodes(self._cluster, number))
        return reasons

    def _leaving(self, name: str) -> str:
        if self._state(name) != DOWN:
            return f"{name} is handing off its remaining data"
        return (
            f"{name} is down and has not finished handing off its data; if it will not come back: "
            f"dynamo cluster remove {name}"
        )

    def _too_few(self, current: tuple[str, ...], goal: tuple[str, ...]) -> bool:
        sites, has_departed = self._cluster.sites, self._cluster.has_departed
        usable = [name for name in current if not has_departed(name) and self._state(name) != DOWN]
        step = next_owners(sites, current, goal, has_departed) or goal
        return not can_move(self._config, sites, current, step, usable)


def _sentence(entry: tuple[str, ...]) -> str:
    """Describe a task entry; "" for internal entries."""
    if entry[0] == goals.ABORT:
        return f"roll back {entry[1]}"
    if entry[0] == goals.REPLAN:
        return "replan after concurrent changes"
    if entry[0] == goals.REBALANCE:
        return "rebalance partitions"
    op = op_of(entry)
    return op.describe() if op else ""
