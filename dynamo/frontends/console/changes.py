"""The progress of ring changes, derived from consecutive polls. Performs no I/O.

Nodes report a task's partitions, but not its bytes. The bytes copied are therefore the increase of
the nodes' transfer counters, and the bytes left are estimated from the replicas that have yet to
be copied. Tasks that run at the same time share both in proportion to their unfinished partitions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from dynamo.admin.health.findings import CheckInput
from dynamo.admin.tasks import RUNNING
from dynamo.client.formatting import size_text
from dynamo.core.base import reports

RATE_WINDOW_S = 60  # the time left is extrapolated from the progress in this period
STALLED_S = 30
ENDED_SHOWN_S = 300
BLOCKERS_MAX = 4
RUNNING_FRACTION_MAX = 0.99


def _unfinished(task: reports.Task) -> int:
    return task["arcs"] - task["arcs_done"]


class _Backlog:
    """The work that all running tasks together have left. Sizes are 0 until a row is copied."""

    def __init__(
        self, inputs: CheckInput, running: Sequence[reports.Task], row_bytes: float
    ) -> None:
        survey = inputs.survey
        transfers = [x for reply in inputs.transfers.values() for x in reply["transfers"]]
        partial_rows = sum(x["rows"] for x in transfers if x["what"] == "copy")
        stored_rows = sum(reply["keys"] for reply in survey.replies.values()) - partial_rows
        stored = sum(name in survey.replies for owners in survey.ring.owners for name in owners)
        self.replica_bytes = row_bytes * max(0, stored_rows) / max(1, stored)
        self.partial_bytes = row_bytes * partial_rows  # of the copies that are in progress
        gains = {name: inputs.membership.pending_moves(name)[0] for name in survey.ring.nodes}
        self.replicas = sum(gains.values())
        self.bytes = max(0.0, self.replicas * self.replica_bytes - self.partial_bytes)
        limit = sum(x["limit_bytes_per_s"] for n, x in inputs.transfers.items() if gains[n])
        self.least_s = self.bytes / limit if limit else 0.0
        self.partitions = max(1, sum(map(_unfinished, running)))
        self.blockers = [x["why"] for x in transfers if x["stalled"] and x["why"]]
        # Under a low rate limit, a healthy copy can pause for a long time.
        self.is_copying = any(x["what"] == "copy" for x in transfers) and not self.blockers

    def copied_earlier(self, task: reports.Task) -> float:
        """Estimate the bytes that a task copied before the console started."""
        replicas = task["arcs_done"] * self.replicas / self.partitions or task["arcs_done"]
        partial = self.partial_bytes * _unfinished(task) / self.partitions
        return replicas * self.replica_bytes + partial


@dataclass
class _Progress:
    """The measurements of one task. `samples` are recent pairs of a time and the fraction done."""

    task: reports.Task
    advanced_s: float  # when it last copied a row, moved a partition or changed its state
    copied: float = 0.0
    share: float = 0.0  # of the backlog, at the previous poll
    samples: deque[tuple[float, float]] = field(default_factory=deque)

    def advance(self, now_s: float, task: reports.Task, copied: float) -> None:
        """Add a report. The counts of a task that has ended change as later tasks replace it."""
        before = self.task
        if task["state"] == before["state"] != RUNNING:
            return
        if copied or task["arcs_done"] != before["arcs_done"] or task["state"] != RUNNING:
            self.advanced_s = now_s
        if task["state"] not in (RUNNING, "done"):
            task = task | {"arcs": before["arcs"], "arcs_done": before["arcs_done"]}
        self.task = task
        self.copied += copied

    def seconds_left(self, now_s: float, fraction: float) -> float | None:
        self.samples.append((now_s, fraction))
        while len(self.samples) > 2 and now_s - self.samples[1][0] >= RATE_WINDOW_S:
            self.samples.popleft()
        then_s, earlier = self.samples[0]
        if fraction <= earlier or now_s <= then_s:
            return None
        return (1 - fraction) * (now_s - then_s) / (fraction - earlier)

    def bar(self, now_s: float, backlog: _Backlog) -> dict[str, object]:
        task = self.task
        state, unfinished = task["state"], _unfinished(task)
        self.share = unfinished / backlog.partitions if state == RUNNING else 0.0
        total = self.copied + self.share * backlog.bytes
        fraction = task["arcs_done"] / task["arcs"] if task["arcs"] else 1.0
        blockers, left_s = task["waiting"], None
        if state == RUNNING:
            if self.copied and backlog.replica_bytes:
                fraction = self.copied / total
            fraction = min(fraction, RUNNING_FRACTION_MAX)
            left_s = self.seconds_left(now_s, fraction)
            is_idle = now_s - self.advanced_s >= STALLED_S
            if unfinished and is_idle and (blockers or not backlog.is_copying):
                state, blockers = "stalled", blockers or [*dict.fromkeys(backlog.blockers)]
            elif blockers:
                state = "waiting"
        return {
            "task": task["task"],
            "title": task_title(task),
            "state": state,
            "started": task["started_wall_ms"] / 1000,
            "advanced": self.advanced_s,
            "partitions": task["arcs"],
            "partitions_done": task["arcs_done"],
            "fraction": fraction,
            "copied": size_text(round(self.copied)),
            "total": size_text(round(total)) if total > self.copied > 0 else None,
            "seconds_left": max(left_s, backlog.least_s) if left_s and state == RUNNING else None,
            "blockers": blockers[:BLOCKERS_MAX],
        }


def task_title(task: reports.Task) -> str:
    return "; ".join(x.removesuffix(" with weight 1") for x in task["changes"]) or task["task"]


class ChangeTracker:
    """Follows the running tasks and those that ended recently. Not thread-safe."""

    def __init__(self) -> None:
        self._progress: dict[str, _Progress] = {}
        self._counters: dict[str, int] = {}  # each node's bytes copied since it started
        self._row_bytes = 0.0  # the mean size of a copied row
        self._known: set[str] | None = None  # the tasks of the previous poll

    def record(
        self, now_s: float, inputs: CheckInput, tasks: Sequence[reports.Task]
    ) -> list[dict[str, object]]:
        """Add one poll, and return a progress bar for each task, newest first."""
        copied = self._read_counters(inputs)
        running = [task for task in tasks if task["state"] == RUNNING]
        backlog = _Backlog(inputs, running, self._row_bytes)
        for task in tasks:
            name = task["task"]
            if name in self._progress:
                self._progress[name].advance(now_s, task, copied * self._progress[name].share)
            elif task["state"] == RUNNING if self._known is None else name not in self._known:
                self._progress[name] = self._start(now_s, task, backlog, copied)
        names = [task["task"] for task in tasks]
        if names:  # otherwise the node that was asked may not have responded
            self._known = {*names}
            self._progress = {x: self._progress[x] for x in names if x in self._progress}
        elif self._known is None:
            self._known = set()
        return [
            progress.bar(now_s, backlog)
            for progress in self._progress.values()
            if progress.task["state"] == RUNNING or now_s - progress.advanced_s < ENDED_SHOWN_S
        ]

    def _start(self, now_s: float, task: reports.Task, backlog: _Backlog, copied: int) -> _Progress:
        progress = _Progress(task, now_s)
        progress.samples.append((task["started_wall_ms"] / 1000, 0.0))
        if self._known is None:  # the counters may include earlier changes
            progress.copied = min(copied, backlog.copied_earlier(task))
        elif not any(other.share for other in self._progress.values()):
            progress.copied = copied
        return progress

    def _read_counters(self, inputs: CheckInput) -> int:
        """Return the bytes that all nodes have copied since the previous poll."""
        increase = rows = size = 0
        for name, reply in inputs.survey.replies.items():
            stats = reply["stats"]
            before, after = self._counters.get(name, 0), stats.get("copied_bytes", 0)
            increase += after - before if after >= before else after  # a restart resets it
            self._counters[name] = after
            rows, size = rows + stats.get("copied_rows", 0), size + after
        self._counters = {x: self._counters.get(x, 0) for x in inputs.survey.ring.nodes}
        self._row_bytes = size / rows if rows else self._row_bytes
        return increase
