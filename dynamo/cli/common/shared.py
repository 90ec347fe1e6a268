"""The command decorator, common options, and `Shell`, which provides connections and output.

    @command(examples="dynamo hints    show pending hints")
    def hints(shell: Shell) -> int | None: ...

A command receives `shell`, then its own parameters by name, and returns the exit code (None means
0). Data goes to stdout and messages to stderr. With --json, stdout carries exactly one object.
"""

from __future__ import annotations

import functools
import os
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from difflib import get_close_matches
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import click

from dynamo.admin import suggest
from dynamo.cli.common import key_types, show
from dynamo.core.base import reports

if TYPE_CHECKING:
    from dynamo.admin.transport import AdminTransport, Pin
    from dynamo.cli.common.progress import Progress
    from dynamo.client.api.blocking import Bucket, Client
    from dynamo.client.errors import ConnectionFailed
    from dynamo.client.options import Options
    from dynamo.client.protocol.other_rings import RingId
    from dynamo.core.base.messages import RingIs
    from dynamo.net.addresses import Address

# The default timeout for node queries.
ASK_S = 2.0
CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 100}
UNITS_S = {"": 1.0, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}


class Ring(NamedTuple):
    """One node's view of the ring. `owners[partition]` is a partition's preference list."""

    cluster: str
    version: int
    n: int
    partitions: int
    r: int
    w: int
    nodes: dict[str, Address]
    owners: list[tuple[str, ...]]


class Shell:
    """The options, connections and output streams of one command invocation."""

    def __init__(self, as_json: bool, url: str | None, timeout: float | None) -> None:
        self.json = as_json
        self.url = url
        self.timeout = timeout
        self.command = ""  # as typed behind `dynamo`
        self.bucket_name: str | None = None  # from --bucket
        self.group: str | bytes | None = None  # from --group
        self._open = ExitStack()
        self._known: dict[str, Address] = {}  # members, as the ring was last seen
        self._admin: AdminTransport | None = None
        self._pin: Pin | None = None
        self._ring_id: RingId | None = None  # the first ring that responded

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._open.close()

    # --- output -------------------------------------------------------------------------------

    def emit(self, obj: object) -> None:
        """Print the command's JSON result."""
        sys.stdout.write(show.json_line(obj, sys.stdout) + "\n")
        sys.stdout.flush()

    def print(self, what: object = "") -> None:
        """Print a string or a rich renderable to stdout."""
        if isinstance(what, str):
            sys.stdout.write(what + "\n")
        else:
            show.draw(what)

    def tell(self, told: Mapping[str, Any], text: str, then: str) -> None:
        """Print a result as JSON, or as text followed by a suggested next command."""
        if self.json:
            self.emit(told)
            return
        self.print(show.text(text))
        if then:
            self.say(f"\nNext: {then}")

    def say(self, what: object) -> None:
        """Print a message to stderr, unless --json was given."""
        if self.json:
            return
        sys.stdout.flush()
        if isinstance(what, str):
            print(show.wrapped(what, sys.stderr), file=sys.stderr, flush=True)
        else:
            show.draw(what, stderr=True)

    def fail(self, error: Exception, more: dict[str, Any]) -> None:
        """With --json, print an error object with additional fields to stderr."""
        if self.json:
            print(show.json_line(error_json(error) | more, sys.stderr), file=sys.stderr)

    def progress(self, total: int | None, what: str) -> Progress:
        """Return a progress context manager, silent with --json. `total` is None if unknown."""
        from dynamo.cli.common.progress import progress

        return progress(total, what, silent=self.json)

    # --- the ring -----------------------------------------------------------------------------

    def options(self, **options: Any) -> Options:
        """Resolve and validate the connection options."""
        from dynamo.client.options import resolve

        return resolve(self.url, os.environ, options)

    def bucket(self, name: str | None, **options: Any) -> Bucket[Any]:
        """The bucket of that name, or the URL's, on a new client. With --group, that group."""
        kv = self.client(**options)
        bucket = kv.bucket(name) if name is not None else kv
        return bucket if self.group is None else bucket.group(self.group)

    def client(self, **options: Any) -> Client:
        """A client of the ring, closed when the command ends. It never switches rings."""
        from dynamo.client.api.blocking import connect

        self._locate()
        options.setdefault("timeout", self.timeout)
        client = self._open.enter_context(connect(self.url, switch_ring=False, **options))
        if self._ring_id is not None:
            client._core.engine.ring_id = self._ring_id
        return client

    @property
    def admin(self) -> AdminTransport:
        """The client for administrative requests to individual nodes."""
        if self._admin is None:
            from dynamo.admin.transport import AdminTransport, Pin
            from dynamo.client.drivers.sockets import read_key

            self._admin = AdminTransport(read_key(self.options().key))
            self._admin.pin = self._pin = Pin(_wrong_ring)
        return self._admin

    @property
    def ask_s(self) -> float:
        """The timeout for node queries, in seconds."""
        return self.timeout if self.timeout is not None else ASK_S

    def ring(self) -> Ring:
        """Fetch the ring from the first seed that responds.

        The result is not cached, because nodes may be replaced while a command waits.
        """
        from dynamo.client.calls.converged import unpack_owners
        from dynamo.client.protocol.other_rings import RingId
        from dynamo.net.addresses import Address

        seeds = self.seeds()
        answers = self.admin.ring(seeds, self.ask_s) or self.admin.ring(self._known, self.ask_s)
        if not answers and self._ring_id is None and self._locate(silent=True):
            answers = self.admin.ring(self.seeds(), self.ask_s)
        if not answers:
            raise self.unreachable(seeds)
        ring = next(iter(answers.values()))
        if self._pin is not None and self._pin.tag:
            self._ring_id = RingId(ring.cluster, self._pin.tag)
        if not _is_complete(ring):
            ring = self._complete_ring(seeds | self._known)
        nodes = self._known = {name: Address(host, port) for name, host, port in ring.members}
        shares = unpack_owners(ring.owners, list(nodes))
        nodes = {name: nodes[name] for name in sorted(nodes, key=show.rank)}
        return Ring(
            ring.cluster, ring.version, ring.n, ring.partitions, ring.r, ring.w, nodes, shares
        )

    def _complete_ring(self, nodes: dict[str, Address]) -> RingIs:
        """Ask all these nodes, because the first to respond has not received the ring yet."""
        from dynamo.client.errors import ConnectionFailed
        from dynamo.core.base import reports

        views = self.admin.status(nodes, reports.MEMBERS, self.ask_s)
        for name in views:
            ring: RingIs | None = self.admin.ring({name: nodes[name]}, self.ask_s).get(name)
            if ring is not None and _is_complete(ring):
                return ring
        reasons = {name: view["closed"] for name, view in views.items()}
        raise ConnectionFailed(
            f"no ring is available yet: {'; '.join(reasons.values()) or 'the nodes are starting'}",
            reasons,
            hint="Check the nodes' logs and seeds",
        )

    def seeds(self) -> dict[str, Address]:
        """The nodes that the URL names, each by its address."""
        from dynamo.net.addresses import Address

        self._locate()
        found = {}
        for seed in self.options().seeds:
            host, _, port = seed.rpartition(":")
            found[seed] = Address(host, int(port))
        return found

    def _locate(self, silent: bool = False) -> bool:
        """Look for a local ring if no URL was given (see `nearby`); return whether one was found.

        `silent` means that the default port is open but did not respond.
        """
        if self.url is not None or os.environ.get("DYNAMO_URL"):
            return False
        from dynamo.cli.common import nearby

        if not silent and not nearby.is_free(nearby.PORT):
            return False
        # A script does not read which ring was guessed, so it gets none.
        found = nearby.find(self.admin, self.options().key, "" if self.json else self.command)
        if found is None:
            return False
        ring, why = found
        self.url = ring.url
        self.say(
            f"No response from {nearby.DEFAULT}. Using {ring}, {why}; {ring.node} responded at "
            f"{ring.place}.\n"
            f"To select this ring: export DYNAMO_URL={ring.url}"
        )
        return True

    def unreachable(self, names: Iterable[str]) -> ConnectionFailed:
        """Build the error to raise when none of these nodes responded."""
        from dynamo.client.errors import ConnectionFailed

        silent = f"no response within {self.ask_s:g} s"
        return ConnectionFailed(
            f"no node reachable at {', '.join(names)} ({silent})",
            dict.fromkeys(names, silent),
            hint="Start a node with `dynamo node start`, or specify another address with --url "
            "or DYNAMO_URL. If the ring requires authentication, set DYNAMO_KEY to your access "
            "key file",
        )

    def nodes(self) -> dict[str, Address]:
        """All members, as any node of the URL knows them."""
        return self.ring().nodes

    def ask(self, what: reports.Query[reports.Reply]) -> dict[str, reports.Reply]:
        """STATUS of all members at once; those that did not answer in time are left out."""
        return self.admin.status(self.nodes(), what, self.ask_s)


def _wrong_ring(addresses: str) -> Exception:
    from dynamo.client.errors import WrongRing

    return WrongRing(
        f"another ring responds at {addresses}: the ring may have been recreated since this "
        "command started",
        hint="Check the addresses. To use the other ring, run the command again",
    )


def _is_complete(ring: RingIs) -> bool:
    """Whether every partition has replicas."""
    from dynamo.client.calls.converged import unpack_owners

    return all(unpack_owners(ring.owners, [name for name, *_ in ring.members]))


def error_json(error: Exception) -> dict[str, Any]:
    """Return the object that a failed command prints to stderr with --json."""
    then = getattr(error, "then", "")
    return {
        "error": type(error).__name__,
        "message": sentence(error),
        "maybe_applied": bool(getattr(error, "maybe_applied", False)),
    } | ({"try": then} if then else {})


def sentence(error: Exception) -> str:
    """Return a readable message for an error."""
    if isinstance(error, click.ClickException):
        text = error.format_message()
        first, _, rest = text.partition(" ")
        return f"{first.lower()} {rest}" if first.istitle() else text
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return suggest.in_error(str(error))


# --- options ----------------------------------------------------------------------------------


class Duration(show.ParamType):
    """Seconds as a float, from 2, 500ms, 2s or 1m."""

    name = "time"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, float):
            return value
        found = re.fullmatch(r"(\d+(?:\.\d+)?|\.\d+)([a-z]*)", str(value))
        if not found or found[2] not in UNITS_S or float(found[1]) <= 0:
            self.fail(
                f"{value!r} is not a positive duration: use a value such as 2, 500ms, 2s or 1m",
                param,
                ctx,
            )
        return float(found[1]) * UNITS_S[found[2]]


DURATION = Duration()


class Level(show.ParamType):
    """r or w: a count, or one, quorum, all."""

    name = "level"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> int | str:
        word = str(value)
        if word in ("one", "quorum", "all"):
            return word
        if not (word.isascii() and word.isdigit()) or int(word) < 1:
            self.fail(
                f"{word!r} is not a consistency level: use a positive number, quorum or all",
                param,
                ctx,
            )
        return int(word)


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

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the whole first sentence. The command list wraps it instead of truncating it."""
        return super().get_short_help_str(sys.maxsize).rstrip(".")


class Verbs(HelpFirst, click.Group):
    """A command group that suggests corrections for misspelled subcommands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and self.get_command(ctx, args[0]) is None:
            known = [name for name in self.list_commands(ctx) if self.get_command(ctx, name)]
            raise click.UsageError(_unknown(ctx, args[0], known), ctx)
        return super().resolve_command(ctx, args)


def _unknown(ctx: click.Context, word: str, known: list[str]) -> str:
    if word.startswith("-"):
        return f"options must follow the command: {ctx.command_path} COMMAND {word}"
    close = get_close_matches(word, known, 2, 0.65) or get_close_matches(word, known, 2, 0.5)
    guess = f"did you mean {' or '.join(close)}?" if close else f"available: {', '.join(known)}"
    return f"there is no command '{ctx.command_path} {word}'; {guess}"


_COMMON = (
    click.Option(["--json", "as_json"], is_flag=True, help="Print the result as JSON."),
    click.Option(
        ["--url"],
        metavar="URL",
        help="Ring to connect to: dynamo://host:port,host:port/bucket. Default: DYNAMO_URL, then "
        "dynamo://127.0.0.1:7001, then a ring discovered on this machine.",
    ),
    click.Option(
        ["--timeout"], type=DURATION, metavar="TIME", help="How long to wait: 2, 500ms, 2s or 1m."
    ),
)

Function = Callable[..., Any]


def command(
    name: str | None = None, *, examples: str = "", ring: bool = True, **attributes: Any
) -> Callable[[Function], click.Command]:
    """Turn `function(shell, **parameters)` into a command with the common options.

    If `ring` is true, the command also accepts --url and --timeout.
    """

    def decorate(function: Function) -> click.Command:
        @functools.wraps(function)
        def run(
            *, as_json: bool, url: str | None = None, timeout: float | None = None, **given: Any
        ) -> Any:
            with Shell(as_json, url, timeout) as shell:
                path = click.get_current_context().command_path
                shell.command = path.partition(" ")[2]
                shell.bucket_name = given.get("bucket")
                shell.group = given.pop("key_group", None)
                token = suggest.running.set(shell)
                if shell.group is not None:
                    key_types.warn_of_keys(shell)
                code = function(shell, **given)
                # After an error, it stays set for the message that `dispatch` prints.
                suggest.running.reset(token)
                return code

        # As click's decorators leave them, last one first: the command's own options stand above
        # the common ones in its help.
        own = getattr(function, "__click_params__", [])
        common = _COMMON if ring else _COMMON[:1]
        vars(run)["__click_params__"] = [*reversed(common), *own]
        attributes.setdefault("context_settings", CONTEXT)
        made: click.Command = click.command(name, cls=HelpFirst, examples=examples, **attributes)(
            run
        )
        return made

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
        made: click.Group = click.group(
            name, cls=Verbs, examples=examples, invoke_without_command=True, **attributes
        )(run)
        return made

    return decorate


# --- keys -------------------------------------------------------------------------------------

KEY = click.argument("key", type=show.KeyText(), metavar="KEY")
BUCKET = click.option(
    "-b", "--bucket", metavar="NAME", help="Bucket to use. Default: the URL's bucket."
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
