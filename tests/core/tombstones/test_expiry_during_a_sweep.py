"""A sweep covers only the values that had expired when a replica responded to it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.tombstones import collecting_ring, delete


@pytest.mark.invariant("Y2")
@pytest.mark.parametrize(("ttl_ms", "is_purged"), [(400, True), (900, False)])
def test_value_that_expires_after_a_sweep_waits_for_the_next(ttl_ms: int, is_purged: bool) -> None:
    manual_ring = collecting_ring(3, partitions=1)
    expires_ms = manual_ring.now + ttl_ms
    manual_ring.put("n1", "v", ttl_ms=ttl_ms)
    manual_ring.put("n1", "deleted", key="other")
    delete(manual_ring, "other")  # starts the sweeps
    swept_ms: dict[int, int] = {}

    def hold_purges(source: str, target: str, message: m.Message) -> bool:
        if isinstance(message, m.Sweep):
            swept_ms[message.req] = manual_ring.now
        return isinstance(message, m.Bury)

    manual_ring.hold = hold_purges
    while not manual_ring.held:
        assert manual_ring.now < 3_000
        manual_ring.run(10)
    leader, replica, request = manual_ring.held[0]
    assert (expires_ms < swept_ms[request.sweep]) == is_purged
    assert manual_ring.read(replica) == []
    row = [manual_ring.storage_key(), manual_ring.record(replica)[:CHECKSUM_BYTES]]
    manual_ring.flying.append((leader, replica, replace(request, mark=1, rows=[row])))
    manual_ring.run(1)
    assert manual_ring.values(replica) == ([] if is_purged else ["v"])
