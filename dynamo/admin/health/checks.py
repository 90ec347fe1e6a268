"""The health checks shared by `status`, `health` and `doctor`.

Checks only inspect replies that were already collected. `status` and `health` collect less than
`doctor`, and a check reports nothing if its input is absent. A finding with a level lowers the
ring's health (see `verdict`); one without is a warning for `doctor`, which the other two show only
if it is urgent. Transient findings do not fail `doctor` unless they persist.

The thresholds avoid alarms during normal restarts and rebalancing, while leaving time to act before
a problem causes or conceals data loss.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sized
from operator import attrgetter, itemgetter
from typing import NamedTuple

from dynamo.admin import suggest
from dynamo.admin.health.deployment_checks import (
    bootstrap,
    ignored_settings,
    shared_hosts,
    start_files,
)
from dynamo.admin.health.deployment_checks import zones as zone_placement
from dynamo.admin.health.disk_checks import disks
from dynamo.admin.health.findings import (
    DEGRADED,
    RECOVERING,
    WAIT_COMMAND,
    CheckFunction,
    CheckInput,
    Finding,
    per_site,
)
from dynamo.admin.health.link_checks import speed
from dynamo.admin.health.memory_checks import memory
from dynamo.admin.health.node_checks import (
    authentication,
    availability,
    changes,
    clocks,
    directories,
    duplicate_names,
    failing_nodes,
    links,
    nodes,
    only_forwarded,
    requests,
    settings,
    versions,
)
from dynamo.admin.health.purge_checks import bring_back, tombstones
from dynamo.admin.health.quarantine_checks import quarantined_keys
from dynamo.admin.quarantine import quarantining
from dynamo.admin.survey import (
    LOSS_FIX,
    Survey,
    describe_loss,
    permanent_loss,
)
from dynamo.client.formatting import duration_text, join_words, key_text, plural, size_text
from dynamo.core.base.groups import GROUP_ROWS_SUPPORTED
from dynamo.core.base.messages import EMPTY

DESCRIPTORS_MIN = 4_096
CONNECTION_LIMIT_RATIO_MAX = 0.8
LOG_BLOCKED_S = 5
# Hints for a live node are delivered in seconds. For a node that is down, allow an hour.
HINT_STUCK_S, HINT_OLD_S = 300, 3_600
# Anti-entropy checks each partition every ten seconds; a large repair can delay it for minutes.
UNVERIFIED_S = 900
TRANSFER_S = 600
HINTED_EFFECT = "these writes are readable from the other replicas"


# --- replication ----------------------------------------------------------------------------------


def replication(inputs: CheckInput) -> Iterator[Finding]:
    survey, sites = inputs.survey, inputs.survey.ring.sites
    if sum(map(_replication_factor, survey.by_site().values())) == 1 and len(survey.ring.nodes) > 1:
        count = next(f"{x.name}=3" for x in sites if x.n) if survey.ring.is_multi_site else 3
        yield Finding(
            "each key has only one replica (n = 1), so a disk failure loses data",
            f"{suggest.command('cluster replicas', count)}, then plan and commit",
        )
    for site in sites:
        if site.state == EMPTY and site.nodes and not inputs.membership.running:
            yield Finding(
                f"site {site.name} has no replicas, so its nodes store nothing",
                f"{suggest.command('cluster replicas', f'{site.name}=3')}, or for each of its "
                f"nodes: {suggest.command('cluster leave', site.nodes[0])}",
                nodes=site.nodes,
            )
    scope = "site" if survey.ring.is_multi_site else "ring"
    yield from per_site(lambda site: _placement(site, scope))(inputs)


def _replication_factor(survey: Survey) -> int:
    """Return a site's N, or 0 if it is unknown. The ring's `n` is capped at the node count."""
    if survey.ring.sites:
        return survey.ring.sites[0].n
    return max((x["ring"]["copies"] for x in survey.replies.values()), default=0)


def _placement(inputs: CheckInput, scope: str) -> Iterator[Finding]:
    ring, wanted = inputs.survey.ring, _replication_factor(inputs.survey)
    count = len(ring.nodes)
    if ring.sites and not wanted:
        return
    if count < max(wanted, ring.n):
        yield Finding(
            f"the replication factor is N={wanted or ring.n}, but the {scope} has only "
            f"{plural(count, 'node')}",
            "add nodes: follow the steps that dynamo config init --join FILE prints, up to "
            f"{suggest.command('cluster join')}",
        )
    if not inputs.membership.moving and (shared := shared_hosts(ring, inputs.membership.members)):
        yield shared
        return  # its fix also covers the findings about zones
    yield from zone_placement(inputs)
    zones: dict[str, list[str]] = {}
    for name in ring.nodes:
        zones.setdefault(inputs.membership.zone(name), []).append(name)
    nowhere = zones.pop("", [])
    if zones and nowhere:
        yield Finding(
            f"{join_words(nowhere)} {'is' if len(nowhere) == 1 else 'are'} in no zone, unlike "
            "the other nodes: replicas may share a failure domain",
            "give each node a zone with "
            f"{suggest.command('config init', join='FILE', members='NODE', zone='ZONE')}, restart "
            f"it with that file, then run {suggest.command('cluster plan')}",
            nodes=tuple(nowhere),
        )
    elif zones and len(zones) < min(ring.n, count):
        yield Finding(
            f"{ring.n} replicas share {plural(len(zones), 'zone')} "
            f"({', '.join(sorted(zones))}): a zone failure may take down most replicas of a key",
            f"add nodes in {plural(min(ring.n, count) - len(zones), 'more zone')}, keeping "
            "the zones similar in size: a node alone in its zone would store every key",
        )


def hints(inputs: CheckInput) -> Iterator[Finding]:
    now_s, old, unreachable = time.time(), {}, inputs.survey.unavailable
    yield from _growing_backlogs(inputs.survey)
    yield from _uncounted_hints(inputs.survey)
    for name, reply in inputs.hints.items():
        for hint in reply["hints"]:
            target = hint["home"]
            age_s = now_s - (hint["oldest_wall_ms"] or now_s * 1000) / 1000
            away = target in unreachable
            is_full = target in inputs.survey.disk_full
            if age_s < (HINT_OLD_S if away else HINT_STUCK_S) and not is_full:
                continue
            old[target] = True
            kept = plural(hint["count"], "hint")
            state = f", though {target} is up"
            fix = f"check the log and disk of {target}; {suggest.command('hints')} shows progress"
            if away:
                state, fix = "", bring_back([target])
            elif is_full:
                state = f", because the disk of {target} is full"
                fix = f"free disk space on {target}"
            yield Finding(
                f"{name} holds {kept} for {target} ({size_text(hint['bytes'])}), pending for "
                f"{duration_text(age_s)}{state}",
                fix,
                HINTED_EFFECT,
                RECOVERING,
                nodes=(name, target),
            )
    waiting = {
        target: count for target, count in inputs.survey.hints_for().items() if target not in old
    }
    if waiting:
        total = plural(sum(waiting.values()), "hint pending", "hints pending")
        hint_targets = (
            f": {', '.join(f'{count:,} for {target}' for target, count in waiting.items())}"
        )
        if len(waiting) == 1:
            hint_targets = f" for {next(iter(waiting))}"
        yield Finding(
            f"{total}{hint_targets}",
            suggest.command("hints"),
            HINTED_EFFECT,
            RECOVERING,
            True,
            nodes=tuple(waiting),
        )


def _uncounted_hints(survey: Survey) -> Iterator[Finding]:
    if names := [name for name, reply in survey.replies.items() if reply["hints_uncounted"]]:
        yield Finding(
            f"{join_words(names)} {_is(names)} still counting {_its(names)} hints",
            suggest.from_node(WAIT_COMMAND),
            HINTED_EFFECT,
            RECOVERING,
            True,
            nodes=tuple(names),
        )


def _growing_backlogs(survey: Survey) -> Iterator[Finding]:
    rates: Counter[str] = Counter()
    for reply in survey.replies.values():
        rates.update(reply["hints_growing"])
    if targets := sorted(rates):
        yield Finding(
            f"writes for {join_words(targets)} arrive faster than they can be delivered",
            f"add bandwidth or write less; {suggest.command('links')} shows round-trip times. If "
            f"the link is not full, check the disk and CPU of {targets[0]}",
            f"the backlog of hints keeps growing, and {HINTED_EFFECT}",
            DEGRADED,
            why=f"hints drain at {size_text(rates.total())} per second",
            nodes=tuple(targets),
        )


def anti_entropy(inputs: CheckInput) -> Iterator[Finding]:
    withdrawn = quarantining(inputs.survey)
    for name, count in withdrawn.items():
        yield Finding(
            f"{name} has an outdated disk, with {plural(count, 'partition')} left to quarantine",
            suggest.from_node(WAIT_COMMAND),
            "reads and writes rely on the other replicas in the meantime",
            RECOVERING,
            True,
            nodes=(name,),
        )
    unready = [name for name, x in inputs.survey.replies.items() if not x["ready"]]
    if unsure := [name for name in unready if name not in withdrawn]:
        yield Finding(
            f"{join_words(unsure)} {_is(unsure)} still syncing with other replicas",
            suggest.from_node(WAIT_COMMAND),
            "reads rely on the other replicas in the meantime",
            RECOVERING,
            True,
            nodes=tuple(unsure),
        )
    yield from _behind(inputs.survey)
    away = inputs.survey.unavailable
    for name, reply in inputs.repair.items():
        for peer, count in reply["missed"].items():
            yield Finding(
                f"{name} may lack keys in {plural(count, 'partition')}: it does not count "
                f"toward their read quorums, and they cannot move, until it syncs with {peer}, "
                "which is down",
                f"bring {peer} back. Only if its disk is lost, run "
                f"{suggest.command('cluster remove', peer, force=True)}, which abandons its "
                "replicas",
                nodes=(name, peer),
            )
        if reply["paused"]:
            yield Finding(
                f"anti-entropy is paused on {name}", suggest.command("repair resume"), nodes=(name,)
            )
            continue
        ages_ms = {
            (partition, peer): ms for partition, peer, ms, *_ in reply["pairs"] if peer not in away
        }
        (partition, peer), since_ms = max(ages_ms.items(), key=itemgetter(1), default=((0, ""), 0))
        age_s = since_ms / 1000
        if age_s > UNVERIFIED_S:
            yield Finding(
                f"{name} and {peer} have not confirmed partition {partition} in sync for "
                f"{duration_text(age_s)}",
                f"{suggest.command('repair')}; if it does not finish, check "
                f"{suggest.command('repair status')}",
                nodes=(name, peer),
            )


def _behind(survey: Survey) -> Iterator[Finding]:
    replies = survey.replies
    behind = {name: x["behind"] for name, x in replies.items() if x["behind"]["arcs"]}
    if behind:
        left, of = sum(x["arcs"] for x in behind.values()), sum(x["of"] for x in behind.values())
        what = (
            f"may lack writes: {left:,} of {_its(behind)} {of:,} partition replicas are not yet "
            "confirmed in sync"
        )
        effect = "reads with r = 1 may return stale values"
        if survey.is_starting:
            what, effect = f"{_is(behind)} starting", ""
        yield Finding(
            f"{join_words(behind)} {what}",
            f"{suggest.from_node(WAIT_COMMAND)}; {suggest.command('repair status')} shows progress",
            effect,
            RECOVERING,
            True,
            nodes=tuple(behind),
        )
    counting = {name: x["counting"] for name, x in replies.items() if x["counting"]}
    if counting:
        yield Finding(
            f"{join_words(counting)} {_is(counting)} still counting {_its(counting)} keys, in "
            f"{plural(sum(counting.values()), 'partition')}",
            suggest.from_node(WAIT_COMMAND),
            "reads and writes continue, but missing data cannot be detected there yet",
            RECOVERING,
            True,
            nodes=tuple(counting),
        )


def _is(names: Sized) -> str:
    return "is" if len(names) == 1 else "are"


def _its(names: Sized) -> str:
    return "its" if len(names) == 1 else "their"


def corruption(inputs: CheckInput) -> Iterator[Finding]:
    lost = {name: len(x["lost"]) for name, x in inputs.repair.items() if x["lost"]}
    for name, count in lost.items():
        yield Finding(
            f"{name} has {plural(count, 'corrupt key')} with no intact replica",
            f"list the keys with {suggest.command('repair status')} and write each one again. "
            f"Then replace the disk of {name}",
            "reads of these keys fail",
            DEGRADED,
            nodes=(name,),
        )
    for name, reply in inputs.survey.replies.items():
        if reply["corrupt"] and name not in lost:
            damaged = plural(reply["corrupt"], "corrupt record")
            yield Finding(
                f"{name} has quarantined {damaged}, awaiting repair from another replica",
                f"{suggest.from_node(WAIT_COMMAND)}; if this persists, "
                f"{suggest.command('repair status')} lists the keys",
                "the other replicas serve reads of these keys",
                RECOVERING,
                True,
                nodes=(name,),
            )


def losses(inputs: CheckInput) -> Iterator[Finding]:
    for name, reply in inputs.survey.replies.items():
        if gone := permanent_loss(reply):
            yield Finding(
                f"the disk of {name} has lost {describe_loss(gone)}, and no other node has them",
                "bring them back from a backup with dynamo import, dynamo rollback or dynamo "
                f"restore, or give them up with {suggest.command('repair accept')}. Replace the "
                f"disk of {name}, unless you already have",
                f"reads of their key ranges fail: {suggest.from_node(LOSS_FIX)}",
                DEGRADED,
                nodes=(name,),
            )
        if (healing := reply["gaps"]["healing"])["arcs"]:
            yield Finding(
                f"the disk of {name} has lost {describe_loss(healing)}, and other replicas are "
                "being searched for them",
                f"{suggest.from_node(WAIT_COMMAND)}, then replace the disk of {name}",
                "the replicas that have these keys serve reads of them",
                RECOVERING,
                nodes=(name,),
            )


def transfers(inputs: CheckInput) -> Iterator[Finding]:
    for name, reply in inputs.transfers.items():
        stuck = [
            item
            for item in reply["transfers"]
            if item["stalled"] and item["since_ms"] > TRANSFER_S * 1000
        ]
        if stuck:
            first = max(stuck, key=lambda item: item["since_ms"])
            subject = plural(len(stuck), "partition is stalled", "partitions are stalled")
            yield Finding(
                f"{subject} at {name}, for {duration_text(first['since_ms'] / 1000)}: "
                f"{first['why']}",
                f"{suggest.command('tasks')} shows what blocks the change; --abort rolls it back",
                nodes=(name,),
            )


# --- machines -------------------------------------------------------------------------------------


def descriptors(inputs: CheckInput) -> Iterator[Finding]:
    fix = (
        "raise the limit and restart the node: LimitNOFILE=65536 in its systemd unit, or "
        "ulimit -Hn 65536"
    )
    for name, reply in inputs.survey.replies.items():
        limit = inputs.metric(name, "process_max_fds") or 0
        used = inputs.metric(name, "process_open_fds") or 0
        ratio = reply.get("connection_limit_ratio", 0)
        if ratio > CONNECTION_LIMIT_RATIO_MAX:
            yield Finding(
                f"{name} is short of file descriptors",
                f"find the clients that leave connections open, or {fix}",
                why=f"it is at {100 * ratio:.0f} % of its connection limit, and accepts no new "
                "clients from 100 %",
                nodes=(name,),
                is_urgent=True,
            )
        elif 0 < limit < DESCRIPTORS_MIN:
            yield Finding(
                f"{name} has a limit of {limit:,.0f} file descriptors and is using {used:,.0f}",
                fix,
                nodes=(name,),
            )


def logs(inputs: CheckInput) -> Iterator[Finding]:
    for name, reply in inputs.survey.replies.items():
        if (blocked_s := reply.get("log_blocked_ms", 0) / 1000) > LOG_BLOCKED_S:
            yield Finding(
                f"{name} cannot write its log",
                f"check the program that reads the stderr of {name}, or the disk of its log file",
                why=f"the log has been blocked for {duration_text(blocked_s)}, with "
                f"{plural(reply.get('log_lines_dropped', 0), 'line')} dropped since startup",
                nodes=(name,),
                is_urgent=True,
            )


def large_groups(inputs: CheckInput) -> Iterator[Finding]:
    reported = [group for reply in inputs.groups.values() for group in reply["groups"]]
    rows: dict[tuple[str, str, int], int] = {}
    for group in sorted(reported, key=lambda group: -group["rows"]):
        rows.setdefault((group["bucket"], group["group"], group["arc"]), group["rows"])
    for (bucket, name, partition), count in rows.items():
        which = f"group {key_text(bytes.fromhex(name))}" if name else "a group"
        hidden = "" if name else f" (partition {partition}; its name requires the read role)"
        yield Finding(
            f"{which} in bucket {key_text(bytes.fromhex(bucket))}{hidden} has {count:,} rows, "
            f"above the supported {GROUP_ROWS_SUPPORTED:,}",
            "split it into smaller groups, for example by day, or delete or expire old keys",
            "anti-entropy reads the whole group to repair one row",
        )


class Check(NamedTuple):
    """A named health check. `ok_text` is displayed when it has no findings.

    `replies` selects the replies on which it relies, if each node can only speak for itself.
    """

    name: str
    ok_text: str
    run: CheckFunction
    replies: Callable[[CheckInput], Container[str]] | None = None

    def unchecked(self, inputs: CheckInput) -> list[str]:
        """Return the members about which this check knows nothing."""
        if inputs.survey.refusal and self.run is not versions:
            return list(inputs.survey.ring.nodes)
        if self.replies is None:
            return [] if inputs.survey.replies else list(inputs.survey.ring.nodes)
        return [name for name in inputs.survey.ring.nodes if name not in self.replies(inputs)]

    def passed_text(self, inputs: CheckInput) -> str:
        """Return `ok_text`, limited to the members that were checked."""
        if names := self.unchecked(inputs):
            return f"not checked on {join_words(names)}; elsewhere, {self.ok_text}"
        return self.ok_text

    @property
    def label(self) -> str:
        """The name in text output. `name` is part of the JSON output, so it cannot change."""
        return _LABELS.get(self.name, self.name)


_LABELS = {
    "keys": "quorum",
    "speed": "latency",
    "doors": "auth",
    "copies": "replication",
    "comparing": "anti-entropy",
    "damage": "corruption",
    "losses": "lost-keys",
    "aside": "quarantine",
}

_STATUS, _METRICS = attrgetter("survey.replies"), attrgetter("metrics")
_REPAIR, _HINTS = attrgetter("repair"), attrgetter("hints")
_GROUPS, _TRANSFERS = attrgetter("groups"), attrgetter("transfers")

CHECKS = (
    Check("bootstrap", "no second ring exists", bootstrap),
    Check("keys", "enough nodes are up for reads and writes", availability),
    Check("nodes", "all nodes are up and connected", nodes),
    Check("links", "every pair of live nodes can communicate", links),
    Check("speed", "no node or link is much slower than the others", speed),
    Check("names", "no two processes share a node name", duplicate_names),
    Check("requests", "all nodes accept client requests", requests, _STATUS),
    Check("changes", "no ring change is in progress", changes),
    Check("doors", "all nodes require an access key", authentication, _STATUS),
    Check("versions", "all nodes run the same version", versions, _STATUS),
    Check("settings", "client-visible settings match on all nodes", settings, _STATUS),
    Check("config", "the configured replication factor is in effect", ignored_settings, _STATUS),
    Check("files", "no change to a node's files would stop its next start", start_files, _STATUS),
    Check("clocks", "node clocks are in sync", clocks, _STATUS),
    Check("copies", "there are enough nodes and zones for the replicas", replication),
    Check("hints", "hinted handoff has no backlog", hints, _HINTS),
    Check("comparing", "anti-entropy recently found the replicas in sync", anti_entropy, _REPAIR),
    Check("damage", "no corrupt record lacks an intact replica", corruption, _REPAIR),
    Check("losses", "no disk has lost keys", losses, _STATUS),
    Check("tombstones", "tombstones are purged on time", tombstones, _STATUS),
    Check("groups", "no key group exceeds the supported size", large_groups, _GROUPS),
    Check("aside", "no keys are quarantined", quarantined_keys, _STATUS),
    Check("transfers", "no partition transfer is stalled", transfers, _TRANSFERS),
    Check("directories", "no data directory was unexpectedly empty", directories, _STATUS),
    Check("disks", "all nodes have enough disk space", disks, _METRICS),
    Check("memory", "all nodes have enough memory", memory, _STATUS),
    Check("descriptors", "file descriptor limits are sufficient", descriptors, _METRICS),
    Check("logs", "all nodes can write their logs", logs, _STATUS),
)


def findings(inputs: CheckInput) -> dict[str, list[Finding]]:
    """Run all checks and return their findings by check name."""
    if inputs.survey.refusal:
        return {check.name: [] for check in CHECKS} | {"versions": [*versions(inputs)]}
    if inputs.survey.forwarded:  # no check has any input
        return {check.name: [] for check in CHECKS} | {"keys": [only_forwarded(inputs.survey)]}
    by_check = {check.name: list(check.run(inputs)) for check in CHECKS}
    failing = failing_nodes(inputs) if by_check["keys"] else set()

    def with_effect(finding: Finding) -> Finding:
        is_affected = not failing.isdisjoint(finding.nodes) if finding.nodes else bool(failing)
        is_serving = finding.if_serving and not is_affected
        return finding._replace(effect=finding.if_serving) if is_serving else finding

    return {name: list(map(with_effect, found)) for name, found in by_check.items()}
