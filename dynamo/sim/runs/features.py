"""The features that a swarm seed turns on or off, and the pairs that cannot be combined.

A feature is anything that a scenario may have or lack: a property of the ring, a kind of client
action, a call option, an operator action or a class of faults. Features are applied in the order
of this table, so each may depend on those above it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import NamedTuple

from dynamo.sim.cluster.world import WALL_SPREAD_MS
from dynamo.sim.failures.faults import CLOCKS, NETWORK_PARTITIONS
from dynamo.sim.runs import calm_stretches, workloads
from dynamo.sim.runs import environment as env
from dynamo.sim.runs import operator_steps as steps
from dynamo.sim.runs.environment import option
from dynamo.sim.runs.scenario import Change
from dynamo.sim.runs.workloads import actions, call_option, dedicated_clients

Pair = tuple[str, str]


class Feature(NamedTuple):
    """`changes` add the feature to a scenario, with probability `chance` if `needs` is on.

    A run has exercised it if it counted one of the `evidence` marks. A feature without any is in
    effect throughout the run.
    """

    changes: tuple[Change, ...]
    evidence: tuple[str, ...]
    chance: float
    needs: str


def _feature(
    *changes: Change, seen: str | tuple[str, ...] = (), chance: float = 0.3, needs: str = ""
) -> Feature:
    return Feature(changes, (seen,) if isinstance(seen, str) else seen, chance, needs)


def _faults(*kinds: str, chance: float = 0.35, needs: str = "") -> Feature:
    evidence = tuple(f"fault {kind}" for kind in kinds)
    return Feature((env.faults(*kinds),), evidence, chance, needs)


def _site_departure(*verbs: str, seen: str) -> Feature:
    return _feature(steps.site_departure(*verbs), seen=seen, chance=0.35, needs="sites")


def _committed(*verbs: str) -> tuple[str, ...]:
    return tuple(f"committed: {verb}" for verb in verbs)


RING = {
    "replication factor": _feature(env.replication_factor, chance=0.25),
    "sites": _feature(env.sites, chance=0.45),
    "quorums": _feature(env.quorums, chance=0.25),
    "zones": _feature(option(zones=(("a", "b"), ("a", "b", "c")))),
    "interval durability": _feature(env.interval_durability),
    "recreatable ring": _feature(option(is_recreatable=(True,)), chance=0.15),
    "interrupted first start": _feature(
        option(interrupts_first_start=(True,)), seen="first start interrupted", chance=0.2
    ),
    "background syncs": _feature(option(sync_ms=(1, 3, 8)), seen="background_syncs", chance=0.5),
    "encoded frames": _feature(
        option(encode=(True,), split=(False, True)), seen="frame decoded by a client", chance=0.2
    ),
}
_INVALIDATING = dedicated_clients(800, invalidate=1)
_EXPIRING = dedicated_clients(300, lanes=4, expire=1)
_SCRIPTS = dedicated_clients(300, lanes=2, script=1)
ACTIONS = {
    "siblings": _feature(actions(blind=10, pile=3, set=5, burst=1), seen="op blind"),
    "plain puts": _feature(actions(auto=15, save=4, repeat=4), seen="op auto"),
    "deletes": _feature(actions(remove=5, churn=5), _INVALIDATING, seen="deleted", chance=0.5),
    "purges": _feature(
        env.short_deadlines,
        actions(churn=8),
        dedicated_clients(200, exhume=1),
        seen="rows collected",
        chance=0.4,
    ),
    "default ttl": _feature(actions(rewrite=8), seen="op rewrite"),
    "groups": _feature(actions(row=15, range=8), seen="range completed"),
    "watches": _feature(actions(row=15), option(watchers=(2, 3)), seen="watch delivered a state"),
    "last write wins": _feature(
        actions(last=15, discard=4, clear_newest=1),
        dedicated_clients(800, lanes=1, overtake=1),
        seen="op last",
    ),
    "crdts": _feature(
        actions(count=8, tag=8, fill=5, empty=3), seen=("op count", "op tag", "op fill")
    ),
    "expiring crdts": _feature(
        dedicated_clients(200, lanes=2, renew=1), seen="op renew", chance=0.4
    ),
    "deleted crdts": _feature(
        dedicated_clients(200, lanes=3, follow=1), seen="call of a sequence", chance=0.4
    ),
    "touched deletes": _feature(
        dedicated_clients(300, lanes=2, logout=1), seen="touched beside a delete"
    ),
    "conditions": _feature(actions(race=4, guard=8, change=5), seen=("op race", "op guard")),
    "delete_all": _feature(actions(clear=3), seen="delete_all completed"),
    "scans": _feature(actions(scan=3, inspect=1), seen="scan completed"),
    "modify": _feature(
        actions(extend=8, amend=6),
        dedicated_clients(1_200, revise=1),
        seen="set modified",
        chance=0.4,
    ),
    "edits": _feature(actions(increment=10, session=10), seen=("op increment", "op session")),
    "old contexts": _feature(
        actions(borrow=8),
        call_option(stale=(0.1, 0.3)),
        seen=("stale context used", "context of another client used"),
    ),
    "batches": _feature(actions(bulk=3), seen="batch written back"),
    "scripts": _feature(_SCRIPTS, seen="put by a new client"),
    "ttl": _feature(dedicated_clients(200, cycle=1), seen="op cycle"),
    "touch": _feature(_EXPIRING, seen="expiry changed"),
    "hot keys": _feature(
        dedicated_clients(300, lanes=4, storm=1),
        actions(crowd=5),
        seen=("put overwritten", "put overwritten in its client"),
        chance=0.35,
    ),
    "stampedes": _feature(
        dedicated_clients(500, lanes=2, stampede=1), seen="puts_carried", chance=0.35
    ),
    "expiry during calls": _feature(dedicated_clients(300, lanes=2, outlive=1), seen="op outlive"),
    "overlapping puts": _feature(
        dedicated_clients(400, lanes=1, fan_out=1, retry=1), seen="contexts joined"
    ),
    "contended timestamps": _feature(
        dedicated_clients(400, lanes=2, contend=10, flood=1), seen="op contend"
    ),
}
CALL_OPTIONS = {
    "always_available": _feature(
        call_option(always_available=(True,)), seen="put with always_available", chance=0.45
    ),
    "strict quorums": _feature(workloads.strict_quorums, actions(chain=4), seen="put with pw"),
    "per-call levels": _feature(call_option(mixed=(True,)), seen="put with w"),
    "per-call options": _feature(call_option(varied=(0.3,)), seen="call with its own options"),
    "sloppy off": _feature(call_option(sloppy=(False,)), seen="put with sloppy off"),
    "durable": _feature(call_option(durable=(0.3, 1.0)), seen="put with durable"),
    "per-call ttl": _feature(call_option(mortal=(0.1, 0.3)), seen="put with ttl"),
    "per-call sites": _feature(
        call_option(spanning=(0.1, 0.3)), seen="put with sites", chance=0.6, needs="sites"
    ),
    "chosen nodes": _feature(workloads.chosen_nodes, seen="put with a chosen node"),
    "large values": _feature(call_option(large=(0.05, 0.1)), seen="large value put", chance=0.25),
    "chunked values": _feature(
        call_option(large=(0.1, 0.15), large_scale=(4,)), seen="large_messages", chance=0.25
    ),
    "plain_writes": _feature(call_option(plain_writes=(0.3, 1.0)), seen="put with plain_writes"),
    "only writer": _feature(workloads.only_writer),
}
CALLERS = {
    "requests": _feature(workloads.callers("request"), chance=0.4),
    "sessions": _feature(workloads.callers("session"), actions(reread=6), seen="read in a session"),
    "merge functions": _feature(
        call_option(merges=(True,), write_back=(True, None)), seen="merged value written back"
    ),
    "small context caches": _feature(
        call_option(cached_keys=(1, 2, 4), context_bytes=(600, 2_000, 1 << 20)),
        actions(bulk=2, auto=4),
    ),
    "automatic contexts": _feature(actions(auto=4)),
    "grouped calls": _feature(
        workloads.grouped_calls, seen="operations started together", chance=0.5
    ),
}
SETTINGS = {
    "extreme settings": _feature(env.extreme_settings, chance=0.25),
    "slow links": _feature(env.slow_links, chance=0.25),
    "read-ahead": _feature(env.read_ahead, seen="forced pages uncached"),
    "deleted spans": _feature(
        env.deleted_spans,
        dedicated_clients(100, lanes=2, row=2, range=1),
        seen="spans_skipped",
        chance=0.7,
        needs="groups",
    ),
    "calm stretches": _feature(calm_stretches.with_stretches, seen="puts_batched", chance=0.8),
}
# A return matters most if keys were deleted and purged during the absence.
_PURGING = (env.shortest_deadlines, _INVALIDATING)
OPERATIONS = {
    "returning node": _feature(steps.departure("expel"), *_PURGING, seen=_committed("expel")),
    "join": _feature(steps.join, seen=_committed("join")),
    "leave": _feature(steps.departure("leave"), seen=_committed("leave")),
    "lost node": _feature(
        steps.departure("remove", "replace"), seen=_committed("remove", "replace")
    ),
    "replace": _feature(steps.departure("relieve"), seen=_committed("relieve")),
    "reweight": _feature(steps.on_node("reweight"), seen=_committed("reweight")),
    "replicas": _feature(steps.setting("replicas", *steps.COUNTS), seen=_committed("replicas")),
    "scatter width": _feature(
        steps.setting("scatter-width", 0, 2, 3, 4, 4), seen=_committed("scatter-width")
    ),
    "site added": _feature(steps.add_site, seen="site added", chance=0.4, needs="sites"),
    "returning site": _feature(
        steps.site_departure("expel-site"),
        *_PURGING,
        seen="committed: expel-site",
        chance=0.5,
        needs="sites",
    ),
    "site wiped": _site_departure("wipe", "rebuild", "rebuild", seen="site wiped"),
    "site destroyed": _site_departure("destroy", seen="committed: destroy"),
    "site retired": _site_departure("replicas", seen="site retired"),
    "abort": _feature(steps.abort, seen=_committed("abort")),
}
FAULTS = {
    "crashes": _faults("kill", "before", "after", "sending", "loop", "blackout"),
    "pauses": _faults("pause", "freeze", "slow", "swizzle"),
    "hung nodes": _feature(
        env.faults("hang"), workloads.steady_writer, seen="fault hang", chance=0.2
    ),
    "stalled connections": _faults("proxy", chance=0.3),
    "slow nodes": _faults("slow-disk", "slow-cpu", "lossy", "stall", chance=0.3),
    "busy nodes": _feature(
        env.faults("slow-disk", "slow-cpu"),
        option(reports_long_steps=(True,)),
        seen="node was busy",
    ),
    "lagging nodes": _feature(env.faults("lag"), _SCRIPTS, seen="fault lag", chance=0.25),
    "thin links": _faults("thin", chance=0.25),
    "network partitions": _faults(*NETWORK_PARTITIONS, chance=0.5),
    "site partitions": _faults("site", chance=0.6, needs="sites"),
    "isolated clients": _feature(env.faults("rack"), steps.spare_node, seen="fault rack"),
    "disk loss": _faults("wipe", "torn", "power", "relapse"),
    "unmounted disks": _feature(
        option(unmounts=(True,)), seen="restarted on unmounted disks", chance=0.25
    ),
    "corruption": _faults("forget", "rot", "block"),
    "disk errors": _faults("unreadable", "fsync", "full"),
    "wrong clock": _feature(env.wrong_clock, _EXPIRING, seen="fault restart"),
    "unsynchronised clocks": _feature(option(wall_spread_ms=(WALL_SPREAD_MS,)), chance=0.2),
    "clock jumps": _faults(*CLOCKS),
    "clones": _faults("clone"),
    "earlier releases": _faults("downgrade", chance=0.2),
    "clock drift": _feature(env.clock_drift),
    "unreliable network": _feature(env.unreliable_network),
    "forced branches": _feature(env.forced_branches),
    "client crashes": _feature(
        actions(quit=1), call_option(hasty=(0.05,)), seen=("client died", "given up by its client")
    ),
    "broken hosts": _feature(
        env.broken_hosts, seen=tuple(f"broken for ever: {how}" for how in env.BROKEN)
    ),
    "faults in batches": _feature(
        calm_stretches.with_faults, seen="batch met a fault", chance=0.9, needs="calm stretches"
    ),
    "forced batches": _feature(
        env.forced_batches, actions(many=1), seen="puts_batched", chance=0.9, needs="calm stretches"
    ),
}
SPACE = {
    "finite disks": _feature(
        env.finite_disks, dedicated_clients(150, cache=5, evict=1), seen="disk filled", chance=0.2
    ),
}
FEATURES = RING | ACTIONS | CALL_OPTIONS | CALLERS | SETTINGS | OPERATIONS | FAULTS | SPACE

# Pairs that no seed combines, in the order of `FEATURES`, each with the reason.
ILLEGAL: dict[Pair, str] = {
    ("interval durability", "background syncs"): "commits do not wait for a sync at that level",
    ("recreatable ring", "site wiped"): "the first site would create the ring again",
    ("recreatable ring", "unmounted disks"): "the nodes would create the ring again",
}


def exercised(drawn: Iterable[str], marks: Mapping[str, int]) -> list[str]:
    """Return those of a scenario's features that took effect in a run with these marks."""
    return [
        name
        for name in drawn
        if not FEATURES[name].evidence or any(map(marks.get, FEATURES[name].evidence))
    ]


def legal_pairs() -> list[Pair]:
    return [pair for pair in combinations(FEATURES, 2) if pair not in ILLEGAL]
