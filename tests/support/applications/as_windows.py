"""Runs command lines in one process, on Windows or in an imitation of it.

`python -m tests.support.applications.as_windows` reads a JSON list of lines, and prints the exit
code and the output of each. A line that starts with "complete" requests tab completion.
"""

from __future__ import annotations

import io
import json
import os
import shlex
import sys
import traceback
from contextlib import redirect_stderr, redirect_stdout
from importlib import import_module
from types import SimpleNamespace
from unittest import mock

MISSING_MODULES = ("fcntl", "grp", "pwd", "resource", "rocksdict", "termios")
MISSING_NAMES = {
    "os": "fchmod fchown fork geteuid getuid mkfifo register_at_fork statvfs sysconf uname "
    "O_DIRECTORY O_NOFOLLOW O_NONBLOCK",
    "select": "epoll poll",
    "signal": "SIGCONT SIGHUP SIGSTOP",
    "time": "clock_gettime_ns CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME",
}
# These choose their implementation when they are imported, and must choose that of Linux.
LIBRARIES = "asyncio click concurrent.futures.thread ctypes pathlib pydoc random rich.console "
LIBRARIES += "shutil socketserver subprocess tempfile uuid zmq"
CRASHED = -1


def imitate() -> None:
    """Hide what Windows lacks from the modules that are imported later."""
    if os.name == "nt":
        return
    for name in LIBRARIES.split():
        import_module(name)
    for name in {"pathlib", "pathlib._local", "shutil", "subprocess"} & sys.modules.keys():
        sys.modules[name].os = SimpleNamespace(**vars(os))
    sys.modules.update(dict.fromkeys(MISSING_MODULES))
    for module, names in MISSING_NAMES.items():
        for name in names.split():
            vars(import_module(module)).pop(name, None)
    os.name = "nt"


def run(line: str) -> tuple[int, str]:
    from dynamo.cli.command_table import COMPLETE
    from dynamo.cli.main import main

    words, variables = shlex.split(line), {}
    if words[0] == "complete":
        variables = {COMPLETE: "bash_complete", "COMP_WORDS": line}
        variables["COMP_CWORD"] = str(len(words) - 1)
    output = io.TextIOWrapper(io.BytesIO(), "cp1252", write_through=True)  # as in a pipe there
    with redirect_stdout(output), redirect_stderr(output), mock.patch.dict(os.environ, variables):
        try:
            code = main(words)
        except Exception:
            traceback.print_exc()
            code = CRASHED
    return code, output.buffer.getvalue().decode("cp1252", "replace")


if __name__ == "__main__":
    imitate()
    print(json.dumps({line: run(line) for line in json.load(sys.stdin)}))
