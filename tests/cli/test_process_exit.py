"""`dynamo node stop` waits for all threads of a process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from dynamo.admin.progress import wait_until
from dynamo.cli.nodes.stopping import _ended

pytestmark = pytest.mark.thorough

MAIN_THREAD_EXITS = (
    "import ctypes, os, threading; libc = ctypes.CDLL(None); "
    "threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start(); "
    "libc.syscall({'x86_64': 60, 'aarch64': 93}[os.uname().machine], 0)"
)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_process_has_not_ended_while_one_of_its_threads_is_running() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", MAIN_THREAD_EXITS], stdin=subprocess.PIPE
    ) as child:
        stat = Path(f"/proc/{child.pid}/stat")
        assert wait_until(lambda: ") Z " in stat.read_text(), 30, 0.01)
        assert not _ended(None, child.pid)
        child.stdin.close()
        assert wait_until(lambda: _ended(None, child.pid), 30, 0.01)
