"""Cluster state merges to the same result despite reordering, duplicates and invalid items."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo.core.base.config import Config
from dynamo.core.base.messages import NOT_A_MEMBER, NOT_READY, Malformed
from dynamo.core.cluster import items as it
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import DUPLICATE_CLAIMS, ClusterState
from dynamo.core.cluster.items import DesiredStatus, Goal, NodeRecord, Staged, Task
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.ring import Member
from dynamo.storage.memory import MemoryStore
from tests.support.fakes.cluster_state import cluster_state

CONFIG = Config(partitions=8)
NAMES = ["n1", "n2", "n3", "n4", "n5"]
FOUNDERS = [Member(name, "10.0.0.1", 7000, 7001) for name in NAMES[:3]]
ME = FOUNDERS[0]


def cluster(founders=FOUNDERS, me=ME, store=None, config=CONFIG) -> ClusterState:
    return cluster_state(config, me, founders, store)


def everything(some: ClusterState) -> dict:
    buckets = [bucket for bucket, _ in some.buckets()]
    return {key: some.item(key) for bucket in buckets for key in some.keys_in(bucket)}


# --- strategies for valid items -------------------------------------------------------------------

names = st.sampled_from(NAMES)
counters = st.integers(1, 5)
owners = st.lists(names, min_size=1, max_size=3, unique=True).map(tuple)


@st.composite
def ownerships(draw) -> ring.Ownership:
    current, coming = draw(owners), draw(owners)
    phase = draw(st.sampled_from([ring.STABLE, ring.COPYING, ring.SWITCHED, ring.DONE]))
    if phase == ring.STABLE:
        return ring.proposal(draw(counters), phase, current, ())
    ownership = ring.proposal(draw(counters), ring.COPYING, current, coming)
    for _ in range(phase - ring.COPYING):
        ownership = ring.advanced(ownership)
    return ownership


statuses = st.integers(it.OUT, it.REMOVED)
texts = st.text("abc", max_size=3)
ITEM = {
    "n": st.builds(
        NodeRecord,
        st.integers(0, 5),
        st.sampled_from(["a", "b"]),
        st.integers(1, 3),
        st.integers(1, 3),
        texts,
    ),
    "w": st.builds(DesiredStatus, counters, statuses, st.integers(1, 3), st.integers(0, 3), texts),
    "f": st.builds(
        it.ReplicationFactor,
        counters,
        st.integers(0, 3),
        counters,
        st.integers(0, 1),
        st.integers(0, 2),
    ),
    "s": st.builds(Staged, counters, texts, st.lists(texts, max_size=2).map(tuple)),
    "t": st.builds(
        Task, st.integers(0, 1), counters, st.just((("join", "n4"),)), st.just((("n4", 0, 1),))
    ),
    "r": ownerships(),
    "k": st.builds(
        it.AccessKeyRecord,
        counters,
        st.lists(st.sampled_from(["a" * 40, "b" * 40]), max_size=2).map(tuple),
        st.sampled_from([(), (("read", "", ""),), (("write", "shop", "x"), ("admin", "", ""))]),
    ),
    "p": st.builds(
        it.Properties,
        counters,
        st.integers(0, 1),
        st.integers(0, 5),
        st.integers(-2, 3),
        st.integers(-2, 3),
        st.integers(0, 2),
    ),
    "g": st.builds(lambda ver, names: Goal(ver, tie_of(names, ()), names), counters, owners),
}


@st.composite
def items(draw) -> tuple[str, tuple]:
    kind = draw(st.sampled_from("nwstrgkpf"))
    if kind in "rg":
        rest = str(draw(st.integers(0, 7)))
    elif kind == "p":
        rest = draw(st.sampled_from(["61", "ff00"]))
    else:
        rest = str(draw(st.integers(1, 50))) if kind == "t" else draw(names)
    return f"{kind}/{rest}", tuple(draw(ITEM[kind]))


# --- G1 -------------------------------------------------------------------------------------------


@pytest.mark.thorough
@given(st.lists(items(), max_size=40), st.randoms(use_true_random=False))
def test_merge_is_independent_of_order_and_duplicates(sent, rng):
    """Invariant G1."""
    again = sent + rng.choices(sent, k=10) if sent else []
    rng.shuffle(again)
    one, two = cluster(), cluster()
    for key, item in sent:
        one.merge(key, item)
    for key, item in again:
        two.merge(key, item)
    own = "n/" + ME.name  # refuting a claim twice takes a higher incarnation than once
    first, second = everything(one), everything(two)
    assert first.pop(own)[1:] == second.pop(own)[1:]
    assert first == second
    assert one.table.ownerships == two.table.ownerships
    assert one.table.version == two.table.version
    assert list(one.table.members) == list(two.table.members)
    assert one.closed == two.closed
    if one.item(own) == two.item(own):
        assert one.hash == two.hash
        assert one.buckets() == two.buckets()
    one.check()


@pytest.mark.invariant("G1")
@given(st.lists(items(), max_size=40))
def test_two_nodes_converge_after_exchanging_all_items(sent):
    """G1: they merge each other's current state, not the original updates."""
    one, two = cluster(), cluster(me=FOUNDERS[1])
    for i, (key, item) in enumerate(sent):
        (one, two)[i % 2].merge(key, item)
    for _ in range(2):  # the second pass carries each node's refutations
        for here, there in ((one, two), (two, one)):
            here.merge_all(list(everything(there).items()))
    assert everything(one) == everything(two)
    assert one.hash == two.hash


@given(st.lists(items(), max_size=40))
def test_cluster_state_survives_a_restart(sent):
    store = MemoryStore()
    first = cluster(store=store)
    first.merge_all(sent)
    store.commit()
    again = cluster(store=store)
    again.check()
    assert everything(again) == everything(first)
    assert (again.hash, again.buckets()) == (first.hash, first.buckets())
    assert again.table.ownerships == first.table.ownerships
    assert again.closed == first.closed
    assert not again.changed_keys


def test_task_limit_keeps_the_latest_tasks_in_any_order():
    """G1 at the limit: which tasks are kept does not depend on which came first."""
    numbers = range(1, it.TASKS_MAX + 20)
    task = Task(it.RUNNING, 1, (), ())
    one, two = cluster(), cluster()
    for number in numbers:
        one.merge(f"t/{number}", task)
    for number in reversed(numbers):
        two.merge(f"t/{number}", task)
    assert one.hash == two.hash
    assert sorted(one.tasks) == list(numbers)[-it.TASKS_MAX :]
    one.check()


@pytest.mark.invariant("G1", "I10")
def test_older_item_never_replaces_a_newer_one():
    """Invariants G1 and R3."""
    some = cluster()
    assert some.merge("w/n4", (5, it.IN, 1, 0))
    assert not some.merge("w/n4", (5, it.IN, 1, 0))
    assert not some.merge("w/n4", (4, it.LEAVING, 9, 0))
    higher = ring.proposal(3, ring.COPYING, ("n1", "n2"), ("n1", "n4"))
    assert some.adopt(2, higher)
    assert not some.adopt(2, ring.proposal(2, ring.STABLE, ("n5",), ()))
    assert not some.merge("r/2", some.table.ownerships[2])
    assert some.table.ownerships[2] == higher


def test_local_change_must_be_newer_than_the_current_item():
    some = cluster()
    some.change("w/n4", DesiredStatus(1, it.IN, 1, 0))
    with pytest.raises(AssertionError, match="must be newer"):
        some.change("w/n4", DesiredStatus(1, it.IN, 1, 0))


# --- G2 -------------------------------------------------------------------------------------------


@pytest.mark.invariant("G2")
@given(st.sampled_from([it.LEFT, it.REMOVED]), st.lists(items(), max_size=20))
def test_left_and_removed_statuses_are_final(status, sent):
    """Invariant G2."""
    some = cluster()
    some.merge("w/n3", (1, status, 1, 0))
    for key, item in [*sent, ("w/n3", (it.JUMP_MAX, it.IN, 1, 0))]:
        some.merge(key, item)
    assert some.has_departed("n3")
    assert "n3" not in some.table.members
    assert "n3" not in some.peers()


def test_removed_node_refuses_clients_even_after_a_restart():
    store = MemoryStore()
    some = cluster(store=store)
    some.confirm()
    assert some.closed is None
    some.merge("w/n1", (2, it.REMOVED, 1, 0))
    assert some.closed == (NOT_A_MEMBER, "n1 was removed from the ring: ask another node")
    store.commit()
    assert cluster(store=store).closed == some.closed
    some.merge("w/n1", (9, it.IN, 1, 0))
    assert some.closed is not None


# --- G3 -------------------------------------------------------------------------------------------

GOOD = ring.proposal(1, ring.COPYING, ("n1", "n2"), ("n1", "n4"))
TOO_MANY = tuple(f"n{number}" for number in range(it.REPLICAS_MAX + 1))
BAD = [
    ("", ()), ("n", ()), ("x/n1", ()), ("n/", (1, "h", 1, 2, "")), (7, ()), (None, ()),
    (b"n/n1", ()),
    ("n/../x", (1, "h", 1, 2, "")), ("n/" + "x" * 65, (1, "h", 1, 2, "")),
    ("n/n4", None), ("n/n4", 7), ("n/n4", "hello"), ("n/n4", (1, "h", 1, 2)), ("n/n4", {"a": 1}),
    ("n/n4", (-1, "h", 1, 2, "")), ("n/n4", (True, "h", 1, 2, "")),
    ("n/n4", (1, b"h", 1, 2, "")), ("n/n4", (1, "h", 0, 2, "")), ("n/n4", (1, "h", 1, 1 << 16, "")),
    ("n/n4", (1, "h\n", 1, 2, "")), ("n/n4", (1, "h" * 300, 1, 2, "")),
    ("w/n4", (0, 1, 1, 0)), ("w/n4", (1, 9, 1, 0)), ("w/n4", (1, 1, 0, 0)),
    ("w/n4", (1.0, 1, 1, 0)),
    ("s/n4", (1, "join", ["x"] * 9)), ("s/n4", (1, "join", [7])),
    ("t/0", (0, 1, [], [])), ("t/007", (0, 1, [], [])), ("t/-1", (0, 1, [], [])),
    ("t/\u0663", (0, 1, [], [])), ("t/" + "9" * 60, (0, 1, [], [])), ("t/5", (7, 1, [], [])),
    ("t/5", (0, 1, [], [["n1", 1]])), ("t/5", (0, 1, 3, [])),
    ("t/5", (0, 1, [["x" * 200] * 8] * 200, [])),
    ("r/8", GOOD), ("r/-1", GOOD), ("r/07", GOOD), ("r/x", GOOD), ("r/" + "1" * 5000, GOOD),
    ("r/1", GOOD._replace(tie=GOOD.tie ^ 1)), ("r/1", GOOD._replace(ver=GOOD.ver ^ 1)),
    ("r/1", GOOD._replace(phase=ring.STABLE)), ("r/1", GOOD._replace(current=())),
    ("r/1", GOOD._replace(current=("n1", "n1"))), ("r/1", GOOD._replace(next=("n1", ["n4"]))),
    ("r/1", ring.proposal(1, ring.STABLE, TOO_MANY, ())),
    ("r/1", ring.proposal(it.JUMP_MAX + 1, ring.STABLE, ("n1",), ())),
    ("g/1", (1, 1, ["n1"])), ("g/1", (1, tie_of((), ()), [])),
    ("g/1", (1, tie_of(TOO_MANY, ()), TOO_MANY)),
    ("w/n4", (1, 1, 1, 0, "a b")), ("w/n4", (1, 1, 1, 0, 7)), ("f/a b", (1, 3, 1, 0)),
    ("f/" + "x" * 33, (1, 3, 1, 0)), ("f/us", (1, 256, 1, 0)), ("f/us", (0, 3, 1, 0)),
    ("f/us", (1, 3, 1, 0, -1)), ("f/us", (1, 3, 1, 0, it.NODES_MAX + 1)),
    ("n/n4", (it.JUMP_MAX + 1, "h", 1, 2, "")), ("w/n1", (it.JUMP_MAX + 2, 1, 1, 0)),
    ("n/n1", (it.JUMP_MAX + 2, "h", 1, 2, "")),
    ("p/carts", (1, 1, 0, 0, 0, 0)), ("p/", (1, 1, 0, 0, 0, 0)), ("p/6", (1, 1, 0, 0, 0, 0)),
    ("p/FF", (1, 1, 0, 0, 0, 0)), ("p/" + "61" * 129, (1, 1, 0, 0, 0, 0)),
    ("p/61", (0, 1, 0, 0, 0, 0)), ("p/61", (1, 2, 0, 0, 0, 0)), ("p/61", (1, 1, 6, 0, 0, 0)),
    ("p/61", (1, 1, 0, 256, 0, 0)), ("p/61", (1, 1, 0, 0, -3, 0)), ("p/61", (1, 1, 0, 0, 0, -1)),
    ("p/61", (1, 1, 0, 0, 0)), ("p/61", (1, True, 0, 0, 0, 0)), ("p/61", (1, 1, 0, 0, 0, 1 << 60)),
    ("p/61", (it.JUMP_MAX + 1, 1, 0, 0, 0, 0)),
]  # fmt: skip


@pytest.mark.invariant("G3")
@pytest.mark.parametrize(("key", "item"), BAD)
def test_invalid_item_is_rejected_without_effect(key, item):
    """G3: one flipped bit in a gossiped counter can stop a whole ring."""
    some = cluster()
    before, version = everything(some), some.membership_version
    some.changed_keys.clear()
    with pytest.raises(Malformed):
        some.merge(key, item)
    assert some.merge_all([(key, item)]) == (0, 1)
    assert some.stats["ring_items_refused"] == 1
    assert (everything(some), some.membership_version, some.changed_keys) == (before, version, {})
    some.check()


plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=9)
    | st.binary(max_size=9),
    lambda inner: (
        st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=3), inner, max_size=2)
    ),
    max_leaves=12,
)
keys = st.builds("{}/{}".format, st.sampled_from("nwstrgpx"), st.sampled_from([*NAMES, *"0179"]))


@pytest.mark.thorough
@given(st.lists(st.tuples(keys | plain, plain), max_size=12))
def test_garbage_is_refused_and_never_raises_anything_else(sent):
    """Invariant G3."""
    some = cluster()
    known = some.hash
    learnt, _ = some.merge_all(sent)
    assert learnt or some.hash == known
    some.check()


@given(items(), st.integers(0, 400), st.integers(1, 255), st.lists(items(), max_size=5))
def test_item_with_a_flipped_byte_is_rejected_or_still_valid(real, at, flip, around):
    """G3: any accepted item is well formed, so it merges identically on every node."""
    raw = bytearray(msgspec.msgpack.encode(real))
    raw[at % len(raw)] ^= flip
    try:
        key, item = msgspec.msgpack.decode(bytes(raw))
    except msgspec.DecodeError, UnicodeDecodeError, ValueError, TypeError:
        return
    one, two = cluster(), cluster()
    one.merge_all([*around, (key, item)])
    two.merge_all([(key, item), *around])
    one.check()
    assert everything(one) == everything(two)
    for name, held in everything(one).items():
        assert it.KINDS[name[0]].parse(tuple(held))[: len(held)] == held


def test_invalid_item_does_not_block_valid_items():
    some = cluster()
    good = ("w/n4", (1, it.IN, 1, 0))
    assert some.merge_all([("r/99", GOOD), good, ("w/n4", None)]) == (1, 2)
    assert some.is_member("n4")


def test_number_of_node_records_is_bounded():
    """B1: a peer with the cluster secret cannot exhaust memory by inventing node names."""
    some = cluster()
    learnt, _ = some.merge_all([(f"n/x{i}", (1, "h", 1, 2, "")) for i in range(it.NODES_MAX + 50)])
    assert learnt == it.NODES_MAX - 3
    assert len(some.records) == it.NODES_MAX
    assert some.merge("n/n2", (3, "h", 1, 2, "")), "existing records can still be updated"


# --- G4 -------------------------------------------------------------------------------------------


@pytest.mark.invariant("G4")
def test_node_refutes_a_newer_false_record_of_itself():
    """Invariant G4."""
    some = cluster()
    mine = some.records["n1"]
    assert not some.merge("n/n1", mine)
    assert not some.merge("n/n1", mine._replace(incarnation=0, host="elsewhere"))
    assert some.merge("n/n1", mine._replace(incarnation=7, host="elsewhere"))
    assert some.records["n1"] == mine._replace(incarnation=8)
    assert "n/n1" in some.changed_keys


def test_duplicate_node_name_is_logged_once():
    """A copied configuration file makes two processes claim the same node in turn."""
    some = cluster()
    for turn in range(10):
        claim = some.records["n1"]._replace(incarnation=10 * turn + 9, host="10.0.0.7")
        assert [event[0] for event in some.events] == ["namesake"] * (turn >= DUPLICATE_CLAIMS)
        some.merge("n/n1", claim)
    assert some.events == [("namesake", "10.0.0.7:7001")]


def test_node_on_an_old_disk_supersedes_its_former_incarnations():
    """G4: peers have incarnation 9, and would ignore a new address under 1 or 2."""
    store = MemoryStore()
    cluster(store=store)
    store.commit()
    moved = cluster(store=store, me=ME._replace(host="10.0.0.9"))
    assert moved.records["n1"] == NodeRecord(2, "10.0.0.9", 7000, 7001, "")
    moved.merge("n/n1", NodeRecord(9, "10.0.0.5", 7000, 7001, ""))
    assert moved.records["n1"] == NodeRecord(10, "10.0.0.9", 7000, 7001, "")


def test_unchanged_restart_keeps_the_incarnation():
    store = MemoryStore()
    first = cluster(store=store)
    store.commit()
    assert cluster(store=store).records == first.records


# --- G5 and bootstrap -----------------------------------------------------------------------------


@pytest.mark.invariant("G5")
def test_empty_store_does_not_serve_until_confirmed_by_a_peer():
    """G5: a lost disk looks like a new one."""
    some = cluster()
    assert some.closed == (NOT_READY, "n1 has not heard from another node of its ring yet")
    some.confirm()
    assert some.closed is None


def test_single_initial_member_serves_immediately_and_after_a_restart():
    store = MemoryStore()
    assert cluster(founders=[ME], store=store).closed is None
    store.commit()
    assert cluster(founders=FOUNDERS, store=store).closed is None, (
        "the ring is already bootstrapped"
    )


def test_joiner_reports_why_it_is_not_serving():
    some = cluster(founders=(), me=ME._replace(name="n4"))
    assert some.closed is not None
    assert some.closed[0] == NOT_READY
    some.merge_all(list(everything(cluster()).items()))
    some.confirm()
    assert some.closed is not None
    assert some.closed[0] == NOT_A_MEMBER
    assert "dynamo cluster join n4" in some.closed[1]
    some.merge("w/n4", (1, it.IN, 1, 0))
    assert some.closed is None


def test_member_is_not_ready_until_it_knows_the_owners_of_every_partition():
    """Every partition is checked, not just the first."""
    some = cluster(founders=(), me=ME._replace(name="n4"))
    known = everything(cluster()) | {"w/n4": (1, it.IN, 1, 0)}
    last = known.pop("r/7")
    some.merge_all(list(known.items()))
    some.confirm()
    assert some.closed == (NOT_READY, "n4 is still receiving the partition ownership table")
    some.merge("r/7", last)
    assert some.closed is None


@pytest.mark.parametrize("known", ["w/n1", "r/5"])
def test_partial_cluster_state_prevents_bootstrap(known):
    """A joiner learned of its removal, or of some partitions, and was then started with `members`.

    Bootstrapping would undo the removal, or assign partitions to their former owners.
    """
    store = MemoryStore()
    some = cluster(founders=(), store=store)
    item = (
        DesiredStatus(1, it.REMOVED, 1, 0) if known == "w/n1" else ring.proposal(4, 0, ("n5",), ())
    )
    some.merge(known, item)
    store.commit()
    again = cluster(store=store)
    assert again.item(known) == (item.fields if known == "w/n1" else item)
    assert sum(bool(ownership.ver) for ownership in again.table.ownerships) == (known == "r/5")
    assert again.closed is not None


def test_initial_members_agree_except_for_their_own_records():
    one, two = everything(cluster()), everything(cluster(me=FOUNDERS[1]))
    assert {key for key in one if one[key] != two[key]} == {"n/n1", "n/n2"}
    assert list(cluster().changed_keys) == ["n/n1"], (
        "only the node's own record is new to its peers"
    )


# --- derived state --------------------------------------------------------------------------------


def test_merged_items_update_the_table_and_change_trackers():
    some = cluster()
    changes, version = some.table.changes, some.membership_version
    some.merge_all([("n/n4", (1, "h", 1, 2, "z")), ("w/n4", (1, it.IN, 3, 0))])
    assert some.table.members["n4"] == Member("n4", "h", 1, 2, "z", 3)
    assert some.membership_version == version + 1, "items merged together count as one change"
    assert some.table.changes > changes
    assert some.peers() == ["n2", "n3", "n4"]
    some.changed_partitions.clear()
    some.merge("g/3", (1, tie_of(("n4",), ()), ("n4",)))
    some.merge("r/5", GOOD)
    assert list(some.changed_partitions) == [3, 5]
    assert some.target_members()["n4"] == ("z", 3)


def test_gossip_buckets_match_the_partition_count():
    some = cluster(config=Config(partitions=64))
    tried = (-1, 0, 1, 2, it.OTHERS - 1, it.OTHERS, it.OTHERS + it.OTHER_BUCKETS)
    assert [bucket for bucket in tried if some.has_bucket(bucket)] == [0, 1, it.OTHERS]
    assert sum(len(some.keys_in(bucket)) for bucket, _ in some.buckets()) == 64 + 6
