"""One wrong clock expires nothing early."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.values import dvv
from tests.shortcuts.paths import on_each_read_path, on_each_read_path_of_a_node, on_each_write_path
from tests.shortcuts.rings import connect, first_reader, replicas, steady_ring
from tests.support.rings.manual.clocked import ClockedManualRing
from tests.support.wrong_clocks import (
    HOUR_MS,
    SLOW_OR_FAST,
    TTL_S,
    assert_safe_times,
    stored_values,
)


def shift_clock(ring, name, error_ms):
    ring.world.hosts[name].wall_ms += error_ms
    ring.advance(2)


@on_each_write_path
@SLOW_OR_FAST
@pytest.mark.parametrize("wrong", [0, 1], ids=["primary", "replica"])
def test_ttl_starts_at_the_later_of_two_clocks(path, wrong, error_ms):
    with steady_ring(nodes=2) as ring:
        kv, names = connect(ring), replicas(ring)
        kv.bucket("cache").set_properties(ttl=TTL_S)
        shift_clock(ring, names[wrong], error_ms)
        written_ms = ring.correct_ms()
        with path.taken(names[0]):
            assert not path.put(kv, "own ttl", ttl=TTL_S)
        with path.taken(names[0]):
            assert not path.put(kv.bucket("cache"), "default ttl")
        for name in names:
            assert_safe_times(ring, name, written_ms)
        shift_clock(ring, names[wrong], -error_ms)
        assert (path.get(kv), path.get(kv.bucket("cache"))) == ({"own ttl"}, {"default ttl"})


@on_each_write_path
@SLOW_OR_FAST
def test_ttl_is_exact_with_three_clocks(path, error_ms):
    with steady_ring() as ring:
        primary = replicas(ring)[0]
        shift_clock(ring, primary, error_ms)
        kv, written_ms = connect(ring), ring.correct_ms()
        with path.taken(primary):
            assert not path.put(kv, "v", ttl=TTL_S)
        assert_safe_times(ring, primary, written_ms)
        lifetimes_ms = {x[dvv.EXPIRES_MS] - x[dvv.STAMP_MS] for x in stored_values(ring, primary)}
        assert lifetimes_ms == {TTL_S * 1000}


@on_each_read_path
@SLOW_OR_FAST
def test_reader_with_a_wrong_clock_follows_the_ring_time(path, error_ms):
    with steady_ring() as ring:
        kv = connect(ring)
        reader = first_reader(kv)
        assert not path.put(connect(ring), "v", ttl=3)
        shift_clock(ring, reader, error_ms)
        with path.taken(reader):
            assert path.get(kv) == {"v"}
        ring.advance(1.1)
        with path.taken(reader):
            assert path.get(kv) == {None}


@on_each_read_path
def test_read_follows_the_earlier_of_two_clocks(path):
    with steady_ring(nodes=2) as ring:
        kv = connect(ring)
        assert not path.put(connect(ring), "v", ttl=TTL_S)
        shift_clock(ring, first_reader(kv), HOUR_MS)
        with path.taken(first_reader(kv)):
            assert path.get(kv) == {"v"}


@on_each_read_path_of_a_node
def test_reads_after_a_restart_wait_for_a_clock_reading(path):
    manual_ring = ClockedManualRing(3)
    manual_ring.put("n1", "v", ttl_ms=TTL_S * 1000)
    manual_ring.kill("n1")
    manual_ring.ahead_ms["n1"] = HOUR_MS
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Ping)
    manual_ring.start("n1")
    manual_ring.run(30)
    assert manual_ring.nodes["n1"].trust.counts_toward_r(manual_ring.partition())
    assert path.get_from_node(manual_ring, "n1") == []
    assert not path.handled.total()
    manual_ring.heal()
    manual_ring.run(300)
    with path.taken("n1"):
        assert [len(x.values) for x in path.get_from_node(manual_ring, "n1")] == [1, 1]
