"""Offline access to a store: inspect it, salvage its rows, or assign it to another ring."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import msgpack

from dynamo.core.base import spaces
from dynamo.osutil.file_owners import make_files_private
from dynamo.osutil.fsync import sync
from dynamo.storage.contract import Row, StoreError, StoreMismatch
from dynamo.storage.disk_format import (
    FORMAT,
    IDENTITY_KEY,
    PREFIX,
    RUN_KEY,
    Changes,
    current_format,
    identity_row,
)
from dynamo.storage.engines import SQLITE, choose_engine, engine_of, record_engine, require_engine
from dynamo.storage.losses import Gap, Losses
from dynamo.storage.salvage import SalvageReader

_CHUNK_ROWS = 256

SpaceRows = dict[int, dict[bytes, bytes]]


class _Engine(NamedTuple):
    """The offline operations of one engine."""

    read_spaces: Callable[[Path, Sequence[int]], SpaceRows]
    open_writer: Callable[[Path], AbstractContextManager[Callable[[Changes], None]]]
    reader: type[SalvageReader]


def _engine(path: Path) -> _Engine:
    """Import the engine of a directory. Raises StoreUnusable if it is not installed."""
    require_engine([path])
    if choose_engine(path) == SQLITE:
        from dynamo.storage.sqlite import offline

        return _Engine(offline.read_spaces, offline.open_writer, offline.SqliteSalvageReader)
    from dynamo.storage import rocks_offline as rocks

    return _Engine(rocks.read_spaces, rocks.open_writer, rocks.RocksSalvageReader)


def is_store(path: Path) -> bool:
    """Whether a directory contains database files, even incomplete ones."""
    return engine_of(path) is not None


def read_space(path: Path, space: int) -> tuple[str, dict[bytes, bytes]]:
    """Return a store's cluster label and all rows of one space, without modifying `path`."""
    rows = _read_spaces(path, (spaces.META, space))
    row = rows[spaces.META].get(IDENTITY_KEY[1:])
    if row is None:
        raise StoreError(f"{path} is not a node's data directory")
    identity: dict[str, Any] = json.loads(row)
    _check_format(path, identity)
    return str(identity["cluster"]), rows[space]


def _check_format(path: Path, identity: Mapping[str, Any]) -> None:
    if identity.get("format", FORMAT) > FORMAT:
        raise StoreMismatch(f"{path} was written by a newer version of dynamo: use that version")


def _read_spaces(path: Path, wanted: Sequence[int]) -> SpaceRows:
    try:
        return _engine(path).read_spaces(path, wanted)
    except OSError as error:
        raise StoreError(f"cannot read {path}: {error.strerror}") from None


def reassign(
    path: Path, cluster: str, node: str, rows: Mapping[int, Mapping[bytes, bytes | None]]
) -> None:
    """Write a new cluster label and the given rows, by space, in one synced batch.

    A value of None deletes the row. The store is marked as possibly out of date, because it lacks
    the node's later writes.
    """
    changes = {PREFIX[space] + key: value for space in rows for key, value in rows[space].items()}
    stored = _read_spaces(path, (spaces.META,))[spaces.META].get(IDENTITY_KEY[1:])
    changes[IDENTITY_KEY] = identity_row(cluster, node, current_format(stored))
    changes[RUN_KEY] = json.dumps({"clean": False, "unclean": True}).encode()
    try:
        with _engine(path).open_writer(path) as write:
            write(changes)
    except StoreError:
        raise
    except Exception as error:
        raise StoreError(f"cannot write {path}: {error}") from error


# --- salvage --------------------------------------------------------------------------------------


def open_salvage_reader(path: Path, draft: Path, older: bool = False) -> SalvageReader:
    """Open a store of either engine. The arguments are those of `SalvageReader`."""
    return _engine(path).reader(path, draft, older)


def write_store(
    reader: SalvageReader, target: Path, engine: str, on_progress: Callable[[int], None]
) -> int:
    """Write all readable rows to a new store at `target`, and return its number of object rows.

    The new store records the lost ranges and is marked as possibly out of date. It is built next to
    the reader's draft directory, which must be on the same file system, and gets its name once it
    has been read back. `on_progress` is called with the number of rows written or read back.
    """
    _check_format(reader.path, reader.identity)
    output = reader.draft.with_name(f"{reader.draft.name}.new")
    try:
        output.mkdir(mode=0o700)
        record_engine(output, choose_engine(output, engine))
        keys, digest = _write_rows(reader, output, on_progress)
        _record_losses(reader, output)
        if _read_back(output, on_progress) != digest:
            raise StoreError(f"cannot write {target}: the rows read back differ from those written")
        if target.exists():
            raise StoreError(f"{target} was created in the meantime, and has not been overwritten")
        make_files_private(output)
        sync(output)
        output.rename(target)
        sync(target.parent)
    except StoreError:
        raise
    except Exception as error:
        why = getattr(error, "strerror", None) or str(error)
        raise StoreError(f"cannot write {target}: {why}") from None
    return keys


def _write_rows(
    reader: SalvageReader, output: Path, on_progress: Callable[[int], None]
) -> tuple[int, bytes]:
    """Copy the rows. Return the number of object rows, and the digest of all rows."""
    keys, digest = 0, sha256()
    with _engine(output).open_writer(output) as write:
        for space, chunk in _chunks(reader):
            write(dict(chunk))
            digest.update(msgpack.encode(chunk))
            keys += len(chunk) if space == spaces.OBJECTS else 0
            on_progress(len(chunk))
        run = {"clean": False, "unclean": True, "undeleted": reader.is_partial}
        write({RUN_KEY: json.dumps(run).encode()})
    return keys, digest.digest()


def _read_back(output: Path, on_progress: Callable[[int], None]) -> bytes | None:
    """Return the digest of a new store's rows, or None if it is corrupt."""
    digest = sha256()
    with open_salvage_reader(output, output.with_suffix(".check")) as reader:
        for _, chunk in _chunks(reader):
            digest.update(msgpack.encode(chunk))
            on_progress(len(chunk))
        return None if reader.is_repaired else digest.digest()


def _chunks(reader: SalvageReader) -> Iterator[tuple[int, list[Row]]]:
    """Yield the rows to copy, with their on-disk keys."""
    for space in spaces.ALL:
        if space == spaces.TREES:
            continue  # trees summarise rows, some of which may be missing
        stored = ((PREFIX[space] + key, value) for key, value in reader.rows(space))
        rows = (row for row in stored if row[0] != RUN_KEY)
        while chunk := list(islice(rows, _CHUNK_ROWS)):
            yield space, chunk


def _record_losses(reader: SalvageReader, output: Path) -> None:
    gaps = [gap._replace(stale=[]) for gap in reader.gaps]
    if not reader.identity:  # the node that opens the store will then claim it
        gaps.append(Gap(IDENTITY_KEY, IDENTITY_KEY + b"\0", []))
    if gaps:
        Losses(output).add(*gaps)
