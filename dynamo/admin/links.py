"""Summarize the link from one node to another, for `dynamo links` and the console."""

from __future__ import annotations

from typing import NamedTuple

from dynamo.admin.health.link_checks import LOSS_RATIO, UNANSWERED_MIN, probe_stats
from dynamo.admin.survey import Survey


class LinkSummary(NamedTuple):
    """`state` is self, unknown, down, silent, lossy, suspect or up.

    `ms` is the typical round-trip time of a link that is up, or 0 if it is not known. `excess_ms`
    omits the lowest round-trip time between different sites, whose distance is not a fault.
    """

    state: str
    text: str
    ms: int = 0
    excess_ms: int = 0


def link_summary(survey: Survey, source: str, target: str) -> LinkSummary:
    """Summarize a link as its source reports it."""
    if source == target:
        return LinkSummary("self", "-")
    state = survey.replies[source]["peers"].get(target) if source in survey.replies else None
    if state is None:
        return LinkSummary("unknown", "?")
    stats = probe_stats(survey, source, target)
    if state == "down" or stats is None:
        return LinkSummary(state, state)
    if stats.unanswered >= UNANSWERED_MIN:
        return LinkSummary("silent", "silent")
    if stats.ms < 0:
        return LinkSummary("unknown", "?")
    if stats.share_lost >= LOSS_RATIO:
        return LinkSummary("lossy", f"lost {100 * stats.share_lost:.0f} %")
    ring = survey.ring
    is_remote = ring.is_multi_site and ring.site_of(source) != ring.site_of(target)
    distance_ms = stats.least_ms if is_remote else 0
    return LinkSummary("up", str(stats.ms or "<1"), stats.ms, stats.ms - distance_ms)
