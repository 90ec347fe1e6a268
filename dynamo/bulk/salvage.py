"""Recovers the readable keys of offline data directories, for `dynamo salvage` and rollbacks.

Rows from several nodes are streamed in ring order and merged by the replicas' usual rules. Each key
produces one line, and memory use is bounded.
"""

from __future__ import annotations

import heapq
import logging
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from dynamo.admin.errors import Refused
from dynamo.bulk.records import line_of
from dynamo.client.errors import ConfigurationError
from dynamo.core.base import spaces
from dynamo.core.base.messages import Malformed
from dynamo.core.base.storage_keys import skey_key
from dynamo.core.cluster.buckets import properties_of
from dynamo.core.cluster.items import KINDS, NEWEST, Properties
from dynamo.core.values import dvv, newest
from dynamo.core.values.context import seal
from dynamo.core.values.records import CHECK_BYTES, decode_hint, digest, intact, seed

if TYPE_CHECKING:
    from dynamo.storage.offline import SalvageReader

CORRECTED_BYTES_MAX = 16_384  # above that, looking for a flipped bit takes a second and more
_FORMER = (".before-", ".part")  # of directories that a node has no more, or not yet
_SECRET = "cluster.secret"

Found = tuple[bytes, dvv.Clock]  # storage key, and what a row says of it


class Counts:
    """Totals of recovered and skipped data."""

    def __init__(self) -> None:
        self.keys = self.siblings = self.bytes = self.aside = 0
        self.rotten: list[bytes] = []  # full keys


def stores_in(directory: Path) -> dict[str, Path]:
    """Find the data directories in `directory`, keyed by node name."""
    from dynamo.storage.offline import is_store

    if not directory.is_dir():
        raise ConfigurationError(f"there is no directory {directory}")
    for path in (directory, directory / "data"):
        if is_store(path):
            return {directory.resolve().name: path}
    found = {}
    for child in sorted(directory.iterdir()):
        if not any(word in child.name for word in _FORMER):
            within = [path for path in (child, child / "data") if is_store(path)]
            if within:
                found[child.name] = within[0]
    if not found:
        raise ConfigurationError(
            f"{directory} contains no node data: specify the data_dir from a node's configuration "
            "file, or a backup"
        )
    return found


@contextmanager
def reading(
    stores: Mapping[str, Path], near: Path | None, older: bool
) -> Iterator[dict[str, SalvageReader]]:
    """Open the stores, keeping temporary files under `near`."""
    from dynamo.storage import StoreLocked
    from dynamo.storage.offline import SalvageReader

    # Silence the store's repair logs; the final summary covers them.
    logging.getLogger("dynamo.storage").addHandler(logging.NullHandler())
    draft = Path(tempfile.mkdtemp(prefix="dynamo-salvage-", dir=near))
    try:
        with ExitStack() as stack:
            yield {
                name: stack.enter_context(SalvageReader(path, draft / name, older))
                for name, path in stores.items()
            }
    except StoreLocked as error:
        held = str(error).partition(". ")[0]
        raise Refused(
            f"{held}: stop it first. For a running ring, use `dynamo export` or `dynamo backup`"
        ) from None
    finally:
        shutil.rmtree(draft, ignore_errors=True)


# --- lines ----------------------------------------------------------------------------------------


class _Origin(NamedTuple):
    """The ring settings needed to export keys as the ring itself would."""

    secret: bytes
    properties: Mapping[str, Properties]


def lines_of(
    remains: Mapping[str, SalvageReader], counts: Counts, aside: bool, told: Any
) -> Iterator[bytes]:
    """Yield a line for every key with a value, reporting rows read to `told`."""
    for full, values, context in keys_of(remains, counts, aside, told):
        payloads, ends = [x[dvv.PAYLOAD] for x in values], [x[dvv.EXPIRES_MS] for x in values]
        line = line_of(full, payloads, context, ends, dvv.are_identical(values))
        counts.keys += 1
        counts.siblings += len(values)
        counts.bytes += len(line)
        yield line


def keys_of(
    remains: Mapping[str, SalvageReader],
    counts: Counts,
    aside: bool,
    told: Callable[[int], None],
    at_ms: int | None = None,
) -> Iterator[tuple[bytes, list[dvv.Value], bytes]]:
    """Yield each full key with its context and the values that are live at `at_ms`, or now."""
    origin = _origin(remains)
    rows = heapq.merge(
        *(
            _rows(store, space, counts, aside, told)
            for store in remains.values()
            for space in (spaces.OBJECTS, spaces.HINTS, spaces.QUARANTINE, spaces.ASIDE)
        ),
        key=itemgetter(0),
    )
    for skey, found in groupby(rows, itemgetter(0)):
        clock: dvv.Clock = []
        for _, known in found:
            clock = dvv.merge(clock, known)
        full = skey_key(skey)
        if values := _shown(remains, origin, full, clock, at_ms or int(time.time() * 1000)):
            yield full, values, seal(origin.secret, full, clock) if origin.secret else b""


def _shown(
    remains: Mapping[str, SalvageReader], origin: _Origin, full: bytes, clock: dvv.Clock, at_ms: int
) -> list[dvv.Value]:
    """The values that a reader of the ring would see."""
    ids = dvv.ids_of(clock)
    dead: list[bytes] = []
    if len(ids) > 1:
        stores = remains.values()
        dead = [x for x in ids if any(store.get(spaces.IDS, x) is not None for store in stores)]
    is_newest = properties_of(origin.properties, full).conflicts == NEWEST
    return (newest.shown if is_newest else dvv.live)(clock, at_ms, dead)


def _rows(
    store: SalvageReader, space: int, counts: Counts, aside: bool, told: Any
) -> Iterator[Found]:
    """Yield the decoded rows of a storage space in order."""
    for skey, record in store.rows(space):
        told(1)
        if space == spaces.ASIDE and not aside:
            counts.aside += 1
            continue
        body = record[CHECK_BYTES:] if intact(skey, record) else _corrected(skey, record)
        if body is None:
            counts.rotten.append(skey_key(skey))
            continue
        clock = _clock(body)
        if clock is not None:
            yield skey, clock


def _clock(body: bytes) -> dvv.Clock | None:
    """Decode a row or hint. Returns None for a hint that refers to the node's own row."""
    try:
        return dvv.decode(body)
    except Malformed:
        return dvv.decode(decode_hint(body).obj) or None


def _corrected(skey: bytes, record: bytes) -> bytes | None:
    """Correct a single flipped bit in a row, or return None if that is not the fault."""
    check, body, number = record[:CHECK_BYTES], bytearray(record[CHECK_BYTES:]), seed(skey)
    off_by = int.from_bytes(check, "big") ^ int.from_bytes(
        digest(body, number)[:CHECK_BYTES], "big"
    )
    if off_by.bit_count() == 1:
        return bytes(body)
    if len(body) <= CORRECTED_BYTES_MAX:
        for at in range(len(body)):
            for bit in range(8):
                body[at] ^= 1 << bit
                if digest(body, number)[:CHECK_BYTES] == check:
                    return bytes(body)
                body[at] ^= 1 << bit
    return None


def _origin(remains: Mapping[str, SalvageReader]) -> _Origin:
    known: dict[str, Properties] = {}
    secret = b""
    for store in remains.values():
        for key, row in store.rows(spaces.RING):
            if key.startswith(b"p/"):
                with suppress(Malformed, ValueError, msgspec.MsgspecError):
                    item = KINDS["p"].parse(msgspec.msgpack.decode(row))
                    name = key[2:].decode()
                    known[name] = max(item, known.get(name, item))
        secret = secret or _secret_of(store)
    return _Origin(secret, known)


def _secret_of(store: SalvageReader) -> bytes:
    """The secret that seals contexts of a store's ring, if it still lies beside the data."""
    from dynamo.net.key_files import SecretFileError
    from dynamo.server.keyring import read_ring_secret

    for folder in store.path.resolve().parents[:2]:
        with suppress(SecretFileError, OSError):
            if (folder / _SECRET).exists():
                ident, secret = read_ring_secret(folder / _SECRET)
                if f"/{ident}," in store.identity.get("cluster", ""):
                    return secret
    return b""
