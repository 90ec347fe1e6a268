"""`dynamo backup`, `dynamo verify` and `dynamo restore`: snapshot and restore node data."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dynamo.admin import suggest
from dynamo.admin.backup import BACKUP_S, back_up_nodes
from dynamo.admin.errors import Refused
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.cli.nodes.node import CONFIG
from dynamo.client.formatting import duration_text, key_json, key_text, plural, size_text, time_text
from dynamo.core.base import reports

if TYPE_CHECKING:
    from dynamo.server.config import Settings

OWN_RING = (
    "The node now belongs to a separate ring, which cannot connect to the original ring.",
    "The node would belong to a separate ring, which cannot connect to the original ring.",
)  # the second one for a dry run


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


@command(
    ring=False,
    examples="""
    dynamo restore /backup/monday/n2 -c ring/n2.toml
    """,
)
@click.argument("backup", metavar="BACKUP", type=click.Path(path_type=Path))
@CONFIG
@click.option("--dry-run", is_flag=True, help="Show what would be done without doing it.")
def restore(shell: Shell, backup: Path, config: Path, dry_run: bool) -> int:
    """Restore the data directory of a stopped node from its backup.

    BACKUP is the node's subdirectory of a directory from `dynamo backup`. This command recovers a
    lost disk or ring. It does not undo writes, because the other replicas keep the newer values:
    use `dynamo rollback` for that.

    Start the node afterwards. In a running ring, anti-entropy brings it up to date and replicates
    any data that only the backup had. To recover a lost ring, restore every node. An existing data
    directory is kept next to the new one.

    To clone a ring, for example for staging, restore every node using the new ring's configuration
    files before you start any of them. The clone and the original cannot connect to each other.
    """
    from dynamo.server import backup as backups

    try:
        settings = backups.load_settings(config, backup)
        note = backups.read_manifest(backup)
        secret = settings.secret_file
        backups.check(backup, note, settings)
        settle = backups.separate_ring_converter(backup, settings, config)
        _check_stopped(settings, config)
        aside = None
        if not dry_run:
            size = backups.size_of(backup / backups.DATA)
            with shell.progress(size, "bytes") as progress:
                advance = progress.advance
                aside = backups.restore(backup, settings.data_dir, secret, advance, settle)
    except backups.BackupError as error:
        raise Refused(str(error)) from None
    if shell.json:
        kept = str(aside) if aside else None
        about = {"data_dir": str(settings.data_dir), "kept": kept, "dry_run": dry_run}
        shell.emit({**note, **about, "own_ring": settle is not None})
        return exits.OK
    age = duration_text(max(0.0, time.time() - note["wall_ms"] / 1000))
    would = "would hold" if dry_run else "holds"
    shell.print(
        f"{settings.data_dir} {would} the {note['keys']:,} keys that {settings.name} had {age} ago."
    )
    if settle is not None:
        shell.print(OWN_RING[dry_run])
    elif backups.has_moved(backup, settings):
        shell.print(
            f"The node rejoins the original ring at new addresses, because {secret} is that "
            "ring's secret. To create a separate ring, remove that file first and restore all "
            "nodes."
        )
    elif dry_run:
        shell.print("The node belongs to the original ring.")
    if aside:
        shell.print(f"The previous data directory was moved to {aside}.")
    if not dry_run:
        shell.notify(f"\nNext: {suggest.command('node start', c=config)}")
    return exits.OK


def _check_stopped(settings: Settings, config: Path) -> None:
    from dynamo.cli.nodes.stopping import process_of

    # Check for the process, because a secured node ignores unauthenticated queries.
    pid = process_of(settings)
    if pid is not None:
        raise Refused(
            f"{settings.name} is running (process {pid}): stop it before restoring its data",
            then=suggest.command("node stop", c=config),
            code="node_up",
        )
