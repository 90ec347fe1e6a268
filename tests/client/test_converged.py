"""`wait_converged` on a simulated ring, where tests can make replicas diverge."""

from __future__ import annotations

import pytest

import dynamo
from dynamo.client.calls.converged import ROUND_MS, SYNC_EVERY_MS, Convergence, ConvergenceProgress
from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring as rings
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.support.fakes.socket_ring import ring_is

pytestmark = pytest.mark.thorough


def lose_row(ring: Ring, name: str, bucket: str, key: str) -> None:
    """Silently remove one row from a node's store and Merkle tree."""
    node = ring.world.hosts[name].node
    storage_key = rings.storage_key(
        rings.full_key(bucket.encode(), key.encode()), node.config.partitions
    )
    store = node.replica._store
    node.replica.trees.change(
        storage_key, int.from_bytes(store.get(OBJECTS, storage_key)[:8], "big"), -1
    )
    store.delete(OBJECTS, storage_key)
    store.commit()


def test_returns_when_all_replicas_agree() -> None:
    with Ring(nodes=3) as ring, ring.client() as kv:
        for i in range(20):
            kv[f"key{i}"] = i
        kv.wait_converged(30)
        kv.wait_converged(30, bucket="default")


def test_one_bucket_can_converge_while_another_diverges(monkeypatch: pytest.MonkeyPatch) -> None:
    with Ring(nodes=3) as ring, ring.client() as kv:
        shop, cart = kv.bucket("shop"), kv.bucket("cart")
        for i in range(8):
            shop[f"s{i}"] = cart[f"c{i}"] = i
        kv.wait_converged(10)
        monkeypatch.setattr(Exchange, "run", lambda self, now_ms: None)
        lose_row(ring, "n2", "shop", "s3")
        kv.wait_converged(10, bucket="cart")
        began_ms = ring.now_ms
        with pytest.raises(dynamo.NotConverged) as caught:
            kv.wait_converged(3, bucket="shop")
        assert "1 partitions differ" in str(caught.value)
        assert "n2" in caught.value.nodes
        assert 3_000 <= ring.now_ms - began_ms <= 3_000 + 3 * ROUND_MS + SYNC_EVERY_MS
        with pytest.raises(dynamo.NotConverged):
            kv.wait_converged(1)


def test_unresponsive_node_is_named() -> None:
    with Ring(nodes=3) as ring, ring.client() as kv:
        kv["a"] = 1
        ring.kill("n3")
        with pytest.raises(dynamo.NotConverged, match="no response from n3"):
            kv.wait_converged(2)


def test_access_denied_is_raised_without_waiting() -> None:
    rounds = Convergence(b"", 9_000, 1_000).wait()
    (asked,) = next(rounds)
    asked.response = ring_is(1, [("n1", "10.0.0.1", 7001)])
    ops = rounds.send([asked])
    while ops[0].kind != m.Status or ops[0].params.what != "roots":  # the sync trigger is optional
        ops[0].error = dynamo.AccessDenied("the key is not given for admin")
        ops = rounds.send(ops)
    ops[0].error = dynamo.AccessDenied("the key is not given for metrics")
    with pytest.raises(dynamo.AccessDenied, match="metrics"):
        rounds.send(ops)


def test_equal_root_hashes_do_not_count_while_a_replica_reports_its_own_as_unknown() -> None:
    progress = ConvergenceProgress(["n1", "n2"])
    progress.learn_owners([("n1", "n2")])
    known = {"hints": 0, "owed": {}, "roots": {}, "unknown": []}
    for _ in range(3):
        assert not progress.record_round({"n1": known, "n2": known | {"unknown": [0]}})
    assert "Merkle trees are being rebuilt on n2;" in str(progress.error(1.0))
    assert progress.record_round({"n1": known, "n2": known})


def test_fake_client_is_always_converged() -> None:
    with FakeClient() as kv:
        kv["a"] = 1
        kv.wait_converged()


@pytest.mark.invariant("W5")
@pytest.mark.quick
@pytest.mark.parametrize("caller", ["ring", "client", "bucket"])
def test_a_replica_that_has_all_rows_but_is_unsynced_is_awaited(caller: str) -> None:
    with Ring(nodes=3, partitions=4) as ring, ring.client() as kv:
        kv.put("a", 1, w="all")
        ring.wipe("n3")
        ring.partition(["n1"], ["n2", "n3"])
        ring.start("n3")  # it gets every row from n2, but cannot compare them with n1
        wait = ring.wait_converged if caller == "ring" else kv.wait_converged
        options = {"bucket": "default"} if caller == "bucket" else {}
        with pytest.raises(dynamo.NotConverged, match="not ready: n3") as caught:
            wait(0.5, **options)
        assert "n3" in caught.value.nodes
        ring.heal()
        wait(**options)
        ring.kill("n1")
        assert kv["a"] == 1
