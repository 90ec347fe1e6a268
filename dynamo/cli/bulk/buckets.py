"""`dynamo bucket`: view and change bucket properties."""

from __future__ import annotations

from typing import Any

import click

from dynamo.admin.buckets import (
    CONFLICTS,
    NAMES,
    Properties,
    configured_buckets,
    default_properties,
    describe_properties,
    list_buckets,
    properties_json,
    property_text,
)
from dynamo.admin.changes import choose_contact, send_change
from dynamo.admin.usage import prefix_usage
from dynamo.cli.common import show
from dynamo.cli.common.changing import YES, confirm
from dynamo.cli.common.shared import (
    DURATION,
    GROUP,
    Level,
    Shell,
    command,
    group,
    repeat_command,
)
from dynamo.client.calls.clearing import RATE
from dynamo.client.formatting import escaped, key_json, key_text, plural, size_text
from dynamo.core.base import reports

TYPES = ("counter", "set", "register", "flag", "map")
ALL = "all"

# Each property's description when it is set, and when it has its default.
_MEANINGS = {
    "conflicts": (
        "last write wins, by the nodes' clocks",
        "concurrent writes are kept as siblings",
    ),
    "type": ("values of other types are rejected", "values may be of any type"),
    "r": ("replicas required for a read", "replicas required for a read: ring default"),
    "w": ("replicas required for a write", "replicas required for a write: ring default"),
    "ttl": ("values expire this long after a write", "values do not expire"),
}

NAME = click.argument("name", type=show.KeyText(), metavar="NAME")


@group(
    examples="""
    dynamo bucket set sessions --conflicts newest --ttl 30d
    dynamo bucket show sessions
    dynamo bucket list
    dynamo bucket clear sessions
    """
)
def bucket() -> None:
    """Show or set bucket properties, or empty a bucket.

    Properties apply to every client of the ring and provide defaults for its requests.
    """


# --- set ------------------------------------------------------------------------------------------


@command(
    "set",
    examples="""
    dynamo bucket set sessions --conflicts newest --ttl 30d
    dynamo bucket set hits --type counter
    dynamo bucket set hits --r 1               keep the other properties
    dynamo bucket set hits --default r         reset r to the ring default
    """,
)
@NAME
@click.option(
    "--conflicts",
    type=click.Choice(CONFLICTS),
    help="How to handle concurrent writes: keep them until a client resolves them (siblings), or "
    "let the last write win, by the nodes' clocks (newest).",
)
@click.option("--type", "kind", type=click.Choice(TYPES), help="Accept only this CRDT type.")
@click.option(
    "--r", type=Level(), help="Replicas that must respond to a read: a number, quorum or all."
)
@click.option(
    "--w", type=Level(), help="Replicas that must acknowledge a write: a number, quorum or all."
)
@click.option(
    "--ttl", type=DURATION, metavar="TIME", help="Expire values after TIME: 30s, 24h, 30d."
)
@click.option(
    "--default",
    "defaults",
    type=click.Choice((*NAMES, ALL)),
    multiple=True,
    help="Reset a property, or all of them, to the default. Can be repeated.",
)
def set_(
    shell: Shell,
    name: str | bytes,
    kind: str | None,
    ttl: float | None,
    defaults: tuple[str, ...],
    **given: Any,
) -> None:
    """Change properties of the bucket NAME.

    Other properties are unchanged. Changes apply to future requests: --ttl does not expire existing
    values, and after --type, existing values of other types can still be read and deleted.
    """
    given |= {"type": kind, "ttl_ms": None if ttl is None else round(ttl * 1000)}
    wanted = {field: value for field, value in given.items() if value is not None}
    back = [NAMES[name] for name in (NAMES if ALL in defaults else defaults)]
    if not wanted and not back:
        raise click.UsageError(f"specify a property: --{', --'.join(NAMES)}, or --default")
    if both := [name for name in NAMES if NAMES[name] in wanted and name in defaults]:
        raise click.UsageError(f"--{both[0]} cannot be used with --default {both[0]}")
    contact = choose_contact(shell.connection)
    body = {"bucket": _raw(name).hex(), "set": dict.fromkeys(back) | wanted}
    _print_properties(shell, send_change(shell.connection, contact, reports.CHANGE_BUCKET, body))


def _raw(name: str | bytes) -> bytes:
    return name if isinstance(name, bytes) else name.encode()


# --- show, list -----------------------------------------------------------------------------------


@command("show", examples="dynamo bucket show sessions")
@NAME
def show_(shell: Shell, name: str | bytes) -> None:
    """Show the properties of the bucket NAME."""
    buckets = configured_buckets(shell.connection)
    _print_properties(shell, buckets.get(_raw(name)) or default_properties(_raw(name)))


@command(
    "list",
    examples="""
    dynamo bucket list
    dynamo bucket list --all           with key counts and sizes
    dynamo bucket list --prefix ada:   the same, for the keys that start with ada:
    """,
)
@click.option(
    "--all",
    "with_usage",
    is_flag=True,
    help="Show key counts and sizes. This reads one replica of every key.",
)
@click.option(
    "--prefix",
    type=show.KeyText(),
    metavar="TEXT",
    help="Count only the keys and groups that start with TEXT, and omit buckets that have none.",
)
def list_(shell: Shell, with_usage: bool = False, prefix: str | bytes | None = None) -> None:
    """List the buckets that have data or properties."""
    with shell.progress_callback() as progress:
        buckets = list_buckets(shell.connection, with_usage, progress, prefix)
    if shell.json:
        shell.emit({"buckets": [properties_json(one) for one in buckets]})
    elif not buckets and prefix:
        shell.print(f"No key starts with {key_text(prefix)}.")
    elif not buckets:
        shell.print("No bucket holds data or has properties.")
    elif with_usage or prefix is not None:
        rows = [
            (_name(x), f"{x['keys']:,}", size_text(x["bytes"]), describe_properties(x))
            for x in buckets
        ]
        shell.print(show.table(("BUCKET", ">KEYS", ">SIZE", "PROPERTIES"), rows))
    else:
        cells = [(_name(one), *(property_text(one, field) for field in NAMES)) for one in buckets]
        shell.print(show.table(("BUCKET", *(field.upper() for field in NAMES)), cells))


def _print_properties(shell: Shell, properties: Properties) -> None:
    if shell.json:
        shell.emit(properties_json(properties))
        return
    shell.print(show.text((_name(properties), "bold")))
    rows = [
        (field, property_text(properties, field), _meaning(properties, field)) for field in NAMES
    ]
    shell.print(show.table(("PROPERTY", "VALUE", ""), rows))


def _name(properties: Properties) -> str:
    return key_text(bytes.fromhex(properties["bucket"]))


def _meaning(properties: Properties, field: str) -> str:
    """One property in words."""
    value = properties[NAMES[field]]
    given, default = _MEANINGS[field]
    return default if value in (None, CONFLICTS[0]) else given


@command(
    examples="""
    dynamo bucket clear cache
    dynamo bucket clear sessions --prefix guest: --rate 500 --yes
    dynamo bucket clear --all-buckets --prefix ada:
    """
)
@click.argument("name", metavar="[NAME]", required=False)
@click.option(
    "--all-buckets",
    is_flag=True,
    help="Instead of NAME, delete from every bucket, after showing the counts. Needs --prefix.",
)
@GROUP
@click.option(
    "--prefix", type=show.KeyText(), metavar="TEXT", help="Delete only keys that start with TEXT."
)
@click.option(
    "--rate",
    type=click.IntRange(min=1),
    default=RATE,
    show_default=True,
    metavar="N",
    help="Delete at most N keys per second.",
)
@YES
def clear(
    shell: Shell,
    name: str | None,
    prefix: str | bytes | None,
    rate: int,
    yes: bool,
    all_buckets: bool = False,
) -> None:
    """Delete every key in the bucket NAME, or in one of its groups.

    This cannot be undone. The bucket keeps its properties, and a write made after its key was
    scanned survives. If the command is interrupted, run it again to delete the rest.
    """
    if all_buckets == (name is not None):
        raise click.UsageError("specify either the NAME of a bucket or --all-buckets")
    if all_buckets and (not prefix or shell.group is not None):
        raise click.UsageError("--all-buckets needs --prefix, and cannot be used with --group")
    target = shell.bucket(name)
    target.ping()
    where = "all buckets" if name is None else escaped(name)
    if shell.group is not None:
        where += f", group {key_text(shell.group)}"
    counts = {}
    if name is None:
        counts["buckets"] = _confirm_all_buckets(shell, prefix or "", yes)
    else:
        which = f"every key starting with {key_text(prefix)}" if prefix else "every key"
        confirm(shell, name, yes, f"This permanently deletes {which} in bucket {where}")
    bar = shell.progress(None, "Deleting keys")
    try:
        with bar:
            count = target.delete_all(
                prefix or "",
                rate=rate,
                progress=lambda done: bar.advance(done - bar.done),
                all_buckets=all_buckets,
            )
    except KeyboardInterrupt:
        deleted = plural(bar.done, "key")
        shell.notify(f"Stopped after deleting at least {deleted}. To finish:\n  {repeat_command()}")
        raise
    if shell.json:
        shell.emit({"bucket": name, "deleted": count, **counts})
    else:
        shell.print(f"Deleted {plural(count, 'key')} from {where}.")


def _confirm_all_buckets(shell: Shell, prefix: str | bytes, yes: bool) -> list[Properties]:
    """Show and return how many keys each bucket would lose, and ask for confirmation."""
    with shell.progress_callback() as progress:
        usage = prefix_usage(shell.connection, prefix, progress)
    if usage:
        rows = [(key_text(x), f"{y['keys']:,}", size_text(y["bytes"])) for x, y in usage.items()]
        shell.notify(show.table(("BUCKET", ">KEYS", ">SIZE"), rows))
    keys, word = plural(sum(x["keys"] for x in usage.values()), "key"), key_text(prefix)
    where = plural(len(usage), "bucket")
    confirm(shell, word, yes, f"This permanently deletes {keys} starting with {word} in {where}")
    return [{"bucket": key_json(name), **usage[name]} for name in usage]


for verb in (set_, show_, list_, clear):
    bucket.add_command(verb)
