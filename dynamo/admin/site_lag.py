"""Upper bounds on the replication lag between sites (see `core.admin.lag_reports`)."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from itertools import permutations

from dynamo.admin.connection import AdminConnection
from dynamo.admin.survey import Survey, query_responding
from dynamo.client.formatting import join_words
from dynamo.core.admin.lag_reports import combined
from dynamo.core.base import reports
from dynamo.core.base.messages import EMPTY, FILLING, RETIRING

# (the bound in ms below which the unit is used, its length in ms, its name)
UNITS = ((10_000, 1, "ms"), (600_000, 1_000, "s"), (math.inf, 60_000, "min"))


@dataclass(frozen=True)
class SiteLag:
    """The site `target` has every write that `source` acknowledged more than `seconds` ago.

    `seconds` is an upper bound, or None if no bound is known. `blockers` are the nodes of either
    site that are down or cut off, and can hold the bound back. `message` is for people.
    """

    source: str
    target: str
    seconds: float | None
    blockers: tuple[str, ...]
    message: str


def measure_lag(connection: AdminConnection, survey: Survey) -> list[SiteLag]:
    """Return the lag from each site that serves clients to each other one that keeps replicas.

    The bounds hold when this returns, so call it after any other query.
    """
    if not survey.ring.is_multi_site or survey.refusal:
        return []
    began = time.monotonic()
    bounds = combined(query_responding(connection, survey, reports.STATUS))
    query_ms = math.ceil((time.monotonic() - began) * 1000)
    sites, lags = survey.by_site(), []
    for source, target in permutations(sites, 2):
        if not sites[source].serves_clients or sites[target].site_state in (RETIRING, EMPTY):
            continue
        is_filling = sites[target].site_state == FILLING
        is_known = (source, target) in bounds and not is_filling
        bound_ms = bounds[source, target] + query_ms if is_known else None
        names = [*sites[source].ring.nodes, *sites[target].ring.nodes]
        blockers = _blockers(survey, names)
        if bound_ms is None:
            message = f"the lag from {source} to {target} is unknown"
        else:
            message = f"{target} has every write from {source} older than {bound_text(bound_ms)}"
        if is_filling:
            message += f" while {target} is filling"
        elif blockers:
            message += f"; writes may be waiting for {join_words(blockers)} (down or cut off)"
        elif bound_ms is None and {*names} <= survey.replies.keys():
            message += " until anti-entropy has confirmed every partition"
        seconds = None if bound_ms is None else bound_ms / 1000
        lags.append(SiteLag(source, target, seconds, blockers, message))
    return lags


def _blockers(survey: Survey, names: list[str]) -> tuple[str, ...]:
    """Return the nodes that the first site with a responding node considers down."""
    responding = [name for name in names if name in survey.replies]
    site = survey.ring.site_of(responding[0]) if responding else ""
    views = [survey.replies[x]["peers"] for x in responding if survey.ring.site_of(x) == site]
    views = views or [reply["peers"] for reply in survey.replies.values()]
    return tuple(name for name in names if any(view.get(name) == "down" for view in views))


def bound_text(ms: int) -> str:
    """Format an upper bound. Unlike other durations, it is always rounded up."""
    size, unit = next((size, unit) for below, size, unit in UNITS if ms < below)
    return f"{math.ceil(ms / size):,} {unit}"
