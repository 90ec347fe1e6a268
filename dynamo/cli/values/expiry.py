"""`dynamo ttl` and `dynamo touch`: show and change when a key expires."""

from __future__ import annotations

import math

import click

from dynamo.admin import suggest
from dynamo.cli.common import exits
from dynamo.cli.common.shared import ALWAYS_AVAILABLE, BUCKET, DURATION, GROUP, KEY, Shell, command
from dynamo.client.errors import ConflictError, KeyMissing
from dynamo.client.formatting import key_json
from dynamo.core.base.sort_keys import SortKey


@command(examples="dynamo ttl session:7")
@KEY
@BUCKET
@GROUP
@ALWAYS_AVAILABLE
def ttl(shell: Shell, key: SortKey, bucket: str | None) -> int:
    """Print the seconds until KEY expires, or "never".

    The exit code is 4 if the key has no value.
    """
    view = shell.bucket(bucket)
    try:
        remaining_s = view.ttl(key)
    finally:  # also if the key has no value
        shell.note_degraded(view.metrics()["degraded"] > 0)
    if shell.json:
        shell.emit({"key": key_json(key), "ttl": remaining_s, "degraded": shell.degraded})
    else:
        shell.print("never" if remaining_s is None else str(math.ceil(remaining_s)))
    return exits.OK


@command(
    examples="""
    dynamo touch session:7 --ttl 30m
    dynamo touch session:7 --persist
    """
)
@KEY
@BUCKET
@GROUP
@click.option("--ttl", type=DURATION, metavar="TIME", help="Expire TIME from now: 30s, 10m, 24h.")
@click.option("--persist", is_flag=True, help="Remove the expiry.")
def touch(shell: Shell, key: SortKey, bucket: str | None, ttl: float | None, persist: bool) -> int:
    """Change when KEY expires, keeping its value.

    The exit code is 4 if the key has no value, and 6 if it has siblings.
    """
    if persist == (ttl is not None):
        raise click.UsageError("specify either --ttl TIME or --persist")
    try:
        exists = shell.bucket(bucket).touch(key, ttl)
    except ConflictError as error:
        error.hint = f"Resolve them first: {suggest.command('siblings', suggest.key(key))}"
        raise
    if not exists:
        raise KeyMissing(f"{key!r} has no value", op="put", key=key)
    if shell.json:
        shell.emit({"key": key_json(key), "ttl": ttl})
    else:
        shell.print("Expiry removed." if persist else "Expiry updated.")
    return exits.OK
