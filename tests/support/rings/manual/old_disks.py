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


def run_until(hand: ManualRing, condition: Callable[[], bool]) -> None:
    for _ in range(200):
        if condition():
            return
        hand.run(50)
    pytest.fail("the condition never held")


def purge(hand: ManualRing, *keys: str) -> None:
    for key in keys:
        delete(hand, key)
    run_until(hand, lambda: not any(hand.row(name, key) for name in hand.names for key in keys))


def restore(hand: ManualRing, name: str, image: list) -> None:
    hand.kill(name)
    hand.stores[name].restore(image)
    hand.stores[name].unclean = False


def outdated_ring(*old: str, nodes: int = 3, has_purged: bool = True) -> ManualRing:
    """A ring that has purged KEYS, and whose `old` nodes are down with disks that hold them."""
    hand = collecting_ring(nodes, partitions=1, gossip_ms=100)
    if has_purged:
        hand.put("n1", "earlier", key="earlier")
        purge(hand, "earlier")
    for key in (*KEYS, "live"):
        hand.put("n1", f"old {key}", key=key)
    images = {name: hand.stores[name].snapshot() for name in old}
    purge(hand, *KEYS)
    for name, image in images.items():
        restore(hand, name, image)
    return hand


def start_apart(hand: ManualRing, *names: str) -> None:
    hand.isolate(*names)
    for name in names:
        hand.start(name)
    hand.run(ALONE_MS)


def write(hand: ManualRing, via: str, value: str, key: str) -> None:
    assert isinstance(hand.put(via, value, key=key, mode=m.BLIND, w=1), m.PutOk)


def ring_with_outdated_rows_on_a_paused_node() -> ManualRing:
    """The last replica of "k" runs on a backup from before that key was deleted and purged."""
    hand = collecting_ring()
    first, _, restored = hand.owners()
    hand.put(first, "deleted")
    store, backup = hand.stores[restored], hand.stores[restored].snapshot()
    delete(hand)
    hand.run(10 * QUIET_MS)
    assert not any(rows(hand).values())
    hand.kill(restored)
    store.restore(backup)
    store.disk_exhausted = True
    hand.start(restored)
    hand.run(3 * QUIET_MS)
    return hand
