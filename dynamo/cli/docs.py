"""`dynamo docs`: show and search the manual."""

from __future__ import annotations

import shutil
import sys
import textwrap
from typing import ClassVar

import click
from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import CodeBlock, Markdown, TableElement
from rich.syntax import Syntax
from rich.table import Table

from dynamo.cli import manual
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import is_encodable

COLUMNS_MAX = 100


class _UnpaddedCode(CodeBlock):
    """A code block without indentation, so that it can be pasted."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        code = Syntax("", self.lexer_name, theme="ansi_dark").highlight(str(self.text).rstrip())
        code.rstrip()
        # The terminal wraps long lines, so that a copied command contains no line break.
        yield from code.render(console, end="\n")


class _FoldedTable(TableElement):
    """A table that wraps long words instead of truncating them."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for table in super().__rich_console__(console, options):
            for column in table.columns if isinstance(table, Table) else ():
                column.overflow = "fold"
            yield table


class _ManualPage(Markdown):
    elements: ClassVar = Markdown.elements | {"fence": _UnpaddedCode, "table_open": _FoldedTable}


def _complete(ctx: click.Context, parameter: click.Parameter, typed: str) -> list[str]:
    return [topic for topic in manual.topics().values() if topic.startswith(typed)]


@command(
    ring=False,
    examples="""
    dynamo docs                        print the index
    dynamo docs tutorial               show a page
    dynamo docs web-apps#django        show one section
    dynamo docs --search tombstone     find pages
    """,
)
@click.argument("topic", nargs=-1, metavar="[TOPIC]", shell_complete=_complete)
@click.option("-s", "--search", metavar="WORD", help="List the pages that contain these words.")
def docs(shell: Shell, topic: tuple[str, ...], search: str | None) -> None:
    """Show or search the manual.

    TOPIC is a page, such as client or internals/architecture, and can end in #SECTION. Without it,
    the command prints the index. A terminal shows long pages in PAGER, and a pipe receives plain
    Markdown. The command exits with 2 for an unknown topic, and with 1 if a search finds nothing.
    """
    if search is not None:
        _print_matches(shell, " ".join([search, *topic]).strip())
        return
    try:
        page, markdown = manual.read(" ".join(topic))
    except LookupError as error:
        message, similar = error.args
        commands = [f"dynamo docs {name}" for name in similar] or ["dynamo docs"]
        raise click.UsageError("\n  ".join([f"{message}. Try:", *commands])) from None
    if shell.json:
        shell.emit({"topic": manual.topics()[page], "file": str(page), "text": markdown})
    elif show.is_interactive(sys.stdout) and is_encodable("•─", sys.stdout):
        _page(_render(markdown))
    else:
        _page(markdown)


def _print_matches(shell: Shell, query: str) -> None:
    if not query:
        raise click.UsageError("--search needs a word")
    matches = manual.search(query)
    if not matches:
        raise click.ClickException(f"no page contains '{query}'; `dynamo docs` lists all pages")
    if shell.json:
        shell.emit({"matches": [match._asdict() for match in matches]})
        return
    lines = []
    for topic, title, heading, line in matches:
        place = title if heading == title else f"{title} > {heading}"
        excerpt = textwrap.shorten(line, 2 * COLUMNS_MAX)
        lines += [f"dynamo docs {topic}", f"    {place}", f"    {excerpt}", ""]
    _page(show.wrapped("\n".join(lines).rstrip(), sys.stdout))


def _render(markdown: str) -> str:
    console = show.console()
    console.width = min(console.width, COLUMNS_MAX)
    with console.capture() as captured:
        console.print(_ManualPage(markdown, hyperlinks=False), crop=False)
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


def _page(text: str) -> None:
    """Print text, in a pager if it is longer than the terminal."""
    if show.is_interactive(sys.stdout) and text.count("\n") >= shutil.get_terminal_size().lines - 1:
        click.echo_via_pager(text)
    else:
        print(text)
