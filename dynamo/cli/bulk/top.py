"""`dynamo top`: the largest keys, the keys with most siblings, and the hottest keys."""

from __future__ import annotations

import click

from dynamo.admin import usage
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import key_json, key_text, size_text
from dynamo.core.admin.usage import TOP_MAX
from dynamo.core.base import groups, sort_keys
from dynamo.core.cluster.ring import full_key

_NOTHING = {
    "size": "No keys.",
    "siblings": "No key has siblings.",
    "conflicts": "No key has unresolved siblings.",
    "requests": "No requests were sampled in the last 30 seconds.",
}
_ORDERS: dict[str, usage.KeyOrder] = {
    "size": "bytes",
    "siblings": "siblings",
    "conflicts": "conflicts",
}


@command(
    examples="""
    dynamo top                           the largest keys
    dynamo top --by siblings -b carts    the keys with most siblings
    dynamo top --by conflicts            the keys whose reads raise ConflictError
    dynamo top --by requests             the hottest keys
    """
)
@click.option(
    "--by",
    type=click.Choice(list(_NOTHING)),
    default="size",
    show_default=True,
    help="What to rank the keys by.",
)
@click.option("-b", "--bucket", metavar="NAME", help="Rank only this bucket. Default: all buckets.")
@click.option(
    "--prefix", type=show.KeyText(), metavar="TEXT", help="Rank only keys that start with TEXT."
)
@click.option(
    "--limit",
    type=click.IntRange(1, TOP_MAX),
    default=20,
    show_default=True,
    metavar="N",
    help="List at most N keys.",
)
def top(shell: Shell, by: str, bucket: str | None, prefix: str | bytes | None, limit: int) -> None:
    """List the largest keys, the keys with most siblings, or the hottest keys.

    Ranking by size, siblings or conflicts reads one replica of every key. Conflicts omit the
    siblings that read as one value, such as those of a CRDT. Request rates are estimated from a
    sample of the last 30 to 60 seconds. You need read access to all the ranked keys, so pass
    --bucket and --prefix if your access key is restricted.
    """
    match = _match(bucket, prefix)
    missing: dict[str, str] = {}
    figures: dict[bytes, dict[str, float]]
    if by == "requests":
        rates, missing = usage.hot_keys(shell.connection, match)
        figures = {key: {"requests_per_s": round(rates[key], 1)} for key in list(rates)[:limit]}
        columns = [">REQUESTS/S"]
    else:
        with shell.progress_callback() as progress:
            largest = usage.top_keys(shell.connection, match, _ORDERS[by], limit, progress)
        figures = {
            bytes.fromhex(key["key"]): {"bytes": key["bytes"], "siblings": key["siblings"]}
            for key in largest
        }
        columns = [">SIZE", ">SIBLINGS"]
    if shell.json:
        keys = [{**_key_json(full), **values} for full, values in figures.items()]
        shell.emit({"by": by, "keys": keys, "missing": list(missing)})
        return
    rows = [
        (*_key_cells(full), *(_cell(*figure) for figure in values.items()))
        for full, values in figures.items()
    ]
    shell.print(show.table(["BUCKET", "KEY", *columns], rows) if rows else _NOTHING[by])
    if missing:
        shell.notify(f"The rates are incomplete: {usage.reasons(missing)}.")


def _match(bucket: str | None, prefix: str | bytes | None) -> bytes:
    try:
        start = prefix.encode() if isinstance(prefix, str) else prefix or b""
        return groups.in_all_buckets(start) if bucket is None else full_key(bucket.encode(), start)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _key_json(full: bytes) -> dict[str, object]:
    bucket, group, key = groups.split(full)
    named = {"group": group, "key": sort_keys.decode(key)} if group else {"key": key}
    return {name: key_json(part) for name, part in ({"bucket": bucket} | named).items()}


def _key_cells(full: bytes) -> tuple[str, str]:
    bucket, group, key = groups.split(full)
    if group:
        where = f"{key_text(bucket)} (group {key_text(group)})"
        return where, key_text(sort_keys.decode(key), grouped=True)
    return key_text(bucket), key_text(key)


def _cell(name: str, value: float) -> str:
    return size_text(int(value)) if name == "bytes" else f"{value:,}"
