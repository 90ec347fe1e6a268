"""Standard output and error for servers, which must keep serving while nothing reads their log.

    logging, warnings, tracebacks ──▶ sys.stderr ──▶ bounded queue ──▶ a thread ──▶ descriptor 2

Only the thread can block. Making the descriptor non-blocking instead would affect every process
that shares it, such as a shell, and would not help with a file on a stalled disk.

While the log keeps up, a caller waits a few milliseconds at most for its line to be written, so
that even a process that is killed has logged its last line. A full queue drops its oldest lines,
because the latest ones explain an exit. A line in their place gives their number.

The callers and the thread share no lock. The garbage collector can run a finalizer in the thread at
any point, and one that logs waits for the lock of a logging handler, which a caller may hold.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, NoReturn

QUEUE_BYTES_MAX = 1 << 20
WRITE_WAIT_S = 0.005
RETRY_S = 1.0  # after a failed write, so that a recovery is noticed without a further line
# An exit waits for queued lines while the reader takes one per `EXIT_STALL_S`, up to `EXIT_WAIT_S`.
EXIT_STALL_S, EXIT_WAIT_S = 1.0, 5.0
DROPPED = "dropped log lines, because the log was full or was not being read"

# Returns the line that reports a number of dropped lines.
Notice = Callable[[int], str]


def _plain_notice(count: int) -> str:
    return f"{DROPPED} count={count}"


class _Signal:
    """Wakes one waiting thread, or the next one that waits. Unlike an `Event`, it has no lock."""

    def __init__(self) -> None:
        self._tokens: SimpleQueue[bool] = SimpleQueue()

    def notify(self) -> None:
        if self._tokens.empty():
            self._tokens.put(True)

    def wait(self, timeout_s: float | None) -> bool:
        with suppress(Empty):
            return (timeout_s is None or timeout_s > 0) and self._tokens.get(timeout=timeout_s)
        return False


class LogQueue(io.RawIOBase):
    """A binary stream that a thread copies to a descriptor. Each write should be whole lines."""

    def __init__(self, descriptor: int, notice: Notice | None = _plain_notice) -> None:
        self.notice = notice
        self.dropped_lines = 0
        self._descriptor = descriptor
        self._reported_lines = 0
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._is_writing = False
        self._is_mid_line = False  # the descriptor has taken only the start of a line
        self._blocked_since: float | None = None
        self._added, self._written = _Signal(), _Signal()
        threading.Thread(target=self._run, name="log writer", daemon=True).start()

    @property
    def blocked_s(self) -> float:
        """How long the descriptor has been blocking or failing, or 0 if the last write worked."""
        since = self._blocked_since
        return 0.0 if since is None else time.monotonic() - since

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        lines = bytes(data)
        size = len(lines)
        if sys.is_finalizing():  # the thread has been stopped
            return size
        keeps_up = self._is_idle()
        self._queue.append(lines)
        self._queued_bytes += size
        while self._queued_bytes > QUEUE_BYTES_MAX and len(self._queue) > 1:
            self._drop(self._take())
        self._added.notify()
        if keeps_up:
            self._wait_until_idle(WRITE_WAIT_S, WRITE_WAIT_S)
        return size

    def drain(self) -> None:
        """Wait for the queued lines to be written, unless the reader has stopped or is too slow."""
        self._wait_until_idle(EXIT_WAIT_S, EXIT_STALL_S)

    def _wait_until_idle(self, total_s: float, stall_s: float) -> None:
        deadline = time.monotonic() + total_s
        while not self._is_idle():
            if not self._written.wait(min(stall_s, deadline - time.monotonic())):
                return

    def _is_idle(self) -> bool:
        return not self._queue and not self._is_writing

    def _take(self) -> bytes:
        """Remove and return the oldest lines, or b"" if there are none."""
        try:
            lines = self._queue.popleft()
        except IndexError:
            return b""
        size = len(lines)  # a call within `-=` would let another thread interrupt it
        self._queued_bytes -= size
        return lines

    def _drop(self, lines: bytes) -> None:
        count = lines.count(b"\n")
        self.dropped_lines += count

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            if not self._queue:
                self._added.wait(None if self._blocked_since is None else RETRY_S)
            self._is_writing = True
            dropped, lines = self.dropped_lines, self._take()
            if not (self._report(dropped) and self._send(lines)):
                self._drop(lines)
            self._is_writing = False
            self._written.notify()

    def _report(self, dropped: int) -> bool:
        """Report the lines that were dropped since the last report. Returns False on an error."""
        if self.notice is not None and dropped > self._reported_lines:
            start = "\n" if self._is_mid_line else ""
            if not self._send(f"{start}{self.notice(dropped - self._reported_lines)}\n".encode()):
                return False
            self._reported_lines = dropped
        return True

    def _send(self, data: bytes) -> bool:
        """Write to the descriptor, however long that takes. Returns False on an error."""
        if self._blocked_since is None:
            self._blocked_since = time.monotonic()
        while data:
            try:
                size = os.write(self._descriptor, data)
            except BlockingIOError:  # another process has made the descriptor non-blocking
                select.select([], [self._descriptor], [])
            except OSError:  # a full disk, or a pipe without a reader
                return False
            else:
                self._is_mid_line, data = not data.endswith(b"\n", 0, size), data[size:]
        self._blocked_since = None
        return True


_queues: dict[str, LogQueue] = {}


def install() -> None:
    """Queue the output to `sys.stdout` and `sys.stderr` from now until the process exits.

    A stream that the program has replaced is left alone.
    """
    for name, notice in (("stdout", None), ("stderr", _plain_notice)):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            stream.flush()
            queue: Any = LogQueue(stream.fileno(), notice)
            _queues[name] = queue
            text = io.TextIOWrapper(queue, stream.encoding, "backslashreplace", line_buffering=True)
            setattr(sys, name, text)
            atexit.register(queue.drain)


def stderr_queue() -> LogQueue | None:
    """Return the queue of `sys.stderr`, if it has one."""
    return _queues.get("stderr")


def exit_now(code: int) -> NoReturn:
    """Exit without running finalizers, once the queued log lines have been written."""
    if (queue := stderr_queue()) is not None:
        queue.drain()
    os._exit(code)
