"""Whom `wait_converged` waits for, and whose replica lists it uses (W3, W4)."""

from __future__ import annotations

import pytest

from dynamo.client.calls.converged import ConvergenceProgress, latest_owners
from tests.support.fakes.socket_ring import ring_is

MEMBERS = [("n1", "10.0.0.1", 7001), ("n2", "10.0.0.1", 7002), ("n3", "10.0.0.1", 7003)]
IDLE = {"hints": 0, "owed": {}, "roots": {}, "unknown": []}


@pytest.mark.invariant("W3")
def test_equal_replicas_have_not_converged_while_another_node_is_silent() -> None:
    """n3 is no replica, but may hold the only copy of a write as a hint."""
    progress = ConvergenceProgress(["n1", "n2", "n3"])
    progress.learn_owners([("n1", "n2")])
    replicas = {"n1": IDLE, "n2": IDLE}
    everyone = replicas | {"n3": IDLE}
    assert not any(progress.record_round(replicas) for _ in range(3))
    assert not progress.record_round(everyone), "the hints are only now known to be delivered"
    assert not progress.record_round(replicas)
    assert progress.record_round(everyone)


@pytest.mark.invariant("W4")
@pytest.mark.parametrize("versions", [(2, 1, 1), (1, 2, 1), (1, 1, 2)])
def test_the_replicas_of_the_newest_ring_are_compared(versions: tuple[int, ...]) -> None:
    owners = {1: [[0, 1]], 2: [[0, 2]]}
    rings = [ring_is(1, MEMBERS, version=x, partitions=1, owners=owners[x]) for x in versions]
    progress = ConvergenceProgress(["n1", "n2", "n3"])
    progress.learn_owners([("n1", "n2")])
    filled = IDLE | {"roots": {"0": "7"}}
    reports = {"n1": filled, "n2": filled, "n3": IDLE}
    assert [progress.record_round(reports) for _ in range(2)] == [False, True]
    progress.learn_owners(latest_owners(rings))
    assert not progress.record_round(reports), "the new replica is still empty"
    assert progress.record_round(reports | {"n2": IDLE, "n3": filled})
