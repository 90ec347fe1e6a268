"""Derives the sites of a ring from its cluster state items.

A node's site is part of its desired status, and each site's replication factor is an item. A ring
that has neither has one site, `Config.first_site`, with the replication factor `Config.n`.
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo.core.base.config import Config
from dynamo.core.cluster.items import COUNTER_MAX, DesiredStatus, ReplicationFactor
from dynamo.core.quorum.sites import SiteMap

Factors = Mapping[str, ReplicationFactor]


def factor_of(config: Config, factors: Factors, site: str) -> ReplicationFactor:
    """Return a site's replication factor, even if it has never been set."""
    if site in factors:
        return factors[site]
    if site == config.first_site:
        return ReplicationFactor(0, config.n, 0, 1)
    return ReplicationFactor(0, 0, COUNTER_MAX, 0)


def site_map(
    config: Config, statuses: Mapping[str, DesiredStatus], factors: Factors, in_use: bool
) -> SiteMap:
    """Return the sites that these items describe. Unless `in_use`, there is only one."""
    first = config.first_site
    nodes = {name: desired.site or first for name, desired in statuses.items()} if in_use else {}
    all_factors = {x: factor_of(config, factors, x) for x in (first, *factors, *nodes.values())}
    return SiteMap(
        first,
        tuple(sorted(all_factors, key=lambda site: (all_factors[site].added, site))),
        nodes,
        frozenset(name for name, desired in statuses.items() if desired.is_force_removed),
        frozenset(site for site, factor in all_factors.items() if factor.n and not factor.filled),
        frozenset(site for site, factor in all_factors.items() if not factor.n),
    )
