"""The command decorator, common options, and `Shell`, which provides connections and output.

    @command(examples="dynamo hints    show pending hints")
    def hints(shell: Shell) -> int | None: ...

A command receives `shell`, then its own parameters by name, and returns the exit code (None means
0). Data goes to stdout and messages to stderr. With --json, stdout carries exactly one object.
Warnings go through `Shell.warn` or `Shell.accept_risk`, which also put them into that object.
"""

from __future__ import annotations

import functools
import os
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import click

from dynamo.admin import suggest
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk, unsafe
from dynamo.admin.errors import AdminError, Refused
from dynamo.cli.common import empty_arguments, key_types, show
from dynamo.cli.common.guesses import unknown_command
from dynamo.cli.common.repeated_options import repeated_options
from dynamo.cli.common.terminal import open_terminal
from dynamo.client.errors import ConfigurationError, QuorumUnavailable
from dynamo.client.formatting import escaped, escaped_output
from dynamo.client.parsing import parse_level, parse_sites
from dynamo.core.base.durations import parse_duration

if TYPE_CHECKING:
    from dynamo.admin.progress import ProgressCallback
    from dynamo.cli.common.progress import ProgressDisplay
    from dynamo.client.api.blocking import Bucket

CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 100}
# The commands that delete or overwrite the keys that their options select.
BULK_CHANGES = ("bucket clear", "bucket set", "import", "quarantine", "rollback")


class Shell:
    """The options, connections and output streams of one command invocation."""

    def __init__(self, as_json: bool, url: str | None, timeout: float | None) -> None:
        self.json = as_json
        self.connection: AdminConnection = _DiscoveringConnection(self, url, timeout)
        self.command = ""  # as typed behind `dynamo`
        self.bucket_name: str | None = None  # from --bucket
        self.group: str | bytes | None = None  # from --group
        self.always_available: bool | None = None  # from --always-available; None: as in the URL
        self.degraded = False  # a result lacked a quorum
        self.skips_questions = False  # by --yes
        self.is_confirmed = False  # by an earlier answer
        self.is_dry_run = False
        self.allowed: set[str] = set()  # the flags that were given to accept a risk
        self._warnings: list[str] = []  # those that no JSON object or question has included yet
        self._risks: set[str] = set()  # the warnings that were printed as JSON objects of their own
        self._closing_warnings: list[str] = []
        self._has_checked_members = False

    @property
    def url(self) -> str | None:
        """The URL or directory of the ring: as given, or as discovered."""
        return self.connection.url

    @property
    def timeout(self) -> float | None:
        """The value of --timeout. Setting it also changes the timeout of node queries."""
        return self.connection.timeout

    @timeout.setter
    def timeout(self, seconds: float | None) -> None:
        self.connection.timeout = seconds

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None or isinstance(error, AdminError):
                self._warn_of_silent_members()
            if not isinstance(error, Exception):  # otherwise, the error object has them
                self._print_remaining_warnings()
        finally:
            self.connection.close()

    # --- output -------------------------------------------------------------------------------

    def emit(self, result: object, has_own_warnings: bool = False) -> None:
        """Print the command's JSON result, with its warnings.

        If it `has_own_warnings`, of another type, ours are printed to stderr instead.
        """
        if isinstance(result, Mapping) and not has_own_warnings:
            self._warn_of_silent_members()
            result = self.with_warnings(result)
        sys.stdout.write(show.json_line(result, sys.stdout) + "\n")
        sys.stdout.flush()

    def emit_summary(self, summary: Mapping[str, Any]) -> None:
        """Like `emit`, but to stderr, for a command whose stdout carries an export."""
        print(show.json_line(self.with_warnings(summary), sys.stderr), file=sys.stderr, flush=True)

    def print(self, what: object = "") -> None:
        """Print a string or a rich renderable to stdout."""
        if isinstance(what, str):
            sys.stdout.write(escaped_output(what) + "\n")
        else:
            show.draw(what)

    def print_result(self, result: Mapping[str, Any], text: str, then: str) -> None:
        """Print a result as JSON, or as text followed by a suggested next command."""
        if self.json:
            self.emit(result)
            return
        self.print(show.text(text))
        if then:
            self.notify(f"\nNext: {then}")

    def notify(self, what: object) -> None:
        """Print a message to stderr, unless --json was given."""
        if self.json:
            return
        sys.stdout.flush()
        if isinstance(what, str):
            print(show.wrapped(what, sys.stderr), file=sys.stderr, flush=True)
        else:
            show.draw(what, stderr=True)

    def note_degraded(self, degraded: bool) -> None:
        """Record whether a result lacked a quorum, and warn about the first that did."""
        if degraded and not self.degraded:
            self.degraded = True
            self.warn(
                "this result is degraded, because too few nodes responded for a quorum. "
                "A read may be stale, and a write may be stored on only one node."
            )

    def fail(self, error: Exception, more: dict[str, Any]) -> None:
        """With --json, print an error object with additional fields to stderr."""
        if self.json:
            self.emit_summary(error_json(error) | more)

    def progress(self, total: int | None, what: str) -> ProgressDisplay:
        """Return a progress context manager, silent with --json. `total` is None if unknown."""
        from dynamo.cli.common.progress import progress

        return progress(total, what, silent=self.json)

    def progress_callback(self) -> AbstractContextManager[ProgressCallback]:
        """Return a context manager for the `progress` argument of an admin operation."""
        from dynamo.cli.common.progress import progress_callback

        return progress_callback(silent=self.json)

    # --- warnings -----------------------------------------------------------------------------

    def warn(self, warning: Risk | str, at_end: bool = False) -> None:
        """Print a warning to stderr, now or `at_end`. With --json, add it to the result instead.

        A risk precedes a change, so with --json it is also printed at once.
        """
        text = str(warning)
        self.add_warnings([text])
        if self.json and isinstance(warning, Risk):
            self._risks.add(text)
            _print_json_warning(warning)
        elif at_end:
            self._closing_warnings.append(text)
        else:
            self.notify(f"Warning: {escaped(text)}")

    def add_warnings(self, warnings: Iterable[str]) -> None:
        """Like `warn`, for warnings that the text output shows in a layout of its own."""
        self._warnings += warnings

    def with_warnings(self, result: Mapping[str, Any]) -> dict[str, Any]:
        """Return a JSON object with the warnings that no earlier object has included."""
        own = [*result.get("warnings", ())]
        added = [x for x in self._take_warnings() if not any(map(x.startswith, own))]
        return {**result, "warnings": own + added} if added else {**result}

    def _take_warnings(self) -> list[str]:
        warnings, self._warnings = self._warnings, []
        return [*dict.fromkeys(warnings)]

    def _warn_of_silent_members(self) -> None:
        """Report why running members did not respond, unless the command has done so."""
        if not self._has_checked_members and (cause := self.connection.unreported_cause()):
            self.warn(suggest.error_message(cause))
        self._has_checked_members = True

    def _print_remaining_warnings(self) -> None:
        for text in self._closing_warnings:
            self.notify(f"\nWarning: {escaped(text)}")
        for text in self._take_warnings() if self.json else ():
            if text not in self._risks:
                _print_json_warning(Risk(text, ""))

    # --- questions ----------------------------------------------------------------------------

    @property
    def can_ask(self) -> bool:
        with open_terminal() as terminal:
            return terminal is not None and not self.json

    def ask(self, word: str, what: str = "") -> bool:
        """Return whether the user types `word`."""
        sys.stdout.flush()
        question = f"{what and f'{what}. '}To continue, type {escaped(word)}: "
        with open_terminal() as terminal:
            if terminal is None:
                return False
            screen = terminal.questions
            for text in self._take_warnings() if screen is not sys.stderr else ():
                print(show.wrapped(f"Warning: {escaped(text)}", screen), file=screen)
            print(question, end="", file=screen, flush=True)
            return terminal.answers.readline().strip() == word

    def accept_risk(self, risk: Risk) -> None:
        """Warn of a risk, and ask at a terminal. Raises Refused unless it is accepted.

        A risk that has a flag needs that flag or an answer, so --yes does not accept it.
        """
        from dynamo.cli.common.progress import hidden_bars

        is_accepted = self.is_dry_run or risk.flag in self.allowed
        is_skipped = self.skips_questions or (self.is_confirmed and not risk.flag)
        will_ask = not is_accepted and not is_skipped and self.can_ask
        if risk.flag and not is_accepted and not will_ask:
            raise risk.refusal(f"add {option_of(risk.flag)}")
        with hidden_bars():
            self.warn(risk)
            if will_ask and not self.ask("yes"):
                raise Refused("the command was cancelled", code="needs_confirmation")

    # --- the ring -----------------------------------------------------------------------------

    def bucket(self, name: str | None, **options: Any) -> Bucket[Any]:
        """The bucket of that name, or the URL's, on a new client. With --group, that group."""
        kv = self.connection.client(always_available=self.always_available, **options)
        bucket = kv.bucket(name) if name is not None else kv
        return bucket if self.group is None else bucket.group(self.group)


def option_of(flag: str) -> str:
    """Return the option for the flag of a risk."""
    return f"--{flag.replace('_', '-')}"


def allow(flag: str, text: str) -> Callable[[Function], Function]:
    """Return the option that accepts a risk. It is recorded in `Shell.allowed`, and not passed."""
    return click.option(option_of(flag), flag, cls=_RiskOption, is_flag=True, help=text)


class _RiskOption(click.Option):
    """An option from `allow`."""


def _print_json_warning(risk: Risk) -> None:
    warning = {"warning": risk.effect, "try": risk.way_back}
    print(show.json_line(warning, sys.stderr), file=sys.stderr, flush=True)


class _DiscoveringConnection(AdminConnection):
    """A connection that also finds rings on this machine, by directory or without any URL."""

    def __init__(self, shell: Shell, url: str | None, timeout: float | None) -> None:
        super().__init__(url, timeout)
        self._shell = shell
        self._embedded_url: str | None = None

    def suggestions(self) -> AbstractContextManager[None]:
        return nullcontext()  # the running command is the target already

    def accept_risk(self, risk: Risk) -> None:
        self._shell.accept_risk(risk)

    def resolved_url(self) -> str | None:
        if self._embedded_url is None and (directory := ring_directory(self.url)):
            from dynamo.embedded.locate import locate

            if (ring := locate(directory)) is None:
                raise _not_a_ring(directory)
            self._embedded_url, self.key, self._ring_id = ring
        return self._embedded_url or self.url

    def _locate(self, silent: bool = False) -> bool:
        if self.url is not None or os.environ.get("DYNAMO_URL"):
            return False
        from dynamo.cli.common import nearby

        if not silent and not nearby.is_free(nearby.PORT):
            if self.key is None and not self.options().key:
                self._use_key(nearby.default_ring_key())
            return False
        # A script does not read which ring was guessed, so it gets none.
        command = "" if self._shell.json else self._shell.command
        discovered = nearby.find(self.transport, self.options().key, command)
        if discovered is None:
            return False
        ring, why = discovered
        self.url = ring.url
        self._use_key(ring.key)
        self._shell.notify(
            f"No response from {nearby.DEFAULT}. Using {ring}, {why}; {ring.node} responded at "
            f"{ring.address}.\n"
            f"To select this ring: {ring.selection}"
        )
        return True

    def _use_key(self, file: str) -> None:
        if file != self.options().key:
            self._transport = None
        self.key = file


def ring_directory(url: str | None) -> str:
    """Return `url`, or else DYNAMO_URL, if it has the form of a directory. Otherwise return ""."""
    from dynamo.client.options import is_address

    location = url or os.environ.get("DYNAMO_URL", "")
    return "" if is_address(location) or os.name != "posix" else location


def _not_a_ring(location: str) -> ConfigurationError:
    from dynamo.core.base.credentials import looks_like_a_secret

    name = "the location" if looks_like_a_secret(location.partition("key=")[2]) else repr(location)
    return ConfigurationError(
        f"{name} is not a dynamo URL, nor the directory of an embedded ring",
        hint="Write dynamo://host:port, or the path that the program passes to dynamo.local",
    )


def error_json(error: Exception) -> dict[str, Any]:
    """Return the object that a failed command prints to stderr with --json."""
    then = getattr(error, "then", "")
    coded = error.__cause__ if isinstance(error, click.UsageError) else error
    return {
        "error": type(error).__name__,
        **({"code": coded.code} if isinstance(coded, AdminError) else {}),
        "message": error_text(error),
        "maybe_applied": bool(getattr(error, "maybe_applied", False)),
    } | ({"try": then} if then else {})


def error_text(error: Exception) -> str:
    """Return a readable message for an error, without the password of a misplaced Redis URL."""
    if isinstance(error, click.ClickException):
        text = error.format_message()
        first, _, rest = text.partition(" ")
        text = f"{first.lower()} {rest}" if first.istitle() else text
    else:
        text = suggest.error_message(error)
    return re.sub(r"(rediss?://[^\s:\[]*:)\S*@", r"\1***@", text)


def repeat_command(**changes: object) -> str:
    """Return the running command with all its arguments and options, apart from `changes`."""
    context = click.get_current_context()
    arguments, options = [], dict(changes)
    for parameter in context.command.params:
        given = context.params.get(parameter.name or "")
        if isinstance(parameter.type, show.KeyText) and given is not None:
            # The name of a group is not a sort key.
            text = (
                functools.partial(suggest.argument, grouped=False)
                if parameter.name == "key_group"
                else suggest.key
            )
            given = tuple(map(text, given)) if isinstance(given, tuple) else text(given)
        if isinstance(parameter, click.Argument):
            arguments.append(given)
        elif parameter.name != "url":
            options.setdefault(parameter.opts[-1].lstrip("-").replace("-", "_"), given)
    return suggest.command(context.command_path.partition(" ")[2], *arguments, **options)


# --- options ----------------------------------------------------------------------------------


class Duration(show.ParamType):
    """Seconds as a float, from 2, 500ms, 2s or 1m."""

    name = "time"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, float):
            return value
        try:
            return parse_duration(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


DURATION = Duration()


class Level(show.ParamType):
    """r or w: a count, or one, quorum, all."""

    name = "level"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> int | str:
        try:
            return parse_level(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class HelpFirst(click.Command):
    """A command whose help begins with examples."""

    def __init__(self, *args: Any, examples: str = "", **more: Any) -> None:
        super().__init__(*args, **more)
        self.examples = textwrap.dedent(examples).strip()

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if self.examples:
            with formatter.section("Examples"):
                for line in self.examples.splitlines():
                    formatter.write(f"{'':{formatter.current_indent}}{line}".rstrip() + "\n")
            formatter.write_paragraph()
        super().format_help(ctx, formatter)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[empty_arguments.TYPED_WORDS] = list(args)
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            if "unexpected extra argument" not in error.message or "config" not in ctx.params:
                raise
            hint = "select the node by its configuration file, with -c FILE"
            raise click.UsageError(f"{error.message}: {hint}", ctx) from None

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the whole first sentence. The command list wraps it instead of truncating it."""
        return super().get_short_help_str(sys.maxsize).rstrip(".")


class CommandGroup(HelpFirst, click.Group):
    """A command group that suggests corrections for misspelled subcommands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            known = self.list_commands(ctx)
            raise click.UsageError(unknown_command(ctx.command_path, args[0], known), ctx)
        return super().resolve_command(ctx, args)


_COMMON = (
    click.Option(["--json", "as_json"], is_flag=True, help="Print the result as JSON."),
    click.Option(
        ["--url"],
        metavar="URL",
        help="Ring to connect to: dynamo://host:port,host:port/bucket, or the directory of a "
        "running embedded ring. Default: DYNAMO_URL, then dynamo://127.0.0.1:7001, then a ring "
        "discovered on this machine.",
    ),
    click.Option(
        ["--timeout"],
        type=DURATION,
        metavar="TIME",
        help="How long to wait for the response to each request: 2, 500ms, 2s or 1m.",
    ),
)
# The `common_help` of a command that contacts no ring, but accepts these options.
NO_RING = {"url": "", "timeout": ""}

Function = Callable[..., Any]


def _with_help(option: click.Option, text: str | None) -> click.Option:
    if text is not None:
        option = copy(option)
        option.help, option.hidden = text, not text
    return option


def _warn_of_repeated_options(shell: Shell, context: click.Context) -> None:
    """Refuse or ask only if a command may otherwise act on other data than intended."""
    has_questions = "yes" in context.params and shell.command not in suggest.READ_ONLY
    for name, risk in repeated_options(context):
        if not has_questions or name not in empty_arguments.SELECTORS:
            shell.warn(str(risk))
        elif shell.command in BULK_CHANGES:
            raise unsafe(risk.effect, "Nothing was changed: repeat the command with only one value")
        else:
            shell.accept_risk(risk)


def command(
    name: str | None = None,
    *,
    examples: str = "",
    ring: bool = True,
    common_help: Mapping[str, str] = {},
    **attributes: Any,
) -> Callable[[Function], click.Command]:
    """Turn `function(shell, **parameters)` into a command with the common options.

    If `ring` is true, the command also accepts --url and --timeout. `common_help` replaces the help
    of "url" or "timeout", and "" hides the option.
    """

    def decorate(function: Function) -> click.Command:
        @functools.wraps(function)
        def run(
            *, as_json: bool, url: str | None = None, timeout: float | None = None, **given: Any
        ) -> Any:
            with Shell(as_json, url, timeout) as shell:
                context = click.get_current_context()
                shell.command = context.command_path.partition(" ")[2]
                empty_arguments.check_arguments(shell.command, context)
                shell.is_dry_run = bool(given.get("dry_run"))
                shell.skips_questions = bool(given.get("yes"))
                flags = [x.name for x in context.command.params if isinstance(x, _RiskOption)]
                shell.allowed = {flag for flag in flags if flag and given.pop(flag, False)}
                shell.bucket_name = given.get("bucket")
                shell.group = given.pop("key_group", None)
                option = "--always-available" if "always_available" in given else ""
                shell.always_available = given.pop("always_available", None)
                token = suggest.running.set(shell)
                _warn_of_repeated_options(shell, context)
                if shell.group is not None:
                    key_types.warn_of_keys(shell)
                try:
                    code = function(shell, **given)
                except QuorumUnavailable as error:
                    from dynamo.client.protocol.outcomes import rename_option

                    rename_option(error, option)
                    raise
            # After an error, it stays set for the message that `dispatch` prints.
            suggest.running.reset(token)
            return code

        # As click's decorators leave them, last one first: the command's own options stand above
        # the common ones in its help.
        own = getattr(function, "__click_params__", [])
        options = _COMMON if ring else _COMMON[:1]
        common = [_with_help(x, common_help.get(x.name)) for x in options]
        vars(run)["__click_params__"] = [*reversed(common), *own]
        attributes.setdefault("context_settings", CONTEXT)
        click_command: click.Command = click.command(
            name, cls=HelpFirst, examples=examples, **attributes
        )(run)
        return click_command

    return decorate


def group(
    name: str | None = None, *, examples: str = "", **attributes: Any
) -> Callable[[Function], click.Group]:
    """Define a command group, such as `node`. Without a subcommand, it prints its help."""

    def decorate(function: Function) -> click.Group:
        @functools.wraps(function)
        def run() -> None:
            ctx = click.get_current_context()
            if ctx.invoked_subcommand is None:
                click.echo(ctx.get_help())

        attributes.setdefault("context_settings", CONTEXT)
        click_group: click.Group = click.group(
            name, cls=CommandGroup, examples=examples, invoke_without_command=True, **attributes
        )(run)
        return click_group

    return decorate


# --- keys -------------------------------------------------------------------------------------

KEY = click.argument("key", type=show.KeyText(), metavar="KEY")
BUCKET = click.option(
    "-b", "--bucket", metavar="NAME", help="Bucket to use. Default: the URL's bucket."
)
ALWAYS_AVAILABLE = click.option(
    "--always-available/--no-always-available",
    default=None,
    help="If the ring's default quorum is unreachable, use the nodes that respond and mark the "
    "result as degraded. Default: the URL's always_available, or off.",
)
SITES = click.option(
    "--sites",
    type=parse_sites,
    metavar="N",
    help="Sites that must each meet the consistency level: a number or all. Default: 1.",
)
GROUP = click.option(
    "-g",
    "--group",
    "key_group",
    type=show.KeyText(),
    is_eager=True,  # it determines how keys are parsed
    metavar="NAME",
    help="Ordered group to use. Its keys can also be int:17 or time:2026-12-01T09:30Z.",
)
