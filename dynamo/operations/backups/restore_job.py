"""The steps of `dynamo restore`: verify a node's backup, predict what will fail, and restore it."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from dynamo.admin import suggest
from dynamo.admin.consequences import MIXED_BACKUPS, Risk
from dynamo.admin.errors import Refused
from dynamo.admin.progress import ProgressCallback, ignore_progress, start_step
from dynamo.client.formatting import join_words
from dynamo.operations.backups import restore
from dynamo.operations.backups.check import check_files, check_node
from dynamo.operations.backups.restore_access import check_access
from dynamo.operations.backups.restore_duplicates import check_duplicates
from dynamo.operations.backups.salvage import salvage_store
from dynamo.osutil.file_owners import acting_as, check_links, check_may_write, owner_of
from dynamo.server.config import Settings
from dynamo.server.snapshots.manifest import (
    CONFIG_FILE,
    DATA,
    SECRET,
    BackupError,
    CannotCheck,
    checksums_of,
    read_manifest,
)
from dynamo.storage import StoreError
from dynamo.storage.losses import Gap, Losses
from dynamo.storage.offline import is_store

LISTED_MAX = 5  # problems in an error message
COPY_PROCEDURE = "backup-and-repair#create-a-staging-ring-from-a-backup"
UNREADABLE = "use another backup, or start the node with an empty directory"


def _salvage_hint(backup: Path) -> str:
    return (
        f"Use another backup. Or run `{suggest.command('salvage', backup)}` to print its readable "
        "keys for `dynamo import FILE --url TARGET_RING`"
    )


class RestoreJob:
    """Restores one node. Only `run` changes anything. Methods raise Refused or BackupError."""

    def __init__(self, backup: Path, settings: Settings, file: Path) -> None:
        self.backup, self.settings, self._file = backup, settings, file
        # The data directory may be missing, or an earlier release may have made it root's.
        data_dir = settings.data_dir
        self._owner = owner_of(data_dir, data_dir.parent, file)
        check_links(backup, data_dir)
        with acting_as(self._owner):
            check_may_write(data_dir if os.path.exists(data_dir) else data_dir.parent)
        try:
            self.note = read_manifest(backup)
        except BackupError as error:
            is_corrupt = is_store(backup / DATA) and not isinstance(error, CannotCheck)
            hint = _salvage_hint(backup) if is_corrupt else None
            raise Refused(str(error), hint=hint) from None
        restore.check(backup, self.note, settings)
        self.keys = 0
        self.is_store_corrupt = False
        self.problems: list[str] = []  # what is corrupt
        self.warnings: list[str] = []  # what is known to go wrong
        self.notes: list[str] = []  # what cannot be checked
        self.risk: Risk | None = None  # the caller must accept it before `run`
        self._convert: restore.Converter | None = None

    @property
    def is_separate(self) -> bool:
        """Whether the node becomes part of another ring than that of its backup."""
        return self._convert is not None

    def prepare(
        self, force: bool, progress: ProgressCallback, allow_duplicate: bool = False
    ) -> None:
        """Read the whole backup, and choose the ring.

        `force` accepts a corrupt backup, and `allow_duplicate` a node that is running elsewhere.
        """
        backup, settings = self.backup, self.settings
        with acting_as(self._owner):  # this starts RocksDB's threads, which later write files
            _, self.keys, self.problems, unchecked, _ = check_node(backup, progress)
        if unchecked:  # not even `force` may treat it as corrupt
            raise Refused(f"{backup} could not be checked, and was not restored: {unchecked[0]}")
        if self.problems:
            self._accept_problems(force)
        self._convert = restore.separate_ring_converter(backup, settings, self._file)
        if others := restore.other_runs(backup, self.note, settings.data_dir):
            self.risk = Risk(
                f"this backup is not from the same run as {join_words(map(str, others))}. A ring "
                "restored from several runs can lack keys that moved between nodes, and regain "
                "deleted ones",
                "Restore all nodes from one run",
                MIXED_BACKUPS,
            )
        if not self.is_separate:
            self._check_duplicates(allow_duplicate)
            access = check_access(backup, self.note, settings, self._file)
            self.warnings += access.warnings
            self.notes += access.notes

    def _check_duplicates(self, is_allowed: bool) -> None:
        """Raise Refused if the node is running at another address, unless that is allowed."""
        running, note = check_duplicates(self.backup, self.settings, self._file)
        if running and not is_allowed:
            raise Refused(
                f"{running}. The restored node would be a duplicate in the same ring, and its "
                "clients would read and write the data of the running ring",
                hint="For a drill or another copy, give the new ring its own secret: see "
                f"`dynamo docs {COPY_PROCEDURE}`. To move the node, stop it first, or add "
                "--allow-duplicate and stop it before you start the restored one",
                code="node_up",
            )
        if running:
            self.warnings.append(
                f"{running}. Stop it before you start the restored node, whose clients would "
                "otherwise read and write the data of the running ring"
            )
        if note:
            self.notes.append(note)

    def _accept_problems(self, force: bool) -> None:
        """Raise Refused unless the corrupt backup can be restored, and `force` allows it."""
        backup, secret = self.backup, self.settings.secret_file
        if not force:
            more = "; and more" if len(self.problems) > LISTED_MAX else ""
            raise Refused(
                f"{backup} is corrupt, and was not restored: "
                f"{'; '.join(self.problems[:LISTED_MAX])}{more}",
                hint=f"{_salvage_hint(backup)}, or add --force to restore them anyway",
                code="needs_confirmation",
            )
        corrupt = [name for name in (CONFIG_FILE, SECRET) if self._is_corrupt(name)]
        if SECRET in corrupt and not secret.exists():
            raise Refused(
                f"the secret file in {backup} is corrupt: first copy the ring's secret file, or "
                f"that of another node's backup, to {secret}"
            )
        if not is_store(backup / DATA):
            raise Refused(f"{backup} has no database: {UNREADABLE}")
        self.is_store_corrupt = len(self.problems) > len(corrupt)
        if self.is_store_corrupt:
            self.warnings.append(
                "the node will fetch the missing keys from other replicas. `dynamo health` reports "
                "those that no replica has as lost"
            )

    def _is_corrupt(self, name: str) -> bool:
        """Whether one file of the backup differs from its checksum."""
        files = {x: checksum for x, checksum in checksums_of(self.note).items() if x == name}
        only = self.note | {"files": files, "checksums": {}}
        return bool(check_files(self.backup, only, ignore_progress))

    def run(self, progress: ProgressCallback) -> Path | None:
        """Replace the data directory, and return where the old one was moved."""
        backup, settings = self.backup, self.settings
        total = sum(file.stat().st_size for file in restore.store_files(backup))
        advance = start_step(progress, "bytes copied", total)
        salvage = partial(self._salvage, progress) if self.is_store_corrupt else None
        with acting_as(self._owner):
            return restore.restore(
                backup, settings.data_dir, settings.secret_file, advance, self._convert, salvage
            )

    def _salvage(self, progress: ProgressCallback, target: Path) -> None:
        """Create a store of the readable rows, which knows that it lacks the others."""
        try:
            _, missing = salvage_store(self.backup / DATA, target, False, progress)
        except StoreError as error:
            hint = f"Check for free space in {target.parent}. Otherwise, {UNREADABLE}"
            raise Refused(str(error), hint=hint) from None
        # A missing or truncated file leaves no trace of the keys that it held.
        losses = Losses(target)
        if missing.uncounted or not losses.gaps:
            losses.add(Gap(b"", b"\xff", []))
