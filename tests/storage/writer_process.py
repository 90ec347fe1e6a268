"""A process that commits batches until it is killed, and a check of what it leaves."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from dynamo.core.base.spaces import HINTS, OBJECTS

BATCH_ROWS = 7
WRITER = f"""
import sys, time
from pathlib import Path
from dynamo.storage import StoreFailed, open_store

path, durability, act = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
store = open_store(path, durability, "ring", "n1", monotonic=time.monotonic)
first = 1 + max((int(key) for key, _ in store.scan(1)), default=-1)
if act == "hold":
    print("held", flush=True)
    sys.stdin.read()
if act == "limited":
    import resource
    resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, 200_000))
for number in range(first, first + 100_000):
    for row in range({BATCH_ROWS}):
        store.put(0, b"%08d-%d" % (number, row), b"%d" % number * 50)
    store.put(1, b"%08d" % number, b"")
    if act == "stop-before" and number == first + 5:
        print("open", flush=True)
        sys.stdin.read()
    try:
        store.commit()
    except StoreFailed as error:
        print("failed:", error, flush=True)
        sys.exit(3)
    print(number, flush=True)
    if act == "stop-after" and number == first + 5:
        sys.stdin.read()
"""


def start(path: Path, durability: str, act: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", WRITER, str(path), durability, act],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def kill(process: subprocess.Popen[str]) -> list[str]:
    """Kill `process` with SIGKILL and return its unread output."""
    process.send_signal(signal.SIGKILL)
    return process.communicate()[0].splitlines()


def read_until(process: subprocess.Popen[str], last: str) -> list[str]:
    assert process.stdout is not None
    printed: list[str] = []
    while not printed or printed[-1] != last:
        line = process.stdout.readline()
        assert line, f"the writer exited early: {printed[-3:]}"
        printed.append(line.strip())
    return printed


def check_rows(store: Any, confirmed: list[int]) -> set[int]:
    """Check that confirmed batches exist and all are complete. Return the batch numbers."""
    counts: dict[int, int] = {}
    for key, value in store.scan(OBJECTS):
        number = int(key.split(b"-")[0])
        assert value == b"%d" % number * 50
        counts[number] = counts.get(number, 0) + 1
    assert set(counts.values()) <= {BATCH_ROWS}, "a batch was partially applied"
    assert set(counts) == {int(key) for key, _ in store.scan(HINTS)}
    assert set(confirmed) <= set(counts), "a confirmed batch is missing"
    return set(counts)
