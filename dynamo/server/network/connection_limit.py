"""Stops accepting connections while the process is short of file descriptors.

Any host that can reach a port can connect, even without an access key, and ZeroMQ closes a silent
connection only after 5 s. Thousands of connections would leave no descriptor for the store's next
flush, which could crash every node of the ring.

    in use      0 ........... 1/2 ........... 3/4 ........... all
    accepted:         all      |   only peers  |   none: reserved for files

The shares apply to the descriptors that the store does not need for its tables, open or not yet.

The margin is wide because a port is blocked only in the next turn, and 40,000 connections per
second can arrive. A limit of 4,096 was enough in a test with three nodes writing 400 kB at a time.

ZeroMQ has no connection limit, and `unbind` closes existing connections. A socket filter therefore
drops new connection attempts in the kernel (socket(7), SO_ATTACH_FILTER), and the remote side
retries automatically. Systems without socket filters have no limit.
"""

from __future__ import annotations

import ctypes
import logging
import os
import socket
import stat
from collections import Counter
from contextlib import suppress

from dynamo.server.monitoring.logs import RateLimitedLog
from dynamo.server.monitoring.metrics import descriptor_limit, open_descriptors

log = logging.getLogger("dynamo.server")

CLIENTS_SHARE, PEERS_SHARE = 1 / 2, 3 / 4
# A few hundred connections can arrive in this time.
CHECK_MS = 20
# The check interval while a port is blocked. Counting many descriptors is slow.
BLOCKED_CHECK_MS = 500
# Up to this share of the limit, open tables may be mistaken for connections. Telling them apart
# takes a system call per descriptor.
UNCOUNTED_TABLES_SHARE = 1 / 64
RATIO_CACHE_MS = 1_000
ATTACH_FILTER, DETACH_FILTER = 26, 27  # Linux SOL_SOCKET options that Python does not define


class _Instruction(ctypes.Structure):
    """One instruction of a filter (linux/filter.h)."""

    _fields_ = (
        ("code", ctypes.c_ushort),
        ("jt", ctypes.c_ubyte),
        ("jf", ctypes.c_ubyte),
        ("k", ctypes.c_uint),
    )


class _Filter(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("steps", ctypes.POINTER(_Instruction)))


_DROP_ALL = _Instruction(6, 0, 0, 0)  # BPF_RET | BPF_K: drop every packet


class ListeningPort:
    """One listening port."""

    __slots__ = ("_listener", "blocked", "name", "share")

    def __init__(self, name: str, listener: socket.socket, share: float) -> None:
        """`share` is the fraction of descriptors in use at which the port is blocked."""
        self.name = name
        self.share = share
        self.blocked = False
        self._listener = listener

    def set_blocked(self, blocked: bool) -> bool:
        """Block or allow new connections. Returns whether the state changed."""
        if self.blocked == blocked:
            return False
        program = bytes(_Filter(1, ctypes.pointer(_DROP_ALL)))
        with suppress(OSError):
            self._listener.setsockopt(
                socket.SOL_SOCKET, ATTACH_FILTER if blocked else DETACH_FILTER, program
            )
            self.blocked = blocked
        return self.blocked == blocked

    def close(self) -> None:
        self._listener.close()


def listener_of(port: int) -> socket.socket | None:
    """A duplicate of this process's listening socket for a TCP port."""
    with suppress(OSError):
        for name in os.listdir("/proc/self/fd"):
            number = int(name)
            with suppress(OSError):
                if stat.S_ISSOCK(os.fstat(number).st_mode):
                    with socket.socket(fileno=os.dup(number)) as candidate:
                        if _listens(candidate, port):
                            return candidate.dup()
    return None


def _listens(candidate: socket.socket, port: int) -> bool:
    return (
        candidate.family in (socket.AF_INET, socket.AF_INET6)
        and bool(candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
        and candidate.getsockname()[1] == port
    )


class ConnectionLimit:
    """Blocks and unblocks ports according to descriptor usage. Call `check` at `due_ms`."""

    def __init__(self, stats: Counter[str]) -> None:
        self._ports: list[ListeningPort] = []
        self._stats = stats
        self._limited_log = RateLimitedLog(log.warning)
        self._open_tables = 0  # at the last count
        self.tables = 0  # the descriptors that are reserved for the store's tables
        self.due_ms = 0
        self._ratio, self._ratio_due_ms = 0.0, 0
        self._open_when_counted = 0  # all descriptors, when `ratio` last counted the tables

    def add(self, name: str, port: int, share: float) -> None:
        """Manage a port on which this process is already listening."""
        if (listener := listener_of(port)) is not None:
            self._ports.append(ListeningPort(name, listener, share))

    def check(self, now_ms: int) -> None:
        """Count the descriptors in use, and block or unblock each port."""
        shut = any(port.blocked for port in self._ports)
        self.due_ms = now_ms + (BLOCKED_CHECK_MS if shut else CHECK_MS)
        limit = descriptor_limit() - self.tables
        self._open_tables = min(self._open_tables, self.tables)
        if not shut and _lowest_free() - self._open_tables < limit * CLIENTS_SHARE:
            return
        try:
            if self.tables - self._open_tables > limit * UNCOUNTED_TABLES_SHARE:
                self._open_tables = _count_open_tables()
            used = open_descriptors() - self._open_tables
        except OSError:  # counting needs a free descriptor
            used = limit
        for port in self._ports:
            full = used >= limit * port.share
            if port.set_blocked(full) and full:
                self._stats["ports_shut"] += 1
                self._limited_log.log(
                    "too many connections: not accepting new ones until file descriptors are free",
                    port.name,
                    now_ms,
                    open=used,
                    limit=limit,
                )

    def ratio(self, now_ms: int) -> float:
        """Return the descriptors in use, relative to the number that blocks the client port."""
        if now_ms >= self._ratio_due_ms and self._ports:
            self._ratio_due_ms = now_ms + RATIO_CACHE_MS
            limit = max(1, descriptor_limit() - self.tables)
            try:
                used = self._count_without_tables(limit)
            except OSError:  # counting needs a free descriptor
                used = limit
            self._ratio = round(used / (limit * CLIENTS_SHARE), 3)
        return self._ratio

    def _count_without_tables(self, limit: int) -> int:
        """Count the descriptors in use. Tables are counted again only after a large change."""
        total = open_descriptors()
        if self.tables and abs(total - self._open_when_counted) > limit * UNCOUNTED_TABLES_SHARE:
            self._open_tables, self._open_when_counted = _count_open_tables(), total
        return max(0, total - min(self._open_tables, self.tables))

    def close(self) -> None:
        for port in self._ports:
            port.close()


def _count_open_tables() -> int:
    count = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            count += os.readlink(f"/proc/self/fd/{name}").endswith(".sst")
    return count


def _lowest_free() -> int:
    """Return the lowest free descriptor, a cheap lower bound on the number in use."""
    try:
        os.close(number := os.dup(2))
        return number
    except OSError:
        return descriptor_limit()
