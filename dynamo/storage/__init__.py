"""The storage engines: `rocks` on disk and `memory`. Start reading at `contract`.

`open_store` picks the engine from the configured durability. The core receives a store and never
imports this package.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from dynamo.storage.contract import (
    DURABILITIES,
    Store,
    StoreDamaged,
    StoreError,
    StoreFailed,
    StoreLocked,
    StoreMismatch,
    StoreUnusable,
)
from dynamo.storage.memory import MemoryStore

__all__ = [
    "DURABILITIES",
    "MemoryStore",
    "Store",
    "StoreDamaged",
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
) -> Store:
    """Open the store of `node` in `cluster`: RocksDB at `path`, or a MemoryStore for "memory".

    `interval_ms` and `monotonic` (a clock in seconds) are needed only for "interval" durability.
    `reserve_bytes` is the free disk space below which `has_free_space` returns False. It defaults
    to 1 GiB, or 5 % of the disk if that is less. Raises StoreError or a subclass, and ValueError
    for invalid arguments.
    """
    if durability not in DURABILITIES:
        raise ValueError(f"durability must be one of {', '.join(DURABILITIES)}, not {durability!r}")
    if durability == "memory":
        return MemoryStore()
    if path is None:
        raise ValueError(f'durability "{durability}" needs a data directory')
    if durability == "interval" and (monotonic is None or interval_ms < 1):
        raise ValueError('durability "interval" needs a clock and interval_ms >= 1')
    # Imported here, so that clients and in-memory stores do not need the native library.
    try:
        from dynamo.storage.rocks import RocksStore
    except ModuleNotFoundError as error:
        if error.name != "rocksdict":
            raise
        raise StoreUnusable(
            f'durability "{durability}" needs RocksDB: run pip install rocksdict on a Python '
            'version that it supports, or choose durability = "memory"'
        ) from None

    return RocksStore(path, durability, cluster, node, interval_ms, monotonic, reserve_bytes)
