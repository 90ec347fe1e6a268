"""Request traces from `explain=True`."""

from __future__ import annotations

import asyncio

import pytest

import dynamo
from dynamo.core.base import messages as m
from dynamo.testing import FakeAsyncClient, Ring
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


def steps(trace: dynamo.Trace | None) -> list[str]:
    """Check that the steps are in time order, and return them without their times."""
    assert trace is not None
    assert [step.at for step in trace.steps] == sorted(step.at for step in trace.steps)
    assert all(0 <= step.at <= trace.elapsed for step in trace.steps)
    return [f"{step.node} {step.what}" for step in trace.steps]


def test_trace_shows_failover_and_hints_when_a_replica_dies() -> None:
    with Ring(nodes=5) as ring:
        kv = ring.client()
        first = kv.put("k", 1, explain=True).trace
        assert first is not None
        a, b, c = first.owners
        assert steps(first)[:2] == ["client asks for the ring first", f"client asks {a}"]
        assert f"{c} answers {a}" in steps(first) or f"{b} answers {a}" in steps(first)
        assert steps(first)[-1] == f"{a} answers client"
        ring.kill(a)
        assert steps(kv.read("k", explain=True).trace)[:3] == [
            f"client asks {a}",
            f"{a} cannot be reached",
            f"client asks {b}",
        ]
        ring.advance(3)  # until it is marked as down
        written = kv.put("k", 2, w=3, explain=True)
        (fallback,) = written.stand_ins
        assert f"{b} asks {fallback} to store a hint for {a}" in steps(written.trace)
        assert written.acked_by[0] == b
        with pytest.raises(dynamo.QuorumUnavailable) as caught:
            kv.delete("k", pw=3, explain=True)
        trace = caught.value.trace
        assert trace is not None
        assert any(step.startswith(f"{b} refuses: pw=3 needs 3") for step in steps(trace))
        assert str(trace).startswith("failed after ")


def test_auto_put_over_unread_values_takes_two_round_trips() -> None:
    async def both() -> None:
        kv = FakeAsyncClient()
        kv.conflict("k", 1, 2)
        written = await kv.put("k", 3, explain=True)
        assert steps(written.trace)[1] == "n1 reports a conflict, stores nothing"
        assert steps(written.trace)[2:] == ["client asks n1", "n1 answers client"]
        trace = (await kv.read("k", explain=True)).trace
        assert steps(trace) == ["client asks n1", "n1 answers client"]
        assert str(trace) == (
            "answered after 1 ms by n1 and n2\n"
            "     0 ms  client asks n1\n"
            "     1 ms  n1 answers client"
        )

    asyncio.run(both())


@pytest.mark.parametrize("first", [True, False])
def test_trace_names_stale_replicas_and_shows_synchronous_read_repair(
    first: bool,
) -> None:
    manual_ring = ManualRing(exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate) and dst == b
    manual_ring.put(a, "v1")
    manual_ring.heal()
    assert manual_ring.get(a, r=1).acked == [a], "nobody asked for an account"
    flags = m.SLOPPY | m.EXPLAIN | (m.REPAIR_FIRST if first else 0)
    *answered, (me, owners, behind, events) = manual_ring.get(a, r=3, flags=flags).acked
    assert (me, {*answered}, owners, behind) == (a, {a, b, c}, [a, b, c], [b])
    turns = [event[1:] for event in events]
    assert sorted(turns[:4]) == sorted([[b, ""], [b], [c, ""], [c]])
    assert turns[4:] == ([[b, ""], [b]] if first else [])
    assert manual_ring.values(b) == ["v1"]


def test_trace_shows_forwarding_by_a_non_replica() -> None:
    with Ring(nodes=4) as ring:
        owners = ring.client().put("k", 1, explain=True).trace.owners  # type: ignore[union-attr]
        (outsider,) = {"n1", "n2", "n3", "n4"} - {*owners}
        trace = ring.client(via=outsider).read("k", explain=True).trace
        assert f"{outsider} forwards it to {owners[0]}" in steps(trace)
        assert trace.coordinator == outsider
