"""Duplicate nodes: if two processes have the same name, the one that the ring uses survives."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.items import REMOVED, Boot, DesiredStatus
from dynamo.core.cluster.ring import COPYING, DONE
from dynamo.core.recovery import duplicates as d
from tests.support.rings.manual.duplicates import DuplicatesManualRing


@pytest.mark.invariant("D7")
def test_clone_started_next_to_its_original_yields_without_effect():
    ring = DuplicatesManualRing()
    ring.put("n1", "v")
    ring.clone("n3", "copy")
    known = ring.nodes["n1"].cluster.records["n3"]
    ident = ring.nodes["n1"].cluster.boots["n3"].ident
    incarnation = ring.stores["n3"].get(3, b"incarnation")
    copy = ring.start("copy")
    ring.run(30)
    assert ring.serving("n3") == ["n3"]
    assert copy.trust.is_duplicate
    assert copy.cluster.closed[0] == m.NOT_A_MEMBER
    assert "10.0.0.1:6003" in copy.cluster.closed[1]
    assert "10.0.0.1:6004" in copy.cluster.closed[1]
    ring.run(200)
    assert ring.nodes["n1"].cluster.records["n3"] == known
    assert ring.nodes["n1"].cluster.boots["n3"].ident == ident
    assert ring.stores["n3"].get(3, b"incarnation") == incarnation
    assert ring.nodes["n3"].ready
    for name in ("n1", "n2", "n3"):
        status = ring.nodes[name].components.inspection.status()
        assert status["duplicates"] == {"n3": ["10.0.0.1:6004"]}
        assert status["duplicate_of"] == ""
    assert copy.components.inspection.status()["duplicate_of"] == "10.0.0.1:6003"


def test_yielded_clone_rejects_writes():
    ring = DuplicatesManualRing()
    ring.clone("n3", "copy")
    ring.start("copy")
    ring.run(30)
    answer = ring.put("copy", "v", w=1)
    assert isinstance(answer, m.Failed)
    assert answer.code == m.NOT_A_MEMBER
    assert ring.row("copy") == []


@pytest.mark.invariant("D7")
def test_clone_replaces_a_down_node_and_the_returning_original_yields():
    ring = DuplicatesManualRing()
    ring.put("n1", "v")
    ring.clone("n3", "copy")
    ring.kill("n3")
    ring.start("copy")
    ring.run(100)
    assert ring.serving("n3") == ["copy"]
    original = ring.start("n3")
    ring.run(100)
    assert ring.serving("n3") == ["copy"]
    assert original.trust.is_duplicate
    assert ring.nodes["n1"].cluster.member("n3").peer_port == ring.places["copy"]
    ring.kill("copy")
    ring.kill("n3")
    ring.start("n3")
    ring.run(400)
    assert ring.serving("n3") == ["n3"], "the original serves again once the clone is gone"
    ring.settle()
    assert ring.read("n3") == ["v"]


def test_original_wins_after_both_served_during_a_network_partition():
    ring = DuplicatesManualRing()
    ring.put("n1", "v0", key="old")
    copy = ring.copy_alone()
    assert sorted(ring.serving("n3")) == ["copy", "n3"], "neither can detect the other"
    assert isinstance(ring.put("copy", "alone", key="k1", w=1, timeout_ms=400, ms=100), m.PutOk)
    ring.run(400)
    # Deliver the claims first, or the clone's writes would reach the ring before it yields.
    ring.lose = lambda src, dst, message: "copy" in (src, dst) and not isinstance(message, m.Claim)
    ring.run(200)
    ring.heal()
    ring.run(400)
    assert ring.serving("n3") == ["n3"]
    assert copy.components.inspection.status()["taken_alone"] == 1
    (row,) = copy.components.quarantined_keys.page("")["rows"]
    assert bytes.fromhex(row["key"]) == ring.full("k1")
    ring.settle()
    assert ring.read("n1", "k1") == []
    assert ring.read("n3", "old") == ["v0"]
    ring.put("n2", "v1", key="new", w=3)
    assert "v1" in ring.values("n3", "new")


@pytest.mark.parametrize(("timeout_ms", "pause_ms"), [(400, 1_000), (10, 0)])
def test_duplicate_lists_a_write_whose_deadline_preceded_its_replica_timeout(timeout_ms, pause_ms):
    ring = DuplicatesManualRing()
    ring.clone("n3", "copy")
    ring.isolate("n3")
    assert isinstance(ring.put("n3", "alone", w=1, timeout_ms=timeout_ms, ms=2), m.PutOk)
    ring.now += pause_ms
    ring.run(20)
    ring.kill("n3")
    ring.heal()
    ring.start("copy")
    ring.run(200)
    original = ring.start("n3")
    ring.run(100)
    assert original.trust.is_duplicate
    assert ring.read("n1") == []
    assert original.components.inspection.status()["taken_alone"] == 1


def test_clone_lists_its_isolated_writes_even_after_rollback_detection():
    ring = DuplicatesManualRing()
    ring.put("n1", "v0", key="old")
    copy = ring.copy_alone()
    assert isinstance(ring.put("copy", "alone", key="k1", w=1, timeout_ms=400, ms=100), m.PutOk)
    ring.run(400)
    gossip_kinds = (m.Gossip, m.Buckets, m.Items)
    ring.lose = lambda src, dst, message: (
        "copy" in (src, dst) and not isinstance(message, gossip_kinds)
    )
    ring.run(400)
    assert copy.stats["rolled_back"] == 1
    ring.lose = lambda src, dst, message: "copy" in (src, dst) and not isinstance(message, m.Claim)
    ring.run(400)
    assert ring.serving("n3") == ["n3"]
    (row,) = copy.components.quarantined_keys.page("")["rows"]
    assert bytes.fromhex(row["key"]) == ring.full("k1")


@pytest.mark.parametrize("has_finished", [False, True])
def test_clone_lists_its_isolated_writes_after_their_partition_moves(has_finished):
    ring = DuplicatesManualRing()
    copy = ring.copy_alone()
    assert isinstance(ring.put("copy", "alone", key="k1", w=1, timeout_ms=400, ms=100), m.PutOk)
    ring.lose = lambda src, dst, message: "copy" in (src, dst) and not isinstance(message, m.Claim)
    ring.run(800)
    assert copy.trust.is_duplicate
    partition, owners = ring.partition("k1"), ("n1", "n3", "n4")
    old = copy.table.ownerships[partition]
    moved = old._replace(phase=DONE, current=owners)
    assert copy.table.adopt(
        partition, moved if has_finished else old._replace(phase=COPYING, next=owners)
    )
    (row,) = copy.components.quarantined_keys.page("")["rows"]
    assert bytes.fromhex(row["key"]) == ring.full("k1")


@pytest.mark.invariant("I11")
def test_exactly_one_of_two_identical_clones_serves():
    ring = DuplicatesManualRing()
    for handle in ("one", "two"):
        ring.clone("n3", handle)
    ring.kill("n3")
    ring.run(400)
    ring.start("one")
    ring.start("two")
    ring.run(300)
    assert len(ring.serving("n3")) == 1


def test_moved_node_serves_once_its_old_address_does_not_respond():
    ring = DuplicatesManualRing()
    ring.put("n1", "v")
    ring.kill("n3")
    ring.places["n3"] = 7050
    node = ring.start("n3")
    ring.run(5)
    assert node.cluster.closed[0] == m.NOT_READY
    ring.run(ring.config.probe_timeout_ms + 10)
    assert node.cluster.closed is None
    ring.settle()
    assert ring.nodes["n1"].cluster.member("n3").peer_port == 7050
    assert ring.nodes["n1"].components.inspection.status()["duplicates"] == {}


def test_originals_in_contact_with_each_other_rejoin_after_their_clones_stop():
    """The ring knows later boots of both at other addresses, and responds to those."""
    ring = DuplicatesManualRing(5)
    for name, handle in (("n4", "copy4"), ("n5", "copy5")):
        ring.clone(name, handle)
        ring.kill(name)
        ring.start(handle)
    ring.run(200)
    for number in range(9):
        ring.put("n1", "v", key=f"k{number}")
    ring.run(300)
    assert (ring.serving("n4"), ring.serving("n5")) == (["copy4"], ["copy5"])
    for handle in ("copy4", "copy5"):
        ring.kill(handle)
    ring.isolate("n4", "n5")
    for name in ("n4", "n5"):
        ring.start(name)
    ring.run(1_500)
    assert ring.serving("n4") == ["n4"], "they are isolated from the ring"
    ring.lose = ring.of_ghosts
    ring.run(1_500)
    members = ring.nodes["n1"].cluster
    assert [members.member(name).peer_port for name in ("n4", "n5")] == [7004, 7005]
    assert set(ring.nodes["n4"].detector.states().values()) == {"up"}


def test_node_replaces_a_stopped_clone_that_reached_the_same_boot_number():
    ring = DuplicatesManualRing()
    ring.run(100)
    ring.isolate("n3")
    original = ring.nodes["n3"]
    original.components.rollback._set_number(1024)
    original.cluster.raise_incarnation(9)
    moved = original.cluster.records["n3"]._replace(incarnation=5, client_port=6050, peer_port=7050)
    ring.nodes["n1"].cluster.merge_all([["n/n3", list(moved)], ["l/n3", list(Boot(1024, 7))]])
    ring.run(300)
    assert ring.nodes["n2"].cluster.member("n3").peer_port == 7050
    ring.lose = ring.of_ghosts
    ring.run(1_500)
    assert ring.nodes["n2"].cluster.member("n3").peer_port == 7003
    assert set(original.detector.states().values()) == {"up"}


def test_returning_peer_does_not_revert_a_moved_nodes_address():
    ring = DuplicatesManualRing(5)
    ring.kill("n2")
    ring.kill("n3")
    ring.places["n3"] = 7050
    ring.start("n3")
    ring.run(300)
    before = ring.stores["n3"].get(3, b"incarnation")
    ring.start("n2")
    ring.run(600)
    assert ring.nodes["n2"].cluster.member("n3").peer_port == 7050
    assert ring.stores["n3"].get(3, b"incarnation") == before


def claim(ring: DuplicatesManualRing, rank: int, answers: int = 0, port: int = 7090) -> m.Message:
    return m.Claim("n3", rank, 5, answers, 1 << 20, 9, "10.0.0.1", port - 1000, port)


def test_node_yields_only_to_a_claim_that_responds_to_it():
    """An unsolicited claim may be a delayed message from a process that has exited."""
    ring = DuplicatesManualRing()
    node = ring.nodes["n3"]
    for _ in range(5):
        ring.flying.append(("n1", "n3", claim(ring, rank=0)))
        ring.run(60)
    assert ring.serving("n3") == ["n3"]
    ring.flying.append(("n1", "n3", claim(ring, rank=0, answers=node.components.duplicates._ident)))
    ring.run(5)
    assert ring.serving("n3") == []


def test_claim_relayed_by_a_removed_node_is_ignored():
    ring = DuplicatesManualRing(4)
    ring.nodes["n1"].cluster.change("w/n4", DesiredStatus(2, REMOVED, 1, 0))
    ring.run(60)
    asks = claim(ring, rank=0, answers=ring.nodes["n3"].components.duplicates._ident)
    ring.flying.append(("n4", "n3", asks))
    ring.run(5)
    assert ring.serving("n3") == ["n3"]
    ring.flying.append(("n2", "n3", asks))
    ring.run(5)
    assert ring.serving("n3") == [], "a claim relayed by a member is accepted"


@pytest.mark.parametrize(("number", "incarnation"), [(1 << 47, 2), (2, 1 << 47)])
def test_claim_with_an_implausible_counter_is_rejected(number, incarnation):
    ring = DuplicatesManualRing()
    yielded = m.Claim("n3", d.YIELDED, 5, 0, number, incarnation, "10.0.0.1", 6090, 7090)
    ring.flying.append(("n1", "n3", yielded))
    ring.run(50)
    assert ring.nodes["n3"].stats["malformed"] == 1
    assert ring.nodes["n3"].cluster.records["n3"].incarnation < 10
    assert ring.nodes["n1"].detector.state("n3") == "up"


def test_restart_next_to_a_yielded_clone_keeps_the_incarnation():
    ring = DuplicatesManualRing()
    ring.copy_alone()
    ring.settle()
    assert ring.nodes["copy"].trust.is_duplicate
    assert ring.nodes["n3"].ready
    before = ring.stores["n3"].get(3, b"incarnation")
    ring.kill("n3")
    ring.start("n3")
    ring.run(200)
    assert ring.serving("n3") == ["n3"]
    assert ring.stores["n3"].get(3, b"incarnation") == before


def test_yielded_clone_may_restart_after_the_winner_is_silent_for_minutes():
    ring = DuplicatesManualRing()
    ring.clone("n3", "copy")
    copy = ring.start("copy")
    ring.run(500)
    assert not copy.components.duplicates.should_restart(ring.now)
    heard_ms = ring.now
    ring.kill("n3")
    ring.run(100)
    assert not copy.components.duplicates.should_restart(heard_ms + d.GONE_MS - 100)
    assert copy.components.duplicates.should_restart(heard_ms + d.GONE_MS + 1)


def test_claim_traffic_between_duplicates_is_bounded():
    ring = DuplicatesManualRing()
    ring.clone("n3", "copy")
    ring.start("copy")
    ring.run(100)
    ring.sent.clear()
    rounds = 50
    ring.run(rounds * ring.config.gossip_ms * d.REMIND_ROUNDS)
    claims = [entry for entry in ring.sent if isinstance(entry[2], m.Claim)]
    assert rounds < len(claims) < 20 * rounds


@pytest.mark.parametrize(
    "wrong",
    [
        m.Claim("no name", 1, 2, 0, 3, 4, "10.0.0.1", 6001, 7001),
        m.Claim("n3", -1, 2, 0, 3, 4, "10.0.0.1", 6001, 7001),
        m.Claim("n3", 1, 2, 0, 1 << 60, 4, "10.0.0.1", 6001, 7001),
        m.Claim("n3", 1, 2, 0, 3, 4, "10.0.0.1", 0, 7001),
        m.Claim("n3", 1, 2, 0, 3, 4, "10.0.0.1", 6001, 1 << 20),
    ],
)
def test_malformed_claim_is_counted_and_dropped(wrong):
    ring = DuplicatesManualRing()
    ring.flying.append(("n2", "n1", wrong))
    ring.run(3)
    assert ring.nodes["n1"].stats["malformed"] == 1
    assert ring.nodes["n1"].components.inspection.status()["duplicates"] == {}


def test_remembered_claims_are_bounded():
    ring = DuplicatesManualRing()
    for number in range(d.NAMES_MAX + 20):
        for port in range(7100, 7100 + d.ADDRESSES_MAX + 3):
            message = m.Claim(f"x{number}", 1, 2, 0, 3, 4, "10.0.0.1", port - 1000, port)
            ring.flying.append(("n2", "n1", message))
        ring.run(1)
    ring.run(2)
    heard = ring.nodes["n1"].components.duplicates._heard
    assert len(heard) == d.NAMES_MAX
    assert {len(places) for places in heard.values()} == {d.ADDRESSES_MAX}


def test_known_node_starting_with_an_empty_disk_is_reported():
    ring = DuplicatesManualRing()
    ring.put("n1", "v")
    ring.kill("n3")
    ring.wipe("n3")
    ring.stores["n3"].durability = "fsync"
    node = ring.start("n3")
    ring.run(50)
    assert ("began empty", "n3") in node.events
    assert node.components.inspection.status()["began_empty"]
    assert not ring.nodes["n1"].components.inspection.status()["began_empty"]
    assert not node.components.rollback.began_empty(ring.now + 3_600_000)
