"""`dynamo restore`: rebuild the data directory of a stopped node from its backup."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dynamo.admin.consequences import MIXED_BACKUPS
from dynamo.admin.errors import Refused
from dynamo.admin.node_advice import STOP, next_step
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, allow, command
from dynamo.cli.nodes.node import CONFIG
from dynamo.client.formatting import duration_text, plural

if TYPE_CHECKING:
    from dynamo.operations.backups.restore_job import RestoreJob
    from dynamo.server.config import Settings

OWN_RING = (
    "The node now belongs to a separate ring, which cannot connect to the original ring.",
    "The node would belong to a separate ring, which cannot connect to the original ring.",
)  # the second one for a dry run
UNDONE_DELETES = (
    "Deletes made after the backup can be undone: a deleted key returns if every other replica of "
    "it is also restored or empty."
)


@command(
    ring=False,
    examples="""
    dynamo restore /backup/monday -c ring/n2.toml
    """,
)
@click.argument("backup", metavar="BACKUP", type=click.Path(path_type=Path))
@CONFIG
@click.option("--dry-run", is_flag=True, help="Show what would be done without doing it.")
@click.option(
    "--force",
    is_flag=True,
    help="Restore what is readable of a corrupt backup. The ring reports the rest as lost, unless "
    "other replicas have it.",
)
@click.option(
    "--allow-duplicate",
    is_flag=True,
    help="Restore even if the node is running at another address. Stop it there before you start "
    "the restored node.",
)
@allow(MIXED_BACKUPS, "Restore even if other nodes are being restored from another backup.")
def restore(
    shell: Shell, backup: Path, config: Path, dry_run: bool, force: bool, allow_duplicate: bool
) -> int:
    """Restore the data directory of a stopped node from its backup.

    BACKUP is a directory from `dynamo backup`, or the node's part of it. This command recovers a
    lost disk or ring. It does not undo writes, because the other replicas keep the newer values:
    use `dynamo rollback` for that. It can undo deletes that were made after the backup.

    The backup is verified first, and refused if it is corrupt. The command also refuses while the
    node is running at another address. It warns if the restored node would reject your key files:
    the one in DYNAMO_KEY, and those next to the node's file.

    Start the node afterwards. In a running ring, anti-entropy brings it up to date and replicates
    any data that only the backup had. To recover a lost ring, restore every node. An existing data
    directory is kept next to the new one.

    A node needs its access key to rejoin the original ring, and backups do not contain it. Without
    the keys, or for staging or a drill, configure a separate ring with `dynamo config init
    --from-backup`, and restore every node before you start any. The two rings cannot connect.
    """
    from dynamo.operations.backups.restore import load_settings, part_of
    from dynamo.operations.backups.restore_job import RestoreJob
    from dynamo.server.snapshots.manifest import BackupError

    try:
        settings = load_settings(config, backup)
        job = RestoreJob(part_of(backup, settings.name), settings, config)
        _check_stopped(settings, config)
        with shell.progress_callback() as progress:
            job.prepare(force, progress, allow_duplicate)
            if job.risk:
                shell.accept_risk(job.risk)
            kept = None if dry_run else job.run(progress)
    except BackupError as error:
        raise Refused(str(error)) from None
    if shell.json:
        about = {"data_dir": str(job.settings.data_dir), "kept": str(kept) if kept else None}
        findings = {"problems": job.problems, "warnings": job.warnings, "notes": job.notes}
        result = {"keys": job.keys, "dry_run": dry_run, "own_ring": job.is_separate}
        shell.emit({**job.note, **about, **result, **findings})
        return exits.OK
    _print_result(shell, job, dry_run)
    if kept:
        shell.print(f"The previous data directory was moved to {kept}.")
    if not dry_run:
        shell.notify(f"\nOnce every node that needs it is restored, start {settings.name}.")
    return exits.OK


def _print_result(shell: Shell, job: RestoreJob, dry_run: bool) -> None:
    from dynamo.operations.backups.restore import has_moved

    settings = job.settings
    age = duration_text(max(0.0, time.time() - job.note["wall_ms"] / 1000))
    keys = plural(job.keys, "readable key" if job.is_store_corrupt else "key")
    keys = f"{keys} of those" if job.is_store_corrupt else f"the {keys}"
    would = "would hold" if dry_run else "holds"
    shell.print(f"{settings.data_dir} {would} {keys} that {settings.name} had {age} ago.")
    if job.is_separate:
        shell.print(OWN_RING[dry_run])
    elif has_moved(job.backup, settings):
        shell.print(
            f"The node rejoins the original ring at new addresses, because {settings.secret_file} "
            "is that ring's secret. To create a separate ring, use that ring's secret file or "
            "none, and restore all nodes."
        )
    elif dry_run:
        shell.print("The node belongs to the original ring.")
    if not job.is_separate:
        shell.print(UNDONE_DELETES)
    for label, texts in (("CORRUPT", job.problems), ("WARNING", job.warnings), ("NOTE", job.notes)):
        for text in texts:
            shell.print(f"{label}: {text}.")


def _check_stopped(settings: Settings, config: Path) -> None:
    from dynamo.cli.nodes.stopping import process_of
    from dynamo.server.startup.launch_detection import usual_launch

    # Check for the process, because a secured node ignores unauthenticated queries.
    pid = process_of(settings)
    if pid is not None:
        raise Refused(
            f"{settings.name} is running (process {pid}): stop it before restoring its data",
            then=next_step(STOP, settings.name, usual_launch(settings, config, os.environ)),
            code="node_up",
        )
