"""The ways in which deleted keys return, and the limits of old disks and lost data."""

import pytest

from dynamo.core.antientropy.schedule import WalkSchedule
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.stamps import StampCheck
from dynamo.core.values.records import tree_hash
from tests.docs.limits.steps import (
    await_purge,
    image_of,
    isolate,
    reconnect,
    replicas,
    restore_quarantined,
    small_ring,
    start_from,
    two_sites,
)
from tests.support.applications import web_apps
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.simulated.connections import held, primary_of

pytestmark = pytest.mark.thorough


def test_a_key_returns_if_every_replica_is_restored():
    with small_ring() as ring:
        ring.client()["k"] = 1
        images = {name: image_of(ring, name) for name in ring.nodes}
        del ring.client()["k"]
        await_purge(ring, *ring.nodes)
        for name in ring.nodes:
            ring.kill(name)
        for name, image in images.items():
            start_from(ring, name, image)
        assert reconnect(ring)["k"] == 1


def test_a_get_that_merges_eight_siblings_undoes_a_delete_in_another_site():
    with two_sites() as (ring, eu, us):
        for number in range(8):
            eu.put("k", number, context=None)
        ring.wait_converged()
        ring.cut_off("us")
        del us["k"]
        assert ring.client(site="eu", merge=max)["k"] == 7
        assert reconnect(ring)["k"] == 7


def test_a_touch_undoes_a_delete_while_a_member_runs_the_previous_release():
    with two_sites() as (ring, eu, us):
        ring.world.install(ring.sites["us"][0], "0.10.0")
        ring.advance(5)
        eu["k"] = 1
        ring.wait_converged()
        ring.cut_off("us")
        del us["k"]
        assert eu.touch("k", 600)
        assert reconnect(ring)["k"] == 1


def test_a_restore_from_a_removed_node_includes_the_earlier_contents_of_a_crdt():
    with small_ring(4) as ring:
        ring.client().set("k").add("deleted")
        isolate(ring, first := primary_of(ring))
        ring.client(via=first, always_available=True).set("k").add("recent")
        ring.kill(first)
        ring.remove(first)
        del ring.client()["k"]
        await_purge(ring, *replicas(ring))
        ring.heal()
        ring.start(first)
        restore_quarantined(ring, first)
        assert ring.client()["k"] == {"deleted", "recent"}


@pytest.fixture
def old_disk():
    """A ring whose isolated node n1 has started from an image with the deleted counter k."""
    with small_ring() as ring:
        ring.client().counter("k").increment(10)
        image = image_of(ring, "n1")
        del ring.client()["k"]
        await_purge(ring, *ring.nodes)
        ring.partition(["n1"])
        start_from(ring, "n1", image)
        ring.advance(3)
        yield ring


def test_an_old_disk_serves_a_deleted_key_until_it_reaches_a_peer(old_disk):
    assert old_disk.client(via="n1").get("k", r=1) == 10
    assert reconnect(old_disk).get("k", r="all") is None


def test_an_update_on_an_old_disk_includes_the_deleted_value(old_disk):
    old_disk.client(via="n1", always_available=True).counter("k").increment()
    assert reconnect(old_disk).get("k", r="all") == 11


def test_a_corrupt_tombstone_that_the_others_have_purged_is_reported():
    with small_ring() as ring:
        kv = ring.client()
        kv["k"] = 1
        del kv["k"]
        ring.wait_converged()
        hosts = ring.world.hosts
        ((row, _),) = hosts["n1"].disk.scan(OBJECTS)
        while all(host.disk.peek(OBJECTS, row) for host in hosts.values()):
            ring.advance(0.001)
        last = next(name for name, host in hosts.items() if host.disk.peek(OBJECTS, row))
        ring.world.rot(last, OBJECTS, row, 10, 1)
        ring.advance(30)
        assert hosts[last].node.replica.missing
        kv["k"] = 2
        del kv["k"]
        ring.wait_converged()
        assert not hosts[last].node.replica.missing


@pytest.mark.parametrize(("age_s", "siblings"), [(0, ["third"]), (15, ["fourth", "third"])])
def test_a_write_with_a_low_w_is_lost_after_an_undetected_rollback(age_s, siblings):
    with small_ring() as ring:
        kv = ring.client(via="n1")
        kv["k"] = "first"
        image = image_of(ring, "n1")
        kv["k"] = "second"
        kv["k"] = "third"
        ring.advance(age_s + 0.1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(WalkSchedule, "start", lambda schedule, now_ms: None)
            start_from(ring, "n1", image)
            ring.partition(["n1"])
            ring.client(via="n1").put("k", "fourth", context=None, w=1)
        assert sorted(reconnect(ring).read("k", r="all").siblings) == siblings


def test_a_clone_serves_stale_values_until_it_is_detected():
    with small_ring() as ring:
        ring.client()["k"] = "old"
        image = image_of(ring, "n1")
        ring.client()["k"] = "new"
        clones = ring.world.clones
        clones.fronts["n1"] = clones.start("n1", image, apart=tuple(ring.nodes))
        ring.advance(5)
        assert ring.client(via="n1").get("k", r=1) == "old"


def test_a_running_request_saves_a_deleted_web_session_on_a_node_that_missed_the_delete():
    with two_sites() as (ring, eu, us):
        browser = web_apps.flask_app(eu).test_client()
        browser.get("/set:user:ada")
        ring.wait_converged()
        ring.cut_off("us")
        assert us.bucket("sessions").delete_all() == 1
        browser.get("/set:cart:tea")
        reconnect(ring)
        assert browser.get("/show").json == {"user": "ada", "cart": "tea"}


def test_a_put_without_a_stamp_revives_a_key_after_a_stall(monkeypatch):
    """Clients of the previous release send no stamps."""
    monkeypatch.setattr(StampCheck, "admit", lambda _, frame, boot, now_ms: (now_ms, frame[3], []))
    with small_ring() as ring:
        kv = ring.client()
        with held(ring, kv, primary_of(ring)):
            kv["k"] = 1
            del kv["k"]
            await_purge(ring, *ring.nodes)
            ring.advance(5)
        ring.advance(2)
        assert ring.client().get("k", r="all") == 1


def test_a_new_disk_copies_deleted_keys_from_nodes_that_do_not_know_of_their_removal():
    with small_ring(5) as ring:
        ring.client()["k"] = 1
        member, *removed = replicas(ring)
        ring.wait_converged()
        for name in removed:
            ring.kill(name)
        ring.remove(*removed, force=True)
        del ring.client()["k"]
        await_purge(ring, *replicas(ring))
        ring.wipe(member)
        ring.partition([member, *removed])
        for name in (*removed, member):
            ring.start(name)
        ring.advance(10)
        assert ring.client(via=member).get("k") == 1


def test_rows_whose_checksums_cancel_out_leave_a_merkle_root_unchanged():
    with small_ring(1) as ring:
        kv, replica = ring.client(), ring.world.hosts["n1"].node.replica
        kv.put_many({f"k{number}": number for number in range(65)})
        rows = dict(ring.world.hosts["n1"].disk.scan(OBJECTS))
        basis = []  # Gaussian elimination: 65 checksums of 64 bits are not independent
        for key, record in rows.items():
            checksum, keys = tree_hash(record), {key}
            for other, other_keys in basis:
                if checksum ^ other < checksum:
                    checksum, keys = checksum ^ other, keys ^ other_keys
            if not checksum:
                break
            basis.append((checksum, keys))
        root = replica.trees.root(0)
        for key in keys:
            replica.purge(key, rows[key])
        assert (replica.keys < 65, replica.trees.root(0)) == (True, root)


def test_a_copy_of_a_running_node_is_taken_for_the_original():
    manual_ring, twin = ManualRing(), ManualRing()  # runs are deterministic
    first = manual_ring.owners()[0]
    manual_ring.put(first, "before")
    twin.put(first, "before")
    manual_ring.put(first, "after", context=manual_ring.context(first))
    copy = manual_ring.nodes[first] = twin.nodes[first]
    manual_ring.stores[first] = twin.stores[first]
    assert manual_ring.read(first, r=1) == ["before"]
    manual_ring.settle()
    assert copy.stats["rolled_back"] == 0
