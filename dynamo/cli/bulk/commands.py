"""`dynamo scan` and `dynamo export`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.cli.bulk.listing import Listing
from dynamo.cli.bulk.progress import single_display
from dynamo.cli.common import exits, show
from dynamo.cli.common.changing import ALLOW_OVERWRITE, YES
from dynamo.cli.common.shared import BUCKET, GROUP, Level, Shell, command
from dynamo.client.formatting import escaped, join_words, key_json, natural_order, plural, size_text

if TYPE_CHECKING:
    from dynamo.client.api.scan_iterators import Scan
    from dynamo.client.calls.scan import ScanWalk
    from dynamo.operations.bulk.exporting import ExportJob

STDIO = "-"
R = click.option(
    "--r",
    type=Level(),
    metavar="N",
    help="Replicas that must respond for each key. Use 1 to accept partial results while nodes "
    "are down.",
)


# --- scan -------------------------------------------------------------------------------------


@command(
    examples="""
    dynamo scan                        all keys in the bucket, one per line
    dynamo scan user: --values         keys that begin with user:, and their values
    dynamo scan ada: --all-buckets     keys that begin with ada:, each after its bucket
    dynamo scan --limit 1000           the first 1,000 keys and a cursor
    dynamo scan --json | jq '.keys | length'
    """
)
@click.argument("prefix", type=show.KeyText(), default="", metavar="[PREFIX]")
@BUCKET
@click.option("--all-buckets", is_flag=True, help="Scan every bucket.")
@GROUP
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Stop after N keys.")
@click.option("--after", metavar="CURSOR", help="Resume from the cursor of an earlier scan.")
@click.option("--values", is_flag=True, help="Print the values, too.")
@R
def scan(
    shell: Shell,
    prefix: str | bytes,
    bucket: str | None,
    limit: int | None,
    after: str | None,
    values: bool,
    r: int | str | None,
    all_buckets: bool = False,
) -> None:
    """List the keys that begin with PREFIX.

    Keys are listed in hash order, not alphabetically. Every key that exists throughout the scan is
    listed; keys written or deleted during it may or may not be. If too few replicas respond, the
    scan fails and prints a cursor. With --r 1, it continues and reports the missing nodes.

    The keys of groups whose names begin with PREFIX are included. To list one group in order, use
    `dynamo range`.
    """
    from dynamo.client.api.raw import lenient
    from dynamo.client.errors import DynamoError, ScanUnavailable

    if all_buckets and (bucket is not None or shell.group is not None):
        raise click.UsageError("--all-buckets cannot be used with --bucket or --group")
    kv = lenient(shell.bucket(bucket))
    listing = Listing(shell, values, all_buckets)
    level = _level(shell, r)
    walk = kv.scan(
        prefix, after=after, r=level, partial=level in (1, "one"), all_buckets=all_buckets
    )
    try:
        for entry in walk:
            listing.add(entry)
            if limit is not None and listing.count >= limit:
                break
    except (DynamoError, KeyboardInterrupt) as error:
        if listing.count or isinstance(error, ScanUnavailable):
            _end_scan(shell, listing, walk, prefix, kv.name, r)
        if isinstance(error, ScanUnavailable):
            # The default hint describes the Python API. The resume command was just printed.
            error.hint = "Use --r 1 to continue without the unavailable nodes"
        raise
    _end_scan(shell, listing, walk, prefix, kv.name, r)


def _level(shell: Shell, r: int | str | None) -> int | str | None:
    """Return the scan's consistency level: --r, or 1 if the URL sets r=1."""
    return 1 if r is None and shell.connection.options().r == 1 else r


def _describe_skipped(missing: Iterable[str], lost: int = 0) -> str:
    """Describe what a partial scan may have missed; "" if it was complete."""
    if not (names := sorted(missing, key=natural_order)):
        return ""
    several = len(names) > 1
    text = (
        f"Skipped {join_words(names)}: data stored only on "
        f"{'these nodes' if several else 'this node'} "
    )
    unreplicated = f", including {plural(lost, 'partition')} with no other replica" if lost else ""
    return f"{text}is missing{unreplicated}."


def _end_scan(
    shell: Shell,
    listing: Listing,
    walk: Scan[Any],
    prefix: str | bytes,
    name: str,
    r: int | str | None,
) -> None:
    complete = walk.complete
    if text := _describe_skipped(walk.missing):
        shell.warn(text)
    if shell.json:
        shell.emit(
            {
                "bucket": None if listing.all_buckets else name,
                "prefix": key_json(prefix),
                **listing.as_json(),
                "cursor": None if complete else walk.cursor,
                "complete": complete,
            }
            | ({"missing": sorted(walk.missing, key=natural_order)} if walk.missing else {})
        )
        return
    if complete:
        shell.notify(f"{plural(listing.count, 'key')}, scan complete.")
    else:
        words = [suggest.key(prefix)] if prefix else []
        _print_command(
            shell,
            f"{plural(listing.count, 'key')}, and there may be more. To continue:",
            suggest.command(
                "scan",
                *words,
                after=walk.cursor,
                values=listing.values,
                all_buckets=listing.all_buckets,
                r=r,
            ),
        )


def _print_command(shell: Shell, text: str, line: str) -> None:
    """Print a message and a command to stderr, leaving the command unwrapped for copying."""
    shell.notify(text)
    if not shell.json:
        print(f"  {line}", file=sys.stderr, flush=True)


# --- export -----------------------------------------------------------------------------------


@command(
    examples="""
    dynamo export shop.jsonl                 everything, all buckets
    dynamo export users.jsonl --bucket shop --prefix user:
    dynamo export ada.jsonl --prefix ada: --readable
    dynamo export | gzip > shop.jsonl.gz
    dynamo export rest.jsonl --r 1           partial export after node loss
    """
)
@click.argument("file", default=STDIO, metavar="[FILE]")
@click.option(
    "-b", "--bucket", metavar="NAME", help="Export only this bucket. Default: all buckets."
)
@click.option(
    "--prefix",
    type=show.KeyText(),
    metavar="KEY",
    help="Export only the keys and groups with this prefix. If the URL names a bucket, it is the "
    "default for --bucket.",
)
@click.option(
    "--readable",
    is_flag=True,
    help="Write dates, decimals and CRDTs as JSON values. Such a file cannot be imported.",
)
@click.option("--restart", is_flag=True, help="Discard FILE.partial and start over.")
@R
@ALLOW_OVERWRITE
@YES
def export(
    shell: Shell,
    file: str,
    bucket: str | None,
    prefix: str | bytes | None,
    restart: bool,
    r: int | str | None,
    yes: bool = False,
    readable: bool = False,
) -> int:
    """Export every key as a line of JSON with its bucket, siblings and context.

    Writes to stdout if FILE is omitted or is -. Otherwise, writes FILE.partial and renames it when
    complete; run the same command to resume an interrupted export. A name ending in .gz is
    compressed, and a pipe or device is written directly. Values that JSON cannot represent are
    wrapped losslessly: {"b64": ...} for bytes and {"raw": ...} for other types.
    Bucket properties are not exported.

    FILE is never an access key, a secret or a node's file. An export replaces one of the same ring
    and buckets. To replace any other file, or to replace keys with an empty export, add
    --allow-overwrite or confirm at a terminal.
    """
    from dynamo.admin.output_files import refuse_protected
    from dynamo.operations.bulk.exporting import ExportJob
    from dynamo.operations.bulk.streams import is_stream, open_stdout, open_stream

    job = ExportJob(shell.connection, bucket, prefix, _level(shell, r), readable)
    if bucket is None and job.bucket is not None:
        shell.notify(f"Exporting only from the URL's bucket, {escaped(job.bucket)}.")
    totals = job.totals
    words = [file] if file != STDIO else []
    partial = suggest.command(
        "export", *words, prefix=suggest.key(prefix) if prefix else None, readable=readable, r=1
    )
    partial_command = "" if job.scope.allows_partial else partial
    if file == STDIO and restart:
        raise click.UsageError("--restart requires a FILE; an export to stdout always starts over")
    if file != STDIO and Path(file).is_dir():
        raise click.UsageError(f"{escaped(file)} is a directory: specify a file")
    if file == STDIO or is_stream(Path(file)):
        if file != STDIO:  # it may lead to a regular file, as /dev/fd/3 can
            refuse_protected(Path(file))
        with open_stdout() if file == STDIO else open_stream(Path(file)) as write:
            walk = _run_export(shell, job, write, partial_command)
        _end_export(shell, job, "", walk)
        return exits.OK
    with job.open_file(Path(file), restart) as output:
        if totals.resumed:
            shell.notify(f"{output.partial} already has {plural(totals.resumed, 'key')}; resuming.")
        try:
            walk = _run_export(shell, job, output.write, partial_command)
        except Refused:
            raise
        except BaseException as error:
            shell.notify(
                f"{plural(output.lines, 'key')} so far, in {output.partial}. Run the same command "
                f"to {'start over' if readable else 'resume'}."
            )
            if isinstance(error, KeyboardInterrupt):
                return exits.INTERRUPTED
            raise
    _end_export(shell, job, file, walk)
    return exits.OK


def _run_export(
    shell: Shell, job: ExportJob, write: Callable[[bytes], Any], partial_command: str
) -> ScanWalk:
    """Run the export. `partial_command` is suggested if nodes are unavailable."""
    from dynamo.client.errors import DynamoError, ScanUnavailable
    from dynamo.operations.bulk.exporting import STALL_S

    def on_stall(error: DynamoError) -> None:
        error.hint = None
        shell.notify(f"{error}. Retrying for up to {STALL_S:g} s.")
        if partial_command and isinstance(error, ScanUnavailable):
            _print_command(
                shell, "To export from the available nodes without waiting:", partial_command
            )

    try:
        with single_display(shell, "exported keys") as progress:
            return job.run(write, progress, on_stall)
    except ScanUnavailable as error:
        error.hint = (
            f"To export from the available nodes: {partial_command}" if partial_command else None
        )
        raise


def _end_export(shell: Shell, job: ExportJob, file: str, walk: ScanWalk) -> None:
    totals = job.totals
    for warning in _export_warnings(job, walk):
        shell.warn(warning, at_end=True)
    if shell.json:
        summary: dict[str, Any] = {
            "file": file or None,
            "keys": totals.keys,
            "siblings": totals.siblings,
            "bytes": totals.bytes,
            "resumed": totals.resumed,
            "skipped": {},
        }
        if walk.missing:
            summary["missing"] = sorted(walk.missing, key=natural_order)
        if job.gaps:
            summary["gaps"] = job.gaps
        if file:
            shell.emit(summary)
        else:
            shell.emit_summary(summary)
        return
    siblings = f" with {totals.siblings:,} values" if totals.siblings != totals.keys else ""
    where = f" in {escaped(file)}" if file else ""
    shell.notify(f"{plural(totals.keys, 'key')}{siblings}, {size_text(totals.bytes)}{where}.")


def _export_warnings(job: ExportJob, walk: ScanWalk) -> Iterator[str]:
    if text := _describe_skipped(walk.missing, walk.lost):
        yield text
    if walk.lost:
        yield (
            f"INCOMPLETE: {walk.lost:,} of {walk.partitions:,} partitions could not be read. "
            "Repeat the export if a skipped node returns."
        )
    if not job.totals.keys:
        yield "the export is empty."
    if job.totals.undecoded:
        yield (
            f'values that need their own codec, such as pickle, appear as {{"raw": ...}}: '
            f"{job.totals.undecoded:,}."
        )
    for gap in job.gaps:
        yield f"keys may be missing, because {gap}."
    if job.scope.allows_partial and job.totals.resumed:
        yield "Part of this file comes from an earlier run, which may have skipped other nodes."
