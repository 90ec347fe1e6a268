"""A manually stepped ring in which some nodes have disks from before a purge."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.clocked import QUIET_MS
from tests.support.rings.manual.tombstones import collecting_ring, delete, rows

ALONE_MS = 700  # longer than a node waits for its peers
KEYS = ("k", "other")


def run_until(manual_ring: ManualRing, condition: Callable[[], bool]) -> None:
    for _ in range(200):
        if condition():
            return
        manual_ring.run(50)
    pytest.fail("the condition never held")


def purge(manual_ring: ManualRing, *keys: str) -> None:
    for key in keys:
        delete(manual_ring, key)
    run_until(
        manual_ring,
        lambda: not any(manual_ring.row(name, key) for name in manual_ring.names for key in keys),
    )


def restore(manual_ring: ManualRing, name: str, image: list) -> None:
    manual_ring.kill(name)
    manual_ring.stores[name].restore(image)
    manual_ring.stores[name].unclean = False


def outdated_ring(*old: str, nodes: int = 3, has_purged: bool = True) -> ManualRing:
    """A ring that has purged KEYS, and whose `old` nodes are down with disks that hold them."""
    manual_ring = collecting_ring(nodes, partitions=1, gossip_ms=100)
    if has_purged:
        manual_ring.put("n1", "earlier", key="earlier")
        purge(manual_ring, "earlier")
    for key in (*KEYS, "live"):
        manual_ring.put("n1", f"old {key}", key=key)
    images = {name: manual_ring.stores[name].snapshot() for name in old}
    purge(manual_ring, *KEYS)
    for name, image in images.items():
        restore(manual_ring, name, image)
    return manual_ring


def start_apart(manual_ring: ManualRing, *names: str) -> None:
    manual_ring.isolate(*names)
    for name in names:
        manual_ring.start(name)
    manual_ring.run(ALONE_MS)


def write(manual_ring: ManualRing, via: str, value: str, key: str) -> None:
    assert isinstance(manual_ring.put(via, value, key=key, mode=m.BLIND, w=1), m.PutOk)


def ring_with_outdated_rows_on_a_paused_node() -> ManualRing:
    """The last replica of "k" runs on a backup from before that key was deleted and purged."""
    manual_ring = collecting_ring()
    first, _, restored = manual_ring.owners()
    manual_ring.put(first, "deleted")
    store, backup = manual_ring.stores[restored], manual_ring.stores[restored].snapshot()
    delete(manual_ring)
    manual_ring.run(10 * QUIET_MS)
    assert not any(rows(manual_ring).values())
    manual_ring.kill(restored)
    store.restore(backup)
    store.disk_exhausted = True
    manual_ring.start(restored)
    manual_ring.run(3 * QUIET_MS)
    return manual_ring
