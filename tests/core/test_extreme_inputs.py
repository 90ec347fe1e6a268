"""Values at the end of their range are served or refused, and never crash a node."""

from __future__ import annotations

import msgspec
import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.access import change_key
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.node import EVENTS_MAX
from dynamo.core.values import crdt
from tests.support.rings.manual.base import ManualRing


def test_huge_ttl_does_not_crash_a_node():
    manual_ring = ManualRing()
    a, *_ = manual_ring.owners()
    for ttl_ms in (1 << 62, 1 << 63, (1 << 64) - 1):
        answer = manual_ring.put(a, "v", key=str(ttl_ms), ttl_ms=ttl_ms)
        assert answer is not None
        assert isinstance(answer, (m.PutOk, m.Failed))
    manual_ring.run(100)


def test_register_with_the_maximum_timestamp_does_not_crash_a_node():
    manual_ring = ManualRing()
    a, *_ = manual_ring.owners()
    state = crdt.CrdtState(crdt.REGISTER)
    state = crdt.apply(state, [[[], crdt.WRITE, b"x"]], b"A" * 12, 1, (1 << 64) - 1, {})
    payload = crdt.encode(state)
    manual_ring._req += 1
    message = m.Put(
        manual_ring._req,
        1000,
        manual_ring.full(),
        1,
        0,
        m.BLIND,
        b"",
        b"i" * 16,
        0,
        0,
        0,
        m.SLOPPY,
        0,
        payload,
    )
    manual_ring._ask(a, message, 12)
    answer = manual_ring.update(a, crdt.REGISTER, [[], crdt.WRITE, b"y"], put_id="u")
    assert answer is not None
    assert isinstance(answer, (m.PutOk, m.Failed))


def deep(levels: int) -> list:
    nested: list = []
    for _ in range(levels):
        nested = [nested]
    return nested


def test_deeply_nested_operation_does_not_crash_a_node():
    manual_ring = ManualRing()
    a, *_ = manual_ring.owners()
    for levels in (*range(5, 1_200, 60), *range(900, 1_010)):
        manual_ring._req += 1
        payload = (
            msgspec.msgpack.encode([1, [[[], deep(levels)]]])
            if levels < 900
            else (b"\x92\x01\x91\x92\x90" + b"\x91" * levels + b"\x90")
        )
        put = m.Put(
            manual_ring._req,
            1000,
            manual_ring.full(),
            1,
            0,
            m.CAUSAL,
            b"",
            b"i" * 16,
            0,
            0,
            0,
            m.SLOPPY | m.UPDATE,
            0,
            payload,
        )
        manual_ring._ask(a, put, 2)
    assert isinstance(manual_ring.put(a, "v"), m.PutOk)


def test_huge_attempt_number_is_rejected_before_forwarding():
    manual_ring = ManualRing(nodes=4)
    other = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Forward)
    answer = manual_ring.put(other, "v", attempt=(1 << 64) - 1, ms=600)
    assert answer is not None
    assert answer.code == m.INVALID


def test_access_key_beyond_the_limit_is_rejected(monkeypatch):
    monkeypatch.setattr("dynamo.core.cluster.access.NODES_MAX", 2)
    monkeypatch.setattr("dynamo.core.cluster.cluster_state.NODES_MAX", 2)
    manual_ring = ManualRing()
    cluster = manual_ring.nodes["n1"].cluster
    for name in ("one", "two"):
        cluster.merge(f"k/{name}", AccessKeyRecord(1, (name.ljust(40, "x"),), (("admin", "", ""),)))
    body = {"name": "three", "do": "new", "public": "3" * 40, "allow": [["read", "", ""]]}
    with pytest.raises(Refusal, match="access key names has been reached"):
        change_key(cluster, body)


def test_a_node_keeps_only_its_latest_events():
    manual_ring = ManualRing()
    events = manual_ring.nodes["n1"].events
    events += [("event", number) for number in range(EVENTS_MAX + 1)]
    manual_ring.run(1)
    assert (len(events), events[-1]) == (EVENTS_MAX, ("event", EVENTS_MAX))
