"""The promises of the guarantees page, on simulated rings.

`tests/docs/guarantee_statements.toml` lists the tests of each promise, also those in other files.
"""

import pytest

import dynamo
import dynamo.sim
from tests.support.rings.simulated.histories import pass_only_lookups

pytestmark = pytest.mark.thorough

KEY = "cart"
DETECTED_S = 5  # longer than the simulated ring's `suspicion_ms`


def simulated(nodes=5, **options):
    return dynamo.sim.Ring(nodes=nodes, partitions=8, seed=1, **options)


def store(ring):
    """Write KEY to all its replicas. Return them, and the other nodes."""
    kv = ring.client()
    kv.put(KEY, "old", pw="all")
    replicas = list(kv.read(KEY, explain=True).trace.owners)
    return replicas, [name for name in ring.nodes if name not in replicas]


def kill(ring, *names):
    for name in names:
        ring.kill(name)
    ring.advance(DETECTED_S)


def recover(ring):
    ring.heal()
    for name in ring.nodes:
        ring.start(name)
    ring.wait_converged()


def isolate(ring, *names):
    """Separate `names` from the other nodes, and return a client of their side."""
    ring.partition(names)
    ring.advance(DETECTED_S)
    return ring.client(via=names[0])


# --- Writes ---------------------------------------------------------------------------------------


def test_a_rejected_put_reports_the_quorum_and_is_never_applied():
    with simulated(3) as ring:
        replicas, _ = store(ring)
        kill(ring, *replicas[1:])
        with pytest.raises(dynamo.QuorumUnavailable) as raised:
            ring.client().put(KEY, "new")
        error = raised.value
        assert (error.maybe_applied, error.required, error.alive) == (False, 2, 1)
        recover(ring)
        assert ring.client().read(KEY, r="all").siblings == ["old"]


def test_a_put_that_times_out_reports_the_quorum_and_becomes_visible_later():
    with simulated(3) as ring:
        replicas, _ = store(ring)
        kv = ring.client(via=replicas[0])
        kv.get(KEY)
        ring.partition(replicas[:1])
        with pytest.raises(dynamo.QuorumTimeout) as raised:
            kv.put(KEY, "new")
        error = raised.value
        assert (error.maybe_applied, error.required, error.received) == (True, 2, 1)
        assert ring.client(via=replicas[1]).get(KEY) == "old"
        recover(ring)
        assert ring.client(via=replicas[1]).get(KEY) == "new"


def test_after_an_unknown_outcome_a_repeated_add_is_harmless_and_an_increment_counts_twice():
    with simulated(3) as ring:
        kv = ring.client(via="n1")
        for write in lambda: kv.set("tags").add("tea"), lambda: kv.counter("hits").increment():
            reconnect = pass_only_lookups(ring, "n1")
            with pytest.raises(dynamo.QuorumTimeout) as raised:
                write()
            assert raised.value.maybe_applied
            reconnect()
            recover(ring)
            ring.advance(DETECTED_S)
            write()
        assert (kv.set("tags").value, kv.counter("hits").value) == ({"tea"}, 2)


# --- Node failures --------------------------------------------------------------------------------


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("position", range(3))
def test_with_one_replica_down_calls_succeed_and_it_gets_the_hint(nodes, position):
    with simulated(nodes, exchange_ms=3_600_000) as ring:  # only a hint can deliver the write
        replicas, _ = store(ring)
        down = replicas.pop(position)
        ring.kill(down)
        kv = ring.client()
        kv[KEY] = "new"
        assert kv[KEY] == "new"
        ring.advance(DETECTED_S)
        assert ring.status()["hints"] == 1
        ring.start(down)
        ring.advance(DETECTED_S)
        assert ring.status()["hints"] == 0
        assert isolate(ring, down).get(KEY, r=1) == "new"


def test_with_two_of_three_nodes_down_calls_need_a_lower_level():
    with simulated(3) as ring:
        store(ring)
        kill(ring, "n1", "n2")
        kv = ring.client()
        for call in lambda: kv.get(KEY), lambda: kv.put(KEY, "new"):
            with pytest.raises(dynamo.QuorumUnavailable):
                call()
        assert kv.get(KEY, r=1) == "old"
        assert kv.put(KEY, "new", w=1).acked_by == ["n3"]


def test_with_two_replicas_down_a_fallback_node_counts_once_it_has_a_hint():
    with simulated(4) as ring:
        replicas, others = store(ring)
        kill(ring, *replicas[:2])
        kv = ring.client()
        with pytest.raises(dynamo.QuorumUnavailable):
            kv.get(KEY)
        assert kv.get(KEY, r=1) == "old"
        for strict in {"sloppy": False}, {"pw": 2}:
            with pytest.raises(dynamo.QuorumUnavailable):
                kv.put(KEY, "new", **strict)
        written = kv.put(KEY, "new")
        assert ({*written.acked_by}, [*written.stand_ins]) == ({replicas[2], *others}, others)
        assert kv[KEY] == "new"
        with pytest.raises(dynamo.QuorumUnavailable):
            kv.get(KEY, pr=2)


def test_with_three_replicas_down_only_writes_made_during_the_outage_are_readable():
    with simulated() as ring:
        replicas, others = store(ring)
        kill(ring, *replicas)
        kv = ring.client()
        for level in 1, 2:
            with pytest.raises(dynamo.QuorumUnavailable):
                kv.get(KEY, r=level)
        assert sorted(kv.put(KEY, "new").stand_ins) == others
        assert kv.read(KEY).siblings == kv.read(KEY, r=1).siblings == ["new"]
        with pytest.raises(dynamo.QuorumUnavailable):
            kv.get(KEY, r=1, pr=1)
        recover(ring)
        assert sorted(kv.read(KEY).siblings) == ["new", "old"]


# --- Network partitions ---------------------------------------------------------------------------

# What a side has, from least to most: (replicas of the key, other nodes).
SIDES = {"any node": (0, 1), "two nodes": (0, 2), "one replica": (1, 0), "two replicas": (2, 0)}
SUFFICIENT = {
    "any node": {*SIDES},
    "two nodes": {"two nodes", "two replicas"},
    "one replica": {"one replica", "two replicas"},
    "two nodes with a replica": {"two replicas"},
    "two replicas": {"two replicas"},
}
# Call -> the function, and what it needs by default and with `always_available`.
CALLS = {
    "put": (lambda kv: kv.put(KEY, "new"), "two nodes", "any node"),
    "delete": (lambda kv: kv.delete(KEY), "two nodes with a replica", "one replica"),
    "delete with context": (
        lambda kv: kv.delete(KEY, context=kv.put(KEY, "new").context),
        "two nodes",
        "any node",
    ),
    "increment": (lambda kv: kv.counter(KEY).increment(), "two nodes", "any node"),
    "set add": (lambda kv: kv.set(KEY).add("jam"), "two nodes", "any node"),
    "get": (lambda kv: kv.get(KEY), "two replicas", "one replica"),
    "read": (lambda kv: kv.read(KEY), "two replicas", "one replica"),
    "in": (lambda kv: KEY in kv, "two replicas", "one replica"),
    "ttl": (lambda kv: kv.ttl(KEY), "two replicas", "one replica"),
    "set value": (lambda kv: kv.set(KEY).value, "two replicas", "one replica"),
    "set discard": (lambda kv: kv.set(KEY).discard("tea"), "two replicas", "any node"),
    "modify with default": (lambda kv: kv.modify(KEY, str.upper, ""), "two replicas", "any node"),
    "modify": (lambda kv: kv.modify(KEY, str.upper), "two replicas", "one replica"),
    "modify newest": (
        lambda kv: kv.modify(KEY, str.upper, "", merge=dynamo.merge.newest),
        "two replicas",
        "two replicas",
    ),
    "add": (lambda kv: kv.add(KEY, "new"), "two replicas", "two replicas"),
    "setdefault": (lambda kv: kv.setdefault(KEY, "new"), "two replicas", "two replicas"),
    "pop": (lambda kv: kv.pop(KEY), "two replicas", "two replicas"),
    "touch": (lambda kv: kv.touch(KEY, 60), "two replicas", "two replicas"),
    "watch": (lambda kv: kv.watch(KEY).poll(30), "two replicas", "two replicas"),
    "range": (lambda kv: [*kv.group("orders").range()], "two replicas", "two replicas"),
    "scan": (lambda kv: [*kv.scan()], "two replicas", "two replicas"),
    "delete_all": (lambda kv: kv.delete_all(), "two replicas", "two replicas"),
}


@pytest.mark.parametrize("always_available", [False, True])
@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("failure", ["partition", "crash"])
def test_each_call_needs_what_the_table_of_network_partitions_says(failure, side, always_available):
    """With one partition, all keys have the same replicas. Each call has a bucket to itself."""
    with dynamo.sim.Ring(nodes=5, partitions=1, seed=1) as ring:
        replicas, others = store(ring)
        for name in CALLS:
            bucket = ring.client().bucket(name.replace(" ", "-"))
            if name.startswith("set "):
                bucket.set(KEY).add("tea")
            elif name != "increment":
                bucket[KEY] = "old"
        ring.client().bucket("range").group("orders")[1] = "old"
        ring.wait_converged()
        replica_count, other_count = SIDES[side]
        reachable = replicas[:replica_count] + others[:other_count]
        if failure == "partition":
            kv = isolate(ring, *reachable)
        else:
            kill(ring, *(name for name in ring.nodes if name not in reachable))
            kv = ring.client()
        kv = kv.with_options(always_available=always_available)
        succeeded = set()
        for name, (call, *_) in CALLS.items():
            try:
                call(kv.bucket(name.replace(" ", "-")))
                succeeded.add(name)
            except dynamo.QuorumUnavailable:
                pass
            except dynamo.QuorumTimeout as error:
                # A fallback node cannot rule out that an earlier attempt was stored elsewhere.
                if not (error.maybe_applied and not replica_count):
                    raise
    needs = {name: row[1 + always_available] for name, row in CALLS.items()}
    assert succeeded == {name for name in CALLS if side in SUFFICIENT[needs[name]]}


def test_modify_succeeds_on_both_sides_of_a_network_partition_and_creates_siblings():
    with simulated() as ring:
        replicas, others = store(ring)
        small = isolate(ring, replicas[0], others[0]).with_options(r=1)
        assert small.modify(KEY, str.upper) == "OLD"
        assert ring.client(via=replicas[1]).modify(KEY, str.title) == "Old"
        recover(ring)
        assert sorted(small.read(KEY).siblings) == ["OLD", "Old"]


def test_modify_succeeds_in_two_connected_sites_and_creates_siblings():
    with simulated(3, sites={"eu": 1, "us": 1}, n=1, rtt=0.2) as ring:
        eu, us = ring.client(site="eu"), ring.client(site="us")
        eu.put(KEY, "old", sites=2)
        assert us[KEY] == "old"
        assert (eu.modify(KEY, str.upper), us.modify(KEY, str.title)) == ("OLD", "Old")
        ring.wait_converged()
        assert sorted(eu.read(KEY).siblings) == ["OLD", "Old"]


# --- always_available -----------------------------------------------------------------------------


@pytest.mark.parametrize("disk_lost", [False, True])
def test_a_degraded_write_is_missed_by_a_quorum_and_is_lost_with_its_disk(disk_lost):
    with simulated(3) as ring:
        store(ring)
        assert isolate(ring, "n3").with_options(always_available=True).put(KEY, "new").degraded
        kv = ring.client(via="n1")
        assert kv[KEY] == "old"
        if disk_lost:
            ring.wipe("n3")
        recover(ring)
        assert kv.read(KEY, r="all").siblings == ["old" if disk_lost else "new"]


def test_a_degraded_read_can_be_stale():
    with simulated(3) as ring:
        store(ring)
        alone = isolate(ring, "n3").with_options(always_available=True)
        ring.client(via="n1")[KEY] = "new"
        entry = alone.read(KEY)
        assert (entry.value, entry.degraded) == ("old", True)


def test_the_wait_for_failed_peers_shrinks_as_they_become_suspect_and_down():
    with simulated(3, suspicion_ms=8_000) as ring:
        store(ring)
        kv = ring.client(via="n3", always_available=True, timeout=1)
        kv.get(KEY)
        ring.partition({"n3"})
        waits = []
        for seconds in 0, 1, 10:
            ring.advance(seconds)
            began = ring.now
            assert kv.read(KEY).degraded
            waits.append(ring.now - began)
    undetected, suspect, down = waits
    assert 0.5 < undetected < 1
    assert 0.1 < suspect < 0.3
    assert down < 0.02


def test_the_first_call_waits_for_a_node_that_has_just_stalled():
    with simulated(3) as ring:
        replicas, _ = store(ring)
        kv = ring.client(always_available=True, timeout=1)
        kv[KEY] = "old"
        ring.pause(replicas[0])
        began = ring.now
        kv[KEY] = "new"
        assert 1 / 3 <= ring.now - began < 1


def test_an_increment_sent_to_a_stalled_node_has_an_unknown_outcome():
    with simulated(3) as ring:
        kv = ring.client(always_available=True)
        kv.counter(KEY).increment()
        primary = kv.read(KEY, explain=True).trace.owners[0]
        ring.pause(primary)
        with pytest.raises(dynamo.QuorumTimeout) as raised:
            kv.counter(KEY).increment()
        assert raised.value.maybe_applied


# --- Durability and reads -------------------------------------------------------------------------


def test_a_write_survives_power_loss_on_all_nodes():
    with simulated(3) as ring:
        ring.client()[KEY] = "new"
        for name in ring.nodes:
            ring.world.lose_power(name, 0)
        recover(ring)
        assert ring.client()[KEY] == "new"


@pytest.mark.parametrize("stale", range(3))
@pytest.mark.parametrize("offset", [1, 2])
def test_every_read_quorum_sees_a_write_that_one_replica_missed(stale, offset):
    with simulated(3, exchange_ms=3_600_000, hint_bytes_max=1) as ring:
        replicas, _ = store(ring)
        behind, current = replicas[stale], replicas[(stale + offset) % 3]
        kv = isolate(ring, behind)
        ring.client(via=current)[KEY] = "new"
        assert kv.get(KEY, r=1) == "old"
        ring.partition({behind, current})
        ring.advance(DETECTED_S)
        assert kv[KEY] == "new"


def test_pw_all_fails_while_a_replica_is_down():
    with simulated() as ring:
        replicas, _ = store(ring)
        kill(ring, replicas[2])
        with pytest.raises(dynamo.QuorumUnavailable):
            ring.client().put(KEY, "new", pw="all")
        assert ring.client().put(KEY, "new", w="all").stand_ins


# --- Deletes and clocks ---------------------------------------------------------------------------


def tombstones(ring):
    nodes = (ring.world.hosts[name].node for name in ring.nodes)
    return sum(node.components.inspection.status()["keys"] for node in nodes if node is not None)


def test_with_production_timers_a_tombstone_is_purged_within_a_minute():
    with simulated(3, background_timeout_ms=10_000, exchange_ms=10_000) as ring:
        store(ring)
        ring.client().delete(KEY)
        ring.advance(20)
        assert tombstones(ring) == 3
        ring.advance(40)
        assert tombstones(ring) == 0


@pytest.mark.parametrize("verb", ["remove", "replace"])
def test_removing_or_replacing_a_dead_node_lets_the_purge_proceed(verb):
    with simulated(4, timeout_ms_max=1_000, background_timeout_ms=1_000) as ring:
        _, others = store(ring)
        kill(ring, *others)
        ring.client().delete(KEY)
        ring.advance(20)
        assert tombstones(ring) == 3
        successor = {"by": ring.add_node()} if verb == "replace" else {}
        ring.change([{"verb": verb, "node": others[0], **successor}])
        ring.advance(20)
        assert tombstones(ring) == 0


@pytest.mark.parametrize("skew_ms", [-3_600_000, 3_600_000])
def test_a_wrong_clock_does_not_affect_conflict_detection(skew_ms):
    with simulated(3) as ring:
        store(ring)
        wrong, right = isolate(ring, "n3").with_options(r=1, w=1), ring.client(via="n1")
        ring.world.hosts["n3"].wall_ms += skew_ms
        wrong[KEY], right[KEY] = "wrong clock", "right clock"
        wrong[KEY] = "wrong clock again"
        recover(ring)
        assert sorted(right.read(KEY).siblings) == ["right clock", "wrong clock again"]


def test_a_wrong_clock_does_not_decide_registers_or_merge_newest():
    with simulated(3) as ring:
        ring.world.hosts["n3"].wall_ms += 3_600_000
        ring.advance(DETECTED_S)
        ring.partition({"n3"})
        for via, value in ("n3", "earlier"), ("n1", "later"):
            kv = ring.client(via=via, w=1)
            kv[KEY] = value
            kv.register("name").set(value)
            ring.advance(1)
        recover(ring)
        assert len(kv.read(KEY).siblings) == 2
        assert kv.register("name").value == "later"
        assert kv.bucket("default", merge=dynamo.merge.newest)[KEY] == "later"
