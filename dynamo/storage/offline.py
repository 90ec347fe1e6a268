"""Offline access to a store: inspect it, salvage its rows, or assign it to another ring."""

from __future__ import annotations

import errno
import fcntl
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, Self

from rocksdict import AccessType, Rdict, ReadOptions, WriteBatch, WriteOptions

from dynamo.core.base import groups, spaces
from dynamo.storage.contract import PAGE_BYTES, Page, Row, StoreError, StoreLocked, pages
from dynamo.storage.database import (
    TOLERATE_TORN_TAIL,
    database_options,
    open_read_only,
    open_rocksdb,
)
from dynamo.storage.directory import open_database, opening_error
from dynamo.storage.losses import Losses, ranges
from dynamo.storage.repair.blocks import (
    Gap,
    Unrepairable,
    copy_readable,
    corrupt_table,
    install_repaired,
    repair_table,
)
from dynamo.storage.repair.manifest import request_repair
from dynamo.storage.rocks import (
    _IDENTITY,
    _PREFIX,
    _PREFIX_END,
    _RUN,
    FORMAT,
    _key_at,
    identity_row,
)
from dynamo.storage.synced import sync

_REPAIRS_MAX = 3
_CHUNK_ROWS = 256
_LEFT_OUT = (".part", ".bad")  # incomplete files and replaced tables


def read_space(path: Path, space: int) -> tuple[str, dict[bytes, bytes]]:
    """Return a store's cluster label and all rows of one space, without modifying `path`."""
    try:
        with open_read_only(path) as database:
            return _cluster(path, database), _rows(database, space)
    except StoreError:
        raise
    except OSError as error:
        raise StoreError(f"cannot read {path}: {error.strerror}") from None
    except Exception as error:
        raise opening_error(path, str(error)) from error


def reassign(
    path: Path, cluster: str, node: str, rows: Mapping[int, Mapping[bytes, bytes | None]]
) -> None:
    """Write a new cluster label and the given rows, by space, in one synced batch.

    A value of None deletes the row. The store is marked as possibly out of date, because it lacks
    the node's later writes.
    """
    database = open_database(path, log_may_be_torn=True).database
    try:
        batch = WriteBatch(raw_mode=True)
        grouped = database.get(_PREFIX[spaces.META] + groups.IN_USE) is not None
        has_sites = database.get(_PREFIX[spaces.RING] + spaces.SITES_IN_USE) is not None
        batch[_IDENTITY] = identity_row(cluster, node, grouped, has_sites)
        batch[_RUN] = json.dumps({"clean": False, "unclean": True}).encode()
        for space, changes in rows.items():
            for key, value in changes.items():
                if value is None:
                    batch.delete(_PREFIX[space] + key)
                else:
                    batch[_PREFIX[space] + key] = value
        synced = WriteOptions()
        synced.sync = True
        database.write(batch, synced)
    except Exception as error:
        raise StoreError(f"cannot write {path}: {error}") from error
    finally:
        database.close()


def _cluster(path: Path, database: Rdict) -> str:
    row = database.get(_IDENTITY)
    if row is None:
        raise StoreError(f"{path} is not a node's data directory")
    identity: dict[str, Any] = json.loads(row)
    if identity["format"] > FORMAT:
        raise StoreError(f"{path} was written by a newer version of dynamo: use that version")
    return str(identity["cluster"])


def _rows(database: Rdict, space: int) -> dict[bytes, bytes]:
    rows = database.iter()
    rows.seek(_PREFIX[space])
    values: dict[bytes, bytes] = {}
    while (key := _key_at(rows)) is not None and rows.key().startswith(_PREFIX[space]):
        values[key] = rows.value()
        rows.next()
    return values


# --- salvage --------------------------------------------------------------------------------------


class MissingRange(NamedTuple):
    """An unreadable range between two readable keys. None means the start or end of the space."""

    space: int
    after: bytes | None
    before: bytes | None


def is_store(path: Path) -> bool:
    """Whether a directory contains database files, even incomplete ones."""
    with suppress(OSError):
        return any(
            file.name.startswith(("CURRENT", "MANIFEST-")) or file.suffix == ".sst"
            for file in path.iterdir()
        )
    return False


class SalvageReader:
    """Reads the recoverable rows of a possibly corrupt store without modifying it.

    Recovery runs in `draft`, a directory owned by the caller, on links to the tables and on copies
    of those that need repair. The store stays locked meanwhile. Raises StoreError, or StoreLocked
    if a node has it open.
    """

    def __init__(self, path: Path, draft: Path, older: bool = False) -> None:
        """With `older`, return an older version of rows whose latest version is unreadable."""
        self.path = path
        self._older = older
        self._draft = draft
        self._open = ExitStack()
        self._repairs = 0
        self._entries: dict[str, int] = {}  # repaired table -> its original entry count
        self.is_partial = False  # it is unknown what is missing or was deleted
        self.gaps: list[Gap] = []
        try:
            self._open.enter_context(_locked(path))
            _link_copy(path, draft)
            self.gaps += Losses(draft).gaps
            self._recover()
            if self.count and not (self.gaps or self.is_partial or self.identity):
                raise StoreError("it holds a database of another program")
        except Exception as error:
            self.close()
            raise self._error(error) from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._detach()
        self._open.close()

    def _detach(self) -> None:
        database = self.__dict__.pop("_database", None)
        if database is not None:
            database.close()

    def _attach(self) -> None:
        # Read-only, so that compactions do not replace the tables meanwhile.
        self._database = open_rocksdb(self._draft, TOLERATE_TORN_TAIL, AccessType.read_only())

    def _recover(self) -> None:
        opened = open_database(self._draft, log_may_be_torn=False)
        self.is_partial = self.is_partial or opened.repaired or opened.log_truncated
        opened.database.close()
        self._attach()

    def _error(self, error: Exception) -> StoreError:
        if isinstance(error, StoreLocked):
            return error
        why = getattr(error, "strerror", None) or str(error)
        if getattr(error, "errno", 0) == errno.ENOSPC or "No space left" in why:
            return StoreError(
                f"not enough space in {self._draft.parent} for the temporary files needed to read "
                f"{self.path}: set TMPDIR to another directory"
            )
        return StoreError(f"cannot read {self.path}: {why}")

    # --- rows -------------------------------------------------------------------------------------

    @property
    def stale(self) -> set[bytes]:
        """Storage keys whose latest version is unreadable, but which have an older one."""
        return {key for gap in self.gaps for key in gap.stale}

    @property
    def identity(self) -> dict[str, Any]:
        """The store's `cluster` and `node`, or {} if that record is lost."""
        with suppress(ValueError):
            row = self.get(spaces.META, _IDENTITY[1:])
            return dict(json.loads(row or b"{}"))
        return {}

    @property
    def count(self) -> int:
        """The approximate number of rows."""
        return int(self._database.property_value("rocksdb.estimate-num-keys") or 0)

    def get(self, space: int, key: bytes) -> bytes | None:
        return next((value for row_key, value in self.rows(space, key, 1) if row_key == key), None)

    def rows(self, space: int, start: bytes = b"", limit: int | None = None) -> Iterator[Row]:
        """The readable rows of a space, in order. `gaps` lists the skipped ranges."""
        return pages(partial(self._page, space), start, limit)

    def _page(self, space: int, start: bytes, rows_max: int) -> Page:
        while True:
            try:
                return self._read(space, start, rows_max)
            except Exception as error:
                why = str(error)
            try:
                self._repair(why, _PREFIX[space] + start)
            except Exception as error:
                raise self._error(error) from None

    def _read(self, space: int, start: bytes, rows_max: int) -> Page:
        options, bound = ReadOptions(), _PREFIX_END[space]
        options.set_iterate_upper_bound(bound)
        rows = self._database.iter(options)
        rows.seek(_PREFIX[space] + start)
        hidden = frozenset() if self._older else self.stale
        page: list[Row] = []
        size = 0
        while len(page) < rows_max and size < PAGE_BYTES:
            key = _key_at(rows)
            if key is None:
                return page, None
            if _PREFIX[space] + key not in hidden:
                page.append((key, rows.value()))
                size += len(key) + len(page[-1][1])
            rows.next()
        return page, page[-1][0] + b"\0"

    def _repair(self, why: str, near: bytes) -> None:
        """Drop the unreadable part of a table, in the draft."""
        table = corrupt_table(why)
        try:
            if not table:
                raise Unrepairable(why)
            metadata = next(t for t in self._database.live_files() if t["name"].endswith(table))
            gap = repair_table(self._draft, self._database, why, near)
        except Unrepairable as error:
            if self._repairs == _REPAIRS_MAX:
                raise StoreError(str(error)) from None
            self._repairs += 1
            self._detach()
            request_repair(self._draft, str(error))
            self._recover()
            return
        self._detach()
        install_repaired(self._draft, table)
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
        if not (self._draft / table).exists():
            return 0
        with tempfile.TemporaryDirectory(prefix="alone-", dir=self._draft.parent) as folder:
            Path(folder, table).symlink_to((self._draft / table).resolve())
            Rdict.repair(folder, database_options())
            database = open_rocksdb(Path(folder), TOLERATE_TORN_TAIL, AccessType.read_only())
            try:
                rows, count = database.iter(), 0
                rows.seek_to_first()
                while rows.valid():
                    count += 1
                    rows.next()
                return count
            finally:
                del rows
                database.close()

    def missing(self) -> list[MissingRange]:
        """Where rows are missing, by space."""
        rows = self._database.iter()
        missing = []
        for space, start, end in (each for gap in self.gaps for each in ranges(gap)):
            rows.seek_for_prev(_PREFIX[space] + start)
            after = rows.key()
            rows.seek(_PREFIX_END[space] if end is None else _PREFIX[space] + end)
            before = rows.key()
            missing.append(
                MissingRange(space, *(_strip_space(space, key) for key in (after, before)))
            )
        return missing

    # --- writing a new store ----------------------------------------------------------------------

    def write(self, target: Path, on_progress: Callable[[int], None]) -> int:
        """Write all rows to a new store at `target`, and return its key count.

        The new store records the lost ranges and is marked as possibly out of date. It is built in
        the draft directory, which must be on the same file system. `on_progress` is called with the
        number of rows written.
        """
        output = self._draft.with_name("made")
        try:
            keys = self._write(output, on_progress)
            if target.exists():
                raise StoreError(
                    f"{target} was created in the meantime, and has not been overwritten"
                )
            output.rename(target)
            sync(target.parent)
        except StoreError:
            raise
        except Exception as error:
            why = getattr(error, "strerror", None) or str(error)
            raise StoreError(f"cannot write {target}: {why}") from None
        return keys

    def _write(self, output: Path, on_progress: Callable[[int], None]) -> int:
        output.mkdir(mode=0o700)
        counts = dict.fromkeys(spaces.ALL, 0)
        unlogged = WriteOptions()
        unlogged.disable_wal = True  # type: ignore[method-assign, assignment]
        database = open_rocksdb(output, TOLERATE_TORN_TAIL)
        try:
            for space in spaces.ALL:
                if space == spaces.TREES:
                    continue  # trees summarise rows, some of which may be missing
                rows = self.rows(space)
                while chunk := list(islice(rows, _CHUNK_ROWS)):
                    batch = WriteBatch(raw_mode=True)
                    for key, value in chunk:
                        batch[_PREFIX[space] + key] = value
                    database.write(batch, unlogged)
                    counts[space] += len(chunk)
                    on_progress(len(chunk))
            run = {"clean": False, "unclean": True, "undeleted": self.is_partial}
            database.put(_RUN, json.dumps(run).encode(), write_opt=unlogged)
            database.flush()
        finally:
            database.close()
        losses = Losses(output)
        for gap in self.gaps:
            losses.add(gap._replace(stale=[]))
        if not self.identity:  # the node that opens the store will then claim it
            losses.add(Gap(_IDENTITY, _IDENTITY + b"\0", []))
        return counts[spaces.OBJECTS]


def _strip_space(space: int, key: bytes | None) -> bytes | None:
    """Strip the space prefix from an on-disk key. Return None if it is in another space."""
    return key[1:] if key and key[0] == space else None


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Hold a store's lock while reading it. Raises StoreLocked if a node has it open."""
    with ExitStack() as stack:
        try:
            file = stack.enter_context((path / "LOCK").open("rb"))
        except OSError:  # a copy has no lock file, and another user's cannot be opened
            file = None
        if file is not None:
            try:
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno in (errno.EACCES, errno.EAGAIN):
                    raise opening_error(path, "While lock file") from None
        yield


def _link_copy(path: Path, draft: Path) -> None:
    """Create a writable directory that RocksDB sees as equivalent to `path`."""
    draft.mkdir(mode=0o700)
    for file in path.iterdir():
        if file.suffix == ".sst":
            (draft / file.name).symlink_to(file.resolve())
        elif file.is_file() and not file.name.startswith("LO") and file.suffix not in _LEFT_OUT:
            # The "LO" prefix excludes the lock and RocksDB's informational logs.
            copy_readable(file, draft / file.name)
