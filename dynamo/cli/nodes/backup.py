"""`dynamo backup` and `dynamo verify`: take and check snapshots of node data."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click

from dynamo.admin import suggest
from dynamo.admin.backup import BACKUP_S, back_up_nodes
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import (
    duration_text,
    join_words,
    key_json,
    key_text,
    plural,
    size_text,
    time_text,
)
from dynamo.core.base import reports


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
    help="Copy the backups to this machine, at each node's transfer_bytes_per_s. Needs the admin "
    "and read roles. Repeat an interrupted command to resume it.",
)
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    help="After a complete --fetch, delete this ring's fetched backups next to DIR, except for the "
    "N newest verified ones, and the last one from before any loss of data.",
)
def backup(shell: Shell, directory: Path, node: str | None, fetch: bool, keep: int | None) -> int:
    """Back up every node to DIR/NODE on that node's own machine, or with --fetch on this one.

    All nodes take a snapshot at once, while the ring stays online. Each snapshot includes siblings,
    tombstones, hints and ring state, and is verified. Together they contain every write
    acknowledged before the run began, even if the ring is changing. Exits with 5 if a node could
    not be backed up, or if DIR already has a backup.

    Backups contain the cluster secret, so protect them as you do the nodes.
    """
    if keep and not fetch:
        raise click.UsageError("--keep requires --fetch")
    into, timeout = directory.absolute(), shell.timeout or BACKUP_S
    is_resumed, displaced = False, None
    deleted: list[Path] = []
    kept: dict[Path, str] = {}
    with shell.progress_callback() as progress:
        if fetch:
            from dynamo.backups.fetch import fetch_backups

            notes, missing, is_resumed, displaced = fetch_backups(
                shell.connection, into, node, timeout, progress
            )
        else:
            notes, missing = back_up_nodes(shell.connection, into, node, timeout, progress)
        if keep and not missing:
            from dynamo.backups.retention import apply_retention

            deleted, kept = apply_retention(into.resolve(), keep, progress)
    if shell.json:
        shell.emit(
            {
                "directory": str(into),
                "nodes": notes,
                "missing": missing,
                "period": _period_json(notes),
                "resumed": is_resumed,
                "displaced": displaced and str(displaced),
                "deleted": [str(path) for path in deleted],
                "kept": {str(path): why for path, why in kept.items()},
            }
        )
        return exits.UNHEALTHY if missing else exits.OK
    _print_backups(shell, notes)
    if missing:
        _print_errors(shell, missing, fetch, keep)
        return exits.UNHEALTHY
    _print_success(shell, notes, fetch, is_resumed)
    if displaced:
        shell.print(f"The parts of an earlier, incomplete run were moved to {displaced}.")
    for path in deleted:
        shell.print(f"Deleted {path}.")
    for path, why in kept.items():
        shell.print(f"Kept {path}: {why}.")
    shell.notify(f"\nTo restore a node: {suggest.command('restore', into / 'NODE', c='FILE')}")
    return exits.OK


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


def _print_errors(shell: Shell, missing: dict[str, str], fetch: bool, keep: int | None) -> None:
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
    if keep:
        shell.print("No backup was deleted.")


def _print_success(
    shell: Shell, notes: list[reports.Backup], fetch: bool, is_resumed: bool
) -> None:
    count = plural(len(notes), "node")
    if fetch:
        shell.print(f"{count} backed up to this machine, and verified.")
    else:
        shell.print(f"{count} backed up. Each backup is on its node's machine.")
        # Only releases that verify their backups describe their losses.
        if unverified := [note["node"] for note in notes if "lost_ms" not in note]:
            shell.print(
                f"Nodes before 0.7.0 do not verify their backups: run `dynamo verify` for "
                f"{join_words(unverified)}."
            )
    if is_resumed:
        shell.print("An interrupted run was resumed, so later writes are not included.")
    shell.print(_period_text(notes))


def _period_json(notes: Sequence[reports.BackupNote]) -> dict[str, int] | None:
    from dynamo.server.backups.manifest import period_of

    return dict(zip(("from_ms", "to_ms"), period_of(notes), strict=True)) if notes else None


def _period_text(notes: Sequence[reports.BackupNote]) -> str:
    from dynamo.server.backups.manifest import period_of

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
    different runs.
    """
    from dynamo.backups.sets import verify_backup

    with shell.progress_callback() as progress:
        notes, keys, problems, is_readable = verify_backup(directory, progress)
    if shell.json:
        nodes = {note["node"]: note["wall_ms"] for note in notes}
        buckets = [{"bucket": key_json(name), "keys": keys[name]} for name in sorted(keys)]
        period = _period_json(notes)
        shell.emit({"nodes": nodes, "buckets": buckets, "problems": problems, "period": period})
    else:
        taken = [(x["node"], time_text(x["wall_ms"] / 1000), size_text(x["bytes"])) for x in notes]
        shell.print(show.table(("NODE", "TAKEN", ">SIZE"), taken))
        shell.print()
        counts = [(key_text(name), f"{keys[name]:,}") for name in sorted(keys)]
        shell.print(show.table(("BUCKET", ">KEYS"), counts))
        shell.print()
        if problems:
            shell.print(show.notes([(("PROBLEM", "yellow"), problem) for problem in problems]))
            if is_readable:
                shell.print("The parts that are present are intact.")
        else:
            shell.print(f"The backup is intact, and has {plural(keys.total(), 'key')}.")
            shell.print(_period_text(notes))
    return exits.UNHEALTHY if problems else exits.OK
