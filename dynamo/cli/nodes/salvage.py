"""`dynamo salvage`: recover readable keys from offline data directories for `dynamo import`.

Rows from several nodes are streamed in ring order and merged by the replicas' usual rules. Each key
produces one line, and memory use is bounded.
"""

from __future__ import annotations

import heapq
import json
import logging
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click
import msgspec

from dynamo.admin.errors import Refused
from dynamo.bulk.records import key_field, key_label, line_of
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, command
from dynamo.client.errors import ConfigurationError
from dynamo.client.formatting import join_words, key_json, key_text, plural, size_text
from dynamo.core.base import spaces
from dynamo.core.base.messages import Malformed
from dynamo.core.base.storage_keys import skey_key
from dynamo.core.cluster.buckets import properties_of
from dynamo.core.cluster.items import KINDS, NEWEST, Properties
from dynamo.core.cluster.ring import split_key
from dynamo.core.values import dvv, newest
from dynamo.core.values.context import seal
from dynamo.core.values.records import CHECK_BYTES, decode_hint, digest, intact, seed

if TYPE_CHECKING:
    from dynamo.storage.offline import Missing, SalvageReader

NAMED_MAX = 5  # ranges and keys that are named, of each kind
CORRECTED_BYTES_MAX = 16_384  # above that, looking for a flipped bit takes a second and more
_FORMER = (".before-", ".part")  # of directories that a node has no more, or not yet
_SECRET = "cluster.secret"
_KINDS = {
    spaces.OBJECTS: "keys",
    spaces.HINTS: "writes for other nodes",
    spaces.QUARANTINE: "damaged keys",
    spaces.ASIDE: "keys set aside",
}

Found = tuple[bytes, dvv.Clock]  # storage key, and what a row says of it


class Counts:
    """Totals of recovered and skipped data."""

    def __init__(self) -> None:
        self.keys = self.siblings = self.bytes = self.aside = 0
        self.rotten: list[bytes] = []  # full keys


@command(
    ring=False,
    examples="""
    dynamo salvage /var/lib/dynamo/n1 > left.jsonl
    dynamo import left.jsonl           load the keys into a running ring
    dynamo salvage ring/n1 --into new  build a new data directory instead
    """,
)
@click.argument("directory", metavar="DIRECTORY", type=click.Path(path_type=Path))
@click.option(
    "--into",
    type=click.Path(path_type=Path),
    metavar="NEW",
    help="Build a data directory that a node can start from, instead of printing keys.",
)
@click.option(
    "--older",
    is_flag=True,
    help="Use the previous version of an unreadable row. This may bring back deleted values.",
)
@click.option(
    "--aside",
    is_flag=True,
    help="Include keys set aside for review. This may bring back deleted values.",
)
def salvage(shell: Shell, directory: Path, into: Path | None, older: bool, aside: bool) -> int:
    """Recover all readable keys from a data directory that is not in use.

    The directory may be corrupt, and is not modified. DIRECTORY can be a data directory, a node
    directory, a backup, or the directory of a whole ring. Replicas from several nodes are merged.
    Hints are included; deleted and expired keys are not. The output has the format of `dynamo
    export`.

    If some data is unreadable, reports its extent on stderr and exits with 5.
    """
    stores = stores_in(directory)
    if into is not None:
        return _make(shell, stores, into, older)
    counts = Counts()
    with reading(stores, None, older) as remains:
        with shell.progress(sum(each.count for each in remains.values()), "rows read") as bar:
            for line in lines_of(remains, counts, aside, bar.advance):
                sys.stdout.buffer.write(line)
            sys.stdout.buffer.flush()
        return _tell(shell, remains, counts, None)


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


# --- a data directory -----------------------------------------------------------------------------


def _make(shell: Shell, stores: Mapping[str, Path], into: Path, older: bool) -> int:
    if len(stores) > 1:
        raise Refused(
            f"--into requires a single node, but found {join_words(stores)}: specify one node's "
            "directory, or omit --into to print the keys of all"
        )
    ((name, path),) = stores.items()
    target = into.absolute()
    if target.exists() or target.is_symlink():
        raise Refused(f"{into} already exists: choose a new directory")
    if path.resolve() in target.resolve().parents:
        raise Refused(f"{into} is inside the source directory, which must not be modified")
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    counts = Counts()
    with reading(stores, target.parent, older) as remains:
        store = remains[name]
        with shell.progress(store.count, "rows written") as bar:
            made = store.write(target, bar.advance)
        counts.keys = made
        return _tell(shell, remains, counts, into)


# --- reporting ------------------------------------------------------------------------------------


class _Missing(NamedTuple):
    """What is missing of some stores."""

    rows: int
    places: list[tuple[str, Missing]]  # by node; user data only
    uncounted: list[str]  # nodes whose losses cannot be counted
    older: int
    any: bool

    @classmethod
    def of(cls, remains: Mapping[str, SalvageReader]) -> _Missing:
        stores = remains.values()
        return cls(
            sum(store.count_lost() for store in stores),
            [(x, y) for x, store in remains.items() for y in store.missing() if y.space in _KINDS],
            [name for name, store in remains.items() if store.is_partial],
            sum(len(store.stale) for store in stores),
            any(store.gaps or store.is_partial for store in stores),
        )


def _tell(
    shell: Shell, remains: Mapping[str, SalvageReader], counts: Counts, into: Path | None
) -> int:
    """Report the recovered and missing data, and return the exit code."""
    missing = _Missing.of(remains)
    if shell.json:
        told = json.dumps(_as_json(counts, missing, into))
        print(told, file=sys.stdout if into else sys.stderr, flush=True)
    else:
        _say(shell, counts, missing, into)
    return exits.UNHEALTHY if missing.any or counts.rotten else exits.OK


def _as_json(counts: Counts, missing: _Missing, into: Path | None) -> dict[str, Any]:
    return {
        "into": str(into) if into else None,
        "keys": counts.keys,
        "siblings": counts.siblings,
        "bytes": counts.bytes,
        "rows_lost": missing.rows,
        "missing": [
            {
                "node": name,
                "what": _KINDS[place.space],
                "after": _key_json(place.after),
                "before": _key_json(place.before),
            }
            for name, place in missing.places
        ],
        "damaged_keys": [_key_json(b"...." + full) for full in counts.rotten],
        "uncounted": missing.uncounted,
        "older": missing.older,
        "aside": counts.aside,
    }


def _say(shell: Shell, counts: Counts, missing: _Missing, into: Path | None) -> None:
    keys = plural(counts.keys, "key")
    if into is not None:
        shell.say(f"{into} holds the {keys} that could be read.")
    else:
        siblings = f" with {counts.siblings:,} values" if counts.siblings != counts.keys else ""
        shell.say(f"{keys}{siblings}, {size_text(counts.bytes)}.")
    if missing.rows or missing.places:
        shell.say(f"{plural(missing.rows, 'row')} could not be read.")
    for name, place in missing.places[:NAMED_MAX]:
        ends = " ... ".join(_key_text(key) for key in (place.after, place.before))
        shell.say(f"  {_KINDS[place.space]} on {name}, in ring order: {ends}")
    if len(missing.places) > NAMED_MAX:
        shell.say(f"  and {len(missing.places) - NAMED_MAX:,} more ranges")
    if counts.rotten:
        named = [_key_text(b"...." + full) for full in counts.rotten[:NAMED_MAX]]
        more = ", ..." if len(counts.rotten) > NAMED_MAX else ""
        rows = plural(len(counts.rotten), "row")
        shell.say(f"{rows} failed checksum verification: {', '.join(named)}{more}")
    for name in missing.uncounted:
        shell.say(
            f"{name} lost more than individual blocks: an unknown number of rows may be missing, "
            "and deleted keys may reappear."
        )
    if missing.older:
        shell.say(
            f"An earlier version is available for {plural(missing.older, 'row')}: see --older."
        )
    if counts.aside:
        shell.say(f"{plural(counts.aside, 'row')} had been set aside: see --aside.")
    if into is not None:
        shell.say(
            "\n"
            "Next: move it to the node's data directory, or set data_dir to it in the "
            "configuration file, and start the node"
        )


def _key_json(skey: bytes | None) -> Any:
    if skey is None:
        return None
    full = skey_key(skey)
    bucket, _ = split_key(full)
    return {"bucket": key_json(bucket), "key": key_field(full)}


def _key_text(skey: bytes | None) -> str:
    """Format a storage key, including its bucket unless that is the default."""
    if skey is None:
        return "the end"
    full = skey_key(skey)
    bucket, _ = split_key(full)
    return key_label(full) if bucket == b"default" else f"{key_text(bucket)}/{key_label(full)}"
