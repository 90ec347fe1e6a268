"""Imported automatically by every process of a run, to route connections through `links`.

A connection to 127.0.0.1:7001 goes to 127.1.S.1:7001 instead, where S identifies the source: 3 for
node n3, and NEMESIS_SOURCE for clients. Each pair thus has its own proxy, although every node has a
single address and neither nodes nor clients have a proxy setting.
"""

import os
import random
import sys
import time
from pathlib import Path

import zmq

HERE = "tcp://127.0.0.1:"


def _source() -> str:
    configured = os.environ.get("NEMESIS_SOURCE", "")
    name = Path(sys.orig_argv[-1]).parent.name  # .../n3/node.toml
    return configured or (name[1:] if name[:1] == "n" and name[1:].isdigit() else "")


def _detour(connect, source):
    def connect_by_proxy(self, address):
        return connect(self, address.replace(HERE, f"tcp://127.1.{source}.1:"))

    return connect_by_proxy


def _shrink_caches():
    """Make nodes write tables and read them from disk, as they do with more data."""
    from dynamo.storage import contract
    from dynamo.storage.engines import has_rocksdb
    from dynamo.storage.sqlite import corruption, store

    store.LOG_BYTES = 256 << 10
    contract.CACHE_BYTES = 64 << 10
    corruption.VERIFIED_BYTES_MAX = 512 << 10
    if has_rocksdb():
        from dynamo.storage import database

        database.MEMTABLE_BYTES = 256 << 10


def _slowed(read, mean_s):
    def read_slowly(self, key):
        value = read(self, key)
        time.sleep(random.uniform(0, 2 * mean_s))  # meanwhile, a write can outdate the value
        return value

    return read_slowly


def _slow_down_reads(mean_s):
    """Treat nearly every row as uncached, although the load has few keys. Reads end unordered."""
    from dynamo.storage import disk_store
    from dynamo.storage.engines import has_rocksdb
    from dynamo.storage.sqlite.store import SqliteStore

    disk_store.PREFETCHED_SHARE = 0.05
    engines = [SqliteStore]
    if has_rocksdb():
        from dynamo.storage.rocks import RocksStore

        del RocksStore._read_cached
        engines.append(RocksStore)
    for engine in engines:
        engine._read = _slowed(engine._read, mean_s)
        engine._read_in_thread = _slowed(engine._read_in_thread, mean_s)


def _log_only_values(path):
    """Log the only value of each row that a put may replace unseen (see `history.read_calls`)."""
    from dynamo.core.rows.replica import Replica
    from dynamo.core.values import dvv

    is_unchanged_since = Replica.is_unchanged_since
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def logged(replica, storage_key, since_ms):
        is_unchanged = is_unchanged_since(replica, storage_key, since_ms)
        values = dvv.values_of(dvv.decode(replica.obj(storage_key))) if is_unchanged else []
        if len(values) == 1:
            os.write(file, f"{since_ms} {values[0][dvv.PUT_ID].hex()}\n".encode())
        return is_unchanged

    Replica.is_unchanged_since = logged


if source := _source():
    zmq.Socket.connect = _detour(zmq.Socket.connect, source)
    if "NEMESIS_SOURCE" not in os.environ:
        _shrink_caches()
        _log_only_values(os.environ["NEMESIS_ONLY_VALUES"])
        if read_ms := int(os.environ.get("NEMESIS_READ_MS", 0)):
            _slow_down_reads(read_ms / 1000)
