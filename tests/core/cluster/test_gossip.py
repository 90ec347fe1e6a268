"""Gossip: cluster state spreads to every node, and invalid state is rejected."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from types import UnionType
from typing import get_origin

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.cluster import gossip as g
from dynamo.core.cluster import items as it
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import DesiredStatus
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.releases import LEVEL
from dynamo.sim.campaigns import gossiping
from tests.support.rings.manual.gossip import (
    SPOKEN,
    GossipManualRing,
    items_message,
    removed,
    status_item,
)

# --- bootstrap ------------------------------------------------------------------------------------


def test_fresh_nodes_serve_after_one_round_trip():
    """G5: local rings and tests start many nodes and expect them to serve immediately."""
    some = GossipManualRing(nodes=8)
    for name in list(some.nodes):
        some.kill(name)
        some.wipe(name)
    some.run(20)
    for name in some.names:
        some.start(name)
    assert {node.cluster.closed[0] for node in some.nodes.values()} == {m.NOT_READY}
    some.run(3)
    assert {node.cluster.closed for node in some.nodes.values()} == {None}
    some.run(30)
    assert some.same()


def test_isolated_fresh_node_retries_with_backoff():
    some = GossipManualRing(gossip_ms=1000)
    some.kill("n1")
    some.wipe("n1")
    some.isolate("n1")
    some.sent.clear()
    some.start("n1", run=10_000)
    asked = len(some.spoken("n1", "n2", m.Buckets))
    assert 10 <= asked <= 16
    assert some.cluster("n1").closed[0] == m.NOT_READY
    some.heal()
    some.run(1200)
    assert some.cluster("n1").closed is None


def test_gossip_starts_as_soon_as_a_peer_comes_up():
    some = GossipManualRing(gossip_ms=60_000)
    some.isolate("n1")
    some.run(500)
    some.cluster("n2").merge(*status_item("n9"))
    some.heal()
    some.run(150)
    assert some.same()


def test_response_to_a_previous_boot_does_not_confirm_membership():
    """G5: the response was in flight while the node lost its disk."""
    some = GossipManualRing()
    some.hold = lambda src, dst, message: dst == "n1" and isinstance(message, m.Items)
    some.nodes["n1"].components.gossip.hurry(["n2"])
    some.run(300)
    late = [entry for entry in some.held if entry[2].step == g.LAST]
    assert late
    some.kill("n1")
    some.wipe("n1")
    some.isolate("n1")
    some.start("n1")
    for src, _, message in late:
        some.tell(src, "n1", message)
    assert some.cluster("n1").closed[0] == m.NOT_READY


def test_pushed_updates_do_not_confirm_membership():
    """G5: partial cluster state is not enough to start serving."""
    some = GossipManualRing()
    some.kill("n1")
    some.wipe("n1")
    some.isolate("n1")
    some.start("n1")
    some.tell("n2", "n1", items_message(some, [status_item("n4")]))
    assert some.cluster("n1").is_member("n4")
    assert not some.cluster("n1").confirmed


def test_two_joiners_do_not_confirm_each_other():
    """G5: neither is a member or knows the ring."""
    some = GossipManualRing()
    some.lose = lambda src, dst, message: {src, dst} != {"n8", "n9"}
    some.start("n8", founders=())
    some.start("n9", founders=(), seeds=["n8"], run=500)
    assert some.same("n8", "n9")
    assert not some.cluster("n8").confirmed
    assert not some.cluster("n9").confirmed


def test_two_empty_members_do_not_confirm_each_other():
    """G5: a removed node tells each only that it is a member."""
    some = GossipManualRing()
    some.lose = lambda src, dst, message: {src, dst} != {"n8", "n9"}
    some.start("n8", founders=())
    some.start("n9", founders=(), seeds=["n8"])
    for name in "n8", "n9":
        some.cluster(name).merge_all([status_item(name)])
    some.run(3000)
    assert some.cluster("n8").member_names == {"n8", "n9"}
    assert not some.cluster("n8").confirmed
    assert not some.cluster("n9").confirmed


@pytest.mark.invariant("G5")
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_an_empty_member_with_an_incomplete_state_confirms_no_other(restarts):
    """G5: it has every status and the whole table, but its peer failed before sending the rest."""
    some = GossipManualRing()
    source = some.cluster("n3")
    source.change("p/" + b"cache".hex(), it.NO_PROPERTIES._replace(ver=1))
    keys = [key for bucket in source.bucket_hashes() for key in source.keys_in(bucket)]
    received = [(key, source.item(key)) for key in keys if key[0] in "wr"]
    some.isolate("n3")
    for name in "n1", "n2":
        some.kill(name)
        some.wipe(name)
    some.start("n1", founders=()).cluster.merge_all(received)
    if restarts:
        some.stores["n1"].commit()
        some.kill("n1")
        some.start("n1", founders=())
    some.start("n2", founders=(), seeds=["n1"], run=3000)
    assert some.cluster("n2").knows_all_partitions
    assert not some.cluster("n1").confirmed
    assert not some.cluster("n2").confirmed


def test_two_empty_members_that_know_only_the_ownership_do_not_confirm_each_other():
    """G5: the driver of a move has sent them its records. They lack every status and site."""
    some = GossipManualRing()
    some.lose = lambda src, dst, message: {src, dst} != {"n8", "n9"}
    some.start("n8", founders=())
    some.start("n9", founders=(), seeds=["n8"])
    owners = ("n1", "n8", "n9")
    for partition, ownership in enumerate(some.nodes["n1"].table.ownerships):
        moved = ownership._replace(tie=tie_of(owners, ()), current=owners)
        for name in "n8", "n9":
            some.cluster(name).change(f"r/{partition}", moved)
    some.run(3000)
    assert some.cluster("n8").knows_all_partitions
    assert not some.cluster("n8").confirmed
    assert not some.cluster("n9").confirmed


# --- joining --------------------------------------------------------------------------------------


def test_a_joiner_learns_the_ring_from_a_seed_and_all_learn_of_it():
    some = GossipManualRing(nodes=5)
    some.start("n9", founders=(), seeds=["n3"], run=150)
    code, text = some.cluster("n9").closed
    assert code == m.NOT_A_MEMBER
    assert "dynamo cluster join n9" in text
    assert some.same()
    assert some.cluster("n1").member("n9").peer_port == some.places["n9"]
    some.cluster("n1").change("w/n9", DesiredStatus(1, it.IN, 1, 0))
    some.run(150)
    assert some.cluster("n9").closed is None
    assert some.nodes["n5"].detector.state("n9") == "up"
    assert some.same()


@pytest.mark.thorough
def test_large_state_is_sent_in_bounded_messages_without_waiting_for_rounds():
    some = GossipManualRing(nodes=3, partitions=4096, gossip_ms=60_000)
    for partition in range(0, 4096, 3):
        owners = ("n2", "n3", "n1")
        some.cluster("n3").merge(f"g/{partition}", (1, tie_of(owners, ()), owners))
    some.cluster("n3").changed_keys.clear()
    some.sent.clear()
    some.start("n9", founders=(), seeds=["n3"], run=200)
    assert some.same("n3", "n9")
    sizes = [len(msgspec.msgpack.encode(x)) for x in some.spoken("n3", "n9", m.Items)]
    bucket = 2 * it.PARTITIONS_PER_BUCKET * 60
    assert len(sizes) > 8
    assert max(sizes) < g.MESSAGE_BYTES + bucket
    messages = [x for x in some.spoken("n9", "n3", m.Items) if len(x.items) > 1]
    assert not messages, "a new node does not send the state back"


@pytest.mark.thorough
def test_large_differences_are_reconciled_in_both_directions():
    """Only one side continues at a time; otherwise each exchange would trigger two more."""
    some = GossipManualRing(nodes=3, partitions=4096, gossip_ms=60_000)
    for name, partition_ids in (("n1", range(2048)), ("n2", range(2048, 4096))):
        for partition in partition_ids:
            ownership = ring.proposal(
                1, ring.STABLE, some.cluster(name).table.owners(partition), ()
            )
            some.cluster(name).adopt(partition, ownership)
        some.cluster(name).changed_keys.clear()
    some.sent.clear()
    some.nodes["n1"].components.gossip.hurry(["n2"])
    some.run(200)
    assert some.same("n1", "n2")
    words = [len(some.spoken(src, dst)) for src, dst in (("n1", "n2"), ("n2", "n1"))]
    assert sum(words) < 60


# --- pushed updates and rounds --------------------------------------------------------------------


def test_pushed_update_reaches_most_nodes_before_the_next_round():
    some = GossipManualRing(nodes=8, gossip_ms=60_000, probe_ms=10_000)
    some.run(200)
    some.sent.clear()
    some.cluster("n4").change("w/n9", DesiredStatus(1, it.IN, 1, 0))
    some.run(40)
    reached = [name for name in some.nodes if some.cluster(name).is_member("n9")]
    assert len(reached) >= 6
    words = [message for name in some.nodes for message in some.spoken(name)]
    assert len(words) <= 8 * g.PUSH_PEERS, "each node forwards the update once"


def test_rounds_spread_updates_that_were_not_pushed():
    some = GossipManualRing(nodes=8, gossip_ms=100)
    some.cluster("n4").change("w/n9", DesiredStatus(1, it.IN, 1, 0))
    some.cluster("n4").changed_keys.clear()
    some.run(100 * 12)
    assert some.same()


def test_updates_stay_queued_until_a_peer_is_reachable():
    some = GossipManualRing(gossip_ms=60_000)
    some.isolate("n1")
    some.run(500)
    some.cluster("n1").change("w/n9", DesiredStatus(1, it.IN, 1, 0))
    some.run(300)
    assert some.cluster("n1").changed_keys
    some.heal()
    some.run(300)
    assert some.same()
    assert not some.cluster("n1").changed_keys


@pytest.mark.thorough
def test_too_many_updates_are_left_to_rounds():
    some = GossipManualRing(partitions=1024, gossip_ms=500)
    some.sent.clear()
    for partition in range(g.PUSH_ITEMS_MAX + 1):
        owners = some.cluster("n1").table.owners(partition)
        some.cluster("n1").adopt(partition, ring.proposal(1, ring.STABLE, owners, ()))
    some.run(60)
    assert not [x for x in some.spoken("n1", kind=m.Items) if x.step == g.NEWS and x.items]
    assert some.nodes["n1"].stats["gossip_news_left_to_rounds"] > g.PUSH_ITEMS_MAX
    some.run(3000)
    assert some.same()


def test_report_lists_peers_with_the_same_state():
    some = GossipManualRing()
    report = some.nodes["n1"].components.gossip.report()
    assert report["hash"] == f"{some.cluster('n2').hash:016x}"
    assert sorted(report["peers"]) == ["n2", "n3"]
    assert all(peer["same"] for peer in report["peers"].values())
    assert (report["items_taken"], report["items_refused"]) == (4, 0)


# --- network partitions, address changes and restarts ---------------------------------------------


def test_state_converges_after_changes_on_both_sides_of_a_network_partition():
    some = GossipManualRing(nodes=6, gossip_ms=200)
    some.isolate("n1", "n2", "n3")
    some.run(400)
    some.cluster("n1").change("w/n8", DesiredStatus(1, it.IN, 1, 0))
    some.cluster("n2").change("w/n6", DesiredStatus(2, it.LEAVING, 1, 0))
    some.cluster("n5").change("w/n1", DesiredStatus(2, it.IN, 7, 0))
    some.cluster("n6").change("w/n8", DesiredStatus(1, it.IN, 2, 0))
    some.cluster("n6").adopt(3, ring.proposal(2, ring.STABLE, ("n4", "n5"), ()))
    some.run(600)
    assert not some.same()
    some.heal()
    some.run(600)
    assert some.same()
    assert some.cluster("n1").desired_statuses["n8"].weight == 2
    assert some.cluster("n4").status("n6") == it.LEAVING
    for node in some.nodes.values():
        node.check_rows()


def test_ring_reconnects_through_seeds_after_all_addresses_change():
    """Without seeds, every node would look for its peers at their old addresses."""
    some = GossipManualRing(nodes=4, gossip_ms=100)
    for name in some.names:
        some.kill(name)
        some.move(name)
    for name in some.names:
        some.start(name, seeds=["n2"])
    some.run(2500)
    assert some.same()
    assert {node.detector.state("n4") for name, node in some.nodes.items() if name != "n4"} == {
        "up"
    }
    assert some.cluster("n1").records["n3"].incarnation == 2


def test_wiped_node_at_a_new_address_supersedes_its_old_record():
    """G4: peers have a higher incarnation for it, and respond to its old address."""
    some = GossipManualRing(gossip_ms=100)
    for _ in range(3):
        some.kill("n1")
        some.move("n1")
        some.start("n1", seeds=["n2"], run=200)
    assert some.same()
    some.kill("n1")
    some.wipe("n1")
    some.move("n1")
    some.start("n1", seeds=["n2"], run=400)
    assert some.cluster("n1").closed is None
    assert some.same()
    assert some.cluster("n3").member("n1").peer_port == some.places["n1"]


def test_node_listed_in_its_own_seeds_does_not_gossip_with_itself():
    some = GossipManualRing()
    some.tell("n1", "n1", items_message(some, [status_item("n9")]))
    assert not some.cluster("n1").is_member("n9")
    assert some.nodes["n1"].stats["refused_own_name"] == 1
    some.kill("n1")
    some.sent.clear()
    some.start("n1", seeds=["n1"], run=3000)
    assert not some.spoken("n1", "n1")


def test_joiner_finds_the_only_live_seed_among_many():
    some = GossipManualRing(nodes=3)
    nobody = [f"x{number}" for number in range(3 * g.FIRST_PEERS)]
    for number, name in enumerate(nobody):
        some.places[name] = 9_000 + number
    some.start("n9", founders=(), seeds=[*nobody, "n2"], run=3000)
    assert some.cluster("n9").confirmed


def test_founder_of_a_large_ring_queries_only_some_peers_at_once():
    some = GossipManualRing(nodes=g.FIRST_PEERS + 4)
    some.kill("n1")
    some.wipe("n1")
    some.isolate("n1")
    some.sent.clear()
    some.start("n1", run=2)
    asked = {dst for src, dst, message in some.sent if src == "n1" and type(message) is m.Buckets}
    assert len(asked) == g.FIRST_PEERS


# --- removed nodes --------------------------------------------------------------------------------


@pytest.mark.invariant("I11")
@pytest.mark.parametrize("disk", ["kept", "lost", "lost, and joins"])
def test_removed_node_learns_of_its_removal_on_first_contact(disk):
    """Invariant G2."""
    some = GossipManualRing()
    removed(some)
    if disk != "kept":
        some.wipe("n1")
    some.start("n1", founders=() if "joins" in disk else None, seeds=["n3"], run=3)
    code, reason = some.cluster("n1").closed
    advice = "ask another node" if disk == "kept" else "to add this empty node"
    assert code == m.NOT_A_MEMBER
    assert reason.startswith(f"n1 was removed from the ring: {advice}")
    some.run(500)
    assert "n1" not in some.cluster("n1").table.members
    assert all(some.cluster(name).has_departed("n1") for name in some.nodes)
    some.kill("n1")
    some.isolate("n1")
    some.start("n1", run=50)
    assert some.cluster("n1").closed is not None, "the removal is known without contacting a peer"


def test_removed_node_is_notified_at_its_new_address():
    some = GossipManualRing()
    removed(some)
    some.move("n1")
    some.start("n1", seeds=["n2"], run=some.config.probe_timeout_ms + 10)
    assert some.cluster("n1").closed[0] == m.NOT_A_MEMBER


@pytest.mark.invariant("Y6")
def test_requests_from_a_removed_node_are_dropped_with_rate_limited_notices():
    some = GossipManualRing(gossip_ms=1000)
    some.isolate("n1")
    some.cluster("n2").change("w/n1", DesiredStatus(2, it.REMOVED, 1, 0))
    some.run(30)
    some.lose = lambda src, dst, message: dst == "n1"
    some.sent.clear()
    refused = some.nodes["n2"].stats["refused_of_strangers"]
    for seq in range(50):
        some.tell("n1", "n2", m.Fetch(seq, 100, some.full(), 1, 0, b""))
    assert some.nodes["n2"].stats["refused_of_strangers"] == refused + 50
    assert not [x for x in some.sent if x[0] == "n2" and isinstance(x[2], (m.Fetched, m.Refused))]
    messages = [
        x for x in some.spoken("n2", "n1", m.Items) if x.items == [status_item("n1", it.REMOVED)]
    ]
    assert len(messages) == 1


def test_only_the_address_is_accepted_from_a_removed_node():
    some = GossipManualRing()
    removed(some)
    before = some.cluster("n2").hash
    record = ["n/n1", [9, "10.0.0.7", 6000, 7009, ""]]
    claims = [status_item("n8"), status_item("n3", it.REMOVED), status_item("n2", it.IN, 9), record]
    some.tell("n1", "n2", items_message(some, claims))
    cluster = some.cluster("n2")
    assert not cluster.is_member("n8")
    assert cluster.is_member("n3")
    assert cluster.desired_statuses["n2"].ver == 1
    assert cluster.hash != before
    assert cluster.member("n1").peer_port == 7009


def test_member_refutes_the_address_of_its_clone_that_only_a_removed_node_has_heard():
    """The removed node could otherwise never reach that member again."""
    some = GossipManualRing(gossip_ms=50)
    removed(some)
    some.start("n1", seeds=["n3"], run=100)
    incarnation = some.cluster("n1").item("n/n2").incarnation
    some.cluster("n1").merge_all([["n/n2", [incarnation + 1, "10.0.0.1", 6000, 7009, ""]]])
    assert some.cluster("n1").member("n2").peer_port == 7009
    some.run(500)
    assert some.cluster("n1").member("n2").peer_port == some.places["n2"]


def test_removed_node_learns_the_current_partition_owners():
    """It needs them for handoff: its stored registers still list it as an owner."""
    some = GossipManualRing()
    removed(some)
    cluster = some.cluster("n2")
    for partition, ownership in enumerate(cluster.table.ownerships):
        owners = tuple(name for name in ownership.current if name != "n1")
        cluster.adopt(partition, ring.proposal(1, ring.STABLE, owners, ()))
    some.run(300)
    some.start("n1", run=100)
    assert some.cluster("n1").closed[0] == m.NOT_A_MEMBER
    assert some.cluster("n1").table.ownerships == cluster.table.ownerships
    assert some.cluster("n1").table.partitions_of("n1") == []


def test_nodes_that_removed_each_other_both_stop_serving():
    """Otherwise each would keep serving after the network partition heals."""
    some = GossipManualRing(nodes=4, gossip_ms=100)
    some.isolate("n1", "n2")
    some.cluster("n1").change("w/n3", DesiredStatus(2, it.REMOVED, 1, 0))
    some.cluster("n3").change("w/n1", DesiredStatus(2, it.REMOVED, 1, 0))
    some.run(400)
    some.heal()
    some.run(2000)
    assert {name for name in some.nodes if some.cluster(name).closed} == {"n1", "n3"}
    assert some.cluster("n2").hash == some.cluster("n4").hash


# --- non-members and other rings ------------------------------------------------------------------


def blank(kind):
    """Return the zero value of a message or field type."""
    if isinstance(kind, UnionType):
        return None
    kind = get_origin(kind) or kind
    if issubclass(kind, msgspec.Struct):
        return kind(*[blank(field.type) for field in msgspec.structs.fields(kind)])
    return kind()


def test_non_member_can_send_only_membership_messages():
    some = GossipManualRing()
    for kind in m.FROM_PEER:
        before = some.nodes["n2"].stats["refused_of_strangers"]
        some.sent.clear()
        some.tell("n7", "n2", blank(kind), ms=2)
        refused = some.nodes["n2"].stats["refused_of_strangers"] - before
        assert refused == (kind not in m.FROM_STRANGER), kind
    some.tell("n7", "n2", m.Ping(5))
    pongs = [(src, dst, x.seq) for src, dst, x in some.sent if isinstance(x, m.Pong)]
    assert ("n2", "nobody", 5) in pongs


def test_request_from_an_unknown_member_triggers_gossip():
    """Its requests arrive before the update that says it has joined."""
    some = GossipManualRing(gossip_ms=60_000)
    some.start("n9", founders=(), seeds=["n1"], run=50)
    some.lose = lambda src, dst, message: dst == "n3" and type(message) in SPOKEN
    some.cluster("n1").change("w/n9", DesiredStatus(1, it.IN, 1, 0))
    some.run(150)
    assert not some.cluster("n3").is_member("n9")
    some.heal()
    some.tell("n9", "n3", m.Fetch(1, 100, some.full(), 1, 0, b""), ms=120)
    assert some.cluster("n3").is_member("n9")


def test_node_with_different_ring_settings_is_rejected_and_logged_once():
    some = GossipManualRing(gossip_ms=100)
    some.kill("n1")
    some.start("n1", config=replace(some.config, w=3))
    some.cluster("n1").change("w/n8", DesiredStatus(1, it.IN, 1, 0))
    some.cluster("n2").change("w/n9", DesiredStatus(1, it.IN, 1, 0))
    some.run(1000)
    assert not some.cluster("n2").is_member("n8")
    assert not some.cluster("n1").is_member("n9")
    events = [event for event in some.nodes["n2"].events if "settings" in event[0]]
    assert events == [
        (
            "another ring: settings differ",
            "n1",
            "there n=3, r=2, w=3, partitions=8",
            "here n=3, r=2, w=2, partitions=8",
        )
    ]


def test_joiner_with_different_ring_settings_logs_the_mismatch():
    """Operators look in the log of the node that they have just started."""
    some = GossipManualRing(gossip_ms=100)
    some.start("n9", founders=(), seeds=["n1"], config=replace(some.config, n=2), run=2_000)
    assert some.cluster("n9").closed[0] == m.NOT_READY
    assert [event for event in some.nodes["n9"].events if "settings" in event[0]] == [
        (
            "another ring: settings differ",
            "n1",
            "there n=3, r=2, w=2, partitions=8",
            "here n=2, r=2, w=2, partitions=8",
        )
    ]
    answers = some.spoken("n1", "n9")
    assert {type(message) for message in answers} == {m.Gossip}
    assert len(answers) <= len(some.spoken("n9", "n1", m.Items))


def test_ring_settings_are_compared_by_effective_value():
    """The default r=0 means a quorum, so it matches r=2."""
    some = GossipManualRing()
    some.kill("n1")
    some.wipe("n1")
    some.start("n1", config=replace(some.config, r=2, w=2), run=10)
    assert some.cluster("n1").closed is None


# --- invalid input --------------------------------------------------------------------------------


@pytest.mark.invariant("G3")
def test_invalid_item_is_counted_and_dropped_while_valid_items_spread():
    """Invariant G3."""
    some = GossipManualRing(nodes=4)
    bad = ["r/3", [1 << 60, 0, 5, ["n1"], []]]
    some.sent.clear()
    some.tell(
        "n1", "n2", items_message(some, [bad, status_item("n9"), ["w/n3", [1 << 40, 4, 1, 0]]])
    )
    some.run(250)
    assert some.nodes["n2"].stats["ring_items_refused"] == 2
    assert {some.cluster(name).is_member("n9") for name in some.nodes} == {True}
    assert {some.cluster(name).has_departed("n3") for name in some.nodes} == {False}
    assert not [x for x in some.sent if isinstance(x[2], m.Items) and bad in x[2].items]
    assert ("refused what a node tells of the ring", "n1", 2) in some.nodes["n2"].events


PLAIN = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.text(max_size=5)
    | st.binary(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=3), inner, max_size=2)
    ),
    max_leaves=10,
)
PAIRS = st.lists(
    st.tuples(
        st.sampled_from(["n/n1", "n/n9", "w/n2", "r/1", "g/7", "t/3", "s/n1"]) | PLAIN, PLAIN
    ).map(list)
    | PLAIN,
    max_size=5,
)
BUCKETS = st.integers(-2, 2) | st.integers(it.OTHERS - 1, it.OTHERS + 17)
HASHES = st.lists(st.lists(BUCKETS, min_size=2, max_size=2) | PLAIN, max_size=5)
PROMISE = st.just([3, 2, 2, 8]) | st.lists(PLAIN, max_size=5)
LIFE = st.integers(0, 9)
MESSAGES = (
    st.builds(m.Gossip, PROMISE, LIFE, LIFE, LIFE)
    | st.builds(m.Buckets, PROMISE, LIFE, HASHES, LIFE)
    | st.builds(m.Items, PROMISE, LIFE, LIFE, st.integers(-1, 5), PAIRS, HASHES, LIFE)
)


@pytest.fixture(scope="module")
def shared_ring() -> GossipManualRing:
    """One ring, shared by all generated examples."""
    return GossipManualRing()


@pytest.mark.thorough
@given(st.lists(st.tuples(st.sampled_from(["n1", "n3", "n7"]), MESSAGES), max_size=6))
@settings(max_examples=300)
def test_garbage_never_crashes_a_node_and_is_never_forwarded(shared_ring, sent):
    """Invariant G3."""
    node = shared_ring.nodes["n2"]
    shared_ring.sent.clear()
    shared_ring.now += 1
    inbox = [(sender, message, shared_ring.now) for sender, message in sent]
    for _, message in node.step(shared_ring.now, inbox, shared_ring.now):
        if isinstance(message, m.Items):
            for key, item in message.items:
                assert it.KINDS[key[0]].parse(tuple(item))[: len(item)] == node.cluster.item(key)
    node.cluster.check()


@pytest.mark.thorough
@given(st.integers(0, 10_000), st.integers(1, 255), st.booleans())
@settings(max_examples=300)
def test_message_with_a_flipped_byte_never_crashes_a_node(at, flip, other):
    """G3: the frame checksum does not catch memory corruption that precedes it."""
    some = gossiping.GossipCluster(3, 1, 0, partitions=8)
    one, two, *_ = some.nodes.values()
    one.cluster.change("w/n1", DesiredStatus(2, it.LEAVING, 1, 0))
    one.cluster.adopt(3, ring.proposal(1, ring.COPYING, one.cluster.table.owners(3), ("n0", "n1")))
    one.gossip.run(0)
    two.gossip.on_buckets("n0", m.Buckets([3, 2, 2, 8], 1, one.cluster.buckets(), LEVEL), 0)
    words = [message for talker in (one, two) for _, message in talker.outbox]
    raw = bytearray(msgspec.msgpack.encode(words[other * (len(words) - 1)]))
    raw[at % len(raw)] ^= flip
    try:
        message = frames.unpack(bytes(raw), frozenset(SPOKEN))
    except m.Malformed:
        return
    with suppress(m.Malformed):
        two.receive("n0", message, 5)
    two.cluster.table.check()
    for bucket, _ in two.cluster.buckets():
        for key in two.cluster.keys_in(bucket):
            held = two.cluster.item(key)
            assert it.KINDS[key[0]].parse(tuple(held))[: len(held)] == held


@pytest.mark.thorough
def test_irreconcilable_gossip_bucket_does_not_starve_the_others():
    """A peer holds items that this node rejects, enough to fill every message."""
    some = GossipManualRing(nodes=2, partitions=2048, gossip_ms=50)
    for partition in range(1024):
        ownership = ring.proposal(it.JUMP_MAX + 2, ring.STABLE, ("n1", "n2"), ())
        some.cluster("n1")._set(f"r/{partition}", ownership)
    some.cluster("n1").changed_keys.clear()
    for partition in range(1024, 2048):
        some.cluster("n1").adopt(partition, ring.proposal(1, ring.STABLE, ("n2", "n1"), ()))
    some.cluster("n1").changed_keys.clear()
    some.run(50 * 40)
    rounds = {ownership.round for ownership in some.cluster("n2").table.ownerships[1024:]}
    assert rounds == {1}
    assert some.cluster("n2").table.ownerships[5].round == 0


# --- large clusters -------------------------------------------------------------------------------


def measured(nodes: int) -> gossiping.GossipCost:
    measurement = gossiping.measure(nodes)
    assert measurement.rounds <= 12
    assert 60 <= measurement.idle_bytes_per_s <= 200, (
        "a request and a response of 60 to 100 bytes each"
    )
    assert measurement.frame_bytes_max <= g.MESSAGE_BYTES + 6_000
    return measurement


def test_change_reaches_a_hundred_nodes_within_twelve_rounds():
    assert measured(100).change_bytes_per_s < 3_000


@pytest.mark.slow
def test_change_reaches_a_thousand_nodes_within_twelve_rounds():
    assert measured(1000).change_bytes_per_s < 3_000


def test_rounds_converge_without_pushed_updates():
    crowd = gossiping.GossipCluster(100, 3)
    crowd.run(2000)
    crowd.commit("n7", "n8x")
    crowd.nodes["n7"].cluster.changed_keys.clear()
    assert crowd.run_until_same() <= 12


def test_a_burst_of_register_changes_does_not_flood():
    """With 500 changes a second, each known to four nodes at once, updates are batched."""
    measurement = gossiping.burst()
    change_bytes = 500 * 80
    assert measurement.change_bytes_per_s < 3 * change_bytes
    assert measurement.rounds <= 3
    assert measurement.change_frames_per_s < 60


def test_gossip_simulation_is_deterministic():
    """Invariant N2."""
    assert gossiping.measure(20, seed=5) == gossiping.measure(20, seed=5)
    assert gossiping.measure(20, seed=5) != gossiping.measure(20, seed=6)
