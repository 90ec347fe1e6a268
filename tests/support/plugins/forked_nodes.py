"""A pytest plugin that starts node processes by forking, instead of running a new interpreter.

A node spends most of its startup importing modules, and the tests start thousands of nodes. On
Linux, `subprocess.Popen` therefore passes `python -m dynamo node start` to a `fork_server`. The
node is still a child of the test process, with the requested environment, directory and files.

Nodes that other processes start, such as those of the manual's commands, run a new interpreter. So
do all nodes with `--no-fork-server`, which `.ci/newest` uses.
"""

from __future__ import annotations

import ctypes
import inspect
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

PR_SET_CHILD_SUBREAPER = 36
PROGRAM = Path(__file__).with_name("fork_server.py")
NODE_START = ["-m", "dynamo", "node", "start"]
# The variables that an interpreter reads when it starts. Each combination has its own servers.
STARTUP_VARIABLES = ("PYTHON", "LD_", "LC_", "LANG", "TZ")
HASH_SEEDS = 2  # servers for each combination, so that the nodes of a ring differ in set order
SERVERS_MAX = 16
PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
UNSUPPORTED = ("executable", "preexec_fn", "shell", "gid", "gids", "uid")

execute_child = subprocess.Popen._execute_child


@contextmanager
def adopting_orphans() -> Iterator[None]:
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class ForkServer:
    def __init__(self, interpreter: list[str], cwd: str, env: dict[str, str]) -> None:
        self.connection, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self.process = subprocess.Popen(
                [*interpreter, PROGRAM, str(theirs.fileno()), *NODE_START[1:]],
                cwd=cwd,
                env=env,
                pass_fds=[theirs.fileno()],
                # Pipes, so that the node's streams are not set up as files that can seek.
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )

    def fork(self, request: dict[str, Any], descriptors: list[int]) -> int:
        """Start a node, and return its pid once it is a child of this process."""
        with adopting_orphans():
            socket.send_fds(self.connection, [json.dumps(request).encode()], descriptors)
            # The node sends its pid, and the server sends 0, in either order.
            replies = [self.connection.recv(16) for _ in range(2)]
        if not all(replies):
            raise RuntimeError(f"the fork server has exited: {self.process.communicate()[1]}")
        return max(map(int, replies))

    def close(self) -> None:
        self.connection.close()
        self.process.communicate()


class Launcher:
    def __init__(self) -> None:
        self.pid = os.getpid()
        self.lock = threading.Lock()
        self.servers: dict[str, ForkServer] = {}
        self.launched = 0

    def launch(self, call: dict[str, Any]) -> int | None:
        """Return the pid of a forked node, or None if the call needs a new interpreter."""
        if os.getpid() != self.pid or call["umask"] >= 0 or any(call[x] for x in UNSUPPORTED):
            return None
        words = list(map(str, call["args"])) if isinstance(call["args"], list | tuple) else []
        interpreter = words[: 2 if words[1:2] == ["-P"] else 1]
        rest = words[len(interpreter) :]
        if words[:1] != [sys.executable] or rest[: len(NODE_START)] != NODE_START:
            return None
        env = {name: str(x) for name, x in (call["env"] or os.environ).items()}
        if any(Path(x, "sitecustomize.py").exists() for x in env.get("PYTHONPATH", "").split(":")):
            return None  # such a module injects faults, depending on the node that imports it
        cwd = os.path.abspath(call["cwd"] or ".")
        streams = [call["p2cread"], call["c2pwrite"], call["errwrite"]]
        descriptors = {number: number if x == -1 else x for number, x in enumerate(streams)}
        descriptors |= {x: x for x in call["pass_fds"]}
        request = {name: call[name] for name in ("start_new_session", "process_group")}
        request |= {"arguments": rest[2:], "cwd": cwd, "env": env, "descriptors": [*descriptors]}
        with self.lock:
            return self.server(interpreter, cwd, env).fork(request, [*descriptors.values()])

    def server(self, interpreter: list[str], cwd: str, env: dict[str, str]) -> ForkServer:
        self.launched += 1
        if "-P" in interpreter or not Path(cwd, "dynamo").exists():
            cwd = "/"  # no package is imported from the node's directory
        startup = sorted(item for item in env.items() if item[0].startswith(STARTUP_VARIABLES))
        key = repr((interpreter, cwd, startup, self.launched % HASH_SEEDS))
        self.servers[key] = self.servers.pop(key, None) or ForkServer(interpreter, cwd, env)
        if len(self.servers) > SERVERS_MAX:
            self.servers.pop(next(iter(self.servers))).close()
        return self.servers[key]

    def close(self) -> None:
        while self.servers:
            self.servers.popitem()[1].close()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-fork-server", action="store_true", help="start each node as users do")


def pytest_configure(config: pytest.Config) -> None:
    if sys.platform != "linux" or config.getoption("--no-fork-server"):
        return
    launcher, signature = Launcher(), inspect.signature(execute_child)

    def fork_or_execute(process: subprocess.Popen, *arguments: Any) -> None:
        call = signature.bind(process, *arguments).arguments
        if (pid := launcher.launch(call)) is None:
            execute_child(process, *arguments)
        else:
            process.pid, process._child_created = pid, True
            process._close_pipe_fds(*(call[name] for name in PIPES))

    patch = pytest.MonkeyPatch()
    patch.setattr(subprocess.Popen, "_execute_child", fork_or_execute)
    config.add_cleanup(patch.undo)
    config.add_cleanup(launcher.close)
