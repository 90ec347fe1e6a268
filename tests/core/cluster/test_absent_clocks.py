"""Nodes that reach each other have one ring time, also while they cannot reach other members."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from dynamo.core.cluster.ringtime import SLACK_MS, RingTime
from dynamo.sim import Ring

NOW_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


@contextmanager
def skewed_ring(**layout: Any) -> Iterator[Ring]:
    """Each node's clock is a second later than that of the previous one."""
    with Ring(seed=1, partitions=4, suspicion_ms=2_000, **layout) as ring:
        start_ms = ring.world.hosts[ring.nodes[0]].wall_ms
        for index, name in enumerate(ring.nodes):
            ring.world.hosts[name].wall_ms = start_ms + 1_000 * index
        ring.advance(3)
        yield ring


def reboot(ring: Ring, name: str) -> None:
    ring.kill(name)
    ring.world.hosts[name].reboot()
    ring.start(name)
    ring.advance(3)


def assert_time_of(ring: Ring, median: str, names: Iterable[str]) -> None:
    """Assert that the ring time of these nodes is the wall clock of `median`."""
    hosts, now_ms = ring.world.hosts, ring.world.now_ms
    errors_ms = {}
    for name in names:
        host = hosts[name]
        ring_ms = host.node.detector.clocks.at(host.clock(now_ms), now_ms + host.wall_ms)
        errors_ms[name] = ring_ms - now_ms - hosts[median].wall_ms
    assert max(map(abs, errors_ms.values())) <= SLACK_MS, errors_ms


@pytest.mark.invariant("L3")
@pytest.mark.parametrize("down", [["n5"], ["n4", "n5"], ["n3", "n4", "n5"]], ids=len)
def test_restarted_nodes_keep_the_ring_time_while_others_are_down(down):
    with skewed_ring(nodes=5) as ring:
        running = [name for name in ring.nodes if name not in down]
        for name in down:
            ring.kill(name)
        for name in running:  # in the end, none has read the missing clocks itself
            reboot(ring, name)
            assert_time_of(ring, "n3", running)


@pytest.mark.thorough
def test_the_clock_of_a_returning_node_replaces_its_relayed_reading():
    with skewed_ring(nodes=5) as ring:
        ring.kill("n5")
        reboot(ring, "n1")
        ring.world.hosts["n5"].wall_ms -= HOUR_MS
        ring.start("n5")
        ring.advance(3)
        assert_time_of(ring, "n2", ring.nodes)


@pytest.mark.thorough
def test_the_clock_of_a_removed_node_counts_on_no_node():
    with skewed_ring(nodes=5) as ring:
        ring.kill("n5")
        reboot(ring, "n1")
        ring.advance(5)
        ring.remove("n5", force=True)
        ring.advance(3)
        assert_time_of(ring, "n2", ["n1", "n2", "n3", "n4"])


@pytest.mark.thorough
def test_both_sides_of_a_network_partition_keep_the_ring_time():
    with skewed_ring(sites={"eu": 3, "us": 2}) as ring:
        names = ring.nodes
        ring.partition(set(names[:3]), set(names[3:]))
        reboot(ring, names[0])
        reboot(ring, names[4])
        assert_time_of(ring, names[2], names)
        ring.heal()
        ring.advance(3)
        assert_time_of(ring, names[2], names)


@pytest.mark.thorough
def test_nodes_agree_on_a_clock_that_jumped_when_only_some_could_read_it():
    with skewed_ring(nodes=5) as ring:
        ring.partition({"n1", "n2"}, {"n3", "n4", "n5"})
        ring.world.hosts["n1"].wall_ms += HOUR_MS
        ring.advance(3)
        ring.kill("n1")
        ring.heal()
        ring.advance(4)
        assert_time_of(ring, "n4", ["n2", "n3", "n4", "n5"])


def test_readings_that_a_suspension_may_have_delayed_are_not_relayed():
    clocks = RingTime()
    clocks.record("n2", NOW_MS, 0, NOW_MS)
    assert clocks.readings(["n2", "n3"], 5, NOW_MS + 5) == {"n2": NOW_MS + 5}
    assert clocks.readings(["n2"], 5, NOW_MS + HOUR_MS) == {}
