"""A drill does not cause failures for which it would then blame the health checks."""

from __future__ import annotations

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.sim import Ring
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs.drill import PUT, Call, Drill

pytestmark = pytest.mark.thorough

LIMIT_MS = 5_000


def test_calls_that_overload_a_node_together_are_retried_one_at_a_time() -> None:
    with Ring(nodes=2, partitions=8, pending_bytes_max=1) as ring:
        drill = Drill(ring.world, LIMIT_MS)
        ring.world.network.conditions = NetworkConditions(delay_ms=60, jitter_ms=0)
        calls = {Call(PUT, "", partition): True for partition in range(8)}
        assert drill._call(calls) == calls


def test_a_retry_waits_for_earlier_puts_that_a_replica_has_not_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dynamo.sim.runs.drill.CALL_MS", 50)  # less than they stay in flight
    with Ring(nodes=3, partitions=8, pending_bytes_max=1) as ring:
        drill = Drill(ring.world, LIMIT_MS)
        ring.world.hosts["n3"].disk.disk_full = True
        calls = {Call(PUT, "", partition): True for partition in range(8)}
        assert drill._call(calls) == calls


@pytest.mark.parametrize("is_last_copy", [False, True])
def test_a_disk_is_wiped_unless_it_has_the_last_copy_of_the_cluster_state(
    monkeypatch: pytest.MonkeyPatch, is_last_copy: bool
) -> None:
    with Ring(nodes=2, partitions=1) as ring:
        drill, host = Drill(ring.world, LIMIT_MS), ring.world.hosts["n1"]
        if is_last_copy:
            ring.wipe("n2")
        disk, choices = host.disk, iter(["n1", "wipe"])
        monkeypatch.setattr(drill._rng, "choice", lambda _: next(choices))
        monkeypatch.setattr(drill, "_poll", lambda _: False)
        drill._inject_fault()
        assert (host.disk is disk) == is_last_copy


@pytest.mark.parametrize("is_being_repaired", [False, True])
def test_a_healthy_ring_may_lack_only_a_row_that_anti_entropy_has_just_sent(
    is_being_repaired: bool,
) -> None:
    with Ring(nodes=2, partitions=1, exchange_ms=1_000_000) as ring:
        drill, hosts = Drill(ring.world, LIMIT_MS), ring.world.hosts
        drill._call({Call(PUT, "", 0): True})
        ring.advance(1)
        ((row, _),) = hosts["n2"].disk.scan(OBJECTS)
        hosts["n2"].disk.delete(OBJECTS, row)
        hosts["n2"].disk.commit()
        hosts["n1"].node.stats["exchange_pushed"] += is_being_repaired
        for polls in 1, 2:
            drill._check_replicas(True, {})
            violations = ring.world.oracle.violations
            assert bool(violations) == (polls == 2 or not is_being_repaired)
