"""A manually stepped ring with fast tombstone collection."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from tests.support.rings.manual.base import ManualRing


def collecting_ring(nodes: int = 4, **config) -> ManualRing:
    config = {"timeout_ms_max": 200, "background_timeout_ms": 200, "exchange_ms": 200} | config
    return ManualRing(nodes, **config)


def rows(hand: ManualRing) -> dict[str, int]:
    """Return the number of rows on each running node."""
    return {name: len(list(hand.stores[name].scan(OBJECTS))) for name in hand.nodes}


def delete(hand: ManualRing, key: str = "k", via: str = "") -> bytes:
    """Delete the key's current values, and return the context of the deletion."""
    via = via or hand.owners(key)[0]
    context = hand.context(via, key)
    answer = hand.delete(via, f"end {hand.now}", key=key, mode=m.CAUSAL, context=context)
    assert answer is not None
    assert isinstance(answer, m.PutOk)
    return answer.context
