"""The checker of failovers (I44), with handwritten states of a client."""

from types import SimpleNamespace

import pytest

from dynamo.client.protocol.op import NodeState
from dynamo.sim.checkers.retries import RetryChecker

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(("refused_ms", "violations"), [(-1, 1), (50, 1), (160, 0)])
def test_a_replica_that_refuses_the_retry_is_not_healthy(refused_ms, violations):
    accused = []
    oracle = SimpleNamespace(accuse=lambda *violation: accused.append(violation))
    checker = RetryChecker(SimpleNamespace(oracle=oracle))
    silent, other = NodeState("127.0.0.1:7001", "n1"), NodeState("127.0.0.1:7002", "n2")
    checker._responses[other].append(150)
    other.refused_ms = refused_ms
    op = SimpleNamespace(
        key=b"k", asked=[silent], tries=3, asked_ms=100, retry_at_ms=160, deadline_ms=300
    )
    checker._check_failover(SimpleNamespace(name="c1"), op, (silent, other))
    assert len(accused) == violations
