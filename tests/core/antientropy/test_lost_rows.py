"""Rows lost to disk corruption are restored from other replicas, or reported as lost."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from dynamo.cli.common import exits
from dynamo.core.antientropy.loss_outcome import KEY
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
    hand = ManualRing(nodes=nodes, **config)
    keys = [f"key{i}" for i in range(count)]
    for key in keys:
        hand.put(hand.owners(key)[0], f"v-{key}", key=key, put_id=key, ms=4)
    hand.run(40)
    return hand, keys


def partition_bounds(hand: ManualRing, key: str) -> tuple[bytes, bytes]:
    return ring.partition_range(hand.partition(key))


def gaps(hand: ManualRing, name: str) -> dict:
    return hand.nodes[name].components.inspection.status()["gaps"]


def events(hand: ManualRing, name: str, kind: str) -> list[str]:
    return [str(event[1]) for event in hand.nodes[name].events if event[0] == kind]


def settled(hand: ManualRing, ms: int = 1_500) -> None:
    hand.run(ms)
    hand.settle()
    for node in hand.nodes.values():
        assert node.ready
        node.replica.expiry_index.check()


@pytest.mark.parametrize("met_by", ["read", "commit"])
def test_lost_key_range_is_restored_from_other_replicas(met_by):
    hand, keys = filled()
    before = {key: hand.record("n2", key) for key in keys}
    partition = hand.partition(keys[0])
    lost = [key for key in keys if hand.partition(key) == partition]
    hand.stores["n2"].corrupt_range(OBJECTS, *partition_bounds(hand, keys[0]))
    if met_by == "commit":
        hand.stores["n2"].compact()
        hand.run(1)
    else:
        assert hand.read("n2", keys[0], ms=60) == [f"v-{keys[0]}"]
    assert gaps(hand, "n2")["healing"]["arcs"] == [partition]
    settled(hand)
    assert {key: hand.record("n2", key) for key in keys} == before
    assert gaps(hand, "n2") == {
        "healing": {"keys": 0, "counted": True, "arcs": []},
        "gone": {"keys": 0, "counted": True, "arcs": []},
    }
    assert events(hand, "n2", "rows lost") == [f"keys in partitions {partition}"]
    assert events(hand, "n2", "rows back") == [f"partitions {partition}"]
    assert len(lost) > 1


def test_replica_with_lost_rows_does_not_count_toward_quorum_until_synced():
    hand, keys = filled()
    key = keys[0]
    a, b, c = hand.owners(key)
    hand.isolate(b)
    hand.run(400)
    hand.stores[b].corrupt_range(OBJECTS, *partition_bounds(hand, key))
    answer = hand.get(b, key=key, r=1, timeout_ms=200, ms=220)
    assert isinstance(answer, m.Failed), "an existing key must not be reported as absent"
    assert not hand.nodes[b].trust.counts_toward_r(hand.partition(key))
    hand.heal()
    settled(hand)
    assert hand.read(b, key=key, r=1) == [f"v-{key}"]


@pytest.mark.parametrize("config", [{"nodes": 1}, {"nodes": 3, "n": 1, "r": 1, "w": 1}])
def test_lost_keys_without_another_replica_are_reported_until_accepted(config):
    hand, keys = filled(**config)
    key = keys[0]
    (owner,) = hand.owners(key)
    lost = [other for other in keys if hand.partition(other) == hand.partition(key)]
    hand.stores[owner].corrupt_range(OBJECTS, *partition_bounds(hand, key))
    assert hand.read(owner, key, ms=2) == []
    assert isinstance(hand.put(owner, "new", key=key), m.PutOk)
    assert hand.read(owner, key, ms=2) == ["new"]
    hand.run(60)
    gone = {"keys": len(lost), "counted": True, "arcs": [hand.partition(key)]}
    assert gaps(hand, owner)["gone"] == gone
    assert events(hand, owner, "rows gone") == [
        f"{len(lost)} keys of partitions {hand.partition(key)}"
    ]
    hand.kill(owner)
    hand.start(owner)
    assert gaps(hand, owner)["gone"] == gone
    hand.run(60)
    body = msgspec.json.encode({"do": "accept"})
    assert hand._ask(owner, m.Change(9_999, 1000, "repair", body), 4).done
    hand.kill(owner)
    hand.start(owner)
    assert gaps(hand, owner)["gone"]["arcs"] == []
    settled(hand)


def test_loss_is_reported_again_after_a_crash_before_it_was_recorded():
    hand, keys = filled()
    store = hand.stores["n2"]
    store.corrupt_range(OBJECTS, *partition_bounds(hand, keys[0]))
    store.compact()
    assert hand.nodes["n2"].replica.has_lost_rows
    hand.kill("n2")
    node = hand.start("n2")
    assert not node.trust.synced(hand.partition(keys[0]))
    assert gaps(hand, "n2")["healing"]["counted"] is False, "the trees were lost in the crash"
    settled(hand)
    assert hand.values("n2", keys[0]) == [f"v-{keys[0]}"]
    assert gaps(hand, "n2")["healing"]["arcs"] == []


def test_keys_lost_while_stopped_are_counted_from_saved_merkle_trees():
    hand, keys = filled(nodes=1)
    hand.nodes["n1"].close()
    store = hand.stores["n1"]
    store.close()
    store.crash()
    store.corrupt_range(OBJECTS, *partition_bounds(hand, keys[0]))
    store.compact()
    hand.start("n1")
    hand.run(60)
    lost = sum(hand.partition(key) == hand.partition(keys[0]) for key in keys)
    assert gaps(hand, "n1")["gone"]["keys"] == lost
    settled(hand)


def test_merkle_tree_rebuild_restarts_when_rows_are_lost():
    """The scan that hits the damage must not continue a tree that includes lost rows."""
    hand, keys = filled(800, nodes=1, partitions=1)
    trees = hand.nodes["n1"].replica.trees
    storage_keys = [storage_key for storage_key, _ in hand.stores["n1"].scan(OBJECTS)]
    trees.start_rebuild(0)
    hand.nodes["n1"].components.exchange.wake()
    while trees.rebuilding[0].at <= storage_keys[100]:
        hand.run(1)
    assert storage_keys[100] < trees.rebuilding[0].at < storage_keys[500]
    hand.stores["n1"].corrupt_range(OBJECTS, storage_keys[100], storage_keys[500])
    settled(hand)
    left = {storage_key for storage_key, _ in hand.stores["n1"].scan(OBJECTS)}
    assert trees.tree(0).rows == len(left)
    assert gaps(hand, "n1")["gone"]["keys"] == len(keys) - len(left) == 400


def test_loss_of_all_rows_is_repaired():
    hand, keys = filled(partitions=64)
    before = {key: hand.record("n3", key) for key in keys}
    hand.stores["n3"].corrupt_range(OBJECTS, *ALL)
    hand.read("n3", keys[0], ms=100)
    settled(hand, 3_000)
    assert {key: hand.record("n3", key) for key in keys} == before


def test_write_after_row_loss_uses_a_new_actor_and_overwrites_nothing():
    hand, keys = filled()
    key = keys[0]
    a = hand.owners(key)[0]
    hand.isolate(a)
    hand.run(400)
    hand.stores[a].corrupt_range(OBJECTS, *partition_bounds(hand, key))
    assert isinstance(hand.put(a, "beside", key=key, mode=m.BLIND, w=1, ms=60), m.PutOk)
    hand.heal()
    settled(hand)
    for name in hand.owners(key):
        assert hand.values(name, key) == ["beside", f"v-{key}"]


@pytest.mark.parametrize("found_by", ["delivery", "commit", "start"])
def test_write_in_a_lost_hint_is_restored_by_anti_entropy(found_by):
    hand = ManualRing(nodes=4)
    a, b, c = hand.owners()
    (spare,) = [name for name in hand.names if name not in (a, b, c)]
    hand.kill(c)
    hand.run(400)
    hand.put(a, "v")
    assert hand.hints(spare) == 1
    hand.stores[spare].corrupt_range(HINTS, *ALL)
    if found_by != "delivery":
        hand.stores[spare].compact()
    if found_by == "start":
        hand.kill(spare)
        hand.start(spare)
    hand.run(40)
    hand.start(c)
    settled(hand)
    assert hand.hints(spare) == 0
    assert hand.nodes[spare].hints.pending == {}
    assert hand.values(c) == ["v"]


def test_tombstones_are_collected_after_the_expiry_index_is_lost():
    hand, keys = filled(10, timeout_ms_max=200, background_timeout_ms=100)
    for key in keys[:5]:
        hand.delete(hand.owners(key)[0], f"gone-{key}", key=key)
    for name in hand.names:
        hand.stores[name].corrupt_range(DUE, *ALL)
        hand.stores[name].compact()
    hand.run(100)
    for node in hand.nodes.values():
        assert len(node.replica.expiry_index.page(b"", b"\xff", 9)) == 5
        assert not node.replica.expiry_index.incomplete
    settled(hand, 4_000)
    for name in hand.names:
        assert len(list(hand.stores[name].scan(OBJECTS))) == 5


def test_interrupted_expiry_index_rebuild_continues_after_a_restart():
    hand, keys = filled(10, nodes=1)
    hand.delete("n1", "gone", key=keys[0])
    store = hand.stores["n1"]
    store.corrupt_range(DUE, *ALL)
    store.compact()
    hand.nodes["n1"].components.lost_rows.run()
    store.commit()
    hand.kill("n1")
    node = hand.start("n1")
    hand.run(100)
    assert node.components.tombstone_gc.view()["keys"] == 1


def test_retry_is_not_applied_again_after_put_ids_are_lost():
    hand, keys = filled(5)
    hand.put("n1", "first", put_id="p1")
    hand.put("n1", "second", put_id="p2")
    hand.stores["n1"].corrupt_range(IDS, *ALL)
    hand.stores["n1"].compact()
    hand.run(2)
    hand.kill("n1")
    node = hand.start("n1")
    assert not node.replica.ids.is_complete_since(hand.partition(), hand.now - 1)
    hand.run(400)
    assert isinstance(hand.put("n1", "first", put_id="p1", attempt=1, ms=60), m.PutOk)
    settled(hand)
    assert hand.read("n1") == ["second"]


def test_corrupt_key_stays_unreadable_after_its_quarantine_record_is_lost():
    hand, keys = filled(5, nodes=1)
    store, storage_key = hand.stores["n1"], hand.storage_key(keys[0])
    store.put(OBJECTS, storage_key, b"rot" + store.get(OBJECTS, storage_key))
    assert isinstance(hand.get("n1", key=keys[0], timeout_ms=50, ms=60), m.Failed)
    store.corrupt_range(CORRUPT, *ALL)
    store.compact()
    hand.run(2)
    hand.kill("n1")
    hand.start("n1")
    assert isinstance(hand.get("n1", key=keys[0], timeout_ms=50, ms=60), m.Failed)


def test_lost_merkle_trees_are_rebuilt_from_rows():
    hand, keys = filled()
    hand.nodes["n1"].close()
    store = hand.stores["n1"]
    store.close()
    store.crash()
    store.corrupt_range(TREES, *partition_bounds(hand, keys[0]))
    hand.start("n1")
    settled(hand)
    assert hand.nodes["n1"].replica.trees.rows == len(keys)


def test_increment_is_not_applied_twice_after_the_coordinator_loses_its_row():
    """A delayed message reaches a replica whose later state already includes the increment."""
    hand = ManualRing()
    a, b, c = hand.owners()
    increment = [[], cv.INCREMENT, 1]
    hand.hold = lambda src, dst, message: (src, dst, type(message)) == (a, b, m.Replicate)
    hand.update(a, cv.COUNTER, increment, put_id="p1", ms=4)
    hand.update(a, cv.COUNTER, increment, put_id="p2", ms=4)
    first, *_ = hand.held
    hand.hold = never
    hand.update(a, cv.COUNTER, increment, put_id="p3", ms=4)
    hand.stores[a].corrupt_range(OBJECTS, *ALL)
    hand.stores[a].compact()
    hand.flying.append(first)
    hand.held.clear()
    settled(hand)
    assert [hand.merged(name) for name in (a, b, c)] == [3, 3, 3]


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
        store.put(META, KEY, msgspec.msgpack.encode({3: [12, True], 5: [1, True]}))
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
    hand = MovingManualRing(partitions=1, exchange_rows=2)
    new = hand.spare[0]
    goal = (new, hand.b, hand.c)

    def rows(name: str) -> int:
        return len(list(hand.stores[name].scan(OBJECTS)))

    hand.go(*goal, via=new)
    hand.until(lambda: rows(new) == rows(hand.b))
    hand.stores[new].corrupt_range(OBJECTS, *ALL)
    hand.stores[new].compact()
    hand.until(lambda: hand.ownership(new).phase == SWITCHED)
    assert rows(new) == rows(hand.b)
    hand.until_done(*goal)
    hand.check_data()
