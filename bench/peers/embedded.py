"""LMDB and RocksDB in the client's process: a baseline without network or replication."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from bench.common.stores import RunningStore
from bench.peers.servers import absent
from dynamo.bench.engine.drivers import StoreDriver

MAP_BYTES = 4 << 30


class _Embedded(StoreDriver):
    """Serves as both launcher and driver, since there is no server."""

    package = ""

    def __init__(self, folder: str = "", synced: bool = False) -> None:
        self._folder, self._synced = folder, synced

    def missing(self) -> str:
        return absent([], [(self.package, self.package)])

    @contextmanager
    def start(self, nodes: int, durability: str, options: dict[str, Any]) -> Iterator[RunningStore]:
        synced = durability == "fsync"
        guarantee = f"{'synced' if synced else 'written'} locally, without network or replication"
        with tempfile.TemporaryDirectory(prefix=f"bench-{self.package}-") as folder:
            yield RunningStore(self.spec(folder=folder, synced=synced), guarantee)


class Lmdb(_Embedded):
    """One environment, a transaction per operation."""

    package = "lmdb"

    async def connect(self) -> None:
        import lmdb

        self._env = lmdb.open(self._folder, map_size=MAP_BYTES, sync=self._synced)

    async def read(self, key: str) -> list[bytes]:
        with self._env.begin() as transaction:
            value = transaction.get(key.encode())
        return [] if value is None else [value]

    async def update(self, key: str, value: bytes) -> None:
        with self._env.begin(write=True) as transaction:
            transaction.put(key.encode(), value)

    async def delete(self, key: str) -> None:
        with self._env.begin(write=True) as transaction:
            transaction.delete(key.encode())

    async def close(self) -> None:
        self._env.close()


class Rocks(_Embedded):
    """One database, a write per operation."""

    package = "rocksdict"

    async def connect(self) -> None:
        from rocksdict import Options, Rdict, WriteOptions

        self._db = Rdict(self._folder, Options(raw_mode=True))
        self._options = WriteOptions()
        self._options.sync = self._synced

    async def read(self, key: str) -> list[bytes]:
        value = self._db.get(key.encode())
        return [] if value is None else [value]

    async def update(self, key: str, value: bytes) -> None:
        self._db.put(key.encode(), value, write_opt=self._options)

    async def delete(self, key: str) -> None:
        self._db.delete(key.encode(), write_opt=self._options)

    async def close(self) -> None:
        self._db.close()
