"""Sessions and watches get past a purged key, also with `via=` and while a node is down."""

from __future__ import annotations

import pytest

import dynamo
import dynamo.sim
from dynamo.client.calls.guarantees import ABSENT_ACTORS_MAX
from dynamo.core.rows import retired_actors
from dynamo.sim.hardware.network import NetworkConditions
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

SETTINGS = {"partitions": 4, "timeout_ms_max": 500, "background_timeout_ms": 300}


@pytest.fixture
def ring():
    with dynamo.sim.Ring(nodes=5, seed=1, **SETTINGS) as started:
        yield started


def purge(ring):
    """Wait until only the one permanent key is left."""
    hosts = ring.world.hosts.values()
    ring.wait(lambda: sum(host.node.replica.keys for host in hosts) <= 3 or ring.now > 60)
    assert ring.now < 60


def inbox_with_purged_keys(ring, via=None):
    """Return a session's view of a group, and the group's primary, replicas and other nodes."""
    session, group = dynamo.Session(), ring.client().group("inbox")
    inbox = ring.client().with_session(session).group("inbox")
    inbox.put_many({"deleted": 0, "deleted by another": 0, "kept": 1}, w="all").check()
    inbox.put("expired", 0, ttl=0.1, w="all")
    inbox.delete("deleted", w="all")
    group.delete("deleted by another", w="all")
    replicas = group.read("kept", explain=True).trace.owners
    nodes = [*replicas, *(name for name in ring.nodes if name not in replicas)]
    purge(ring)
    resumed = dynamo.Session.from_token(session.to_token())
    kv = ring.client(via=None if via is None else nodes[via], timeout=0.5)
    return kv.with_session(resumed).group("inbox"), nodes


@pytest.mark.parametrize("via", [None, 2, 4], ids=["direct", "via replica", "via other"])
@pytest.mark.parametrize("down", [0, 1, 3], ids=["primary", "replica", "other"])
def test_a_session_lists_a_group_with_purged_keys_while_a_node_is_down(ring, via, down):
    inbox, nodes = inbox_with_purged_keys(ring, via)
    ring.kill(nodes[down])
    ring.advance(3)
    assert [entry.key for entry in inbox.range()] == ["kept"]


def test_a_session_gets_past_a_purged_key_on_a_slow_link():
    with dynamo.sim.Ring(nodes=3, timeout_ms_max=1_000, probe_ms=1_000, suspicion_ms=5_000) as ring:
        mine = ring.client().with_session(dynamo.Session())
        mine.put("k", 1, ttl=0.1, w="all")
        ring.wait(lambda: not any(host.node.replica.keys for host in ring.world.hosts.values()))
        ring.world.network.conditions = NetworkConditions(delay_ms=80, jitter_ms=3)
        ring.advance(10)
        assert mine.get("k") is None


def test_the_record_of_a_purge_survives_a_crash(ring):
    inbox, nodes = inbox_with_purged_keys(ring)
    for name in nodes[:3]:
        ring.kill(name)
        ring.start(name)
    ring.kill(nodes[4])
    assert [entry.key for entry in inbox.range()] == ["kept"]


@pytest.mark.parametrize("via", [None, 4])
def test_a_forgotten_purge_needs_the_coordinator_or_else_every_node(ring, via, monkeypatch):
    monkeypatch.setattr(retired_actors, "PURGED_MAX", 0)
    inbox, (primary, _, _, other, _) = inbox_with_purged_keys(ring, via)
    ring.kill(other)
    assert inbox.get("deleted") is None
    ring.wipe(primary)
    ring.start(primary)
    with pytest.raises(dynamo.StaleRead):
        inbox.get("expired")
    ring.start(other)
    assert inbox.get("expired") is None


@pytest.mark.invariant("I21")
@pytest.mark.quick
def test_a_write_that_only_a_stopped_node_has_is_not_taken_for_purged(ring):
    inbox, nodes = inbox_with_purged_keys(ring, via=3)
    ring.partition([nodes[4]])
    ring.advance(3)
    isolated = ring.client(via=nodes[4], w=1).group("inbox")
    isolated._calls.session = inbox._calls.session
    isolated.put("deleted", "in a hint")
    ring.kill(nodes[4])
    ring.heal()
    with pytest.raises(dynamo.StaleRead):
        inbox.get("deleted")
    ring.start(nodes[4])
    ring.wait_converged()
    assert inbox.get("deleted") == "in a hint"


def test_a_session_that_only_writes_stays_small_when_purges_are_forgotten(monkeypatch):
    monkeypatch.setattr(retired_actors, "PURGED_MAX", 0)
    with dynamo.sim.Ring(nodes=1, timeout_ms_max=50, background_timeout_ms=50) as ring:
        session = dynamo.Session()
        counter = ring.client().with_session(session).counter("calls", ttl=0.05)
        for _ in range(2 * ABSENT_ACTORS_MAX):
            counter.increment()
            ring.wait(lambda: not ring.world.hosts["n1"].node.replica.keys)
        assert [len(floor) for floor in session.memory.min_versions.values()] == [
            ABSENT_ACTORS_MAX + 1
        ]
        assert counter.value == 0


def test_wait_converged_with_via_names_a_node_that_the_via_node_cannot_reach(ring):
    kv = ring.client(via="n1")
    kv["k"] = 1
    kv.wait_converged(timeout=5)
    ring.partition(["n4"])
    with pytest.raises(dynamo.NotConverged) as error:
        kv.wait_converged(timeout=2)
    assert error.value.nodes == ["n4"]


@pytest.mark.heavy
@pytest.mark.net
def test_a_real_via_client_gets_past_a_purge():
    settings = SETTINGS | {"timeout_ms_max": 2_000}
    with dynamo.local(nodes=4, **settings) as ring, ring.client(via="n1", timeout=10) as kv:
        kv.bucket("b").set_properties(w=3)
        mine, keys = kv.with_session(dynamo.Session()), [f"k{number}" for number in range(8)]
        for key in keys:
            mine.put(key, "first")
        watch = kv.watch("k0")
        assert next(watch).value == "first"
        empty = bytes(kv.read("never written").context)
        kv.delete_many(keys).check()
        until(lambda: all(len(bytes(kv.read(key, r="all").context)) == len(empty) for key in keys))
        assert [mine.get(key) for key in keys] == [None] * len(keys)
        assert not next(watch).exists
        kv.put("k0", "second")
        assert next(watch).value == "second"
        kv.wait_converged(timeout=60)
        kv.wait_converged(timeout=60, bucket="default")
