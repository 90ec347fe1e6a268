"""Rows lost to disk corruption are restored from other replicas, or reported as lost."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from dynamo.cli.common import exits
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import CORRUPT, DUE, HINTS, IDS, META, OBJECTS, TREES
from dynamo.core.cluster import ring
from dynamo.core.cluster.ring import SWITCHED
from dynamo.core.values import crdt as cv
from dynamo.embedded.ring import local
from dynamo.server.config import load
from dynamo.storage import open_store
from tests.support.commands import run_json, run_text
from tests.support.rings.manual.base import ManualRing, never
from tests.support.rings.manual.moving import MovingManualRing

ALL = (b"", None)


def filled(count: int = 40, nodes: int = 3, **config) -> tuple[ManualRing, list[str]]:
    manual_ring = ManualRing(nodes=nodes, **config)
    keys = [f"key{i}" for i in range(count)]
    for key in keys:
        manual_ring.put(manual_ring.owners(key)[0], f"v-{key}", key=key, put_id=key, ms=4)
    manual_ring.run(40)
    return manual_ring, keys


def partition_bounds(manual_ring: ManualRing, key: str) -> tuple[bytes, bytes]:
    return ring.partition_range(manual_ring.partition(key))


def gaps(manual_ring: ManualRing, name: str) -> dict:
    return manual_ring.nodes[name].components.inspection.status()["gaps"]


def events(manual_ring: ManualRing, name: str, kind: str) -> list[str]:
    return [str(event[1]) for event in manual_ring.nodes[name].events if event[0] == kind]


def settled(manual_ring: ManualRing, ms: int = 1_500) -> None:
    manual_ring.run(ms)
    manual_ring.settle()
    for node in manual_ring.nodes.values():
        assert node.ready
        node.replica.expiry_index.check()


@pytest.mark.parametrize("met_by", ["read", "commit"])
def test_lost_key_range_is_restored_from_other_replicas(met_by):
    manual_ring, keys = filled()
    before = {key: manual_ring.record("n2", key) for key in keys}
    partition = manual_ring.partition(keys[0])
    lost = [key for key in keys if manual_ring.partition(key) == partition]
    manual_ring.stores["n2"].corrupt_range(OBJECTS, *partition_bounds(manual_ring, keys[0]))
    if met_by == "commit":
        manual_ring.stores["n2"].compact()
        manual_ring.run(1)
    else:
        assert manual_ring.read("n2", keys[0], ms=60) == [f"v-{keys[0]}"]
    assert gaps(manual_ring, "n2")["healing"]["arcs"] == [partition]
    settled(manual_ring)
    assert {key: manual_ring.record("n2", key) for key in keys} == before
    assert gaps(manual_ring, "n2") == {
        "healing": {"keys": 0, "counted": True, "arcs": []},
        "gone": {"keys": 0, "counted": True, "arcs": []},
    }
    assert events(manual_ring, "n2", "rows lost") == [f"keys in partitions {partition}"]
    assert events(manual_ring, "n2", "rows back") == [f"partitions {partition}"]
    assert len(lost) > 1


def test_replica_with_lost_rows_does_not_count_toward_quorum_until_synced():
    manual_ring, keys = filled()
    key = keys[0]
    a, b, c = manual_ring.owners(key)
    manual_ring.isolate(b)
    manual_ring.run(400)
    manual_ring.stores[b].corrupt_range(OBJECTS, *partition_bounds(manual_ring, key))
    answer = manual_ring.get(b, key=key, r=1, timeout_ms=200, ms=220)
    assert isinstance(answer, m.Failed), "an existing key must not be reported as absent"
    assert not manual_ring.nodes[b].trust.counts_toward_r(manual_ring.partition(key))
    manual_ring.heal()
    settled(manual_ring)
    assert manual_ring.read(b, key=key, r=1) == [f"v-{key}"]


@pytest.mark.parametrize("config", [{"nodes": 1}, {"nodes": 3, "n": 1, "r": 1, "w": 1}])
def test_lost_keys_without_another_replica_are_reported_until_accepted(config):
    manual_ring, keys = filled(**config)
    key = keys[0]
    (owner,) = manual_ring.owners(key)
    lost = [other for other in keys if manual_ring.partition(other) == manual_ring.partition(key)]
    manual_ring.stores[owner].corrupt_range(OBJECTS, *partition_bounds(manual_ring, key))
    assert manual_ring.get(owner, key=key, ms=2).code == m.DATA_LOST
    assert isinstance(manual_ring.put(owner, "new", key=key), m.PutOk)
    assert manual_ring.read(owner, key, ms=2) == ["new"]
    manual_ring.run(60)
    gone = {"keys": len(lost), "counted": True, "arcs": [manual_ring.partition(key)]}
    assert gaps(manual_ring, owner)["gone"] == gone
    assert events(manual_ring, owner, "rows gone") == [
        f"{len(lost)} keys of partitions {manual_ring.partition(key)}"
    ]
    manual_ring.kill(owner)
    manual_ring.start(owner)
    assert gaps(manual_ring, owner)["gone"] == gone
    manual_ring.run(60)
    body = msgspec.json.encode({"do": "accept"})
    assert manual_ring._ask(owner, m.Change(9_999, 1000, "repair", body), 4).done
    manual_ring.kill(owner)
    manual_ring.start(owner)
    assert gaps(manual_ring, owner)["gone"]["arcs"] == []
    settled(manual_ring)


def test_loss_is_reported_again_after_a_crash_before_it_was_recorded():
    manual_ring, keys = filled()
    store = manual_ring.stores["n2"]
    store.corrupt_range(OBJECTS, *partition_bounds(manual_ring, keys[0]))
    store.compact()
    assert manual_ring.nodes["n2"].replica.has_lost_rows
    manual_ring.kill("n2")
    node = manual_ring.start("n2")
    assert not node.trust.synced(manual_ring.partition(keys[0]))
    assert gaps(manual_ring, "n2")["healing"]["counted"] is False, (
        "the trees were lost in the crash"
    )
    settled(manual_ring)
    assert manual_ring.values("n2", keys[0]) == [f"v-{keys[0]}"]
    assert gaps(manual_ring, "n2")["healing"]["arcs"] == []


def test_keys_lost_while_stopped_are_counted_from_saved_merkle_trees():
    manual_ring, keys = filled(nodes=1)
    manual_ring.nodes["n1"].close()
    store = manual_ring.stores["n1"]
    store.close()
    store.crash()
    store.corrupt_range(OBJECTS, *partition_bounds(manual_ring, keys[0]))
    store.compact()
    manual_ring.start("n1")
    manual_ring.run(60)
    lost = sum(manual_ring.partition(key) == manual_ring.partition(keys[0]) for key in keys)
    assert gaps(manual_ring, "n1")["gone"]["keys"] == lost
    settled(manual_ring)


def test_merkle_tree_rebuild_restarts_when_rows_are_lost():
    """The scan that hits the damage must not continue a tree that includes lost rows."""
    manual_ring, keys = filled(800, nodes=1, partitions=1)
    trees = manual_ring.nodes["n1"].replica.trees
    storage_keys = [storage_key for storage_key, _ in manual_ring.stores["n1"].scan(OBJECTS)]
    trees.start_rebuild(0)
    manual_ring.nodes["n1"].components.exchange.wake()
    while trees.rebuilding[0].at <= storage_keys[100]:
        manual_ring.run(1)
    assert storage_keys[100] < trees.rebuilding[0].at < storage_keys[500]
    manual_ring.stores["n1"].corrupt_range(OBJECTS, storage_keys[100], storage_keys[500])
    settled(manual_ring)
    left = {storage_key for storage_key, _ in manual_ring.stores["n1"].scan(OBJECTS)}
    assert trees.tree(0).rows == len(left)
    assert gaps(manual_ring, "n1")["gone"]["keys"] == len(keys) - len(left) == 400


def test_loss_of_all_rows_is_repaired():
    manual_ring, keys = filled(partitions=64)
    before = {key: manual_ring.record("n3", key) for key in keys}
    manual_ring.stores["n3"].corrupt_range(OBJECTS, *ALL)
    manual_ring.read("n3", keys[0], ms=100)
    settled(manual_ring, 3_000)
    assert {key: manual_ring.record("n3", key) for key in keys} == before


def test_write_after_row_loss_uses_a_new_actor_and_overwrites_nothing():
    manual_ring, keys = filled()
    key = keys[0]
    a = manual_ring.owners(key)[0]
    manual_ring.isolate(a)
    manual_ring.run(400)
    manual_ring.stores[a].corrupt_range(OBJECTS, *partition_bounds(manual_ring, key))
    assert isinstance(manual_ring.put(a, "beside", key=key, mode=m.BLIND, w=1, ms=60), m.PutOk)
    manual_ring.heal()
    settled(manual_ring)
    for name in manual_ring.owners(key):
        assert manual_ring.values(name, key) == ["beside", f"v-{key}"]


@pytest.mark.parametrize("found_by", ["delivery", "commit", "start"])
def test_write_in_a_lost_hint_is_restored_by_anti_entropy(found_by):
    manual_ring = ManualRing(nodes=4)
    a, b, c = manual_ring.owners()
    (spare,) = [name for name in manual_ring.names if name not in (a, b, c)]
    manual_ring.kill(c)
    manual_ring.run(400)
    manual_ring.put(a, "v")
    assert manual_ring.hints(spare) == 1
    manual_ring.stores[spare].corrupt_range(HINTS, *ALL)
    if found_by != "delivery":
        manual_ring.stores[spare].compact()
    if found_by == "start":
        manual_ring.kill(spare)
        manual_ring.start(spare)
    manual_ring.run(40)
    manual_ring.start(c)
    settled(manual_ring)
    assert manual_ring.hints(spare) == 0
    assert manual_ring.nodes[spare].hints.pending == {}
    assert manual_ring.values(c) == ["v"]


def test_tombstones_are_collected_after_the_expiry_index_is_lost():
    manual_ring, keys = filled(10, timeout_ms_max=200, background_timeout_ms=100)
    for key in keys[:5]:
        manual_ring.delete(manual_ring.owners(key)[0], f"gone-{key}", key=key)
    for name in manual_ring.names:
        manual_ring.stores[name].corrupt_range(DUE, *ALL)
        manual_ring.stores[name].compact()
    manual_ring.run(100)
    for node in manual_ring.nodes.values():
        assert len(node.replica.expiry_index.page(b"", b"\xff", 9)) == 5
        assert not node.replica.expiry_index.incomplete
    settled(manual_ring, 4_000)
    for name in manual_ring.names:
        assert len(list(manual_ring.stores[name].scan(OBJECTS))) == 5


def test_interrupted_expiry_index_rebuild_continues_after_a_restart():
    manual_ring, keys = filled(10, nodes=1)
    manual_ring.delete("n1", "gone", key=keys[0])
    store = manual_ring.stores["n1"]
    store.corrupt_range(DUE, *ALL)
    store.compact()
    manual_ring.nodes["n1"].components.lost_rows.run()
    store.commit()
    manual_ring.kill("n1")
    node = manual_ring.start("n1")
    manual_ring.run(100)
    assert node.components.tombstone_gc.view()["keys"] == 1


def test_retry_is_not_applied_again_after_put_ids_are_lost():
    manual_ring, keys = filled(5)
    manual_ring.put("n1", "first", put_id="p1")
    manual_ring.put("n1", "second", put_id="p2")
    manual_ring.stores["n1"].corrupt_range(IDS, *ALL)
    manual_ring.stores["n1"].compact()
    manual_ring.run(2)
    manual_ring.kill("n1")
    node = manual_ring.start("n1")
    assert not node.replica.ids.is_complete_since(manual_ring.partition(), manual_ring.now - 1)
    manual_ring.run(400)
    assert isinstance(manual_ring.put("n1", "first", put_id="p1", attempt=1, ms=60), m.PutOk)
    settled(manual_ring)
    assert manual_ring.read("n1") == ["second"]


def test_corrupt_key_stays_unreadable_after_its_quarantine_record_is_lost():
    manual_ring, keys = filled(5, nodes=1)
    store, storage_key = manual_ring.stores["n1"], manual_ring.storage_key(keys[0])
    store.put(OBJECTS, storage_key, b"rot" + store.get(OBJECTS, storage_key))
    assert isinstance(manual_ring.get("n1", key=keys[0], timeout_ms=50, ms=60), m.Failed)
    store.corrupt_range(CORRUPT, *ALL)
    store.compact()
    manual_ring.run(2)
    manual_ring.kill("n1")
    manual_ring.start("n1")
    assert isinstance(manual_ring.get("n1", key=keys[0], timeout_ms=50, ms=60), m.Failed)


def test_lost_merkle_trees_are_rebuilt_from_rows():
    manual_ring, keys = filled()
    manual_ring.nodes["n1"].close()
    store = manual_ring.stores["n1"]
    store.close()
    store.crash()
    store.corrupt_range(TREES, *partition_bounds(manual_ring, keys[0]))
    manual_ring.start("n1")
    settled(manual_ring)
    assert manual_ring.nodes["n1"].replica.trees.rows == len(keys)


def test_increment_is_not_applied_twice_after_the_coordinator_loses_its_row():
    """A delayed message reaches a replica whose later state already includes the increment."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    increment = [[], cv.INCREMENT, 1]
    manual_ring.hold = lambda src, dst, message: (src, dst, type(message)) == (a, b, m.Replicate)
    manual_ring.update(a, cv.COUNTER, increment, put_id="p1", ms=4)
    manual_ring.update(a, cv.COUNTER, increment, put_id="p2", ms=4)
    first, *_ = manual_ring.held
    manual_ring.hold = never
    manual_ring.update(a, cv.COUNTER, increment, put_id="p3", ms=4)
    manual_ring.stores[a].corrupt_range(OBJECTS, *ALL)
    manual_ring.stores[a].compact()
    manual_ring.flying.append(first)
    manual_ring.held.clear()
    settled(manual_ring)
    assert [manual_ring.merged(name) for name in (a, b, c)] == [3, 3, 3]


# --- operator commands ----------------------------------------------------------------------------


@pytest.mark.net
def test_commands_report_lost_keys_until_the_loss_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with local(nodes=1, path=tmp_path / "ring", partitions=16) as ring:
        monkeypatch.setenv("DYNAMO_URL", ring.url)
        ring.stop("n1")
        settings = load(ring.path / "n1" / "node.toml", {})
        store = open_store(settings.data_dir, settings.durability, settings.label, settings.name)
        store.put(META, b"gaps", msgspec.msgpack.encode({3: [12, True], 5: [1, True]}))
        store.close()
        ring.start("n1")
        what = "13 keys in partitions 3 and 5"
        for command in ("status", "health", "doctor", "repair", "repair status"):
            code = exits.OK if command == "status" else exits.UNHEALTHY
            shown = " ".join(run_text(capsys, *command.split(), code=code)[0].split())
            assert what in shown, command
            assert "dynamo repair accept" in shown, command
        assert 'dynamo_lost_keys{state="gone"} 13' in run_text(capsys, "metrics", "n1")[0]
        assert what in run_text(capsys, "repair", "accept")[0]
        ring.stop("n1")
        ring.start("n1")
        assert run_json(capsys, "health")["healthy"]
        assert run_json(capsys, "repair", "accept") == {"accepted": {}, "missing": []}


# --- during partition moves -----------------------------------------------------------------------


def test_incoming_replica_that_loses_rows_resyncs_before_the_switch():
    """The rows are lost after the last one arrives, but before the transfer is confirmed."""
    manual_ring = MovingManualRing(partitions=1, exchange_rows=2)
    new = manual_ring.spare[0]
    goal = (new, manual_ring.b, manual_ring.c)

    def rows(name: str) -> int:
        return len(list(manual_ring.stores[name].scan(OBJECTS)))

    manual_ring.go(*goal, via=new)
    manual_ring.until(lambda: rows(new) == rows(manual_ring.b))
    manual_ring.stores[new].corrupt_range(OBJECTS, *ALL)
    manual_ring.stores[new].compact()
    manual_ring.until(lambda: manual_ring.ownership(new).phase == SWITCHED)
    assert rows(new) == rows(manual_ring.b)
    manual_ring.until_done(*goal)
    manual_ring.check_data()
