"""The limit of a range read counts only the keys that it returns (I18)."""

import pytest

from dynamo.sim import Ring
from tests.support.rings.simulated.histories import DEFAULTS, delay_repairs


@pytest.mark.invariant("I18")
def test_a_deleted_key_that_a_stale_replica_lists_does_not_shorten_the_result():
    with Ring(3, **DEFAULTS) as ring:
        first, _, stale = ring.world.table.owners(0)
        queue = ring.client(via=first).group("queue")
        for number in range(4):
            queue.put(number, "job", w="all")
        delay_repairs(ring)
        ring.kill(stale)
        queue.delete(0)
        ring.start(stale)
        ring.advance(1)
        assert [entry.key for entry in queue.range(limit=2, r="all")] == [1, 2]
