"""Offline access to a RocksDB store (see `offline`)."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from rocksdict import AccessType, Rdict

from dynamo.storage.ballast import BALLAST_FILE
from dynamo.storage.contract import QUARANTINE_DIR, Row, StoreError
from dynamo.storage.database import (
    TOLERATE_TORN_TAIL,
    database_options,
    log_bytes,
    log_files,
    open_read_only,
    open_rocksdb,
)
from dynamo.storage.directory import open_database, opening_error
from dynamo.storage.disk_format import Changes
from dynamo.storage.engines import ROCKSDB
from dynamo.storage.log_position import expected_position
from dynamo.storage.repair.bit_flips import is_truncated
from dynamo.storage.repair.blocks import (
    Unrepairable,
    corrupt_table,
    install_repaired,
    repair_table,
)
from dynamo.storage.repair.copying import copy_readable
from dynamo.storage.repair.manifest import request_repair
from dynamo.storage.rocks import rows_between, write_batch
from dynamo.storage.salvage import SalvageReader, SpaceRows

_REPAIRS_MAX = 3
# A command reads the stores of all nodes at once, each from start to end.
_OPEN_FILES_MAX = 32
_LEFT_OUT = (".part", ".bad")  # incomplete files and replaced tables


def read_spaces(path: Path, wanted: Sequence[int]) -> dict[int, dict[bytes, bytes]]:
    """Return all rows of some spaces, without modifying `path`. Raises StoreError or OSError."""
    try:
        with open_read_only(path) as database:
            return {space: dict(rows_between(database, space, b"", None)) for space in wanted}
    except OSError:
        raise
    except Exception as error:
        raise opening_error(path, str(error)) from error


@contextmanager
def open_writer(path: Path) -> Iterator[Callable[[Changes], None]]:
    """Yield a function that writes an atomic batch. All batches are synced at the end."""
    database = open_database(path, log_may_be_torn=True).database
    try:
        yield lambda changes: database.write(write_batch((), changes))
        database.flush()
    finally:
        database.close()


class RocksSalvageReader(SalvageReader):
    """Recovers a store from links to its tables, and from copies of those that need repair."""

    engine = ROCKSDB

    def _open_database(self) -> None:
        self._repairs = 0
        self._entries: dict[str, int] = {}  # repaired table -> its original entry count
        self._open.callback(self._detach)
        if self.path.exists():
            _link_copy(self.path, self.draft)
        # A log that was cut short looks like one whose last write was never acknowledged.
        logs = log_files(self.draft)
        self.is_partial = any(log.stat().st_size and is_truncated(log) for log in logs)
        self._recover()
        self.is_repaired = (self.draft / QUARANTINE_DIR).exists()

    def _detach(self) -> None:
        database = self.__dict__.pop("_database", None)
        if database is not None:
            database.close()

    def _attach(self) -> None:
        # Read-only, so that compactions do not replace the tables meanwhile.
        self._database = _open_for_scan(self.draft)

    def _recover(self) -> None:
        opened = open_database(self.draft, log_may_be_torn=False)
        is_behind = opened.database.latest_sequence_number() < expected_position(self.path)
        self.is_partial = self.is_partial or opened.repaired or opened.log_truncated or is_behind
        opened.database.close()
        self._attach()

    @property
    def count(self) -> int:
        return int(self._database.property_value("rocksdb.estimate-num-keys") or 0)

    def _rows_from(self, space: int, start: bytes) -> Iterator[Row]:
        return rows_between(self._database, space, start, None)

    def rows_outside(self, tables: Collection[str], spaces: Iterable[int]) -> SpaceRows:
        if log_bytes(self.draft):  # opening had no space to move these rows into a table
            yield from super().rows_outside(tables, spaces)
            return
        try:
            if not (others := self._tables(self._database) - {*tables}):
                return
            with self._open_only(others) as database:
                if self._tables(database) != others:
                    raise StoreError("a table is unreadable")
                for space in spaces:
                    yield from ((space, *row) for row in rows_between(database, space, b"", None))
        except Exception as error:
            raise self._error(error) from None

    @staticmethod
    def _tables(database: Rdict) -> set[str]:
        return {Path(table["name"]).name for table in database.live_files()}

    @contextmanager
    def _open_only(self, tables: Iterable[str]) -> Iterator[Rdict]:
        """Open some tables as a database of their own. An unreadable table is left out."""
        with tempfile.TemporaryDirectory(prefix="alone-", dir=self.draft.parent) as folder:
            for table in tables:
                Path(folder, table).symlink_to((self.draft / table).resolve())
            options = database_options()
            options.set_max_open_files(_OPEN_FILES_MAX)
            Rdict.repair(folder, options)
            with closing(_open_for_scan(Path(folder))) as database:
                yield database

    def _key_before(self, key: bytes) -> bytes | None:
        rows = self._database.iter()
        rows.seek_for_prev(key)
        previous: bytes | None = rows.key()
        return previous

    def _key_after(self, key: bytes) -> bytes | None:
        rows = self._database.iter()
        rows.seek(key)
        following: bytes | None = rows.key()
        return following

    def _repair(self, why: str, near: bytes) -> None:
        """Drop the unreadable part of a table, in the draft."""
        table = corrupt_table(why)
        try:
            if not table:
                raise Unrepairable(why)
            metadata = next(t for t in self._database.live_files() if t["name"].endswith(table))
            gap = repair_table(self.draft, self._database, why, near)
        except Unrepairable as error:
            if self._repairs == _REPAIRS_MAX:
                raise StoreError(str(error)) from None
            self._repairs += 1
            self._detach()
            request_repair(self.draft, str(error))
            self._recover()
            return
        self._detach()
        install_repaired(self.draft, table)
        self._attach()
        if gap is not None:
            self._entries[table] = metadata["num_entries"] - metadata["num_deletions"]
            self.gaps.append(gap)

    # --- losses -----------------------------------------------------------------------------------

    def count_lost(self) -> int:
        """The number of unreadable rows in repaired tables, including old versions."""
        return sum(max(0, had - self._count(table)) for table, had in self._entries.items())

    def _count(self, table: str) -> int:
        """Count the rows of one table in isolation."""
        if not (self.draft / table).exists():
            return 0
        with self._open_only([table]) as database:
            rows, count = database.iter(), 0
            try:
                rows.seek_to_first()
                while rows.valid():
                    count += 1
                    rows.next()
                return count
            finally:
                del rows


def _open_for_scan(path: Path) -> Rdict:
    access = AccessType.read_only()
    return open_rocksdb(path, TOLERATE_TORN_TAIL, access, open_files_max=_OPEN_FILES_MAX)


def _link_copy(path: Path, draft: Path) -> None:
    """Fill a writable directory so that RocksDB sees it as equivalent to `path`."""
    for file in path.iterdir():
        if file.suffix == ".sst":
            (draft / file.name).symlink_to(file.resolve())
        elif file.name == BALLAST_FILE:
            continue
        elif file.is_file() and not file.name.startswith("LO") and file.suffix not in _LEFT_OUT:
            # The "LO" prefix excludes the lock and RocksDB's informational logs.
            copy_readable(file, draft / file.name)
