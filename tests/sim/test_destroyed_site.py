"""Which writes survive the loss of a site. `tests/system/test_sites.py` uses real processes."""

import pytest

import dynamo
from dynamo.core.admin.lag_reports import combined
from dynamo.sim import Ring


@pytest.fixture
def ring():
    with Ring(sites={"eu": 2, "us": 2}, partitions=1, seed=1) as ring:
        yield ring


def destroy(ring, site):
    for name in ring.sites[site]:
        ring.wipe(name)


def test_put_for_two_sites_is_acknowledged_only_if_it_survives_the_loss_of_one(ring):
    eu = ring.client(site="eu")
    eu.put("both", 1, sites=2)
    ring.cut_off("eu")
    with pytest.raises((dynamo.QuorumTimeout, dynamo.QuorumUnavailable)):
        eu.put("unacknowledged", 1, sites=2, timeout=0.5)
    destroy(ring, "eu")
    assert [entry.key for entry in ring.client(site="us").scan()] == ["both"]


@pytest.mark.invariant("I26")
def test_destroyed_site_loses_only_writes_that_are_newer_than_its_lag(ring):
    def lag_ms():
        nodes = {name: ring.world.hosts[name].node for name in ring.sites["us"]}
        return combined({name: x.components.inspection.status() for name, x in nodes.items()}).get(
            ("eu", "us")
        )

    eu, written_ms = ring.client(site="eu"), {}
    for number in range(20):
        if number == 15:
            ring.cut_off("eu")
        eu.put(str(number), number)
        written_ms[str(number)] = ring.now_ms
        lag_ms()  # the nodes measure it while it is requested
        ring.advance(0.5)
    destroy(ring, "eu")
    covered = {key for key, at_ms in written_ms.items() if at_ms < ring.now_ms - lag_ms()}
    survivors = {entry.key for entry in ring.client(site="us").scan()}
    assert set() < covered <= survivors < set(written_ms)


def test_there_is_no_lag_bound_while_a_node_does_not_know_the_sites():
    lag = {"sites": {"us": {"eu": 120}}, "own": {}, "members": ["us1"], "view": 1}
    empty = {"sites": {}, "own": {}, "members": [], "view": 0}
    assert combined({"us1": {"lag": lag}}) == {("us", "eu"): 120}
    assert combined({"us1": {"lag": lag}, "eu1": {"lag": empty, "awaits_ring": False}}) == {}
