"""`dynamo restore`: rebuild the data directory of a stopped node from its backup."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, command
from dynamo.cli.nodes.node import CONFIG
from dynamo.client.formatting import duration_text

if TYPE_CHECKING:
    from dynamo.server.config import Settings

OWN_RING = (
    "The node now belongs to a separate ring, which cannot connect to the original ring.",
    "The node would belong to a separate ring, which cannot connect to the original ring.",
)  # the second one for a dry run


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
    from dynamo.server import restore as backups
    from dynamo.server.backup import DATA, BackupError, read_manifest, size_of

    try:
        settings = backups.load_settings(config, backup)
        note = read_manifest(backup)
        secret = settings.secret_file
        backups.check(backup, note, settings)
        settle = backups.separate_ring_converter(backup, settings, config)
        _check_stopped(settings, config)
        aside = None
        if not dry_run:
            size = size_of(backup / DATA)
            with shell.progress(size, "bytes") as progress:
                advance = progress.advance
                aside = backups.restore(backup, settings.data_dir, secret, advance, settle)
    except BackupError as error:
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
