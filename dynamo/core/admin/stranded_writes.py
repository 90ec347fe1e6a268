"""Warns of acknowledged writes that only removed nodes may hold.

Fallback nodes count toward W, so any W nodes of a site can hold every copy of a write, even if they
share no partition. Nodes that were removed by earlier changes count too. If a removed node returns,
it quarantines its data, unless it was removed with DISCARD.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo.core.base.config import Config
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.goals import Decision
from dynamo.core.cluster.items import DISCARD, REMOVED
from dynamo.core.cluster.membership_ops import NAMES_SHOWN, op_of
from dynamo.core.quorum.levels import default_r_w, resolve_level


def stranded_write_warnings(cluster: ClusterState, config: Config, decision: Decision) -> list[str]:
    """Return a warning for each site in which this change may remove the last copy of a write."""
    sites, statuses = decision.sites, {**cluster.desired_statuses, **decision.desired_statuses}
    removed = {name for name, desired in statuses.items() if desired.status == REMOVED}
    restorable = {name for name in removed if not statuses[name].flags & DISCARD}
    warnings = []
    for site, new in sites.split(sorted(removed.intersection(decision.desired_statuses))).items():
        names = sites.part(sorted(removed | _removed_by_tasks(cluster)), site)
        counts = {len(sites.part(owners, site)) for owners in decision.before} - {0}
        # The nodes of a retired site may still have hints.
        n = min(counts, default=config.n if site in sites.retired else 0)
        w, level = _lowest_w(cluster, config, n, len(names))
        if not n or len(names) < w:
            continue
        earlier = [name for name in names if name not in new]
        who = _listed(new) + (f", with {_listed(earlier)} (removed earlier)," if earlier else "")
        is_forced = any(statuses[name].is_force_removed for name in new)
        warnings.append(
            f"{who} may hold the only copies of writes acknowledged at {level}, which the "
            f"ring will then lack: {_remedy(names, restorable, w, is_forced)}"
        )
    return warnings


def _removed_by_tasks(cluster: ClusterState) -> set[str]:
    """Return the names that recent changes removed. A new node may have such a name by now."""
    ops = [op for task in cluster.tasks.values() for op in map(op_of, task.entries) if op]
    return {op.node for op in ops if op.effects().get(op.node) == "remove"}


def _lowest_w(cluster: ClusterState, config: Config, n: int, nodes: int) -> tuple[int, str]:
    """Return the lowest default W, and describe the defaults that this many nodes meet."""
    ring_w = default_r_w(config, n)[1]
    levels = {name: resolve_level(x.w, 0, n) for name, x in cluster.properties.items() if x.w}
    buckets = sorted(name for name, w in levels.items() if w <= nodes)
    lowest = min([ring_w, *levels.values()])
    if ring_w <= nodes or not buckets:
        return lowest, f"w={ring_w}"
    shown = _listed([repr(bytes.fromhex(name).decode(errors="replace")) for name in buckets])
    return lowest, f"the lower w of the {'bucket' if len(buckets) == 1 else 'buckets'} {shown}"


def _remedy(names: Sequence[str], restorable: set[str], w: int, is_forced: bool) -> str:
    kept = [name for name in names if name in restorable]
    if not kept:
        return "with --discard, they cannot be restored"
    text = f"to restore them, start {_listed(kept)} again and run dynamo quarantine --restore"
    if is_forced:
        text += ", with --all if they had every replica of a partition"
    lost = [name for name in names if name not in restorable]
    if len(lost) >= w:
        text += f"; those on only {_listed(lost)} are discarded"
    return text


def _listed(names: Sequence[str]) -> str:
    rest = len(names) - NAMES_SHOWN
    *first, last = [*names[:NAMES_SHOWN], f"{rest} more"] if rest > 0 else names
    return f"{', '.join(first)} and {last}" if first else last
