"""Health checks for how a ring was bootstrapped and configured (see `checks`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dynamo.admin import suggest
from dynamo.admin.connection import Topology
from dynamo.admin.health.findings import CRITICAL, DEGRADED, WAIT_COMMAND, CheckInput, Finding
from dynamo.admin.survey import Survey
from dynamo.client.formatting import join_words, natural_order, plural
from dynamo.core.base import reports
from dynamo.core.cluster.hosts import find_shared_hosts

FROM_OTHER_RING = "from another ring with the same name and secret"
TWO_RINGS_DOCS = "`dynamo docs containers#two-rings-with-one-secret`"


def bootstrap(inputs: CheckInput) -> Iterator[Finding]:
    """Report a second ring, and rings that are still merging."""
    yield from _other_rings(inputs.survey)
    yield from _merging(inputs.survey)


def _other_rings(survey: Survey) -> Iterator[Finding]:
    """Report nodes of another ring, which is critical only if that may be this ring's original."""
    replies = survey.replies.values()
    foreign = {name for reply in replies for name in reply["foreign"]}
    survivors = {name for x in replies for name in x["survivors"]}
    if names := tuple(sorted(survivors, key=natural_order)):
        others = join_words(names)
        yield Finding(
            f"this ring may have been created again: it is rejecting {others}, {FROM_OTHER_RING}",
            f"if this ring was reset on purpose, stop {others}, delete the data there, and rotate "
            f"the secret. If the founders lost their disks, keep {others} running, stop all "
            "writers, export this ring, stop all its nodes, empty their data directories, start "
            "them, and import the export. For the commands, what is lost, and unrelated rings, "
            f"see {TWO_RINGS_DOCS}",
            "the rings exchange no data, so keys of the other ring read as missing here",
            CRITICAL,
            nodes=names,
        )
    if names := tuple(sorted(foreign - survivors, key=natural_order)):
        yield Finding(
            f"this ring is rejecting {join_words(names)}, {FROM_OTHER_RING}",
            "run `dynamo health` with --url set to one of those nodes, and give each ring its own "
            f"secret; see {TWO_RINGS_DOCS}",
            "the rings exchange no data, but a client may connect to either",
            nodes=names,
            is_urgent=True,
        )


def _merging(survey: Survey) -> Iterator[Finding]:
    """Report nodes that had different tables, until their data has reached its replicas."""
    fix = suggest.from_node(WAIT_COMMAND)
    effect = "reads may report existing keys as missing"
    unknown = {name for x in survey.replies.values() for name in x["unknown_members"]}
    if names := sorted({*unknown, *survey.omitted} - survey.ring.nodes.keys(), key=natural_order):
        yield Finding(
            f"the ring state is outdated: it omits {join_words(names)}",
            f"{fix}; if this persists, check the network between all nodes",
            effect,
            DEGRADED,
            transient=True,
        )
    if holders := [name for name, reply in survey.replies.items() if reply["stranded"]]:
        yield Finding(
            f"some keys have yet to move from {join_words(holders)} to their replicas",
            f"{fix}; {suggest.command('transfers')} shows progress",
            effect,
            DEGRADED,
            transient=True,
            nodes=tuple(holders),
        )


def ignored_settings(inputs: CheckInput) -> Iterator[Finding]:
    """Report configured values that the ring's stored settings override."""
    nodes: dict[tuple[str, int, int], list[str]] = {}
    for node, reply in inputs.survey.replies.items():
        for name, value in reply.get("ignored_settings", {}).items():
            nodes.setdefault((name, value, reply["settings"][name]), []).append(node)
    for (name, value, stored), names in nodes.items():
        yield Finding(
            f"{name} = {value} is configured on {join_words(names)}, but the ring uses "
            f"{name} = {stored}",
            f"set {name} = {stored} and restart these nodes. To change the replication factor, "
            f"use {suggest.command('cluster replicas')}",
            "the configured value is ignored, and a node that loses its disk cannot rejoin with it",
            DEGRADED,
            nodes=tuple(names),
        )


def start_files(inputs: CheckInput) -> Iterator[Finding]:
    """Report running nodes whose files have changed in a way that would stop their next start."""
    for name, reply in inputs.survey.replies.items():
        # A missing secret file is a finding of `authentication`.
        if reply.get("start_problem") and reply.get("secret") != "missing":
            yield Finding(
                f"{name} would fail after a restart: {reply['start_problem']}",
                f"correct this on the machine of {name} before it restarts, and in any "
                "configuration management that wrote the file",
                nodes=(name,),
            )


def zones(inputs: CheckInput) -> Iterator[Finding]:
    """Report replicas that were placed before their nodes' zones were set."""
    ring, membership = inputs.survey.ring, inputs.membership
    zone = {name: membership.zone(name) for name in ring.nodes}
    if membership.moving or membership.running or not all(zone.values()):
        return
    count = len({*zone.values()})
    crowded = sum(
        len({zone[name] for name in owners}) < min(count, len(owners)) for owners in ring.owners
    )
    if crowded:
        yield Finding(
            f"the replicas of {plural(crowded, 'partition')} span fewer zones than they could",
            f"{suggest.command('cluster plan')}, then {suggest.command('cluster commit')}",
            "changing a node's zone does not move data",
        )


def shared_hosts(ring: Topology, members: Mapping[str, reports.Member]) -> Finding | None:
    """Report replicas that share a host, in a ring or a part of it that has a single site."""
    known = {name: members[name] for name in ring.nodes if name in members}
    peers = {name: member["peer"] for name, member in known.items() if member["peer"]}
    shared = find_shared_hosts(ring.owners, peers, {name: x["zone"] for name, x in known.items()})
    if shared is None:
        return None
    effect = "the loss of one host can lose acknowledged writes"
    return Finding(shared.problem, suggest.from_node(shared.fix), effect, nodes=shared.nodes)
