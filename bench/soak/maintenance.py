"""The backup and the rolling restart of a soak, with the commands that the manual recommends."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.soak.ring_target import RingTarget

COMMAND_S = 3_600
OUTPUT_CHARS = 300  # of a failed command, from the end


class CommandFailed(Exception):
    """A `dynamo` command exited with an error."""


def back_up(target: RingTarget) -> None:
    """Fetch and verify a backup of every node, and delete it."""
    with TemporaryDirectory(prefix="bench-soak-backup-") as folder:
        _run(target, "backup", str(Path(folder, "backup")), "--fetch")


def restart_in_turn(target: RingTarget) -> None:
    """Drain and restart each node."""
    for name in target.nodes:
        _run(target, "node", "drain", name)
        target.stop(name)
        target.start(name)
        await_health(target)


def await_health(target: RingTarget) -> None:
    _run(target, "health", "--wait", f"{COMMAND_S // 2}s")


def _run(target: RingTarget, *arguments: str) -> None:
    """Run a command at a low priority, because an operator would run it on another machine."""
    command = ["nice", sys.executable, "-m", "dynamo", *arguments, "--url", target.url]
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_S
    )
    if done.returncode:
        output = (done.stdout + done.stderr).strip()[-OUTPUT_CHARS:]
        raise CommandFailed(f"dynamo {arguments[0]} exited with {done.returncode}: {output}")
