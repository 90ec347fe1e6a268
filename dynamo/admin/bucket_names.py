"""Finds the buckets that hold data, from the summaries of all replicas (see `core.admin.usage`)."""

from __future__ import annotations

from collections import Counter
from itertools import islice

from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Unhealthy
from dynamo.admin.progress import ProgressCallback, ProgressReport, ignore_progress
from dynamo.admin.usage import ATTEMPTS, SILENT, STEP, reasons
from dynamo.core.base import reports
from dynamo.core.cluster.ring import partition_range

KNOWN_CHARS_MAX = 100_000  # of the names in a query. The rows of further buckets are read again


def bucket_names(
    connection: AdminConnection, progress: ProgressCallback = ignore_progress
) -> set[bytes]:
    """Return the buckets in which a replica has a live key.

    Raises Unhealthy if a partition has no synced replica that responds.
    """
    return {bytes.fromhex(name) for name in _NameSearch(connection).run(progress)}


class _NameSearch:
    """Pages through the partitions of every node, and asks only for new names."""

    def __init__(self, connection: AdminConnection) -> None:
        self._connection = connection
        self._ring = connection.ring()
        self._names: dict[str, None] = {}  # in hexadecimal; large buckets are found first
        self._cursors: dict[str, dict[int, str]] = {name: {} for name in self._ring.nodes}
        for partition, replicas in enumerate(self._ring.owners):
            for name in replicas:
                self._cursors[name][partition] = partition_range(partition)[0].hex()
        self._unlisted = set(range(self._ring.partitions))
        self._failures: Counter[str] = Counter()
        self._old_nodes: set[str] = set()  # these lack the query, and read every row

    def run(self, progress: ProgressCallback) -> list[str]:
        ring = self._ring
        down = self._connection.reported_down(ring.nodes)
        self._list(ring.nodes.keys() - down, progress)
        if self._unlisted:
            self._list(down, progress)
        if self._unlisted:
            partition, silent = min(self._unlisted), +self._failures
            why = {
                name: SILENT if name in silent else "has not synced it yet"
                for name in ring.owners[partition]
            }
            raise Unhealthy(f"partition {partition} cannot be read: {reasons(why)}")
        return [*self._names]

    def _list(self, nodes: set[str], progress: ProgressCallback) -> None:
        connection, total = self._connection, self._ring.partitions
        while asked := [x for x in nodes if self._cursors[x] and self._failures[x] < ATTEMPTS]:
            progress(ProgressReport(STEP, total - len(self._unlisted), total))
            known = (",".join(self._names) + ",")[:KNOWN_CHARS_MAX].rpartition(",")[0]
            queries = {name: self._query(name, known) for name in asked}
            pages = connection.transport.status_each(
                self._ring.nodes, queries, connection.query_timeout
            )
            for name in asked:
                self._failures[name] = 0 if name in pages else self._failures[name] + 1
            for name, page in pages.items():
                self._add(name, page)

    def _query(self, name: str, known: str) -> reports.Query[reports.UsagePage]:
        cursors = ",".join(islice(self._cursors[name].values(), reports.USAGE_CURSORS_MAX))
        if name in self._old_nodes:
            return reports.USAGE.about(cursors)
        return reports.BUCKET_NAMES.about(f"{known} {cursors}")

    def _add(self, name: str, page: reports.UsagePage) -> None:
        if not page:
            self._old_nodes.add(name)
            return
        cursors = self._cursors[name]
        self._names |= dict.fromkeys(page["buckets"])
        for partition in page["unsynced"]:
            del cursors[partition]
        for number, cursor in page["cursors"].items():
            cursors[partition := int(number)] = cursor
            if not cursor:
                del cursors[partition]
                self._unlisted.discard(partition)
