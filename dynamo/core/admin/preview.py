"""Preview a ring change: ownership, transfer cost, risks and possible data loss.

Sizes are one node's estimates: mean sampled row size, times rows per partition, times replicas
moved. The duration is that of the node that receives the most, at the per-node rate limit,
excluding sync and waiting time.

A risk is a single node failure that would cost a moving partition its quorum. Strict-quorum
requests to the partition would then fail, and its move would stall until the node returns. A loss
is the possible cost of a forced removal: an acknowledged write may be on only W replicas, so it can
be lost where W or more are abandoned.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from dynamo.core.admin.stranded_writes import stranded_write_warnings
from dynamo.core.base import reports
from dynamo.core.base.config import Config
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.copyset_search import peer_counts
from dynamo.core.cluster.copysets import layout_of
from dynamo.core.cluster.failure_detector import DOWN, SUSPECT, UP
from dynamo.core.cluster.goals import Decision, SitePlan, site_table, task_id, task_progress
from dynamo.core.cluster.hosts import find_shared_hosts
from dynamo.core.cluster.items import LEFT, REMOVED, STATUS_NAMES
from dynamo.core.cluster.membership_ops import MembershipOp, PeerState
from dynamo.core.cluster.planner import Owners, Quota
from dynamo.core.paxos.rules import next_owners
from dynamo.core.quorum import levels
from dynamo.core.quorum.sites import can_move

SHOWN_MAX = 12  # messages of each kind; the rest are counted
PARTITIONS_PER_MEMBER = 30  # partition replicas per member needed for an even distribution
OVERLOAD_RATIO = 1.5  # of a node's share with zones to its share by weight alone


class SizeSample(NamedTuple):
    """Average sizes on this node. `partitions` is 0 if it has no partitions to sample."""

    partitions: int
    rows_per_partition: float
    bytes_per_row: float


class Preview:
    """The report on one planned ring change."""

    def __init__(
        self,
        cluster: ClusterState,
        config: Config,
        decision: Decision,
        ops: Sequence[MembershipOp],
        state: PeerState,
        sample: SizeSample,
    ) -> None:
        self._cluster = cluster
        self._config = config
        self._decision = decision
        self._ops = ops
        self._peer_state = state
        self._states: dict[str, str] = {}  # cached, because they are looked up per partition
        self._sample = sample

    def report(self, notes: Iterable[str] = ()) -> reports.Plan:
        """Return the plan reply, adding `notes` to its warnings."""
        decision, config = self._decision, self._config
        size = self._sample.rows_per_partition * self._sample.bytes_per_row
        sites, scatter = self._sites(), self._scatter()
        stranded = stranded_write_warnings(self._cluster, config, decision)
        outages = filter(None, [self.outage()])
        most_received = max(self._gains().values(), default=0)
        return {
            "plan": decision.id,
            "ring": self._cluster.table.version,
            "staged": [op.report() for op in self._ops],
            "n": next(iter(decision.plans.values())).n,
            "partitions": config.partitions,
            "moves": decision.moves,
            "arcs": len(decision.partition_ids),
            "bytes": round(decision.moves * size),
            "seconds": round(most_received * size / config.transfer_bytes_per_s, 1),
            "limit_bytes_per_s": config.transfer_bytes_per_s,
            "nodes": self._nodes(),
            "risks": _shortened(self._risks()),
            "violations": _shortened([*outages, *_too_wide(scatter), *self._violations()]),
            "warnings": stranded + _shortened([*notes, *self._warnings()]),
            "loss": self._loss(bool(stranded)),
            "sites": sites,
            "bytes_between_sites": round(self._moves_between_sites() * size),
            "lowered": [self._lowered(site) for site in sites if site["n_after"] < site["n_now"]],
            "scatter": scatter,
        }

    def _scatter(self) -> list[reports.PlanScatter]:
        """Report on the sites that have a scatter width before or after the change."""
        decision = self._decision
        scatter: list[reports.PlanScatter] = []
        for site, plan in decision.plans.items():
            width = self._cluster.factor(site).scatter_width
            if width or plan.scatter_width:
                now = scatter_of(site_table(decision.before, decision.sites, site), width)
                owners = site_table(decision.owners, decision.sites, site)
                after = scatter_of(owners, plan.scatter_width)
                scatter.append({"site": site, "now": now, "after": after})
        return scatter

    def _sites(self) -> list[reports.PlanSite]:
        decision = self._decision
        members = decision.sites.split(list(decision.members))
        sites: list[reports.PlanSite] = []
        for site in decision.sites.order:
            now, nodes = self._cluster.factor(site), len(members.get(site, ()))
            after = decision.factors.get(site, now)
            if now.n or nodes:
                sites.append({"site": site, "n_now": now.n, "n_after": after.n, "nodes": nodes})
        return sites

    def _moves_between_sites(self) -> int:
        """Count the first replicas of sites. The others are copied within their site."""
        sites = self._decision.sites
        # A partition without a surviving replica has nothing to send.
        lists = [(now, then) for _, (now, then) in self._moving() if sites.live(now)]
        return sum(site not in sites.live(now) for now, then in lists for site in sites.split(then))

    def _lowered(self, site: reports.PlanSite) -> str:
        """Describe the failures that lose data with a site's lower replication factor."""
        name, n, others = site["site"], site["n_after"], list(self._decision.plans)
        if not n:
            return (
                f"the site {name} will keep no replicas and serve no clients: the loss of "
                f"{' and '.join(others)} then loses all data"
            )
        w = levels.default_r_w(self._config, n)[1]
        if len(others) > 1:
            what = f"in {name} can lose acknowledged writes that have not reached another site"
        elif w < n:
            what = f"can lose recent writes, and the loss of {n} can lose keys entirely"
        else:
            what = f"can lose keys entirely, which now takes {site['n_now']}"
        disks = "1 disk" if w == 1 else f"{w} disks"
        return f"with {_copies(n)} and w={w}, the loss of {disks} {what}"

    def _state(self, name: str) -> str:
        if name not in self._states:
            self._states[name] = self._peer_state(name)
        return self._states[name]

    def _gains(self) -> Counter[str]:
        """Count the partitions that each node receives."""
        return Counter(
            name
            for now, then in zip(self._decision.before, self._decision.owners, strict=True)
            for name in then
            if name not in now
        )

    def _nodes(self) -> list[reports.PlanNode]:
        cluster, decision = self._cluster, self._decision
        now, then = self._shares(decision.before), self._shares(decision.owners)
        names = dict.fromkeys(
            sorted(
                (
                    *cluster.table.names,
                    *decision.members,
                    *decision.desired_statuses,
                    *now[0],
                    *then[0],
                )
            )
        )
        gains = self._gains()
        nodes: list[reports.PlanNode] = []
        for name in names:
            desired = decision.desired_statuses.get(name) or cluster.desired_statuses.get(name)
            record = cluster.records.get(name)
            nodes.append(
                {
                    "node": name,
                    "site": decision.sites.of(name),
                    "zone": record.zone if record else "",
                    "weight": desired.weight if desired else 1,
                    "status": STATUS_NAMES[cluster.status(name)],
                    "state": self._state(name),
                    "primary_now": now[1][name],
                    "primary_after": then[1][name],
                    "replicas_now": now[0][name],
                    "replicas_after": then[0][name],
                    "replicas_gained": gains[name],
                }
            )
        return nodes

    def _shares(self, table: Sequence[Owners]) -> tuple[Counter[str], Counter[str]]:
        """Count each node's replicas and primary partitions."""
        primaries = self._decision.sites.primaries
        every = Counter(name for owners in table for name in owners)
        return every, Counter(name for owners in table for name in primaries(owners))

    # --- risks and warnings

    def needed(self, owners: Owners) -> int:
        """Return the larger of the read and write quorums."""
        return max(levels.default_r_w(self._config, len(owners)))

    def usable(self, owners: Owners) -> list[str]:
        """Return the replicas that can currently serve requests."""
        return [n for n in owners if not self._is_gone(n) and self._state(n) != DOWN]

    def _is_gone(self, name: str) -> bool:
        """Return whether the node is permanently out after this commit, even if only SUSPECT
        now."""
        desired = self._decision.desired_statuses.get(name)
        return self._cluster.has_departed(name) or (
            desired is not None and desired.status == REMOVED
        )

    def _moving(self) -> list[tuple[int, tuple[Owners, Owners]]]:
        decision = self._decision
        return [
            (partition, (decision.before[partition], decision.owners[partition]))
            for partition in decision.partition_ids
        ]

    def _risks(self) -> list[str]:
        at_risk: dict[str, dict[int, None]] = {}
        needed = 0
        for partition, lists in self._moving():
            for owners in [
                x for names in lists for x in self._decision.sites.split(names).values()
            ]:
                left = self.usable(owners)
                if self.needed(owners) == len(left):
                    needed = max(needed, self.needed(owners))
                    for name in left:
                        at_risk.setdefault(name, {})[partition] = None
        return [
            f"if {name} fails during the change, {count_text(len(partition_ids))} will have "
            f"fewer replicas than the quorum of {needed}"
            for name, partition_ids in sorted(
                at_risk.items(), key=lambda item: (-len(item[1]), item[0])
            )
        ]

    def outage(self) -> str:
        """Describe the quorums that the change itself would end; "" if there are none."""
        split, partitions, absent = self._decision.sites.split, set(), set()
        for partition, (now, then) in self._moving():
            for site, after in split(then).items():
                before = split(now).get(site, ())
                silent = {x for x in before if self._state(x) in (SUSPECT, DOWN)}
                # A new replica that is down does not count, because the move waits for it.
                kept = silent.intersection(after)
                live = len({*self.usable(before)} - silent)
                has_quorum = bool(kept) and live >= self.needed(before)
                if has_quorum and len(after) - len(kept) < self.needed(after):
                    partitions.add(partition)
                    absent |= kept
        if not partitions:
            return ""
        return (
            f"this change would leave {count_text(len(partitions))} without a quorum, so it is "
            f"refused until you start or remove {', '.join(sorted(absent))}"
        )

    def _violations(self) -> list[str]:
        return self._per_site(self._placement_violations) + self._stuck()

    def _per_site(self, describe: Callable[[SitePlan], list[str]]) -> list[str]:
        plans = self._decision.plans
        return [
            f"in {site}, {text}" if len(plans) > 1 else text
            for site, plan in plans.items()
            for text in describe(plan)
        ]

    def _placement_violations(self, plan: SitePlan) -> list[str]:
        config, (members, n, _) = self._config, plan
        quota = Quota(members, n, config.partitions)
        violations = []
        if len(members) < n:
            violations.append(
                f"{_members(len(members))} for N={n}: only {_copies(len(members))} per key"
            )
        per_member = config.partitions * quota.length / len(members)
        if len(members) > n and per_member < PARTITIONS_PER_MEMBER:
            violations.append(
                f"{config.partitions} partitions give each member {per_member:.0f} on average; "
                f"with fewer than {PARTITIONS_PER_MEMBER}, data is distributed unevenly"
            )
        return violations

    def _stuck(self) -> list[str]:
        """Describe the partitions that cannot move now, ignoring abandoned replicas."""
        count = 0
        removed: dict[str, None] = {}
        sites = self._decision.sites
        for _, (now, then) in self._moving():
            step = next_owners(sites, now, then, self._is_gone) or then
            if not can_move(self._config, sites, now, step, self.usable(now)):
                count += 1
                removed |= {n: None for n in now if self._is_gone(n) and not self._is_abandoned(n)}
        if not count:
            return []
        text = f"{count_text(count)} {_have(count)} too few reachable replicas to move, and "
        if not removed:
            return [text + "will wait until the nodes that are down return"]
        name = min(removed)
        return [
            f"{text}{name} will not count once removed, even if it returns: the move will wait "
            f"until you abandon its replicas with dynamo cluster remove {name} --force"
        ]

    def _is_abandoned(self, name: str) -> bool:
        return self._decision.sites.is_force_removed(name)

    def _warnings(self) -> list[str]:
        checks = self._host_warnings, self._zone_warnings, self._overload_warnings
        warnings = [text for check in checks for text in self._per_site(check)]
        warnings += self._site_warnings()
        gains = Counter(
            name for _, (now, then) in self._moving() for name in then if name not in now
        )
        for name, count in sorted(gains.items()):
            if self._state(name) != UP:
                warnings.append(
                    f"{name} is {self._state(name)}: {count_text(count)} assigned to it will have "
                    "to wait"
                )
        for number, progress in task_progress(self._cluster).items():
            if progress.state == "running" and progress.unfinished and self._decision.goals:
                warnings.append(
                    f"{task_id(number)} still has {count_text(len(progress.unfinished))} to move, "
                    "which will be replanned"
                )
        if self._decision.moves and not self._sample.partitions:
            warnings.append(
                "this node has no partitions yet, so it cannot estimate the data to move"
            )
        return warnings

    def _site_warnings(self) -> list[str]:
        """Warn of joins to a site without replicas, and of sites that tolerate no failure."""
        decision = self._decision
        joined = [name for name in decision.desired_statuses if name in decision.members]
        return [
            f"the site {site} keeps no replicas until: dynamo cluster replicas {site}=COUNT"
            for site in decision.sites.split(joined)
            if site not in decision.plans
        ] + [
            f"with {_copies(factor.n)}, strict requests in {site} fail while any replica is down"
            for site, factor in decision.factors.items()
            if factor.n and self.needed(("",) * factor.n) == factor.n
        ]

    def _zone_warnings(self, plan: SitePlan) -> list[str]:
        """Warn of fewer zones than replicas. This may be unavoidable, so it is not a violation."""
        quota = Quota(plan.members, plan.n, self._config.partitions)
        zones = len(dict.fromkeys(quota.zone.values()))
        if zones < 2 or quota.zone_cap < 2:
            return []
        return [
            f"N={plan.n} replicas share {zones} zones: a zone failure may take down "
            f"{quota.zone_cap} replicas of a key"
        ]

    def _host_warnings(self, plan: SitePlan) -> list[str]:
        """Warn of replicas that will share a host."""
        records = {x: self._cluster.records[x] for x in plan.members if x in self._cluster.records}
        shared = find_shared_hosts(
            [[name for name in owners if name in plan.members] for owners in self._decision.owners],
            {name: f"{record.host}:{record.peer_port}" for name, record in records.items()},
            {name: record.zone for name, record in records.items()},
        )
        return [f"{shared.problem}. To separate them, {shared.fix}"] if shared else []

    def _overload_warnings(self, plan: SitePlan) -> list[str]:
        """Warn of each zone whose nodes will store much more than their weights would give them."""
        partitions = self._config.partitions
        weights_only = {name: ("", weight) for name, (_, weight) in plan.members.items()}
        zoned, plain = (Quota(x, plan.n, partitions) for x in (plan.members, weights_only))
        overloaded: dict[str, list[str]] = {}
        for name in zoned.names:
            if zoned.low[name] > OVERLOAD_RATIO * plain.share[name] / plain.scale + 1:
                overloaded.setdefault(zoned.zone[name], []).append(name)
        warnings = []
        for zone, (name, *others) in overloaded.items():
            cause = f"the zone {zone} is smaller than the others" if zone else "it has no zone"
            fix = "give the zones similar total weights"
            if "" in zoned.zone.values():
                fix = "set a zone on every node, or on none"
            warnings.append(
                f"{name} will store {count_text(zoned.low[name])} instead of {plain.low[name]:,}"
                + (f", as will {len(others)} more of its zone" if others else "")
                + f", because {cause} and zones take priority over weights: {fix}"
            )
        return warnings

    def _loss(self, may_strand_writes: bool) -> str:
        """Describe the data that forced removals may lose; "" if there are none."""
        names = [
            name
            for name, desired in sorted(self._decision.desired_statuses.items())
            if desired.is_force_removed
        ]
        if not names:
            return ""
        every = some = 0
        for owners in self._decision.before:
            if not any(name in owners for name in names):
                continue
            given = {x for x in owners if self._is_abandoned(x) or self._cluster.status(x) == LEFT}
            if len(given) == len(owners):
                every += 1
            elif any(
                len(given.intersection(part)) >= levels.default_r_w(self._config, len(part))[1]
                for part in self._decision.sites.split(owners).values()
            ):
                some += 1
        who = ", ".join(names)
        if not every and not some and may_strand_writes:
            return "the writes that only removed nodes hold; each partition keeps enough replicas"
        if not every and not some:
            return f"no acknowledged writes: no partition had a write quorum on {who} alone"
        parts = []
        if every:
            parts.append(
                f"{count_text(every)} {_have(every)} no other replica: all keys there are lost"
            )
        if some and len(self._decision.sites.split(self._decision.before[0])) > 1:
            parts.append(
                f"writes that {who} had acknowledged but not sent to another site are lost"
            )
        elif some:
            parts.append(
                f"{count_text(some)} {_have(some)} too few replicas left: writes there that only "
                f"{who} had acknowledged are lost"
            )
        return "; ".join(parts)


def scatter_of(table: Sequence[Owners], width: int) -> reports.Scatter:
    """Summarize how widely one site's replicas are spread."""
    sets = [owners for owners in layout_of(table) if owners]
    peers = max(peer_counts(sets).values(), default=0)
    return {"width": width, "peers": peers, "replica_sets": len(sets)}


def _too_wide(scatter: list[reports.PlanScatter]) -> list[str]:
    return [
        f"scatter width {x['after']['width']} is exceeded in the site {x['site']}: a node will "
        f"have {x['after']['peers']} peers, because N, balance and zones take priority"
        for x in scatter
        if 0 < x["after"]["width"] < x["after"]["peers"]
    ]


def _shortened(sentences: list[str]) -> list[str]:
    rest = len(sentences) - SHOWN_MAX
    return sentences[:SHOWN_MAX] + [f"and {rest} more like these"] * (rest > 0)


def count_text(count: int) -> str:
    return "1 partition" if count == 1 else f"{count:,} partitions"


def _have(count: int) -> str:
    return "has" if count == 1 else "have"


def _copies(count: int) -> str:
    return "1 replica" if count == 1 else f"{count} replicas"


def _members(count: int) -> str:
    return "1 member" if count == 1 else f"{count} members"
