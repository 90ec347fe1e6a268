"""`dynamo backup` and `dynamo verify`: take and check snapshots of node data."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.admin.backup import BACKUP_S, back_up_nodes
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import (
    duration_text,
    escaped,
    join_words,
    key_json,
    key_text,
    plural,
    size_text,
    time_text,
)
from dynamo.core.base import reports

if TYPE_CHECKING:
    from dynamo.operations.backups.fetch import FetchResult


@command(
    examples="""
    dynamo backup /backup/monday
    dynamo backup /backup/monday --node n2
    dynamo backup /backup/monday --fetch --keep 7
    """,
    common_help={"timeout": "How long to wait for each node's backup. Default: 10m."},
)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.option("--node", metavar="NODE", help="Back up only this node.")
@click.option(
    "--fetch",
    is_flag=True,
    help="Copy the backups to this machine, from up to 8 nodes at once, at each node's "
    "transfer_bytes_per_s. RocksDB tables that a backup next to DIR has are hard-linked instead. "
    "Needs the admin and read roles. Repeat an interrupted command to resume it.",
)
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    help="After a complete --fetch, delete this ring's fetched backups next to DIR, except for the "
    "N newest verified ones, and the last one from before any loss of data. Also keep at most N "
    "incomplete runs, and delete those if space runs out.",
)
@click.option(
    "--full",
    is_flag=True,
    help="With --fetch, transfer and check every table, so that the backup shares no file with "
    "earlier ones.",
)
@click.option(
    "--mib-per-s",
    type=click.FloatRange(0.1, 1_000_000),
    metavar="N",
    help="With --fetch, also limit the transfer from all nodes together to this rate.",
)
def backup(
    shell: Shell,
    directory: Path,
    node: str | None,
    fetch: bool,
    keep: int | None,
    full: bool = False,
    mib_per_s: float | None = None,
) -> int:
    """Back up every node to DIR/NODE on that node's own machine, or with --fetch on this one.

    All nodes take a snapshot at once, while the ring stays online. Each snapshot includes siblings,
    tombstones, hints and ring state, and is verified. Together they contain every write
    acknowledged before the run began, even if the ring is changing. Exits with 5 if a node could
    not be backed up, or if DIR already has a backup. Exits with 1 if --keep could delete nothing
    because the rows were not checked.

    Backups contain the cluster secret, so protect them as you do the nodes.
    """
    from dynamo.operations.backups.fetch import FetchOptions, FetchResult, fetch_backups

    for flag, value in (("--keep", keep), ("--full", full), ("--mib-per-s", mib_per_s)):
        if value and not fetch:
            raise click.UsageError(f"{flag} requires --fetch")
    if mib_per_s is not None and math.isnan(mib_per_s):
        raise click.UsageError("--mib-per-s must be a number")
    into, timeout = directory.absolute(), shell.timeout or BACKUP_S
    with shell.progress_callback() as progress:
        if fetch:
            options = FetchOptions(keep or 0, full, round((mib_per_s or 0) * (1 << 20)))
            result = fetch_backups(shell.connection, into, node, timeout, progress, options)
        else:
            result = FetchResult(*back_up_nodes(shell.connection, into, node, timeout, progress))
    shell.add_warnings(_warnings(result))
    code = exits.FAILED if keep and result.unchecked else exits.OK
    if shell.json:
        shell.emit(_backup_json(into, result))
        return exits.UNHEALTHY if result.errors else code
    if result.backups:
        where = "this machine" if fetch else "each node's own machine"
        shell.notify(f"Took a backup into the directory {escaped(str(into))} on {where}.")
    _print_backups(shell, result.backups)
    if result.errors:
        _print_errors(shell, result.errors, fetch)
    else:
        _print_success(shell, result, fetch)
    _print_details(shell, result)
    if result.errors:
        if keep:
            shell.print("No complete backup was deleted.")
        return exits.UNHEALTHY
    shell.notify(f"\nTo restore a node: {suggest.command('restore', into, c='FILE')}")
    return code


def _backup_json(into: Path, result: FetchResult) -> dict[str, Any]:
    return {
        "directory": str(into),
        "nodes": result.backups,
        "missing": result.errors,
        "period": _period_json(result.backups),
        "resumed": result.is_resumed,
        "displaced": result.displaced and str(result.displaced),
        "transferred_bytes": result.transferred_bytes,
        "reused_bytes": result.reused_bytes,
        "no_reuse_reason": result.no_reuse_reason,
        "damaged": [str(path) for path in result.damaged],
        "unchecked": result.unchecked,
        "deleted": [str(path) for path in result.retention.deleted],
        "kept": {str(path): why for path, why in result.retention.kept.items()},
    }


def _warnings(result: FetchResult) -> Iterator[str]:
    for why in dict.fromkeys(result.unchecked.values()):
        names = join_words(name for name, x in result.unchecked.items() if x == why)
        yield f"the rows of {names} were not checked: {why}."
    if result.damaged:
        backups = sorted({str(table.parents[2]) for table in result.damaged})
        yield (
            f"a table has a wrong checksum, and was not reused, in {join_words(backups)}. "
            "Check that disk. `dynamo verify` lists the damage in each backup."
        )


def _print_details(shell: Shell, result: FetchResult) -> None:
    """Print what could not be checked, and what has become of earlier backups."""
    for warning in _warnings(result):
        shell.print(f"WARNING: {warning}")
    if result.displaced:
        shell.print(f"The parts of an earlier, incomplete run were moved to {result.displaced}.")
    for path in result.retention.deleted:
        shell.print(f"Deleted {path}.")
    for path, why in result.retention.kept.items():
        shell.print(f"Kept {path}: {why}.")


def _print_backups(shell: Shell, notes: list[reports.Backup]) -> None:
    rows = [
        (
            note["node"],
            f"{note['keys']:,}",
            size_text(note["bytes"]),
            duration_text(note["took_ms"] / 1000),
            note["path"],
        )
        for note in notes
    ]
    if rows:
        shell.print(show.table(("NODE", ">KEYS", ">SIZE", ">TOOK", "WRITTEN TO"), rows))
        shell.print()


def _print_errors(shell: Shell, missing: dict[str, str], fetch: bool) -> None:
    nodes = {why: [name for name in missing if missing[name] == why] for why in missing.values()}
    shell.print(show.notes([((", ".join(nodes[why]), "yellow"), why) for why in nodes]))
    label = "INCOMPLETE"
    rest = (
        ": the backup may lack data. Fix the errors above, then rerun the command"
        f"{'' if fetch else ' with another directory'}."
    )
    if all(reports.BACKUP_EXISTS in why for why in missing.values()):
        label, rest = "SKIPPED", ": the existing backups were left unchanged."
    shell.print(show.text((label, "bold yellow"), rest))


def _print_success(shell: Shell, result: FetchResult, fetch: bool) -> None:
    notes = result.backups
    count = plural(len(notes), "node")
    if fetch:
        checked = "their checksums match" if result.unchecked else "verified"
        shell.print(f"{count} backed up to this machine, and {checked}.")
        transferred, reused = size_text(result.transferred_bytes), size_text(result.reused_bytes)
        shell.print(f"Transferred {transferred}, and reused {reused} from earlier backups.")
        if result.no_reuse_reason:
            shell.print(f"Nothing was reused: {result.no_reuse_reason}.")
    else:
        shell.print(
            f"{count} backed up. Each backup is on its node's machine, and is lost with it."
        )
        shell.print("Copy the backups elsewhere, or use --fetch to collect them on this machine.")
    if result.is_resumed:
        shell.print("An interrupted run was resumed, so later writes are not included.")
    shell.print(_period_text(notes))


def _period_json(notes: Sequence[reports.BackupNote]) -> dict[str, int] | None:
    from dynamo.server.snapshots.manifest import period_of

    return dict(zip(("from_ms", "to_ms"), period_of(notes), strict=True)) if notes else None


def _period_text(notes: Sequence[reports.BackupNote]) -> str:
    from dynamo.server.snapshots.manifest import period_of

    first, last = (time_text(at_ms / 1000) for at_ms in period_of(notes))
    if first == last:
        return f"It has the state at {first}."
    return f"It has states from {first} to {last}; writes in between may be missing."


@command(ring=False, examples="dynamo verify /backup/monday")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
def verify(shell: Shell, directory: Path) -> int:
    """Read every key of a backup, and show the nodes and buckets that it covers.

    DIR is a directory from `dynamo backup`, which is not modified. Files are also compared with
    their checksums. Exits with 5 if the backup is corrupt, does not cover every partition, or mixes
    different runs. Exits with 1 if this machine could not check all of it.
    """
    from dynamo.operations.backups.sets import verify_backup
    from dynamo.operations.backups.stores import find_stores
    from dynamo.storage.engines import EngineMissing, require_engine

    try:
        require_engine(find_stores(directory).values())
    except EngineMissing as error:
        shell.notify(f"Only the files will be checked: {error}.")
    with shell.progress_callback() as progress:
        notes, keys, problems, is_readable, unchecked = verify_backup(directory, progress)
    if shell.json:
        nodes = {note["node"]: note["wall_ms"] for note in notes}
        buckets = [{"bucket": key_json(name), "keys": keys[name]} for name in sorted(keys)]
        findings = {"problems": problems, "unchecked": unchecked}
        shell.emit({"nodes": nodes, "buckets": buckets, **findings, "period": _period_json(notes)})
    else:
        taken = [(x["node"], time_text(x["wall_ms"] / 1000), size_text(x["bytes"])) for x in notes]
        shell.print(show.table(("NODE", "TAKEN", ">SIZE"), taken))
        shell.print()
        if not unchecked:
            counts = [(key_text(name), f"{keys[name]:,}") for name in sorted(keys)]
            shell.print(show.table(("BUCKET", ">KEYS"), counts))
            shell.print()
        if problems or unchecked:
            labelled = [("PROBLEM", x) for x in problems] + [("NOT CHECKED", x) for x in unchecked]
            shell.print(show.notes([((label, "yellow"), text) for label, text in labelled]))
            if unchecked:
                shell.print(
                    "The check did not finish, so the backup's rows may or may not be intact."
                )
            elif is_readable:
                shell.print("The parts that are present are intact.")
        else:
            shell.print(f"The backup is intact, and has {plural(keys.total(), 'key')}.")
            shell.print(_period_text(notes))
    return exits.UNHEALTHY if problems else exits.FAILED if unchecked else exits.OK
