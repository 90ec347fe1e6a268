"""Recovers the readable keys of offline data directories, for `dynamo salvage` and rollbacks.

Rows from several nodes are streamed in ring order and merged by the replicas' usual rules. Each key
produces one line, and memory use is bounded.
"""

from __future__ import annotations

import heapq
import logging
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from dynamo.admin.errors import Refused
from dynamo.admin.progress import ProgressCallback
from dynamo.bulk.export_markers import MarkedOutput
from dynamo.bulk.progress import Advance, start_step
from dynamo.bulk.records import format_line
from dynamo.client.errors import ConfigurationError
from dynamo.client.formatting import join_words
from dynamo.core.base import spaces
from dynamo.core.base.messages import Malformed
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster.buckets import is_last_write_wins
from dynamo.core.cluster.items import KINDS, Properties
from dynamo.core.values import dvv
from dynamo.core.values.context import seal
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint, digest, intact, seed
from dynamo.core.values.visible import visible_values
from dynamo.fsync import make_directory
from dynamo.ownership import acting_as, check_links, owner_of

if TYPE_CHECKING:
    from dynamo.storage.salvage import MissingRange, SalvageReader

CORRECTED_BYTES_MAX = 16_384  # above this, the search for a flipped bit takes over a second
_INACTIVE = re.compile(r"\.before-|\.part$")  # replaced and incomplete data directories
_NODE_FILES = ("backup.json", "node.toml", "place")  # of a backup, a local node, a data directory
_SECRET = "cluster.secret"
_KEY_SPACES = (spaces.OBJECTS, spaces.HINTS, spaces.CORRUPT, spaces.ASIDE)

ClockRow = tuple[bytes, dvv.Clock]  # a storage key and the clock of one of its rows


class SalvageTotals:
    """Totals of recovered and skipped data."""

    def __init__(self) -> None:
        self.keys = self.siblings = self.bytes = self.quarantined = 0
        self.corrupt_keys: list[bytes] = []  # full keys


class UnreadableData(NamedTuple):
    """What could not be read from the stores."""

    rows: int
    ranges: list[tuple[str, MissingRange]]  # by node; user data only
    uncounted: list[str]  # nodes whose losses cannot be counted
    older: int  # rows of which an earlier version is readable
    any: bool
    files: Sequence[str] = ()  # those of backups that are missing or have a wrong checksum

    @classmethod
    def of(cls, readers: Mapping[str, SalvageReader], progress: ProgressCallback) -> UnreadableData:
        stores = readers.values()
        files = [str(file) for store in stores for file in _changed_files(store.path, progress)]
        return cls(
            sum(store.count_lost() for store in stores),
            [
                (name, missing)
                for name, store in readers.items()
                for missing in store.missing()
                if missing.space in _KEY_SPACES
            ],
            [name for name, store in readers.items() if store.is_partial],
            sum(len(store.stale) for store in stores),
            bool(files) or any(store.gaps or store.is_partial for store in stores),
            files,
        )


def _changed_files(store: Path, progress: ProgressCallback) -> Iterator[Path]:
    """Yield the files of a store that do not match the checksums of its backup, if it has any."""
    from dynamo.server.backups.writing import (
        BackupError,
        checksums_of,
        describe_file,
        read_manifest,
    )

    folder = store.absolute().parent
    try:
        checksums = checksums_of(read_manifest(folder))
    except BackupError:
        return
    advance = start_step(progress, f"files of {folder.name}", len(checksums))
    for name, expected in checksums.items():
        path = folder / name
        try:
            if path.parent == store.absolute() and describe_file(path) != expected:
                yield path
        except OSError:
            yield path
        advance(1)


def salvage_keys(
    directory: Path,
    write: Callable[[bytes], Any],
    older: bool,
    aside: bool,
    progress: ProgressCallback,
) -> tuple[SalvageTotals, UnreadableData]:
    """Write an export line for each readable key of the stores in `directory`."""
    totals = SalvageTotals()
    with open_stores(find_stores(directory), None, older) as readers:
        advance = start_step(progress, "rows read", sum(each.count for each in readers.values()))
        output = MarkedOutput(write)
        for line in export_lines(readers, totals, aside, advance):
            output.write(line)
        missing = UnreadableData.of(readers, progress)
        output.finish(totals.keys, missing.any or bool(totals.corrupt_keys))
        totals.bytes += output.added_bytes
        return totals, missing


def salvage_store(
    directory: Path, into: Path, older: bool, progress: ProgressCallback, engine: str | None = None
) -> tuple[SalvageTotals, UnreadableData]:
    """Copy the readable rows of one node's store into a new data directory.

    `engine` defaults to that of the source.
    """
    from dynamo.server.backups.writing import MANIFEST
    from dynamo.storage.locking import copy_permissions
    from dynamo.storage.offline import write_store

    stores = find_stores(directory)
    if len(stores) > 1:
        raise Refused(
            f"--into requires a single node, but found {join_words(stores)}: specify one node's "
            "directory, or omit --into to print the keys of all"
        )
    ((name, path),) = stores.items()
    target = into.absolute()
    if target.exists() or target.is_symlink():
        raise Refused(f"{into} already exists: choose a new directory", code="already_exists")
    if path.resolve() in target.resolve().parents:
        raise Refused(f"{into} is inside the source directory, which must not be modified")
    check_links(path)
    is_backup = (path.parent / MANIFEST).exists()  # otherwise the result replaces the source
    owner = owner_of(target) if is_backup else owner_of(path, target)
    make_directory(target.parent)
    totals = SalvageTotals()
    with acting_as(owner), open_stores(stores, target.parent, older) as readers:
        store = readers[name]
        _count_keys(store, totals, start_step(progress, "keys checked"))
        advance = start_step(progress, "rows written and read back", 2 * store.count)
        write_store(store, target, engine or store.engine, advance)
        if not is_backup:
            copy_permissions(path, target)
        return totals, UnreadableData.of(readers, progress)


def _count_keys(store: SalvageReader, totals: SalvageTotals, advance: Advance) -> None:
    """Count the keys with a value that a node could serve from a store, and its corrupt rows."""
    now_ms, view = int(time.time() * 1000), OfflineView([store])
    for space in (spaces.OBJECTS, spaces.HINTS):
        for storage_key, record in store.rows(space):
            advance(1)
            if not intact(storage_key, record):
                totals.corrupt_keys.append(full_key_of(storage_key))
            elif space == spaces.OBJECTS:
                totals.keys += view.has_value(storage_key, record, now_ms)


def find_stores(directory: Path) -> dict[str, Path]:
    """Find the data directories in `directory`, keyed by node name.

    A node whose database is gone is included, and its reader reports that.
    """
    from dynamo.storage.offline import is_store

    if not directory.is_dir():
        raise ConfigurationError(f"there is no directory {directory}")
    for path in (directory, directory / "data"):
        if is_store(path):
            return {directory.resolve().name: path}
    stores = {}
    for child in sorted(directory.iterdir()):
        if not _INACTIVE.search(child.name):
            within = [path for path in (child, child / "data") if is_store(path)]
            if within:
                stores[child.name] = within[0]
            elif _belongs_to_node(child):
                is_data = os.path.exists(child / "place")
                stores[child.name] = child if is_data else child / "data"
    if not any(map(is_store, stores.values())):
        raise ConfigurationError(
            f"{directory} contains no node data: specify the data_dir from a node's configuration "
            "file, or a backup"
        )
    return stores


def _belongs_to_node(folder: Path) -> bool:
    """Whether a directory without a readable database is that of a node nevertheless."""
    if not folder.is_dir() or folder.name == "lost+found":
        return False
    signs = [folder.with_name(f"{folder.name}.toml"), *(folder / name for name in _NODE_FILES)]
    return not os.access(folder, os.R_OK | os.X_OK) or any(map(os.path.exists, signs))


@contextmanager
def open_stores(
    stores: Mapping[str, Path], near: Path | None, older: bool
) -> Iterator[dict[str, SalvageReader]]:
    """Open the stores, keeping temporary files under `near`."""
    from dynamo.storage import StoreLocked
    from dynamo.storage.offline import open_salvage_reader

    # Silence the store's repair logs; the final summary covers them.
    logging.getLogger("dynamo.storage").addHandler(logging.NullHandler())
    scratch = Path(tempfile.mkdtemp(prefix="dynamo-salvage-", suffix=".part", dir=near))
    try:
        with ExitStack() as stack:
            yield {
                name: stack.enter_context(open_salvage_reader(path, scratch / name, older))
                for name, path in stores.items()
            }
    except StoreLocked as error:
        reason = str(error).partition(". ")[0]
        raise Refused(
            f"{reason}: stop it first. For a running ring, use `dynamo export FILE --url RING` or "
            "`dynamo backup DIR --url RING`",
            code="node_up",
        ) from None
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


# --- lines ----------------------------------------------------------------------------------------


class OfflineView:
    """Reads rows as the ring would, with the bucket properties and put ids in these stores."""

    def __init__(self, stores: Iterable[SalvageReader]) -> None:
        self._stores = list(stores)
        self._properties = _bucket_properties(self._stores)

    def values(self, full: bytes, clock: dvv.Clock, at_ms: int) -> list[dvv.Value]:
        """Return the values that a reader would see at `at_ms`."""
        ids = dvv.ids_of(clock)
        superseded = [x for x in ids if self._is_superseded(x)] if len(ids) > 1 else []
        return visible_values(clock, is_last_write_wins(self._properties, full), at_ms, superseded)

    def has_value(self, storage_key: bytes, record: bytes, at_ms: int) -> bool:
        """Return whether a reader of one intact row would see a value at `at_ms`."""
        clock = dvv.decode(record[CHECKSUM_BYTES:])
        return bool(self.values(full_key_of(storage_key), clock, at_ms))

    def _is_superseded(self, put_id: bytes) -> bool:
        return any(store.get(spaces.IDS, put_id) is not None for store in self._stores)


def export_lines(
    readers: Mapping[str, SalvageReader], totals: SalvageTotals, aside: bool, advance: Advance
) -> Iterator[bytes]:
    """Yield a line for every key with a value, reporting rows read to `advance`."""
    for full, values, context in merged_keys(readers, totals, aside, advance):
        payloads, ends = [x[dvv.PAYLOAD] for x in values], [x[dvv.EXPIRES_MS] for x in values]
        line = format_line(full, payloads, context, ends, dvv.are_identical(values))
        totals.keys += 1
        totals.siblings += len(values)
        totals.bytes += len(line)
        yield line


def merged_keys(
    readers: Mapping[str, SalvageReader],
    totals: SalvageTotals,
    aside: bool,
    advance: Advance,
    at_ms: int | None = None,
) -> Iterator[tuple[bytes, list[dvv.Value], bytes]]:
    """Yield each full key with its context and the values that are live at `at_ms`, or now."""
    view = OfflineView(readers.values())
    secret = next(filter(None, map(_secret_of, readers.values())), b"")
    rows = heapq.merge(
        *(
            _rows(store, space, totals, aside, advance)
            for store in readers.values()
            for space in _KEY_SPACES
        ),
        key=itemgetter(0),
    )
    for storage_key, key_rows in groupby(rows, itemgetter(0)):
        clock: dvv.Clock = []
        for _, row_clock in key_rows:
            clock = dvv.merge(clock, row_clock)
        full = full_key_of(storage_key)
        if values := view.values(full, clock, at_ms or int(time.time() * 1000)):
            yield full, values, seal(secret, full, clock) if secret else b""


def _rows(
    store: SalvageReader, space: int, totals: SalvageTotals, aside: bool, advance: Advance
) -> Iterator[ClockRow]:
    """Yield the decoded rows of a storage space in order."""
    for storage_key, record in store.rows(space):
        advance(1)
        if space == spaces.ASIDE and not aside:
            totals.quarantined += 1
            continue
        body = (
            record[CHECKSUM_BYTES:]
            if intact(storage_key, record)
            else _corrected(storage_key, record)
        )
        if body is None:
            totals.corrupt_keys.append(full_key_of(storage_key))
            continue
        clock = _clock(body)
        if clock is not None:
            yield storage_key, clock


def _clock(body: bytes) -> dvv.Clock | None:
    """Decode a row or hint. Returns None for a hint that refers to the node's own row."""
    try:
        return dvv.decode(body)
    except Malformed:
        return dvv.decode(decode_hint(body).obj) or None


def _corrected(storage_key: bytes, record: bytes) -> bytes | None:
    """Correct a single flipped bit in a row, or return None if that is not the fault."""
    check, body, number = (
        record[:CHECKSUM_BYTES],
        bytearray(record[CHECKSUM_BYTES:]),
        seed(storage_key),
    )
    off_by = int.from_bytes(check, "big") ^ int.from_bytes(
        digest(body, number)[:CHECKSUM_BYTES], "big"
    )
    if off_by.bit_count() == 1:
        return bytes(body)
    if len(body) <= CORRECTED_BYTES_MAX:
        for at in range(len(body)):
            for bit in range(8):
                body[at] ^= 1 << bit
                if digest(body, number)[:CHECKSUM_BYTES] == check:
                    return bytes(body)
                body[at] ^= 1 << bit
    return None


def _bucket_properties(stores: list[SalvageReader]) -> dict[str, Properties]:
    known: dict[str, Properties] = {}
    for store in stores:
        for key, row in store.rows(spaces.RING):
            if key.startswith(b"p/"):
                with suppress(Malformed, ValueError, msgspec.MsgspecError):
                    item = KINDS["p"].parse(msgspec.msgpack.decode(row))
                    name = key[2:].decode()
                    known[name] = max(item, known.get(name, item))
    return known


def _secret_of(store: SalvageReader) -> bytes:
    """The secret that seals contexts of a store's ring, if its file is next to the data."""
    from dynamo.net.key_files import SecretFileError
    from dynamo.server.security.keyring import read_ring_file

    for folder in store.path.resolve().parents[:2]:
        with suppress(SecretFileError, OSError):
            if (folder / _SECRET).exists():
                secret = read_ring_file(folder / _SECRET)
                if f"/{secret.id}," in store.identity.get("cluster", ""):
                    return secret.sealing_key()
    return b""
