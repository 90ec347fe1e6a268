"""The root command group: lazy loading, dispatch and error reporting."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextvars import copy_context
from importlib import import_module
from itertools import takewhile
from typing import Any

import click

from dynamo.admin import suggest
from dynamo.cli.command_table import COMMANDS, COMPLETE, POSIX_ONLY, SECTIONS
from dynamo.cli.common import exits, show
from dynamo.cli.common.platforms import explaining_missing_modules, is_windows, require_posix
from dynamo.cli.common.shared import CONTEXT, CommandGroup, Shell, error_json, error_text
from dynamo.client.formatting import escaped_lines


class LazyGroup(CommandGroup):
    """A click group whose commands are imported when they are asked for."""

    def __init__(self, table: Mapping[str, str], **more: Any) -> None:
        super().__init__(**more)
        self._table = table

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        target = self._table.get(cmd_name)
        if target is None:
            return None
        if cmd_name in POSIX_ONLY:
            if is_windows() and ctx.resilient_parsing:
                return click.Command(cmd_name, hidden=True)  # tab completion omits it
            require_posix(f"dynamo {cmd_name}")
        module, _, name = target.partition(":")
        try:
            command: click.Command = getattr(import_module(module), name)
        except ModuleNotFoundError as error:
            if error.name != module:
                raise
            return None  # a command of another version of this package
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        # One width for all sections, so that the columns line up from section to section.
        width = max(map(len, self._table))
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in commands.items()])


@click.command(
    cls=LazyGroup,
    table=COMMANDS,
    examples="""
    dynamo demo                        watch a ring survive failures
    dynamo docs tutorial               read a page of the manual
    dynamo config init ring --nodes 3  configure a three-node ring
    dynamo put greeting hello          store a value in a running ring
    """,
    context_settings={**CONTEXT, "ignore_unknown_options": True},
    invoke_without_command=True,
)
@click.option("--version", is_flag=True, help="Show the version and exit.")
@click.pass_context
def cli(ctx: click.Context, version: bool) -> None:
    """A highly available, eventually consistent key-value store.

    `dynamo docs` shows the manual, and `dynamo help COMMAND` the options of a command.

    Commands connect to --url, which defaults to DYNAMO_URL and then to dynamo://127.0.0.1:7001. One
    reachable node is enough. Use --json for machine-readable output and --timeout to limit waiting.
    """
    if version:
        import dynamo

        click.echo(f"dynamo {dynamo.__version__}")
        ctx.exit()
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())


def dispatch(args: list[str]) -> int:
    """Run the command in `args`, turning expected errors into a message and an exit code."""
    if args[:1] == ["help"]:
        args = [*takewhile(lambda word: not word.startswith("-"), args[1:]), "--help"]
    # The copy limits `suggest.running` to this command and its error message.
    return copy_context().run(_dispatch, args)


def _dispatch(args: list[str]) -> int:
    try:
        with explaining_missing_modules(), cli.make_context("dynamo", args) as ctx:
            code = cli.invoke(ctx)
        sys.stdout.flush()
        return code if isinstance(code, int) else exits.OK
    except click.exceptions.Exit as done:
        return done.exit_code
    except BrokenPipeError:
        raise
    except KeyboardInterrupt, click.Abort:
        raise KeyboardInterrupt from None
    except Exception as error:
        if not is_expected(error):
            raise
        options = args[: args.index("--")] if "--" in args else args
        print_error(error, as_json="--json" in options)
        return exits.of_error(error)


def is_expected(error: Exception) -> bool:
    """Whether an error is caused by input or the environment rather than by a bug."""
    from dynamo.client.errors import DynamoError
    from dynamo.net.key_files import SecretFileError
    from dynamo.osutil.file_owners import OwnershipError
    from dynamo.server.config import ConfigError
    from dynamo.storage import StoreError

    of_nodes = ConfigError | SecretFileError | StoreError | OwnershipError
    return isinstance(error, DynamoError | click.ClickException | OSError | of_nodes)


def print_error(error: Exception, as_json: bool) -> None:
    """Print an error to stderr, as text or as a JSON object."""
    if as_json:
        shell, fields = suggest.running.get(), error_json(error)
        fields = shell.with_warnings(fields) if isinstance(shell, Shell) else fields
        print(show.json_line(fields, sys.stderr), file=sys.stderr)
        return
    message = error_text(error)
    ctx = getattr(error, "ctx", None)
    if isinstance(error, click.UsageError) and ctx is not None:
        message += f"\nHelp: {ctx.command_path} --help"
    if then := getattr(error, "then", ""):
        message += f"\nNext: {then}"
    key = getattr(error, "key", None)
    if key not in (None, "", b"") and getattr(error, "maybe_applied", False):
        message += f"\nCheck the replicas: {suggest.command('explain', suggest.key(key))}"
    if trace := getattr(error, "trace", None):  # of --explain
        message += f"\n{trace}"
    print(show.wrapped(escaped_lines(f"dynamo: {message}"), sys.stderr), file=sys.stderr)


def complete(instruction: str) -> int:
    """Respond to a shell's tab-completion request."""
    from click.shell_completion import shell_complete

    return shell_complete(cli, {}, "dynamo", COMPLETE, instruction)
