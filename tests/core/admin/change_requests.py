"""Prepares a manually stepped ring for a membership change, and checks refusals."""

from __future__ import annotations

from typing import Any

from dynamo.core.cluster.items import NodeRecord
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.ring_changes import change

JOINER = NodeRecord(1, "127.0.0.1", 1, 2, "")


def refused(manual_ring: ManualRing, via: str, what: str, /, **body: Any) -> tuple[str, str]:
    before = manual_ring.nodes[via].cluster.hash
    ok, reply = change(manual_ring, via, what, **body)
    assert ok == 0, reply
    assert sorted(reply) == ["code", "error", "try"]
    assert manual_ring.nodes[via].cluster.hash == before, "a refused request must change nothing"
    return reply["error"], reply["try"]


def introduce(manual_ring: ManualRing, *names: str, zone: str = "") -> None:
    """Tell every node about nodes that want to join."""
    for node in manual_ring.nodes.values():
        for name in names:
            node.cluster.merge(f"n/{name}", JOINER._replace(zone=zone))


def down(manual_ring: ManualRing, name: str) -> None:
    manual_ring.kill(name)
    manual_ring.run(600)
