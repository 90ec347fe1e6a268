"""Reads the saved state for a rollback from an export or a backup, and checks that it is whole."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from dynamo.admin.errors import Refused
from dynamo.admin.progress import Advance
from dynamo.client.api.raw import Stored
from dynamo.client.formatting import join_words, key_text, time_text
from dynamo.core.base import groups
from dynamo.core.base.messages import Malformed
from dynamo.core.values import dvv
from dynamo.operations.backups.coverage import absent_members
from dynamo.operations.backups.ring_identity import RingIdentity
from dynamo.operations.backups.sets import BackupReader
from dynamo.operations.bulk import records
from dynamo.operations.bulk.crdt_states import content
from dynamo.operations.bulk.export_markers import MarkerCheck
from dynamo.operations.bulk.formats import ReadOptions, open_records
from dynamo.operations.bulk.readable import refuse_readable
from dynamo.operations.bulk.rollback import KeySelection, SavedKey
from dynamo.server.snapshots.manifest import is_one_run, period_of
from dynamo.storage.engines import require_engine

BUCKETS_LISTED = 1_000


class RollbackSource:
    """A backup directory, an export file, or "-" for an export on stdin.

    After `read`, `gaps` explains why keys may be missing, and `buckets` names its buckets: the
    selected one and the first `BUCKETS_LISTED`. `more_buckets` is true if it has others too.
    `is_subset` is true if the only gap was chosen: the source is one node's backup.
    """

    def __init__(self, name: str, selection: KeySelection, size_max: int) -> None:
        self._size_max = size_max
        self._name = name
        self.selection = selection
        self.gaps: list[str] = []
        self.warnings: list[str] = []  # limits of the source that do not make it incomplete
        self.prefix_limit = ""  # the warning for an export that covers less than the selection
        self.is_prefix_unknown = False  # it is an export that may cover less than the selection
        self.rings: set[RingIdentity] = set()  # those that it names as its origin
        self.buckets: set[bytes] = set()
        self.more_buckets = self.is_subset = False
        self.taken_ms: int | None = None

    @property
    def skipped_buckets(self) -> list[bytes]:
        return sorted(self.buckets - {self.selection.bucket})

    def read(self, advance: Advance) -> Iterator[tuple[bytes, SavedKey]]:
        """Yield the selected keys. Raises Refused if the source is invalid."""
        is_backup = self._name != "-" and Path(self._name).is_dir()
        return self._backup(advance) if is_backup else self._export(advance)

    def _selects(self, full: bytes) -> bool:
        bucket = groups.split(full).bucket
        if len(self.buckets) < BUCKETS_LISTED or bucket == self.selection.bucket:
            self.buckets.add(bucket)
        self.more_buckets |= bucket not in self.buckets
        return self.selection.includes(full)

    def _export(self, advance: Advance) -> Iterator[tuple[bytes, SavedKey]]:
        markers = MarkerCheck()
        with open_records(self._name, ReadOptions(record_size_max=self._size_max)) as rows:
            for row in rows:
                advance(1)
                refuse_readable(row.value)
                markers.add(row.value)
                try:
                    if row.problem:
                        raise records.BadLine(row.problem)
                    full = records.parse_full_key(row.value, self.selection.bucket)
                    if "siblings" not in row.value:
                        raise records.BadLine('no "siblings" field')
                    if self._selects(full):
                        values = records.parse_values(row.value)
                        for value in values:
                            content(value.payload)  # validates a CRDT state
                        yield full, SavedKey(values, row.value.get("identical") is True)
                except (records.BadLine, Malformed) as error:
                    raise Refused(
                        f"line {row.line:,} of {self._name} is not a valid export line ({error}); "
                        "nothing was changed",
                        hint=row.warning or "Use a backup, or a file from `dynamo export`",
                    ) from None
        self.rings = {origin.ring for origin in markers.origins if origin.ring}
        self.is_prefix_unknown = markers.has_unmarked_lines
        if markers.gap or self._name.endswith(".partial"):
            self.gaps.append(markers.gap or "the export did not finish")
            return
        by_bucket = markers.prefixes_by_bucket
        prefixes = by_bucket.get(self.selection.bucket, set()) | by_bucket.get(b"", set())
        if prefixes and not any(map(self.selection.is_within, prefixes)):
            listed = join_words([*map(key_text, sorted(prefixes))])
            self.prefix_limit = f"the export has only the keys with the prefix {listed}"
            self.warnings.append(self.prefix_limit)

    def _backup(self, advance: Advance) -> Iterator[tuple[bytes, SavedKey]]:
        backup = BackupReader(Path(self._name))
        require_engine(backup.stores.values())
        self.taken_ms, self.gaps = backup.taken_ms, backup.gaps
        backup.check_files(lambda _: advance(0))
        if backup.unchecked:
            raise Refused(f"{backup.unchecked[0]}; nothing was changed")
        for full, values in backup.read(advance):
            if self._selects(full):
                stored = [Stored(x[dvv.PAYLOAD], x[dvv.EXPIRES_MS]) for x in values]
                yield full, SavedKey(stored, dvv.are_identical(values))
        self.rings = {backup.ring} if backup.ring else set()
        for name in backup.nodes_with_losses:
            self.gaps.append(f"{name} had lost keys, so its saved values may be outdated")
        notes = [*backup.notes.values()]
        absent = absent_members(notes)
        if len(absent) > 1 and not self.gaps:  # a replica and a fallback node can acknowledge
            self.gaps.append(f"the backup lacks {join_words(absent)}, so keys may be missing")
        elif absent and not self.gaps:
            self.warnings.append(f"the backup lacks {absent[0]}, and any write that only it had")
        if len(notes) > 1 and not is_one_run(notes):
            first, last = (time_text(at_ms / 1000) for at_ms in period_of(notes))
            if first != last:
                self.warnings.append(f"the backup has states from {first} to {last}")
        self.is_subset = len(backup.stores) == 1 and not backup.is_damaged
