"""What `health` says after restores that involve several nodes, a ring change or corruption."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dynamo.core.base.spaces import ASIDE, OBJECTS
from dynamo.sim import Ring
from tests.support.rings.manual.removed_node import BRIEF
from tests.support.rings.simulated.health import health_of

pytestmark = pytest.mark.thorough

LIVE, DELETED = ([f"{name}{number}" for number in range(12)] for name in ("live", "deleted"))


@contextmanager
def filled_ring(**options) -> Iterator[Ring]:
    with Ring(seed=1, gossip_ms=200, **BRIEF, **options) as ring:
        ring.client().put_many(dict.fromkeys(LIVE + DELETED, 1)).check()
        ring.wait_converged()
        yield ring


def back_up(ring: Ring, *names: str) -> dict:
    return {name: ring.world.hosts[name].disk.snapshot() for name in names}


def purge_and_restore(ring: Ring, backups: dict) -> None:
    for key in DELETED:
        ring.client().delete(key)
    ring.advance(5)
    for name, backup in backups.items():
        ring.world.take_back(name, backup, told=False)
    for name in backups:
        ring.world.start(name)


def health(ring: Ring):
    return health_of([host.node for host in ring.world.hosts.values()])


def quarantine_advice(ring: Ring) -> set[tuple[str, str]]:
    """Return the reason and the first option of each finding about quarantined keys."""
    ring.advance(8)
    return {
        (x.what.partition(": ")[2], re.search("--restore|--purge", x.fix)[0])
        for x in health(ring).findings
        if "quarantined" in x.what
    }


def test_keys_that_remain_in_quarantine_after_a_reinstatement_are_not_advised_to_be_restored():
    with filled_ring(nodes=4, partitions=4) as ring:
        purge_and_restore(ring, back_up(ring, "n1", "n2", "n3"))
        assert {option for _, option in quarantine_advice(ring)} == {"--purge"}
        assert len(ring.client().get_many(LIVE).found) == len(LIVE)


def test_keys_of_a_partition_that_has_moved_are_not_called_deleted():
    with filled_ring(nodes=2, n=1, partitions=4) as ring:
        backups = back_up(ring, "n1", "n2")
        ring.change([{"verb": "join", "node": ring.add_node()}])
        purge_and_restore(ring, backups)
        ((reason, _),) = quarantine_advice(ring)
        assert "belong to partitions that other nodes now own" in reason


def test_keys_that_the_current_replica_has_lost_are_advised_to_be_restored():
    with filled_ring(nodes=3, partitions=1) as ring:
        purge_and_restore(ring, back_up(ring, "n1", "n2"))
        ring.world.block("n3", OBJECTS, b"", None, "")
        assert {option for _, option in quarantine_advice(ring)} == {"--restore"}


def test_losing_the_quarantine_of_an_outdated_partition_is_reported():
    with filled_ring(nodes=3, n=2, partitions=1) as ring:
        restored, wiped = ring.world.table.owners(0)
        purge_and_restore(ring, back_up(ring, restored))
        ring.world.wipe(wiped)
        ring.advance(3)
        ring.world.block(restored, ASIDE, b"", None, "")
        ring.world.start(wiped)
        ring.advance(8)
        assert "no other node has" in health(ring).sentence


@pytest.mark.parametrize("is_full", [False, True], ids=["with space", "full disks"])
def test_groups_counters_and_expiring_keys_are_reinstated(is_full):
    with filled_ring(nodes=4, partitions=1) as ring:
        kv, replicas = ring.client(), ring.world.table.owners(0)
        for number in range(3):
            kv.group("room").put(number, number)
        kv.counter("visits").increment(5)
        kv.put("lasting", "x" * 2_000, ttl=3_600)
        kv.put("brief", 1, ttl=2)
        ring.wait_converged()
        purge_and_restore(ring, back_up(ring, *replicas))
        for name in replicas:
            ring.world.hosts[name].disk.disk_full = is_full
        ring.advance(4)
        assert all(ring.world.hosts[x].node.trust.taken["no current replica"] for x in replicas)
        assert [entry.value for entry in kv.group("room").range()] == [0, 1, 2]
        assert kv.counter("visits").value == 5
        assert (kv.get("lasting"), kv.get("brief")) == ("x" * 2_000, None)
