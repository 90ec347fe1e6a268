"""Finds the options that take one value, but were given several. Click uses the last of them."""

from __future__ import annotations

from collections.abc import Iterator

import click

from dynamo.admin.consequences import Risk
from dynamo.cli.common.empty_arguments import TYPED_WORDS


def repeated_options(context: click.Context) -> Iterator[tuple[str, Risk]]:
    """Yield the parameter name and a warning for each. Values are omitted, as some are secret."""
    words = context.meta[TYPED_WORDS]
    if sum(word.startswith("-") for word in words) < 2:
        return
    options = [x for x in context.command.params if isinstance(x, click.Option)]
    recorder = click.Command(None, params=[x for each in options for x in _recording(each)])
    given = click.Context(recorder, resilient_parsing=True, help_option_names=[])
    recorder.parse_args(given, list(words))
    for option in options:
        name, label = option.name or "", max(option.opts, key=len)
        if option.is_flag and given.params[name] and given.params.get(f"not_{name}"):
            effect = f"both {label} and {option.secondary_opts[0]} were given"
        elif not option.is_flag and not option.multiple and len({*given.params[name]}) > 1:
            effect = f"{label} was given several values"
        else:
            continue
        way_back = "To use another one, run the command with only that one"
        yield name, Risk(f"{effect}, and only the last is used", way_back)


def _recording(option: click.Option) -> Iterator[click.Option]:
    """Yield options with the same spellings that keep every value, without converting it."""
    name = option.name or ""
    if not option.is_flag:
        yield click.Option([*option.opts, name], multiple=True, nargs=option.nargs)
        return
    yield click.Option([*option.opts, name], is_flag=True)
    if option.secondary_opts:
        yield click.Option([*option.secondary_opts, f"not_{name}"], is_flag=True)
