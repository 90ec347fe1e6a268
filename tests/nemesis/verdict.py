"""Checks a recorded history with the simulator's oracle.

The oracle is told of the start and end of each request in chronological order, as in a simulation.
Invariants that require access to disks or the network are not checked here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, cast

from dynamo.core.base.messages import UNREAD
from dynamo.core.cluster import ring
from dynamo.sim.checkers.crdts import BUCKET, PREFIX, CrdtChecker, RecordedUpdate
from dynamo.sim.checkers.history import FAIL, OK, Seen, Violation, Write
from dynamo.sim.checkers.oracle import Oracle
from tests.nemesis.history import (
    ALONE,
    CORRUPT,
    DELETE,
    GET,
    LOYAL,
    PUT,
    UPDATE,
    Call,
    Loss,
    Step,
    View,
)

QUORUM = 2  # of the three replicas that every key has here
# A call may overrun its timeout by 10% plus this much, because the CPUs are shared.
SLACK_US = 500_000

Event = tuple[int, int, Callable[[], None]]  # time, 0 for a start or 1 for an end, action


class HistoryChecker:
    """Checks one run. Call `play`, then `rest`, then read `violations`."""

    def __init__(self) -> None:
        self.oracle = Oracle()
        self.counts: Counter[str] = Counter()
        self._world = SimpleNamespace(oracle=self.oracle, now_ms=0)
        self._merging = CrdtChecker(cast(Any, self._world))
        self._last: dict[str, str] = {}  # single-writer key -> its last write, if acknowledged
        self._seen: dict[tuple[str, str], Seen] = {}  # user and key -> what a session has seen

    @property
    def violations(self) -> list[Violation]:
        return self.oracle.violations

    @property
    def sentences(self) -> list[str]:
        """The violations as readable text."""
        return [
            f"{number} {name_of(key) + ': ' if key else ''}{text}"
            for number, key, text in self.violations
        ]

    @property
    def keys(self) -> list[bytes]:
        """The full keys of all writes."""
        return self.oracle.keys()

    def play(self, calls: Iterable[Call], losses: Iterable[Loss] = ()) -> None:
        """Check what clients did while faults were active."""
        events: list[Event] = []
        for call in calls:
            events += self._events(call)
        events += [(loss.at_us, 0, self._on_loss) for loss in losses]
        events.sort(key=lambda event: event[:2])
        for at_us, _, happens in events:
            self._world.now_ms = at_us // 1_000
            happens()
        self.oracle.nothing_open(self._world.now_ms)

    def rest(self, views: Sequence[View]) -> None:
        """Check the final value of every key after convergence."""
        by_key: dict[str, list[View]] = {}
        for view in views:
            by_key.setdefault(view.key, []).append(view)
        for key in self.keys:
            name = name_of(key)
            seen = by_key.get(name, [])
            if not seen:
                self.oracle.accuse("I13", key, "no node responded to the final read")
            elif key.startswith(PREFIX):
                self._merging.settled(key, [(view.node, view.shows) for view in seen])
            else:
                answers = {view.node: self._checked(key, cast(Any, view.shows)) for view in seen}
                self.oracle.at_rest(key, answers, ())

    # --- events -----------------------------------------------------------------------------------

    def _events(self, call: Call) -> Iterator[Event]:
        tenth_us = (call.due_us - call.begun_us) // 10
        due_ms = (call.due_us + tenth_us + SLACK_US) // 1_000
        number = (call.who, call.number)
        what = f"{call.verb} {call.key}"
        yield call.begun_us, 0, lambda: self.oracle.begin(number, what, due_ms)
        for step in call.steps:
            yield from self._of_step(call, step)
        if call.ended_us:
            yield call.ended_us, 1, lambda: self._on_end(call)

    def _of_step(self, call: Call, step: Step) -> Iterator[Event]:
        if step.kind == GET:
            yield step.ended_us, 1, lambda: self._on_read(call, step)
            return
        yield step.begun_us, 0, lambda: self._on_write(call, step)
        if step.overwrite_us:
            yield step.overwrite_us, 0, lambda: self._on_overwrite(step)
        yield step.ended_us, 1, lambda: self._on_written(call, step)

    def _on_loss(self) -> None:
        self.oracle.note_loss(self._world.now_ms)

    def _on_end(self, call: Call) -> None:
        self.counts["calls"] += 1
        self.oracle.end((call.who, call.number), self._world.now_ms)
        if call.habit == LOYAL and not call.error:
            self._on_session(call, call.steps[-1])
        if call.found is None:
            return
        begun_ms = call.begun_us // 1_000
        if call.verb == "scan":
            due = [key for key in self.keys if key.startswith(key_of(call.key))]
            keys = [key_of(name) for name in cast(list[str], call.found)]
            self.oracle.scanned(due, keys, begun_ms, self._now_ms)
        else:
            strict = any(step.strict for step in call.steps)
            self._merging.read(merged_key(call.key), call.found, begun_ms, strict)

    @property
    def _now_ms(self) -> int:
        return int(self._world.now_ms)

    def _on_write(self, call: Call, step: Step) -> None:
        oracle, update = self.oracle, step.kind == UPDATE
        key = merged_key(step.key) if update else key_of(step.key)
        seen = None if update else oracle.seen(key, step.over)
        write = oracle.writes.get(step.uid)
        # A known write: its previous round may have been stored, and this one has a new context.
        again = write is not None
        if write is None:
            write = oracle.begin_write(key, step.uid, seen, self._now_ms, step.kind == DELETE)
            write.frail, write.attempts = step.frail, step.attempts
        else:
            write.attempts += 1
        if again or step.unread:
            before = call.steps[call.steps.index(step) - 1]
            met = [uid for uid in before.shows if uid in oracle.writes]
            covers = (seen or 0) & ~write.bit
            oracle.further(write, covers, met, again, UNREAD if step.unread else 0)
        if update:
            self._merging.note(
                key, RecordedUpdate(write, call.amount, call.element, lambda: step.twice)
            )

    def _on_overwrite(self, step: Step) -> None:
        """Excuse the only value that a put has found, if that write had begun before (D8)."""
        if step.status == FAIL:
            return
        for uid in step.only_values:
            if uid != step.uid and (found := self.oracle.writes.get(uid)):
                self.oracle.of(found.key).perhaps |= found.bit | found.past

    def _on_written(self, call: Call, step: Step) -> None:
        self.counts[step.status] += 1
        self.counts[f"{step.kind} {step.status}"] += 1
        write: Write = self.oracle.writes[step.uid]
        if step.overwritten:  # it may never have been stored (I23)
            self.oracle.of(write.key).perhaps |= write.bit
        self.oracle.end_write(write, step.status, self._now_ms, step.strict)
        if call.habit == ALONE:
            last = step.status == OK and step.kind == PUT
            self._last[step.key] = step.uid if last else ""
        if step.kind != UPDATE:
            self._show(write.key, step)

    def _on_read(self, call: Call, step: Step) -> None:
        self.counts[step.status] += 1
        self.counts[f"get {step.status}"] += 1
        if step.status != OK or call.verb in ("count", "tag"):
            return
        key = key_of(step.key)
        uids = self._show(key, step)
        if step.strict:
            self.oracle.strict_read(key, uids, step.begun_us // 1_000, self._now_ms)
            if call.habit == ALONE and self._last.get(step.key):
                self.oracle.lone_read(key, uids, self._last[step.key], self._now_ms)

    def _on_session(self, call: Call, step: Step) -> None:
        """Check that a session's reads include, or supersede, everything it has written or read."""
        key, before = key_of(call.key), self._seen.get((call.who, call.key), 0)
        if step.kind == GET:
            self.oracle.session_read(call.who, key, step.shows, before, self._now_ms)
        uids = [step.uid, *step.shows] if step.uid else step.shows
        self._seen[call.who, call.key] = before | self.oracle.seen(key, uids)

    def _show(self, key: bytes, step: Step) -> list[str]:
        uids = self._checked(key, step.shows)
        self.oracle.shown(key, uids, self._now_ms, step.voices < QUORUM)
        return uids

    def _checked(self, key: bytes, shows: Iterable[str]) -> list[str]:
        """Return the uids of the values read, reporting any that are corrupt."""
        uids = []
        for uid in shows:
            if uid.startswith(CORRUPT):
                self.oracle.accuse("I14", key, f"{uid[1:]} was returned with corrupt contents")
            uids.append(uid.removeprefix(CORRUPT))
        return uids


def key_of(name: str) -> bytes:
    return ring.full_key(b"default", name.encode())


def merged_key(name: str) -> bytes:
    return ring.full_key(BUCKET, name.encode())


def name_of(key: bytes) -> str:
    return ring.split_key(key)[1].decode()
