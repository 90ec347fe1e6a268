"""`dynamo node stop`: find a node's process, check that stopping is safe, and wait for its exit.

The process is identified by its lock on the data directory, which, unlike a PID file, cannot go
stale. An in-memory node has no lock and is identified by its client port.
"""

from __future__ import annotations

import fcntl
import os
import signal
import struct
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dynamo.admin.drain import check_safe_to_stop
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.survey import collect_survey
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import duration_text

if TYPE_CHECKING:
    from dynamo.net.addresses import Address
    from dynamo.server.config import Settings

WAIT_S, POLL_S, SAY_EVERY_S = 30.0, 0.02, 3.0
# struct flock of Linux on 64 bits: type, whence, start, length, process.
_FLOCK = "@hhqqi4x"
_LISTENING = "0A"  # of /proc/net/tcp


def stop(shell: Shell, config: Path, force: bool) -> int:
    """Stop the node configured in `config`, and return the exit code."""
    from dynamo.server.config import load

    settings = load(config, os.environ, make=False, insecure=True)
    pid = process_of(settings)
    if pid is None:
        _print_result(shell, settings.name, None)
        return exits.OK
    if not pid:
        raise Refused(
            f"{settings.name} is running, but its process is not visible. It may be in another "
            "container: stop it there"
        )
    if not force:
        _check(shell, settings)
    shell.notify(f"Stopping {settings.name} (process {pid}).")
    began = time.monotonic()
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
        os.kill(pid, signal.SIGCONT)  # a paused process cannot handle SIGTERM
    _await_end(shell, settings.name, pid, shell.timeout or WAIT_S)
    _print_result(shell, settings.name, pid, time.monotonic() - began)
    return exits.OK


def _print_result(shell: Shell, name: str, pid: int | None, took_s: float = 0.0) -> None:
    if shell.json:
        shell.emit({"node": name, "pid": pid, "was_running": pid is not None})
    elif pid is None:
        shell.print(f"{name} is not running.")
    else:
        shell.print(f"{name} has stopped, after {duration_text(took_s)}.")


# --- safety check ---------------------------------------------------------------------------------


def _check(shell: Shell, settings: Settings) -> None:
    """Refuse if some keys would be left with fewer than W live replicas.

    The check is skipped for a single-node ring, an unresponsive node or an unreachable ring. An
    access key is required first, because a secured ring would look unreachable without one.
    """
    if settings.key is not None and not shell.connection.options().key:
        raise Refused(
            f"{settings.name} requires an access key to check whether stopping it is safe",
            hint="Set DYNAMO_KEY to a key with the metrics role, or skip the check with --force",
        )
    if shell.url is None:
        listed = [f"{member.host}:{member.client_port}" for member in settings.members]
        # Ask the node itself first, because the file lists only the initial members.
        seeds = dict.fromkeys([str(settings.client), *listed])
        shell.connection.url = f"dynamo://{','.join(seeds)}"
    try:
        survey = collect_survey(shell.connection)
    except ConnectionError:
        return
    if len(survey.ring.nodes) > 1 and settings.name in survey.replies:
        check_safe_to_stop(survey, settings.name)


# --- the process ----------------------------------------------------------------------------------


def process_of(settings: Settings) -> int | None:
    """The process that runs the node of these settings, None if there is none.

    What listens on its port may be another program, which must not be stopped.
    """
    if settings.durability != "memory":
        return lock_holder(settings.data_dir / "LOCK")
    pid = listener(settings.client)
    return pid if pid is not None and b"dynamo" in _command(pid) else None


def lock_holder(file: Path) -> int | None:
    """The process that holds the lock on `file`. Asking takes no lock."""
    try:
        with open(file, "rb+") as opened:
            request = struct.pack(_FLOCK, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
            reply = fcntl.fcntl(opened, fcntl.F_GETLK, request)
    except OSError:
        return None
    kind, _, _, _, pid = struct.unpack(_FLOCK, reply)
    return pid if kind != fcntl.F_UNLCK else None  # 0: a process that cannot be seen from here


def listener(address: Address) -> int | None:
    """The process of this user that listens on a TCP port."""
    inode = _listening_inode(address.port)
    if inode is None:
        return None
    for directory in Path("/proc").glob("[0-9]*/fd"):
        with suppress(OSError):
            for entry in directory.iterdir():
                if os.readlink(entry) == f"socket:[{inode}]":
                    return int(directory.parent.name)
    return None


def _command(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


def _listening_inode(port: int) -> str | None:
    try:
        lines = Path("/proc/net/tcp").read_text().splitlines()[1:]
    except OSError:
        return None
    for line in lines:
        _, address, _, state, _, _, _, _, _, inode, *_ = line.split()
        if state == _LISTENING and int(address.rpartition(":")[2], 16) == port:
            return inode
    return None


def _ended(pid: int) -> bool:
    """Whether the process is gone, or has ended and only waits for its parent to notice."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


def _await_end(shell: Shell, name: str, pid: int, seconds: float) -> None:
    began = reported_at = time.monotonic()
    while not _ended(pid):
        now = time.monotonic()
        if now - began > seconds:
            raise Unfinished(
                f"{name} (process {pid}) is still running {duration_text(seconds)} after SIGTERM",
                hint=f"Wait longer with --timeout, or run kill -9 {pid}: acknowledged writes keep "
                "their configured durability",
            )
        if now - reported_at > SAY_EVERY_S:
            reported_at = now
            shell.notify(f"  still stopping, {duration_text(now - began)}")
        time.sleep(POLL_S)
