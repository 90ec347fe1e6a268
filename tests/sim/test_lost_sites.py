"""The simulator's checkers and operators when a site is lost, or removed while it is cut off."""

from __future__ import annotations

import pytest

import dynamo.sim
from dynamo.core.admin.preview import Preview
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import IDS
from dynamo.core.cluster.items import IN, OUT
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import SWITCHED, full_key
from dynamo.sim.admin import operators
from dynamo.sim.admin.operators import StepRunner
from dynamo.sim.checkers.acks import AckChecker
from dynamo.sim.checkers.disks import DotChecker
from dynamo.sim.cluster.world import World
from dynamo.sim.failures.limits import LossLimits

pytestmark = pytest.mark.thorough

KEY, PUT_ID = full_key(b"sim", b"k"), bytes(16)
TIMERS = {"probe_ms": 100, "probe_timeout_ms": 40, "suspicion_ms": 200, "gossip_ms": 100}


def two_sites(nodes: int = 2) -> dynamo.sim.Ring:
    """Each site has this many nodes. They are numbered from n1, starting in the site "eu"."""
    return dynamo.sim.Ring(sites={"eu": nodes, "us": nodes}, rtt=0.004, partitions=1, **TIMERS)


def commit(world: World, via: str, **change: object) -> None:
    """Commit a change through one node, without waiting for it to spread."""
    world.command(via, "stage", change)
    world.command(via, "commit", {"plan": world.command(via, "plan", {})["plan"]})


# --- Checkers -------------------------------------------------------------------------------------


def test_a_commit_that_never_left_a_lost_site_is_forgotten() -> None:
    with two_sites() as ring:
        world, joining = ring.world, ring.add_node(site="us")
        ring.advance(0.5)
        ring.cut_off("us")
        commit(world, "n3", verb="join", node=joining, site="us")
        assert world.census.status(joining) == IN
        assert LossLimits(world).lose_site("us", AckChecker(world))
        assert [world.census.status(name) for name in ("n3", joining)] == [IN, OUT]


@pytest.mark.parametrize(("holders", "numbers"), [(["n3", "n4"], []), (["n3"], ["I12"])])
def test_a_node_that_has_not_heard_of_the_removal_of_its_site_needs_a_quorum_there(
    holders: list[str], numbers: list[str]
) -> None:
    with two_sites() as ring:
        world = ring.world
        ring.cut_off("us")
        ring.remove_site("us")
        for name in holders:
            world.hosts[name].disk.put(IDS, PUT_ID, b"")
            world.hosts[name].disk.commit()
        world.judges = [DotChecker(world)]
        put = m.Put(9, 0, KEY, 1, 0, m.BLIND, b"", PUT_ID, 0, 0, 0, m.SLOPPY, 0, b"")
        acks = AckChecker(world)
        acks.watch("c0", world.oracle.begin_write(KEY, "a1", 0, world.now_ms), put)
        acks.before_answer("c0", m.PutOk(9, b"", [], holders, []), "n3")
        assert [violation.number for violation in world.oracle.violations] == numbers


# --- Operators ------------------------------------------------------------------------------------


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operators, "GIVE_UP_MS", 600)
    monkeypatch.setattr(operators, "UNBLOCK_MS", 400)


def lose(ring: dynamo.sim.Ring, *names: str) -> None:
    """Lose these machines permanently, and let the other nodes detect it."""
    for name in names:
        ring.world.destroy_host(name)
    ring.advance(1)


def replicas_after_recovery(ring: dynamo.sim.Ring) -> list[str]:
    """Let the simulated operators remove the lost nodes, and wait until the ring is at rest."""
    world = ring.world
    StepRunner(world, LossLimits(world), ()).remove_lost_nodes()
    until_ms = world.now_ms + 5_000
    while world.unsettled() != ("", "") and world.now_ms < until_ms:
        ring.advance(0.1)
    assert world.unsettled() == ("", "")
    return sorted(world.census.owners)


@pytest.mark.usefixtures("short_waits")
def test_operators_clear_the_staged_removal_of_a_site_in_which_a_node_is_running() -> None:
    """No plan is accepted while the removal of a running node is staged."""
    with two_sites() as ring:
        ring.kill("n4")
        lose(ring, "n3")
        ring.world.command("n1", "stage", {"verb": "remove", "site": "us", "force": True})
        ring.start("n4")
        ring.advance(0.5)
        assert replicas_after_recovery(ring) == ["n1", "n2", "n4"]


@pytest.mark.usefixtures("short_waits")
def test_operators_retire_a_site_whose_only_live_node_is_leaving() -> None:
    with two_sites() as ring:
        lose(ring, "n4")
        commit(ring.world, "n1", verb="leave", node="n3")
        ring.advance(0.3)
        assert replicas_after_recovery(ring) == ["n1", "n2"]


@pytest.mark.usefixtures("short_waits")
def test_operators_force_a_removal_that_needs_it_only_after_a_move_to_fewer_replicas() -> None:
    """The move keeps the lost node, which then is one of two replicas instead of three."""
    with two_sites(3) as ring:
        world = ring.world
        lose(ring, "n4")
        with pytest.raises(Refusal, match="without a quorum"):
            commit(world, "n1", verb="replicas", site="us", replicas=2)
        with pytest.MonkeyPatch.context() as patch:  # a node before 0.9.0 accepts the commit
            patch.setattr(Preview, "outage", lambda self: "")
            commit(world, "n1", verb="replicas", site="us", replicas=2)
        ring.wait(lambda: world.table.ownerships[0].phase == SWITCHED)
        assert "n4" in world.table.ownerships[0].next
        commit(world, "n1", verb="remove", node="n4")
        assert replicas_after_recovery(ring) == ["n1", "n2", "n3", "n5", "n6"]
        assert world.census.forced("n4")
