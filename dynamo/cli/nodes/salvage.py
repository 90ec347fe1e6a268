"""`dynamo salvage`: recover readable keys from offline data directories for `dynamo import`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import join_words, key_json, key_text, plural, size_text
from dynamo.core.base import spaces
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster.ring import split_key
from dynamo.operations.backups.keys import SalvageTotals
from dynamo.operations.backups.layout import absent_members
from dynamo.operations.backups.salvage import UnreadableData, salvage_store
from dynamo.operations.backups.stores import find_stores
from dynamo.operations.bulk.records import key_field, key_label
from dynamo.operations.bulk.salvage import salvage_keys
from dynamo.operations.bulk.streams import open_stdout

LISTED_MAX = 5  # ranges and keys that are listed, of each kind
# The name of each storage space in text and in JSON.
_KINDS = {
    spaces.OBJECTS: ("keys", "keys"),
    spaces.HINTS: ("hints", "writes for other nodes"),
    spaces.CORRUPT: ("corrupt keys", "damaged keys"),
    spaces.ASIDE: ("quarantined keys", "keys set aside"),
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
    "--engine",
    type=click.Choice(["rocksdb", "sqlite"]),
    help="Storage engine of the directory that --into builds. Default: that of DIRECTORY.",
)
@click.option(
    "--older",
    is_flag=True,
    help="Use the previous version of an unreadable row. This may bring back deleted values.",
)
@click.option(
    "--quarantined",
    is_flag=True,
    help="Include quarantined keys. This may bring back deleted values.",
)
def salvage(
    shell: Shell,
    directory: Path,
    into: Path | None,
    engine: str | None,
    older: bool,
    quarantined: bool,
) -> int:
    """Recover all readable keys from a data directory that is not in use.

    The directory may be corrupt, and is not modified. DIRECTORY can be a data directory, a node
    directory, a backup, or the directory of a whole ring. Replicas from several nodes are merged.
    Hints are included; deleted and expired keys are not. The output has the format of `dynamo
    export`.

    If some data is unreadable, reports its extent on stderr and exits with 5. The directory that
    --into builds appears only after it has been read back.
    """
    if engine and into is None:
        raise click.UsageError("--engine requires --into")
    with shell.progress_callback() as progress:
        if into is None:
            with open_stdout() as write:
                totals, missing = salvage_keys(directory, write, older, quarantined, progress)
        else:
            totals, missing = salvage_store(directory, into, older, progress, engine)
    if into is None and (absent := absent_members(directory)):
        shell.warn(
            f"{directory} has no directory named after the ring's "
            f"{'members' if absent[1:] else 'member'} {join_words(absent)}. Keys that only "
            "the absent nodes have are missing.",
            at_end=True,
        )
    if shell.json:
        (shell.emit if into else shell.emit_summary)(_as_json(totals, missing, into))
    else:
        _print_summary(shell, totals, missing, into)
        if into is not None:
            _print_next_step(shell, directory)
    return exits.UNHEALTHY if missing.any or totals.corrupt_keys else exits.OK


def _as_json(totals: SalvageTotals, missing: UnreadableData, into: Path | None) -> dict[str, Any]:
    return {
        "into": str(into) if into else None,
        "keys": totals.keys,
        "siblings": totals.siblings,
        "bytes": totals.bytes,
        "rows_lost": missing.rows,
        "missing": [
            {
                "node": name,
                "what": _KINDS[gap.space][1],
                "after": _key_json(gap.after),
                "before": _key_json(gap.before),
            }
            for name, gap in missing.ranges
        ],
        "damaged_keys": [_key_json(b"...." + full) for full in totals.corrupt_keys],
        "uncounted": missing.uncounted,
        "damaged_files": [*missing.files],
        "older": missing.older,
        "aside": totals.quarantined,
    }


def _print_summary(
    shell: Shell, totals: SalvageTotals, missing: UnreadableData, into: Path | None
) -> None:
    keys = plural(totals.keys, "key")
    if into is not None:
        shell.notify(f"{into} holds the {keys} that could be read.")
    else:
        siblings = f" with {totals.siblings:,} values" if totals.siblings != totals.keys else ""
        shell.notify(f"{keys}{siblings}, {size_text(totals.bytes)}.")
    if missing.rows or missing.ranges:
        shell.notify(f"{plural(missing.rows, 'row')} could not be read.")
    for name, gap in missing.ranges[:LISTED_MAX]:
        ends = " ... ".join(_key_text(key) for key in (gap.after, gap.before))
        shell.notify(f"  {_KINDS[gap.space][0]} on {name}, in ring order: {ends}")
    if len(missing.ranges) > LISTED_MAX:
        shell.notify(f"  and {len(missing.ranges) - LISTED_MAX:,} more ranges")
    if totals.corrupt_keys:
        listed = [_key_text(b"...." + full) for full in totals.corrupt_keys[:LISTED_MAX]]
        more = ", ..." if len(totals.corrupt_keys) > LISTED_MAX else ""
        rows = plural(len(totals.corrupt_keys), "row")
        shell.notify(f"{rows} failed checksum verification: {', '.join(listed)}{more}")
    for name in missing.uncounted:
        shell.notify(
            f"{name} lost more than individual blocks: an unknown number of rows may be missing, "
            "and deleted keys may reappear."
        )
    for file in missing.files[:LISTED_MAX]:
        shell.notify(f"{file} is missing or has a wrong checksum.")
    if missing.older:
        shell.notify(
            f"An earlier version is available for {plural(missing.older, 'row')}: see --older."
        )
    if totals.quarantined:
        shell.notify(f"Skipped {plural(totals.quarantined, 'quarantined row')}: see --quarantined.")


def _print_next_step(shell: Shell, directory: Path) -> None:
    (store,) = find_stores(directory).values()
    if (store.resolve().parent.parent / "ring.json").exists():
        shell.notify(f"\nNext: move {store} away, put the new directory there, and open the ring")
    else:
        shell.notify(
            "\nNext: move it to the node's data directory, or set data_dir to it in the "
            "configuration file, and start the node"
        )


def _key_json(storage_key: bytes | None) -> Any:
    if storage_key is None:
        return None
    full = full_key_of(storage_key)
    bucket, _ = split_key(full)
    return {"bucket": key_json(bucket), "key": key_field(full)}


def _key_text(storage_key: bytes | None) -> str:
    """Format a storage key, including its bucket unless that is the default."""
    if storage_key is None:
        return "the end"
    full = full_key_of(storage_key)
    bucket, _ = split_key(full)
    return key_label(full) if bucket == b"default" else f"{key_text(bucket)}/{key_label(full)}"
