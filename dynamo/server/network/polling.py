"""Waits for input on ZeroMQ sockets and file descriptors with few system calls.

`zmq_poll` queries every socket before and after it blocks, at the cost of a `getpid` and a `poll`
each. Here, a socket is queried only if it has been used since the last query. That is necessary
because the descriptor is edge-triggered, and any operation on the socket can consume the edge.

The query is a `zmq_poll` of that one socket. Reading its EVENTS option takes one system call less,
but more time after a wake-up, because pyzmq looks the option up in an enumeration.
"""

from __future__ import annotations

import select
from collections.abc import Callable, Iterable
from typing import Any

import zmq
from zmq import zmq_poll

IN = int(zmq.POLLIN)
EVENTS = int(zmq.EVENTS)


class Poller:
    """Polls a fixed list of sources, each a ZeroMQ socket or a file descriptor."""

    __slots__ = ("_poll", "_sources", "_unchecked", "mark_used", "was_idle")

    def __init__(self, sources: Iterable[Any]) -> None:
        self._sources: dict[int, Any] = {x if type(x) is int else x.fileno(): x for x in sources}
        self._poll: Any = select.poll()
        for descriptor in self._sources:
            self._poll.register(descriptor, select.POLLIN)
        # Sockets that may have input although their descriptor is not readable.
        self._unchecked: set[Any] = {x for x in self._sources.values() if type(x) is not int}
        # Call this after a send on one of the sockets.
        self.mark_used: Callable[[Any], None] = self._unchecked.add
        self.was_idle = False  # the latest `wait` began with no input known to be waiting

    def has_input(self, socket: Any) -> bool:
        """Whether a frame can be received. Until this is False, `wait` reports the socket again."""
        if zmq_poll([(socket, IN)], 0):
            self._unchecked.add(socket)
            return True
        self._unchecked.discard(socket)
        return False

    def wait(self, timeout_ms: int, others: list[tuple[Any, int]]) -> list[Any]:
        """Return the ready sources in order. `others` are further (socket, events) to wait for.

        A socket may be reported without input, after an internal event such as a new connection.
        """
        if others:
            return self._wait_for_all(timeout_ms, others)
        unchecked = self._unchecked
        if unchecked:
            for socket in tuple(unchecked):
                if not zmq_poll([(socket, IN)], 0):
                    unchecked.remove(socket)
        self.was_idle = not unchecked
        signalled = self._poll.poll(0 if unchecked else timeout_ms)
        if unchecked or len(signalled) != 1:
            return self._ready_sources(dict(signalled))
        source = self._sources[signalled[0][0]]
        if type(source) is not int:
            unchecked.add(source)
        return [source]

    def _ready_sources(self, signalled: dict[int, int]) -> list[Any]:
        ready = []
        for descriptor, source in self._sources.items():
            if descriptor in signalled or source in self._unchecked:
                ready.append(source)
                if type(source) is not int:
                    self._unchecked.add(source)
        return ready

    def _wait_for_all(self, timeout_ms: int, others: list[tuple[Any, int]]) -> list[Any]:
        sources, self.was_idle = self._sources.values(), False
        self._unchecked.update([x for x in sources if type(x) is not int])
        return [x for x, _ in zmq_poll([(x, IN) for x in sources] + others, timeout_ms)]
