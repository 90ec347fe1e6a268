"""Statements about failures in the operating guides that no feature's own tests cover."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.access import change_key
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.server.lifecycle import DRAIN_MS_MIN, Lifecycle
from dynamo.sim import Ring
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

DRAIN_MS = 8_000


def test_calls_succeed_while_a_dead_node_is_replaced() -> None:
    written: dict[str, int] = {}
    replaced: list[int] = []

    def load(kv: Any) -> None:
        while not replaced:
            key = f"k{len(written)}"
            kv[key] = written[key] = len(written)
            assert kv[key] == written[key]
            ring.advance(0.05)

    def operator(_: Any) -> None:
        ring.advance(0.5)
        before = len(written)
        ring.kill("n3")
        ring.change([{"verb": "replace", "node": "n3", "by": ring.add_node()}])
        replaced.append(len(written) - before)

    with Ring(nodes=3, partitions=8) as ring:
        ring.run(load, operator, timeout=3)
        assert replaced[0] > 0
        ring.wait_converged()
        ring.kill("n1")
        ring.kill("n2")
        assert ring.client(via="n4", r=1).get_many(written).found == written


def test_a_revocation_reaches_an_isolated_node_when_it_reconnects() -> None:
    ring = ManualRing(3, gossip_ms=50)
    record = AccessKeyRecord(1, ("s" * 40,), (("read", "", ""),))
    for node in ring.nodes.values():
        node.cluster.merge("k/shop", record)

    def accepting() -> list[str]:
        return [name for name, node in ring.nodes.items() if node.cluster.keys["shop"].publics]

    ring.isolate("n3")
    change_key(ring.nodes["n1"].cluster, {"name": "shop", "do": "revoke"})
    ring.run(400)
    assert accepting() == ["n3"]
    ring.settle()
    assert accepting() == []


@pytest.mark.parametrize("is_delivered", [True, False])
def test_a_stopping_node_refuses_clients_and_waits_for_its_hints(is_delivered: bool) -> None:
    ring = ManualRing(3)
    via, _, target = ring.owners()
    ring.lose = lambda src, dst, message: dst == target and isinstance(message, m.Replicate)
    assert isinstance(ring.put(via), m.PutOk)
    ring.run(1_100)
    assert ring.hints(via) == 1
    settings: Any = SimpleNamespace(drain_ms=DRAIN_MS)
    lifecycle = Lifecycle(settings, ring.nodes[via], settings, "127.0.0.1")

    lifecycle.stop(0)
    assert isinstance(ring.get(via), m.Failed)
    assert not lifecycle.is_over(DRAIN_MS_MIN)
    if is_delivered:
        ring.settle(2_500)
        assert ring.values(target) == ["v"]
    assert lifecycle.is_over(DRAIN_MS - 1) is is_delivered
    assert lifecycle.is_over(DRAIN_MS)
