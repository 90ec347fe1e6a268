"""Injected bugs of rings with several sites: quorums over all replicas, and the reported lag."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from dynamo.core.admin.ring_listing import RingListing
from dynamo.core.antientropy.verification import Verification
from dynamo.core.base.config import Config
from dynamo.core.base.messages import ALL_SITES
from dynamo.core.coordinator.routing import Routing
from dynamo.core.quorum import sites
from dynamo.core.quorum.sites import Names, SiteMap, SiteQuorum
from dynamo.sim.admin.operators import Step
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import Trigger, scenario_with
from dynamo.sim.clients.client_profiles import strict
from dynamo.sim.failures.faults import Fault
from dynamo.sim.runs.environment import SITES
from dynamo.sim.runs.scenario import Draw

bug = BugRegistry("sites")

READ_INVARIANTS = ("I6", "I3", "I4", "I7", "I8", "I18")


def with_sites(sizes: tuple[int, ...], *kinds: str, **changes: Any) -> Trigger:
    """Describe sites of these sizes. The strict clients c0 and c1 are in eu, and c2 is in us."""
    names = tuple(site for site, size in zip(SITES, sizes, strict=False) for _ in range(size))
    usual = {"site_delay_ms": 10, "probe_ms": 200, "probe_timeout_ms": 100, "suspicion_ms": 200}
    usual |= {"partitions": 2, "gossip_ms": 200, "exchange_ms": 500, "keys": 8, "think_ms": 30}
    base = scenario_with(
        *kinds, nodes=len(names), sites=names, first_site=SITES[0], **{**usual, **changes}
    )

    def trigger(scenario: Draw) -> Draw:
        scenario = base(scenario)
        levels = strict(scenario.config, scenario.config.n)
        clients = [replace(x, levels=levels, sloppy=False) for x in scenario.habits if x]
        places = (SITES[0], SITES[0], SITES[1])
        profiles = tuple(replace(x, site=site) for x, site in zip(clients, places, strict=False))
        return replace(scenario, habits=profiles)

    return trigger


def _isolated(at_ms: int, for_ms: int, *names: str) -> Fault:
    others = [x for x in (*(f"n{i + 1}" for i in range(10)), "c0", "c1") if x not in names]
    return Fault(at_ms, "split", names[0], for_ms, (names, tuple(others)))


# The larger site is cut off, starts a move, and is destroyed.
MOVED_ALONE = with_sites(
    (2, 5),
    n=2,
    think_ms=200,
    load_ms=3_000,
    faults=(Fault(2_200, "site", "n1", 1_000),),
    steps=(
        Step(300, "replicas", (), 0, 4, site="us"),
        Step(2_300, "leave", ("n3",), 3, site="us"),
        Step(2_600, "destroy", (), site="us"),
    ),
)
# Two replicas acknowledge writes that no other node gets, and one of them is replaced or wiped.
REPLACED_UNSEEN = with_sites(
    (3, 3, 3),
    load_ms=2_000,
    faults=(_isolated(400, 2_000, "n1", "n2", "c0"),),
    steps=(Step(500, "leave", ("n1",), 3, site="eu"), Step(500, "join", ("n10",), 3, site="eu")),
)
WIPED_UNSEEN = with_sites(
    (3, 3),
    load_ms=2_000,
    faults=(
        _isolated(0, 600, "n1", "n2", "c0"),
        _isolated(550, 2_000, "n2"),
        Fault(590, "wipe", "n1", 20),
    ),
)
SITE_WIPED = with_sites(
    (3, 3),
    load_ms=2_000,
    faults=(Fault(1_250, "site", "n4", 1_000),),
    steps=(Step(900, "wipe", (), site="us"),),
)
UNSENT_PUTS = with_sites(
    (3, 3),
    "kill",
    load_ms=3_000,
    every_ms=700,
    longest_ms=20,
    probe_ms=100,
    replica_timeout_ms=150,
    exchange_ms=3_000,
    weights={"cold": 1},
    forced=(("copies lost", 0.5),),
)
SITE_RETURNS = with_sites(
    (3, 3),
    load_ms=5_000,
    think_ms=100,
    timeout_ms_max=300,
    background_timeout_ms=150,
    weights={"invalidate": 1, "churn": 1},
    steps=(Step(800, "expel-site", (), weight=20, site="eu"),),
)
FIRST_SITE_REBUILT = with_sites((3, 3), load_ms=2_500, steps=(Step(900, "rebuild", (), site="eu"),))
CONTENDED_SITES = with_sites((3, 3), load_ms=500, spanning=0.5, weights={"crowd": 1})
SPANNING = with_sites((3, 3), load_ms=500, spanning=0.5)


def _as_single_site(site_map: SiteMap) -> SiteMap:
    """Return the same nodes in a single site."""
    return SiteMap(site_map.first, (site_map.first,), {}, site_map.force_removed)


@bug("Z1: a destroyed site must not take a decision with it", "I10", trigger=MOVED_ALONE, rare=True)
def votes_counted_over_all_sites(patcher: Patcher) -> None:
    """A majority of all replicas decides a move, whichever sites they are in."""
    real = sites.vote_quorum

    def vote_quorum(config: Config, sites: SiteMap, current: Names) -> SiteQuorum:
        return real(config, _as_single_site(sites), current)

    patcher.set(sites, "vote_quorum", vote_quorum)


@bug("Z2", *READ_INVARIANTS, trigger=REPLACED_UNSEEN, rare=True)
def move_without_the_changing_site(patcher: Patcher) -> None:
    """Any majority of all replicas confirms a move and provides its data."""
    confirm, copy = sites.confirm_quorum, sites.copy_quorums

    def confirm_quorum(
        config: Config, sites: SiteMap, current: Names, next_owners: Names
    ) -> SiteQuorum:
        return confirm(config, _as_single_site(sites), current, next_owners)

    def copy_quorums(
        config: Config, sites: SiteMap, current: Names, next_owners: Names, me: str
    ) -> list[SiteQuorum]:
        return copy(config, _as_single_site(sites), current, next_owners, me)

    patcher.set(sites, "confirm_quorum", confirm_quorum)
    patcher.set(sites, "copy_quorums", copy_quorums)


@bug("Z3", *READ_INVARIANTS, trigger=WIPED_UNSEEN, rare=True)
def resync_from_any_replicas(patcher: Patcher) -> None:
    """A replica that lost its disk counts again after syncing with any majority of replicas."""
    real = sites.has_resynced

    def has_resynced(
        config: Config, sites: SiteMap, owners: Names, me: str, compared: Mapping[str, bool]
    ) -> bool:
        return real(config, _as_single_site(sites), owners, me, compared)

    patcher.set(sites, "has_resynced", has_resynced)


@bug("Z3", *READ_INVARIANTS, trigger=SITE_WIPED, rare=True)
def wiped_site_resyncs_alone(patcher: Patcher) -> None:
    """The replicas of a site that lost all its disks count again after syncing with each other."""
    real = sites.has_resynced

    def has_resynced(
        config: Config, sites: SiteMap, owners: Names, me: str, compared: Mapping[str, bool]
    ) -> bool:
        return real(config, sites, sites.part(owners, sites.of(me)), me, compared)

    patcher.set(sites, "has_resynced", has_resynced)


@bug("Z4: a crash loses the puts that have no hint yet", "I26", trigger=UNSENT_PUTS)
def lag_ignores_restarts(patcher: Patcher) -> None:
    """A restarted node reports its lag without verifying that other sites have its rows."""
    patcher.set(Verification, "restart", lambda self: None)


@bug("I12", "I12", trigger=SPANNING)
def sites_not_awaited(patcher: Patcher) -> None:
    """A request with `sites` succeeds with the replicas of its own site."""
    patcher.set(Routing, "other_sites", lambda *_: SiteQuorum(()))


@bug("a client that changes site loses read-your-writes", "I25", trigger=SPANNING)
def site_lists_all_nodes(patcher: Patcher) -> None:
    """A client with `site=` is given the replicas of every site."""
    real = RingListing._list
    patcher.set(RingListing, "_list", lambda self, site: real(self, ALL_SITES)._replace(site=site))
