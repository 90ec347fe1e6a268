"""Health, predictions and the stop guard count only the replicas that a read counts."""

from __future__ import annotations

import pytest

import dynamo
import dynamo.sim
from dynamo.admin.connection import Topology
from dynamo.admin.drain import check_safe_to_stop
from dynamo.admin.errors import Refused
from dynamo.admin.health.findings import CheckInput
from dynamo.admin.health.verdict import verdict
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey
from dynamo.net.addresses import Address


def survey_of(ring):
    hosts = ring.world.hosts
    replies = {name: x.node.inspection.status() for name, x in hosts.items() if x.node}
    addresses = {name: Address("127.0.0.1", at) for at, name in enumerate(hosts, 1)}
    owners = [ring.world.table.owners(partition) for partition in range(4)]
    return Survey(Topology("sim", 2, 3, 4, 0, 0, addresses, owners), replies)


@pytest.fixture
def ring():
    """A ring in which n2 has lost its disk, and cannot sync because it cannot reach n1."""
    with dynamo.sim.Ring(nodes=3, partitions=4) as ring:
        ring.client()["k"] = 1
        ring.wait_converged()
        ring.cut_one_way("n1", "n2")
        ring.cut_one_way("n2", "n1")
        ring.wipe("n2")
        ring.start("n2")
        yield ring


def test_health_says_that_keys_are_unreadable_exactly_while_reads_fail(ring):
    kv = ring.client()
    assert kv["k"] == 1
    assert survey_of(ring).unreadable_partitions(0) == []
    ring.kill("n1")
    ring.advance(4)
    with pytest.raises(dynamo.OperationError):
        kv["k"]
    health = verdict(CheckInput(survey_of(ring), Membership({}, {}, [])))
    assert health.level == "critical"
    assert "100 % of the keys have fewer than R=2 synced replicas, because n2" in health.sentence
    assert health.fix.startswith("bring back n1")
    assert not [each for each in health.findings if "all keys are readable" in each.effect]
    ring.heal()
    ring.start("n1")
    ring.wait_converged()
    assert survey_of(ring).unreadable_partitions(0) == []


def test_only_the_unsynced_replica_is_safe_to_stop(ring):
    survey = survey_of(ring)
    check_safe_to_stop(survey, "n2")
    with pytest.raises(Refused, match="R=2 synced replicas, because n2 is still syncing"):
        check_safe_to_stop(survey, "n3")
