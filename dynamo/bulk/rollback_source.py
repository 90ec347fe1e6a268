"""Reads the saved state for a rollback from an export or a backup, and checks that it is whole."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from dynamo.admin.errors import Refused
from dynamo.bulk import records, salvage
from dynamo.bulk.crdt_states import content
from dynamo.bulk.progress import Advance
from dynamo.bulk.rollback import KeySelection, SavedKey
from dynamo.client.api.raw import Stored
from dynamo.client.formatting import join_words, natural_order
from dynamo.core.base import groups, spaces
from dynamo.core.base.messages import Malformed
from dynamo.core.cluster.items import KINDS
from dynamo.core.cluster.ring import Ownership
from dynamo.core.values import dvv
from dynamo.datafiles import ReadOptions, open_records
from dynamo.server.backup import BackupError, read_manifest

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader

BUCKETS_LISTED = 1_000


class RollbackSource:
    """A backup directory, an export file, or "-" for an export on stdin.

    After `read`, `gaps` explains why keys may be missing, and `buckets` names its buckets: the
    selected one and the first `BUCKETS_LISTED`. `more_buckets` is true if it has others too.
    """

    def __init__(self, name: str, selection: KeySelection, size_max: int) -> None:
        self._size_max = size_max
        self._name = name
        self.selection = selection
        self.gaps: list[str] = []
        self.buckets: set[bytes] = set()
        self.more_buckets = False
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
        if self._name.endswith(".partial"):
            self.gaps.append("the export did not finish")
        with open_records(self._name, ReadOptions(record_size_max=self._size_max)) as rows:
            for row in rows:
                advance(1)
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

    def _backup(self, advance: Advance) -> Iterator[tuple[bytes, SavedKey]]:
        backup = BackupReader(Path(self._name))
        self.taken_ms, self.gaps = backup.taken_ms, backup.gaps
        for full, values in backup.read(advance):
            if self._selects(full):
                stored = [Stored(x[dvv.PAYLOAD], x[dvv.EXPIRES_MS]) for x in values]
                yield full, SavedKey(stored, dvv.are_identical(values))


class BackupReader:
    """The backups of a ring's nodes in one directory. `read` fills `gaps`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.stores = stores = salvage.find_stores(directory)
        self.gaps: list[str] = []
        self.taken_ms: int | None = None
        with suppress(BackupError):  # a stopped node's directory has no note
            self.taken_ms = max(read_manifest(path.parent)["wall_ms"] for path in stores.values())

    def read(self, advance: Advance) -> Iterator[tuple[bytes, list[dvv.Value]]]:
        """Yield each key with the values that were live when the backup was taken."""
        totals = salvage.SalvageTotals()
        with salvage.open_stores(self.stores, None, False) as readers:
            if len({store.identity.get("cluster") for store in readers.values()}) > 1:
                raise Refused(
                    f"{self._directory} holds the data of more than one ring: specify one"
                )
            names = {store.identity.get("node", "") for store in readers.values()}
            self._check_replicas(readers, names)
            for full, values, _ in salvage.merged_keys(
                readers, totals, False, advance, self.taken_ms
            ):
                yield full, values
            if totals.corrupt_keys or any(
                store.gaps or store.is_partial for store in readers.values()
            ):
                self.gaps.append("part of the backup is unreadable")

    def _check_replicas(self, readers: Mapping[str, SalvageReader], present: set[str]) -> None:
        """Note partitions whose absent replicas could have formed a site's write quorum alone."""
        owners: dict[bytes, Ownership] = {}
        sites: dict[str, str] = {}
        for store in readers.values():
            for key, row in store.rows(spaces.RING):
                if key.startswith(b"r/"):
                    ownership = KINDS["r"].parse(msgspec.msgpack.decode(row))
                    owners[key] = max(ownership, owners.get(key, ownership))
                elif key.startswith(b"w/"):
                    sites[key[2:].decode()] = KINDS["w"].parse(msgspec.msgpack.decode(row)).site
        lacking: set[str] = set()
        for ownership in owners.values():
            for site in {sites.get(name, "") for name in ownership.readers}:
                replicas = {name for name in ownership.readers if sites.get(name, "") == site}
                if len(replicas - present) > len(replicas) // 2:
                    lacking |= replicas - present
        if lacking:
            self.gaps.append(
                f"the backup lacks {join_words(sorted(lacking, key=natural_order))}, so keys may "
                "be missing or stale (copy the backups of all nodes into one directory)"
            )
