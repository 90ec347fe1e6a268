"""Shared parts of the `dynamo sim` commands: options, the progress line and the revision."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import click

from dynamo.cli.common import show
from dynamo.cli.common.shared import DURATION, Shell

REDRAW_S = 0.2
LINE_EVERY_S = 10.0


class ProfileName(show.ParamType):
    """A profile name. The profiles are imported on first use."""

    name = "profile"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        from dynamo.sim.runs.profiles import PROFILES

        if value not in PROFILES:
            self.fail(f"there is no profile {value!r}; there are {', '.join(PROFILES)}", param, ctx)
        return str(value)


class BugName(show.ParamType):
    """The name of an injected bug."""

    name = "plant"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        from difflib import get_close_matches

        from dynamo.sim.bugs import BUGS

        if value and value not in BUGS:
            close = get_close_matches(value, BUGS, 3, 0.3)
            hint = f"did you mean {' or '.join(close)}? " if close else ""
            self.fail(
                f"{value!r} is not a known bug; {hint}`dynamo sim zoo` lists the known bugs",
                param,
                ctx,
            )
        return str(value)


JOBS = click.option(
    "-j",
    "--jobs",
    type=click.IntRange(1, 256),
    metavar="J",
    help="Number of worker processes. Default: one per core.",
)
PROFILE = click.option(
    "--profile",
    type=ProfileName(),
    metavar="NAME",
    help="Scenario profile: default, short, calm, membership, deletes, turnover, clones, returns, "
    "conditions, groups, expiry, wan, available, hot, replicas, scatter, sites, space, "
    "bad-node, thin-link, busy-link, large, slow-pages or swarm. "
    "Without this option, the profile is swarm, or the one that finds an injected bug.",
)
PLANT = click.option(
    "--bug",
    "plant",
    type=BugName(),
    default="",
    metavar="NAME",
    help="Inject this bug from `dynamo sim zoo`, to see how it is detected.",
)
LIMIT = click.option(
    "--limit",
    type=DURATION,
    default="10m",
    metavar="TIME",
    show_default=True,
    help="Fail a seed that runs for longer than this.",
)


def profile_for(profile: str | None, bug: str) -> str:
    """Return the profile to run, given the --profile and --bug options."""
    from dynamo.sim.bugs import BUGS

    return BUGS[bug].profile_for(profile or "default") if bug else profile or "swarm"


def cores() -> int:
    return os.process_cpu_count() or 1


@cache
def revision() -> str:
    """Describe the running code: the checkout's `git describe`, or the installed version."""
    root = Path(__file__).resolve().parent.parent.parent.parent
    if (root / ".git").exists() and shutil.which("git"):
        asked = subprocess.run(
            ["git", "describe", "--always", "--dirty", "--tags"],
            cwd=root,
            capture_output=True,
            text=True,
            timeout=10,
            check=False,
        )
        if asked.returncode == 0:
            return f"commit {asked.stdout.strip()}"
    import dynamo

    return f"version {dynamo.__version__}"


class ProgressLine:
    """A progress line on stderr: redrawn on a terminal, and printed periodically to a pipe."""

    def __init__(self, shell: Shell, line: Callable[[], str]) -> None:
        self._silent = shell.json
        self._shell = shell
        self._line = line
        self._interactive = show.is_interactive(sys.stderr)
        self._began_s = self._drawn_s = time.monotonic()
        self._visible = False

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._clear()

    def tick(self) -> None:
        """Show the progress if an update is due."""
        now_s = time.monotonic()
        if self._silent or now_s - self._drawn_s < (
            REDRAW_S if self._interactive else LINE_EVERY_S
        ):
            return
        self._drawn_s = now_s
        if self._interactive:
            columns = shutil.get_terminal_size().columns - 1
            sys.stderr.write(f"\r{self._line()[:columns]}\x1b[K")
            self._visible = True
        else:
            sys.stderr.write(self._line() + "\n")
        sys.stderr.flush()

    def interrupt(self, text: str) -> None:
        """Print a permanent message above the progress line."""
        self._clear()
        self._shell.print(text)
        sys.stdout.flush()

    def _clear(self) -> None:
        if self._visible:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
            self._visible = False
