"""Anti-entropy: replicas compare partitions and repair each other."""

from __future__ import annotations

import msgspec
import pytest

from dynamo.core.antientropy.peer_progress import REQUESTS_KEPT, PendingComparisons
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import CORRUPT, DUE, OBJECTS
from dynamo.core.base.throttle import DEFAULT_BYTES_PER_S, RepairThrottle
from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import Goal
from dynamo.core.cluster.planner import tie_of
from dynamo.core.paxos.rules import ABSTAIN_MS
from tests.support.rings.manual.base import ManualRing


def load(manual_ring: ManualRing, count: int, missing_at: str = "") -> list[str]:
    """Put `count` keys, dropping replication to `missing_at`. Return the keys that it owns."""
    keys = [f"key{i}" for i in range(count)]
    manual_ring.lose = lambda src, dst, message: (
        dst == missing_at and isinstance(message, m.Replicate)
    )
    for key in keys:
        via = next(name for name in manual_ring.owners(key) if name != missing_at)
        assert isinstance(manual_ring.put(via, f"v-{key}", key=key, put_id=key, ms=4), m.PutOk)
    manual_ring.heal()
    return [key for key in keys if missing_at in manual_ring.owners(key)]


def roots_agree(manual_ring: ManualRing) -> bool:
    for partition in range(manual_ring.config.partitions):
        owners = manual_ring.nodes["n1"].table.owners(partition)
        if len({manual_ring.nodes[name].replica.trees.root(partition) for name in owners}) > 1:
            return False
    return True


def test_missed_writes_are_repaired_without_a_read():
    manual_ring = ManualRing(replica_timeout_ms=100_000)
    c = "n3"
    keys = load(manual_ring, 60, missing_at=c)
    assert not roots_agree(manual_ring)
    manual_ring.settle(100)
    assert roots_agree(manual_ring)
    assert [manual_ring.values(c, key) for key in keys] == [[f"v-{key}"] for key in keys]


@pytest.mark.invariant("I1", "I5")
def test_repair_copies_rows_in_both_directions():
    manual_ring = ManualRing(replica_timeout_ms=100_000)
    a, b, c = manual_ring.owners()
    manual_ring.isolate(a)
    manual_ring.put(a, "left", mode=m.BLIND, w=1)
    manual_ring.put(b, "right", mode=m.BLIND, w=1)
    manual_ring.settle(300)
    assert [manual_ring.values(name) for name in (a, b, c)] == [["left", "right"]] * 3


@pytest.mark.parametrize("rows", [1, 3, 1000])
def test_repair_completes_with_any_page_size(rows):
    manual_ring = ManualRing(replica_timeout_ms=100_000, exchange_rows=rows, partitions=2)
    keys = load(manual_ring, 40, missing_at="n2")
    manual_ring.settle(400)
    assert roots_agree(manual_ring)
    assert all(manual_ring.values("n2", key) for key in keys)


def test_repair_resumes_after_a_lost_page():
    manual_ring = ManualRing(replica_timeout_ms=100_000, exchange_ms=500)
    load(manual_ring, 20, missing_at="n2")
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.KeysAre)
    for node in manual_ring.nodes.values():
        node.components.exchange.hurry_all()
    manual_ring.run(200)
    assert not roots_agree(manual_ring)
    manual_ring.heal()
    manual_ring.run(2500)
    assert roots_agree(manual_ring)


@pytest.mark.thorough
@pytest.mark.parametrize("deaf", ["n1", "n2", "n3"])
def test_two_replicas_sync_while_the_third_can_send_but_not_receive(deaf):
    """I5 regression: both kept choosing the unreachable replica to sync with."""
    manual_ring = ManualRing(replica_timeout_ms=100_000, partitions=1)
    manual_ring.lose = lambda src, dst, message: dst == deaf or isinstance(message, m.Replicate)
    for name in manual_ring.names:
        manual_ring.put(name, "alone", key=f"of {name}", mode=m.BLIND, w=1)
    manual_ring.lose = lambda src, dst, message: dst == deaf
    for name in manual_ring.names:
        if name != deaf:  # it sent its root hash, but never received the follow-up request
            manual_ring.nodes[name].components.exchange.peer_progress.peers[deaf].differing[0] = (
                True
            )
    manual_ring.run(12_000)
    a, b = (
        manual_ring.nodes[name].replica.trees.root(0) for name in manual_ring.names if name != deaf
    )
    assert a == b


def test_wiped_node_becomes_ready_only_after_it_is_refilled():
    """Invariant X1."""
    manual_ring = ManualRing(partitions=4)
    keys = load(manual_ring, 50)
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.KeysAre)
    node = manual_ring.start("n2")
    manual_ring.run(300)
    assert not node.ready
    manual_ring.heal()
    manual_ring.run(3000)
    assert node.ready
    assert [manual_ring.values("n2", key) for key in keys] == [[f"v-{key}"] for key in keys]
    manual_ring.kill("n2")
    node = manual_ring.start("n2")
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Roots)
    manual_ring.run(4)
    assert node.ready, "the synced state of partitions survives a restart"


def test_refill_pulls_pages_and_gives_the_same_rows_as_merging():
    manual_ring = ManualRing(partitions=4)
    load(manual_ring, 50)
    manual_ring.put("n1", "expiring", key="ttl", ttl_ms=60_000)
    manual_ring.delete("n1", "tombstone", key="deleted")
    for name in manual_ring.names:
        manual_ring.put(name, name, key="siblings", mode=m.BLIND)
    manual_ring.settle(50)
    indexed = [key for key, _ in manual_ring.stores["n2"].scan(DUE)]
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    manual_ring.sent.clear()
    node = manual_ring.start("n2")
    manual_ring.run(1_000)
    assert node.ready
    assert not [x for _, _, x in manual_ring.sent if isinstance(x, m.Replicate)]
    assert list(manual_ring.stores["n2"].scan(OBJECTS)) == list(
        manual_ring.stores["n1"].scan(OBJECTS)
    )
    assert [key for key, _ in manual_ring.stores["n2"].scan(DUE)] == indexed != []
    node.check_rows()


def test_refill_keeps_a_write_that_arrives_before_its_page():
    manual_ring = ManualRing(partitions=2)
    manual_ring.put("n1", "old")
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.KeysAre)
    manual_ring.start("n2")
    manual_ring.run(300)
    assert manual_ring.held
    manual_ring.put("n1", "new")
    manual_ring.lose = lambda src, dst, message: True
    manual_ring.release()
    manual_ring.run(5)
    assert manual_ring.values("n2") == ["new"]


def test_a_fresh_ring_is_ready_once_its_members_have_met():
    manual_ring = ManualRing(nodes=5)
    assert all(node.ready for node in manual_ring.nodes.values())
    lone = ManualRing(nodes=1)
    assert lone.nodes["n1"].ready
    assert isinstance(lone.put("n1", "v"), m.PutOk)
    assert lone.read("n1") == ["v"]


@pytest.mark.invariant("I14")
def test_corrupt_record_is_quarantined_and_repaired():
    """I14: a corrupt record is neither returned nor treated as absent; peers repair it."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    manual_ring.put(a, "v2")
    store = manual_ring.stores[a]
    good = manual_ring.record(a)
    prefix = manual_ring.nodes[a].replica.identity.prefix(manual_ring.partition())
    store.put(OBJECTS, manual_ring.storage_key(), good[:-1] + b"?")
    store.commit()
    manual_ring.hold = lambda src, dst, message: isinstance(message, (m.RootsAre, m.KeysAre))
    answer = manual_ring.get(a)
    assert [payload for _, payload in answer.values] == [b"v2"]
    assert sorted(answer.acked) == sorted([b, c]), "the corrupt replica does not count"
    assert manual_ring.nodes[a].stats["records_corrupt"] == 1
    assert not manual_ring.nodes[a].ready
    assert manual_ring.nodes[a].replica.identity.prefix(manual_ring.partition()) != prefix, "D3"
    assert list(store.scan(CORRUPT)) == [], "read repair restored the record"
    manual_ring.release()
    manual_ring.run(1500)
    assert manual_ring.nodes[a].ready
    assert manual_ring.record(a) == good


def test_auto_put_on_a_wiped_replica_overwrites_without_siblings():
    """A coordinator that lost its disk must not take its empty row as the put's context."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    manual_ring.kill(a)
    manual_ring.wipe(a)
    manual_ring.start(a)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(20)
    answer = manual_ring.put(a, "v2")
    assert (type(answer), answer.values) == (m.PutOk, [])
    assert manual_ring.read(b) == ["v2"]


def test_equal_replicas_exchange_roots_and_nothing_else():
    manual_ring = ManualRing()
    load(manual_ring, 30)
    manual_ring.settle(50)
    manual_ring.sent.clear()
    for node in manual_ring.nodes.values():
        node.components.exchange.hurry_all()
    manual_ring.run(20)
    kinds = {type(msg) for _, _, msg in manual_ring.sent} - {m.Ping, m.Pong}
    assert kinds == {m.Roots, m.RootsAre}


def test_in_flight_write_does_not_trigger_a_key_comparison():
    """A root hash mismatch must persist before keys are compared."""
    manual_ring = ManualRing(exchange_ms=100, replica_timeout_ms=10_000)
    a, b, c = manual_ring.owners()
    manual_ring.hold = lambda src, dst, message: dst == c and isinstance(message, m.Replicate)
    for i in range(10):
        manual_ring.put(a, f"v{i}", mode=m.BLIND, ms=35)
        if i % 3 == 2:
            manual_ring.flying += manual_ring.held
            manual_ring.held = []
    assert not [msg for _, _, msg in manual_ring.sent if isinstance(msg, m.Keys) and msg.rows]
    manual_ring.run(800)
    assert [msg for _, _, msg in manual_ring.sent if isinstance(msg, m.Keys) and msg.rows], (
        "a persistent difference triggers a key comparison"
    )
    assert roots_agree(manual_ring)


@pytest.mark.invariant("X1")
def test_two_wiped_replicas_do_not_mark_each_other_synced():
    """X1: their root hashes are equal only because both are empty."""
    manual_ring = ManualRing(r=1, w=3)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    for name in (a, b, c):
        manual_ring.kill(name)
    for name in (a, b):
        manual_ring.wipe(name)
        manual_ring.start(name)
    manual_ring.run(1500)
    assert not manual_ring.nodes[a].ready
    assert not manual_ring.nodes[b].ready
    assert isinstance(manual_ring.get(a, r=1, timeout_ms=100, ms=110), m.Failed)
    exchange = manual_ring.nodes[a].components.exchange
    assert exchange.awaited_down_nodes([manual_ring.partition()]) == {c: 1}, (
        "the missing replica is reported"
    )
    manual_ring.start(c)
    manual_ring.run(2500)
    assert exchange.awaited_down_nodes(range(manual_ring.config.partitions)) == {}
    assert manual_ring.nodes[a].ready
    assert manual_ring.read(a, r=1) == ["v1"]


def test_replica_that_finds_corruption_during_sync_is_not_a_trusted_source():
    """X1 regression: two of three replicas are corrupt. The first to notice syncs with the second,
    which quarantines its own row during the sync but was still trusted."""
    manual_ring = ManualRing(r=1, w=3)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    for name in (a, b):
        manual_ring.stores[name].put(
            OBJECTS, manual_ring.storage_key(), manual_ring.record(name)[:-1] + b"?"
        )
        manual_ring.stores[name].commit()
    manual_ring.lose = lambda src, dst, message: c in (src, dst) or isinstance(message, m.Fetch)
    assert isinstance(manual_ring.get(a, r=1, timeout_ms=100, ms=110), m.Failed)
    manual_ring.run(1500)
    assert [manual_ring.nodes[name].stats["records_corrupt"] for name in (a, b)] == [1, 1]
    assert isinstance(manual_ring.get(a, r=1, timeout_ms=100, ms=110), m.Failed)
    manual_ring.settle(2500)
    assert manual_ring.read(a, r=1) == ["v1"]


# --- ownership changes --------------------------------------------------------------------------


def move(manual_ring: ManualRing, *owners: str) -> None:
    """Move the partition of "k" to `owners`."""
    goal = Goal(1 << ring.BALLOT_BITS, tie_of(owners, ()), owners)
    manual_ring.run(ABSTAIN_MS)
    next(iter(manual_ring.nodes.values())).cluster.change(f"g/{manual_ring.partition()}", goal)
    manual_ring.run(300)
    assert manual_ring.owners() == owners


def test_former_replica_does_not_pull_the_partition_back():
    """Regression: it kept comparing with its former peers and fetched the difference."""
    manual_ring = ManualRing(nodes=5, exchange_ms=200)
    a, b, c = manual_ring.owners()
    new = next(name for name in manual_ring.names if name not in (a, b, c))
    manual_ring.put(a, "v")
    move(manual_ring, new, b, c)
    manual_ring.sent.clear()
    for node in manual_ring.nodes.values():
        node.components.exchange.hurry_all()
    manual_ring.run(1500)
    assert not manual_ring.values(a)
    partition = manual_ring.partition()
    asked = {
        name
        for src, dst, msg in manual_ring.sent
        if isinstance(msg, m.Roots) and partition in [row[0] for row in msg.roots]
        for name in (src, dst)
    }
    assert asked == {new, b, c}
    assert manual_ring.nodes[new].trust.synced(partition)
    assert not manual_ring.nodes[a].trust.synced(partition)


def test_new_replica_takes_part_in_anti_entropy():
    manual_ring = ManualRing(nodes=5, exchange_ms=200)
    a, b, c = manual_ring.owners()
    new = next(name for name in manual_ring.names if name not in (a, b, c))
    move(manual_ring, new, b, c)
    manual_ring.lose = lambda src, dst, message: dst == new and isinstance(message, m.Replicate)
    manual_ring.put(b, "v", w=2)
    manual_ring.heal()
    manual_ring.run(1200)
    assert manual_ring.values(new) == ["v"]


def test_unsynced_replica_ignores_peers_with_a_different_ownership_register():
    """V7: the two must agree on the register before their comparison counts."""
    manual_ring = ManualRing(nodes=4)
    a, b, c = manual_ring.owners()
    partition = manual_ring.partition()
    manual_ring.put(a, "v")
    manual_ring.run(ABSTAIN_MS)
    manual_ring.kill(a)
    manual_ring.wipe(a)
    # Block every other way of learning the register.
    gossip_kinds = (m.Items, m.Buckets, m.Gossip)
    other = next(name for name in manual_ring.names if name not in (a, b, c))
    coming = ring.proposal(3, ring.COPYING, (a, b, c), (other, b, c))
    manual_ring.start(a)
    manual_ring.run(3)
    manual_ring.lose = lambda src, dst, message: (
        type(message) in (*gossip_kinds, m.Registered, m.Register)
    )
    for name in (b, c):
        manual_ring.nodes[name].cluster.adopt(partition, coming)
    manual_ring.kill(other)
    manual_ring.nodes[a].trust.report_partition(WRITES_MISSED, partition)
    manual_ring.nodes[a].components.exchange.on_unsynced(partition)
    manual_ring.nodes[a].components.exchange.hurry_all()
    manual_ring.run(1500)
    assert not manual_ring.nodes[a].trust.synced(partition)
    manual_ring.lose = lambda src, dst, message: type(message) in gossip_kinds
    manual_ring.run(1500)
    assert manual_ring.nodes[a].table.ownerships[partition] == coming
    assert manual_ring.nodes[a].trust.synced(partition)


def test_superseded_put_ids_are_adopted_only_after_the_rows_arrive():
    """D5: with only the ids, a new replica would hide a value without having its successor."""
    manual_ring = ManualRing(nodes=4)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "w1", put_id="w1")
    manual_ring.put(a, "w2", put_id="w2")
    manual_ring.kill(c)
    manual_ring.wipe(c)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Keys) and src == c
    manual_ring.start(c)
    manual_ring.run(300)
    w1 = next(iter(manual_ring.nodes[a].replica.superseded_ids))
    replies = [msg for _, dst, msg in manual_ring.sent if dst == c and isinstance(msg, m.RootsAre)]
    assert any(w1 in ids for msg in replies for _, ids in msg.dead), "c received the put id"
    assert w1 not in manual_ring.nodes[c].replica.superseded_ids
    manual_ring.heal()
    manual_ring.settle(1_500)
    assert w1 in manual_ring.nodes[c].replica.superseded_ids
    assert manual_ring.values(c) == ["w2"]


# --- Merkle trees ---------------------------------------------------------------------------------

COMPARING = (m.State, m.StateIs, m.Roots, m.RootsAre, m.Parents, m.Leaves, m.Keys, m.KeysAre)


def exchanged(manual_ring: ManualRing, a: str, b: str) -> tuple[int, int]:
    """Return the bytes that two nodes exchanged, as (comparison, objects)."""
    compared = objects = 0
    for src, dst, msg in manual_ring.sent:
        if {src, dst} == {a, b}:
            size = len(msgspec.msgpack.encode(msg))
            objs = sum(len(obj) for _, obj in msg.objs) if isinstance(msg, m.KeysAre) else 0
            objs = size if isinstance(msg, m.Replicate) else objs
            objects += objs
            compared += size - objs if type(msg) in COMPARING else 0
    return compared, objects


def leaves_of(keys: list[str], manual_ring: ManualRing) -> int:
    return len({manual_ring.storage_key(key)[:4] for key in keys})


@pytest.mark.thorough
@pytest.mark.parametrize("count", [0, 1, 7, 60])
def test_sync_traffic_is_proportional_to_the_difference(count):
    """With writes paused: at most 2 x (1 kB + 0.6 kB per differing leaf), plus the objects."""
    manual_ring = ManualRing(partitions=1, replica_timeout_ms=100_000, exchange_ms=2_500)
    a, b, c = manual_ring.owners()
    for i in range(300):
        manual_ring.put(a, f"v{i}", key=f"key{i}", ms=2)
    manual_ring.run(20)
    assert roots_agree(manual_ring)
    changed = [f"key{i}" for i in range(count)]
    manual_ring.lose = lambda src, dst, msg: dst == c and type(msg) in (m.Replicate, *COMPARING)
    for key in changed:
        manual_ring.put(a, "new", key=key, context=manual_ring.context(a, key), ms=4)
    manual_ring.run(20)
    manual_ring.heal()
    manual_ring.sent.clear()
    manual_ring.run(8_000)
    assert roots_agree(manual_ring)
    for pair in ((a, c), (b, c), (a, b)):
        compared, objects = exchanged(manual_ring, *pair)
        assert compared <= 2 * (1_000 + 600 * leaves_of(changed, manual_ring)), pair
        assert objects <= 2 * 300 * count
    pulled = sum(node.stats["exchange_pulled"] for node in manual_ring.nodes.values())
    assert pulled <= 3 * count, "objects were transferred repeatedly"


def test_superseded_put_ids_are_requested_once_per_peer():
    """Scanning the ids on every request would be too expensive."""
    manual_ring = ManualRing(partitions=1, exchange_ms=60)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v")
    manual_ring.kill(c)
    manual_ring.wipe(c)
    manual_ring.start(c)
    manual_ring.sent.clear()
    manual_ring.lose = lambda src, dst, msg: (
        src == c and isinstance(msg, m.Keys)
    )  # it stays unsynced
    manual_ring.run(1_000)
    for name in (a, b):
        questions = [msg for src, dst, msg in manual_ring.sent if (src, dst) == (c, name)]
        asked = [row[2] for msg in questions if isinstance(msg, m.Roots) for row in msg.roots]
        assert len(asked) > 2
        assert asked == [1] + [0] * (len(asked) - 1)


def test_responses_match_recent_requests_in_any_order_and_old_ones_are_ignored():
    asked = PendingComparisons()
    for req in range(REQUESTS_KEPT + 1):
        asked.note("n2", req, [1, 2], immediate=req > 3)
    asked.note("n3", 0, [1], immediate=True)
    assert len(asked) == REQUESTS_KEPT + 1, "the limit applies per peer"
    assert asked.answered("n2", 0) is None
    asked.forget(1)
    assert asked.answered("n2", REQUESTS_KEPT) == ([2], True)
    assert asked.answered("n2", 2) == ([2], False)
    assert asked.answered("n2", 2) is None, "a duplicate response is ignored"
    assert asked.answered("n3", 0) == ([], True)
    assert asked.answered("n4", 1) is None


def test_idle_replicas_exchange_a_single_hash():
    manual_ring = ManualRing(exchange_ms=500)
    load(manual_ring, 30)
    manual_ring.settle(3_000)
    manual_ring.sent.clear()
    manual_ring.run(1_100)
    assert {type(msg) for _, _, msg in manual_ring.sent} & {*COMPARING} == {m.State, m.StateIs}


def test_empty_replica_is_filled_by_streaming():
    """A wiped node is filled page by page, without exchanging key lists."""
    manual_ring = ManualRing(partitions=1, exchange_rows=8)
    load(manual_ring, 60)
    keys = [f"key{i}" for i in range(60)]
    manual_ring.kill("n2")
    manual_ring.wipe("n2")
    manual_ring.start("n2")
    manual_ring.sent.clear()
    manual_ring.run(2_000)
    assert all(manual_ring.values("n2", key) for key in keys)
    asked = [msg for src, _, msg in manual_ring.sent if src == "n2" and isinstance(msg, m.Keys)]
    assert not asked[0].rows, "an empty replica has no rows to list"
    answers = [
        msg for _, dst, msg in manual_ring.sent if dst == "n2" and isinstance(msg, m.KeysAre)
    ]
    assert sum(len(msg.objs) for msg in answers) == len(keys), "each row comes from only one peer"


def test_frequently_changing_leaf_is_skipped_while_others_are_repaired():
    manual_ring = ManualRing(partitions=1, exchange_ms=100, replica_timeout_ms=100_000)
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, msg: dst == c and isinstance(msg, m.Replicate)
    manual_ring.put(a, "missed", key="quiet")
    manual_ring.hold = lambda src, dst, msg: dst == c and isinstance(msg, m.KeysAre)
    for i in range(30):
        manual_ring.put(a, f"v{i}", key="busy", mode=m.BLIND, ms=20)
    spans = [msg.spans for src, _, msg in manual_ring.sent if isinstance(msg, m.Keys) and src != c]
    busy = manual_ring.storage_key("busy")
    assert spans
    assert not any(low <= busy < high for some in spans[:3] for low, high in some)


def test_least_recently_synced_partition_is_repaired_first():
    manual_ring = ManualRing(exchange_arcs=1, exchange_ms=1_000_000)
    exchange = manual_ring.nodes["n1"].components.exchange
    peer = exchange._peers["n2"]
    ages = {partition: (partition * 5) % 8 for partition in peer.partition_ids}
    peer.partition_ids.update(ages)
    peer.differing.update(dict.fromkeys(ages, True))
    exchange.wake()
    manual_ring.sent.clear()
    manual_ring.run(60)
    asked = [
        msg.arc
        for src, dst, msg in manual_ring.sent
        if (src, dst) == ("n1", "n2") and isinstance(msg, (m.Keys, m.Parents))
    ]
    assert asked == sorted(ages, key=ages.__getitem__)


def test_unsynced_partition_is_repaired_before_differing_ones():
    manual_ring = ManualRing(exchange_arcs=1, exchange_ms=1_000_000)
    exchange = manual_ring.nodes["n1"].components.exchange
    peer = exchange._peers["n2"]
    peer.partition_ids.update({partition: partition for partition in peer.partition_ids})
    peer.differing.update(dict.fromkeys(peer.partition_ids, True))
    last = max(peer.partition_ids)
    manual_ring.nodes["n1"].trust.report_partition(WRITES_MISSED, last)
    exchange.sync_status.mark_unsynced(last)
    exchange.wake()
    manual_ring.sent.clear()
    manual_ring.run(20)
    asked = [
        msg.arc
        for src, dst, msg in manual_ring.sent
        if (src, dst) == ("n1", "n2") and isinstance(msg, (m.Keys, m.Parents))
    ]
    assert asked[0] == last


def test_only_unsynced_partitions_are_compared_between_rounds():
    """Regression: all partitions were compared with all peers in one step, delaying clients."""
    manual_ring = ManualRing(exchange_ms=5_000)
    manual_ring.run(6_000)
    exchange = manual_ring.nodes["n1"].components.exchange
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.RootsAre)
    manual_ring.nodes["n1"].trust.report_partition(WRITES_MISSED, 3)
    exchange.on_unsynced(3)
    exchange.hurry_all()
    manual_ring.run(4)
    manual_ring.sent.clear()
    manual_ring.run(2_000)
    asked = [
        [row[0] for row in message.roots]
        for src, _, message in manual_ring.sent
        if src == "n1" and isinstance(message, m.Roots)
    ]
    assert asked == [[3]] * 8, "both peers are asked every half second"
    manual_ring.heal()
    manual_ring.run(1_000)
    assert manual_ring.nodes["n1"].ready


def test_partition_is_repaired_from_one_peer_when_the_peers_agree():
    """Batched root hash requests show that the other peer has nothing more."""
    manual_ring = ManualRing(
        replica_timeout_ms=100_000, partitions=32, exchange_bytes_per_s=100_000
    )
    load(manual_ring, 120, missing_at="n3")
    for name in ("n1", "n2"):
        manual_ring.nodes[name].components.exchange.throttle.paused = True
    manual_ring.kill("n3")
    manual_ring.stores["n3"].unclean = True
    manual_ring.start("n3")
    manual_ring.sent.clear()
    manual_ring.run(6_000)
    assert manual_ring.nodes["n3"].ready
    asked = [
        msg
        for src, _, msg in manual_ring.sent
        if src == "n3" and isinstance(msg, (m.Parents, m.Keys))
    ]
    assert len(asked) < 40, "syncing with both peers would take two requests per partition"
    assert roots_agree(manual_ring)


def test_sync_requests_are_sent_one_at_a_time_under_client_load():
    """Regression: a restarted node sent 16 at once and handled all responses in one step."""
    manual_ring = ManualRing(exchange_ms=1_000_000, exchange_bytes_per_s=1 << 20)
    exchange = manual_ring.nodes["n1"].components.exchange
    for peer in exchange._peers.values():
        peer.differing.update(dict.fromkeys(peer.partition_ids, True))
    for _ in range(200):
        exchange.throttle.record_queue_delay(20, manual_ring.now)
    exchange.throttle.charge_page(0, 1 << 14, manual_ring.now)  # use up the budget saved while idle
    exchange.wake()
    steps = []
    for _ in range(2_000):
        manual_ring.sent.clear()
        manual_ring.run(1)
        steps.append(
            sum(
                src == "n1" and isinstance(message, (m.Parents, m.Keys))
                for src, _, message in manual_ring.sent
            )
        )
    assert sum(steps) > 8
    assert max(steps) == 1


def test_pausing_repair_does_not_stop_an_unsynced_replica():
    manual_ring = ManualRing(replica_timeout_ms=100_000, exchange_ms=200)
    for node in manual_ring.nodes.values():
        node.components.exchange.throttle.paused = True
    load(manual_ring, 30, missing_at="n3")
    manual_ring.settle(3_000)
    assert not roots_agree(manual_ring)
    manual_ring.nodes["n3"].components.exchange.throttle.paused = False
    manual_ring.run(5_000)
    assert roots_agree(manual_ring)
    manual_ring.nodes["n3"].components.exchange.throttle.paused = True
    manual_ring.kill("n3")
    manual_ring.wipe("n3")
    manual_ring.start("n3").components.exchange.throttle.paused = True
    manual_ring.run(3_000)
    assert manual_ring.nodes["n3"].ready


@pytest.mark.parametrize(("share", "factor"), [(1.0, 4), (0.5, 1)])
def test_idle_refill_exceeds_only_a_rate_that_was_not_lowered(share, factor):
    rate = int(share * DEFAULT_BYTES_PER_S)
    throttle, sent, now = RepairThrottle(rate, 0), 0, 0
    while now < 10_000:
        now = max(now + 1, throttle.ready_at_ms(now))
        throttle.charge_page(0, 500_000, now, is_new=True)
        sent += 500_000
    assert sent / 10 == pytest.approx(factor * rate, rel=0.1)


def test_repair_obeys_its_rate_limit_and_slows_down_under_client_load():
    throttle = RepairThrottle(1_000_000, 0)
    sent, now = 0, 0
    while now < 10_000:
        now = max(now + 1, throttle.ready_at_ms(now))
        throttle.charge_page(0, 50_000, now)
        sent += 50_000
    assert 9_000_000 <= sent <= 11_000_000
    for _ in range(200):
        throttle.record_queue_delay(20, 0)
    assert 9 < throttle.backoff <= 10
    start = sent
    while now < 20_000:
        now = max(now + 1, throttle.ready_at_ms(now))
        throttle.charge_page(0, 50_000, now)
        sent += 50_000
    assert 900_000 <= sent - start <= 1_200_000
    for _ in range(200):
        throttle.record_queue_delay(10_000, 0)
    assert throttle.backoff == 16, "the slowdown is capped, so a busy ring still converges"
    throttle.paused = True
    assert throttle.ready_at_ms(now) > 1 << 60


def admin_request(
    manual_ring: ManualRing, name: str, kind: type[m.Message], what: str, **body
) -> dict:
    """Send a STATUS or CHANGE request and return the decoded response."""
    more = [msgspec.json.encode(body)] if kind is m.Change else []
    manual_ring.replies.clear()
    manual_ring.flying.append(("client", name, kind(1, 1_000, what, *more)))
    manual_ring.run(2)
    return msgspec.json.decode(manual_ring.replies[-1].body)


def test_operator_can_inspect_trigger_throttle_and_pause_repair():
    manual_ring = ManualRing(partitions=2, exchange_ms=1_000_000, replica_timeout_ms=100_000)
    load(manual_ring, 30, missing_at="n3")
    manual_ring.run(500)
    seen = admin_request(manual_ring, "n1", m.Status, "repair")
    assert [pair[:2] for pair in seen["pairs"]] == [[0, "n2"], [1, "n2"], [0, "n3"], [1, "n3"]]
    assert seen["oldest_ms"] >= 500
    assert (
        admin_request(manual_ring, "n1", m.Change, "repair", do="compare", arcs=[1])["paused"]
        is False
    )
    manual_ring.run(300)
    ages = {
        tuple(pair[:2]): pair[2:]
        for pair in admin_request(manual_ring, "n1", m.Status, "repair")["pairs"]
    }
    assert ages[1, "n2"][0] < 400 < ages[0, "n2"][0]
    changed = admin_request(manual_ring, "n1", m.Change, "repair", do="rate", bytes_per_s=5_000)
    assert changed["rate_bytes_per_s"] == 5_000
    assert admin_request(manual_ring, "n1", m.Change, "repair", do="pause")["paused"] is True
    for wrong in ({"do": "rate", "bytes_per_s": 0}, {"do": "compare", "arcs": [2]}, {"do": "fly"}):
        assert "error" in admin_request(manual_ring, "n1", m.Change, "repair", **wrong)


@pytest.mark.parametrize(
    ("kind", "wrong"),
    [
        (m.StateIs, {"unsynced": [[0]]}),
        (m.StateIs, {"req": 0}),
        (m.KeysAre, {"want": [[]]}),
        (m.KeysAre, {"objs": [7]}),
        (m.KeysAre, {"objs": [[b"short"]]}),
        (m.Roots, {"roots": [{}]}),
    ],
)
def test_malformed_sync_message_does_not_crash_the_receiver(kind, wrong):
    """Regression: each of these crashed the node that received it."""
    manual_ring = ManualRing(exchange_ms=60)
    load(manual_ring, 20, missing_at="n3")
    heard = []
    for _ in range(400):
        for at, (src, dst, message) in enumerate(manual_ring.flying):
            if type(message) is kind:
                manual_ring.flying[at] = (src, dst, msgspec.structs.replace(message, **wrong))
                heard.append(dst)
        manual_ring.run(1)
    assert heard
    manual_ring.settle()
    assert roots_agree(manual_ring)
