"""Launches and signals node processes, and finds free ports for them.

Any process that shares a ring can stop or start its nodes. The process that started a node is its
parent and reaps it. All others find it through its pid file.
"""

from __future__ import annotations

import json
import os
import random
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from dynamo.client.errors import ConfigurationError, DynamoError
from dynamo.embedded import pidfile
from dynamo.embedded.child_process import ChildProcess
from dynamo.net.addresses import Address
from dynamo.osutil.file_owners import acting_as, check_links, owner_of, private_opener
from dynamo.osutil.fsync import make_directory, update_synced
from dynamo.server.cache_table import PATH_VARIABLE
from dynamo.server.config import COLD_START_VARIABLE

START_S = 60.0
STOP_S = 20.0
PORTS_S = 1.0  # time allowed for the kernel to release an exited process's ports
TAIL_BYTES = 2_000
LOG_BYTES_KEPT = 64 << 10
# The lowest port to try: above common service ports, and below the ephemeral range.
PORT_LOW = 10_000

# -P prevents files in the current directory from shadowing modules.
_COMMAND = ("-P", "-m", "dynamo", "node", "start", "--exit-with-stdin")
# Exists from when a node first serves until it is stopped on purpose.
RUN_FILE = "node.run"
CACHE_FILE = "node.cache"  # see `server.cache_table`
# These would change a node's settings, or let it talk to systemd as the application.
_NOT_INHERITED = (
    "DYNAMO_NODE_",
    "DYNAMO_CLUSTER_",
    "DYNAMO_TUNING_",
    PATH_VARIABLE,
    "PYTHONOPTIMIZE",
    "NOTIFY_SOCKET",
    "WATCHDOG_",
    "LISTEN_",
)


# Pids of child nodes left running for other users, which must be reaped later.
_detached_pids: list[int] = []


class NodeFailed(DynamoError, RuntimeError):
    """A node failed to start, stop or respond. The message ends with the tail of its log."""

    def __init__(self, sentence: str, process: NodeProcess | None = None) -> None:
        tail = process.tail() if process is not None else ""
        super().__init__(f"{sentence}\n{tail}" if tail else sentence)


class PortTaken(NodeFailed):
    """The node found a port in use."""


class NodeProcess:
    """One node: its directory, its addresses and, while it runs, its process."""

    def __init__(
        self,
        name: str,
        directory: Path,
        client: Address,
        peer: Address,
        open_stdin: Callable[[], int] | None = None,
    ) -> None:
        """`open_stdin` opens the node's stdin, by default a pipe from this process. EOF stops
        it.
        """
        self.name = name
        self.client = client
        self.peer = peer
        self.exit_code: int | None = None
        self._open_stdin = open_stdin
        self._file = pidfile.PidFile(directory / "node.pid")
        self._directory = directory
        self._log = directory / "node.log"
        self._log_began = 0  # offset at which the current process's output starts
        self._popen: ChildProcess | None = None

    # --- lifecycle

    def launch(
        self, sections: Mapping[str, Mapping[str, Any]], is_alone: bool = False, cold_start: int = 0
    ) -> None:
        """Write the configuration and start the process, without waiting for it."""
        environ = _environment() | {"DYNAMO_RUN_FILE": str(self._directory / RUN_FILE)}
        environ[COLD_START_VARIABLE] = str(cold_start)
        if is_alone:
            environ[PATH_VARIABLE] = str(self._directory / CACHE_FILE)
        check_links(self._directory)
        make_directory(self._directory)
        file = self._directory / "node.toml"
        update_synced(file, self._toml(sections))
        self._close_pipes()
        _reap_detached()
        held = self._file.acquire()
        if held < 0:
            raise NodeFailed(f"{self.name} is already running", self)
        self.exit_code = None
        stdin = subprocess.PIPE
        try:
            self._shorten_log()
            stdin = self._open_stdin() if self._open_stdin is not None else subprocess.PIPE
            with open(self._log, "ab", opener=private_opener) as log:
                self._log_began = log.tell()
                self._popen = ChildProcess(
                    [_python(), *_COMMAND, "-c", str(file)],
                    stdin=stdin,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    env=environ,
                    pass_fds=[held],
                    # Ctrl-C signals the foreground process group. Keep the node out of it, so that
                    # the application decides what happens to the ring.
                    process_group=0,
                )
            self._file.record_pid(held, self._popen.pid)
        finally:
            os.close(held)
            if stdin != subprocess.PIPE:
                os.close(stdin)

    def _shorten_log(self) -> None:
        """Keep only the end of a long log, because every run appends to it."""
        with suppress(OSError), open(self._log, "r+b") as log:
            if log.seek(0, os.SEEK_END) > 2 * LOG_BYTES_KEPT:
                log.seek(-LOG_BYTES_KEPT, os.SEEK_END)
                kept = log.read().partition(b"\n")[2]
                log.seek(0)
                log.truncate(log.write(kept))

    def _toml(self, sections: Mapping[str, Mapping[str, Any]]) -> str:
        identity = {"name": self.name, "data_dir": "data"}
        identity |= {"client": str(self.client), "peer": str(self.peer)}
        lines = ["[node]", *_pairs(identity), *_pairs(sections["node"])]
        for section in ("cluster", "tuning"):
            lines += ["", f"[{section}]", *_pairs(sections[section])]
        for name, addresses in sections.get("members", {}).items():
            lines += ["", "[[members]]", *_pairs({"name": name, **addresses})]
        return "\n".join(lines) + "\n"

    def await_serving(self) -> None:
        """Wait for the ready line. Raises NodeFailed if the process exits or takes too long."""
        assert self._popen is not None
        assert self._popen.stdout is not None
        deadline = time.monotonic() + START_S
        line = b""
        while not line.endswith(b"\n"):
            left = deadline - time.monotonic()
            if left <= 0 or not _readable(self._popen.stdout, left):
                self._kill()
                raise NodeFailed(f"{self.name} did not start within {START_S:g} s", self)
            part = os.read(self._popen.stdout.fileno(), 4096)
            if not part:
                self.await_end()
                self._raise_ended()
            line += part
        with acting_as(owner_of(self._directory)):
            (self._directory / RUN_FILE).touch()

    def keep_down(self) -> None:
        """Prevent automatic restarts until the node is started again."""
        (self._directory / RUN_FILE).unlink(missing_ok=True)

    def check_alive(self) -> None:
        """Raise NodeFailed if the process has exited."""
        if not self.running:
            self._raise_ended()

    def _raise_ended(self) -> None:
        # Read only this run's log, because an earlier start may also have found a port in use.
        taken = self.exit_code == 1 and re.search(r"port \S+ is in use", self.tail(self._log_began))
        kind = PortTaken if taken else NodeFailed
        raise kind(f"{self.name} stopped with exit code {self.exit_code}", self)

    @property
    def running(self) -> bool:
        return self._child is not None or self._file.runs

    @property
    def paused(self) -> bool:
        # Ask the kernel, because another user of the ring may have paused or resumed the node.
        pid = self.pid if self.running else 0
        return pid != 0 and pidfile.is_paused(pid)

    @property
    def is_responsive(self) -> bool:
        return self.running and not self.paused

    @property
    def _child(self) -> ChildProcess | None:
        """The process, if this object started it and it is still running."""
        if self._popen is None:
            return None
        self.exit_code = self._popen.poll()
        return self._popen if self.exit_code is None else None

    def leave(self) -> None:
        """Leave the node running for the ring's other users."""
        if self._popen is not None and self._child is not None:
            _detached_pids.append(self._popen.pid)
        self.forget()

    def forget(self) -> None:
        """Stop tracking the process as a child."""
        if self._popen is not None:
            self._close_pipes()
            self._popen.returncode = self._popen.returncode or 0  # avoids a ResourceWarning
        self._popen = None

    # --- signals ----------------------------------------------------------------------------------

    def kill(self) -> None:
        """Send SIGKILL and wait until the node's ports and files are released."""
        self.keep_down()
        self._kill()

    def _kill(self) -> None:
        if child := self._child:
            child.kill()
            self.exit_code = child.wait()
        elif self._file.runs:
            self._signal_other(signal.SIGKILL)
            self._await_other()
            self.exit_code = -signal.SIGKILL
        self._close_pipes()

    def terminate(self) -> None:
        """Send SIGTERM, and SIGCONT so that a paused node can handle it."""
        self.keep_down()
        if child := self._child:
            child.terminate()
            child.send_signal(signal.SIGCONT)
        else:
            self._signal_other(signal.SIGTERM)
            self._signal_other(signal.SIGCONT)

    def stop_child(self) -> None:
        """Stop the process if this object started it, without using the node's directory."""
        if child := self._child:
            child.terminate()
            child.send_signal(signal.SIGCONT)
            self.await_end()

    def await_end(self) -> None:
        """Wait for the process to exit, and kill it after `STOP_S`."""
        if child := self._child:
            try:
                self.exit_code = child.wait(STOP_S)
            except subprocess.TimeoutExpired:
                child.kill()
                self.exit_code = child.wait()
        else:
            self._await_other()
        self._close_pipes()

    def _signal_other(self, number: int) -> None:
        if not self._file.runs:
            return
        if not self._file.pid:
            raise NodeFailed(f"{self.name} is running in another container: stop it from there")
        self.forget()  # the child that this object started has exited; discard its exit code
        self._file.signal(number)

    def _await_other(self) -> None:
        """Wait for a node started by another user to exit."""
        if self._popen is None:
            # Only the parent can get the real exit code.
            self.exit_code = 0 if self._file.await_exit(STOP_S) else -signal.SIGKILL
            pidfile.until(lambda: are_free([self.client.port, self.peer.port]), PORTS_S)
        _reap_detached()

    def pause(self) -> None:
        if self.paused:
            return
        if child := self._child:
            child.send_signal(signal.SIGSTOP)
        else:
            self._signal_other(signal.SIGSTOP)
        pidfile.until(lambda: self.paused or not self.running, STOP_S)

    def resume(self) -> None:
        if child := self._child:
            child.send_signal(signal.SIGCONT)
        else:
            self._signal_other(signal.SIGCONT)

    # --- files ------------------------------------------------------------------------------------

    @property
    def pid(self) -> int:
        """The id of the running process, or else of the last one that this object started."""
        if child := self._child:
            return child.pid
        return self._file.pid or (self._popen.pid if self._popen is not None else 0)

    def tail(self, since: int = 0) -> str:
        """Return the end of the node's log, starting no earlier than byte `since`."""
        try:
            text = self._log.read_bytes()[since:][-TAIL_BYTES:]
        except OSError:
            return ""
        return text.decode("utf-8", "replace").strip()

    def _close_pipes(self) -> None:
        if self._popen is not None:
            pipe: IO[bytes] | None
            for pipe in (self._popen.stdin, self._popen.stdout):
                if pipe is not None:
                    with suppress(OSError):
                        pipe.close()


def _readable(stream: IO[bytes], timeout: float) -> bool:
    poll = select.poll()  # select() rejects descriptors of 1024 and above
    poll.register(stream, select.POLLIN)
    return bool(poll.poll(timeout * 1000))


def _pairs(values: Mapping[str, Any]) -> list[str]:
    # JSON strings, numbers and booleans are also valid TOML.
    return [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in values.items()]


def has_crashed(directory: Path) -> bool:
    """Return whether the node in `directory` has exited without being asked to."""
    # In this order: a node that stops cleanly removes its run file before it exits.
    return not pidfile.PidFile(directory / "node.pid").runs and (directory / RUN_FILE).exists()


def _python() -> str:
    """The interpreter for nodes. Under uWSGI, `sys.executable` is the web server."""
    if getattr(sys, "frozen", False):  # `sys.executable` would start the application again
        raise ConfigurationError(
            "a frozen application has no Python interpreter to run the nodes",
            hint="Start the nodes separately with `dynamo node start`, and use dynamo.connect",
        )
    executable = Path(sys.executable or "")
    if executable.name.lower().startswith("python") and shutil.which(executable):
        return sys.executable
    versioned = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for prefix in (sys.prefix, sys.base_exec_prefix):
        for name in (versioned, "python3"):
            if shutil.which(interpreter := Path(prefix, "bin", name)):
                return str(interpreter)
    raise ConfigurationError(
        f"cannot find a Python interpreter to run the nodes: sys.executable is "
        f"{sys.executable!r}, and {sys.prefix}/bin has no {versioned}",
        hint="Set sys.executable to the interpreter (in uWSGI: py-sys-executable). In a frozen "
        "application, start the nodes separately with `dynamo node start`, and use dynamo.connect",
    )


def _environment() -> dict[str, str]:
    """Return this process's environment without the variables that would reconfigure a node.

    The child must import the same code as this process, even from an uninstalled checkout.
    """
    environ = {
        name: value for name, value in os.environ.items() if not name.startswith(_NOT_INHERITED)
    }
    if _python() != sys.executable:
        # The host program may have set up the import path itself, as uWSGI's `pythonpath` does.
        # The standard library stays first, so that application modules cannot shadow it.
        paths = [sysconfig.get_path("stdlib"), *filter(os.path.isabs, sys.path)]
        environ["PYTHONPATH"] = os.pathsep.join(paths)
    root = Path(__file__).resolve().parent.parent.parent
    if root.name not in ("site-packages", "dist-packages"):
        paths = [str(root), *filter(None, [environ.get("PYTHONPATH")])]
        environ["PYTHONPATH"] = os.pathsep.join(paths)
    return environ


def _reap_detached() -> None:
    """Reap children that were left running for other users and have since exited."""
    for pid in list(_detached_pids):
        try:
            ended, _ = os.waitpid(pid, os.WNOHANG)
        except ChildProcessError:  # already reaped, or this process is a fork of the parent
            ended = pid
        if ended:
            with suppress(ValueError):  # another thread removed it first
                _detached_pids.remove(pid)


def free_ports(count: int) -> list[int]:
    """Find unused ports outside the kernel's ephemeral range.

    Inside that range, an outgoing connection could take the port of a stopped node and prevent its
    restart. Another program can still bind a port before the node does, so callers must retry.
    """
    low, high = _ephemeral_range()
    candidates = [*range(PORT_LOW, low)] if low - PORT_LOW > 2_000 else [*range(high + 1, 65_536)]
    if len(candidates) < 2_000:
        candidates = [*range(PORT_LOW, 65_536)]
    rng = random.SystemRandom()
    ports: list[int] = []
    while candidates:
        if _is_free(port := candidates.pop(rng.randrange(len(candidates)))):
            ports.append(port)
        if len(ports) == count:
            return ports
    raise NodeFailed(f"found only {len(ports)} free ports on this machine; {count} are needed")


def are_free(ports: list[int]) -> bool:
    """Return whether all these ports are unused."""
    return all(_is_free(port) for port in ports)


def _ephemeral_range() -> tuple[int, int]:
    try:
        low, high = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
    except OSError, ValueError:
        return 49_152, 65_535
    return int(low), int(high)


def _is_free(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
