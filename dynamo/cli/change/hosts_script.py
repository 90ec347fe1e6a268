"""Gives `dynamo hosts` the arguments, variables and exit codes of `dynamo-hosts.sh`."""

from __future__ import annotations

import os
from typing import Any

import click

from dynamo.cli.common import exits
from dynamo.cli.common.shared import CommandGroup

VARIABLE = "_DYNAMO_HOSTS_SCRIPT"  # set by the script
OPTIONS_WITH_VALUE = ("--url", "--skip", "--user")
INSTALLING = ("upgrade", "downgrade")
ROLLING = ("restart", *INSTALLING)


class ScriptFailure(click.ClickException):
    """An error with the exit code that the script has for it."""

    def __init__(self, error: Exception, exit_code: int) -> None:
        super().__init__(str(error))
        vars(self)["exit_code"] = exit_code


def is_running() -> bool:
    """Whether the command was started by the script."""
    return VARIABLE in os.environ


class ScriptGroup(CommandGroup):
    """A command group that behaves like the script if that has started it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, _translated(ctx, args) if is_running() else args)

    def invoke(self, ctx: click.Context) -> Any:
        from dynamo.hosts.model import HostRefused, HostUnreachable
        from dynamo.hosts.ssh import SSH_FAILED

        try:
            return super().invoke(ctx)
        except HostRefused as error:
            if is_running():
                raise ScriptFailure(error, exits.FAILED) from None
            raise
        except HostUnreachable as error:
            if is_running() and ctx.invoked_subcommand in ROLLING:
                raise ScriptFailure(error, SSH_FAILED) from None
            raise


def _translated(ctx: click.Context, args: list[str]) -> list[str]:
    """Move the action before the options, and turn the script's variables into options."""
    at = 0
    while at < len(args) and args[at].startswith("-"):
        at += 2 if args[at] in OPTIONS_WITH_VALUE else 1
    if at >= len(args):
        if {"-h", "--help"}.isdisjoint(args):
            raise click.UsageError("the action is missing", ctx)
        return ["--help"]
    action, options = args[at], []
    timeout = os.environ.get("TIMEOUT") or "900"
    if not (timeout.isascii() and timeout.isdigit()):
        raise click.ClickException("TIMEOUT must be a whole number of seconds")
    if action in ROLLING:
        options += ["--wait", f"{timeout}s"]
    if action in INSTALLING:
        options += ["--backups", os.environ.get("BACKUPS") or "backups"]
    return [action, *options, *args[:at], *args[at + 1 :]]
