"""Predict the share of keys that could not be read or written if some nodes failed now.

A read of a key that was written before the failure needs R synced replicas. A write needs any W
nodes, because fallback nodes store hints. Keys are assumed to be spread evenly over the partitions.
Each site's clients depend only on the nodes of that site.

A drained node is still a replica, but it counts as failed, because it is about to be stopped.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dynamo.admin.buckets import bucket_info
from dynamo.admin.changes import check_member, check_site
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused, Unhealthy
from dynamo.admin.health.findings import CheckInput
from dynamo.admin.survey import Survey, query_responding
from dynamo.client.formatting import join_words
from dynamo.client.options import level
from dynamo.core.base import reports
from dynamo.core.base.messages import SERVING
from dynamo.core.quorum.levels import resolve_level

ZONE, SITE = "zone=", "site="


@dataclass(frozen=True)
class BucketAvailability:
    """The shares of a bucket's keys, from 0 to 1, `unreadable` at `r` and `unwritable` at `w`.

    `bucket` is None for the ring's default levels, which apply to buckets that set none. In a ring
    with several sites, the shares apply to the clients of `site`.
    """

    bucket: str | bytes | None
    r: int
    w: int
    unreadable: float
    unwritable: float
    site: str = ""


@dataclass(frozen=True)
class AvailabilityReport:
    """The effect of losing the nodes `without`, in addition to those `down` or `drained`.

    `buckets` has the ring's default levels first, and then each bucket that sets `r` or `w`. With
    several sites, this repeats for each site that serves clients. Sites that were given as
    "site=NAME" are in `lost_sites` instead, provided that another one remains.
    """

    without: tuple[str, ...]
    down: tuple[str, ...]
    buckets: tuple[BucketAvailability, ...]
    lost_sites: tuple[str, ...] = ()
    drained: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether every key would remain readable and writable."""
        return not any(each.unreadable or each.unwritable for each in self.buckets)

    def __bool__(self) -> bool:
        return self.ok


def predict_availability(
    connection: AdminConnection, inputs: CheckInput, without: Iterable[str]
) -> AvailabilityReport:
    """`without` has node names, "zone=NAME" and "site=NAME". Raises Refused for an unknown one."""
    survey, without = inputs.survey, list(without)
    if survey.refusal:
        raise survey.refusal
    failed = {name for item in without for name in _selected_nodes(inputs, item)}
    reply = next(iter(query_responding(connection, survey, reports.BUCKETS).values()), None)
    if reply is None:
        text = "no node returned the bucket properties"
        raise Unhealthy(connection.explained(next(iter(survey.ring.nodes)), text))
    serving = {name: site for name, site in survey.by_site().items() if site.serves_clients}
    remaining = {name: site for name, site in serving.items() if SITE + name not in without}
    if not any(site.site_state == SERVING for site in remaining.values()):
        remaining = serving
    buckets, gone = [], {*failed, *survey.drained}
    for name, site in remaining.items():
        buckets.append(bucket_availability(site, name, gone, None, None, None))
        for bucket in map(bucket_info, reply["buckets"]):
            r, w = bucket.properties.r, bucket.properties.w
            if r or w:
                buckets.append(bucket_availability(site, name, gone, bucket.name, r, w))
    lost = tuple(name for name in serving if name not in remaining)
    names = tuple(name for name in survey.ring.nodes if name in failed)
    down, drained = tuple(survey.unavailable), tuple(survey.drained)
    return AvailabilityReport(names, down, tuple(buckets), lost, drained)


def _selected_nodes(inputs: CheckInput, item: str) -> list[str]:
    if item.startswith(SITE):
        sites = {site.name: site.nodes for site in inputs.survey.ring.sites}
        check_site(sites, item.removeprefix(SITE))
        return list(sites[item.removeprefix(SITE)])
    zones = {name: inputs.membership.zone(name) for name in inputs.survey.ring.nodes}
    if not item.startswith(ZONE):
        check_member(zones, item)
        return [item]
    zone, known = item.removeprefix(ZONE), sorted({*zones.values()} - {""})
    if zone not in known:
        listed = f"zones: {join_words(known)}" if known else "no member has a zone"
        raise Refused(f"there is no zone {zone!r}; {listed}", code="not_found")
    return [name for name in zones if zones[name] == zone]


def bucket_availability(
    survey: Survey,
    site: str,
    failed: set[str],
    bucket: str | bytes | None,
    r: int | str | None,
    w: int | str | None,
) -> BucketAvailability:
    ring = survey.ring
    size = max(map(len, ring.owners))
    read_level, write_level = level("r", r) if r else ring.r, level("w", w) if w else ring.w
    reads, writes = resolve_level(read_level, 0, size), resolve_level(write_level, 0, size)
    unreadable = len(survey.unreadable_partitions(read_level, failed)) / len(ring.owners)
    unwritable = len(survey.unwritable_partitions(write_level, failed)) / len(ring.owners)
    return BucketAvailability(bucket, reads, writes, unreadable, unwritable, site)
