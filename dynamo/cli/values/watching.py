"""`dynamo watch`: print a key or a group, and then each change."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import BUCKET, GROUP, Duration, Shell, command
from dynamo.cli.values.reading import R, _entry_fields
from dynamo.client.formatting import entry_json, key_text, time_text, value_text

if TYPE_CHECKING:
    from dynamo.client.api.watch_iterators import Watch
    from dynamo.client.calls.results import Entry
    from dynamo.client.calls.view import Key
    from dynamo.client.options import Level


@command(
    examples="""
    dynamo watch config
    dynamo watch -b devices -g ada      every key of a group
    dynamo watch -g ada --from-now      only the changes
    dynamo watch config --count 2       exit after the first change
    dynamo watch config --json | jq .siblings
    """
)
@click.argument("key", type=show.KeyText(), metavar="[KEY]", required=False)
@BUCKET
@GROUP
@R
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N states.")
@click.option("--after", metavar="ETAG", help="Skip the first state if it has this etag.")
@click.option("--from-now", is_flag=True, help="Print only changes, not the current state.")
@click.option("--mark-initial", is_flag=True, help="Print a line after the initial state.")
@click.option(
    "--retry-for",
    type=Duration(),
    default="5s",
    show_default=True,
    metavar="TIME",
    help="Exit with an error if reads keep failing for this long.",
)
def watch(
    shell: Shell,
    key: Key | None,
    bucket: str | None,
    r: Level | None,
    count: int | None,
    after: str | None,
    from_now: bool,
    mark_initial: bool,
    retry_for: float,
) -> int:
    """Print the current state of KEY or of a group, and then a line for each change.

    Intermediate states may be skipped, but the latest is always printed. With --json, each line is
    an object like that of `dynamo get`. Runs until you press Ctrl-C.
    """
    if key is None and shell.group is None:
        raise click.UsageError("specify a KEY or a --group: a whole bucket cannot be watched")
    if key is None and after is not None:
        raise click.UsageError("--after requires a KEY")
    if from_now and after is not None:
        raise click.UsageError("--from-now cannot be combined with --after")
    states = shell.bucket(bucket).watch(
        key, after=after, r=r, retry_for=retry_for, from_now=from_now
    )
    entries = _with_mark(shell, states) if mark_initial else states
    if sys.stderr.isatty():
        shell.notify("Watching for changes. Press Ctrl-C to stop.")
    for number, entry in enumerate(entries, 1):
        if shell.json:
            shell.emit(_entry_fields(entry.key, entry) | entry_json(entry.group, entry.key))
        else:
            name = key_text(entry.key, entry.group is not None)
            shell.print(f"{time_text(time.time())}  {name}  {_state(entry)}")
            sys.stdout.flush()
        if number == count:
            break
    return exits.OK


def _with_mark(shell: Shell, states: Watch[Any]) -> Iterator[Entry[Any]]:
    """Yield all states, and print a line once the initial ones have been printed."""
    while not states.initial_complete:
        if (entry := states.poll(0)) is not None:
            yield entry
    if shell.json:
        shell.emit({"initial_complete": True})
    else:
        shell.print(f"{time_text(time.time())}  (initial state complete)")
        sys.stdout.flush()
    yield from states


def _state(entry: Entry[Any]) -> str:
    values = [value_text(value, limit=sys.maxsize) for value in entry.siblings]
    if entry.conflict:
        return f"({len(values)} siblings) {' | '.join(values)}"
    return values[0] if values else "(no value)"
