"""`dynamo rollback`: restore a bucket, prefix or key from a backup or export into the live ring."""

from __future__ import annotations

import os
import sys
from collections import Counter
from itertools import islice

import click

from dynamo.admin.errors import Refused
from dynamo.bulk import records
from dynamo.bulk.importing import CALL_S, CALL_TRIES
from dynamo.bulk.rollback import (
    CREATE,
    EXPIRE,
    EXPIRY_SLACK_MS,
    NEW,
    OVERWRITE,
    SAME,
    KeySelection,
    Reverter,
)
from dynamo.bulk.rollback_source import RollbackSource
from dynamo.bulk.scratch import scratch_database
from dynamo.cli.common import exits, show
from dynamo.cli.common.changing import confirm
from dynamo.cli.common.file_options import MAX_RECORD_MB
from dynamo.cli.common.shared import BUCKET, GROUP, Shell, command, repeat_command
from dynamo.client.api.raw import Raw
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import escaped, join_words, key_json, key_text, plural, time_text
from dynamo.core.base.sort_keys import SortKey
from dynamo.datafiles.rows import RECORD_SIZE_MAX

KEYS_LISTED = 1_000
BUCKETS_SUGGESTED = 10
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
    """Restore a bucket, group, prefix or key to its state in a backup or export.

    SOURCE is a directory from `dynamo backup`, a file from `dynamo export`, or - for stdin. Shows
    how many keys will change, then asks for confirmation. Later writes to those keys are lost. The
    ring stays online, and the command is safe to interrupt and repeat.

    One run restores one bucket, and names the other buckets in SOURCE. Stop other writers of the
    selected keys first. If keys still differ afterwards, lists them and exits with 6.
    """
    if prefix is not None and keys:
        raise click.UsageError("--prefix cannot be used with --key")
    if {prefix, *keys} & {"", b""}:
        raise click.UsageError("--key and --prefix must not be empty")
    if source == "-" and sys.stdin.isatty():
        raise Refused("stdin is a terminal: specify a SOURCE, or pipe an export into it")
    if not isinstance(prefix, str | bytes | None):
        raise click.UsageError("--prefix must be text")
    place = shell.bucket(bucket)
    name, fulls = place.name, frozenset(map(place._full, keys))
    selection = KeySelection(
        name.encode(), os.fsencode(prefix or ""), fulls, os.fsencode(shell.group or "")
    )
    saved = RollbackSource(
        source, selection, max_record_mb << 20 if max_record_mb else RECORD_SIZE_MAX
    )
    all_up = _all_up(shell)
    raw = Raw(
        shell.connection.client(timeout=shell.timeout or CALL_S, tries=CALL_TRIES, w="quorum")
    )
    with scratch_database() as scratch:
        run = Reverter(raw, scratch, selection, all_up)
        _load(shell, run, saved, selection, delete_new)
        with shell.progress(None, "keys compared") as bar:
            counts = run.compare(bar.advance)
        plan = _preview(shell, name, saved, counts, delete_new)
        left = total = _changes(counts, delete_new)
        if total and not dry_run:
            confirm(shell, name, yes, f"This discards later writes to {plural(total, 'key')}")
            left = _apply(shell, run, total, delete_new)
        head = {"bucket": name, "dry_run": dry_run, "plan": plan, "source_gaps": saved.gaps}
        head["skipped_buckets"] = [*map(key_json, saved.skipped_buckets)]
        _report(shell, run, head, left, delete_new, _scope(selection))
        _warn_of_skipped_buckets(shell, saved)
    return exits.CONFLICT if left and not dry_run else exits.OK


def _all_up(shell: Shell) -> bool:
    ring = shell.connection.ring()
    silent = [
        x
        for x, at in ring.nodes.items()
        if not shell.connection.transport.ring({x: at}, shell.connection.query_timeout)
    ]
    if silent:
        shell.say(
            f"Warning: no response from {join_words(silent)}. Writes that are stored only there "
            "will reappear; run the rollback again when all nodes are up."
        )
    return not silent and len(ring.nodes) >= ring.n


def _load(
    shell: Shell, run: Reverter, source: RollbackSource, selection: KeySelection, delete_new: bool
) -> None:
    """Read the whole source before anything is written, and refuse one that looks wrong."""
    found = False
    with shell.progress(None, "saved rows read") as bar:
        for full, saved in source.read(bar.advance):
            found = True
            if not run.save(full, saved):
                raise Refused(
                    f"the source has the key {records.key_label(full)} more than once, so its "
                    "saved state is ambiguous: use a single export"
                )
    if selection.bucket not in source.buckets:
        others = ", ".join(map(key_text, source.skipped_buckets[:BUCKETS_SUGGESTED]))
        raise Refused(
            f"the source has no keys in bucket {key_text(selection.bucket)}",
            hint=f"Choose a bucket with --bucket, such as: {others}" if others else "It is empty",
        )
    if not found and not delete_new:
        raise Refused(
            "the source has none of the selected keys",
            hint="Check --key or --prefix. To delete keys created since, add --delete-new",
        )
    for gap in source.gaps:
        if delete_new:
            raise Refused(f"--delete-new needs a complete source, but {gap}")
        shell.say(f"Warning: {gap}.")


def _changes(counts: Counter[str], delete_new: bool) -> int:
    return counts.total() - counts[SAME] - (0 if delete_new else counts[NEW])


def _preview(
    shell: Shell, bucket: str, source: RollbackSource, counts: Counter[str], delete_new: bool
) -> dict[str, int]:
    deleted, kept = (counts[NEW], 0) if delete_new else (0, counts[NEW])
    rows = [
        ("create", counts[CREATE], "missing from the ring"),
        ("overwrite", counts[OVERWRITE], "value or expiry has changed"),
        ("leave", counts[SAME], "already in the saved state"),
        ("expire", counts[EXPIRE], "the saved value has expired, so the key is deleted"),
        ("delete", deleted, "not in the source"),
        ("keep", kept, "not in the source; --delete-new deletes them"),
    ]
    if not shell.json:
        taken = f" to the backup of {time_text(source.taken_ms / 1000)}" if source.taken_ms else ""
        shown = [(what, f"{n:,}", why) for at, (what, n, why) in enumerate(rows) if n or at < 3]
        group = "" if shell.group is None else f", group {key_text(shell.group)}"
        shell.print(f"Rollback of bucket {escaped(bucket)}{group}{taken}:\n")
        shell.print(show.table(("ACTION", ">KEYS", "REASON"), shown))
        shell.print()
    return {what: count for what, count, _ in rows}


def _apply(shell: Shell, run: Reverter, total: int, delete_new: bool) -> int:
    """Write the changes, and return the number of keys that still differ."""
    try:
        with shell.progress(total, "keys rolled back") as bar:
            run.apply(delete_new, bar.advance)
        with shell.progress(None, "keys verified") as bar:
            return _changes(run.compare(bar.advance, EXPIRY_SLACK_MS), delete_new)
    except (KeyboardInterrupt, DynamoError) as error:
        done = f"at least {run.changed:,} of {plural(total, 'key')}"  # others were in flight
        shell.say(f"Stopped after {done}. To finish:\n  {repeat_command()}")
        if isinstance(error, DynamoError):
            error.hint = None  # it describes the Python API
            error.maybe_applied = error.maybe_applied or run.changed > 0
        raise


def _scope(selection: KeySelection) -> str:
    which = "selected" if selection.group or selection.prefix or selection.keys else "saved"
    return f"{which} keys of bucket {key_text(selection.bucket)}"


def _warn_of_skipped_buckets(shell: Shell, source: RollbackSource) -> None:
    if names := [*map(key_text, source.skipped_buckets)]:
        shell.say(
            f"Skipped other buckets in the source: {', '.join(names)}"
            f"{' and more' if source.more_buckets else ''}. Restore each with --bucket."
        )


def _report(
    shell: Shell, run: Reverter, head: dict[str, object], left: int, delete_new: bool, scope: str
) -> None:
    listed = list(islice(run.differences(delete_new), KEYS_LISTED))
    if shell.json:
        keys = [
            {"key": records.key_field(full), "reason": error or _DIFFERS[action]}
            for full, action, error in listed
        ]
        shell.emit(head | {"changed": run.changed, "differing": left, "differing_keys": keys})
        return
    for full, action, error in listed:
        shell.print(f"{records.key_label(full)}  {escaped(error) or _DIFFERS[action]}")
    if left > len(listed):
        shell.print(f"... and {left - len(listed):,} more")
    done = f"Rolled back {plural(run.changed, 'key')}"
    if head["dry_run"]:
        shell.say("Dry run: nothing was changed.")
    elif left:
        shell.say(
            f"{done}, but {plural(left, 'key still differs', 'keys still differ')}. Stop "
            f"other writers or fix the errors above, then run:\n  {repeat_command()}"
        )
    else:
        shell.print(f"{done if run.changed else 'Nothing to roll back'}. All {scope} match.")
