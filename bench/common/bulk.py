"""Fills a local ring by writing directly to its stores, which is much faster than puts."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from bench.common.monitor import owners_of, status
from dynamo.bench.engine.pool import Progress
from dynamo.client.encoding.codec import RAW
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.core.base.store import Store
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record
from dynamo.embedded.ring import LocalRing
from dynamo.server.config import load
from dynamo.storage import open_store

BATCH_ROWS = 20_000
REBUILD_S = 600.0


def key_of(number: int) -> str:
    return f"key{number:08d}"


def fill(ring: LocalRing, keys: int, size: int, progress: Progress) -> None:
    """Stop the ring, and give all replicas the rows that puts would have created."""
    owners, payload = owners_of(ring), bytes([RAW]) + b"v" * size
    with _stores(ring) as stores:
        for number in range(keys):
            key = storage_key(full_key(b"default", key_of(number).encode()), len(owners))
            value = (number.to_bytes(16, "big"), 0, 1, 0, payload)
            record = encode_record(key, dvv.encode([(b"bulk" + key[:8], 1, [value])]))
            for name in owners[key[0] << 8 | key[1]]:
                stores[name].put(OBJECTS, key, record)
            if number % BATCH_ROWS == 0:
                progress(f"Loading {keys:,} keys", number / keys)
                for store in stores.values():
                    store.commit()


@contextmanager
def _stores(ring: LocalRing) -> Iterator[dict[str, Store]]:
    """Open the stores of the stopped nodes, and discard their saved Merkle trees."""
    with ExitStack() as stack:
        stores = {}
        for name in ring.nodes:
            ring.stop(name)
            node = load(ring.path / name / "node.toml", {})
            store = open_store(
                node.data_dir, node.durability, node.label, name, monotonic=time.monotonic
            )
            stores[name] = stack.enter_context(closing(store))
            store.delete_range(TREES, b"", None)
        yield stores


def launch(ring: LocalRing, name: str) -> None:
    """Start a node without waiting, because `ring.start` loads the nodes with status polls."""
    ring._processes[name].launch(ring._config_of(name))


def start_all(ring: LocalRing) -> None:
    for name in ring.nodes:
        launch(ring, name)
    for name in ring.nodes:
        ring._processes[name].await_serving()
    ring._await_ready(ring.nodes)


def is_rebuilding(ring: LocalRing) -> bool:
    """Return whether any node is still rebuilding its Merkle trees."""
    replies = status(ring, "roots").values()
    return len(replies) < len(ring.nodes) or any(reply["unknown"] for reply in replies)


def await_trees(ring: LocalRing) -> None:
    deadline = time.monotonic() + REBUILD_S
    while is_rebuilding(ring):
        if time.monotonic() > deadline:
            raise TimeoutError(f"the Merkle trees were not rebuilt within {REBUILD_S:g} s")
        time.sleep(0.5)
