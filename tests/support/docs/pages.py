"""Run a manual page's examples: Python blocks as one program, commands as one shell script.

A block that cannot run in a test gives the reason in a comment on the line before its fence:

    <!-- not run: needs a ring on other machines -->

A block that takes minutes is marked `<!-- slow -->`. It runs only with `-m slow`, after the blocks
that precede it. Commands run in an empty directory, and any nodes that they leave running are
stopped. If a page has this line, the commands of the installation page that start a local ring run
before its own:

    <!-- needs: local ring -->

With this line, the ring of the three-host guide is started instead, on `stand_in_hosts`:

    <!-- needs: three hosts -->

A text block marked `<!-- output -->` must have been printed by the examples, in the page's order;
"..." stands for any text. `<!-- may exit with 5 -->` allows that exit code in a block of commands.
"""

from __future__ import annotations

import fcntl
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import ROOT
from tests.support.hosts import stand_in_hosts

README = ROOT / "README.md"
DOCS = ROOT / "dynamo" / "docs"
PAGES = [README, *sorted(DOCS.rglob("*.md"))]
FENCE = re.compile(r"( *)```(\w*)$")
MARK = re.compile(r"<!-- (slow|output|may exit with \d|not run: \S.*) -->$")
NEEDS_RING = "<!-- needs: local ring -->"
NEEDS_HOSTS = "<!-- needs: three hosts -->"
THREE_HOSTS = DOCS / "operating/deploy.md"
COMMANDS = ("sh", "bash", "shell", "console")
# Only for commands that hang. Linux shares the CPU between sessions, and all of a page's nodes are
# in one, so a page that takes one minute alone can take six beside other tests.
COMMANDS_TIMEOUT_S = 900
GENERATED = [DOCS / "appendix" / f"{name}.md" for name in ("python", "commands", "json")]


class Block(NamedTuple):
    language: str
    line: int  # 1-based number of the block's first line of text
    text: str
    mark: str  # "", "slow", "output", "may exit with N" or "not run: why"


def blocks(markdown: str) -> list[Block]:
    """Return all fenced blocks, without the indentation of those in lists.

    A block's mark is on the last non-empty line above its fence.
    """
    parsed: list[Block] = []
    lines = markdown.splitlines()
    at = 0
    above = ""
    while at < len(lines):
        fence = FENCE.match(lines[at])
        if not fence:
            above = lines[at].strip() or above
            at += 1
            continue
        indent, language = fence.groups()
        end = next((i for i in range(at + 1, len(lines)) if lines[i] == f"{indent}```"), None)
        assert end is not None, f"line {at + 1}: this block is never closed"
        mark = MARK.match(above)
        text = "\n".join(line.removeprefix(indent) for line in lines[at + 1 : end]) + "\n"
        parsed.append(Block(language, at + 2, text, mark[1] if mark else ""))
        at, above = end + 1, ""
    return parsed


def programs(markdown: str, slow: bool) -> list[Block]:
    return [
        block
        for block in blocks(markdown)
        if block.language == "python"
        and not block.mark.startswith("not run")
        and (slow or block.mark != "slow")
    ]


def commands(markdown: str) -> list[Block]:
    return [block for block in blocks(markdown) if block.language in COMMANDS]


def local_ring() -> Block:
    """Return the commands with which the installation page starts three nodes."""
    page = (DOCS / "getting-started/installation.md").read_text("utf-8")
    _, heading, below = page.partition("\n## Start a local ring\n")
    assert heading, "installation.md has no section 'Start a local ring'"
    return commands(below)[0]


def three_hosts() -> list[Block]:
    """Return the commands that configure and start the ring of the three-host guide."""
    configure, start, connect, *_ = script(THREE_HOSTS.read_text("utf-8"))
    return [configure, start, connect._replace(text=connect.text.split("dynamo keys new")[0])]


def script(markdown: str) -> list[Block]:
    """Return the command blocks that a test of this page runs, in order."""
    first = [local_ring()] if NEEDS_RING in markdown.splitlines() else []
    if NEEDS_HOSTS in markdown.splitlines():
        first = three_hosts()
    return first + [
        block for block in map(_allowing_exit_code, commands(markdown)) if not block.mark
    ]


def _allowing_exit_code(block: Block) -> Block:
    if not block.mark.startswith("may exit"):
        return block
    lines = [f"{{ {line}\n}} || test $? = {block.mark[-1]}\n" for line in block.text.splitlines()]
    return block._replace(text="".join(lines), mark="")


def check_output(markdown: str, languages: tuple[str, ...], printed: str) -> None:
    """Check the output that a page shows after its blocks in these languages."""
    rest = re.sub(r"(?m)^\++ .*\n", "", printed)  # without the shell's trace
    for example, output in pairwise(blocks(markdown)):
        if output.mark == "output" and example.language in languages:
            pattern = ".*?".join(map(re.escape, output.text.replace("...\n", "...").split("...")))
            match = re.search(f"^{pattern}", rest, re.DOTALL | re.MULTILINE)
            assert match, f"line {output.line} shows\n{output.text}but the output is\n{rest}"
            rest = rest[match.end() :]


def run(markdown: str, slow: bool, name: str = "README.md") -> dict[str, object]:
    """Run the Python blocks in one new namespace. Tracebacks show the page and its line."""
    namespace: dict[str, object] = {"__name__": "__main__"}
    for block in programs(markdown, slow):
        code = compile("\n" * (block.line - 1) + block.text, name, "exec", dont_inherit=True)
        exec(code, namespace)
    return namespace


@contextmanager
def _fixed_ports() -> Iterator[None]:
    """Wait until no other test process runs the manual's commands, which use fixed ports."""
    with open(__file__) as lock:
        # The next in line holds a second lock, so that no process takes the first twice in a row.
        with open(Path(__file__).with_name("__init__.py")) as queue:
            fcntl.flock(queue, fcntl.LOCK_EX)
            fcntl.flock(lock, fcntl.LOCK_EX)
        _check_free(*range(7001, 7006), *range(7101, 7106))
        yield


def _checked(block: Block) -> str:
    """Return a block's commands. `set -e` ignores a list of `&&` that stops early, so test it."""
    return f"{block.text}test $? = 0\n" if "&&\n" in block.text else block.text


@_fixed_ports()
def type_in(shown: list[Block], folder: Path, site: Path | None = None) -> str:
    """Run the command blocks in one shell in the empty `folder`, and return their output.

    They use the wheel that is installed in `site`, or by default this checkout.
    """
    lines = "set -euxo pipefail\n"
    lines += "trap 'kill $(jobs -p) 2> /dev/null || true; wait || true' EXIT\n"
    lines += stand_in_hosts.on_loopback("".join(map(_checked, shown)), folder)
    shell = subprocess.Popen(
        ["bash", "-c", lines],
        cwd=folder,
        env=shell_environment(folder / "bin", site),
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        printed, _ = shell.communicate(timeout=COMMANDS_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        os.killpg(shell.pid, signal.SIGKILL)  # kill the whole group: nodes keep the pipe open
        printed = f"{shell.communicate()[0]}\nTimed out after {COMMANDS_TIMEOUT_S} seconds."
    with suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)  # the nodes on stand-in hosts
    assert shell.returncode == 0, printed
    return printed


def shell_environment(folder: Path, site: Path | None) -> dict[str, str]:
    """Return an environment in which `dynamo` runs the code under test, without DYNAMO_*."""
    folder.mkdir()
    for name, what in (("dynamo", " -m dynamo"), ("python", ""), ("python3", " -S")):
        launcher = folder / name
        launcher.write_text(f'#!/bin/sh\nexec "{sys.executable}"{what} "$@"\n')
        launcher.chmod(0o755)
    stand_in_hosts.install(folder)
    kept = {name: text for name, text in os.environ.items() if not name.startswith("DYNAMO_")}
    kept |= {"PATH": f"{folder}:{os.environ['PATH']}", "COLUMNS": "120"}
    return kept | ({"PATH": f"{site}/bin:{kept['PATH']}", "PYTHONPATH": str(site)} if site else {})


def _check_free(*ports: int) -> None:
    """Fail if any of these ports is in use."""
    for port in ports:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                pytest.fail(f"the commands need port {port}, which is already in use")


def unwrapped(markdown: str) -> str:
    """Return the text on one line, without the targets of its links."""
    return " ".join(re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", markdown).split())
