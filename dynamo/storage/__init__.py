"""The storage engines: `rocks` and `sqlite` on disk, and `memory`. Start reading at `contract`.

`open_store` picks the engine (see `engines`). The core receives a store and never imports this
package.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from dynamo.storage.contract import (
    DURABILITIES,
    Store,
    StoreCorrupt,
    StoreDamaged,
    StoreDisplaced,
    StoreError,
    StoreFailed,
    StoreLocked,
    StoreMismatch,
    StoreUnusable,
)
from dynamo.storage.engines import AUTO, ENGINES, SQLITE, choose_engine
from dynamo.storage.memory import MemoryStore

__all__ = [
    "DURABILITIES",
    "ENGINES",
    "MemoryStore",
    "Store",
    "StoreCorrupt",
    "StoreDamaged",
    "StoreDisplaced",
    "StoreError",
    "StoreFailed",
    "StoreLocked",
    "StoreMismatch",
    "StoreUnusable",
    "open_store",
]


def open_store(
    path: Path | None,
    durability: str,
    cluster: str,
    node: str,
    *,
    interval_ms: int = 1000,
    monotonic: Callable[[], float] | None = None,
    reserve_bytes: int | None = None,
    engine: str = AUTO,
    cache_bytes: int | None = None,
) -> Store:
    """Open the store of `node` in `cluster`: a database at `path`, or a MemoryStore for "memory".

    `engine` is one of ENGINES. "auto" means that of the directory, and for a new one RocksDB if it
    is installed, or else SQLite.

    `interval_ms` and `monotonic` (a clock in seconds) are needed only for "interval" durability.
    `reserve_bytes` is the free disk space below which `has_free_space` returns False. It defaults
    to 1 GiB, or 5 % of the disk if that is less. `cache_bytes` is the size of the engine's cache.
    Raises StoreError or a subclass, and ValueError for invalid arguments.
    """
    if durability not in DURABILITIES:
        raise ValueError(f"durability must be one of {', '.join(DURABILITIES)}, not {durability!r}")
    if engine not in ENGINES:
        raise ValueError(f"engine must be one of {', '.join(ENGINES)}, not {engine!r}")
    if durability == "memory":
        return MemoryStore()
    if path is None:
        raise ValueError(f'durability "{durability}" needs a data directory')
    if durability == "interval" and (monotonic is None or interval_ms < 1):
        raise ValueError('durability "interval" needs a clock and interval_ms >= 1')
    # Imported here, so that clients and in-memory stores load neither native library.
    arguments = path, durability, cluster, node, interval_ms, monotonic, reserve_bytes, cache_bytes
    if choose_engine(path, engine) == SQLITE:
        from dynamo.storage.sqlite.store import SqliteStore

        return SqliteStore(*arguments)
    from dynamo.storage.rocks import RocksStore

    return RocksStore(*arguments)
