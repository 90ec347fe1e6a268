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

pytestmark = pytest.mark.thorough

HOUR_MS = 3_600_000


def test_rows_and_hints_lose_expired_values_while_a_member_is_down():
    hand = ClockedManualRing()
    first, second, away = hand.owners()
    hand.put(first, "old")
    hand.stop(away)
    hand.put_large(first, ttl_ms=500)
    context = hand.context(first)
    hand.run(450)
    assert len(hand.payload_holders()) == 3, "two replicas and the fallback node"
    hand.run(5 * QUIET_MS + 100)
    assert hand.payload_holders() == []
    assert hand.row(first) == hand.row(second)
    assert hand.context(first) == context

    hand.lose = lambda src, dst, message: isinstance(message, m.Roots)  # only the hint is left
    hand.start(away)
    hand.run(QUIET_MS)
    assert hand.row(away) == hand.row(first), "the hint's clock supersedes the old value"
    hand.settle(8 * QUIET_MS)
    assert not any(rows(hand).values())
    assert not any(list(store.scan(DUE)) for store in hand.stores.values())


def test_a_healthy_ring_purges_without_releasing():
    hand = ClockedManualRing()
    hand.put_large(hand.owners()[0], ttl_ms=100)
    hand.run(8 * QUIET_MS)
    assert not any(rows(hand).values())
    assert not any(node.stats["rows_released"] for node in hand.nodes.values())


def test_an_expired_sibling_of_a_permanent_value_is_released():
    hand = ClockedManualRing()
    first = hand.owners()[0]
    hand.put(first, "stays")
    hand.put_large(first, mode=m.BLIND, ttl_ms=100)
    hand.run(8 * QUIET_MS)
    assert hand.payload_holders() == []
    assert hand.read(first) == ["stays"]
    assert not any(list(store.scan(DUE)) for store in hand.stores.values())


def test_a_hint_keeps_the_unexpired_sibling_of_a_released_value():
    hand = ClockedManualRing()
    first, _, away = hand.owners()
    (fallback,) = set(hand.names) - set(hand.owners())
    hand.stop(away)
    hand.put(first, "stays", ttl_ms=HOUR_MS)
    hand.put_large(first, mode=m.BLIND, ttl_ms=100)
    hand.run(5 * QUIET_MS + 100)
    assert hand.nodes[fallback].stats["hints_released"] == 1

    hand.start(away)
    hand.settle(QUIET_MS)
    assert hand.hints(fallback) == 0
    assert [hand.values(name) for name in hand.owners()] == [["", "stays"]] * 3


def test_a_node_that_returns_with_the_value_adopts_the_tombstone():
    hand = ClockedManualRing()
    first, _, away = hand.owners()
    hand.put_large(first, ttl_ms=300)
    hand.stop(away)
    hand.run(5 * QUIET_MS)
    assert hand.payload_holders() == []
    hand.ahead_ms[away] = -HOUR_MS
    hand.start(away)
    hand.run(QUIET_MS)
    assert hand.payload_holders() == []
    assert hand.read(away) == []


@pytest.mark.parametrize("is_alone", [False, True])
def test_one_wrong_clock_releases_nothing_early(is_alone):
    hand = ClockedManualRing(3)
    first, second, away = hand.owners()
    hand.put_large(first, ttl_ms=HOUR_MS // 2)
    hand.stop(away)
    hand.kill(first)
    hand.ahead_ms[first] = HOUR_MS
    if is_alone:  # then ring time is this node's own clock
        hand.isolate(first)
    node = hand.start(first)
    hand.run(4_000)
    assert not node.trust.in_doubt
    assert hand.payload_holders() == sorted([first, second])
    assert ("second node" in node.components.tombstone_gc.view()["release_blocked"]) == is_alone


def test_nothing_is_released_while_a_member_is_too_old():
    hand = ClockedManualRing(3, old="n3")
    hand.run(300)
    hand.stop("n3")
    hand.put_large("n1", ttl_ms=100)
    hand.run(8 * QUIET_MS)
    assert hand.payload_holders() == ["n1", "n2"]
    assert (
        "n3 runs an older version"
        in hand.nodes["n1"].components.tombstone_gc.view()["release_blocked"]
    )


def test_full_disks_accept_the_hints_of_expired_and_deleted_values():
    """Otherwise the hints block the purge, which is needed to free the disks."""
    hand = ClockedManualRing()
    first, _, away = hand.owners()
    (fallback,) = set(hand.names) - set(hand.owners())
    other = next(key for n in range(99) if hand.owners(key := f"k{n}") == hand.owners())
    hand.stop(away)
    hand.put_large(first, ttl_ms=100)
    hand.put_large(first, key=other)
    hand.stop(fallback)  # its hint does not learn of the delete
    delete(hand, other)
    for store in hand.stores.values():
        store.disk_full = True
    hand.start(away)
    hand.run(QUIET_MS)
    hand.start(fallback)
    hand.run(12 * QUIET_MS)
    assert hand.hints(fallback) == 0
    assert not any(rows(hand).values())


def test_a_full_disk_refuses_only_objects_that_add_a_value():
    hand = ClockedManualRing(1)
    hand.put_large("n1")
    hand.stores["n1"].disk_full = True
    replica, stored = hand.nodes["n1"].replica, hand.row("n1")
    (actor, n, (value,)) = stored[0]
    newer = dvv.encode([(actor, n + 1, [(bytes(16), *value[1:])])])
    siblings = [(actor, 40, [(bytes([i]) * 16, 0, 1, 2, b"v") for i in range(40)])]
    assert replica.has_room(dvv.encode(stored), hand.storage_key())
    assert not replica.has_room(newer, hand.storage_key())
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
