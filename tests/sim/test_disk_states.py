"""The simulator produces every transition of `trust`, and the manual lists exactly those."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

import dynamo
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.trust import TRANSITIONS, Disk, Partition, Phase
from dynamo.sim import Ring
from tests.support.docs.pages import DOCS
from tests.support.rings.manual.removed_node import BRIEF

pytestmark = pytest.mark.thorough

SCENARIOS: list[tuple[Callable[[Ring], None], set[str], dict]] = []


def produces(*events: str, **options):
    def register(scenario):
        SCENARIOS.append((scenario, set(events), options))
        return scenario

    return register


def trust(ring: Ring, name: str):
    return ring.world.hosts[name].node.trust


def back_up(ring: Ring, *names: str) -> dict:
    ring.wait_converged()
    return {name: ring.world.hosts[name].disk.snapshot() for name in names}


def start(ring: Ring, *names: str) -> None:
    for name in names:
        ring.world.start(name)
    ring.advance(3)


def delete_and_purge(ring: Ring, key: str) -> None:
    ring.client().delete(key)
    ring.advance(5)


@produces("found empty", "nothing to ask", "disk replaced", "sync completed")
def replaced_disk(ring: Ring) -> None:
    ring.world.wipe("n1")
    start(ring, "n1")
    assert trust(ring, "n1").disk is Disk.REPLACED


@produces("expected empty", "replicas changed")
def new_member(ring: Ring) -> None:
    name = ring.add_node()
    ring.change([{"verb": "join", "node": name}])
    assert trust(ring, name).disk is Disk.NEW
    ring.change([{"verb": "leave", "node": "n1"}])
    assert trust(ring, "n1").partitions == [Partition.UNSYNCED]


@produces("may be outdated", "peers silent", "peers replied")
def restart_in_isolation(ring: Ring) -> None:
    ring.stop("n1")
    ring.partition(["n1"], ["n2", "n3"])
    ring.start("n1")
    ring.advance(2)
    assert trust(ring, "n1").phase is Phase.ALONE
    ring.heal()
    ring.advance(2)
    assert (trust(ring, "n1").phase, trust(ring, "n1").disk) == (Phase.VERIFIED, Disk.INTACT)


@produces("unclean stop", "writes missed", "override", sites={"a": 2, "b": 2}, n=2)
def power_failure_in_an_isolated_site(ring: Ring) -> None:
    names = ring.sites["b"]
    backups = back_up(ring, *names)
    ring.cut_off("b")
    for name in names:
        ring.world.take_back(name, backups[name], told=True)
    start(ring, *names)
    for name in names:
        assert trust(ring, name).disk is Disk.UNCLEAN
        ring.world.hosts[name].node.components.changes.handlers["repair"]({"do": "serve-unsynced"})
        assert {*trust(ring, name).partitions} == {Partition.OVERRIDDEN}
    assert ring.client(site="b")["kept"] == 1
    ring.heal()


@produces("corruption")
def unreadable_rows(ring: Ring) -> None:
    ring.world.block("n1", OBJECTS, b"", None, "")
    assert ring.client(via="n1").get("kept", r="all") == 1


@produces("new address", "duplicate at start")
def clone(ring: Ring) -> None:
    alias = ring.world.clones.start("n1", back_up(ring, "n1")["n1"], ())
    ring.advance(2)
    assert ring.world.clones.hosts[alias].node.trust.phase is Phase.REFUSED


@produces("duplicate while serving")
def isolated_clone(ring: Ring) -> None:
    clones = ring.world.clones
    alias = clones.start("n1", back_up(ring, "n1")["n1"], tuple(ring.world.hosts))
    ring.advance(3)
    clones.reach(alias, tuple(ring.world.hosts))
    ring.advance(3)
    assert clones.hosts[alias].node.trust.phase is Phase.YIELDED


@produces(
    "later run found",
    "quarantine needed",
    "purge missed",
    "quarantine completed",
    "current replica",
)
def restore_of_one_node(ring: Ring) -> None:
    backup = back_up(ring, "n1")["n1"]
    delete_and_purge(ring, "deleted")
    ring.world.take_back("n1", backup, told=False)
    start(ring, "n1")
    assert trust(ring, "n1").disk is Disk.ROLLED_BACK
    assert ring.client().get("deleted", r="all") is None
    assert ring.world.hosts["n1"].node.components.quarantined_keys.page("")["rows"]


@produces("no current replica", nodes=4)
def restore_of_all_replicas_with_purges_between_their_backups(ring: Ring) -> None:
    replicas = ring.world.table.owners(0)
    backups = {}
    for name in replicas:
        backups |= back_up(ring, name)
        ring.client().put("cached", 1, ttl=0.1)
        ring.advance(5)
    for name in replicas:
        ring.world.take_back(name, backups[name], told=False)
    start(ring, *replicas[:2])
    for options in ({}, {"r": 1}, {"always_available": True}):
        with pytest.raises(dynamo.DynamoError):
            ring.client(timeout=0.2, **options).get("kept")
    start(ring, replicas[2])


@pytest.mark.parametrize(
    ("scenario", "events", "options"), SCENARIOS, ids=[x[0].__name__ for x in SCENARIOS]
)
def test_a_scenario_produces_its_transitions_and_keeps_the_data(scenario, events, options):
    with Ring(seed=1, partitions=1, gossip_ms=200, **BRIEF, **options) as ring:
        ring.client().put_many({"kept": 1, "deleted": 2}).check()
        ring.wait_converged()
        hosts = ring.world.hosts, ring.world.clones.hosts
        for host in ring.world.hosts.values():
            host.node.trust.taken.clear()
        scenario(ring)
        nodes = [host.node for group in hosts for host in group.values()]
        assert events <= {event for node in nodes for event in node.trust.taken}
        ring.world.clones.end_all()
        ring.advance(1)
        ring.wait_converged()
        assert ring.client().get("kept", r="all") == 1


def test_every_transition_has_a_scenario():
    assert {x for _, events, _ in SCENARIOS for x in events} == {x.event for x in TRANSITIONS}


def test_the_manual_lists_exactly_the_transitions_of_the_code():
    page = (DOCS / "internals/disk-trust.md").read_text("utf-8")
    rows = re.findall(r"^\| \*\*(.*?)\.\*\* .+ \| (\w+): (.*) → (.*) \| .+ \| .+ \|$", page, re.M)
    listed = [
        (event.lower(), kind, {*sources.split(", ")}, target)
        for event, kind, sources, target in rows
    ]

    def shown(state) -> str:
        return state.name.lower().replace("_", " ")

    assert listed == [
        (event, type(target).__name__.lower(), {*map(shown, sources)}, shown(target))
        for event, sources, target in TRANSITIONS
    ]
