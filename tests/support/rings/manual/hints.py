"""A manually stepped ring in which a replica is down, so that writes leave hints."""

from __future__ import annotations

from tests.support.rings.manual.base import ManualRing


def spare_of(manual_ring: ManualRing) -> str:
    return next(name for name in manual_ring.names if name not in manual_ring.owners())


def away(nodes: int = 4, **config) -> tuple[ManualRing, str, str]:
    """Return a ring with the last replica of "k" marked down, that replica and its fallback."""
    manual_ring = ManualRing(nodes=nodes, exchange_ms=1_000_000, **config)
    hint_target = manual_ring.owners()[2]
    manual_ring.kill(hint_target)
    manual_ring.run(500)
    return manual_ring, hint_target, spare_of(manual_ring)


def balanced(manual_ring: ManualRing, name: str) -> bool:
    """Return whether every hint created has been delivered or rerouted, or is still pending."""
    node = manual_ring.nodes[name]
    stats, pending = node.stats, sum(node.hints.counts().values())
    done = stats["hints_delivered"] + stats["hints_rerouted"]
    return stats["hints_created"] == done + pending
