"""Resolves host names and diagnoses connection failures in the background.

ZeroMQ resolves names in its only I/O thread, so a slow DNS server would stall every connection of
the process. Here each lookup has its own thread, and ZeroMQ receives only IP addresses.

  DNS1 `look` never blocks. It returns the current result, and callers poll it.
  DNS2 An address has at most one lookup in progress, and the whole process shares the result.
  DNS3 A lookup cannot be cancelled. After `PATIENCE_MS` it is reported as failed and stops
       delaying other lookups, but a late result is still used.
  DNS4 A forked child starts with no lookups or results, because it inherits no threads.

A name can have several addresses, such as 127.0.0.1 and ::1 for `localhost`. All are tried in
parallel, and the first to accept a connection is used.
"""

from __future__ import annotations

import errno
import os
import selectors
import socket
import threading
import time
from contextlib import ExitStack
from typing import Any

PATIENCE_MS = 5_000
SEARCHES_MAX = 16  # concurrent lookups younger than PATIENCE_MS
THREADS_MAX = 128  # including overdue lookups
LEADS_MAX = 1_024  # cached results
KNOCK_MS = 2_000  # time for a machine to accept or refuse a connection
PLACES_MAX = 8  # addresses tried per name

_NO_SUCH_NAME = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))
_SILENT = "no response: the machine may be down or behind a firewall"
_TROUBLES = {
    0: (
        "the port is open, but the handshake failed: it is not a node's client port, or the "
        "access key is missing or wrong"
    ),
    errno.ECONNREFUSED: "nothing is listening on this port (connection refused)",
    errno.ETIMEDOUT: _SILENT,
}


class Lead:
    """The result of looking up one host:port."""

    __slots__ = (
        "began_ms",
        "done",
        "ended_ms",
        "knocks",
        "open",
        "place",
        "places",
        "thread",
        "trouble",
        "unknown",
    )

    def __init__(self, knocks: bool = False) -> None:
        self.began_ms = self.ended_ms = _now_ms()
        self.knocks = knocks  # whether it also tries to connect
        self.place = ""  # where to connect, as address:port
        self.open = False  # a connection to `place` was accepted
        self.places: tuple[str, ...] = ()  # all addresses of the name
        self.thread: threading.Thread | None = None  # runs the lookup
        self.trouble = ""  # why connections fail, if known
        self.unknown = False  # there is no such host name
        self.done = False  # set last, so a reader that sees it sees all the other fields


def is_name(address: str) -> bool:
    """Whether the host of a host:port has to be looked up."""
    host = address.rpartition(":")[0]
    if host.startswith("["):
        return False
    try:
        socket.inet_pton(socket.AF_INET, host)
    except OSError:
        return True
    return False


class Names:
    """Cached lookup results, and the lookups in progress."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._lock = threading.RLock()  # a signal handler may re-enter `look`
        self._leads: dict[str, Lead] = {}  # the latest finished lookup per address
        self._searches: dict[str, Lead] = {}

    def look(self, address: str, age_ms: int, knocks: bool = False) -> Lead:
        """Return a result for host:port that is at most `age_ms` old.

        If there is none, start a lookup and return a result that is not `done`. With `knocks`, the
        result also explains why connections fail.
        """
        since_ms = _now_ms() - age_ms
        with self._lock:
            lead = self._leads.get(address)
            if lead is not None and lead.ended_ms >= since_ms and lead.knocks >= knocks:
                return lead
            search = self._searches.get(address)
            # A lookup without a live thread never started: Ctrl-C can interrupt any line.
            if search is not None and search.thread is not None and search.thread.is_alive():
                return _so_far(address, search)
            search = Lead(knocks)
            if not self._has_room(address, search.began_ms):
                return _so_far(address, search)
            search.thread = thread = threading.Thread(
                target=self._search, args=(address, search), name=f"dynamo {address}", daemon=True
            )
            self._searches[address] = search
        try:
            thread.start()
        except RuntimeError:  # an exiting process cannot start threads
            self._search(address, search)
        return search if search.done else _so_far(address, search)

    def _has_room(self, address: str, now_ms: int) -> bool:
        patient = [s for s in [*self._searches.values()] if now_ms - s.began_ms < PATIENCE_MS]
        # Resolving a name matters more than diagnosing many unresponsive machines.
        most = SEARCHES_MAX if is_name(address) else SEARCHES_MAX // 2
        return len(patient) < most and len(self._searches) < THREADS_MAX

    def _search(self, address: str, lead: Lead) -> None:
        try:
            _find(address, lead)
        finally:
            with self._lock:
                lead.ended_ms = _now_ms()
                lead.done = True
                lead.thread = None
                self._searches.pop(address, None)
                self._leads.pop(address, None)
                self._leads[address] = lead
                if len(self._leads) > LEADS_MAX:
                    del self._leads[next(iter(self._leads))]


_of_process: list[Names] = []


def shared() -> Names:
    """The process-wide instance."""
    # Some programs fork without running Python's hooks.
    if not _of_process or _of_process[0].pid != os.getpid():
        _of_process[:] = [Names()]
    return _of_process[0]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_of_process.clear)


# --- lookups --------------------------------------------------------------------------------------


def _so_far(address: str, search: Lead) -> Lead:
    """Return the interim result of a lookup that is still running."""
    so_far = Lead()
    if search.places:
        waited_ms = so_far.began_ms - search.began_ms
        so_far.trouble = _SILENT if waited_ms >= KNOCK_MS // 4 else ""
    elif is_name(address):
        so_far.trouble = "its host name is still being resolved"
    return so_far


def _find(address: str, lead: Lead) -> None:
    host, _, port = address.rpartition(":")
    try:
        found = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        lead.knocks = True  # there is no address to connect to
        lead.unknown = error.errno in _NO_SUCH_NAME
        why = str(error.strerror).lower()
        lead.trouble = f"its host name cannot be resolved ({why})"
        if lead.unknown:
            lead.trouble = f"unknown host name {host!r}"
        return
    except (OSError, ValueError) as error:  # ValueError: too long, or two consecutive dots
        lead.knocks = True
        lead.unknown = isinstance(error, ValueError)
        lead.trouble = f"{host!r} is not a valid host name" if lead.unknown else str(error)
        return
    places = {_shown(where): (family, where) for family, _, _, _, where in found}
    lead.places = tuple(places)
    lead.place = lead.places[0]
    if lead.knocks or len(places) > 1:
        lead.place, number = _knock(dict(list(places.items())[:PLACES_MAX]))
        lead.open = number == 0
        lead.trouble = _TROUBLES.get(number) or f"unreachable ({os.strerror(number).lower()})"


def _shown(where: tuple[Any, ...]) -> str:
    host, port = where[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _knock(places: dict[str, tuple[int, tuple[Any, ...]]]) -> tuple[str, int]:
    """Return the first address that accepts a connection and 0, or else the first and an errno."""
    failed: dict[str, int] = {}
    with ExitStack() as opened:
        poll = getattr(selectors, "PollSelector", selectors.SelectSelector)()
        trying: dict[int, tuple[str, socket.socket]] = {}
        for place, (family, where) in places.items():
            try:
                knocking = opened.enter_context(socket.socket(family, socket.SOCK_STREAM))
            except OSError as error:  # a machine without IPv6, or without descriptors
                failed[place] = error.errno or errno.EADDRNOTAVAIL
                continue
            knocking.setblocking(False)
            number = knocking.connect_ex(where)
            if number == 0:
                return place, 0
            if number in (errno.EINPROGRESS, errno.EWOULDBLOCK):
                trying[knocking.fileno()] = place, knocking
                poll.register(knocking, selectors.EVENT_WRITE)
            else:
                failed[place] = number
        until_ms = _now_ms() + KNOCK_MS
        while trying and (left_ms := until_ms - _now_ms()) > 0:
            for key, _ in poll.select(left_ms / 1000):
                place, knocking = trying.pop(key.fd)
                poll.unregister(key.fd)
                failed[place] = knocking.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if failed[place] == 0:
                    return place, 0
    first = next(iter(places))
    # Prefer the most informative cause: a refusal shows that the machine is up.
    numbers = [*failed.values(), *([errno.ETIMEDOUT] if trying else [])]
    refused = errno.ECONNREFUSED in numbers
    return first, errno.ECONNREFUSED if refused else failed.get(first, errno.ETIMEDOUT)


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
