"""Follow a page's procedures one command at a time, in a shell that keeps its state.

A comment line in a block is text that the command above it must print.
"""

from __future__ import annotations

import os
import re
import select
import shlex
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.support.docs.pages import commands

COMMAND_TIMEOUT_S = 240
# A command is one line, with any indented lines below it, and the end of its loop.
STEP = re.compile(r"^([^#\n].*(?:\n  .*)*(?:\ndone)?)\n(?:# (.*)\n)?", re.MULTILINE)


# The reader confirms this command at a terminal.
ASKS = re.compile(r"(?m)^dynamo cluster commit --wait$")
AT_TERMINAL = (
    "python -c 'import fcntl, os, pty, signal, subprocess, sys, termios; "
    'typed, stdin = pty.openpty(); os.write(typed, b"yes" + os.linesep.encode()); '
    "command = subprocess.Popen(sys.argv[1:], stdin=stdin, start_new_session=True, "
    "preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)); "
    "signal.signal(signal.SIGINT, lambda number, _: command.send_signal(number)); "
    "sys.exit(command.wait())'"
)


def _at_terminal(command: str) -> str:
    return ASKS.sub(rf"{AT_TERMINAL} \g<0>", command)


class Step(NamedTuple):
    command: str
    output: str  # part of what it prints, or ""


def section(page: Path, heading: str) -> str:
    """Return the text between a heading and the next one of the second level."""
    return page.read_text("utf-8").split(f"## {heading}\n")[1].split("\n## ")[0]


def steps(page: Path, heading: str, block: int = 0) -> list[Step]:
    """Return the commands in one block of a section."""
    text = commands(section(page, heading))[block].text
    assert not STEP.sub("", text), "some lines are neither commands nor their output"
    return [Step(*match) for match in STEP.findall(text)]


class Terminal:
    """A shell that writes its output to `folder`. Closing it kills every process it started."""

    def __init__(
        self,
        folder: Path,
        shell: list[str],
        environment: dict[str, str] | None,
        timeout_s: float = COMMAND_TIMEOUT_S,
    ) -> None:
        self.folder = folder
        self._timeout_s = timeout_s
        self._count = 0
        self._shell = subprocess.Popen(
            shell,
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )

    def close(self) -> None:
        with self._shell, suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)

    def run(self, command: str, code: int = 0) -> str:
        """Run a command, check its exit code, and return its stdout and stderr."""
        assert self._shell.stdin
        assert self._shell.stdout
        self._count += 1
        began = time.monotonic()
        command = _at_terminal(command)
        output = self.folder / f"command-{self._count}.out"
        # In a loop, only the last exit code is returned, so the trap reports earlier failures.
        script = f"failed=0; trap 'failed=$?' ERR; {{ {command}\n}} < /dev/null &> '{output}'"
        self._shell.stdin.write(f"{script}; echo $failed\n".encode())
        is_done = select.select([self._shell.stdout], [], [], self._timeout_s)[0]
        exit_code = int(self._shell.stdout.readline()) if is_done else "timed out"
        printed = output.read_text("utf-8")
        print(f"$ {command}  # {time.monotonic() - began:.1f} s\n{printed}")
        assert exit_code == code, f"{command}\n{printed}"
        return printed

    def interrupt(self, command: str, after: str, delay_s: float = 0) -> None:
        """Run a command in a process group, and signal that once it has printed this text."""
        output = shlex.quote(str(self.folder / "interrupted.out"))
        self.run(  # without `set -m`, a background job ignores SIGINT
            f"rm -f {output}; set -m; {_at_terminal(command)} &> {output} &\n"
            f"set +m; until grep -qs {shlex.quote(after)} {output}; do kill -0 $! || break; "
            f"sleep 0.05; done; sleep {delay_s}; kill -INT -- -$!\n"
            f"if wait $!; then false; fi; cat {output}"
        )

    def follow(self, procedure: list[Step], codes: dict[str, int] | None = None) -> None:
        """Run the steps and compare their output. `codes` has the commands that must fail."""
        for command, expected in procedure:
            printed = self.run(command, (codes or {}).get(command, 0))
            words = rf"(?<!\w){re.escape(expected)}(?!\w)"
            assert not expected or re.search(words, " ".join(printed.split())), printed
