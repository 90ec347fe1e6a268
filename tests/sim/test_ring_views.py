"""The checkers of acknowledgements and ownership allow for what a node can know of the ring."""

from __future__ import annotations

import dataclasses
import random

import msgspec
import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import IDS, RING
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import FORCED, REMOVED, DesiredStatus
from dynamo.core.paxos.rules import AcceptorState
from dynamo.sim import Ring
from dynamo.sim.checkers.acks import AckChecker
from dynamo.sim.checkers.disks import DotChecker
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.checkers.ownership import OwnershipChecker
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.cluster.world import World
from dynamo.sim.hardware.network import Network, NetworkConditions
from tests.support.rings.simulated.config import CONFIG

pytestmark = pytest.mark.thorough

KEY = ring.full_key(b"sim", b"k")


def numbers(world: World) -> list[str]:
    return [violation.number for violation in world.oracle.violations]


def acknowledge(world: World, coordinator: str, holders: list[str], sites: int = 0) -> list[str]:
    """Acknowledge a put at w="all" that only `holders` have, and return the violations."""
    world.judges = [DotChecker(world)]
    write, put_id = world.oracle.begin_write(KEY, "a1", 0, world.now_ms), bytes(16)
    put = m.Put(9, 0, KEY, 1, 0, m.BLIND, b"", put_id, 0, m.ALL, 0, m.SLOPPY, 0, b"", sites=sites)
    acks = AckChecker(world)
    acks.watch("c0", write, put)
    for name in holders:
        disk = world.at_home(name).disk
        disk.put(IDS, put_id, b"")
        disk.commit()
    acks.before_answer("c0", m.PutOk(9, b"", [], [], []), coordinator)
    return numbers(world)


@pytest.mark.parametrize("is_clone", [False, True])
@pytest.mark.parametrize(("remote_holders", "expected"), [(["n2"], []), ([], ["I12"])])
def test_a_removed_site_counts_for_a_coordinator_that_does_not_know_of_the_removal(
    is_clone: bool, remote_holders: list[str], expected: list[str]
) -> None:
    with Ring(sites={"eu": 1, "us": 1}, n=1, partitions=1) as cluster:
        world, name = cluster.world, "n1"
        if is_clone:
            name = world.clones.start(name, world.hosts[name].disk.snapshot(), ())
        world.oracle.isolated_sites.add("us")
        world.census.wishes["n2"] = DesiredStatus(9, REMOVED, 1, FORCED, "us")
        assert acknowledge(world, name, [name, *remote_holders], sites=2) == expected


@pytest.mark.parametrize(
    ("knows", "holders", "expected"), [(False, 2, []), (False, 1, ["I12"]), (True, 2, ["I12"])]
)
def test_fallback_nodes_count_until_they_know_that_the_replicas_of_their_site_are_removed(
    knows: bool, holders: int, expected: list[str]
) -> None:
    with Ring(sites={"eu": 4, "us": 2}, n=2, partitions=1) as cluster:
        world = cluster.world
        replicas = world.network.in_site("eu", world.table.owners(0))
        fallbacks = [x for x in world.network.in_site("eu", world.hosts) if x not in replicas]
        removals = dict.fromkeys(replicas, DesiredStatus(9, REMOVED, 1, FORCED, "eu"))
        world.census.wishes |= removals
        if knows:
            world.hosts[fallbacks[0]].node.cluster.desired_statuses |= removals
        assert acknowledge(world, fallbacks[0], fallbacks[:holders]) == expected


@pytest.mark.parametrize(("is_clone", "expected"), [(True, []), (False, ["I12"])])
def test_only_a_clone_may_acknowledge_by_the_replicas_that_its_old_disk_lists(
    is_clone: bool, expected: list[str]
) -> None:
    with Ring(nodes=2, n=1, partitions=1) as cluster:
        world = cluster.world
        (original,) = world.table.owners(0)
        snapshot = world.hosts[original].disk.snapshot()
        cluster.set_replicas(2)
        clone = world.clones.start(original, snapshot, ())
        name = clone if is_clone else original
        assert acknowledge(world, name, [name]) == expected


def store(world: CheckedWorld, name: str, key: bytes, record: tuple) -> None:
    world.hosts[name].disk.put(RING, key, msgspec.msgpack.encode(record))
    world.hosts[name].disk.commit()


@pytest.mark.parametrize(
    ("third_site_has", "expected"), [("proposal", []), ("vote", ["I10"]), ("switch", ["I10"])]
)
def test_a_switch_may_be_lost_only_with_every_node_that_stored_it_or_voted_for_it(
    third_site_has: str, expected: list[str]
) -> None:
    network = Network(random.Random(1), NetworkConditions())
    network.sites = {"n1": "eu", "n2": "us", "n3": "ap", "n4": "ap", "n5": "ap"}
    world = CheckedWorld(1, ["n1", "n2", "n3"], CONFIG, network, Oracle())
    world.judges = [OwnershipChecker(world)]

    owners = world.table.owners(0)
    proposal = ring.proposal(1, ring.COPYING, owners, ("n1", "n2", "n4"))
    store(world, "n3", b"r/0", proposal)
    for name in ["n1", "n2", "n3"] if third_site_has == "switch" else ["n1", "n2"]:
        store(world, name, b"r/0", ring.advanced(proposal))
    if third_site_has == "vote":
        store(world, "n3", b"b/0", AcceptorState(promised=1, about=proposal.ver, ballot=1))
    world.wipe("n1")
    world.census.wishes["n2"] = DesiredStatus(9, REMOVED, 1, FORCED, "us")
    assert numbers(world) == []
    store(world, "n3", b"r/0", ring.proposal(2, ring.SWITCHED, owners, ("n1", "n2", "n5")))
    assert numbers(world) == expected


@pytest.mark.parametrize(("voters", "expected"), [(["n3"], []), (["n3", "n4"], ["I10"])])
def test_a_switch_may_be_lost_if_only_a_minority_of_the_remaining_site_voted_for_it(
    voters: list[str], expected: list[str]
) -> None:
    network = Network(random.Random(1), NetworkConditions())
    network.sites = {"n1": "eu", "n2": "us", "n3": "ap", "n4": "ap", "n5": "ap", "n6": "eu"}
    names = ["n1", "n2", "n3", "n4", "n5"]
    world = CheckedWorld(1, names, dataclasses.replace(CONFIG, n=5), network, Oracle())
    world.judges = [OwnershipChecker(world)]
    owners = world.table.owners(0)
    proposal = ring.proposal(1, ring.COPYING, owners, ("n6", *names[1:]))
    for name in "n1", "n2":
        store(world, name, b"r/0", ring.advanced(proposal))
    for name in voters:
        store(world, name, b"b/0", AcceptorState(promised=1, about=proposal.ver, ballot=1))
    world.wipe("n1")
    world.census.wishes["n2"] = DesiredStatus(9, REMOVED, 1, FORCED, "us")
    assert numbers(world) == []
    store(world, "n5", b"r/0", ring.proposal(2, ring.SWITCHED, owners, ("n3", "n4", "n5")))
    assert numbers(world) == expected


@pytest.mark.parametrize(("delay_ms", "expected"), [(8_500, []), (8_501, ["I41"])])
def test_a_node_must_not_accept_a_put_long_after_its_timeout(
    delay_ms: int, expected: list[str]
) -> None:
    network = Network(random.Random(1), NetworkConditions())
    config = dataclasses.replace(CONFIG, timeout_ms_max=10_000)
    world = CheckedWorld(1, ["n1", "n2", "n3"], config, network, Oracle())
    put = m.Put(9, 1_000, KEY, 1, 0, m.BLIND, b"", bytes(16), 0, 0, 0, m.SLOPPY, 0, b"")
    world.watch_put("c0", world.oracle.begin_write(KEY, "a1", 0, world.now_ms), put)
    world.run_until(world.now_ms + delay_ms)
    world.acks.note_received("c0", world.hosts["n1"], put)
    assert [violation.number for violation in world.oracle.violations] == expected


@pytest.mark.parametrize(("has_departed", "expected"), [(True, []), (False, ["I11"])])
def test_only_a_departed_node_may_replace_its_own_removal_of_a_member_with_an_older_one(
    has_departed: bool, expected: list[str]
) -> None:
    """In one step, it takes back its removal of n2, and then learns of the ring's."""
    network = Network(random.Random(1), NetworkConditions())
    world = CheckedWorld(1, ["n1", "n2", "n3"], CONFIG, network, Oracle())
    world.start("n1")
    if has_departed:
        world.hosts["n1"].node.cluster.change("w/n1", DesiredStatus(2, REMOVED, 1, 0))
    store(world, "n1", b"w/n2", DesiredStatus(2, REMOVED, 1, FORCED))
    world.judges = [OwnershipChecker(world)]
    store(world, "n1", b"w/n2", DesiredStatus(2, REMOVED, 1, 0))
    assert numbers(world) == expected
