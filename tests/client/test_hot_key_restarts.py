"""Plain puts on a hot key keep their own options, and leave one value across a planned restart."""

from functools import partial
from itertools import count

import pytest

import dynamo
import dynamo.sim
from dynamo.core.coordinator.failback import FAILBACK_MS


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


@pytest.mark.parametrize(
    ("nodes", "restarts"), [(3, [0]), (3, [0, 0]), (3, [0, 1, 2]), (5, [0, 1])], ids=str
)
def test_a_planned_restart_leaves_one_value(nodes, restarts):
    with dynamo.sim.Ring(nodes=nodes, partitions=8, seed=3) as ring:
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
