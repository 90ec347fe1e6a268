"""A node that awaits its snapshot removes nothing that the other snapshots may lack."""

from __future__ import annotations

import pytest

from dynamo.core.base import spaces
from dynamo.sim import Ring

pytestmark = pytest.mark.thorough

KEYS = {f"k{number}": number for number in range(20)}
HOLD_S = 90  # several times what each removal takes


def prepare(ring: Ring, name: str) -> None:
    turn = ring.world.hosts[name].node.cluster.turn
    turn.backup_until_ms = turn.now_ms + HOLD_S * 1000


def rows(ring: Ring, name: str, space: int) -> int:
    return len([*ring.world.hosts[name].disk.scan(space)])


def check_kept_until_the_end(ring: Ring, name: str, space: int) -> None:
    count = rows(ring, name, space)
    ring.advance(HOLD_S - 10)
    assert rows(ring, name, space) == count > 0
    ring.advance(HOLD_S)
    assert rows(ring, name, space) == 0


@pytest.mark.parametrize("in_flight", [False, True])
def test_hints_are_kept(in_flight: bool) -> None:
    with Ring(nodes=2, n=1, partitions=8) as ring:
        ring.partition(["n1"], ["n2"])
        ring.advance(10)
        ring.client(via="n1").put_many(KEYS).check()
        ring.heal()
        if in_flight:
            ring.wait(lambda: rows(ring, "n2", spaces.OBJECTS) > 0)
        prepare(ring, "n1")
        check_kept_until_the_end(ring, "n1", spaces.HINTS)


def test_partitions_that_were_handed_over_are_kept() -> None:
    with Ring(nodes=2, n=1, partitions=8) as ring:
        ring.client().put_many(KEYS).check()
        prepare(ring, "n2")
        ring._commit([{"verb": "leave", "node": "n2"}])
        check_kept_until_the_end(ring, "n2", spaces.OBJECTS)


def test_no_node_purges_tombstones() -> None:
    with Ring(nodes=2, n=1, partitions=8, timeout_ms_max=5000) as ring:
        kv = ring.client()
        kv.put_many(KEYS).check()
        for key in KEYS:
            kv.delete(key)
        prepare(ring, "n2")
        check_kept_until_the_end(ring, "n1", spaces.OBJECTS)
