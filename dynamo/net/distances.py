"""Gives distant nodes the time that a new connection to them takes.

An authenticated connection and one request take about six round trips, which can exceed a timeout
that suits a nearby node. ZeroMQ does not show whether a handshake is progressing, but a running
node greets every TCP connection, and the delay of that greeting measures its distance, even through
a tunnel. A node that is down or paused sends none, and so gets little or no more time.
"""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Collection, Iterable
from contextlib import suppress

from dynamo.net.tcp_probe import PROBES_MAX, begin_connection

POLL_MS = 10
PROBE_AFTER_S = 0.05  # a node that responds sooner is not probed
GREETING_S_MIN = 0.03  # shorter delays are ordinary scheduling noise
# A greeting takes two round trips, but only half of one from a proxy that connects in advance.
GREETINGS_PER_REQUEST = 8
EXTRA_S_MAX = 8.0
PLACES_MAX = 4_096


class Distances:
    """The delay of each node's latest greeting, by IP address and port. Threads may share it."""

    def __init__(self) -> None:
        self._greeting_s: dict[str, float] = {}

    def record(self, place: str, greeting_s: float) -> None:
        """Record the delay of a greeting, or 0 if there was none."""
        if greeting_s < GREETING_S_MIN:
            self._greeting_s.pop(place, None)
        elif place in self._greeting_s or len(self._greeting_s) < PLACES_MAX:
            self._greeting_s[place] = greeting_s

    def longest_s(self) -> float:
        """Return the delay of the most distant node's greeting."""
        return min(max(self._greeting_s.copy().values(), default=0.0), EXTRA_S_MAX)

    def extra_s(self, places: Iterable[str]) -> float:
        """Return the time to add to the timeout of a request to these nodes."""
        greeting_s = max((self._greeting_s.get(place, 0.0) for place in places), default=0.0)
        return min(GREETINGS_PER_REQUEST * greeting_s, EXTRA_S_MAX)


class GreetingProbes:
    """Measures the distance of the nodes that are slow to respond to one request."""

    def __init__(self, distances: Distances) -> None:
        self._distances = distances
        self._begin_at = time.monotonic() + PROBE_AFTER_S
        self._open: dict[str, tuple[socket.socket, float]] = {}
        self._probed: set[str] = set()
        self._polled_at = 0.0
        self.greeted: set[str] = set()

    @property
    def needs_polling(self) -> bool:
        return bool(self._open) or not self._probed

    def poll(self, silent: Collection[str]) -> float:
        """Probe the nodes that have not responded, and return the time to add to the timeout."""
        now = time.monotonic()
        for place in silent if now >= self._begin_at else ():
            if place not in self._probed and len(self._open) < PROBES_MAX:
                self._probed.add(place)
                with suppress(OSError, ValueError):  # no IPv6 here, or no descriptor left
                    self._open[place] = begin_connection(place)[0], now
        for place, (connection, began) in list(self._open.items()):
            if (has_greeted := _has_greeted(connection)) is not None:
                self._distances.record(place, self._polled_at - began if has_greeted else 0.0)
                self._open.pop(place)[0].close()
                if has_greeted:
                    self.greeted.add(place)
        self._polled_at = now  # a lower bound on arrival times, so that a stall adds no distance
        extra_s = self._distances.extra_s(silent)
        if self._open.keys().isdisjoint(silent):
            return extra_s
        return max(extra_s, self._distances.longest_s())  # they may be as far as the others

    def give_up(self) -> None:
        """Forget the distance of the nodes that have not greeted, because they have failed."""
        for place in self._open:
            self._distances.record(place, 0.0)

    def close(self) -> None:
        for connection, _ in self._open.values():
            connection.close()


def _has_greeted(connection: socket.socket) -> bool | None:
    """Return whether the other side has sent anything, or None if it still may."""
    try:
        return bool(connection.recv(64))
    except OSError as error:
        is_pending = isinstance(error, BlockingIOError) or error.errno == errno.ENOTCONN
        return None if is_pending else False
