"""Parameters and checks for tests in which a wall clock is wrong by an hour."""

from __future__ import annotations

import pytest

from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.cluster.ringtime import SLACK_MS
from dynamo.core.values import dvv
from dynamo.sim import Ring

HOUR_MS = 3_600_000
TTL_S = 600
SLOW_OR_FAST = pytest.mark.parametrize("error_ms", [-HOUR_MS, HOUR_MS], ids=["slow", "fast"])


def stored_values(ring: Ring, name: str) -> list[dvv.Value]:
    """Return the values in a node's rows and hints."""
    node = ring.world.hosts[name].node
    objs = [node.replica.obj(key) for key, _ in node._store.scan(OBJECTS)]
    objs += [node.hints.peek(key) for key, _ in node._store.scan(HINTS)]
    return [value for obj in objs for value in dvv.values_of(dvv.decode(obj))]


def assert_safe_times(ring: Ring, name: str, written_ms: int) -> None:
    """Assert that no value on a node has a future timestamp, or less than its TTL."""
    values = stored_values(ring, name)
    assert values
    assert max(value[dvv.STAMP_MS] for value in values) <= ring.correct_ms() + SLACK_MS
    assert min(value[dvv.EXPIRES_MS] for value in values) >= written_ms + TTL_S * 1000 - SLACK_MS
