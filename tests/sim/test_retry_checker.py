"""The checker of failovers (I44), with handwritten states of a client."""

from types import SimpleNamespace

import pytest

from dynamo.client.protocol.op import NodeState
from dynamo.core.base import messages as m
from dynamo.sim.checkers.retries import RetryChecker

pytestmark = pytest.mark.thorough


def violations_without_a_retry(kind=m.Put, silent_checked_ms=-1, **times_of_other):
    """One replica is silent, and the other responds before the retry is due, at 160 ms."""
    accused = []
    oracle = SimpleNamespace(accuse=lambda *violation: accused.append(violation))
    checker = RetryChecker(SimpleNamespace(oracle=oracle))
    silent, other = NodeState("127.0.0.1:7001", "n1"), NodeState("127.0.0.1:7002", "n2")
    checker._responses[other].append(150)
    silent.checked_ms = silent_checked_ms
    for name, time_ms in times_of_other.items():
        setattr(other, name, time_ms)
    op = SimpleNamespace(
        kind=kind, key=b"k", asked=[silent], tries=3, asked_ms=100, retry_at_ms=160, deadline_ms=300
    )
    checker._check_failover(SimpleNamespace(name="c1"), op, (silent, other))
    return len(accused)


@pytest.mark.parametrize(("refused_ms", "violations"), [(-1, 1), (50, 1), (160, 0)])
def test_a_replica_that_refuses_the_retry_is_not_healthy(refused_ms, violations):
    assert violations_without_a_retry(refused_ms=refused_ms) == violations


def test_the_retry_of_a_put_may_wait_for_the_check_of_a_release():
    assert violations_without_a_retry(checked_ms=160) == 0


@pytest.mark.parametrize(
    "check",
    [
        pytest.param({"checked_ms": 150}, id="before the retry"),
        pytest.param({"release_ms": 170}, id="completed"),
        pytest.param({"silent_checked_ms": 160}, id="of the silent node"),
        pytest.param({"kind": m.Get, "checked_ms": 160}, id="during a get"),
    ],
)
def test_other_checks_of_a_release_do_not_excuse_a_missing_retry(check):
    assert violations_without_a_retry(**check) == 1
