"""`add_reader` for an event loop that lacks it, as the default loop on Windows does.

A thread waits for the descriptors. The callbacks run in the loop, and the thread pauses until they
have, because a descriptor stays readable until then.
"""

from __future__ import annotations

import asyncio
import select
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

CHECK_S = 1.0  # how often the thread checks whether the loop was closed


class ReaderThread:
    """Watches descriptors for one loop. Call its methods in that loop's thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._readers: dict[int, tuple[Callable[[str], None], str]] = {}
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        self._wakeup_writer.setblocking(False)
        self._dispatched = threading.Event()
        self._is_closed = False
        threading.Thread(target=self._run, name="dynamo reader", daemon=True).start()

    def add_reader(self, descriptor: int, callback: Callable[[str], None], argument: str) -> None:
        self._readers[descriptor] = callback, argument
        self._wake()

    def remove_reader(self, descriptor: int) -> None:
        self._readers.pop(descriptor, None)
        self._wake()

    def close(self) -> None:
        """End the thread."""
        self._is_closed = True
        self._dispatched.set()
        self._wake()

    def _wake(self) -> None:
        with suppress(OSError):  # a wakeup is pending, or the thread has ended
            self._wakeup_writer.send(b"\0")

    def _run(self) -> None:
        # RuntimeError means that the loop was closed after the check.
        with self._wakeup_writer, self._wakeup_reader, suppress(RuntimeError):
            while not self._is_over():
                if ready := self._select():
                    self._dispatched.clear()
                    self._loop.call_soon_threadsafe(self._dispatch, ready)
                    while not (self._is_over() or self._dispatched.wait(CHECK_S)):
                        pass
        self._readers.clear()

    def _is_over(self) -> bool:
        return self._is_closed or self._loop.is_closed()

    def _select(self) -> list[int]:
        wakeup = self._wakeup_reader.fileno()
        try:
            ready = select.select([wakeup, *self._readers.copy()], [], [], CHECK_S)[0]
        except OSError:  # a descriptor was removed and closed meanwhile
            ready = select.select([wakeup], [], [], CHECK_S)[0]
        if wakeup in ready:
            self._wakeup_reader.recv(4096)
            ready.remove(wakeup)
        return ready

    def _dispatch(self, ready: list[int]) -> None:
        try:
            for descriptor in ready:
                if (reader := self._readers.get(descriptor)) is not None:
                    reader[0](reader[1])
        finally:
            self._dispatched.set()
