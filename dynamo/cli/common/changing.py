"""Options, confirmation and output shared by the commands that change something."""

from __future__ import annotations

import sys
from collections.abc import Iterable

import click

from dynamo.admin.changes import describe_change
from dynamo.admin.errors import Refused
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import escaped, natural_order
from dynamo.core.base import reports

DRY_RUN = click.option("--dry-run", is_flag=True, help="Show what would be done without doing it.")
YES = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def confirm(shell: Shell, word: str, yes: bool, what: str) -> None:
    """Require the user to type `word`, unless --yes was given."""
    if yes:
        return
    if shell.json or not sys.stdin.isatty():
        raise Refused(
            f"{what}: confirmation is required, but the command is not running interactively",
            hint="Add --yes",
            code="needs_confirmation",
        )
    sys.stdout.flush()
    print(f"{what}. To continue, type {escaped(word)}: ", end="", file=sys.stderr, flush=True)
    typed = sys.stdin.readline()
    if typed.strip() != word:
        raise Refused(
            "the confirmation did not match: nothing was changed", code="needs_confirmation"
        )


def print_staged(shell: Shell, staged: Iterable[reports.StagedChange]) -> None:
    """Print the staged changes, one per line."""
    changes = [describe_change(x) for x in sorted(staged, key=lambda x: natural_order(x["node"]))]
    if not changes:
        shell.print("Nothing is staged.")
    for index, text in enumerate(changes):
        shell.print(show.text(("Staged  " if not index else "        ", "bold"), text))
