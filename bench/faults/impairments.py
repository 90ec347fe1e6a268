"""Ways to slow down a server process that the benchmark has started, whatever its language."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from bench.peers.servers import absent

SYNC_MS = 100


@contextmanager
def paused_repeatedly(paused_s: float, running_s: float, pid: int) -> Iterator[None]:
    """Stop and continue a process in turn, as CPU throttling does."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            with paused(pid):
                stop.wait(paused_s)
            stop.wait(running_s)

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextmanager
def paused(pid: int) -> Iterator[None]:
    """Stop a process, which then looks like an unreachable machine."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def slow_disk(pid: int) -> Iterator[None]:
    """Delay each sync by `SYNC_MS`. strace also makes the other system calls a little slower."""
    if missing := absent([("strace", "apt-get install strace")], []):
        raise ValueError(missing)
    calls = "fsync,fdatasync"
    delay = f"inject={calls}:delay_exit={SYNC_MS * 1_000}"
    command = ["strace", "-fqq", "-o", os.devnull, "-e", f"trace={calls}", "-e", delay]
    with subprocess.Popen([*command, "-p", str(pid)], stderr=subprocess.PIPE, text=True) as tracer:
        try:
            yield
        finally:
            has_failed = tracer.poll()
            tracer.terminate()
        if has_failed:
            raise ValueError(f"strace could not slow down the disk: {tracer.communicate()[1]}")


OF_A_PROCESS = {
    "slow disk": slow_disk,
    "slow CPU": partial(paused_repeatedly, 0.09, 0.01),
    "stalls": partial(paused_repeatedly, 1.0, 2.0),
}
