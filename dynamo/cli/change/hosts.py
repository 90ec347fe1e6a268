"""`dynamo hosts`: start, restore, restart and upgrade nodes on hosts with systemd and SSH."""

from __future__ import annotations

import getpass
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.admin.consequences import Risk
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.cli.common import show
from dynamo.cli.common.changing import YES
from dynamo.cli.common.shared import CONTEXT, DURATION, CommandGroup, Function, Shell, command
from dynamo.client.formatting import escaped, join_words

if TYPE_CHECKING:
    from dynamo.operations.hosts.run import Outcome, Run

CHECKS = ("health", "quorum", "files", "backup", "verify")
WAITING_LINE_S = 5.0
PATH = click.Path(path_type=Path)
FILES = click.argument("files", nargs=-1, required=True, type=PATH, metavar="FILE...")
NODES = click.argument("nodes", nargs=-1, metavar="[NODE]...")
WHEEL = click.argument("wheel", type=PATH, metavar="WHEEL")
WAIT = click.option(
    "--wait",
    type=DURATION,
    default="15m",
    metavar="TIME",
    help="How long to wait for a healthy ring after each host. Default: 15m.",
)
BACKUPS = click.option(
    "--backups",
    type=PATH,
    default="backups",
    metavar="DIR",
    help="Directory in which to create the backup. Default: backups.",
)


def _common_options(checks: str) -> Callable[[Function], Function]:
    """Add the options of every action. `checks` describes those that it can skip."""
    options = (
        click.option(
            "--user",
            metavar="USER",
            help="User to log in as, who must be root or may use sudo. Default: the user in your "
            "SSH configuration, and then root.",
        ),
        click.option(
            "--skip",
            multiple=True,
            type=click.Choice(CHECKS),
            metavar="CHECK",
            help=f"Continue without this check: {checks}. Repeatable.",
        ),
        click.option(
            "--dry-run", is_flag=True, help="Make the checks, and print the steps for each host."
        ),
        YES,
    )

    def decorate(function: Function) -> Function:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


@click.group(
    cls=CommandGroup,
    context_settings=CONTEXT,
    invoke_without_command=True,
    examples="""
    dynamo hosts start prod/*.toml           copy each node's files, and start it
    dynamo hosts restart                     the whole ring, one host at a time
    dynamo hosts upgrade new-wheel/*.whl --dry-run
    dynamo hosts restore saved prod
    """,
)
@click.pass_context
def hosts(ctx: click.Context) -> None:
    """Start, restart, upgrade and restore nodes on hosts with systemd and SSH.

    The hosts must be set up as in `dynamo docs deploy`. The commands use your `ssh` and its
    configuration, with one connection to each host. They stop at the first failure. Run the same
    command again to continue.
    """
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())


@command(
    examples="""
    dynamo hosts start prod/n1.toml prod/n2.toml prod/n3.toml
    dynamo hosts start prod/n2.toml --dry-run
    """
)
@FILES
@_common_options("files")
def start(shell: Shell, files: tuple[Path, ...], **options: Any) -> None:
    """Copy the configuration, access key and secret of each node to its host, and start it.

    FILE is a node's configuration file, whose client address names the host. A running node keeps
    running, and reads the files when it restarts. A host keeps its own secret, and also its access
    key unless the ring accepts yours. A file that is replaced is kept under another name.

    The first start after `dynamo config init` creates the ring, and deletes the permit files. No
    ring is created if a member responds, or if a member's host has held the ring.
    """
    from dynamo.operations.hosts import starting

    with _run(shell, "start", **options) as run:
        starting.start(run, files)


@command(examples="dynamo hosts add prod/n4.toml")
@FILES
@_common_options("health or files")
def add(shell: Shell, files: tuple[Path, ...], **options: Any) -> None:
    """Check the ring's health, admit the access keys of new nodes, and start them.

    FILE is a configuration file from `dynamo config init --join`. Afterwards, assign partitions to
    the nodes with `dynamo cluster join`.
    """
    from dynamo.operations.hosts import starting

    with _run(shell, "add", **options) as run:
        starting.start(run, files)


@command(examples="dynamo hosts restore saved prod")
@click.argument("backup", type=PATH, metavar="BACKUP")
@click.argument("directory", type=PATH, metavar="DIR")
@_common_options("verify or files")
def restore(shell: Shell, backup: Path, directory: Path, **options: Any) -> None:
    """Verify a backup, restore each of its nodes on its host, and then start them.

    DIR has a configuration file for each node. The command overwrites no data. It refuses a node
    that has other data, or that has run since an earlier restore finished.
    """
    from dynamo.operations.hosts import starting

    with _run(shell, "restore", **options) as run:
        starting.restore(run, backup, directory)


@command(
    examples="""
    dynamo hosts restart
    dynamo hosts restart n2
    dynamo hosts restart n1@10.0.0.1 --skip health    if no node responds
    """
)
@NODES
@WAIT
@_common_options("health, quorum or files")
def restart(shell: Shell, nodes: tuple[str, ...], wait: float, **options: Any) -> None:
    """Restart nodes, by default all members, one host at a time.

    NODE is a name, or NODE@HOST. No node is stopped unless the ring is healthy, and every selected
    node belongs to it and can start with its files. A host is stopped only if all keys stay
    available without it. The command refuses while another run is in progress.
    """
    from dynamo.operations.hosts.rolling import RollingOptions, roll

    with _run(shell, "restart", **options) as run:
        roll(run, nodes, RollingOptions(wait))


@command(
    examples="""
    dynamo hosts upgrade new-wheel/*.whl
    dynamo hosts upgrade new-wheel/*.whl n1    only the host of n1
    dynamo hosts upgrade wheels                for hosts without a package index
    """
)
@WHEEL
@NODES
@WAIT
@BACKUPS
@_common_options("health, quorum, files or backup")
def upgrade(shell: Shell, **options: Any) -> None:
    """Try a wheel on each host, back up the ring, and install the wheel one host at a time.

    WHEEL is a wheel of dynamo. It can also be a directory with one such wheel and those of its
    dependencies, which the hosts then use instead of a package index. A dependency changes only if
    the wheel rejects its installed version, and the command lists those. NODE and the checks are
    those of `restart`. A dry run also tries the wheel, in a temporary directory.

    The command changes nothing if any member runs, or has installed, an unsupported release. See
    `dynamo docs upgrade-notes#older-rings`.
    """
    _install(shell, "upgrade", **options)


@command(examples="dynamo hosts downgrade old-wheel/*.whl")
@WHEEL
@NODES
@WAIT
@BACKUPS
@_common_options("health, quorum, files or backup")
def downgrade(shell: Shell, **options: Any) -> None:
    """Install the previous release, with the same steps as `upgrade`."""
    _install(shell, "downgrade", **options)


def _install(
    shell: Shell,
    action: str,
    wheel: Path,
    nodes: tuple[str, ...],
    wait: float,
    backups: Path,
    **options: Any,
) -> None:
    from dynamo.operations.hosts.rolling import RollingOptions, roll
    from dynamo.operations.hosts.wheels import read_wheel

    with _run(shell, action, **options) as run:
        roll(run, nodes, RollingOptions(wait, read_wheel(wheel), backups))


class _Reporter:
    """Displays a run."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self.accept_risk = shell.accept_risk

    def say(self, text: str) -> None:
        if not self._shell.json:
            click.echo(escaped(text))

    def warn(self, risk: Risk) -> None:
        self._shell.warn(risk)

    def ask_password(self, login: str) -> str | None:
        return getpass.getpass(f"Password for sudo on {login}: ") if self._shell.can_ask else None

    def progress(self) -> AbstractContextManager[ProgressCallback]:
        return self._shell.progress_callback()

    def waiting(self) -> ProgressCallback:
        printed, printed_at = "", -WAITING_LINE_S

        def print_reason(report: ProgressReport) -> None:
            nonlocal printed, printed_at
            if report.step != printed and time.monotonic() - printed_at > WAITING_LINE_S:
                self._shell.notify(f"waiting: {escaped(report.step)}")
                printed, printed_at = report.step, time.monotonic()

        return print_reason


@contextmanager
def _run(
    shell: Shell, action: str, user: str | None, skip: tuple[str, ...], dry_run: bool, yes: bool
) -> Iterator[Run]:
    """Yield a run, and print its outcome."""
    from dynamo.operations.hosts.ring import Ring
    from dynamo.operations.hosts.run import Options, Run

    options = Options(action, (user,) if user else ("", "root"), skip, dry_run)
    with _interrupted_by_signals(), Run(options, Ring(shell.connection), _Reporter(shell)) as run:
        yield run
    if shell.json:
        shell.emit({"action": action, "dry_run": dry_run} | _outcome_json(run.outcome))
    elif dry_run:
        rows = [(x.host or "(ring)", x.kind.value, " ".join(x.nodes)) for x in run.outcome.steps]
        shell.print(show.table(("HOST", "STEP", "NODES"), rows))
        shell.notify("\nThis was a dry run: nothing was changed.")
    elif names := run.outcome.needs_restart:
        then = suggest.command("hosts restart", *names, user=user)
        shell.notify(f"\nTo apply the changed files of {join_words(names)}: {then}")


def _outcome_json(outcome: Outcome) -> dict[str, Any]:
    return {
        "steps": [
            {"step": step.kind.value, "host": step.host or None, "nodes": list(step.nodes)}
            for step in outcome.steps
        ],
        "needs_restart": outcome.needs_restart,
        "dependencies": [
            {"host": host, "package": x.package, "installed": x.installed, "new": x.new}
            for host, changes in outcome.dependencies.items()
            for x in changes
        ],
        "backup": outcome.backup,
    }


@contextmanager
def _interrupted_by_signals() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the connections are closed."""
    is_main = threading.current_thread() is threading.main_thread()
    numbers = (signal.SIGTERM, signal.SIGHUP) if is_main else ()
    handled = [x for x in numbers if signal.getsignal(x) == signal.SIG_DFL]  # not under nohup
    for number in handled:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)


for verb in (start, add, restore, restart, upgrade, downgrade):
    hosts.add_command(verb)
