"""The time that a watch has for asking every node whether a version was purged."""

from __future__ import annotations

from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from dynamo.client.calls.freshness import AcceptedRead, at_least, uncovered
from dynamo.client.errors import StaleRead
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.client.protocol.params import GetParams
from dynamo.core.base import messages as m
from dynamo.core.values.context import seal_context
from tests.support.fakes.socket_ring import ring_is

pytestmark = pytest.mark.thorough

TIMEOUT_MS, CHECK_MS = 200, 5_000
ABSENT = m.GetOk(1, seal_context(b"secret", b"k", {}), [], ["n1"])
NO_ROW = msgspec.json.encode({"corrupt": False, "row": None, "hint": None})


def read_purged_key(round_trips_ms: dict[str, int], sites: list[m.Site]) -> AcceptedRead:
    """Read a key that the watch has seen, and of which no node has a row or a record of a purge."""
    ring = replace(ring_is(1, [(name, "127.0.0.1", 1) for name in round_trips_ms]), sites=sites)
    op = Op(m.Get, b"\7defaultk", TIMEOUT_MS, GetParams())
    op.response, op.started_ms, op.asked_ms, op.ended_ms = ABSENT, 0, 0, 1
    flow = at_least(partial(uncovered, {b"A" * 12: 1}), op, "watch", CHECK_MS)
    now_ms, op = op.ended_ms, next(flow)
    try:
        while True:
            now_ms += round_trips_ms.get(op.pin, 1)
            if op.kind == PAUSE or now_ms > op.deadline_ms:
                now_ms = op.deadline_ms
            else:
                status = m.StatusIs(1, NO_ROW, op.pin)
                op.response = {m.Get: ABSENT, m.Ring: ring, m.Status: status}[op.kind]
            op.ended_ms = now_ms
            op = flow.send(op)
    except StopIteration as stop:
        return stop.value


def test_asking_many_nodes_may_take_longer_than_the_timeout() -> None:
    assert read_purged_key({f"n{i + 1}": 30 for i in range(12)}, []).purged


def test_a_node_in_another_site_has_the_whole_timeout_to_respond() -> None:
    sites = [m.Site("eu", 1, "active", ("n1",)), m.Site("us", 1, "active", ("n2",))]
    assert read_purged_key({"n1": 1, "n2": TIMEOUT_MS - 20}, sites).purged
    with pytest.raises(StaleRead):
        read_purged_key({"n1": 1, "n2": TIMEOUT_MS + 20}, sites)
