"""Resolves host names and diagnoses connection failures in the background.

ZeroMQ resolves names in its only I/O thread, so a slow DNS server would stall every connection of
the process. Here each lookup has its own thread, and ZeroMQ receives only IP addresses.

  DNS1 `lookup` never blocks. It returns the current result, and callers poll it.
  DNS2 An address has at most one lookup in progress, and the whole process shares the result.
  DNS3 A lookup cannot be cancelled. After `LOOKUP_TIMEOUT_MS` it is overdue and stops delaying
       other lookups and commands, but a late result is still used.
  DNS4 A forked child keeps the results, but no lookup in progress, because it inherits no threads.
  DNS5 A name keeps its last addresses until a lookup returns others. Depending on nsswitch.conf,
       glibc reports a DNS outage with the same error as a name that does not exist.

A name can have several addresses, such as 127.0.0.1 and ::1 for `localhost`. All are tried in
parallel, and the first to accept a connection is used.
"""

from __future__ import annotations

import errno
import logging
import os
import selectors
import socket
import threading
import time
from collections.abc import Collection
from contextlib import ExitStack
from itertools import islice
from typing import Any

from dynamo.net.greeting import security_mechanism

log = logging.getLogger("dynamo.dns")
log.addHandler(logging.NullHandler())  # errors name the cause, so commands need not print it too

# After this time, the last addresses are used. Using them at once would miss a node that has moved.
SLOW_MS = 200
LOGGED_MS = 1_000  # a lookup that takes this long is logged as slow
LOOKUP_TIMEOUT_MS = 7_000  # by default, glibc asks the second name server after 5 seconds
POLL_S = 0.005
LOOKUPS_MAX = 16  # concurrent lookups younger than LOOKUP_TIMEOUT_MS
THREADS_MAX = 128  # including overdue lookups
CACHED_MAX = 1_024  # cached results
CONNECT_MS = 2_000  # time for a machine to accept or refuse a connection
GREETING_MS = 200  # time for an open port to show whether it requires an access key
ADDRESSES_MAX = 8  # addresses tried per name

_NO_SUCH_NAME = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))
_SLOW = "its host name is still being resolved by DNS"
_SILENT = "no response: the machine may be down or behind a firewall"
_ERRORS = {
    0: (
        "the port is open, but the handshake failed: it is not a node's client port, or the "
        "access key is missing or wrong"
    ),
    errno.ECONNREFUSED: "nothing is listening on this port (connection refused)",
    errno.ETIMEDOUT: _SILENT,
}

Addresses = dict[str, tuple[int, tuple[Any, ...]]]  # address:port -> family and socket address


class Lookup:
    """The result of looking up one host:port."""

    __slots__ = (
        "address",
        "addresses",
        "began_ms",
        "dns_error",
        "done",
        "ended_ms",
        "error",
        "is_slow",
        "needs_key",
        "open",
        "probe",
        "thread",
        "unknown_host",
    )

    def __init__(self, probe: bool = False) -> None:
        self.began_ms = self.ended_ms = _now_ms()
        self.probe = probe  # whether it also tries to connect
        self.address = ""  # where to connect, as address:port
        self.open = False  # a connection to `address` was accepted
        self.needs_key = False  # its server requires authentication; set only with `probe`
        self.addresses: Addresses = {}  # all addresses of the name
        self.thread: threading.Thread | None = None  # runs the lookup
        self.error = ""  # why connections fail, if known
        self.dns_error = ""  # why the name has no current address; `address` may be an earlier one
        self.is_slow = False
        self.unknown_host = False  # the name is reported as unknown, and has no earlier address
        self.done = False  # set last, so a reader that sees it sees all the other fields

    @property
    def is_awaited(self) -> bool:
        """Whether DNS is slow to give the name's first address, but is not overdue yet."""
        is_pending = self.dns_error == _SLOW and not self.address
        return is_pending and _now_ms() - self.began_ms < LOOKUP_TIMEOUT_MS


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


class Resolver:
    """Cached lookup results, and the lookups in progress."""

    def __init__(self, parent: Resolver | None = None) -> None:
        self.pid = os.getpid()
        self._lock = threading.RLock()  # a signal handler may re-enter `lookup`
        # The latest finished lookup per address.
        self._cache: dict[str, Lookup] = dict(parent._cache) if parent else {}
        self._running: dict[str, Lookup] = {}

    def lookup(self, address: str, age_ms: int, probe: bool = False) -> Lookup:
        """Return a result for host:port that is at most `age_ms` old.

        If there is none, start a lookup and return a result that is not `done`. With `probe`, the
        result also explains why connections fail.
        """
        since_ms = _now_ms() - age_ms
        with self._lock:
            last = self._cache.get(address)
            if last is not None and last.ended_ms >= since_ms and last.probe >= probe:
                return last
            running = self._running.get(address)
            # A lookup without a live thread never started: Ctrl-C can interrupt any line.
            if running is not None and running.thread is not None and running.thread.is_alive():
                return _interim_result(address, running, last)
            running = Lookup(probe)
            if not self._can_start(address, running.began_ms):
                # It has waited for as long as no other lookup has made room.
                running.began_ms = max(x.began_ms for x in [*self._running.values()])
                return _interim_result(address, running, last)
            running.thread = thread = threading.Thread(
                target=self._run,
                args=(address, running, last),
                name=f"dynamo {address}",
                daemon=True,
            )
            self._running[address] = running
        try:
            thread.start()
        except RuntimeError:  # an exiting process cannot start threads
            self._run(address, running, last)
        return running if running.done else _interim_result(address, running, last)

    def _can_start(self, address: str, now_ms: int) -> bool:
        recent = [s for s in [*self._running.values()] if now_ms - s.began_ms < LOOKUP_TIMEOUT_MS]
        # Resolving a name matters more than diagnosing many unresponsive machines.
        most = LOOKUPS_MAX if is_name(address) else LOOKUPS_MAX // 2
        return len(recent) < most and len(self._running) < THREADS_MAX

    def _run(self, address: str, lookup: Lookup, last: Lookup | None) -> None:
        try:
            _resolve(address, lookup, last)
        finally:
            with self._lock:
                lookup.ended_ms = _now_ms()
                lookup.done = True
                lookup.thread = None
                self._running.pop(address, None)
                self._cache.pop(address, None)
                self._cache[address] = lookup
                if len(self._cache) > CACHED_MAX:
                    del self._cache[next(iter(self._cache))]


_instance: list[Resolver] = []


def shared_resolver() -> Resolver:
    """The process-wide instance."""
    # Some programs fork without running Python's hooks.
    if not _instance or _instance[0].pid != os.getpid():
        _instance[:] = [Resolver(*_instance)]
    return _instance[0]


def _after_fork() -> None:
    _instance[:] = [Resolver(*_instance)]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


def await_any_address(addresses: Collection[str]) -> None:
    """Block until one of these hosts has an address, all lookups are done, or they are overdue."""
    until_ms = _now_ms() + LOOKUP_TIMEOUT_MS
    while all(map(is_name, addresses)) and _now_ms() < until_ms:
        lookups = [shared_resolver().lookup(address, LOOKUP_TIMEOUT_MS) for address in addresses]
        if any(x.address for x in lookups) or all(x.done for x in lookups):
            return
        time.sleep(POLL_S)


# --- lookups --------------------------------------------------------------------------------------


def _interim_result(address: str, running: Lookup, last: Lookup | None) -> Lookup:
    """Return the interim result of a lookup that is still running."""
    interim = Lookup()
    waited_ms = interim.began_ms - running.began_ms
    interim.began_ms = running.began_ms
    if running.addresses and not running.dns_error:
        interim.error = _SILENT if waited_ms >= CONNECT_MS // 4 else ""
    elif is_name(address):
        interim.error = running.dns_error or _SLOW
        if waited_ms >= SLOW_MS:
            interim.dns_error = interim.error
            if last is not None:  # DNS5
                interim.address, interim.addresses = last.address, last.addresses
    return interim


def is_unknown_host(error: Exception) -> bool:
    """Whether `getaddrinfo` reports an unknown name, which a DNS outage can also cause."""
    if isinstance(error, socket.gaierror):
        return error.errno in _NO_SUCH_NAME
    return isinstance(error, ValueError)  # too long, or two consecutive dots


def _resolve(address: str, lookup: Lookup, last: Lookup | None) -> None:
    host, _, port = address.rpartition(":")
    try:
        infos = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
        lookup.addresses = {_format_address(where): (family, where) for family, *_, where in infos}
    except (OSError, ValueError) as error:
        if last is not None:  # DNS5
            lookup.addresses = last.addresses
        lookup.unknown_host = is_unknown_host(error) and not lookup.addresses
        lookup.error = lookup.dns_error = _failure_text(host, error, lookup.unknown_host)
    lookup.is_slow = _now_ms() - lookup.began_ms >= LOGGED_MS
    _log_change(host, lookup, last or Lookup())
    if not lookup.addresses:
        lookup.probe = True  # there is no address to connect to
        return
    lookup.address = next(iter(lookup.addresses))
    if lookup.probe or len(lookup.addresses) > 1:
        tried = dict(islice(lookup.addresses.items(), ADDRESSES_MAX))
        lookup.address, number = _connect_first(tried)
        lookup.open = number == 0
        if lookup.open and lookup.probe:
            lookup.needs_key = security_mechanism(lookup.address, GREETING_MS / 1000) == "CURVE"
        lookup.error = _ERRORS.get(number) or f"unreachable ({os.strerror(number).lower()})"
        if lookup.dns_error:
            lookup.error = f"{lookup.dns_error}; at its last address: {lookup.error}"


def _failure_text(host: str, error: OSError | ValueError, is_unknown: bool) -> str:
    if isinstance(error, ValueError):
        return f"{host!r} is not a valid host name"
    if is_unknown:
        return f"unknown host name {host!r}"
    return f"its host name cannot be resolved by DNS ({str(error.strerror or error).lower()})"


def _log_change(host: str, lookup: Lookup, last: Lookup) -> None:
    """Log when the lookups of a name begin to fail or to be slow, and when they recover."""
    if lookup.dns_error:
        if lookup.dns_error != last.dns_error:
            kept = "; keeping its last address" if lookup.addresses else ""
            log.warning("the DNS lookup of %s failed: %s%s", host, lookup.dns_error, kept)
    elif lookup.is_slow and not last.is_slow:
        log.warning("the DNS lookup of %s was slow: a name server may be down", host)
    elif last.dns_error or (last.is_slow and not lookup.is_slow):
        log.info("the DNS lookup of %s works again", host)


def _format_address(sockaddr: tuple[Any, ...]) -> str:
    host, port = sockaddr[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _connect_first(addresses: Addresses) -> tuple[str, int]:
    """Return the first address that accepts a connection and 0, or else the first and an errno."""
    failed: dict[str, int] = {}
    with ExitStack() as opened:
        poll = getattr(selectors, "PollSelector", selectors.SelectSelector)()
        trying: dict[int, tuple[str, socket.socket]] = {}
        for address, (family, sockaddr) in addresses.items():
            try:
                connection = opened.enter_context(socket.socket(family, socket.SOCK_STREAM))
            except OSError as error:  # a machine without IPv6, or without descriptors
                failed[address] = error.errno or errno.EADDRNOTAVAIL
                continue
            connection.setblocking(False)
            number = connection.connect_ex(sockaddr)
            if number == 0:
                return address, 0
            if number in (errno.EINPROGRESS, errno.EWOULDBLOCK):
                trying[connection.fileno()] = address, connection
                poll.register(connection, selectors.EVENT_WRITE)
            else:
                failed[address] = number
        until_ms = _now_ms() + CONNECT_MS
        while trying and (left_ms := until_ms - _now_ms()) > 0:
            for key, _ in poll.select(left_ms / 1000):
                address, connection = trying.pop(key.fd)
                poll.unregister(key.fd)
                failed[address] = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if failed[address] == 0:
                    return address, 0
    first = next(iter(addresses))
    # Prefer the most informative cause: a refusal shows that the machine is up.
    numbers = [*failed.values(), *([errno.ETIMEDOUT] if trying else [])]
    refused = errno.ECONNREFUSED in numbers
    return first, errno.ECONNREFUSED if refused else failed.get(first, errno.ETIMEDOUT)


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
