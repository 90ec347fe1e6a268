"""A node that starts from an old disk image revives no key, whenever it meets its peers."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, META
from dynamo.core.recovery import row_gate
from dynamo.sim import Ring
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.old_disks import (
    ALONE_MS,
    KEYS,
    outdated_ring,
    purge,
    restore,
    run_until,
    start_apart,
    write,
)
from tests.support.rings.manual.removed_node import BRIEF
from tests.support.rings.manual.tombstones import collecting_ring, rows


def assert_ring_holds(manual_ring: ManualRing, **values: list[str]) -> None:
    """Heal the network, and check that all replicas end up with only these and the live key."""
    manual_ring.settle(1_500)
    expected = {key: [] for key in KEYS} | {"live": ["old live"]} | values
    for name in manual_ring.owners():
        assert {key: manual_ring.values(name, key) for key in expected} == expected, name
    assert not any(node.row_gate.is_comparing for node in manual_ring.nodes.values())
    assert not any(store.get(META, row_gate.SINCE) for store in manual_ring.stores.values())


@pytest.mark.parametrize("has_purged", [True, False])
@pytest.mark.parametrize("peers_restart", [True, False])
def test_old_disk_that_starts_alone_quarantines_its_rows(has_purged, peers_restart):
    manual_ring = outdated_ring("n1", has_purged=has_purged)
    start_apart(manual_ring, "n1")
    for name in ("n2", "n3") if peers_restart else ():
        manual_ring.kill(name)
        manual_ring.start(name)
    assert_ring_holds(manual_ring)
    assert manual_ring.stores["n1"].get(ASIDE, manual_ring.storage_key("k"))


@pytest.mark.invariant("Y9")
def test_no_row_passes_while_gossip_is_lost():
    manual_ring = outdated_ring("n1")
    start_apart(manual_ring, "n1")
    write(manual_ring, "n1", "new", "k")
    manual_ring.lose = lambda source, target, x: "n1" in (source, target) and isinstance(x, m.Items)
    manual_ring.run(300)
    manual_ring.put("n1", "newer", key="other", mode=m.BLIND, w=1, timeout_ms=200)
    for via in manual_ring.names:
        manual_ring.get(via, "other", r=3, timeout_ms=200, ms=100)
    assert rows(manual_ring) == {"n1": 3, "n2": 1, "n3": 1}
    assert_ring_holds(manual_ring, k=["new"], other=["newer"])


@pytest.mark.parametrize("restarts", [0, 2])
def test_writes_since_the_start_stay_in_service(restarts):
    manual_ring = outdated_ring("n1")
    start_apart(manual_ring, "n1")
    for key in ("k", "live", "fresh"):
        write(manual_ring, "n1", f"new {key}", key)
    for _ in range(restarts):
        manual_ring.kill("n1")
        start_apart(manual_ring, "n1")
    assert_ring_holds(manual_ring, k=["new k"], live=["new live", "old live"], fresh=["new fresh"])


def test_delete_since_the_start_stays_in_service():
    manual_ring = outdated_ring("n1")
    start_apart(manual_ring, "n1")
    context = manual_ring.get("n1", "live", r=1).context
    answer = manual_ring.delete("n1", "end", key="live", mode=m.CAUSAL, context=context, w=1)
    assert isinstance(answer, m.PutOk)
    manual_ring.settle()
    assert manual_ring.read("n2", "live", r=3) == []


@pytest.mark.parametrize("error_ms", [-500_000, 500_000])
def test_wrong_clock_neither_revives_keys_nor_quarantines_new_writes(error_ms):
    manual_ring = outdated_ring("n1")
    manual_ring.ahead_ms["n1"] = error_ms
    start_apart(manual_ring, "n1")
    write(manual_ring, "n1", "new", "k")
    assert_ring_holds(manual_ring, k=["new"])


def test_image_of_a_node_that_was_still_comparing_revives_nothing():
    manual_ring = outdated_ring()
    manual_ring.kill("n1")
    start_apart(manual_ring, "n1")
    write(manual_ring, "n1", "alone", "k")
    image = manual_ring.stores["n1"].snapshot()
    manual_ring.settle()
    purge(manual_ring, "k")
    restore(manual_ring, "n1", image)
    start_apart(manual_ring, "n1")
    assert_ring_holds(manual_ring)


@pytest.mark.parametrize("second", ["old", "empty"])
@pytest.mark.parametrize("informed_first", ["n1", "n2"])
def test_two_uninformed_nodes_do_not_vouch_for_each_other(second, informed_first):
    manual_ring = outdated_ring("n1", "n2")
    if second == "empty":
        manual_ring.wipe("n2")
    start_apart(manual_ring, "n1", "n2")
    write(manual_ring, "n1", "new", "k")
    run_until(manual_ring, lambda: manual_ring.values("n2", "other") == ["old other"])
    late = "n2" if informed_first == "n1" else "n1"

    def keeps_uninformed(source: str, target: str, message: m.Message) -> bool:
        return {source, target} == {late, "n3"} or (target == late and type(message) is m.Items)

    manual_ring.lose = keeps_uninformed
    manual_ring.run(600)
    write(manual_ring, late, "newer", "other")
    manual_ring.run(300)
    assert manual_ring.values("n3", "other") == []
    assert_ring_holds(manual_ring, k=["new"], other=["newer"])


def test_sweeps_of_an_old_disk_do_not_hide_the_purge_that_it_missed():
    manual_ring = outdated_ring()
    leader = manual_ring.owners()[0]
    manual_ring.put(leader, "again")
    image = manual_ring.stores[leader].snapshot()
    purge(manual_ring, "k")
    restore(manual_ring, leader, image)
    start_apart(manual_ring, leader)
    assert isinstance(manual_ring.delete(leader, "end", key="unused", mode=m.BLIND, w=1), m.PutOk)
    for _ in range(3):  # each run begins another sweep
        manual_ring.kill(leader)
        start_apart(manual_ring, leader)
    assert_ring_holds(manual_ring)


def test_old_hints_are_quarantined_and_new_ones_delivered():
    manual_ring = collecting_ring(4, partitions=1, gossip_ms=100)
    first, _, last = manual_ring.owners()
    fallback = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.put(first, "old live", key="live")
    manual_ring.isolate(last)
    manual_ring.run(ALONE_MS)
    for key in KEYS:
        manual_ring.put(first, f"old {key}", key=key)
    assert manual_ring.hints(fallback) == len(KEYS)
    image = manual_ring.stores[fallback].snapshot()
    manual_ring.settle()
    purge(manual_ring, *KEYS)
    restore(manual_ring, fallback, image)
    start_apart(manual_ring, fallback)
    write(manual_ring, fallback, "new", "k")
    assert_ring_holds(manual_ring, k=["new"])


def test_a_repaired_store_serves_its_rows_until_it_meets_a_peer():
    manual_ring = outdated_ring(has_purged=False)
    manual_ring.kill("n1")
    manual_ring.stores["n1"].undeleted = True
    start_apart(manual_ring, "n1")
    assert manual_ring.values("n1", "live") == ["old live"]


@pytest.mark.parametrize(
    ("action", "limit", "values"),
    [
        ("offer", "base.row_budget.STEP_BYTES", ["old k"]),
        ("forget", "recovery.quarantined_keys.BATCH_KEYS", []),
    ],
)
def test_a_member_restores_or_purges_its_quarantined_keys_in_batches(
    action, limit, values, monkeypatch
):
    monkeypatch.setattr(f"dynamo.core.{limit}", 1)
    manual_ring = outdated_ring("n1", has_purged=False)
    quarantined = manual_ring.start("n1").components.quarantined_keys
    run_until(manual_ring, lambda: quarantined.count == len(KEYS))
    assert quarantined.change({"do": action}) == {"node": "n1", "keys": 1, "more": True}
    assert quarantined.change({"do": action}) == {"node": "n1", "keys": 1, "more": False}
    assert quarantined.page("")["rows"] == []
    manual_ring.settle(300)
    assert [manual_ring.values(name) for name in manual_ring.names] == [values] * 3
    assert manual_ring.read("n2", "live") == ["old live"]


def test_intact_node_serves_with_one_peer_and_quarantines_nothing():
    manual_ring = outdated_ring()
    for name in manual_ring.names:
        manual_ring.kill(name)
    manual_ring.start("n1")
    manual_ring.run(ALONE_MS)
    assert manual_ring.read("n1", "live", r=1) == ["old live"]
    manual_ring.start("n2")
    manual_ring.run(ALONE_MS)
    assert isinstance(manual_ring.put("n1", "new", mode=m.BLIND, pw=2), m.PutOk)
    manual_ring.start("n3")
    assert_ring_holds(manual_ring, k=["new"])
    assert not any(node.stats["rows_set_aside"] for node in manual_ring.nodes.values())


# --- whole rings ----------------------------------------------------------------------------------


def simulated(**options) -> Ring:
    return Ring(seed=1, partitions=2, gossip_ms=200, **BRIEF, **options)


def take_images(ring: Ring, *names: str) -> dict:
    for name in names:
        ring.stop(name)
    images = {name: ring.world.hosts[name].disk.snapshot() for name in names}
    for name in names:
        ring.start(name)
    ring.advance(1)
    return images


def put_back(ring: Ring, images: dict) -> None:
    for name, image in images.items():
        ring.kill(name)
        ring.world.hosts[name].disk.restore(image)
        ring.world.hosts[name].disk.unclean = False


def start_together(ring: Ring, *names: str) -> None:
    for name in names:
        ring.world.held_down.pop(name)
        ring.world.start(name)
    ring.advance(4)


@pytest.mark.thorough
def test_empty_disks_that_an_image_from_before_a_join_has_filled_revive_nothing():
    with simulated(nodes=3) as ring:
        ring.client().put("key", "old", pw="all")
        images = take_images(ring, "n3")
        later = ring.add_node()
        ring.change([{"verb": "join", "node": later}])
        ring.client().delete("key")
        ring.advance(5)
        ring.kill(later)
        ring.wipe("n1")
        ring.wipe("n2")
        put_back(ring, images)
        start_together(ring, "n3", "n1", "n2")
        start_together(ring, later)
        ring.wait_converged()
        assert not ring.client().read("key", r="all").exists


@pytest.mark.thorough
def test_site_that_starts_from_images_while_cut_off_keeps_its_new_writes():
    with simulated(sites={"a": 3, "b": 3}) as ring:
        names = ring.sites["b"]
        ring.client(via=names[0])["key"] = "first"
        images = take_images(ring, *names)
        for value in ("second", "third"):
            ring.client(via=names[0])["key"] = value
        ring.wait_converged()
        put_back(ring, images)
        ring.cut_off("b")
        start_together(ring, *names)
        ring.client(via=names[0])["key"] = "new"
        ring.heal()
        ring.advance(5)
        assert sorted(ring.client(site="a").read("key", r="all").siblings) == ["new", "third"]


@pytest.mark.thorough
def test_values_from_a_clock_that_was_ahead_are_quarantined():
    with simulated(nodes=3) as ring:
        for error_ms in (3_600_000, -3_600_000):
            for host in ring.world.hosts.values():
                host.wall_ms += error_ms
            ring.advance(15)
            ring.client().setdefault("key", "old")
        images = take_images(ring, "n1")
        ring.client().delete("key")
        ring.advance(5)
        put_back(ring, images)
        start_together(ring, "n1")
        assert not ring.client().read("key", r="all").exists


@pytest.mark.thorough
def test_backdated_delete_on_old_disks_survives_their_restart():
    with simulated(nodes=3) as ring:
        kv = ring.client()
        kv.bucket("newest").set_properties(conflicts="newest")
        ring.advance(1)
        for number in range(8):
            kv.bucket("newest")[f"key{number}"] = kv[f"key{number}"] = "old"
        images = take_images(ring, "n1", "n2")
        kv.delete_all()
        ring.advance(5)
        ring.kill("n3")
        put_back(ring, images)
        start_together(ring, *images)
        assert ring.client(via="n1").bucket("newest").delete_all() == 8
        for name in images:
            ring.stop(name)
        start_together(ring, "n3", *images)
        assert list(ring.client().bucket("newest").scan()) == []
