"""`dynamo range`: list the keys of a group in order."""

from __future__ import annotations

from itertools import islice

import click

from dynamo.admin import suggest
from dynamo.cli.bulk.listing import Listing
from dynamo.cli.common import key_types, show
from dynamo.cli.common.shared import BUCKET, Level, Shell, command
from dynamo.client.api.raw import lenient
from dynamo.client.formatting import key_arg, key_json, plural
from dynamo.core.base.sort_keys import SortKey

SORT_KEY = show.KeyText(grouped=True)


@command(
    "range",
    examples="""
    dynamo range ada -b orders --values
    dynamo range ada -b orders --reverse --limit 20     the last 20 keys
    dynamo range ada -b orders --prefix 2026-12
    dynamo range sensor-7 --start time:2026-12-01T00:00Z
    """,
)
@click.argument("name", type=show.KeyText(), metavar="GROUP")
@BUCKET
@click.option("--start", type=SORT_KEY, metavar="KEY", help="Lower bound, included.")
@click.option("--stop", type=SORT_KEY, metavar="KEY", help="Upper bound, excluded.")
@click.option(
    "--prefix", type=show.KeyText(), default="", metavar="TEXT", help="Only keys with this prefix."
)
@click.option("--after", type=SORT_KEY, metavar="KEY", help="Resume after this key.")
@click.option("--reverse", is_flag=True, help="List in descending order.")
@click.option("--limit", type=click.IntRange(1, 2**62), metavar="N", help="Stop after N keys.")
@click.option("--values", is_flag=True, help="Print the values, too.")
@click.option(
    "--r", type=Level(), metavar="N", help="Replicas that must respond: a number, quorum or all."
)
def range_(
    shell: Shell,
    name: str | bytes,
    bucket: str | None,
    start: SortKey | None,
    stop: SortKey | None,
    prefix: str | bytes,
    after: SortKey | None,
    reverse: bool,
    limit: int | None,
    values: bool,
    r: int | str | None,
) -> None:
    """List the keys of GROUP in order.

    Write an integer key as int:17, and a datetime as time:2026-12-01T09:30Z. Integers sort before
    datetimes, and those before text. To add a key, use `dynamo put KEY VALUE --group GROUP`.
    """
    shell.group = name
    group, listing = lenient(shell.bucket(bucket)), Listing(shell, values)
    entries = group.range(
        start, stop, prefix=prefix, after=after, reverse=reverse, limit=limit and limit + 1, r=r
    )
    selectors = [key for key in (start, stop, after, prefix or None) if key is not None]
    for entry in islice(entries, limit):
        listing.add(entry)
        after = entry.key
    complete = next(entries, None) is None
    warning = key_types.warn(shell, bucket, selectors)
    if shell.json:
        cursor = None if complete or after is None else key_arg(after, grouped=True)
        head = {"bucket": group.name, "group": key_json(name)}
        head |= {"warning": warning} if warning else {}
        shell.emit(head | listing.as_json() | {"cursor": cursor, "complete": complete})
    elif complete:
        shell.notify(f"{plural(listing.count, 'key')}.")
    else:
        bounds = {"start": start, "stop": stop, "prefix": prefix or None, "after": after}
        given = {option: suggest.key(key) for option, key in bounds.items() if key is not None}
        line = suggest.command(
            "range", suggest.key(name), **given, reverse=reverse, limit=limit, values=values, r=r
        )
        shell.notify(f"{plural(listing.count, 'key')}, and there are more. To continue:\n{line}")
