"""A local ring that is opened waits for its nodes as long as they make progress."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from dynamo.embedded import lifecycle
from dynamo.embedded.processes import NodeFailed

pytestmark = pytest.mark.thorough


def await_ready(monkeypatch: pytest.MonkeyPatch, trees_left: list[int]) -> None:
    """Wait for a node that reports these numbers of unknown trees, 0.6 time limits apart."""
    clock = Mock(monotonic=Mock(return_value=0.0))

    def sleep(seconds: float) -> None:
        clock.monotonic.return_value += 0.6 * lifecycle.READY_S

    clock.sleep = sleep
    monkeypatch.setattr(lifecycle, "time", clock)
    ring = Mock(nodes=["n1"], _is_partitioned=False)
    ring._reachable.return_value = ring.nodes
    ring._member_reports.return_value = []
    ring._query_status.side_effect = [{"n1": {"counting": count}} for count in trees_left]
    ring._are_ready = lambda names, others, statuses: not statuses["n1"]["counting"]
    lifecycle.RingLifecycle._await_ready(ring, ring.nodes)


def test_the_wait_is_extended_while_merkle_trees_are_rebuilt(monkeypatch):
    await_ready(monkeypatch, [5, 4, 3, 2, 1, 0])


def test_the_wait_ends_if_the_rebuild_stalls(monkeypatch):
    with pytest.raises(NodeFailed):
        await_ready(monkeypatch, [5, 4, 4, 4, 4, 0])
