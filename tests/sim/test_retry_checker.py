"""The checker of failovers (I44), with handwritten states of a client."""

from types import SimpleNamespace

import pytest

from dynamo.client.protocol.op import NodeState
from dynamo.sim.checkers.retries import RetryChecker

pytestmark = pytest.mark.thorough


def violations_without_a_retry(**times_of_other):
    """One replica is silent, and the other responds before the retry is due, at 160 ms."""
    accused = []
    oracle = SimpleNamespace(accuse=lambda *violation: accused.append(violation))
    checker = RetryChecker(SimpleNamespace(oracle=oracle))
    silent, other = NodeState("127.0.0.1:7001", "n1"), NodeState("127.0.0.1:7002", "n2")
    checker._responses[other].append(150)
    for name, time_ms in times_of_other.items():
        setattr(other, name, time_ms)
    op = SimpleNamespace(
        key=b"k", asked=[silent], tries=3, asked_ms=100, retry_at_ms=160, deadline_ms=300
    )
    checker._check_failover(SimpleNamespace(name="c1"), op, (silent, other))
    return len(accused)


@pytest.mark.parametrize(("refused_ms", "violations"), [(-1, 1), (50, 1), (160, 0)])
def test_a_replica_that_refuses_the_retry_is_not_healthy(refused_ms, violations):
    assert violations_without_a_retry(refused_ms=refused_ms) == violations


@pytest.mark.parametrize("name", ["checked_ms", "release_ms"])
@pytest.mark.parametrize(("time_ms", "violations"), [(150, 1), (160, 0)])
def test_a_retry_may_wait_for_the_check_of_a_release(name, time_ms, violations):
    assert violations_without_a_retry(**{name: time_ms}) == violations
