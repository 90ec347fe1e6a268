"""The health check for data directories and disk space, and what takes it (see `checks`)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf
from typing import NamedTuple

from dynamo.admin import suggest
from dynamo.admin.health.findings import DEGRADED, CheckInput, Finding
from dynamo.admin.health.purge_checks import PurgeState, bring_back
from dynamo.admin.survey import Survey
from dynamo.client.formatting import duration_text, join_words, size_text
from dynamo.core.base import reports

DISK_FREE_MIN = 0.1
DISK_ROOM_MIN = 0.05  # beyond the reserve, which can exceed DISK_FREE_MIN on a small disk
CAUSE_SHARE_MIN = 0.2  # of the use or growth of a disk
TOMBSTONE_BYTES = 200  # on disk, with a typical key and its index entries
OTHER_FILES_FIX = "move or delete the other files on the disk, such as backups and logs"
LOST_LOG_WARNING_MS = 24 * 3_600_000  # long enough to be seen after a nightly job
LOG_JOBS_FIX = "exclude the data directory from jobs that delete or rotate log files"
EXPORT_FIX = "if there is no intact replica, first export the keys that are still readable"
# By the state of a lost log's writes: the remedy while the node is rejecting writes.
UNSAVED_LOG_FIXES = {
    "needs_space": "keep {name} running, and free space on its disk so that it can save its writes",
    "in_use": "keep {name} running, and let its backup finish or close any other program that has "
    "its database open",
    "unreadable": "restart {name}, which then copies its data from the other replicas; "
    + EXPORT_FIX,
}
# Likewise: the effect once the node is accepting writes.
LOST_LOG_EFFECTS = {
    "saved": "has saved its writes again",
    "missing": "started without its latest writes, which are lost unless another replica has them",
}


class Cause(NamedTuple):
    """Something that takes `size` bytes of a disk, and how to free them."""

    size: int
    what: str
    fix: str


class DiskDiagnosis:
    """Explains the use of the disks in a ring."""

    def __init__(self, inputs: CheckInput) -> None:
        self._survey = survey = inputs.survey
        self._purge = PurgeState(inputs)
        # Only the first replica of a partition counts its tombstones.
        self._counted = sum(owners[0] in survey.replies for owners in survey.ring.owners if owners)

    def contents(self, name: str) -> list[Cause]:
        """Return the main contents of a node's disk; none for a store without files."""
        disk = self._survey.replies[name]["disk"]
        return self.causes(name, disk["used"], inf) if disk else []

    def fix(self, names: list[str]) -> str:
        """Return how to free space on these nodes."""
        if set(names) & set(self._survey.writes_paused):  # deleting keys is not possible
            return f"free disk space on {join_words(names)}: {OTHER_FILES_FIX}, or enlarge the disk"
        causes = [cause for name in names for cause in self.contents(name)]
        return f"free disk space on {join_words(names)}: {_fixes(causes or [_live_data(0)])}"

    def causes(self, name: str, use: reports.DiskUse, period_s: float) -> list[Cause]:
        """Return the main parts of what a node's disk has gained in `period_s`."""
        dead_rows = min(use["keys"], self._dead_rows(name, period_s))
        unpurged = self._unpurged(use, dead_rows)
        live = _live_data(use["data_bytes"] - unpurged.size)
        obsolete = Cause(
            use["obsolete_bytes"],
            "obsolete data that it has no room to compact",
            f"enlarge the disk or delete keys, then run {suggest.command('node compact')}",
        )
        other = Cause(use["other_bytes"], "files outside its store", OTHER_FILES_FIX)
        causes = [live, unpurged, self._hints(name, use["hint_bytes"]), obsolete, other]
        causes.sort(key=lambda cause: -cause.size)
        size_min = CAUSE_SHARE_MIN * sum(cause.size for cause in causes)
        main = [causes[0], *(cause for cause in causes[1:] if cause.size > size_min)]
        if self._purge.is_stalled and dead_rows and (live in main or unpurged in main):
            # Its size is the least certain, and its fix the one to try first.
            return [unpurged, *(cause for cause in main if cause != unpurged)]
        return main

    def will_level_off(self, name: str, disk: reports.Disk) -> bool:
        """Whether a disk's growth is that of a new cache, whose first purge will come in time."""
        growth, purge = disk["growth"], self._purge
        if not growth or purge.is_stalled:
            return False
        dead_rows = self._dead_rows(name, (disk["growth_ms"] or 0) / 1000)
        return (
            dead_rows > CAUSE_SHARE_MIN * growth["keys"] > 0
            and growth["data_bytes"] > growth["hint_bytes"] + growth["other_bytes"]
            and 0 < purge.normal_s - purge.oldest_s < (disk["full_in_ms"] or 0) / 1000
        )

    def _dead_rows(self, name: str, period_s: float) -> float:
        """Estimate how many tombstones and expired values a node has gained in `period_s`."""
        purge = self._purge
        is_level = not purge.is_stalled and not purge.overdue_s
        if is_level and 2 * purge.normal_s < period_s < inf:
            return 0
        held = sum(name in owners for owners in self._survey.ring.owners)
        return purge.keys * held / max(1, self._counted) * min(1, period_s / max(1, purge.oldest_s))

    def _unpurged(self, use: reports.DiskUse, rows: float) -> Cause:
        """Estimate the part of the data that is in this many deleted or expired rows."""
        purge, size = self._purge, int(use["data_bytes"] * rows / max(1, use["keys"]))
        if not purge.is_stalled:
            fix = "write less or enlarge the disk, because a purge takes some time"
            return Cause(size, "tombstones and expired values that await their purge", fix)
        if purge.release_blocked:
            what = f"expired values that cannot be purged ({purge.why}; {purge.release_blocked})"
            return Cause(size, what, purge.fix)
        size = min(size, int(rows * TOMBSTONE_BYTES))
        return Cause(size, f"tombstones that cannot be purged ({purge.why})", purge.fix)

    def _hints(self, name: str, size: int) -> Cause:
        sizes = self._survey.replies[name]["hint_bytes"]
        target = max(sizes, key=sizes.__getitem__, default="other nodes")
        if target in self._purge.away:
            return Cause(size, f"hints for {target} (which is down)", bring_back([target]))
        if target in self._purge.failures:
            fix = f"make room for the hints on {target}"
            return Cause(size, f"hints for {target} (whose disk is full)", fix)
        fix = f"write less until the hints are delivered, which {suggest.command('hints')} shows"
        return Cause(size, f"hints for {target}", fix)


def disks(inputs: CheckInput) -> Iterator[Finding]:
    survey, diagnosis = inputs.survey, DiskDiagnosis(inputs)
    for name, error in survey.directory_errors.items():
        fix = directory_fix(survey, name)
        yield Finding(f"{name} is rejecting writes: {error}", fix, level=DEGRADED, nodes=(name,))
    yield from _lost_logs(survey)
    for name in survey.disk_full:
        contents = diagnosis.contents(name)
        writes = "writes, including deletes" if name in survey.writes_paused else "writes"
        yield Finding(
            f"{name} is rejecting {writes}: its disk is full"
            + (f", with {_describe(contents)}" if contents else ""),
            diagnosis.fix([name]),
            level=DEGRADED,
            if_serving="all keys are readable, clients write through the other nodes, and missed "
            "writes are stored as hints",
            nodes=(name,),
        )
    for name, reply in survey.replies.items():
        if reply["writable"]:
            filling = _filling(diagnosis, name, reply["disk"])
            if finding := filling or _low_space(diagnosis, name, inputs):
                yield finding


def directory_fix(survey: Survey, name: str) -> str:
    """Return the remedy for a node in `directory_errors`."""
    lost = _lost_log(survey, name)
    if lost and lost["what"] == survey.directory_errors[name]:
        fix = UNSAVED_LOG_FIXES.get(lost["state"], "check the log of {name}")
        return f"{fix.format(name=name)}. Then {LOG_JOBS_FIX}"
    return (
        f"make the directory available again and restart {name}; with an empty directory, it "
        f"copies its data from the other replicas; {EXPORT_FIX}"
    )


def _lost_log(survey: Survey, name: str) -> reports.LostLog | None:
    disk = survey.replies[name]["disk"]
    return disk["lost_log"] if disk else None


def _lost_logs(survey: Survey) -> Iterator[Finding]:
    for name in survey.replies:
        lost = _lost_log(survey, name)
        if lost and lost["state"] in LOST_LOG_EFFECTS and lost["ago_ms"] < LOST_LOG_WARNING_MS:
            yield Finding(
                f"{name} {LOST_LOG_EFFECTS[lost['state']]}",
                f"on the machine of {name}, {LOG_JOBS_FIX}",
                why=lost["what"],
                nodes=(name,),
                is_urgent=True,
            )


def _filling(diagnosis: DiskDiagnosis, name: str, disk: reports.Disk | None) -> Finding | None:
    if not disk or not disk["growth"] or diagnosis.will_level_off(name, disk):
        return None
    left_s, period_s = (disk["full_in_ms"] or 0) / 1000, (disk["growth_ms"] or 0) / 1000
    causes = diagnosis.causes(name, disk["growth"], period_s)
    when = f"in about {duration_text(left_s)}" if left_s >= 1 else "at any moment"
    return Finding(
        f"the disk of {name} is filling up",
        _fixes(causes),
        why=f"at this rate, it will be full {when}. In the last {duration_text(period_s)}, it "
        f"gained {_describe(causes)}",
        nodes=(name,),
        is_urgent=True,
    )


def _low_space(diagnosis: DiskDiagnosis, name: str, inputs: CheckInput) -> Finding | None:
    disk = inputs.survey.replies[name]["disk"]
    free = disk["free_bytes"] if disk else inputs.metric(name, "dynamo_disk_free_bytes")
    whole = disk["size_bytes"] if disk else inputs.metric(name, "dynamo_disk_size_bytes")
    if free is None or not whole:
        return None
    room = disk["room_bytes"] if disk else whole
    cannot_compact = bool(disk and disk["compaction_error"])
    if cannot_compact:
        effect = "which is too little to compact its store"
    elif not room:
        effect = "and may reject writes at any moment to keep its reserve"
    elif free < DISK_FREE_MIN * whole:
        effect = "and will reject writes once it is full"
    elif room < DISK_ROOM_MIN * whole:
        effect = "most of which is its reserve"
    else:
        return None
    left = f"{100 * free / whole:.0f} % of its disk left ({size_text(int(free))})"
    return Finding(
        f"{name} has {left}, {effect}",
        diagnosis.fix([name]),
        why=f"it holds {_describe(diagnosis.contents(name))}" if disk else "",
        nodes=(name,),
        is_urgent=cannot_compact or not room,
    )


def _live_data(size: int) -> Cause:
    add_node = suggest.command("cluster join", "NODE")
    return Cause(size, "live data", f"delete keys, enlarge the disk, or add a node: {add_node}")


def _describe(causes: Iterable[Cause]) -> str:
    return join_words(f"{size_text(cause.size)} of {cause.what}" for cause in causes)


def _fixes(causes: Iterable[Cause]) -> str:
    return "; ".join(dict.fromkeys(cause.fix for cause in causes))
