"""`dynamo get` and `dynamo siblings`: read one key."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import (
    ALWAYS_AVAILABLE,
    BUCKET,
    GROUP,
    KEY,
    SITES,
    Level,
    Shell,
    command,
)
from dynamo.client.formatting import (
    duration_text,
    entry_text,
    escaped,
    escaped_lines,
    key_json,
    key_text,
    sibling_texts,
    time_text,
    value_json,
    value_text,
)
from dynamo.core.base.sort_keys import SortKey

if TYPE_CHECKING:
    from dynamo.client.calls.results import Entry
    from dynamo.client.calls.trace import Trace

R = click.option(
    "--r",
    type=Level(),
    metavar="N",
    help="Replicas that must respond: a number, quorum or all. "
    "Default: the URL's, else the bucket's, else the ring's.",
)
SLOPPY = click.option(
    "--sloppy/--no-sloppy",
    default=None,
    help="Allow or forbid fallback nodes in place of unavailable replicas (sloppy quorum).",
)

EXPLAIN = click.option("--explain", is_flag=True, help="Print a trace of the request to stderr.")


@command(
    examples="""
    dynamo get cart:7
    dynamo get cart:7 --r all          read from all replicas
    dynamo get cart:7 --explain        also trace the request
    dynamo get photo:9 --raw > 9.jpg   save the stored bytes
    dynamo get cart:7 --json | jq .siblings
    """
)
@KEY
@BUCKET
@GROUP
@R
@SITES
@SLOPPY
@ALWAYS_AVAILABLE
@EXPLAIN
@click.option("--raw", is_flag=True, help="Print text or bytes exactly as stored.")
def get(shell: Shell, key: SortKey, bucket: str | None, raw: bool, **levels: Any) -> int:
    """Print the value of KEY.

    Exits with 4 if the key has no value. If it has siblings (concurrent values), lists them and
    exits with 6. Write a binary key as b64: followed by its base64 encoding.
    """
    entry = shell.bucket(bucket).read(key, **levels)
    shell.note_degraded(entry.degraded)
    if shell.json:
        shell.emit(_entry_fields(key, entry) | trace_json(entry.trace))
    elif entry.conflict:
        _list_siblings(shell, key, bucket, entry)
    elif entry.exists:
        _print_value(shell, key, entry.siblings[0], raw)
    else:
        print_absent(shell, key, bucket)
    print_trace(shell, entry.trace)
    if entry.conflict:
        return exits.CONFLICT
    return exits.OK if entry.exists else exits.ABSENT


@command(
    examples="""
    dynamo siblings cart:7
    dynamo siblings cart:7 --json
    """
)
@KEY
@BUCKET
@GROUP
@R
@SITES
@SLOPPY
@ALWAYS_AVAILABLE
def siblings(shell: Shell, key: SortKey, bucket: str | None, **levels: Any) -> int:
    """List the concurrent values of KEY, newest first, and the context that replaces them.

    Exits with 4 if the key has no value.
    """
    from dynamo.client.api.raw import lenient

    entry = lenient(shell.bucket(bucket)).read(key, **levels)
    shell.note_degraded(entry.degraded)
    if shell.json:
        shell.emit(_entry_fields(key, entry))
    elif entry.exists:
        _list_siblings(shell, key, bucket, entry)
    else:
        print_absent(shell, key, bucket)
    return exits.OK if entry.exists else exits.ABSENT


def _entry_fields(key: SortKey, entry: Entry[Any]) -> dict[str, Any]:
    return {
        "key": key_json(key),
        "exists": entry.exists,
        "siblings": [value_json(value) for value in entry.siblings],
        "context": entry.context.to_token(),
        "stamps": entry.stamps,
        "etag": entry.etag,
        "expires_at": entry.expires_at,
        "degraded": entry.degraded,
    }


def trace_json(trace: Trace | None) -> dict[str, Any]:
    """Return the fields that --explain adds to the JSON output."""
    return {"trace": trace._asdict()} if trace is not None and trace.steps else {}


def print_trace(shell: Shell, trace: Trace | None) -> None:
    """Print the --explain trace to stderr."""
    if trace is not None and trace.steps:
        shell.notify(escaped_lines(str(trace)))


def _print_value(shell: Shell, key: SortKey, value: Any, raw: bool) -> None:
    if not raw:
        shell.print(value_text(value, limit=sys.maxsize))
        return
    if not isinstance(value, str | bytes):
        raise click.UsageError(
            f"--raw requires text or bytes, but {key_text(key)} holds "
            f"{type(value).__name__}: omit --raw, or use --json"
        )
    if sys.stdout.isatty():
        raise click.UsageError(
            "--raw cannot write to a terminal, because the value may contain control codes: "
            "redirect the output"
        )
    sys.stdout.flush()
    sys.stdout.buffer.write(value.encode() if isinstance(value, str) else value)


def print_absent(shell: Shell, key: SortKey, bucket: str | None) -> None:
    """Report a missing key on stderr, leaving stdout empty."""
    where = f" in bucket {escaped(bucket)}" if bucket else ""
    shell.notify(f"{entry_text(shell.group, key)} has no value{where}.")


def _list_siblings(shell: Shell, key: SortKey, bucket: str | None, entry: Entry[Any]) -> None:
    name = entry_text(shell.group, key)
    if not entry.conflict:
        shell.print(show.text(("1 value", "bold"), f" of {name}, no conflict"))
    else:
        many = f"{len(entry.siblings)} concurrent values"
        shell.print(show.text((many, "bold yellow"), f" of {name} (siblings)"))
    shell.print()
    shell.print(sibling_table(entry.siblings, entry.stamps))
    shell.print()
    shell.print(show.text(("context ", "dim"), entry.context.to_token()))
    if entry.conflict:
        shell.notify("\n" + resolution_commands(key, bucket, shell.always_available))


def sibling_table(values: list[Any], stamps: list[float]) -> Any:
    """The values, numbered as --pick counts them."""
    now = time.time()
    columns = ["", "VALUE", "WRITTEN"] if stamps else ["", "VALUE"]
    rows = []
    for number, text in enumerate(sibling_texts(values), 1):
        row = [str(number), text]
        if stamps:
            stamp = stamps[number - 1]
            row.append(f"{time_text(stamp)}, {duration_text(now - stamp)} ago")
        rows.append(row)
    return show.table(columns, rows)


def resolution_commands(
    key: SortKey, bucket: str | None, always_available: bool | None = None
) -> str:
    """Suggest commands that resolve a conflict."""
    word = suggest.key(key)
    options = {"bucket": bucket, "always_available": always_available}
    return (
        f"Keep one:      {suggest.command('resolve', word, pick=1, **options)}\n"
        f"Write another: {suggest.command('resolve', word, value='VALUE', **options)}\n"
        f"See why:       {suggest.command('explain', word, bucket=bucket)}"
    )
