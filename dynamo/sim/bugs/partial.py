"""Injected bugs that appear with slow nodes, one-way links, thin links and overload."""

from __future__ import annotations

from dataclasses import replace

from dynamo.client.protocol import retries
from dynamo.client.protocol.routing import RoutingTable
from dynamo.core.cluster import peer_history
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.flow_control import BackgroundSender
from dynamo.core.cluster.outliers import Outliers
from dynamo.core.cluster.site_links import SiteLinks
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.hints.hint_index import HintIndex
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import Trigger, scenario_with
from dynamo.sim.runs.environment import configured
from dynamo.sim.runs.partial import BAD_NODES, bad_node, busy_link, thin_link
from dynamo.sim.runs.profiles import calm
from dynamo.sim.runs.scenario import Draw

bug = BugRegistry("bad-node")

HANGS = scenario_with(
    "hang",
    clients=1,
    nodes=3,
    weights={"cold": 1},
    think_ms=400,
    lanes=24,
    every_ms=1_200,
    longest_ms=1_500,
    load_ms=4_000,
)


def _bad_node(kind: str) -> Trigger:
    return lambda scenario: bad_node(scenario.seed * len(BAD_NODES) + list(BAD_NODES).index(kind))


def _slow_link(scenario: Draw) -> Draw:
    return thin_link(2 * scenario.seed)


def _long_link(scenario: Draw) -> Draw:
    return thin_link(2 * scenario.seed + 1)


def _busy_link(scenario: Draw) -> Draw:
    return busy_link(2 * scenario.seed + 1)


def _small_tables(scenario: Draw) -> Draw:
    return configured(replace(calm(scenario.seed), load_ms=1_000), pending_ops_max=1)


@bug("I27: a slow primary stalled its keys in 0.5.0", "I27", trigger=_bad_node("slow"))
def slow_primary_not_avoided(patcher: Patcher) -> None:
    """Clients keep using a slow node first."""
    real = RoutingTable.reorder

    def reorder(self: RoutingTable) -> None:
        for node in self.nodes:
            node.is_slow = False
        real(self)

    patcher.set(RoutingTable, "reorder", reorder)
    patcher.set(Outliers, "_decide", lambda self: None)


@bug("I27: a probe writes nothing", "I27", trigger=_bad_node("slow-disk"))
def slow_disk_judged_by_probes(patcher: Patcher) -> None:
    """The speeds that nodes report are ignored."""
    patcher.set(peer_history, "slow_hardware", lambda speed, usual: None)


@bug("I27: a one-way link failed increments in 0.5.0", "I27", trigger=_bad_node("mute"))
def one_way_primary_applies_updates(patcher: Patcher) -> None:
    """A node that hears its peers assumes that it can reach them, and clients keep using it."""
    patcher.set(Outliers, "_decide", lambda self: None)
    patcher.set(FailureDetector, "receives", FailureDetector.usable)


@bug("H6: 0.5.0 resent hints that were queued", "I28", trigger=_slow_link, profile="thin-link")
def background_window_ignored(patcher: Patcher) -> None:
    """Hints are sent as fast as they can be read, and sent again after a fixed timeout."""
    patcher.set(BackgroundSender, "ready_at_ms", lambda self, peer, kind: 0)
    patcher.set(BackgroundSender, "timeout_ms", lambda self, peer, size=0: 2_000)


@bug("I28: 0.5.0 sent a backlog twice", "I28", trigger=_slow_link, profile="thin-link")
def repair_duplicates_hints(patcher: Patcher) -> None:
    """Anti-entropy sends the rows of a backlog while its hints are being delivered."""
    patcher.set(BackgroundSender, "repair_wait_ms", lambda self, peer: 0)


@bug("I28: 0.5.0 had a fixed batch", "I28", trigger=_long_link, profile="thin-link")
def hints_limited_per_round_trip(patcher: Patcher) -> None:
    """At most 64 hints are delivered to a target per round trip."""
    real = HintDelivery._send

    def send(self: HintDelivery, hint_target: str, index: HintIndex, now_ms: int) -> None:
        self._config = replace(self._config, hint_batch=64)
        real(self, hint_target, index, now_ms)

    patcher.set(HintDelivery, "_send", send)


@bug("H7: 0.9.0 sent a late put again", "I28", trigger=_busy_link, profile="busy-link")
def late_put_sent_again(patcher: Patcher) -> None:
    """A put that is queued on the link to another site is also delivered as a hint."""
    patcher.set(SiteLinks, "may_be_queued", lambda self, peer, sent_ms: False)
    patcher.set(BackgroundSender, "_shares_window", lambda self, peer: False)


@bug("I13: 0.5.0 gave up on overload early", "I13", trigger=_small_tables, rare=True)
def overload_not_retried(patcher: Patcher) -> None:
    """A call raises Overloaded with most of its timeout left."""
    patcher.set(retries, "LAST_SHARE", 1)


@bug("I44: in 0.10.0, a hung node failed calls", "I44", trigger=HANGS, profile="swarm")
def failover_needs_a_token(patcher: Patcher) -> None:
    """After a stall has emptied the resend budget, calls do not fail over from a hung node."""
    patcher.set(retries.Retries, "_is_failover", lambda self, now_ms, op: False)


@bug("I44: resends kept a client's link full", "I44", trigger=HANGS, profile="swarm")
def every_timeout_is_resent(patcher: Patcher) -> None:
    """Requests are sent again although no node responds."""
    patcher.set(retries.Retries, "_skips_resend", lambda self, now_ms, op: False)
