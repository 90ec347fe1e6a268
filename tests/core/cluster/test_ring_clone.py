"""Converting a cloned ring's state: ownership is kept, and the old nodes' details are dropped."""

from __future__ import annotations

from typing import Any

import pytest

from dynamo.core.base.config import Config
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import lineage, ring_clone
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import (
    IN,
    LEAVING,
    NODE,
    REMOVED,
    AccessKeyRecord,
    Boot,
    CollectionMark,
    DesiredStatus,
    Goal,
    NodeRecord,
    Properties,
    ReplicationFactor,
    Staged,
    Task,
)
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.ring import Member
from dynamo.storage.memory import MemoryStore
from tests.support.fakes.cluster_state import cluster_state

PARTITIONS = 8
OLD = [Member(f"n{at}", "10.0.0.1", 7000 + at, 7100 + at) for at in range(1, 4)]
NEW = [Member(f"n{at}", "10.0.9.9", 8000 + at, 8100 + at, "west", at) for at in range(1, 4)]


def cluster(store: Any, members: list[Member], names: str) -> ClusterState:
    """Return n1's cluster state, with an initial public key made from `names`."""
    keys = {"n1": AccessKeyRecord(1, (names * 40,), ((NODE, "", ""),))}
    config = Config(partitions=PARTITIONS)
    return cluster_state(config, members[0], members, store, keys)


@pytest.fixture
def store() -> MemoryStore:
    """The store of n1, with every kind of cluster state in it."""
    store = MemoryStore()
    known = cluster(store, OLD, "a")
    known.confirm()
    goal = ("n3", "n2", "n1")
    for key, item in {
        "n/n2": NodeRecord(7, "10.0.0.2", 7002, 7102, ""),
        "n/n4": NodeRecord(1, "10.0.0.4", 7004, 7104, ""),
        "w/n3": DesiredStatus(2, LEAVING, 1, 0),
        "w/n4": DesiredStatus(2, REMOVED, 1, 0),
        "s/n2": Staged(1, "leave", ()),
        "l/n2": Boot(900, 5),
        "k/shop": AccessKeyRecord(1, ("s" * 40,), (("write", "", ""),)),
        "t/9": Task(0, 1, (("leave", "n3"),), ()),
        "g/3": Goal(9 << 16, tie_of(goal, ()), goal),
        "c/5": CollectionMark(12),
        "p/6162": Properties(1, ttl_ms=5),
    }.items():
        known.change(key, item)
    store.put(RING, b"b/3", b"promised")
    store.commit()
    return store


def test_clone_keeps_ownership_and_properties_and_drops_old_node_state(
    store: MemoryStore,
) -> None:
    before = dict(store.scan(RING))
    changes = ring_clone.detach(before, "n1", NEW, PARTITIONS, 3)
    for key, value in changes.items():
        if value is None:
            store.delete(RING, key)
        else:
            store.put(RING, key, value)
    after = dict(store.scan(RING))
    kept = {key for key in before if key[:2] in (b"r/", b"g/", b"c/", b"p/", b"b/")}
    assert len(kept) == PARTITIONS + 4
    assert {key: after[key] for key in kept | {b"confirmed"}}.items() <= before.items()
    assert not any(b"10.0.0." in value for value in after.values())

    store.delete(RING, b"b/3")
    known = cluster(store, NEW, "z")
    known.check()
    assert list(known.table.members.values()) == NEW
    assert known.desired_statuses == {
        name: DesiredStatus(1, IN, weight, 0) for name, *_, weight in NEW
    }
    assert known.peers() == ["n2", "n3"]
    assert known.boots == known.staged == known.tasks == {}
    assert [key.publics for key in known.keys.values()] == [("z" * 40,)]
    assert known.goals[3].owners == ("n3", "n2", "n1")

    alone = cluster(MemoryStore(), NEW, "z")  # a node with the same configuration and an empty disk
    assert known.merge_all((key, alone.item(key)) for key in ("w/n1", "w/n2", "n/n2")) == (0, 0)


def test_nodes_of_one_clone_share_an_id_that_a_clone_elsewhere_lacks(store: MemoryStore) -> None:
    rows = dict(store.scan(RING))
    elsewhere = [member._replace(host="10.9.9.9") for member in NEW]
    first, second, other = (
        ring_clone.detach(rows, name, members, PARTITIONS, 3).get(lineage.KEY)
        for name, members in (("n1", NEW), ("n2", NEW[::-1]), ("n1", elsewhere))
    )
    assert first == second != other


def test_clone_with_a_different_member_list_is_rejected(store: MemoryStore) -> None:
    rows = dict(store.scan(RING))
    more = [*NEW, Member("n4", "10.0.9.9", 8004, 8104)]
    for members in (NEW[:2], more):
        with pytest.raises(
            ring_clone.CloneMismatch, match="has the nodes n1, n2, n3, but this one"
        ):
            ring_clone.detach(rows, "n1", members, PARTITIONS, 3)


@pytest.mark.parametrize("first_site", ["default", "us", "staging"])
def test_clone_keeps_the_sites_whatever_its_own_settings_are(
    store: MemoryStore, first_site: str
) -> None:
    source = cluster(store, OLD, "a")
    source.change("w/n3", DesiredStatus(3, IN, 1, 0, "us"))
    source.change("f/us", ReplicationFactor(1, 1, 1, 1))
    config = Config(n=2, partitions=PARTITIONS, first_site=first_site)
    rows = dict(store.scan(RING))
    for key, value in ring_clone.detach(rows, "n1", NEW, PARTITIONS, 2, first_site).items():
        if value is None:
            store.delete(RING, key)
        else:
            store.put(RING, key, value)
    clone = cluster_state(config, NEW[0], NEW, store, {})
    sites = [(site.name, site.n, site.nodes) for site in clone.site_list()]
    assert sites == [("default", 3, ("n1", "n2")), ("us", 1, ("n3",))]
