"""The health check for the purge of tombstones and expired values (see `checks`)."""

from __future__ import annotations

import time
from collections.abc import Iterator

from dynamo.admin import suggest
from dynamo.admin.health.findings import CheckInput, Finding
from dynamo.admin.membership import GONE
from dynamo.client.formatting import duration_text, join_words, plural

PURGE_DEADLINES = 6  # the time that a purge can take, as a multiple of the longest deadline
PURGE_LATE_S = 60  # in addition to that
TOMBSTONE_S = 3_600
BLOCKERS_SHOWN = 3


class PurgeState:
    """The backlog of a ring's purge, and the nodes that block it."""

    def __init__(self, inputs: CheckInput) -> None:
        survey, membership = inputs.survey, inputs.membership
        replies = survey.replies.values()
        self.keys, since_ms, reported = survey.tombstones()
        self.oldest_s = time.time() - since_ms / 1000 if self.keys else 0
        deadlines_ms = (x["settings"]["timeout_ms_max"] for x in replies)
        self.normal_s = PURGE_DEADLINES * max(deadlines_ms, default=0) / 1000
        waited_s = min([self.oldest_s, *(x["up_ms"] / 1000 for x in replies)])
        self.overdue_s = max(0, waited_s - self.normal_s - PURGE_LATE_S)
        # Nodes report only the result of their last sweep, and not why hints are pending.
        self.away = [x for x in survey.unavailable if membership.transition(x) not in GONE]
        self._has_hints = bool(hint_targets := survey.hints_for())
        # Refused hints block a purge only if their node says so, as during an upgrade.
        self._full = [name for name in survey.disk_full if name in hint_targets and reported]
        self._paused = survey.writes_paused
        self.failures = {x: reported.get(x, f"{x} is not responding") for x in self.away}
        for name in self._full:
            self.failures[name] = f"there is no room for hints on {join_words(self._full)}"
        self.failures |= {name: f"{name} has no disk space left" for name in self._paused}
        self.blockers = self.failures or (reported if self.keys else {})
        # A node whose join was aborted is not in the survey, but may still hold data.
        down = [x for x, about in membership.members.items() if about["state"] == "down"]
        self._absent = [name for name in self.blockers if name in self.away or name in down]
        self.awaits_non_member = any(name not in survey.ring.nodes for name in self._absent)
        # A busy ring always has brief blockers.
        is_lasting = self.failures or self.overdue_s or survey.disk_full
        self.is_stalled = bool(self.blockers and is_lasting)
        reasons = (x["deleted"]["release_blocked"] for x in replies)
        self.release_blocked = next(filter(None, reasons), "")

    @property
    def why(self) -> str:
        """The reasons of the first few blockers."""
        reasons = list(dict.fromkeys(self.blockers.values()))
        if (more := len(reasons) - BLOCKERS_SHOWN) > 0:
            reasons[BLOCKERS_SHOWN:] = [f"and {more:,} more"]
        return "; ".join(reasons)

    @property
    def fix(self) -> str:
        if self._absent:
            return bring_back(self._absent)
        if self._paused:
            return f"free disk space on {join_words(self._paused)}"
        if self._full:
            return f"make room for the hints on {join_words(self._full)}"
        if self.blockers and self._has_hints:
            return f"wait for the delivery of the hints, which {suggest.command('hints')} shows"
        return f"run {suggest.command('repair')}, and check {suggest.command('transfers')}"


def tombstones(inputs: CheckInput) -> Iterator[Finding]:
    survey, purge = inputs.survey, PurgeState(inputs)
    replies = survey.replies.items()
    if names := [name for name, x in replies if x["deleted"]["unindexed"]]:
        yield Finding(
            f"the expiry index of {join_words(names)} is still being built",
            f"wait, and run {suggest.command('doctor')} again",
            "some tombstones and expired values are not counted or purged yet",
            transient=True,
            nodes=tuple(names),
        )
    count = plural(purge.keys, "tombstone")
    oldest = f"the oldest for {duration_text(purge.oldest_s)}"
    if purge.blockers:
        what = f"{count} cannot be purged, {oldest}" if purge.keys else "purging is paused"
        unreleased, fix = purge.release_blocked, purge.fix
        if purge.away and not purge.keys:  # the finding about the outage has the command
            fix = f"it resumes once the outage of {join_words(purge.away)} is over"
        yield Finding(
            f"{what}: {purge.why}",
            fix,
            f"expired values keep their space: {unreleased}" if unreleased else "",
            transient=not purge.keys or (not purge.failures and purge.oldest_s <= TOMBSTONE_S),
            nodes=tuple(purge.blockers),
            is_urgent=purge.awaits_non_member,  # no other check reports that node
        )
    elif purge.keys and (full := survey.disk_full):
        yield Finding(
            f"{count} not purged yet, {oldest}",
            f"free disk space on {join_words(full)}",
            "a full disk can delay the purge",
            transient=True,
            nodes=tuple(full),
        )
    elif purge.overdue_s:
        yield Finding(
            f"purging is falling behind: {count} not purged yet, {oldest}",
            purge.fix,
            transient=purge.overdue_s <= TOMBSTONE_S,
        )


def bring_back(away: list[str]) -> str:
    return f"bring {join_words(away)} back, or: {suggest.command('cluster remove', away[0])}"
