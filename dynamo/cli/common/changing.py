"""Options, confirmation and output shared by the commands that change something."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import click

from dynamo.admin.changes import ContactNode, check_change, describe_change
from dynamo.admin.consequences import FULL_DISK, OVERWRITE
from dynamo.admin.errors import Refused
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell, allow
from dynamo.client.formatting import natural_order
from dynamo.core.base import reports

DRY_RUN = click.option("--dry-run", is_flag=True, help="Show what would be done without doing it.")
YES = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
ALLOW_FULL_DISK = allow(FULL_DISK, "Start the change even if a node lacks the disk space for it.")
ALLOW_OVERWRITE = allow(OVERWRITE, "Replace an output file that has other contents.")


def confirm(shell: Shell, word: str, yes: bool, what: str) -> None:
    """Require the user to type `word`, unless --yes was given.

    This refuses without a terminal. The answer also covers later risks that have no flag.
    """
    if yes:
        return
    if not shell.can_ask:
        raise Refused(
            f"{what}: confirmation is required, but the command is not running interactively",
            hint="Add --yes",
            code="needs_confirmation",
        )
    if not shell.ask(word, what):
        raise Refused(
            "the confirmation did not match: nothing was changed", code="needs_confirmation"
        )
    shell.is_confirmed = True


def print_staged(shell: Shell, staged: Iterable[reports.StagedChange]) -> None:
    """Print the staged changes, one per line."""
    changes = [describe_change(x) for x in sorted(staged, key=lambda x: natural_order(x["node"]))]
    if not changes:
        shell.print("Nothing is staged.")
    for index, text in enumerate(changes):
        shell.print(show.text(("Staged  " if not index else "        ", "bold"), text))


def check_dry_run(shell: Shell, contact: ContactNode, verb: str, body: Mapping[str, Any]) -> None:
    """Raise Refused if the ring would refuse a change."""
    if not check_change(shell.connection, contact, verb, body):
        shell.warn("checking this change needs an admin key.")
