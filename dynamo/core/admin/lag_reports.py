"""Combines the replication lag that several nodes report (see `site_lag`)."""

from __future__ import annotations

from collections.abc import Mapping

from dynamo.core.base import reports


def combined(statuses: Mapping[str, reports.Status]) -> dict[tuple[str, str], int]:
    """Return the lowest bound in ms for each (source site, target site) that has one.

    The bounds hold at the time when the first status was requested.
    """
    lags = {name: status["lag"] for name, status in statuses.items() if "lag" in status}
    awaits_ring = any(status.get("awaits_ring") for status in statuses.values())
    if awaits_ring or not all(lag["members"] for lag in lags.values()):
        return {}  # that node may have lost its disk, and does not know the sites yet
    bounds: dict[tuple[str, str], int] = {}
    for name, lag in lags.items():
        candidates = [(x, y, ms) for x, ages in lag["sites"].items() for y, ms in ages.items()]
        views = [lags[x] for x in lag["members"] if x in lags and lags[x]["view"] == lag["view"]]
        if name in lag["members"] and len(views) == len(lag["members"]):
            candidates += [
                (statuses[name].get("site", ""), target, max(x["own"][target] for x in views))
                for target in lag["own"]
                if all(target in x["own"] for x in views)
            ]
        for source, target, age_ms in candidates:
            bounds[source, target] = min(bounds.get((source, target), age_ms), age_ms)
    unsynced = {site for lag in lags.values() for site in lag.get("unsynced", ())}
    return {pair: age_ms for pair, age_ms in bounds.items() if pair[1] not in unsynced}
