"""Bucket properties: validation, propagation and their effect on requests."""

from __future__ import annotations

import json
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster.buckets import BUCKETS_MAX, change_bucket, list_buckets
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import Member
from dynamo.core.values import dvv, last_write_wins
from dynamo.core.values.crdt import ADD, COUNTER, INCREMENT, SET, CrdtState, encode
from dynamo.testing import FakeClient
from tests.support.fakes.cluster_state import cluster_state
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

DEFAULT = b"default".hex()
ME = Member("n1", "10.0.0.1", 7001, 7101)


def cluster() -> ClusterState:
    return cluster_state(Config(partitions=8), ME, [ME])


def change(ring: Any, bucket: str = "61", **wanted: Any) -> dict[str, Any]:
    return change_bucket(ring, 3, {"bucket": bucket, "set": wanted})


# --- setting properties ---------------------------------------------------------------------------


def test_change_keeps_other_properties_and_none_resets_to_default():
    ring = cluster()
    change(ring, conflicts="newest", r="all")
    report = change(ring, ttl_ms=5000, w=2)
    assert report == {
        "bucket": "61",
        "conflicts": "newest",
        "type": None,
        "r": "all",
        "w": 2,
        "ttl_ms": 5000,
    }
    assert list_buckets(ring.properties) == [report]
    before = ring.hash
    change(ring, ttl_ms=5000)
    assert ring.hash == before, "a no-op change leaves nothing to gossip"
    change(ring, conflicts=None, r=None, ttl_ms=None, w=None)
    assert list_buckets(ring.properties) == []
    assert ring.properties["61"].ver == 3, "the version is kept, so old values cannot return"


@pytest.mark.parametrize(
    ("wanted", "sentence"),
    [
        ({"r": 4}, "r=4 can never be met: this ring keeps 3 replicas"),
        ({"w": 0}, "w must be a number from 1 to 3, 'quorum' or 'all', not 0"),
        ({"r": True}, "not True"),
        ({"conflicts": "latest"}, "one of siblings, newest, not 'latest'"),
        ({"type": "list"}, "one of counter, set, register, flag, map"),
        ({"ttl_ms": 0}, "a positive whole number"),
        ({"n": 2}, "unknown bucket property 'n': choose from conflicts, type, r, w, ttl_ms"),
        ({"type": "counter", "conflicts": "newest"}, "a counter merges all updates"),
        ({"type": "counter", "ttl_ms": 5}, "cannot have a default expiry"),
    ],
)
def test_invalid_properties_are_rejected(wanted, sentence):
    ring = cluster()
    before = ring.hash
    with pytest.raises(Refusal, match=sentence):
        change(ring, **wanted)
    assert ring.hash == before


@pytest.mark.parametrize("name", ["", "6", "zz", None, "61" * 129])
def test_invalid_bucket_name_is_rejected(name):
    with pytest.raises(Refusal, match="1 to 128 bytes"):
        change_bucket(cluster(), 3, {"bucket": name, "set": {}})


def test_the_number_of_buckets_with_properties_is_bounded():
    ring = cluster()
    for number in range(BUCKETS_MAX):
        change(ring, f"{number:08x}", r=1)
    with pytest.raises(Refusal, match="1,000 buckets with properties"):
        change(ring, "ffff", r=1)
    change(ring, "00000000", r=2)


# --- effect on requests ---------------------------------------------------------------------------


def with_properties(nodes: int = 3, **wanted: Any) -> ManualRing:
    manual_ring = ManualRing(nodes)
    give(manual_ring, **wanted)
    return manual_ring


def give(manual_ring: ManualRing, **wanted: Any) -> None:
    """Set properties on one node and wait until all nodes have them."""
    body = json.dumps({"bucket": DEFAULT, "set": wanted}).encode()
    manual_ring._req += 1
    answer = manual_ring._ask(
        manual_ring.names[0], m.Change(manual_ring._req, 1000, "bucket", body), 220
    )
    assert answer.done == 1, answer
    assert len({str(node.cluster.properties) for node in manual_ring.nodes.values()}) == 1


def test_bucket_consistency_levels_are_the_request_defaults():
    manual_ring = with_properties(r="all", w=1)
    a, b, c = manual_ring.owners()
    assert len(manual_ring.put(a, "v1").acked) == 1
    assert len(manual_ring.get(a).acked) == 3
    assert len(manual_ring.get(a, r=1).acked) == 1
    assert len(manual_ring.put(a, "v2", w=3).acked) == 3


def test_properties_survive_a_restart():
    """Properties must not share a key prefix with ballot promises, or startup fails."""
    manual_ring = with_properties(r="all")
    a = manual_ring.owners()[0]
    manual_ring.kill(a)
    manual_ring.start(a)
    manual_ring.run(100)
    assert len(manual_ring.get(a).acked) == 3


def test_bucket_quorum_is_capped_at_the_number_of_nodes():
    manual_ring = with_properties(nodes=2, r=3, w=3)
    assert len(manual_ring.put("n1", "v").acked) == 2
    assert manual_ring.read("n2") == ["v"]


def test_bucket_ttl_is_the_default_for_plain_puts():
    manual_ring = with_properties(ttl_ms=100)
    a = manual_ring.owners()[0]
    manual_ring.put(a, "short")
    manual_ring.put(a, "long", key="other", ttl_ms=10_000)
    manual_ring.delete(a, "d", key="third")
    manual_ring.update(a, COUNTER, [[], INCREMENT, 1], put_id="u", key="hits")
    assert manual_ring.read(a) == ["short"]
    manual_ring.run(110)
    assert manual_ring.read(a) == []
    assert manual_ring.read(a, key="other") == ["long"]
    assert manual_ring.merged(a, key="hits") == 1


def test_typed_bucket_rejects_other_types_without_writing():
    manual_ring = with_properties(type="counter")
    a, b, c = manual_ring.owners()
    for answer, what in (
        (manual_ring.put(a, "v"), "a plain value"),
        (manual_ring.put(b, "w", mode=m.BLIND), "a plain value"),
        (manual_ring.update(a, SET, [[], ADD, b"x"], put_id="s"), "a set"),
    ):
        assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.WRONG_TYPE, 0)
        assert (
            answer.text
            == f"every key in this bucket must be a counter, but the request is for {what}"
        )
    assert manual_ring.row(a) == manual_ring.row(b) == []
    assert isinstance(manual_ring.update(a, COUNTER, [[], INCREMENT, 2], put_id="u"), m.PutOk)
    assert manual_ring.merged(b) == 2
    assert isinstance(
        manual_ring.delete(b, "d", mode=m.CAUSAL, context=manual_ring.context(b)), m.PutOk
    )


@pytest.mark.parametrize("payload", [b"", b"\x92\x91\x01\x90", b"\x91" * 100_000], ids=range(3))
def test_typed_bucket_rejects_a_malformed_payload(payload):
    manual_ring = with_properties(type="counter")
    for flags, tag in ((m.UPDATE, b""), (0, b"\x05")):
        assert (
            manual_ring.put_payload(manual_ring.owners()[0], tag + payload, flags).code == m.INVALID
        )


# --- last write wins ------------------------------------------------------------------------------


def split_writes(manual_ring: ManualRing) -> tuple[str, str, str]:
    """Write `here` on one side of a network partition, then `there` on the other."""
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "first")
    manual_ring.isolate(a)
    manual_ring.put(a, "here", w=1)
    manual_ring.put(b, "there")
    manual_ring.settle()
    return a, b, c


def test_last_write_wins_put_replaces_values_it_has_not_read():
    manual_ring = with_properties(conflicts="newest")
    a, b, c = manual_ring.owners()
    for number in range(5):
        answer = manual_ring.put((a, b, c)[number % 3], f"v{number}", again=False)
        assert (type(answer), answer.values) == (m.PutOk, [])
    assert manual_ring.values(a) == ["v4"], "no siblings remain"
    manual_ring.put(b, "blind", mode=m.BLIND)
    manual_ring.put(b, "old context", mode=m.CAUSAL)
    assert manual_ring.values(a) == ["old context"]


def test_last_write_wins_read_returns_the_latest_while_replicas_keep_siblings():
    manual_ring = with_properties(conflicts="newest")
    a, b, c = split_writes(manual_ring)
    assert [manual_ring.read(name) for name in (a, b, c)] == [["there"]] * 3
    assert manual_ring.values(a) == manual_ring.values(b) == ["here", "there"]
    give(manual_ring, conflicts=None)
    assert manual_ring.read(a) == ["here", "there"]
    give(manual_ring, conflicts="newest")
    assert manual_ring.put(a, "next", mode=m.CAUSAL, context=manual_ring.context(c)).values == []
    assert manual_ring.values(b) == ["next"]


def test_last_write_wins_delete_hides_older_concurrent_values():
    manual_ring = with_properties(conflicts="newest")
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "first")
    manual_ring.isolate(a)
    manual_ring.put(a, "here", w=1)
    manual_ring.delete(b, "gone")
    manual_ring.settle()
    assert manual_ring.values(b) == ["", "here"]
    assert [manual_ring.read(name) for name in (a, b, c)] == [[], [], []]
    assert isinstance(manual_ring.put(c, "anew"), m.PutOk)
    assert manual_ring.values(a) == ["anew"]


def test_later_write_supersedes_a_value_with_a_future_timestamp():
    clock: dvv.Clock = []
    for put_id, wall_ms in ((b"1" * 16, 9_000_000), (b"2" * 16, 1_000)):
        put = last_write_wins.LastWritePut({}, first=True)
        context = put.prepare(clock)
        value = put.build((put_id, 0, wall_ms, 0, b"v"), b"a" * 12, 1)
        clock, _ = dvv.put(clock, context, b"a" * 12, value)
    assert [value[:3] for value in dvv.values_of(clock)] == [(b"2" * 16, 0, 9_000_001)]


def test_last_write_wins_applies_on_a_fallback_node():
    manual_ring = ManualRing(nodes=5)
    give(manual_ring, conflicts="newest")
    owners = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in owners)
    manual_ring.lose = lambda src, dst, message: (src in owners) != (dst in owners)
    manual_ring.run(500)
    assert isinstance(manual_ring.put(spare, "v1"), m.PutOk)
    assert isinstance(manual_ring.put(spare, "v2", again=False), m.PutOk)
    manual_ring.settle()
    assert manual_ring.values(owners[0]) == ["v2"]


def test_duplicate_of_a_replaced_write_disappears_after_sync():
    """D5: a retry supersedes only what its client has seen."""
    manual_ring = with_properties(conflicts="newest")
    a, b, c = manual_ring.owners()
    manual_ring.isolate(a)
    manual_ring.put(a, "v1", w=1, ms=3)
    manual_ring.put(b, "v1", attempt=1)
    manual_ring.put(b, "v2")
    manual_ring.settle()
    assert [manual_ring.read(name) for name in (a, b, c)] == [["v2"]] * 3


def test_last_write_wins_blind_puts_do_not_hit_the_sibling_limit():
    manual_ring = ManualRing(siblings_max=2)
    give(manual_ring, conflicts="newest")
    a = manual_ring.owners()[0]
    for number in range(4):
        assert isinstance(manual_ring.put(a, f"v{number}", mode=m.BLIND), m.PutOk)


def test_counter_in_a_last_write_wins_bucket_keeps_concurrent_increments():
    manual_ring = with_properties(conflicts="newest")
    a, b, c = manual_ring.owners()
    manual_ring.isolate(a)
    manual_ring.update(a, COUNTER, [[], INCREMENT, 1], put_id="p1", w=1)
    manual_ring.update(b, COUNTER, [[], INCREMENT, 2], put_id="p2")
    manual_ring.settle()
    assert manual_ring.merged(c) == 3
    assert manual_ring.put(a, "v").code == m.WRONG_TYPE


def test_last_write_wins_hides_older_values_behind_a_counter_or_expired_value():
    count = encode(CrdtState(COUNTER))
    values = [(b"1" * 16, 0, 5, 0, b"plain"), (b"2" * 16, dvv.CRDT, 9, 0, count)]
    clock: dvv.Clock = [(bytes([i]) * 12, 1, [value]) for i, value in enumerate(values)]
    assert last_write_wins.visible_values(clock, 10) == [values[1]]
    expired = (b"3" * 16, 0, 10, 11, b"short")
    clock.append((b"\x03" * 12, 1, [expired]))
    assert last_write_wins.visible_values(clock, 10) == [expired]
    assert last_write_wins.visible_values(clock, 11) == [], (
        "older values stay hidden after the last write expires"
    )


# --- clients --------------------------------------------------------------------------------------


def use(kv: Any) -> None:
    """Check the properties API, on a simulated ring or a fake client."""
    sessions = kv.bucket("sessions")
    assert sessions.properties() == dynamo.Properties()
    properties = sessions.set_properties(conflicts="newest", ttl=60, r="all")
    assert properties == sessions.properties() == dynamo.Properties("newest", None, "all", None, 60)
    for number in range(4):
        assert not sessions.put("ada", number, context=None).siblings
    assert sessions["ada"] == 3
    hits = kv.bucket("hits")
    hits.set_properties(type="counter")
    with pytest.raises(dynamo.WrongType, match="every key in this bucket must be a counter"):
        hits["home"] = 1
    hits.counter("home").increment()
    assert hits["home"] == 1
    assert sessions.set_properties(conflicts=None, ttl=None, r=None) == dynamo.Properties()
    for wrong in ({"r": 4}, {"n": 2}, {"ttl": 0}, {"conflicts": "oldest"}):
        with pytest.raises(dynamo.ConfigurationError):
            sessions.set_properties(**wrong)


def test_properties_take_effect_as_soon_as_set_properties_returns():
    with dynamo.sim.Ring(nodes=5) as ring:
        use(ring.client())
    use(FakeClient())


def test_set_properties_succeeds_with_a_node_down_and_reaches_it_later():
    with dynamo.sim.Ring(nodes=5) as ring:
        kv = ring.client()
        kv.ping()
        ring.kill("n3")
        assert kv.set_properties(r=1).r == 1
        ring.start("n3")
        ring.advance(2)
        assert ring.client(via="n3").properties().r == 1


def test_async_client_sets_and_reads_properties():
    async def change(kv: Any) -> Any:
        await kv.set_properties(w="all")
        return await kv.properties()

    with dynamo.sim.Ring() as ring:
        assert ring.run_async(change) == [dynamo.Properties(w="all")]
