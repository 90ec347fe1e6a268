"""A sweep covers only the values that had expired when a replica responded to it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.tombstones import collecting_ring, delete


@pytest.mark.parametrize(("ttl_ms", "is_purged"), [(400, True), (900, False)])
def test_value_that_expires_after_a_sweep_waits_for_the_next(ttl_ms: int, is_purged: bool) -> None:
    hand = collecting_ring(3, partitions=1)
    expires_ms = hand.now + ttl_ms
    hand.put("n1", "v", ttl_ms=ttl_ms)
    hand.put("n1", "deleted", key="other")
    delete(hand, "other")  # starts the sweeps
    swept_ms: dict[int, int] = {}

    def hold_purges(source: str, target: str, message: m.Message) -> bool:
        if isinstance(message, m.Sweep):
            swept_ms[message.req] = hand.now
        return isinstance(message, m.Bury)

    hand.hold = hold_purges
    while not hand.held:
        assert hand.now < 3_000
        hand.run(10)
    leader, replica, request = hand.held[0]
    assert (expires_ms < swept_ms[request.sweep]) == is_purged
    assert hand.read(replica) == []
    row = [hand.storage_key(), hand.record(replica)[:CHECKSUM_BYTES]]
    hand.flying.append((leader, replica, replace(request, mark=1, rows=[row])))
    hand.run(1)
    assert hand.values(replica) == ([] if is_purged else ["v"])
