"""`dynamo bucket`: view and change bucket properties."""

from __future__ import annotations

from typing import Any

import click

from dynamo.admin.buckets import (
    CONFLICTS,
    NAMES,
    Properties,
    default_properties,
    describe_properties,
    list_buckets,
    properties_json,
    property_text,
)
from dynamo.admin.changes import choose_contact, send_change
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
from dynamo.client.formatting import escaped, key_text, plural, size_text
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
    buckets = {bytes.fromhex(one["bucket"]): one for one in list_buckets(shell.connection)}
    _print_properties(shell, buckets.get(_raw(name)) or default_properties(_raw(name)))


@command(
    "list",
    examples="""
    dynamo bucket list
    dynamo bucket list --all           with key counts and sizes
    """,
)
@click.option(
    "--all",
    "with_data",
    is_flag=True,
    help="Also list every bucket that holds data, with key counts and sizes. This reads one "
    "replica of every key.",
)
def list_(shell: Shell, with_data: bool = False) -> None:
    """List the buckets that have properties, or all that hold data."""
    if with_data:
        _list_usage(shell)
        return
    buckets = list_buckets(shell.connection)
    if shell.json:
        shell.emit({"buckets": [properties_json(one) for one in buckets]})
        return
    if buckets:
        rows = [(_name(one), *(property_text(one, field) for field in NAMES)) for one in buckets]
        shell.print(show.table(("BUCKET", *(field.upper() for field in NAMES)), rows))
    else:
        shell.print("No bucket has properties: all use the ring defaults.")
    shell.notify("Buckets without properties are not listed. Add --all to list all that hold data.")


def _list_usage(shell: Shell) -> None:
    with shell.progress_callback() as progress:
        buckets = list_buckets(shell.connection, usage=True, progress=progress)
    if shell.json:
        shell.emit({"buckets": [properties_json(one) for one in buckets]})
    elif buckets:
        rows = [
            (_name(x), f"{x['keys']:,}", size_text(x["bytes"]), describe_properties(x))
            for x in buckets
        ]
        shell.print(show.table(("BUCKET", ">KEYS", ">SIZE", "PROPERTIES"), rows))
    else:
        shell.print("No bucket holds data or has properties.")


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
    """
)
@click.argument("name", metavar="NAME")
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
def clear(shell: Shell, name: str, prefix: str | bytes | None, rate: int, yes: bool) -> None:
    """Delete every key in the bucket NAME, or in one of its groups.

    This cannot be undone. The bucket keeps its properties, and a write made after its key was
    scanned survives. If the command is interrupted, run it again to delete the rest.
    """
    target = shell.bucket(name)
    target.ping()
    which = f"every key starting with {key_text(prefix)}" if prefix else "every key"
    where = escaped(name)
    if shell.group is not None:
        where += f", group {key_text(shell.group)}"
    confirm(shell, name, yes, f"This permanently deletes {which} in bucket {where}")
    bar = shell.progress(None, "Deleting keys")
    try:
        with bar:
            count = target.delete_all(
                prefix or "", rate=rate, progress=lambda done: bar.advance(done - bar.done)
            )
    except KeyboardInterrupt:
        deleted = plural(bar.done, "key")
        shell.notify(f"Stopped after deleting at least {deleted}. To finish:\n  {repeat_command()}")
        raise
    if shell.json:
        shell.emit({"bucket": name, "deleted": count})
    else:
        shell.print(f"Deleted {plural(count, 'key')} from {where}.")


for verb in (set_, show_, list_, clear):
    bucket.add_command(verb)
