"""Expired values give up their space while they cannot be purged (Y8)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import DUE
from dynamo.core.values import dvv
from dynamo.sim import Ring
from tests.support.rings.manual.clocked import LARGE, QUIET_MS, ClockedManualRing, holders
from tests.support.rings.manual.tombstones import delete, rows
from tests.support.web_sessions import Request

HOUR_MS = 3_600_000


@pytest.mark.invariant("I34")
def test_rows_and_hints_lose_expired_values_while_a_member_is_down():
    manual_ring = ClockedManualRing()
    first, second, away = manual_ring.owners()
    manual_ring.put(first, "old")
    manual_ring.stop(away)
    manual_ring.put_large(first, ttl_ms=500)
    context = manual_ring.context(first)
    manual_ring.run(450)
    assert len(manual_ring.payload_holders()) == 3, "two replicas and the fallback node"
    manual_ring.run(5 * QUIET_MS + 100)
    assert manual_ring.payload_holders() == []
    assert manual_ring.row(first) == manual_ring.row(second)
    assert manual_ring.context(first) == context

    manual_ring.lose = lambda src, dst, message: isinstance(
        message, m.Roots
    )  # only the hint is left
    manual_ring.start(away)
    manual_ring.run(QUIET_MS)
    assert manual_ring.row(away) == manual_ring.row(first), (
        "the hint's clock supersedes the old value"
    )
    manual_ring.settle(8 * QUIET_MS)
    assert not any(rows(manual_ring).values())
    assert not any(list(store.scan(DUE)) for store in manual_ring.stores.values())


def test_a_healthy_ring_purges_without_releasing():
    manual_ring = ClockedManualRing()
    manual_ring.put_large(manual_ring.owners()[0], ttl_ms=100)
    manual_ring.run(8 * QUIET_MS)
    assert not any(rows(manual_ring).values())
    assert not any(node.stats["rows_released"] for node in manual_ring.nodes.values())


def test_an_expired_sibling_of_a_permanent_value_is_released():
    manual_ring = ClockedManualRing()
    first = manual_ring.owners()[0]
    manual_ring.put(first, "stays")
    manual_ring.put_large(first, mode=m.BLIND, ttl_ms=100)
    manual_ring.run(8 * QUIET_MS)
    assert manual_ring.payload_holders() == []
    assert manual_ring.read(first) == ["stays"]
    assert not any(list(store.scan(DUE)) for store in manual_ring.stores.values())


def test_a_hint_keeps_the_unexpired_sibling_of_a_released_value():
    manual_ring = ClockedManualRing()
    first, _, away = manual_ring.owners()
    (fallback,) = set(manual_ring.names) - set(manual_ring.owners())
    manual_ring.stop(away)
    manual_ring.put(first, "stays", ttl_ms=HOUR_MS)
    manual_ring.put_large(first, mode=m.BLIND, ttl_ms=100)
    manual_ring.run(5 * QUIET_MS + 100)
    assert manual_ring.nodes[fallback].stats["hints_released"] == 1

    manual_ring.start(away)
    manual_ring.settle(QUIET_MS)
    assert manual_ring.hints(fallback) == 0
    assert [manual_ring.values(name) for name in manual_ring.owners()] == [["", "stays"]] * 3


def test_a_node_that_returns_with_the_value_adopts_the_tombstone():
    manual_ring = ClockedManualRing()
    first, _, away = manual_ring.owners()
    manual_ring.put_large(first, ttl_ms=300)
    manual_ring.stop(away)
    manual_ring.run(5 * QUIET_MS)
    assert manual_ring.payload_holders() == []
    manual_ring.ahead_ms[away] = -HOUR_MS
    manual_ring.start(away)
    manual_ring.run(QUIET_MS)
    assert manual_ring.payload_holders() == []
    assert manual_ring.read(away) == []


@pytest.mark.invariant("Y8", "I33")
@pytest.mark.parametrize("is_alone", [False, True])
def test_one_wrong_clock_releases_nothing_early(is_alone):
    manual_ring = ClockedManualRing(3)
    first, second, away = manual_ring.owners()
    manual_ring.put_large(first, ttl_ms=HOUR_MS // 2)
    manual_ring.stop(away)
    manual_ring.kill(first)
    manual_ring.ahead_ms[first] = HOUR_MS
    if is_alone:  # then ring time is this node's own clock
        manual_ring.isolate(first)
    node = manual_ring.start(first)
    manual_ring.run(4_000)
    assert not node.trust.in_doubt
    assert manual_ring.payload_holders() == sorted([first, second])
    assert ("second node" in node.components.tombstone_gc.view()["release_blocked"]) == is_alone


def test_full_disks_accept_the_hints_of_expired_and_deleted_values():
    """Otherwise the hints block the purge, which is needed to free the disks."""
    manual_ring = ClockedManualRing()
    first, _, away = manual_ring.owners()
    (fallback,) = set(manual_ring.names) - set(manual_ring.owners())
    other = next(
        key for n in range(99) if manual_ring.owners(key := f"k{n}") == manual_ring.owners()
    )
    manual_ring.stop(away)
    manual_ring.put_large(first, ttl_ms=100)
    manual_ring.put_large(first, key=other)
    manual_ring.stop(fallback)  # its hint does not learn of the delete
    delete(manual_ring, other)
    for store in manual_ring.stores.values():
        store.disk_full = True
    manual_ring.start(away)
    manual_ring.run(QUIET_MS)
    manual_ring.start(fallback)
    manual_ring.run(12 * QUIET_MS)
    assert manual_ring.hints(fallback) == 0
    assert not any(rows(manual_ring).values())


def test_a_full_disk_refuses_only_objects_that_add_a_value():
    manual_ring = ClockedManualRing(1)
    manual_ring.put_large("n1")
    manual_ring.stores["n1"].disk_full = True
    replica, stored = manual_ring.nodes["n1"].replica, manual_ring.row("n1")
    (actor, n, (value,)) = stored[0]
    newer = dvv.encode([(actor, n + 1, [(bytes(16), *value[1:])])])
    siblings = [(actor, 40, [(bytes([i]) * 16, 0, 1, 2, b"v") for i in range(40)])]
    assert replica.has_room(dvv.encode(stored), manual_ring.storage_key())
    assert not replica.has_room(newer, manual_ring.storage_key())
    assert not replica.has_room(dvv.encode(siblings))
    assert replica.has_room(dvv.encode(dvv.release(siblings, 2)))


# --- with the client ------------------------------------------------------------------------------


def large_holders(ring: Ring, *names: str) -> list[str]:
    return holders({name: ring.world.hosts[name].node.replica._store for name in names})


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_a_touch_or_put_beyond_a_network_partition_survives(conflicts):
    with Ring(nodes=4, n=4, w=2, r=2) as ring:
        left, right = ring.client(via="n1"), ring.client(via="n3")
        left.set_properties(conflicts=conflicts)
        left.put_many({"touched": LARGE, "replaced": LARGE}, ttl=20)
        ring.wait_converged()
        ring.partition({"n1", "n2"}, {"n3", "n4"})
        ring.advance(5)
        assert right.touch("touched", 1_000)
        right["replaced"] = "new"
        ring.advance(60)
        assert large_holders(ring, "n1", "n2") == []
        ring.heal()
        ring.wait_converged()
        assert (left["touched"], left["replaced"]) == (LARGE, "new")


@pytest.mark.invariant("I33")
def test_a_released_value_still_hides_an_older_write_under_last_write_wins():
    with Ring(nodes=3) as ring:
        kv, alone = ring.client(via="n1"), ring.client(via="n3", r=1, w=1)
        kv.set_properties(conflicts="newest")
        ring.wait_converged()
        ring.partition({"n1", "n2"}, {"n3"})
        alone["k"] = "older"
        ring.advance(1)
        kv.put("k", LARGE, ttl=1)
        ring.advance(50)
        assert large_holders(ring, "n1", "n2") == []
        ring.heal()
        ring.wait_converged()
        assert "k" not in alone


@pytest.mark.invariant("I34")
@pytest.mark.parametrize("last_write", ["delete", "shorter TTL"])
def test_an_older_write_that_expires_after_the_last_write_is_released(last_write):
    with Ring(nodes=3) as ring:
        left, right = (ring.client(via=name, r=1, w=1) for name in ("n1", "n2"))
        left.set_properties(conflicts="newest")
        left["k"] = "first"
        ring.wait_converged()
        ring.kill("n3")
        ring.partition({"n1"}, {"n2"})
        left.put("k", LARGE, ttl=100)
        ring.advance(1)
        if last_write == "delete":
            del right["k"]
        else:
            right.put("k", "last", ttl=10)
        ring.heal()
        ring.advance(30)
        assert large_holders(ring, "n1", "n2") == ["n1", "n2"]
        ring.advance(150)
        assert large_holders(ring, "n1", "n2") == []


def test_released_crdts_and_groups_start_again_empty():
    with Ring(nodes=3) as ring:
        kv = ring.client()
        kv.set("tags", ttl=2).add(LARGE)
        kv.group("g").put(1, LARGE, ttl=2)
        ring.wait_converged()
        ring.kill("n3")
        ring.advance(50)
        assert large_holders(ring, "n1", "n2") == []
        kv.set("tags").add("new")
        kv.group("g").put(2, "new")
        ring.start("n3")
        ring.wait_converged()
        assert kv.set("tags").value == {"new"}
        assert [entry.key for entry in kv.group("g").range()] == [2]


def test_a_logout_outlasts_the_release_of_its_web_session():
    with Ring(nodes=4, n=4, w=2, r=2) as ring:
        left, right = ring.client(via="n1"), ring.client(via="n3")
        key = Request(left, lifetime=20).save(user="ada")
        ring.wait_converged()
        ring.partition({"n1", "n2"}, {"n3", "n4"})
        ring.advance(5)
        Request(left, key, lifetime=20).logout()
        Request(right, key, lifetime=1_000).save(cart="tea")
        ring.advance(120)
        ring.heal()
        ring.wait_converged()
        assert Request(right, key) == {}
