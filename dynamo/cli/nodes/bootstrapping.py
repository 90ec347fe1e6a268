"""`dynamo node bootstrap`: ask a running node to create a ring (see `bootstrap_request`)."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from dynamo.admin import suggest
from dynamo.admin.errors import Refused, Unfinished
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.cli.nodes.stopping import process_of
from dynamo.client.formatting import duration_text, join_words
from dynamo.server.config import Settings, load
from dynamo.server.startup.bootstrap_request import REFUSED_FILE, REQUEST_FILE

WAIT_S, POLL_S, NOTIFY_S = 120.0, 0.05, 10.0


def bootstrap(shell: Shell, config: Path) -> int:
    """Create a ring through the node configured in `config`, and return the exit code."""
    settings = load(config, os.environ, make=False, insecure=True)
    name, timeout_s = settings.name, shell.timeout or WAIT_S
    _check_is_initial(settings)
    if settings.durability == "memory":
        return _print_result(shell, name, False, "A ring in memory starts without this command.")
    deadline = time.monotonic() + timeout_s
    if not _wait(shell, deadline, f"{name} to start", lambda: process_of(settings) is not None):
        raise Refused(
            f"{name} is not running on this machine",
            hint="Start it, and run this command on its machine or in its container",
            code="node_down",
        )
    request, refusal = settings.data_dir / REQUEST_FILE, settings.data_dir / REFUSED_FILE
    awaited = f"{name} to create the ring"
    if len(settings.founders) > 1:
        awaited += f", which needs {join_words(settings.founders)} to be running"
    refusal.unlink(missing_ok=True)
    with _holding(request):
        if not _wait(shell, deadline, awaited, lambda: not request.exists()):
            raise Unfinished(
                f"gave up after {duration_text(timeout_s)} of waiting for {awaited}",
                hint="See the node's log, and repeat this command",
            )
    if refusal.exists():
        refusal.unlink(missing_ok=True)
        raise Refused(
            f"{name} already belongs to a ring, so none was created",
            hint="To discard that ring and its data, stop all its nodes, move their data "
            "directories away, start them, and repeat this command",
            code="already_exists",
        )
    text = f"{name} has created the ring. Next: {suggest.command('health', wait='2m')}"
    return _print_result(shell, name, True, text)


@contextmanager
def _holding(request: Path) -> Iterator[None]:
    """Create and lock the request's file, and delete it afterwards."""
    request.unlink(missing_ok=True)
    with request.open("xb") as file:
        try:
            os.fchmod(file.fileno(), 0o644)  # the node may run as another user
            fcntl.flock(file, fcntl.LOCK_EX)
            yield
        finally:
            request.unlink(missing_ok=True)


def _check_is_initial(settings: Settings) -> None:
    if settings.founders and settings.name not in settings.founders:
        raise Refused(
            f"{settings.name} is not a founder",
            hint=f"Run this command for one of {join_words(settings.founders)}",
        )
    if not settings.founders and not settings.members:
        raise Refused(
            f"{settings.name} is configured to join a ring, not to create one",
            hint="A new ring needs [[members]] or founders: see `dynamo docs configuration`",
        )
    if settings.key is not None and not settings.ring_keys:
        raise Refused(
            f"{settings.name} has no initial access keys, so nothing could use its ring",
            hint="Set node.key_file to the nodes.key from `dynamo keys init`",
        )


def _wait(shell: Shell, deadline: float, awaited: str, is_done: Callable[[], bool]) -> bool:
    """Return whether a condition holds by the deadline."""
    notify_at = time.monotonic() + 1
    while not is_done():
        if time.monotonic() >= deadline:
            return False
        if time.monotonic() >= notify_at:
            notify_at += NOTIFY_S
            shell.notify(f"Waiting for {awaited}.")
        time.sleep(POLL_S)
    return True


def _print_result(shell: Shell, name: str, has_created: bool, text: str) -> int:
    if shell.json:
        shell.emit({"node": name, "created": has_created})
    else:
        shell.print(text)
    return exits.OK
