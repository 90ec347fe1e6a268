"""Terminal output, and the argument type of keys. Plain text is in `client.formatting`."""

from __future__ import annotations

import os
import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence
from typing import IO, TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.client.formatting import TEXT, escaped, escaped_json, escaped_output, is_encodable
from dynamo.client.parsing import parse_key, parse_sort_key

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from dynamo.core.base.sort_keys import SortKey

    # Generic in newer versions of click only.
    ParamType = click.ParamType[Any]
else:
    ParamType = click.ParamType

EXPLICIT_TEXT = "dynamo.explicit_text"  # in click's `Context.meta`: the keys given as text:KEY
# Tables in a pipe are as wide as their content; on a terminal they are fitted to it.
PIPE_COLUMNS = 1_000
STATE_STYLES = {"up": "green", "suspect": "yellow", "down": "bold red"}


def json_line(obj: object, stream: IO[str]) -> str:
    """Encode one line of JSON, escaping control characters and what the stream cannot encode."""
    import json

    text = escaped_json(json.dumps(obj, ensure_ascii=False))
    return text if is_encodable(text, stream) else json.dumps(obj)


# --- keys -------------------------------------------------------------------------------------


class KeyText(ParamType):
    """A key argument: text, or b64:... for a binary key. With --group, any sort key."""

    name = "key"

    def __init__(self, grouped: bool = False) -> None:
        self._grouped = grouped

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> SortKey:
        if not isinstance(value, str):
            return bytes(value)
        if ctx is not None and value.startswith(TEXT):
            ctx.meta.setdefault(EXPLICIT_TEXT, []).append(value.removeprefix(TEXT))
        in_group = ctx is not None and isinstance(ctx.params.get("key_group"), str | bytes)
        try:
            return parse_sort_key(value) if self._grouped or in_group else parse_key(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


# --- rich, imported when something is drawn ---------------------------------------------------


def is_interactive(stream: IO[str]) -> bool:
    """Whether a bar may be redrawn on this stream: a terminal that is not dumb."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def columns() -> int:
    """How wide stdout is."""
    if sys.stdout.isatty() or "COLUMNS" in os.environ:
        return shutil.get_terminal_size().columns
    return PIPE_COLUMNS


def console(stderr: bool = False) -> Console:
    """Where renderables go. NO_COLOR, FORCE_COLOR and TERM=dumb are honoured by rich."""
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() or "COLUMNS" in os.environ else PIPE_COLUMNS
    return Console(
        file=stream, width=width, highlight=False, markup=False, emoji=False, soft_wrap=False
    )


def draw(what: object, stderr: bool = False) -> None:
    """Render to stdout or stderr, without the blanks with which rich fills its lines."""
    out = console(stderr)
    with out.capture() as captured:
        out.print(what)
    stream = sys.stderr if stderr else sys.stdout
    lines = captured.get().splitlines()
    stream.write("".join(f"{line.rstrip()}\n" for line in lines))
    stream.flush()


def wrapped(text: str, stream: IO[str]) -> str:
    """Escape control characters, and break lines between words to fit a terminal."""
    text = escaped_output(text)
    return filled(text, shutil.get_terminal_size().columns) if stream.isatty() else text


def filled(text: str, width: int) -> str:
    """Break lines between words to fit `width`, but never inside a suggested command."""
    width = max(20, width)
    for command in sorted(suggest.recent, key=len, reverse=True):
        text = text.replace(command, command.replace(" ", "\0"))
    lines = []
    for line in text.split("\n"):
        indent = " " * (len(line) - len(line.lstrip()))
        fill = textwrap.TextWrapper(
            width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
        )
        lines += fill.wrap(line) or [""]
    return "\n".join(lines).replace("\0", " ")


def text(*parts: str | tuple[str, str]) -> Text:
    """A line of parts, each plain or (text, style); escaped."""
    from rich.text import Text

    line = Text()
    for part in parts:
        if isinstance(part, str):
            line.append(escaped(part))
        else:
            line.append(escaped(part[0]), part[1])
    return line


def notes(rows: Iterable[tuple[tuple[str, str], str]]) -> Table:
    """Build a grid of styled labels, each followed by wrapped text."""
    from rich.table import Table

    grid = Table.grid(padding=(0, 2, 0, 0))
    for mark, sentence in rows:
        grid.add_row(text(mark), escaped(sentence))
    return grid


def table(
    headers: Sequence[str], rows: Iterable[Sequence[Any]], spare: Sequence[str] = ()
) -> Table:
    """Build a borderless table. A column named ">NAME" is right-aligned; cells are str or Text.

    `spare` lists the columns to drop, in order, if the terminal is too narrow.
    """
    from dynamo.cli.common import tables

    return tables.table(headers, rows, spare, columns())
