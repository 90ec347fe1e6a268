"""Runs other stores' servers on loopback, in a temporary directory."""

from __future__ import annotations

import importlib.util
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from dynamo.bench.results import document
from dynamo.embedded.processes import free_ports

START_S = 30.0
HOST = "127.0.0.1"
PLACES = (Path(sys.executable).parent, Path("/usr/sbin"), Path("/usr/local/sbin"))


class PeerFailed(ValueError):
    """A server did not start."""


def binary(name: str) -> str:
    """Return a program's path, also looking next to the interpreter, or ""."""
    path = os.pathsep.join([*map(str, PLACES), os.environ.get("PATH", "")])
    return shutil.which(name, path=path) or ""


def absent(binaries: Sequence[tuple[str, str]], packages: Sequence[tuple[str, str]]) -> str:
    """Return install commands for missing (program, command) and (module, package) pairs."""
    commands = [command for name, command in binaries if not binary(name)]
    missing = [package for module, package in packages if importlib.util.find_spec(module) is None]
    if missing:
        commands.append(f"pip install {' '.join(missing)}")
    return "not installed: " + " && ".join(dict.fromkeys(commands)) if commands else ""


def versions() -> dict[str, str]:
    """Return the versions of the installed servers and client libraries."""
    installed = {}
    for name in ("etcd", "redis-server", "nats-server"):
        if path := binary(name):
            process = subprocess.run(
                [path, "--version"], capture_output=True, text=True, timeout=10
            )
            installed[name] = process.stdout.partition("\n")[0].strip()[:80]
    clients = document.versions("grpcio", "hiredis", "nats-py", "lmdb")
    return installed | {f"python {name}": v for name, v in clients.items() if v != "missing"}


class Servers:
    """Server processes that share a directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._popens: list[subprocess.Popen[bytes]] = []

    @property
    def pids(self) -> list[int]:
        return [popen.pid for popen in self._popens]

    def launch(
        self, name: str, command: Sequence[str], environment: dict[str, str] | None = None
    ) -> None:
        """Start a server, with its output in a log file."""
        with open(self.folder / f"{name}.log", "wb") as log:
            self._popens.append(
                subprocess.Popen(
                    command,
                    cwd=self.folder,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    process_group=0,
                )
            )

    def kill_last(self) -> None:
        """Kill the server that was started last, and its children."""
        popen = self._popens.pop()
        os.killpg(popen.pid, signal.SIGKILL)
        popen.wait()

    def await_true(self, what: str, ready: Callable[[], bool], limit_s: float = START_S) -> None:
        """Wait for `ready()`. Raises PeerFailed on timeout or if a server exits."""
        deadline = time.monotonic() + limit_s
        while not ready():
            ended = [popen for popen in self._popens if popen.poll() is not None]
            if ended or time.monotonic() > deadline:
                raise PeerFailed(f"{what} did not start within {limit_s:.0f} s: {self._tail()}")
            time.sleep(0.05)

    def _tail(self) -> str:
        texts = [path.read_text("utf-8", "replace") for path in sorted(self.folder.glob("*.log"))]
        return " / ".join(text[-300:].strip() for text in texts)

    def stop(self) -> None:
        """Kill the servers and their children. Their data is disposable."""
        for popen in self._popens:
            if popen.poll() is None:
                os.killpg(popen.pid, signal.SIGKILL)
        while self._popens:
            self._popens.pop().wait()


@contextmanager
def servers(prefix: str) -> Iterator[Servers]:
    """Stop the servers and delete their directory when the block ends."""
    folder = Path(tempfile.mkdtemp(prefix=f"bench-{prefix}-"))
    group = Servers(folder)
    try:
        yield group
    finally:
        group.stop()
        shutil.rmtree(folder, ignore_errors=True)


def ports(count: int) -> list[int]:
    return free_ports(count)
