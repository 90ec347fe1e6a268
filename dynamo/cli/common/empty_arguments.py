"""Rejects the empty arguments that would widen or redirect a change.

An unset shell variable becomes an empty argument. If that selected the default, a command could act
on every key instead of a prefix, or on another ring.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click
from click.core import ParameterSource

from dynamo.admin.consequences import empty_argument
from dynamo.admin.suggest import READ_ONLY

TYPED_WORDS = "dynamo.typed_words"  # in `Context.meta`: the arguments before their conversion
# The commands that delete or overwrite in bulk, change the ring, or grant access.
CHECKED = (
    *("bucket clear", "bucket set", "cluster", "config init", "import", "keys", "node drain"),
    *("hosts", "rollback", "secret"),
)
CHECKED_FLAGS = ("abort", "resume", "restore", "purge")  # with these, any command is checked
# The optional parameters that select a ring, or a part of one.
SELECTORS = ("url", "bucket", "into", "key_group", "prefix", "keys", "node", "plan", "task")


def _is_checked(command: str, context: click.Context) -> bool:
    """Whether the running command makes a change that an empty argument must not affect."""
    if command.startswith(CHECKED):
        return command not in READ_ONLY
    return any(map(context.params.get, CHECKED_FLAGS))


def check_arguments(command: str, context: click.Context) -> None:
    """Raise a usage error for the first empty argument of the running command."""
    if _is_checked(command, context) and (name := next(_empty_arguments(context), "")):
        raise click.UsageError(str(empty_argument(name)))


def _empty_arguments(context: click.Context) -> Iterator[str]:
    for parameter in context.command.params:
        name, is_option = parameter.name or "", isinstance(parameter, click.Option)
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if not is_given or getattr(parameter, "hidden", False):
            continue
        given = context.params[name]
        values = given if isinstance(given, tuple) else (given,)
        label = parameter.opts[-1] if is_option else parameter.human_readable_name.strip("[].")
        is_selector = name in SELECTORS and not parameter.required
        if is_selector and ("" in values or b"" in values):
            yield label
        if Path() in values and _has_empty_path(context.meta[TYPED_WORDS]):
            yield label
        if name == "allow":  # ROLES:BUCKET:PREFIX
            yield from (f"a part of {label} {x!r}" for x in values if "" in x.split(":", 2)[1:])


def _has_empty_path(words: list[str]) -> bool:
    """Whether the working directory was selected by "", which click converts like "."."""
    return "" in words and not {".", "./"}.intersection(words)
