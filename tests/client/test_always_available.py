"""`always_available=True` on simulated rings: what degrades, what does not, and how fast."""

import pickle
from functools import partial

import pytest

import dynamo
import dynamo.sim
from dynamo import merge
from dynamo.client.causality.context import Context
from tests.client.network_partition import (
    DETECTED_S,
    ENFORCED,
    KEYS,
    Partitioned,
    alone,
    append,
)

pytestmark = pytest.mark.thorough

NO_WAIT_S = 0.1  # a few round trips, and less than any timeout


@pytest.fixture
def five():
    with dynamo.sim.Ring(nodes=5, partitions=64, seed=1) as ring:
        yield Partitioned(ring)


@pytest.fixture
def three():
    with dynamo.sim.Ring(nodes=3, partitions=4, seed=1) as ring:
        ring.client()["cart"] = ["tea"]
        ring.wait_converged()
        yield ring


def test_the_option_is_off_by_default_and_can_be_set_in_a_url_or_a_view(three):
    view = alone(three).with_options(always_available=False)
    with pytest.raises(dynamo.QuorumUnavailable):
        view.get("cart")
    with pytest.raises(dynamo.QuorumUnavailable):
        three.client().put("cart", [])
    assert view.with_options(always_available=True).read("cart").degraded
    assert dynamo.client.options.parse_url("dynamo://db?always_available=true").always_available
    with pytest.raises(dynamo.ConfigurationError):
        view.with_options(always_available="yes")


def test_a_healthy_ring_gets_the_same_requests_and_no_result_is_degraded():
    def run(**options):
        with dynamo.sim.Ring(nodes=5, partitions=16, seed=2) as ring:
            kv = ring.client(**options)
            began = ring.now
            for key in KEYS:
                assert not kv.put(key, ["tea"]).degraded
                assert not kv.read(key).degraded
                kv.modify(key, append("jam"), [])
            return ring.now - began, kv._driver.engine._outbox.sent, kv.metrics()["degraded"]

    assert run(always_available=True) == run()


@pytest.mark.parametrize("seconds", [0, 2, DETECTED_S])
def test_a_client_that_reaches_both_sides_uses_the_side_with_a_quorum(five, seconds):
    five.cut({"n1"}, seconds)
    kv = five.ring.client(always_available=True).with_options(pr=1)
    for key in KEYS:
        assert not kv.put(key, ["jam"]).degraded
        assert not kv.read(key).degraded
    assert kv.metrics()["degraded"] == 0


def test_by_default_each_side_reads_only_keys_with_two_replicas_there_but_writes_all(five):
    five.cut()
    small, large = (five.ring.client(via=node) for node in ("n1", "n5"))
    assert len(five.by_count[2]) < len(KEYS) / 2
    assert set(small.get_many(KEYS, raise_on_error=False).failed) == {
        *five.by_count[0],
        *five.by_count[1],
    }
    assert set(large.get_many(KEYS, raise_on_error=False).failed) == set(five.by_count[2])
    for kv in small, large:
        kv.put_many(dict.fromkeys(KEYS, "new"), context=None).check()


@pytest.mark.invariant("C5")
@pytest.mark.quick
def test_a_read_is_degraded_exactly_if_it_lacks_a_quorum(five):
    kv = five.cut().small
    assert (kv.read(five.two).value, kv.read(five.two).degraded) == (["tea"], False)
    assert (kv.read(five.one).value, kv.read(five.one).degraded) == (["tea"], True)
    assert kv.metrics()["degraded"] == 2


def test_a_write_that_reaches_w_with_a_fallback_node_is_not_degraded(five):
    kv = five.cut().small
    for key in five.none, five.one:
        written = kv.put(key, ["jam"])
        assert written.stand_ins
        assert not written.degraded


@pytest.mark.invariant("I22")
@pytest.mark.quick
def test_a_key_is_not_reported_missing_without_a_replica(five):
    kv = five.cut().small
    reads = kv.get, kv.read, kv.__contains__, kv.ttl, lambda key: kv.counter(key).value
    for read in (*reads, lambda key: kv.modify(key, append("jam"))):
        with pytest.raises(dynamo.QuorumUnavailable):
            read(five.none)
    assert five.none in kv.get_many([five.none], raise_on_error=False).failed


def test_a_lone_fallback_node_returns_its_value_but_not_its_tombstone(five):
    kv = five.cut({"n1"}).small
    assert kv.put(five.none, ["jam"]).degraded
    entry = kv.read(five.none)
    assert (entry.value, entry.degraded) == (["jam"], True)
    assert kv.delete(five.none, context=entry.context).degraded
    with pytest.raises(dynamo.QuorumUnavailable):
        kv.get(five.none)
    assert kv.modify(five.none, append("milk"), []) == ["milk"]


def test_a_replica_that_lost_its_disk_does_not_report_keys_as_missing(three):
    three.wipe("n3")
    three.start("n3")
    three.wait_converged()
    assert alone(three).get("other") is None
    with dynamo.sim.Ring(nodes=3, partitions=4, seed=1) as ring:
        ring.client()["cart"] = ["tea"]
        ring.wait_converged()
        ring.wipe("n3")
        ring.partition({"n3"})
        ring.start("n3")
        with pytest.raises(dynamo.ConnectionFailed, match="not mounted"):
            ring.client(via="n3", always_available=True).get("cart")


CALLS = {
    "put": lambda kv, key: kv.put(key, ["jam"]),
    "delete": lambda kv, key: kv.delete(key, context=kv.put(key, ["jam"], context=None).context),
    "modify": lambda kv, key: kv.modify(key, append("jam"), []),
    "increment": lambda kv, key: kv.bucket("crdts").counter(key).increment(),
    "set add": lambda kv, key: kv.bucket("crdts").set(key).add("jam"),
    "set discard": lambda kv, key: kv.bucket("crdts").set(key).discard("jam"),
    "put_many": lambda kv, key: kv.put_many({key: ["jam"]}).check(),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("via", ["n1", None])
def test_writes_succeed_on_one_node_of_five_without_waiting(five, call, via):
    kv = five.ring.client(always_available=True, via=via, timeout=5)
    kv.get(KEYS[0])
    for name in five.ring.nodes[1:]:
        five.ring.kill(name)
    five.ring.advance(DETECTED_S)
    for key in KEYS[:8]:
        began = five.ring.now
        CALLS[call](kv, key)
        assert five.ring.now - began < NO_WAIT_S


@pytest.mark.parametrize("call", sorted(CALLS.keys() - {"increment"}))
@pytest.mark.parametrize("via", ["n1", None])
@pytest.mark.parametrize("seconds", [0, 2])
@pytest.mark.parametrize("replicas", [0, 1])
def test_writes_succeed_before_the_failure_is_detected(five, call, via, seconds, replicas):
    owners = {key: five.strict.read(key, explain=True).trace.owners for key in KEYS}
    key = next(key for key in KEYS if owners[key].count("n1") == replicas)
    kv = five.ring.client(always_available=True, via=via)
    kv.get(key + "x")
    for name in five.ring.nodes[1:]:
        five.ring.pause(name)
    five.ring.advance(seconds)
    CALLS[call](kv, key)
    assert call == "set discard" or kv.metrics()["degraded"] > 0


@pytest.mark.parametrize("seconds", [0, 2, DETECTED_S])
def test_counters_stay_exact(five, seconds):
    five.cut({"n1"}, seconds)
    key = next(k for k in KEYS if "n1" in five.large.read("c" + k, explain=True).trace.owners)
    for kv in five.small, five.large, five.small:
        kv.counter("c" + key).increment()
    five.heal()
    assert five.strict.counter("c" + key).value == 3


def test_what_modify_could_not_see_survives(five):
    five.cut()
    for key in five.none, five.one:
        five.small.modify(key, append("jam"), [])
        five.large.modify(key, append("milk"), [])
    five.heal()
    assert sorted(five.strict.read(five.none).siblings) == [["jam"], ["tea", "milk"]]
    assert sorted(five.strict.read(five.one).siblings) == [["tea", "jam"], ["tea", "milk"]]


def test_a_degraded_modify_raises_if_the_newest_value_would_win(five):
    five.strict.set_properties(conflicts="newest")
    five.ring.advance(5)
    kv = five.cut().small
    for key in five.none, five.one:  # a fallback node would give the write its quorum
        with pytest.raises(dynamo.QuorumUnavailable):
            kv.modify(key, append("jam"), [])
    assert kv.modify(five.two, append("jam"), []) == ["tea", "jam"]
    assert kv.read(five.one).degraded
    five.heal()
    assert five.strict[five.none] == five.strict[five.one] == ["tea"]


def test_a_degraded_modify_raises_with_merge_newest(three):
    kv = alone(three)
    with pytest.raises(dynamo.QuorumUnavailable):
        kv.modify("cart", append("jam"), [], merge=dynamo.merge.newest)
    with pytest.raises(dynamo.QuorumUnavailable):
        kv.bucket("default", merge=dynamo.merge.newest).modify("cart", append("jam"), [])
    assert kv["cart"] == ["tea"]


def first(siblings):
    return siblings[0]


first.discards_siblings = True
DISCARDING = [
    merge.greatest(len),
    pickle.loads(pickle.dumps(merge.greatest(len))),
    pickle.loads(pickle.dumps(merge.newest)),
    merge.longest,
    merge.intersection,
    max,
    partial(min, key=len),
    first,
    merge.by_field({"tags": merge.union, "name": merge.newest}),
    merge.by_field({}, others=merge.longest),
    merge.by_field({"address": merge.by_field({"city": merge.greatest(len)})}),
]


def test_modify_does_not_degrade_with_a_merge_function_that_discards_siblings(five):
    kv = five.cut().small
    for function in DISCARDING:
        bucket = kv.bucket("default", merge=function)
        for key in five.none, five.one:
            for view, given in (kv, function), (bucket, None), (bucket, merge.union):
                with pytest.raises(dynamo.QuorumUnavailable):
                    view.modify(key, append("jam"), [], merge=given)
    five.heal()
    assert five.strict[five.none] == five.strict[five.one] == ["tea"]


def test_modify_degrades_with_a_merge_function_that_keeps_all_siblings(three):
    kv = alone(three)
    for function in merge.union, merge.by_field({"tags": merge.union}), lambda carts: carts[0]:
        assert kv.modify("cart", append("jam"), [], merge=function)[-1] == "jam"


def test_a_degraded_read_does_not_write_its_merge_back(three):
    three.client().put("cart", ["jam"], context=None, w="all")
    kv = alone(three)
    assert kv.bucket("default", merge=dynamo.merge.newest)["cart"] == ["jam"]
    assert len(kv.read("cart").siblings) == 2


@pytest.mark.invariant("I22")
@pytest.mark.quick
@pytest.mark.parametrize("call", ENFORCED)
def test_explicit_levels_and_conditional_calls_do_not_degrade(three, call):
    kv = alone(three)
    with pytest.raises((dynamo.QuorumUnavailable, dynamo.ScanUnavailable)):
        ENFORCED[call](kv)
    assert (kv["cart"], kv.get("new"), kv.ttl("cart")) == (["tea"], None, None)


@pytest.mark.invariant("C5")
@pytest.mark.quick
def test_the_levels_of_a_bucket_do_not_degrade(three):
    three.client().bucket("reads").set_properties(r=2)
    three.client().bucket("writes").set_properties(w=2)
    three.advance(5)
    kv = alone(three)
    with pytest.raises(dynamo.QuorumUnavailable):
        kv.bucket("reads").modify("cart", append("jam"), [])
    with pytest.raises(dynamo.QuorumUnavailable):
        kv.bucket("writes").put("cart", [])
    assert kv.bucket("reads").put("cart", []).degraded
    assert kv.bucket("writes").read("cart").degraded


def test_a_session_does_not_read_or_modify_an_older_value(five):
    five.cut()
    session = dynamo.Session()
    for key in five.none, five.one:
        five.large.with_session(session).put(key, ["jam"])
    kv = five.small.with_session(session)
    with pytest.raises(dynamo.StaleRead):
        kv.get(five.one)
    with pytest.raises(dynamo.StaleRead):
        kv.modify(five.one, append("milk"), [])
    with pytest.raises(dynamo.QuorumUnavailable):
        kv.modify(five.none, append("milk"), [])


def test_ttls_and_groups_work_on_one_node(three):
    three.client().group("orders")[1] = "first"
    kv = alone(three)
    assert kv.group("orders").put(2, "second", ttl=60).degraded
    assert kv.group("orders").modify(2, str.upper, "") == "SECOND"
    assert 59 < kv.group("orders").ttl(2) <= 60


def test_results_keep_the_flag_when_pickled(three):
    kv = alone(three)
    for result in kv.put("new", 1), kv.read("new"):
        assert pickle.loads(pickle.dumps(result)).degraded
    older = dynamo.Written.__new__(dynamo.Written)
    older.__setstate__((None, {"context": Context(b"")}))
    assert older.degraded is False
