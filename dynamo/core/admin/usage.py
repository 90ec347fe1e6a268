"""Summarizes this node's live keys, one bounded page per query and without side effects.

    usage CURSOR,CURSOR          key counts and sizes by bucket; needs the metrics role
    names KNOWN,KNOWN CURSOR,... the buckets with a live key, other than the known ones; likewise
    top MATCH CURSOR,CURSOR      the largest keys and those with most siblings; needs read access

The arguments are hexadecimal. For MATCH, see `parse_match`. A cursor is the storage key at which to
continue within its partition, so another replica can take over a partition at any point.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from heapq import nlargest
from itertools import islice
from typing import NamedTuple

from dynamo.core.base import groups, reports
from dynamo.core.base.read_ahead import NotLoaded, ReadAhead
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.base.store import Store
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.rows.bucket_summary import BucketSummary, KeyRange, candidate_ranges, rows_in
from dynamo.core.rows.conflict_counts import conflict_end_s
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact

PAGE_ROWS = 1_000
PAGE_BYTES = 4 << 20
TOP_MAX = 100
SOUGHT_BUCKETS_MAX = 256  # a partition with more new buckets is read in order

Select = Callable[[BucketSummary | None, bytes], Iterator[KeyRange]]  # from a storage key on


class LiveKey(NamedTuple):
    full: bytes
    size: int
    siblings: int
    is_conflict: bool


def parse_match(text: str) -> bytes:
    """Decode a full-key prefix, or "*" and a key prefix in all buckets, which 0.10.0 rejects."""
    return groups.in_all_buckets(bytes.fromhex(text[1:])) if "*" in text else bytes.fromhex(text)


def matches(full: bytes, match: bytes) -> bool:
    """Return whether a full key is valid and selected by a full-key prefix."""
    try:
        ring.split_key(full)
    except ValueError:
        return False
    return groups.matches(full, match)


class Usage:
    """Serves the "usage", "names" and "top" queries. A malformed argument raises ValueError."""

    def __init__(
        self,
        cluster: ClusterState,
        store: Store,
        replica: Replica,
        visibility: Visibility,
        read_ahead: ReadAhead,
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._replica = replica
        self._visibility = visibility
        self._read_ahead = read_ahead

    def buckets(self, cursors: str) -> reports.UsagePage:
        page: reports.UsagePage = {"cursors": {}, "unsynced": [], "buckets": {}}
        for key in self._walk(cursors, b"", page):
            name = ring.split_key(key.full)[0].hex()
            total = page["buckets"].setdefault(name, {"keys": 0, "bytes": 0})
            total["keys"] += 1
            total["bytes"] += key.size
        return page

    def names(self, argument: str) -> reports.UsagePage:
        """Like `buckets`, but skip the rows of known buckets. The totals are not counted."""
        listed, _, cursors = argument.partition(" ")
        known = {groups.full_key(bytes.fromhex(name), b"") for name in listed.split(",")}
        known |= {b"\0" + bucket for bucket in known}

        def select(summary: BucketSummary | None, start: bytes) -> Iterator[KeyRange]:
            if summary is not None and summary.is_complete:
                new = summary.bucket_rows.keys() - known - {b""}
                if len(new) <= SOUGHT_BUCKETS_MAX:
                    return summary.prefix_ranges([(bucket, bucket) for bucket in new], start)
            return candidate_ranges(None, start, b"")

        page: reports.UsagePage = {"cursors": {}, "unsynced": [], "buckets": {}}
        for key in self._walk(cursors, b"", page, select):
            known.add(groups.bucket_prefix(key.full))
            page["buckets"][ring.split_key(key.full)[0].hex()] = {"keys": 0, "bytes": 0}
        return page

    def top(self, argument: str) -> reports.TopPage:
        match, _, cursors = argument.partition(" ")
        page: reports.TopPage = {"cursors": {}, "unsynced": [], "keys": []}
        keys = list(self._walk(cursors, parse_match(match), page))
        chosen = nlargest(TOP_MAX, keys, key=lambda key: key.size)
        with_siblings = [key for key in keys if key.siblings > 1]
        for candidates in with_siblings, [key for key in with_siblings if key.is_conflict]:
            chosen += nlargest(TOP_MAX, candidates, key=lambda key: key.siblings)
        page["keys"] = [
            {"key": full.hex(), "bytes": size, "siblings": siblings, "conflict": is_conflict}
            for full, size, siblings, is_conflict in dict.fromkeys(chosen)
        ]
        return page

    def _walk(
        self, cursors: str, match: bytes, page: reports.PartitionPage, select: Select | None = None
    ) -> Iterator[LiveKey]:
        """Yield one page of live keys, and record the progress in `page`."""
        select = select or partial(candidate_ranges, match=match)
        table = self._cluster.table
        rows = size = 0
        for cursor in cursors.split(",", reports.USAGE_CURSORS_MAX)[: reports.USAGE_CURSORS_MAX]:
            start = bytes.fromhex(cursor)
            partition = partition_of_storage_key(start)
            if len(start) < 2 or partition >= table.partitions:
                raise ValueError(f"cursor {cursor[:16]!r} is in no partition")
            is_replica = self._cluster.name in table.ownerships[partition].readers
            if not is_replica or not self._replica.trust.counts_toward_r(partition):
                page["unsynced"].append(partition)
                continue
            summary = self._replica.trees.buckets(partition)
            ranges = list(islice(select(summary, start), PAGE_ROWS + 1))
            loaded = self._read_ahead.rows("usage", OBJECTS, ranges, PAGE_ROWS)
            if not loaded:
                if page["cursors"] or page["unsynced"]:
                    return
                raise NotLoaded
            # A seek counts as a row, and the cursor must get beyond the first row.
            rows_max = min(PAGE_ROWS, rows + max(2, loaded))
            limit = max(2, loaded) + 1
            for storage_key, record in rows_in(self._store, ranges, start, limit):
                if rows >= rows_max or size >= PAGE_BYTES:
                    page["cursors"][str(partition)] = storage_key.hex()
                    return
                rows += 1
                size += len(record)
                full = full_key_of(storage_key)
                if record and matches(full, match) and intact(storage_key, record):
                    clock = dvv.decode(record[CHECKSUM_BYTES:])
                    if live := self._visibility.values_for_key(full, clock):
                        is_conflict = conflict_end_s(live) > 0
                        yield LiveKey(full, len(storage_key) + len(record), len(live), is_conflict)
            page["cursors"][str(partition)] = ""
