"""Events, derived from the differences between consecutive polls."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from dynamo.admin.health.findings import CRITICAL, DEGRADED
from dynamo.admin.survey import Survey
from dynamo.client.formatting import plural
from dynamo.console.snapshot import Problem

EVENTS_MAX = 500
BRIEF_S = 3.0  # a finding that clears within this time gets one event at most


@dataclass(frozen=True)
class Event:
    """`at` is a Unix time, and `kind` is "info", "good", "warn" or "bad"."""

    at: float
    kind: str
    text: str
    nodes: tuple[str, ...] = ()


class Timeline:
    """The most recent events, oldest first. Not thread-safe."""

    def __init__(self) -> None:
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._uptimes_ms: dict[str, int] = {}
        self._open: dict[tuple[str, ...], list[Problem]] = {}
        self._first: dict[tuple[str, ...], Event] = {}  # the event that opened each subject
        self._lost = False

    def lose(self, now_s: float) -> None:
        """Record a poll that failed."""
        if not self._lost:
            self.events.append(Event(now_s, "bad", "Lost contact with the ring"))
        self._lost = True

    def record(self, now_s: float, survey: Survey, problems: list[Problem]) -> None:
        """Record a poll that succeeded."""
        if self._lost:
            self.events.append(Event(now_s, "good", "Reconnected to the ring"))
        self._lost = False
        self._members(now_s, survey)
        self._problems(now_s, problems)

    def _members(self, now_s: float, survey: Survey) -> None:
        before = self._uptimes_ms
        after = self._uptimes_ms = {
            name: survey.replies[name]["up_ms"] if name in survey.replies else before.get(name, 0)
            for name in survey.ring.nodes
        }
        if not before:
            text = f"Started monitoring {plural(len(after), 'node')}"
            self.events.append(Event(now_s, "info", text))
            return
        for name in before | after:
            if name not in before:
                change = "joined the ring"
            elif name not in after:
                change = "left the ring"
            elif after[name] < before[name]:
                change = "restarted"
            else:
                continue
            self.events.append(Event(now_s, "info", f"{name} {change}", (name,)))

    def _problems(self, now_s: float, problems: list[Problem]) -> None:
        """Report new and resolved findings.

        A finding's text contains counts and ages that change with every poll. Findings are
        therefore identified by their subject, and reported again only if the fix changes.
        """
        before, self._open = self._open, {}
        for problem in problems:
            finding = problem.finding
            subject = (problem.check, *(() if finding.transient else problem.nodes))
            self._open.setdefault(subject, []).append(problem)
            if all(finding.fix != old.finding.fix for old in before.get(subject, ())):
                kind = "bad" if finding.level in (DEGRADED, CRITICAL) else "warn"
                self.events.append(Event(now_s, kind, finding.what, problem.nodes))
                self._first.setdefault(subject, self.events[-1])
        for subject, (old, *_) in before.items():
            if subject not in self._open:
                self._clear(now_s, self._first.pop(subject), old)

    def _clear(self, now_s: float, first: Event, last: Problem) -> None:
        is_brief = now_s - first.at < BRIEF_S and first.text == last.finding.what
        if not is_brief or first not in self.events:
            # A node that stops responding also stops reporting its problems, so this does not
            # claim that the cause was fixed.
            self.events.append(Event(now_s, "good", f"Cleared: {last.finding.what}", last.nodes))
            return
        self.events.remove(first)
        if not last.finding.transient:
            self.events.append(Event(first.at, "warn", f"Briefly: {first.text}", first.nodes))
