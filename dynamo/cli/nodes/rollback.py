"""`dynamo rollback`: restore a bucket, prefix or key from a backup or export into the live ring."""

from __future__ import annotations

import sys
from functools import partial
from itertools import islice

import click

from dynamo.admin.consequences import OTHER_RING
from dynamo.admin.errors import Refused
from dynamo.admin.repair import LossRecovery
from dynamo.cli.common import exits, show
from dynamo.cli.common.changing import confirm
from dynamo.cli.common.file_options import MAX_RECORD_MB
from dynamo.cli.common.shared import BUCKET, GROUP, Shell, allow, command, repeat_command
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import escaped, join_words, key_json, key_text, plural, time_text
from dynamo.core.base.sort_keys import SortKey
from dynamo.operations.bulk import records
from dynamo.operations.bulk.formats.rows import RECORD_SIZE_MAX
from dynamo.operations.bulk.rollback import CREATE, EXPIRE, NEW, OVERWRITE, KeySelection
from dynamo.operations.bulk.rollback_job import RollbackJob, open_rollback, select_keys
from dynamo.operations.bulk.rollback_source import RollbackSource

KEYS_LISTED = 1_000
_ACTIONS = {
    "create": "missing from the ring",
    "overwrite": "value or expiry has changed",
    "leave": "already in the saved state",
    "expire": "the saved value has expired, so the key is deleted",
    "delete": "not in the source",
    "keep": "not in the source; --delete-new deletes them",
}
_DIFFERS = {
    CREATE: "is missing",
    OVERWRITE: "has another value or expiry",
    EXPIRE: "should have expired",
    NEW: "is not in the source",
}


@command(
    examples="""
    dynamo rollback /backup/monday -b shop
    dynamo rollback night.jsonl.gz -b shop --prefix user: --dry-run
    dynamo rollback night.jsonl -b shop --key cart:7 --yes
    """
)
@click.argument("source", metavar="SOURCE")
@BUCKET
@GROUP
@click.option(
    "--prefix", type=show.KeyText(), metavar="KEY", help="Restore only keys with this prefix."
)
@click.option(
    "--key",
    "keys",
    type=show.KeyText(),
    multiple=True,
    metavar="KEY",
    help="Restore only this key. Can be repeated.",
)
@click.option("--delete-new", is_flag=True, help="Delete selected keys that are not in SOURCE.")
@click.option("--dry-run", is_flag=True, help="List the keys that differ without changing them.")
@allow(OTHER_RING, "Accept a SOURCE from another ring, or from before this ring was recreated.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@MAX_RECORD_MB
def rollback(
    shell: Shell,
    source: str,
    bucket: str | None,
    prefix: str | bytes | None,
    keys: tuple[SortKey, ...],
    delete_new: bool,
    dry_run: bool,
    yes: bool,
    max_record_mb: int | None,
) -> int:
    """Undo writes: reset a bucket, group, prefix or key to its state in a backup or export.

    SOURCE is a directory from `dynamo backup`, a file from `dynamo export`, or - for stdin. Shows
    how many keys will change, then asks for confirmation. Later writes to those keys are lost. The
    ring stays online, and the command is safe to interrupt and repeat.

    One run restores one bucket, --bucket or else the URL's, and names the other buckets in SOURCE.
    Stop other writers of the selected keys first. If keys still differ afterwards, lists them and
    exits with 6. If SOURCE is corrupt or incomplete, restores what it has and exits with 5, but
    refuses --delete-new. To replace a node's data directory instead, use `dynamo restore`.

    A SOURCE from another ring needs --allow-other-ring, or a confirmation at a terminal. If an
    export does not record its ring or its prefix, the command only warns.
    """
    if prefix is not None and keys:
        raise click.UsageError("--prefix cannot be used with --key")
    if source == "-" and sys.stdin.isatty():
        raise Refused("stdin is a terminal: specify a SOURCE, or pipe an export into it")
    if not isinstance(prefix, str | bytes | None):
        raise click.UsageError("--prefix must be text")
    view = shell.bucket(bucket)
    name, selection = view.name, select_keys(view, shell.group, prefix, keys)
    size_max = max_record_mb << 20 if max_record_mb else RECORD_SIZE_MAX
    saved = RollbackSource(source, selection, size_max)
    warn = partial(_warn_of_unreachable, shell)
    with open_rollback(shell.connection, saved, delete_new, warn) as job:
        with shell.progress_callback() as progress:
            job.load(progress)
        for gap in (*saved.gaps, *saved.warnings):
            shell.warn(f"{gap}.")
        if not saved.rings:
            shell.warn("the source does not name its ring, so it may be from another one.")
        with shell.progress_callback() as progress:
            plan = job.plan(progress)
        if not shell.json:
            _print_plan(shell, name, saved, plan)
        if job.differing and not dry_run:
            effect = f"This discards later writes to {plural(job.differing, 'key')}"
            confirm(shell, name, yes, effect)
            recovery = LossRecovery(shell.connection)
            _apply(shell, job)
            is_selected = shell.group is not None or prefix is not None or bool(keys)
            is_limited = saved.gaps or saved.warnings or saved.skipped_buckets
            recovery.finish(True, is_whole=not (is_selected or is_limited))
            if warning := recovery.warning():
                shell.warn(f"{warning}.", at_end=True)
        head = {"bucket": name, "dry_run": dry_run, "plan": plan, "source_gaps": saved.gaps}
        head["skipped_buckets"] = [*map(key_json, saved.skipped_buckets)]
        head["all_replicas"] = job.compared_all_replicas
        _report(shell, job, head, _scope(selection))
        _list_skipped_buckets(shell, saved)
    if job.differing and not dry_run:
        return exits.CONFLICT
    return exits.UNHEALTHY if saved.gaps and not saved.is_subset else exits.OK


def _warn_of_unreachable(shell: Shell, nodes: list[str]) -> None:
    shell.warn(
        f"no response from {join_words(nodes)}. Writes that are stored only there "
        "will reappear; run the rollback again when all nodes are up."
    )


def _print_plan(shell: Shell, bucket: str, source: RollbackSource, plan: dict[str, int]) -> None:
    taken = f" to the backup of {time_text(source.taken_ms / 1000)}" if source.taken_ms else ""
    group = "" if shell.group is None else f", group {key_text(shell.group)}"
    rows = [
        (action, f"{count:,}", _ACTIONS[action])
        for action, count in plan.items()
        if count or action in ("create", "overwrite", "leave")
    ]
    shell.print(f"Rollback of bucket {escaped(bucket)}{group}{taken}:\n")
    shell.print(show.table(("ACTION", ">KEYS", "REASON"), rows))
    shell.print()


def _apply(shell: Shell, job: RollbackJob) -> None:
    total = job.differing
    try:
        with shell.progress_callback() as progress:
            job.apply(progress)
    except (KeyboardInterrupt, DynamoError) as error:
        done = f"at least {job.changed:,} of {plural(total, 'key')}"  # others were in flight
        shell.notify(f"Stopped after {done}. To finish:\n  {repeat_command()}")
        if isinstance(error, DynamoError):
            error.hint = None  # it describes the Python API
        raise


def _scope(selection: KeySelection) -> str:
    which = "selected" if selection.group or selection.prefix or selection.keys else "saved"
    return f"{which} keys of bucket {key_text(selection.bucket)}"


def _list_skipped_buckets(shell: Shell, source: RollbackSource) -> None:
    if names := [*map(key_text, source.skipped_buckets)]:
        shell.notify(
            f"Skipped other buckets in the source: {', '.join(names)}"
            f"{' and more' if source.more_buckets else ''}. Restore each with --bucket."
        )


def _report(shell: Shell, job: RollbackJob, head: dict[str, object], scope: str) -> None:
    differing, listed = job.differing, list(islice(job.differences(), KEYS_LISTED))
    if shell.json:
        keys = [
            {"key": records.key_field(full), "reason": error or _DIFFERS[action]}
            for full, action, error in listed
        ]
        shell.emit(head | {"changed": job.changed, "differing": differing, "differing_keys": keys})
        return
    for full, action, error in listed:
        shell.print(f"{records.key_label(full)}  {escaped(error) or _DIFFERS[action]}")
    if differing > len(listed):
        shell.print(f"... and {differing - len(listed):,} more")
    done = f"Rolled back {plural(job.changed, 'key')}"
    if head["dry_run"]:
        shell.notify("Dry run: nothing was changed.")
    elif differing:
        shell.notify(
            f"{done}, but {plural(differing, 'key still differs', 'keys still differ')}. Stop "
            f"other writers or fix the errors above, then run:\n  {repeat_command()}"
        )
    else:
        where = "" if job.compared_all_replicas else " on a quorum of replicas"
        caveat = ", but the source is incomplete" if head["source_gaps"] else ""
        done = done if job.changed else "Nothing to roll back"
        shell.print(f"{done}. All {scope} match{where}{caveat}.")
