"""A manually stepped ring in which a replica is down, so that writes leave hints."""

from __future__ import annotations

from tests.support.rings.manual.base import ManualRing


def spare_of(hand: ManualRing) -> str:
    return next(name for name in hand.names if name not in hand.owners())


def away(nodes: int = 4, **config) -> tuple[ManualRing, str, str]:
    """Return a ring with the last replica of "k" marked down, that replica and its fallback."""
    hand = ManualRing(nodes=nodes, exchange_ms=1_000_000, **config)
    hint_target = hand.owners()[2]
    hand.kill(hint_target)
    hand.run(500)
    return hand, hint_target, spare_of(hand)


def balanced(hand: ManualRing, name: str) -> bool:
    """Return whether every hint created has been delivered or rerouted, or is still pending."""
    node = hand.nodes[name]
    stats, pending = node.stats, sum(node.hints.counts().values())
    done = stats["hints_delivered"] + stats["hints_rerouted"]
    return stats["hints_created"] == done + pending
