"""Collects bucket sizes and top keys from the nodes (see `core.admin.usage`).

Each partition is read from one synced replica, so the results describe one copy of the data.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from heapq import nlargest
from typing import Literal

from dynamo.admin.connection import AdminConnection, Topology
from dynamo.admin.errors import Refused, Unhealthy
from dynamo.admin.progress import ProgressCallback, ProgressReport, ignore_progress
from dynamo.client.formatting import join_words
from dynamo.core.base import groups, reports
from dynamo.core.base.messages import VALUE_PAYLOAD
from dynamo.core.cluster.ring import partition_range

KeyOrder = Literal["bytes", "siblings", "conflicts"]

STEP = "Reading partitions"
ATTEMPTS = 2  # consecutive unanswered queries after which a node is skipped
SILENT = "did not respond"


def bucket_usage(
    connection: AdminConnection, progress: ProgressCallback = ignore_progress
) -> dict[bytes, reports.BucketUsage]:
    """Return the key count and size of every bucket that holds data. This reads every row."""
    totals: dict[bytes, reports.BucketUsage] = {}
    for page in _pages(connection, reports.USAGE, progress):
        for name, part in page["buckets"].items():
            total = totals.setdefault(bytes.fromhex(name), _no_usage())
            total["keys"] += part["keys"]
            total["bytes"] += part["bytes"]
    return dict(sorted(totals.items()))


def prefix_usage(
    connection: AdminConnection, prefix: str | bytes, progress: ProgressCallback = ignore_progress
) -> dict[bytes, reports.BucketUsage]:
    """Return the number and size of each bucket's keys with a prefix, as a scan finds them."""
    from dynamo.client.api.raw import Raw

    raw, totals = Raw(connection.client()), defaultdict[bytes, reports.BucketUsage](_no_usage)
    walk = raw.walk(groups.in_all_buckets(prefix.encode() if isinstance(prefix, str) else prefix))
    while not walk.complete:
        for full, row in raw.fetch_values(walk):
            total = totals[groups.split(full).bucket]
            total["keys"] += 1
            total["bytes"] += len(full) + sum(len(value[VALUE_PAYLOAD]) for value in row.values)
        progress(ProgressReport(STEP, int(walk.share * walk.partitions), walk.partitions))
    return dict(sorted(totals.items()))


def _no_usage() -> reports.BucketUsage:
    return {"keys": 0, "bytes": 0}


def top_keys(
    connection: AdminConnection,
    match: bytes,
    by: KeyOrder,
    limit: int,
    progress: ProgressCallback = ignore_progress,
) -> list[reports.KeyUsage]:
    """Return the largest keys, or those with most siblings, that a full-key prefix selects.

    "conflicts" omits siblings that read as one value.
    """
    top: list[reports.KeyUsage] = []
    field: Literal["bytes", "siblings"] = "bytes" if by == "bytes" else "siblings"
    for page in _pages(connection, reports.TOP.about(_match_text(match)), progress):
        top += [key for key in page["keys"] if by != "conflicts" or key["conflict"]]
        top = nlargest(limit, top, key=lambda key: (key[field], key["key"]))
    return [key for key in top if by == "bytes" or key["siblings"] > 1]


def hot_keys(
    connection: AdminConnection, match: bytes
) -> tuple[dict[bytes, float], dict[str, str]]:
    """Return requests per second by full key, highest first, and why any node is left out."""
    nodes = connection.nodes()
    replies = connection.query(reports.HOT.about(_match_text(match)), nodes)
    _check_supported(replies)
    missing = {name: SILENT for name in nodes if name not in replies}
    if len(missing) == len(nodes):
        raise Unhealthy(f"no node reported its hottest keys: {reasons(missing)}")
    rates: dict[bytes, float] = defaultdict(float)
    for reply in replies.values():
        for key, rate in reply["rates"].items():
            rates[bytes.fromhex(key)] += rate
    return dict(sorted(rates.items(), key=lambda item: -item[1])), missing


def _match_text(match: bytes) -> str:
    """The inverse of `core.admin.usage.parse_match`."""
    return f"*{match[1:].hex()}" if match.startswith(groups.ANY_BUCKET) else match.hex()


def _check_supported(replies: Mapping[str, Mapping[str, object]]) -> None:
    if refused := [name for name, reply in replies.items() if "error" in reply]:
        raise Refused(
            f"{join_words(refused)} cannot select a prefix in all buckets",
            hint="Add --bucket, or upgrade the nodes",
        )


def reasons(nodes: dict[str, str]) -> str:
    return join_words([f"{name} {why}" for name, why in nodes.items()])


def _preferred_nodes(ring: Topology, name: str) -> set[str]:
    """Return the nodes of the site with this name, or else of the oldest site with replicas."""
    sites = [site for site in ring.sites if site.name == name] or [x for x in ring.sites if x.n]
    return {*sites[0].nodes} if sites else set()


def _pages[Page: reports.PartitionPage](
    connection: AdminConnection, query: reports.Query[Page], progress: ProgressCallback
) -> Iterator[Page]:
    """Page through every partition once, on all nodes in parallel, failing over as needed."""
    ring = connection.ring()
    cursors = {
        partition: partition_range(partition)[0].hex() for partition in range(ring.partitions)
    }
    down = connection.reported_down(ring.nodes)  # asked only if no other replica is usable
    local = _preferred_nodes(ring, connection.options().site)
    skipped: dict[str, str] = {}
    unsynced: set[tuple[str, int]] = set()
    failures: Counter[str] = Counter()
    progress(ProgressReport(STEP, 0, ring.partitions))
    while cursors:
        work: dict[str, list[str]] = defaultdict(list)
        for partition, cursor in cursors.items():
            owners = ring.owners[partition]
            usable = [x for x in owners if x not in skipped and (x, partition) not in unsynced]
            if not usable:
                why = reasons({x: skipped.get(x, "has not synced it yet") for x in owners})
                raise Unhealthy(f"partition {partition} cannot be read: {why}")
            usable = [name for name in usable if name not in down] or usable
            usable = [name for name in usable if name in local] or usable
            work[usable[partition % len(usable)]].append(cursor)
        queries = {
            name: query.about(",".join(work[name][: reports.USAGE_CURSORS_MAX])) for name in work
        }
        replies = connection.transport.status_each(ring.nodes, queries, connection.query_timeout)
        _check_supported(replies)
        for name in work:
            page = replies.get(name)
            failures[name] = failures[name] + 1 if page is None else 0
            if page is None:
                if failures[name] >= ATTEMPTS:
                    skipped[name] = SILENT
            else:
                unsynced.update((name, partition) for partition in page["unsynced"])
                cursors |= {int(partition): cursor for partition, cursor in page["cursors"].items()}
                yield page
        cursors = {partition: cursor for partition, cursor in cursors.items() if cursor}
        progress(ProgressReport(STEP, ring.partitions - len(cursors), ring.partitions))
