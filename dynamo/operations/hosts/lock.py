"""Excludes other runs from a host.

The lock is held by a process on the host, which exits when its connection ends, or when it has
received no heartbeat for EXPIRY_S. A run that is killed or cut off therefore leaves no lock behind.
"""

from __future__ import annotations

import getpass
import os
import shlex
import socket
import subprocess
import threading
import time
from contextlib import suppress

from dynamo.admin.progress import wait_until
from dynamo.operations.hosts.model import HostError, HostRefused
from dynamo.operations.hosts.ssh import CLOSE_S, Connection

LOCK = "/run/dynamo-hosts.run"  # contains a description of the run that has locked it
HEARTBEAT_S, EXPIRY_S = 5, 90
WAIT_S = 3  # for the process of a run that has just ended
POLL_S = 0.1
BUSY = 75


def describe_run(action: str) -> str:
    """Return a text that identifies this run to other operators."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        user = f"user {os.getuid()}"
    began = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    return f"{action} by {user} on {socket.gethostname()}, process {os.getpid()}, since {began}"


class HostLock:
    """The lock on one host. Close it even if `acquire` fails."""

    def __init__(self, connection: Connection, owner: str) -> None:
        self._connection, self._owner = connection, owner
        self._session = connection.begin(
            f"""set -e; umask 077; exec 8>> {LOCK}
            flock -w {WAIT_S} 8 || {{ cat {LOCK}; exit {BUSY}; }}
            printf %s {shlex.quote(owner)} > {LOCK}
            while timeout {EXPIRY_S} sh -c 'read -r heartbeat'; do :; done
            : > {LOCK}"""
        )
        self._closed = threading.Event()
        self._heartbeat = threading.Thread(target=self._send_heartbeats, daemon=True)
        self._heartbeat.start()

    def acquire(self) -> None:
        """Wait for the lock, and for the commands of an interrupted run. Raises HostRefused."""

        def is_decided() -> bool:
            holder = self._connection.run(f"cat {LOCK} 2> /dev/null || true")
            return self._owner in holder or not self._session.is_running

        host = self._connection.host
        if not wait_until(is_decided, EXPIRY_S, POLL_S):
            raise HostError(f"cannot lock {host} within {EXPIRY_S} s")
        if self._session.is_running:
            return
        result = self._session.wait()
        if result.code != BUSY:
            raise HostError(f"cannot lock {host}: {result.text}")
        raise HostRefused(
            f"another run is in progress on {host}: {result.out.strip()}",
            hint=f"Wait for it, or end it. The lock of a lost workstation ends within {EXPIRY_S} s",
            code="not_ready",
        )

    def check(self) -> None:
        """Raise HostError if the lock has ended, so that another run may have begun."""
        if not self._session.is_running:
            message = f"this run has lost its lock on {self._connection.host}"
            raise HostError(message, hint="Run the command again to continue")

    def close(self) -> None:
        self._closed.set()
        self._heartbeat.join()
        with suppress(subprocess.TimeoutExpired):
            self._session.wait(CLOSE_S)
        self._session.close()

    def _send_heartbeats(self) -> None:
        with suppress(OSError, ValueError):  # the session has ended
            while not self._closed.wait(HEARTBEAT_S):
                self._session.input.write(b"\n")
                self._session.input.flush()
