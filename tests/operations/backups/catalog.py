"""The test's own record of the backups, and the checks of what each command claims."""

from __future__ import annotations

import io
import json
import random
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from zlib import crc32

from dynamo.cli.main import main
from dynamo.core.values import dvv
from dynamo.operations.backups.sets import BackupReader
from tests.operations.backups.damage import damage_part, files_in
from tests.operations.backups.ledger import Contents, Ledger, Promise, Write, number_of

# The invariants, as a `Violation` names them.
COMPLETE = "a good backup has every earlier write, and no deleted value"
ONE_RUN = "a good backup consists of one new run"
RETAINED = "retention keeps what it must"
PRUNED = "retention deletes what it need not keep"
DAMAGE_FOUND = "a damaged backup is neither called intact nor restored"
USABLE = "a good backup passes verification, and can be restored"
LOSS_REPORTED = "health reports the keys that are gone"
LINKED = "a fetch links the tables that an earlier backup has, unless it is full"
UNCHANGED = "a fetch changes no other backup"
DAMAGE_NAMED = "a fetch names the backups whose damaged tables it cannot reuse"
BOUNDED = "failed runs are bounded"
UNEXPIRED = "a backup yields the keys that had not expired when it was taken"
AVAILABLE = "a backup of an undisturbed ring succeeds"


class Violation(AssertionError):
    """A broken invariant."""

    def __init__(self, invariant: str, details: object) -> None:
        super().__init__(f"expected that {invariant}, but: {details}")
        self.invariant = invariant


def require(condition: object, invariant: str, details: object) -> None:
    if not condition:
        raise Violation(invariant, details)


class Result(NamedTuple):
    """The exit code and output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> dict[str, Any]:
        return json.loads(self.out or "{}")

    def __str__(self) -> str:
        fields = ("message", "problems", "missing", "kept")
        shown = {name: x for name, x in self.json.items() if name in fields and x}
        return f"exit code {self.code} {shown or ''} {self.err}".strip()


def run_command(*words: object) -> Result:
    """Run a command with --json in this process."""
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        code = main([*map(str, words), "--json"])
    return Result(code, out.getvalue(), err.getvalue())


class CommandTarget(Protocol):
    """A ring, whether virtual or real."""

    @property
    def wall_ms(self) -> int: ...

    def command(self, *words: object) -> Result: ...


class Attempt(NamedTuple):
    """One execution of `dynamo backup`."""

    began_ms: int
    ended_ms: int
    ledger: Ledger
    promise: Promise  # when it began


def checksums(directory: Path) -> dict[Path, int]:
    """Retention may add a file next to the parts."""
    return {x: crc32(x.read_bytes()) for x in files_in(directory) if x.parent != directory}


def parts_of(directory: Path) -> list[Path]:
    """Return the finished backups of nodes."""
    notes = directory.glob("*/backup.json")
    return sorted(note.parent for note in notes if "." not in note.parent.name)


def saved_contents(directory: Path, decode: Callable[[bytes], bytes] = bytes) -> Contents:
    """Return what a rollback would restore, by full key."""
    keys = BackupReader(directory).read(lambda _: None)
    return {key: [number_of(decode(x[dvv.PAYLOAD])) for x in values] for key, values in keys}


@dataclass
class GoodBackup:
    """A backup that `backup` or `verify` has reported as good."""

    directory: Path
    attempt: Attempt
    files: dict[Path, int]
    values: set[int]  # those in the ring that was restored from it

    @property
    def is_intact(self) -> bool:
        return checksums(self.directory) == self.files


class Catalog:
    """The backups of a ring and of its recreations. `restore` reads one through an empty ring."""

    def __init__(
        self,
        restore: Callable[[Path, Ledger], tuple[Contents, int]],
        read_saved: Callable[[Path], Contents],
    ) -> None:
        self._read_saved = read_saved
        self.counts: Counter[str] = Counter()
        self.good: list[GoodBackup] = []  # oldest first
        self.unfinished: dict[Path, list[Attempt]] = defaultdict(list)
        self.risks = 0  # events for each of which retention may keep another backup
        self.unsteady: set[Path] = set()  # so may each backup of a ring that was not at rest
        self.clock_errors_ms: Counter[tuple[str, str]] = Counter()  # in notes, by node and run
        self._restore = restore
        self._pruned: list[GoodBackup] = []  # deleted by retention while they were intact
        self._losses_ms: list[int] = []  # the times of reported losses and recreations

    def back_up(
        self,
        ring: CommandTarget,
        ledger: Ledger,
        directory: Path,
        run: Callable[[], Result],
        keep: int = 0,
    ) -> Result:
        """Call `run` for a backup of the whole ring, and check everything that it did."""
        neighbours = [x for x in self.good if x.directory.parent == directory.parent]
        intact = [x for x in neighbours if x.is_intact]
        existing = {*directory.parent.glob("*")} - {directory}
        began_ms, promise = ring.wall_ms, ledger.promise
        result = run()
        self.unfinished[directory].append(Attempt(began_ms, ring.wall_ms, ledger, promise))
        is_repeated = any(x.directory == directory for x in intact)
        self.counts[f"backup exits with {result.code}"] += 1
        self.counts["corrupt snapshot"] += "failed verification" in result.out
        if is_repeated:
            require(result.code, ONE_RUN, f"{directory.name} was finished already")
            del self.unfinished[directory]
        is_verified = not is_repeated and not ring.command("verify", directory).code
        if deleted := sorted(path.name for path in existing if not path.exists()):
            are_failed_runs = result.code and all(x.directory.exists() for x in intact)
            is_allowed = keep and (is_verified or are_failed_runs)
            require(is_allowed, RETAINED, f"{deleted} went without a newer good backup")
            self.counts["deleted by retention"] += len(deleted)
        for backup in intact:
            require(backup.is_intact or not backup.directory.exists(), UNCHANGED, backup.directory)
        if is_verified or not result.code:
            self._check_claim(directory)
            require(is_verified, USABLE, f"verify rejects {directory.name}")
        if keep and is_verified:
            others = [x for x in neighbours if x.directory != directory]
            self._check_retention(others, intact, keep, is_finished=not result.code)
        self._pruned += [x for x in intact if not x.directory.exists()]
        self.good = [x for x in self.good if x.directory.exists()]
        for path in [path for path in self.unfinished if not path.exists()]:
            del self.unfinished[path]
        return result

    def _check_claim(self, directory: Path) -> None:
        """Restore a backup that `backup` or `verify` calls good, and record it."""
        attempt = self._run_of(directory)
        backup = self._restore_and_compare(directory, attempt)
        self.counts["resumed"] += attempt is not self.unfinished[directory][-1]
        del self.unfinished[directory]
        self.good = [x for x in self.good if x.directory != directory]
        self.good.append(backup)
        self.good.sort(key=lambda backup: backup.attempt.began_ms)

    def _restore_and_compare(self, directory: Path, attempt: Attempt) -> GoodBackup:
        files, ledger = checksums(directory), attempt.ledger
        contents, wall_ms = self._restore(directory, ledger)
        backup = GoodBackup(directory, attempt, files, {x for y in contents.values() for x in y})
        promise = attempt.promise & ledger.promise  # without writes that were excused since
        differences = ledger.compare(promise, contents, wall_ms)
        require(not any(differences), COMPLETE, differences)
        saved = ledger.compare(promise, self._read_saved(directory), attempt.ended_ms)
        require(not saved.missing, UNEXPIRED, saved.missing)
        require(backup.is_intact, USABLE, "restoring has changed the backup")
        self.counts["restored"] += 1
        self.counts["writes compared"] += len(promise.stored)
        return backup

    def _run_of(self, directory: Path) -> Attempt:
        """Return the attempt during which all parts were taken."""
        notes = [json.loads((part / "backup.json").read_text()) for part in parts_of(directory)]
        errors = self.clock_errors_ms
        taken_ms = {x["node"]: x["wall_ms"] - errors[x["node"], x.get("run")] for x in notes}
        for attempt in reversed(self.unfinished[directory]):
            if all(attempt.began_ms <= x <= attempt.ended_ms for x in taken_ms.values()):
                return attempt
        periods = [attempt[:2] for attempt in self.unfinished[directory]]
        raise Violation(ONE_RUN, f"its parts are from {taken_ms}, and the attempts from {periods}")

    def _check_retention(
        self, others: list[GoodBackup], intact: list[GoodBackup], keep: int, is_finished: bool
    ) -> None:
        """`others` were next to the new backup before the command, and some were `intact`."""
        for backup in others[::-1][: keep - 1]:
            is_kept = backup not in intact or backup.is_intact
            require(is_kept, RETAINED, f"{backup.directory.name} is one of the {keep} newest")
        for loss_ms in self._losses_ms:
            for backup in [x for x in intact if x.attempt.ended_ms <= loss_ms][-1:]:
                name = backup.directory.name
                require(backup.is_intact, RETAINED, f"{name} was the last from before a loss")
                self.counts["kept from before a loss"] += backup not in others[::-1][: keep - 1]
        left = [backup.directory.name for backup in intact if backup.directory.exists()]
        allowed = keep + self.risks + sum(path.exists() for path in self.unsteady)
        require(not is_finished or len(left) < allowed, PRUNED, left)

    def record_loss(self, began_ms: int, gone: Sequence[Write] = ()) -> None:
        """Record a loss, and check what retention has done since its cause.

        The loss dates from after any later backup that still has the values that are `gone`.
        """
        numbers = {write.number for write in gone}
        later = [x for x in (*self.good, *self._pruned) if x.attempt.ended_ms > began_ms]
        loss_ms = max([x.attempt.ended_ms for x in later if numbers <= x.values], default=began_ms)
        self._losses_ms.append(loss_ms)
        for backup in [x for x in self._pruned if x.attempt.ended_ms <= loss_ms]:
            is_replaced = any(
                backup.attempt.ended_ms < x.attempt.ended_ms <= loss_ms
                for x in (*self.good, *self._pruned)
            )
            require(is_replaced, RETAINED, f"{backup.directory.name} was the last before a loss")

    def damage(self, ring: CommandTarget, rng: random.Random, machine: Path) -> str:
        """Damage a good backup, and check that it is refused on a new `machine`."""
        if not (intact := [backup for backup in self.good if backup.is_intact]):
            return ""
        backup = rng.choice(intact)
        directory = backup.directory
        part = rng.choice(parts_of(directory))
        machine.mkdir()
        for name in ("node.toml", "cluster.secret"):
            shutil.copy(part / name, machine)
        what = f"{damage_part(part, rng)} in {directory.name}/{part.name}"
        existing = files_in(machine)
        result = ring.command("restore", part, "-c", machine / "node.toml")
        require(result.code, DAMAGE_FOUND, f"restore accepts a {what}")
        require(files_in(machine) == existing, DAMAGE_FOUND, f"restore has copied a {what}")
        shutil.rmtree(machine)
        if not ring.command("verify", directory).code:
            require(not part.exists(), DAMAGE_FOUND, f"verify accepts a {what}")
            # The part of a node that had left may be unnecessary.
            backup.files = self._restore_and_compare(directory, backup.attempt).files
        return what
