"""Injected bugs in expiry, in rewrites of expiring keys, and in reads and writes after a purge."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from dynamo.client.calls import freshness
from dynamo.client.calls.responses import Expiry
from dynamo.client.protocol.op import Relayable
from dynamo.core.base import messages as m
from dynamo.core.cluster.ringtime import RingTime
from dynamo.core.coordinator import put_decision
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.retired_actors import UNKNOWN, RetiredActors
from dynamo.core.values import dvv, web_session
from dynamo.core.values.last_write_wins import BackdatedDelete, LastWritePut
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import LATE, scenario_with
from dynamo.sim.failures.faults import HOUR_MS, Fault
from dynamo.sim.hardware.machine import NEVER_MS
from dynamo.sim.runs.scenario import Draw

bug = BugRegistry("expiry")

REWRITING = scenario_with(weights={"rewrite": 1}, clients=2, load_ms=300)
CLEARING = scenario_with(
    weights={"clear_newest": 1}, nodes=3, wandering=True, weather=LATE, timeout_ms=900, lanes=8
)
# The invariants that an early expiry violates.
UNREADABLE = ("I1", "I5", "I6", "I7", "I8", "I18", "I19", "I36")
SYNCHRONISED: dict[str, Any] = {"weights": {"expire": 1}, "wall_spread_ms": 10, "think_ms": 50}
EXPIRING = scenario_with(lanes=4, **SYNCHRONISED)
TOUCHING = scenario_with(nodes=3, lanes=8, **SYNCHRONISED)
SLOW_CLOCK = scenario_with("restart", nodes=3, wrong_clock=(("n2", -HOUR_MS),), **SYNCHRONISED)
SAVING = scenario_with(weights={"session": 1}, think_ms=100)
SHORT_DEADLINES: dict[str, Any] = {"timeout_ms_max": 100, "load_ms": 3_000, "clients": 2}
CYCLING = scenario_with(weights={"cycle": 1}, via="n1", partitions=16, **SHORT_DEADLINES)
LAGGING = scenario_with(
    "split",
    "kill",
    weights={"cycle": 1},
    wandering=True,
    r=1,
    w=1,
    **SHORT_DEADLINES,
)


def one_node_stops(scenario: Draw) -> Draw:
    """A node is killed after the first keys have been purged."""
    scenario = scenario_with(weights={"cycle": 1}, lanes=16, **SHORT_DEADLINES)(scenario)
    return replace(scenario, faults=(Fault(1_000 + 50 * (scenario.seed % 8), "kill", "n5", 2_000),))


def restart_while_a_node_is_down(scenario: Draw) -> Draw:
    """Each clock is a second later than the previous one, and the latest one's node is down."""
    clocks = tuple((f"n{number}", 1_000 * number) for number in range(1, 6))
    scenario = scenario_with(wrong_clock=clocks, load_ms=2_000, **SYNCHRONISED)(scenario)
    return replace(scenario, faults=(Fault(200, "kill", "n5", 1_700), Fault(300, "kill", "n1", 50)))


@bug("I20: a permanent key stays permanent", "I20", trigger=REWRITING)
def rewrite_applies_the_default_ttl(patcher: Patcher) -> None:
    """`modify` gives a permanent key its bucket's default TTL."""
    real = Expiry.of
    patcher.set(
        Expiry, "of", classmethod(lambda cls, response: real(response)._replace(flags=m.KEEP_TTL))
    )


@bug("I6: a value is readable until its expiry", *UNREADABLE, trigger=EXPIRING, profile="swarm")
def expiring_values_unreadable(patcher: Patcher) -> None:
    """No value with a TTL is ever returned."""
    real = dvv.live_among
    patcher.set(
        dvv, "live_among", lambda values, wall_ms, *more: real(values, wall_ms and NEVER_MS, *more)
    )


@bug("I36: a value is absent after its expiry", "I36", "I20", trigger=EXPIRING, profile="swarm")
def ttl_ignored(patcher: Patcher) -> None:
    """A put with a TTL stores a value that never expires."""
    patcher.set(put_decision, "with_expiry", lambda value, *_: (*value[:3], 0, value[dvv.PAYLOAD]))


@bug("L3: one wrong clock loses nothing", *UNREADABLE, trigger=SLOW_CLOCK, profile="swarm")
def ttl_starts_at_the_earlier_clock(patcher: Patcher) -> None:
    """A node that has restarted during an outage sets expiries by the earlier of two clocks."""
    patcher.set(RingTime, "latest", RingTime.at)
    patcher.set(
        RingTime, "median", lambda self, now_ms, wall_ms: 0
    )  # so no node relays or stores one


@bug("L3: connected nodes have one ring time", "L3", trigger=restart_while_a_node_is_down)
def clocks_are_not_relayed(patcher: Patcher) -> None:
    """A restarted node does not count the clock of a member that is down, but its peers do."""
    patcher.set(RingTime, "readings", lambda *_: {})


@bug("I1: a saved field of a web session stays", "I1", trigger=SAVING, rare=True)
def session_edit_drops_fields(patcher: Patcher) -> None:
    """An edit of a web session keeps only the fields that it saves."""
    patcher.set(web_session, "without_old_removals", lambda *args: dict([*args[0].items()][:1]))


@bug("I1: later writes survive delete_all", "I5", "I1", "I6", trigger=CLEARING, rare=True)
def delete_all_wins_by_timestamp(patcher: Patcher) -> None:
    """A tombstone from `delete_all` has the current time, and hides an earlier concurrent write."""
    patcher.set(BackdatedDelete, "build", LastWritePut.build)


@bug("I15: a purge does not lengthen a vector clock", "I15", trigger=CYCLING)
def purged_actor_replaced(patcher: Patcher) -> None:
    """A key that is written with a context from before its purge gets an additional actor."""
    real = RetiredActors.final
    patcher.set(RetiredActors, "final", lambda self, actor: real(self, actor) and UNKNOWN)
    patcher.set(Replica, "unresumable", lambda self, partition, clock, actors: [])


@bug("I21: a via client reaches only one node", "I21", trigger=CYCLING)
def purge_check_bypasses_via(patcher: Patcher) -> None:
    """A client with `via=` sends its purge check directly to the other nodes."""
    patcher.set(Relayable, "relayable", False)


@bug("I21: an unrelated node does not block a session", "I21", trigger=one_node_stops, rare=True)
def purge_check_needs_every_node(patcher: Patcher) -> None:
    """A session ignores the records of purges, and waits for a node that is down."""
    patcher.set(freshness._PurgeCheck, "_is_proven", False)


@bug("I21: a stale replica has not purged the key", "I21", trigger=LAGGING, rare=True)
def missing_version_reported_as_purged(patcher: Patcher) -> None:
    """A node reports every version that it lacks as purged."""
    patcher.set(
        Replica,
        "purged",
        lambda self, partition, clock, actors: dict.fromkeys(actors, dvv.COUNTER_MAX),
    )


@bug("I4: an expiry change does not make a value newer", "I4", trigger=TOUCHING, rare=True)
def touch_counts_as_a_new_write(patcher: Patcher) -> None:
    """Under last write wins, a `touch` wins over a concurrent delete."""
    patcher.set(put_decision, "as_rewrite", lambda value, clock, read_ms: value)
