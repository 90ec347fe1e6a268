"""The invalidation table through which the only node of a local ring keeps client caches exact.

The table is a file of slots, which all processes share through the kernel's page cache. Each key
hashes to one slot. A slot holds a token: the node's client port and 14 random bytes.

    node     replaces the key's token, and then changes its row
    client   reads the token, and then sends a get. The response is valid while the token is equal

A table counts only while it is locked. The node releases the lock to invalidate all keys, and the
kernel releases it when the node exits for any reason. A file is never locked twice, so no token
outlives a crash that lost writes, and a copy of the file has no effect. Nodes that `dynamo.local`
did not start have no table.

The file is not mapped, because access to a truncated mapping raises SIGBUS.
"""

from __future__ import annotations

import logging
import os
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from zlib import crc32

from dynamo.core.base.spaces import HINTS, OBJECTS, RING
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.server.monitoring.logs import RateLimitedLog
from dynamo.storage import Store

with suppress(ImportError):  # Windows can import this module, but runs no node
    import fcntl

log = logging.getLogger("dynamo.server")

PATH_VARIABLE = "DYNAMO_CACHE_TABLE"  # set by `dynamo.local` for a node that starts alone
SLOTS = 1 << 15
TOKEN_BYTES, PORT_BYTES = 16, 2
RETRY_MS = 250
# How soon a client notices a replaced directory. That is long before a node could start in it.
REOPEN_MS = 10
WARNING_INTERVAL_MS = 3_600_000
# Items of the cluster state that change routinely and do not affect reads: boots, collection marks.
_ROUTINE_ITEMS = b"l/", b"c/"


class _OpenTable:
    """A descriptor that is closed once no thread refers to it."""

    __slots__ = ("file",)

    def __init__(self, file: int) -> None:
        self.file = file

    def __del__(self, close: Callable[[int], None] = os.close) -> None:  # also during shutdown
        close(self.file)

    def token(self, key: bytes) -> bytes:
        try:
            token = os.pread(self.file, TOKEN_BYTES, crc32(key) % SLOTS * TOKEN_BYTES)
            if len(token) == TOKEN_BYTES:  # otherwise the node may not have locked it yet
                try:
                    fcntl.flock(self.file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return token
        except OSError:
            pass
        return b""


class TableReader:
    """A client's side of the table. Threads can share it."""

    def __init__(self, path: Path) -> None:
        self._path = os.fsencode(path)
        self._table: _OpenTable | None = None
        self._reopen_ms = 0

    def token(self, key: bytes, now_ms: int) -> bytes:
        """Return the token of a full key, or b"" if no running node maintains the table."""
        table = self._table
        if table is not None and now_ms < self._reopen_ms and (token := table.token(key)):
            return token
        try:
            self._table = table = _OpenTable(os.open(self._path, os.O_RDONLY))
        except OSError:
            self._table = None
            return b""
        self._reopen_ms = now_ms + REOPEN_MS
        return table.token(key)

    def close(self) -> None:
        """Release the file until the next call."""
        self._table = None


def port_of(token: bytes) -> int:
    """Return the client port of the node that wrote a token."""
    return int.from_bytes(token[:PORT_BYTES], "big")


class CacheTable:
    """The node's side of the table. Any failure withdraws the table and leaves the node running."""

    def __init__(self, path: Path, port: int) -> None:
        self._name = path.name
        self._folder = -1  # a descriptor, because another ring may take over the path
        with suppress(OSError):
            self._folder = os.open(path.parent, os.O_RDONLY)
        self._port = port.to_bytes(PORT_BYTES, "big")
        self._random = random.Random(os.urandom(32))
        self._file = -1
        self._retry_ms = 0
        self._warnings = RateLimitedLog(log.warning, WARNING_INTERVAL_MS)

    def update(self, cluster: ClusterState, now_ms: int) -> None:
        """Between two steps, publish a table if this node serves clients and knows of no other."""
        if cluster.closed is not None:
            self.withdraw()
        elif self._file < 0 and now_ms >= self._retry_ms:
            if cluster.member_names == {cluster.name} and not cluster.peers():
                self._publish(now_ms)
            if self._file < 0:
                self._retry_ms = now_ms + RETRY_MS

    def _publish(self, now_ms: int) -> None:
        try:
            self._unlink()
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            self._file = os.open(self._name, flags, 0o600, dir_fd=self._folder)
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.write(self._file, self._new_token() * SLOTS)
        except OSError as error:
            self.withdraw()
            self._warnings.log(f"client caches are off: {error}", "cache", now_ms)

    def _new_token(self) -> bytes:
        return self._port + self._random.randbytes(TOKEN_BYTES - PORT_BYTES)

    def invalidate(self, key: bytes) -> None:
        """Invalidate the cached responses for a full key."""
        if self._file < 0:
            return
        try:
            written = os.pwrite(self._file, self._new_token(), crc32(key) % SLOTS * TOKEN_BYTES)
        except OSError:
            written = 0
        if written != TOKEN_BYTES:
            self.withdraw()

    def withdraw(self) -> None:
        """Invalidate all cached responses. Clients cache nothing until the next `update`."""
        if self._file >= 0:
            file, self._file = self._file, -1
            with suppress(OSError):
                os.close(file)
            self._unlink()

    def _unlink(self) -> None:
        with suppress(OSError):
            os.unlink(self._name, dir_fd=self._folder)

    def close(self) -> None:
        """Withdraw the table permanently. Call this before the node releases its port."""
        self.withdraw()
        if self._folder >= 0:
            os.close(self._folder)


class InvalidatingStore:
    """A store that invalidates cached responses before any change that could affect them.

    A change of the cluster state, such as a bucket property or a new node, invalidates all keys.
    """

    def __init__(self, store: Store, table: CacheTable) -> None:
        self._store = store
        self._table = table
        # Bound here, because `__getattr__` is too slow for every request.
        self.get, self.write, self.commit = store.get, store.write, store.commit
        self.durability, self.has_free_space = store.durability, store.has_free_space
        self.can_write = store.can_write

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def _before_change(self, space: int, key: bytes) -> None:
        if space in (OBJECTS, HINTS):
            self._table.invalidate(full_key_of(key))
        elif space == RING and not key.startswith(_ROUTINE_ITEMS):
            self._table.withdraw()

    def put(self, space: int, key: bytes, value: bytes) -> None:
        self._before_change(space, key)
        self._store.put(space, key, value)

    def put_many(self, space: int, rows: dict[bytes, bytes]) -> None:
        for key in rows:
            self._before_change(space, key)
        self._store.put_many(space, rows)

    def delete(self, space: int, key: bytes) -> None:
        self._before_change(space, key)
        self._store.delete(space, key)

    def delete_range(self, space: int, start: bytes, end: bytes | None) -> None:
        if space in (OBJECTS, HINTS, RING):
            self._table.withdraw()
        self._store.delete_range(space, start, end)

    def report_losses(self, listener: Callable[[int, bytes, bytes | None], None]) -> None:
        def on_loss(space: int, start: bytes, end: bytes | None) -> None:
            self._table.withdraw()
            listener(space, start, end)

        self._store.report_losses(on_loss)
