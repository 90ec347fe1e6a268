"""A manually stepped ring with fast tombstone collection."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from tests.support.rings.manual.base import ManualRing


def collecting_ring(nodes: int = 4, **config) -> ManualRing:
    config = {"timeout_ms_max": 200, "background_timeout_ms": 200, "exchange_ms": 200} | config
    return ManualRing(nodes, **config)


def rows(manual_ring: ManualRing) -> dict[str, int]:
    """Return the number of rows on each running node."""
    return {name: len(list(manual_ring.stores[name].scan(OBJECTS))) for name in manual_ring.nodes}


def delete(manual_ring: ManualRing, key: str = "k", via: str = "") -> bytes:
    """Delete the key's current values, and return the context of the deletion."""
    via = via or manual_ring.owners(key)[0]
    context = manual_ring.context(via, key)
    answer = manual_ring.delete(
        via, f"end {manual_ring.now}", key=key, mode=m.CAUSAL, context=context
    )
    assert answer is not None
    assert isinstance(answer, m.PutOk)
    return answer.context
