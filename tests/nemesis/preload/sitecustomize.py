"""Imported automatically by every process of a run, to route connections through `links`.

A connection to 127.0.0.1:7001 goes to 127.1.S.1:7001 instead, where S identifies the source: 3 for
node n3, and NEMESIS_SOURCE for clients. Each pair thus has its own proxy, although every node has a
single address and neither nodes nor clients have a proxy setting.
"""

import os
import sys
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
    from dynamo.storage.engines import has_rocksdb
    from dynamo.storage.sqlite import corruption, store

    store.LOG_BYTES = store.database.CACHE_BYTES = 256 << 10
    corruption.VERIFIED_BYTES_MAX = 512 << 10
    if has_rocksdb():
        from dynamo.storage import database

        database.MEMTABLE_BYTES = 256 << 10
        database.BLOCK_CACHE_BYTES = 64 << 10


if source := _source():
    zmq.Socket.connect = _detour(zmq.Socket.connect, source)
    if "NEMESIS_SOURCE" not in os.environ:
        _shrink_caches()
