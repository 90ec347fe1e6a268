"""Plain puts on a hot key keep their own options, and leave one value across a planned restart."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count

import pytest
from msgspec.structs import replace

import dynamo
import dynamo.sim
from dynamo.core.base import messages as m
from dynamo.core.coordinator.failback import FAILBACK_MS
from dynamo.core.coordinator.put_options import is_satisfied_by
from dynamo.embedded.pidfile import until

pytestmark = pytest.mark.thorough

PLAIN = m.RESERVE | m.PLAIN


def test_a_put_with_sites_is_not_acknowledged_through_a_local_put():
    def in_both_sites(kv):
        with pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout)):
            kv.put("status", "both sites", sites=2)

    def in_one_site(kv):
        kv.put("status", "one site")

    with dynamo.sim.Ring(sites={"eu": 3, "us": 3}, partitions=4) as ring:
        ring.client(site="eu").put("status", "old", sites=2)
        ring.cut_off("us")
        ring.run(*[in_both_sites] * 10, *[in_one_site] * 30, site="eu")
        assert ring.client(site="us")["status"] == "old"


@pytest.mark.parametrize("option", [{"pw": "all"}, {"w": "all", "sloppy": False}], ids=str)
def test_a_put_that_needs_every_replica_is_not_acknowledged_through_another(option):
    def strict(kv):
        with pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout)):
            kv.put("k", "strict", **option)

    with dynamo.sim.Ring(nodes=4, partitions=1) as ring:
        ring.pause(ring.client().put("k", "old", w="all").acked_by[-1])
        ring.run(*[strict, lambda kv: kv.put("k", "plain")] * 10)


@pytest.mark.parametrize(
    "change",
    [{"w": 3}, {"pw": 2}, {"sites": 2}, {"flags": PLAIN | m.DURABLE}, {"flags": PLAIN | m.SLOPPY}],
    ids=str,
)
def test_only_puts_with_equal_options_share_an_outcome(change):
    usual = m.Put(1, 1, b"k", 0, 0, m.AUTO, b"", bytes(16), 0, 0, 0, PLAIN, 0, b"v")
    other = replace(usual, **change)
    assert is_satisfied_by(other, other)
    assert not is_satisfied_by(other, usual)
    assert not is_satisfied_by(usual, other)


@pytest.mark.parametrize("seed", range(4))
def test_the_value_that_remains_has_its_own_ttl(seed):
    def write(ttl, kv):
        kv.put("k", ttl, ttl=ttl)

    with dynamo.sim.Ring(nodes=3, partitions=1, seed=seed) as ring:
        ttls = [None, 100, 10_000] * 4
        ring.run(*(partial(write, ttl) for ttl in ttls[seed:]))
        kv = ring.client()
        assert kv.ttl("k") == (kv["k"] and pytest.approx(kv["k"], abs=10))


@pytest.mark.parametrize(
    ("layout", "restarts"),
    [
        ({"nodes": 3}, [0]),
        ({"nodes": 3}, [0, 0]),
        ({"nodes": 3}, [0, 1, 2]),
        ({"nodes": 5}, [0, 1]),
        ({"sites": {"eu": 3, "us": 3}}, [0]),
    ],
    ids=str,
)
def test_a_planned_restart_leaves_one_value(layout, restarts):
    with dynamo.sim.Ring(**layout, partitions=8, seed=3) as ring:
        replicas, done = ring.client().put("k", "first", w="all").acked_by, []

        def write(number, kv):
            for version in count():
                if done:
                    return
                kv.put("k", f"{number} {version}")

        def restart(_):
            ring.advance(0.1)
            for index in restarts:
                ring.stop(replicas[index])
                ring.advance(0.2)
                ring.start(replicas[index])
                ring.advance(0.4)
            done.append(True)

        ring.run(restart, *(partial(write, number) for number in range(6)))
        ring.wait_converged()
        assert len(ring.client().read("k", r="all").siblings) == 1


def test_a_substitute_coordinates_again_if_the_restarted_primary_fails():
    with dynamo.sim.Ring(nodes=3, partitions=1) as ring:
        primary = ring.client().put("k", 1).acked_by[0]
        ring.stop(primary)
        substitute = ring.client().put("k", 2).acked_by[0]
        ring.start(primary)
        began = ring.now
        ring.client(via=primary).put("k", 3)
        assert ring.client(via=substitute).put("k", 4).acked_by[0] == primary
        ring.kill(primary)
        assert ring.client(via=substitute).put("k", 5).acked_by[0] == substitute
        assert ring.now - began < FAILBACK_MS / 1000
        assert ring.client().read("k").siblings == [5]


@pytest.mark.slow  # on a busy machine, a replica timeout can leave a sibling too
@pytest.mark.net
@pytest.mark.parametrize("engine", ["rocksdb", "sqlite"])
def test_restarting_real_nodes_leaves_one_value(engine):
    puts, done = [], []

    def write(ring, number):
        with ring.client(timeout=10) as kv:
            while not done:
                puts.append(kv.put("k", f"{number} {len(puts)}"))

    def more_puts():
        wanted = len(puts) + 300
        assert until(lambda: len(puts) > wanted, 60)

    with dynamo.local(nodes=3, partitions=8, engine=engine) as ring, ThreadPoolExecutor(6) as pool:
        writers = [pool.submit(write, ring, number) for number in range(6)]
        try:
            for name in ring.nodes:
                more_puts()
                ring.stop(name)
                more_puts()
                ring.start(name)
                ring.wait_converged(timeout=60)
            more_puts()
        finally:
            done.append(True)
        for writer in writers:
            writer.result()
        with ring.client() as kv:
            assert len(kv.read("k", r="all").siblings) == 1
