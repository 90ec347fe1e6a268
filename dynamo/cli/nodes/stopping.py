"""`dynamo node stop`: find a node's process, check that stopping is safe, and wait for its exit.

A node is running if its data directory is locked, or, for an in-memory node, its pid file. An
in-memory node that has no such file is identified by its client address, which requires /proc.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from dynamo.admin.connection import is_rejection
from dynamo.admin.drain import check_safe_to_stop, last_node_warning
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.node_advice import START, STOP, node_advice
from dynamo.admin.survey import StatusReplies, Survey, survey_any_release
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, ring_directory
from dynamo.client.formatting import duration_text
from dynamo.embedded.pidfile import ps_column
from dynamo.net.launch import MANUAL, Launch
from dynamo.net.resolver import is_name

if TYPE_CHECKING:
    from dynamo.net.addresses import Address
    from dynamo.server.config import Settings

WAIT_S, POLL_S, SAY_EVERY_S = 30.0, 0.02, 3.0
# The fields that the safety check reads, and that the earliest releases do not report.
_STATUS_DEFAULTS: dict[str, Any] = {
    "unsynced": [],
    "departed": False,
    "awaits_ring": False,
    "directory_error": "",
}
_LISTENING = "0A"  # of /proc/net/tcp


def stop(shell: Shell, config: Path, force: bool) -> int:
    """Stop the node configured in `config`, and return the exit code."""
    from dynamo.server.config import load
    from dynamo.server.startup.launch_detection import usual_launch

    settings = load(config, os.environ, make=False, insecure=True)
    launch = usual_launch(settings, config, os.environ)
    pid = process_of(settings)
    if pid is None:
        _print_not_running(shell, settings)
        if launch.unit:  # it may be between two attempts
            advice = node_advice(STOP, settings.name, launch)
            shell.notify(f"To keep systemd from restarting it after a failure, {advice}")
        return exits.OK
    if not pid:
        elsewhere = node_advice(STOP, settings.name, launch)
        raise Refused(
            f"{settings.name} is running, but its process is not visible. It may still be "
            "starting, belong to another user, or be in another container: try again, or "
            f"{'stop it there' if launch.manager == MANUAL else elsewhere}",
            code="node_up",
        )
    if not force:
        _check(shell, settings)
    shell.notify(f"Stopping {settings.name} (process {pid}).")
    began = time.monotonic()
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
        os.kill(pid, signal.SIGCONT)  # a paused process cannot handle SIGTERM
    _await_end(shell, settings, pid, shell.timeout or WAIT_S)
    text = f"{settings.name} has stopped, after {duration_text(time.monotonic() - began)}."
    _print_result(shell, settings.name, pid, text)
    if launch.manager != MANUAL:
        shell.notify(f"To start it again, {node_advice(START, settings.name, launch)}")
    return exits.OK


def _print_not_running(shell: Shell, settings: Settings) -> None:
    """Report on a node that has no process here. Raises Refused if it is serving elsewhere."""
    from dynamo.cli.nodes.other_machine import has_local_address, is_serving

    name, address = settings.name, settings.client
    if is_serving(shell.connection, settings):
        raise Refused(
            f"{name} is serving at {address}, but not from this machine or configuration file",
            hint=f"Stop it where it runs: {node_advice(STOP, name, Launch(), address.host)}",
            code="node_up",
        )
    text = f"{name} is not running."
    if not has_local_address(settings):
        text = f"{name} has no process on this machine, and does not respond at {address}."
    _print_result(shell, name, None, text)


def _print_result(shell: Shell, name: str, pid: int | None, text: str) -> None:
    if shell.json:
        shell.emit({"node": name, "pid": pid, "was_running": pid is not None})
    else:
        shell.print(text)


# --- safety check ---------------------------------------------------------------------------------


def _check(shell: Shell, settings: Settings) -> None:
    """Refuse if some keys would lose their read or write quorum.

    The check is skipped for a single-node ring, an unresponsive node or an unreachable ring. An
    access key is required first, because a secured ring would look unreachable without one.
    """
    listed = [f"{member.host}:{member.client_port}" for member in settings.members]
    # Ask the node itself first, because the file lists only the initial members.
    own_url = f"dynamo://{','.join(dict.fromkeys([str(settings.client), *listed]))}"
    url = own_url if shell.url is None else shell.url
    if ring_directory(shell.url):  # one in DYNAMO_URL must not supply the access key
        shell.connection.url = url
    if settings.key is not None:  # the key may be in DYNAMO_URL, which `url` replaces
        shell.connection.key = shell.connection.options().key or _admin_key(settings)
    shell.connection.url = url
    try:
        survey = _with_unsupported(survey_any_release(shell.connection))
    except ConnectionError as error:
        if is_rejection(error):
            shell.warn(f"cannot check whether stopping is safe, because {error}")
        return
    if rejection := shell.connection.rejection([settings.name]):
        shell.warn(f"cannot check whether stopping is safe, because {rejection}")
    if len(survey.ring.nodes) > 1 and settings.name in survey.replies:
        check_safe_to_stop(survey, settings.name)
        if warning := last_node_warning(survey, settings.name):
            shell.warn(warning)


def _admin_key(settings: Settings) -> str:
    from dynamo.operations.configfiles.admin_key import find_admin_key

    if (file := find_admin_key(settings)) is None:
        raise Refused(
            f"{settings.name} requires an access key to check whether stopping it is safe",
            hint="Set DYNAMO_KEY to a key with the metrics role, or skip the check with --force",
            code="needs_key",
        )
    return str(file)


def _with_unsupported(survey: Survey) -> Survey:
    """Judge unsupported nodes like the others, because they may be serving clients."""
    statuses = {name: {**_STATUS_DEFAULTS, **x.status} for name, x in survey.unsupported.items()}
    for name, status in statuses.items():  # it may still consider up a node that ignores it
        refusing = [peer for peer, reply in survey.replies.items() if name in reply["locked_out"]]
        status["peers"] = status["peers"] | dict.fromkeys(refusing, "down")
    replies = survey.replies | cast("StatusReplies", statuses)
    return survey._replace(replies=replies, unsupported={}, refusal=None)


# --- the process ----------------------------------------------------------------------------------


def process_of(settings: Settings) -> int | None:
    """Return the pid of the node, None if it is not running, or 0 if it cannot be identified."""
    from dynamo.cli.nodes.other_machine import has_local_address
    from dynamo.server.startup.memory_pid import pid_path

    if settings.durability != "memory":
        return lock_holder(settings.data_dir / "LOCK")
    if (pid := lock_holder(pid_path(settings), pid_path(settings))) is not None:
        return pid
    # Another program, or a node with another address, may use the port and must not be stopped.
    pid = listener(settings.bound(settings.client)) if has_local_address(settings) else None
    return pid if pid is not None and "dynamo" in _command(pid) else None


def lock_holder(file: Path, pid_file: Path | None = None) -> int | None:
    """Return the pid that has locked `file`, None if it is unlocked, or 0 if the pid is unknown.

    `pid_file`, by default `pid` beside `file`, may be stale or from another pid namespace. Its pid
    is checked against the open files that /proc shows, or else against the process's command line.
    """
    if not _is_locked(file):
        return None
    try:
        pid = int((pid_file or file.with_name("pid")).read_text())
    except OSError, ValueError:
        pid = 0
    visible, holders = set(), set()
    for owner, entry, target in _descriptors():
        visible.add(owner)
        with suppress(OSError):
            if target.endswith(f"/{file.name}") and entry.samefile(file):
                holders.add(owner)
    if holders or pid in visible:
        return pid if pid in holders else holders.pop() if len(holders) == 1 else 0
    if pid <= 0 or not _exists(pid):
        return 0
    command = _command(pid)  # empty if `ps` is not available
    return pid if "dynamo" in command or not command else 0


def _is_locked(file: Path) -> bool:
    """Return whether another process has locked a file, without taking the lock."""
    with suppress(OSError), open(file, "rb") as opened:
        try:
            os.lockf(opened.fileno(), os.F_TEST, 0)
        except BlockingIOError, PermissionError:
            return True
    return False


def _exists(pid: int) -> bool:
    """Return whether a process exists and this user may signal it."""
    with suppress(OSError, OverflowError):
        os.kill(pid, 0)
        return True
    return False


def _command(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
    except OSError:
        return ps_column(pid, "args")


def _ended(settings: Settings, pid: int) -> bool:
    """Return whether the process has exited, even if its parent has not reaped it yet."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].strip()
    except OSError:
        state = ps_column(pid, "state")
    if not state:
        return process_of(settings) != pid
    # The main thread is a zombie already while the others exit, and those still hold the locks.
    return state[0] in "ZX" and _count_threads(pid) <= 1


def _count_threads(pid: int) -> int:
    try:
        return len(os.listdir(f"/proc/{pid}/task"))
    except OSError:
        return 0


def _await_end(shell: Shell, settings: Settings, pid: int, seconds: float) -> None:
    began = reported_at = time.monotonic()
    while not _ended(settings, pid):
        now = time.monotonic()
        if now - began > seconds:
            raise Unfinished(
                f"{settings.name} (process {pid}) is still running {duration_text(seconds)} after "
                "SIGTERM",
                hint=f"Wait longer with --timeout, or run kill -9 {pid}: acknowledged writes keep "
                "their configured durability",
            )
        if now - reported_at > SAY_EVERY_S:
            reported_at = now
            shell.notify(f"  still stopping, {duration_text(now - began)}")
        time.sleep(POLL_S)


# --- systems with /proc ---------------------------------------------------------------------------


def _descriptors() -> Iterator[tuple[int, Path, str]]:
    """Yield the pid, the link and the link's target for each descriptor that this user can see."""
    for directory in Path("/proc").glob("[0-9]*/fd"):
        with suppress(OSError):
            for entry in directory.iterdir():
                with suppress(OSError):  # closed since it was listed
                    yield int(directory.parent.name), entry, os.readlink(entry)


def listener(address: Address) -> int | None:
    """The process of this user that listens at a TCP address."""
    inode = _listening_inode(address)
    if inode is None:
        return None
    return next((pid for pid, _, target in _descriptors() if target == f"socket:[{inode}]"), None)


def _listening_inode(address: Address) -> str | None:
    wanted = f":{address.port:04X}"
    if not is_name(str(address)):
        wanted = f"{int.from_bytes(socket.inet_aton(address.host), sys.byteorder):08X}{wanted}"
    try:
        lines = Path("/proc/net/tcp").read_text().splitlines()[1:]
    except OSError:
        return None
    for line in lines:
        _, local, _, state, _, _, _, _, _, inode, *_ = line.split()
        if state == _LISTENING and local.endswith(wanted):
            return inode
    return None
