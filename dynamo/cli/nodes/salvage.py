"""`dynamo salvage`: recover readable keys from offline data directories for `dynamo import`."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from dynamo.admin.errors import Refused
from dynamo.bulk.records import key_field, key_label
from dynamo.bulk.salvage import SalvageTotals, export_lines, find_stores, open_stores
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import join_words, key_json, key_text, plural, size_text
from dynamo.core.base import spaces
from dynamo.core.base.storage_keys import skey_key
from dynamo.core.cluster.ring import split_key

if TYPE_CHECKING:
    from dynamo.storage.offline import Missing, SalvageReader

LISTED_MAX = 5  # ranges and keys that are named, of each kind
_KINDS = {
    spaces.OBJECTS: "keys",
    spaces.HINTS: "writes for other nodes",
    spaces.QUARANTINE: "damaged keys",
    spaces.ASIDE: "keys set aside",
}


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
    stores = find_stores(directory)
    if into is not None:
        return _make(shell, stores, into, older)
    counts = SalvageTotals()
    with open_stores(stores, None, older) as remains:
        with shell.progress(sum(each.count for each in remains.values()), "rows read") as bar:
            for line in export_lines(remains, counts, aside, bar.advance):
                sys.stdout.buffer.write(line)
            sys.stdout.buffer.flush()
        return _tell(shell, remains, counts, None)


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
    counts = SalvageTotals()
    with open_stores(stores, target.parent, older) as remains:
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
    shell: Shell, remains: Mapping[str, SalvageReader], counts: SalvageTotals, into: Path | None
) -> int:
    """Report the recovered and missing data, and return the exit code."""
    missing = _Missing.of(remains)
    if shell.json:
        told = json.dumps(_as_json(counts, missing, into))
        print(told, file=sys.stdout if into else sys.stderr, flush=True)
    else:
        _say(shell, counts, missing, into)
    return exits.UNHEALTHY if missing.any or counts.corrupt_keys else exits.OK


def _as_json(counts: SalvageTotals, missing: _Missing, into: Path | None) -> dict[str, Any]:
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
        "damaged_keys": [_key_json(b"...." + full) for full in counts.corrupt_keys],
        "uncounted": missing.uncounted,
        "older": missing.older,
        "aside": counts.quarantined,
    }


def _say(shell: Shell, counts: SalvageTotals, missing: _Missing, into: Path | None) -> None:
    keys = plural(counts.keys, "key")
    if into is not None:
        shell.say(f"{into} holds the {keys} that could be read.")
    else:
        siblings = f" with {counts.siblings:,} values" if counts.siblings != counts.keys else ""
        shell.say(f"{keys}{siblings}, {size_text(counts.bytes)}.")
    if missing.rows or missing.places:
        shell.say(f"{plural(missing.rows, 'row')} could not be read.")
    for name, place in missing.places[:LISTED_MAX]:
        ends = " ... ".join(_key_text(key) for key in (place.after, place.before))
        shell.say(f"  {_KINDS[place.space]} on {name}, in ring order: {ends}")
    if len(missing.places) > LISTED_MAX:
        shell.say(f"  and {len(missing.places) - LISTED_MAX:,} more ranges")
    if counts.corrupt_keys:
        named = [_key_text(b"...." + full) for full in counts.corrupt_keys[:LISTED_MAX]]
        more = ", ..." if len(counts.corrupt_keys) > LISTED_MAX else ""
        rows = plural(len(counts.corrupt_keys), "row")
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
    if counts.quarantined:
        shell.say(f"{plural(counts.quarantined, 'row')} had been set aside: see --aside.")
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
