"""The sites and membership changes of `dynamo.sim.Ring`."""

from __future__ import annotations

from contextlib import suppress

import pytest

import dynamo
from dynamo.admin.ring_change import ChangeFailed
from dynamo.sim import Ring
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.thorough

TWO = {"eu": 3, "us": 3}
DATA = {f"k{number}": number for number in range(20)}


def rows(ring):
    return {name: ring.world.hosts[name].node.replica.keys for name in ring.nodes}


def test_nodes_join_leave_and_are_removed():
    with Ring(nodes=3, partitions=4) as ring, ring.client() as kv:
        kv.put_many(DATA).check()
        assert ring.add_node(zone="b") == "n4"
        assert rows(ring)["n4"] == 0
        plan = ring.change([{"verb": "join", "node": "n4"}])
        assert [node["zone"] for node in plan["nodes"]] == ["", "", "", "b"]
        ring.leave("n1")
        ring.kill("n2")
        ring.remove("n2")
        ring.wait_converged()
        assert rows(ring) == {"n3": 20, "n4": 20}
        assert ring.sites == {"default": ["n3", "n4"]}
        assert ring.client().get_many(DATA).found == DATA
        assert ring.add_node() == "n5"


def test_the_replacement_of_a_killed_node_inherits_its_site():
    with Ring(sites={"eu": 1, "us": 3}, partitions=2) as ring:
        ring.client(site="us").put_many(DATA).check()
        new = ring.add_node("spare")
        ring.kill("n3")
        ring.change([{"verb": "replace", "node": "n3", "by": new}])
        assert ring.sites == {"eu": ["n1"], "us": ["n2", "n4", "spare"]}
        assert rows(ring)["spare"] == 20


def test_the_status_has_the_lag_of_a_cut_off_site():
    with Ring(sites={"eu": 1, "us": 1}, partitions=2) as ring:
        ring.advance(3)
        ring.cut_off("us")
        ring.client()["k"] = 1
        ring.advance(2)
        assert ring.status()["sites"] == ring.sites
        assert 2 <= ring.status()["lag"]["eu"]["us"] < 2.1
        ring.heal()
        ring.wait_converged()
        assert ring.status()["lag"]["eu"]["us"] < 0.1


def test_a_wiped_founder_refills_before_it_serves_after_replicas_were_added():
    """Its initial ownership table lists no other replica to sync with."""
    with Ring(nodes=3, n=1, partitions=4) as ring, ring.client() as kv:
        ring.set_replicas(3)
        kv.put_many(DATA, w=3).check()
        ring.wipe("n1")
        ring.world.held_down.clear()
        ring.world.start("n1")
        replica = ring.world.hosts["n1"].node.replica
        while not all(map(replica.trust.counts_toward_r, range(4))):
            assert not any(map(replica.trust.counts_toward_r, range(4))) or replica.keys
            ring.advance(0.001)
        assert replica.keys == len(DATA)


@pytest.mark.parametrize("seed", range(3))
def test_founders_that_were_wiped_together_sync_again_when_they_reach_the_ring(seed):
    """In memory, they cannot tell this from a first start, and sync under the initial table."""
    with Ring(nodes=3, n=2, partitions=4, seed=seed) as ring, ring.client() as kv:
        ring.set_replicas(3)
        kv.put_many(DATA, w=3).check()
        world, founders = ring.world, ("n1", "n2")
        world.census.is_recreatable = True
        ring.kill("n3")
        for name in founders:
            ring.wipe(name)
        for name in founders:
            del world.held_down[name]
            world.start(name)
        ring.advance(5)
        nodes = [world.hosts[name].node for name in founders]
        assert all(node.trust.serves_any_reads for node in nodes)
        del world.held_down["n3"]
        world.start("n3")
        while any(node.cluster.table.n < 3 for node in nodes):
            ring.advance(0.001)
        assert not any(node.trust.serves_any_reads for node in nodes)
        assert {key: kv.get(key) for key in DATA} == DATA


def test_invalid_changes_are_rejected_and_change_nothing():
    with pytest.raises(RuntimeError, match="not open"):
        Ring().set_replicas(2)
    with Ring(sites={"eu": 2, "us": 1}, partitions=2) as ring:
        for name, site in ("n1", None), ("a b", None), ("n9", "u s"):
            with pytest.raises(ValueError, match="name"):
                ring.add_node(name, site=site)
        for call in ring.cut_off, ring.remove_site, lambda site: ring.set_replicas(2, site):
            with pytest.raises(ValueError, match="no site 'ap'; this ring has eu, us"):
                call("ap")
        for call, *arguments in [
            (ring.remove, "n1"),
            (ring.leave, "n9"),
            (ring.set_replicas, 2),
            (ring.set_replicas, "2", "us"),
            (ring.remove_site, "us"),
        ]:
            with pytest.raises(ChangeFailed):
                call(*arguments)
        assert ring.sites == {"eu": ["n1", "n2"], "us": ["n3"]}


def test_a_change_that_cannot_finish_raises_at_its_timeout():
    with Ring(nodes=3, partitions=4) as ring:
        ring.kill("n1")
        ring.kill("n2")
        began = ring.now
        with pytest.raises(ChangeFailed, match="not done after 8 s"):
            ring.remove("n1", timeout=8)
        assert 8 <= ring.now - began < 8.2


def test_clients_are_located_in_their_site_and_are_cut_off_with_it():
    async def read(kv):
        return await kv.get("where")

    with Ring(sites=TWO, rtt=0.2, partitions=4) as ring:
        earlier = ring.client(site="us")
        ring.cut_off("us")
        began = ring.now
        earlier["where"], ring.client()["where"] = "us", "eu"
        assert ring.client(via="n5")["where"] == "us"
        assert ring.run(lambda kv: kv["where"], site="us") == ring.run_async(read, site="us")
        assert ring.run_async(read, site="us") + ring.run_async(read) == ["us", "eu"]
        assert ring.now - began < 0.3
        ring.calm()
        ring.advance(1)
        assert ring.client(site="eu")["where"] == "eu"
        ring.heal()
        ring.wait_converged()
        began = ring.now
        assert sorted(earlier.read("where", sites=2).siblings) == ["eu", "us"]
        assert 0.2 < ring.now - began < 0.25


@pytest.mark.heavy
@pytest.mark.parametrize("faults", slow_after(2, ["storm", ["site", "wipe"], "mild"]), ids=str)
@pytest.mark.parametrize("seed", slow_after(1, range(2)))
def test_sites_and_changes_lose_no_acknowledged_write_under_generated_faults(faults, seed):
    acknowledged = {}

    def write(site):
        kv = ring.client(site=site)
        for number in range(40):
            with suppress(dynamo.DynamoError):
                kv[f"{site}{number}"] = number
                acknowledged[f"{site}{number}"] = number
            ring.advance(0.1)

    def grow(_):
        ring.add_node(site="us")
        ring.set_replicas(4, "us")

    with Ring(sites=TWO, faults=faults, seed=seed, partitions=4) as ring:
        ring.run(lambda _: write("eu"), lambda _: write("us"), grow)
        ring.heal()
        ring.wait_converged()
        assert acknowledged
        for site in TWO:
            assert ring.client(site=site, merge=max).get_many(acknowledged).found == acknowledged
