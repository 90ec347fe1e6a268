"""`dynamo backup` and `dynamo verify`: take and check snapshots of node data."""

from __future__ import annotations

from pathlib import Path

import click

from dynamo.admin import suggest
from dynamo.admin.backup import BACKUP_S, back_up_nodes
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import duration_text, key_json, key_text, plural, size_text, time_text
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
    "N newest complete ones.",
)
def backup(shell: Shell, directory: Path, node: str | None, fetch: bool, keep: int | None) -> int:
    """Back up every node to DIR/NODE on that node's own machine, or with --fetch on this one.

    Nodes are backed up one at a time while the ring stays online. Each backup is a consistent
    snapshot of one node, including siblings, tombstones, hints and ring state. Together they
    contain every write acknowledged before the command started. Exits with 5 if a node could not be
    backed up, or if DIR/NODE already exists.

    Backups contain the cluster secret, so protect them as you do the nodes.
    """
    if keep and not fetch:
        raise click.UsageError("--keep requires --fetch")
    into, timeout, back_up = directory.absolute(), shell.timeout or BACKUP_S, back_up_nodes
    if fetch:
        from dynamo.bulk.backup_fetch import fetch_backups as back_up
    with shell.progress_callback() as progress:
        notes, missing = back_up(shell.connection, into, node, timeout, progress)
    deleted = []
    if keep and not missing:
        from dynamo.bulk.backup_sets import delete_old_backups

        deleted = [str(path) for path in delete_old_backups(into.resolve(), keep)]
    if shell.json:
        shell.emit({"directory": str(into), "nodes": notes, "missing": missing, "deleted": deleted})
    else:
        _print_backups(shell, into, notes, missing, fetch)
        for path in deleted:
            shell.print(f"Deleted {path}.")
    return exits.UNHEALTHY if missing else exits.OK


def _print_backups(
    shell: Shell, into: Path, notes: list[reports.Backup], missing: dict[str, str], fetch: bool
) -> None:
    if notes:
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
        shell.print(show.table(("NODE", ">KEYS", ">SIZE", ">TOOK", "WRITTEN TO"), rows))
        shell.print()
    if missing:
        errors = [((name, "yellow"), why) for name, why in missing.items()]
        shell.print(show.notes(errors))
        rest = (
            ": data stored only on these nodes is missing from the backup. Fix the errors above, "
            f"then rerun the command{'' if fetch else ' with --node'}."
        )
        label = "INCOMPLETE"
        if all("already exists" in why for why in missing.values()):
            label, rest = "SKIPPED", ": the existing backups of these nodes were left unchanged."
        shell.print(show.text((label, "bold yellow"), rest))
        return
    count = plural(len(notes), "node")
    if fetch:
        shell.print(f"{count} backed up to this machine.")
        shell.notify(f"\nNext: {suggest.command('verify', into)}")
        return
    shell.print(f"{count} backed up. Each backup is on its node's machine.")
    shell.notify(f"\nTo restore a node: {suggest.command('restore', into / 'NODE', c='FILE')}")


@command(ring=False, examples="dynamo verify /backup/monday")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
def verify(shell: Shell, directory: Path) -> int:
    """Read every key of a backup, and show the nodes and buckets that it covers.

    DIR is a directory from `dynamo backup`, which is not modified. The files of a fetched backup
    are also compared with their checksums. Exits with 5 if the backup is corrupt or incomplete.
    """
    from dynamo.bulk.backup_sets import verify_backup

    with shell.progress_callback() as progress:
        notes, keys, problems = verify_backup(directory, progress)
    if shell.json:
        nodes = {note["node"]: note["wall_ms"] for note in notes}
        buckets = [{"bucket": key_json(name), "keys": keys[name]} for name in sorted(keys)]
        shell.emit({"nodes": nodes, "buckets": buckets, "problems": problems})
    else:
        taken = [(x["node"], time_text(x["wall_ms"] / 1000), size_text(x["bytes"])) for x in notes]
        shell.print(show.table(("NODE", "TAKEN", ">SIZE"), taken))
        shell.print()
        counts = [(key_text(name), f"{keys[name]:,}") for name in sorted(keys)]
        shell.print(show.table(("BUCKET", ">KEYS"), counts))
        shell.print()
        if problems:
            shell.print(show.notes([(("PROBLEM", "yellow"), problem) for problem in problems]))
        else:
            shell.print(f"The backup is intact, and has {plural(keys.total(), 'key')}.")
    return exits.UNHEALTHY if problems else exits.OK
