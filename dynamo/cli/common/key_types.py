"""Detect a key or bound whose type differs from that of a group's keys.

A bare 3 is text, so it selects no integer key. It is never converted, because the meaning of an
argument must not depend on the data.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

import click

from dynamo.cli.common import show
from dynamo.client.formatting import key_text
from dynamo.client.key_types import NAMES, TEXT, resembles_number, type_of
from dynamo.core.base.sort_keys import SortKey

if TYPE_CHECKING:
    from dynamo.client.api.blocking import Bucket

_ADVICE = (
    "Write an integer as int:17",
    "Write a datetime as time:2026-12-01T09:30Z",
    "Write text without int: or time:",
)


class _Shell(Protocol):
    """The members of `shared.Shell` that the warnings use. `shared` imports this module."""

    bucket_name: str | None

    def bucket(self, name: str | None) -> Bucket[Any]: ...

    def warn(self, warning: str) -> None: ...


def warn_of_keys(shell: _Shell) -> None:
    """Check the keys and prefixes that resemble numbers, in a command that has --group."""
    context = click.get_current_context()
    keys: list[SortKey] = []
    for parameter in context.command.params:
        if isinstance(parameter.type, show.KeyText) and parameter.name != "key_group":
            given = context.params[parameter.name or ""]
            keys += filter(resembles_number, given if isinstance(given, tuple) else [given])
    bucket = shell.bucket_name or context.params.get("name")  # as in `bucket clear NAME`
    warn(shell, bucket, keys)


def warn(shell: _Shell, bucket: str | None, keys: Iterable[SortKey]) -> str:
    """Print and return a warning about the first key that has the wrong type, or return ""."""
    from dynamo.client.api.raw import lenient
    from dynamo.client.errors import DynamoError

    explicit = click.get_current_context().meta.get(show.EXPLICIT_TEXT, ())
    if not (keys := [key for key in keys if key not in explicit]):
        return ""
    types: list[int] = []  # of the group's first and last key
    with suppress(DynamoError):  # the command itself reports a failure
        group = lenient(shell.bucket(bucket))
        ends = [group.range(reverse=reverse, limit=1) for reverse in (False, True)]
        types = [type_of(entry.key) for end in ends for entry in end]
    for key in keys if types else ():
        lowest, highest = types[0], types[-1]
        if not lowest <= type_of(key) <= highest or (resembles_number(key) and lowest != TEXT):
            text = (
                f"{key_text(key, True)} is read as {NAMES[type_of(key)]}, but the group has "
                f"{NAMES[lowest]} keys. {_ADVICE[lowest]}"
                f"{'' if lowest == TEXT else '; a prefix selects only text keys'}"
            )
            shell.warn(f"{text}.")
            return text
    return ""
