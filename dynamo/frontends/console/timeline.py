"""Events, derived from the differences between consecutive polls.

Related events form a group, such as a node's failure, its hints and its recovery. An event joins
a recent or ongoing group that concerns one of the same nodes, but failures and ring changes are
never in the same group. A warning, which may stay for weeks, has a group of its own.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count

from dynamo.admin.changes import describe_change
from dynamo.admin.health.checks import CHECKS
from dynamo.admin.health.findings import CHANGING, CRITICAL, DEGRADED, HEALTHY, LEVELS, CheckInput
from dynamo.admin.survey import Survey
from dynamo.admin.tasks import RUNNING
from dynamo.client.formatting import join_words, plural
from dynamo.core.base import reports
from dynamo.core.cluster.items import NODES_MAX
from dynamo.frontends.console.changes import task_title
from dynamo.frontends.console.snapshot import Problem

EVENTS_MAX = 500
BRIEF_S = 3.0  # a harmless finding that clears within this time is omitted
RELATED_S = 30.0  # a group that is not ongoing accepts events for this long after its last one
OK_TEXTS = {check.name: check.ok_text for check in CHECKS}
TASK_EVENTS = {
    RUNNING: ("info", "started"),
    "done": ("good", "finished"),
    "aborted": ("warn", "aborted"),
    "superseded": ("info", "superseded"),
}

Subject = tuple[str, ...]


@dataclass(frozen=True)
class Event:
    """`at` is a Unix time, and `kind` is "info", "good", "warn" or "bad".

    Related events have the same `group`, unless it is 0. `change` marks those of ring changes.
    The event with the highest `severity` stands for its group.
    """

    at: float
    kind: str
    text: str
    nodes: tuple[str, ...] = ()
    group: int = 0
    change: bool = False
    severity: int = 0


@dataclass
class _Group:
    """A group that accepts further events. The node "" stands for the ring as a whole."""

    change: bool
    nodes: set[str] = field(default_factory=set)
    active_s: float = 0.0


class Timeline:
    """The most recent events, oldest first. Not thread-safe."""

    def __init__(self) -> None:
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._now_s = 0.0
        self._group_ids = count(1)
        self._groups: dict[int, _Group] = {}
        self._uptimes_ms: dict[str, int] = {}
        self._open: dict[Subject, list[Problem]] = {}
        self._first: dict[Subject, Event] = {}  # the event that opened each ongoing subject
        self._task_states: dict[str, str] = {}
        self._pending: set[str] = set()  # the events of staged changes and unjoined nodes

    @property
    def ongoing(self) -> set[int]:
        """The groups with a finding or a task that has not ended."""
        return {event.group for event in self._first.values()}

    def lose(self, now_s: float) -> None:
        """Record a poll that failed."""
        self._now_s = now_s
        if ("lost",) not in self._first:
            group = next(self._group_ids)
            self._first["lost",] = self._add("bad", "Lost contact with the ring", (), group)

    def record(
        self,
        now_s: float,
        inputs: CheckInput,
        problems: list[Problem],
        tasks: Sequence[reports.Task] = (),
    ) -> None:
        """Record a poll that succeeded."""
        self._now_s, ongoing, is_first = now_s, self.ongoing, not self._uptimes_ms
        self._groups = {
            number: group
            for number, group in self._groups.items()
            if number in ongoing or now_s - group.active_s < RELATED_S
        }
        if lost := self._first.pop(("lost",), None):
            self._add("good", "Reconnected to the ring", (), lost.group)
        if is_first:
            text = f"Started monitoring {plural(len(inputs.survey.ring.nodes), 'node')}"
            self.events.append(Event(now_s, "info", text))
        self._pending_changes(inputs)
        self._tasks(tasks, is_first)
        self._members(inputs.survey)
        self._problems(inputs.survey, problems)

    def _add(
        self,
        kind: str,
        text: str,
        nodes: Iterable[str],
        group: int = 0,
        change: bool = False,
        severity: int = 0,
    ) -> Event:
        """Add an event to `group`, or by default to that of related events."""
        nodes = tuple(nodes)
        group = group or self._related_group({*nodes} or {""}, change, kind == "bad")
        if group in self._groups:
            self._groups[group].active_s = self._now_s
        event = Event(self._now_s, kind, text, nodes, group, change, severity)
        if event not in self.events:
            self.events.append(event)
        return event

    def _related_group(self, nodes: set[str], change: bool, failure: bool) -> int:
        """Find or create a group. Only failures and changes add nodes to an existing one."""
        is_cause = change or failure
        related = (
            number
            for number, group in self._groups.items()
            if group.nodes & nodes and (group.change == change or not is_cause)
        )
        number = max(related, default=0) or next(self._group_ids)
        group = self._groups.setdefault(number, _Group(change))
        if is_cause or not group.nodes:
            group.nodes |= nodes
        return number

    def _pending_changes(self, inputs: CheckInput) -> None:
        membership = inputs.membership
        if not membership.views:
            return
        pending = {f"{x} was discovered, and has not joined": [x] for x in membership.unjoined}
        for change in membership.staged:
            nodes = [x for x in (change["node"], change.get("by")) if x in membership.members]
            pending[f"Change staged: {describe_change(change)}"] = [*map(str, nodes)]
        for text, names in pending.items():
            if text not in self._pending:
                self._add("info", text, names, change=True)
        self._pending = {*pending}

    def _tasks(self, tasks: Sequence[reports.Task], is_first: bool) -> None:
        if not tasks:  # the node that was asked may not have responded
            return
        before, self._task_states = self._task_states, {x["task"]: x["state"] for x in tasks}
        for task in reversed(tasks):
            name, state = task["task"], task["state"]
            if before.get(name) == state or (is_first and state != RUNNING):
                continue
            kind, verb = ("info", "in progress") if is_first else TASK_EVENTS[state]
            first = self._first.pop(("task", name), None)
            text = f"Change {verb}: {task_title(task)}"
            event = self._add(kind, text, task["nodes"], first.group if first else 0, True)
            if state == RUNNING:
                self._first["task", name] = event
        for name in before.keys() - self._task_states.keys():
            self._first.pop(("task", name), None)

    def _members(self, survey: Survey) -> None:
        before = self._uptimes_ms
        after = self._uptimes_ms = {
            name: survey.replies[name]["up_ms"] if name in survey.replies else before.get(name, 0)
            for name in survey.ring.nodes
        }
        for name in before and before | after:
            if name not in before:
                self._add("info", f"{name} became a member", [name], change=True)
            elif name not in after:
                self._add("info", f"{name} is no longer a member", [name], change=True)
            elif after[name] < before[name]:
                self._add("info", f"{name} restarted", [name])

    def _problems(self, survey: Survey, problems: list[Problem]) -> None:
        """Report new and resolved findings.

        A finding's text contains counts and ages that change with every poll. Findings are
        therefore identified by their subject, and reported again only if the fix changes too.
        """
        before, self._open = self._open, {}
        for problem in problems:
            finding = problem.finding
            if finding.level == CHANGING:  # `_tasks` reports these
                continue
            is_outage = not {*problem.nodes}.isdisjoint(survey.unavailable)
            if problem.check == "tombstones" and (finding.transient or is_outage):
                continue  # every outage and every backlog of hints pauses the purge
            is_shared = finding.transient and problem.check != "nodes"
            subject = (problem.check, *(() if is_shared else problem.nodes))
            self._open.setdefault(subject, []).append(problem)
            earlier = [old.finding for old in before.get(subject, ())]
            if all(finding.fix != x.fix and finding.what != x.what for x in earlier):
                group = self._first[subject].group if subject in self._first else 0
                if not group and finding.level == HEALTHY:
                    group = next(self._group_ids)
                kind = "bad" if finding.level in (DEGRADED, CRITICAL) else "warn"
                severity = LEVELS.index(finding.level) * NODES_MAX + len(survey.unavailable)
                text = _opening_text(problem)
                event = self._add(kind, text, problem.nodes, group, severity=severity)
                self._first.setdefault(subject, event)
        for subject, (old, *_) in before.items():
            if subject not in self._open:
                self._clear(survey, self._first.pop(subject), old)

    def _clear(self, survey: Survey, first: Event, last: Problem) -> None:
        is_brief = self._now_s - first.at < BRIEF_S and first.kind != "bad"
        if is_brief and last.finding.transient and first in self.events:
            self.events.remove(first)
            return
        # A node that stops responding also stops reporting its problems.
        kind, text = "info", f"No longer reported: {_opening_text(last)}"
        if last.check == "nodes" and len(last.nodes) == 1:
            if last.nodes[0] not in survey.ring.nodes:
                return
            if survey.state(last.nodes[0]) == "up":
                kind, text = "good", f"{last.nodes[0]} is up"
        elif not survey.silent and all(check != last.check for check, *_ in self._open):
            kind, text = "good", _capitalized(OK_TEXTS[last.check])
        self._add(kind, text, last.nodes or first.nodes, first.group)


def _opening_text(problem: Problem) -> str:
    """Describe a finding. Counts that change quickly would contradict those beside the event."""
    finding, nodes = problem.finding, problem.nodes
    if nodes and finding.transient and problem.check == "hints":
        return f"Hints are pending for {join_words(nodes)}"
    if nodes and finding.transient and problem.check == "comparing":
        return f"{join_words(nodes)} {'are' if nodes[1:] else 'is'} syncing with other replicas"
    return finding.what if finding.what.startswith(finding.nodes) else _capitalized(finding.what)


def _capitalized(text: str) -> str:
    return text[:1].upper() + text[1:]
