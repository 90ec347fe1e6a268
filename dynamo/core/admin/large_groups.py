"""Finds the groups that exceed the supported size, without reading all their rows.

The Merkle trees count the grouped rows of each leaf. A large leaf is read from both ends until both
cursors are in the same group, which then has all the remaining rows.
"""

from __future__ import annotations

from collections import Counter

from dynamo.core.base import groups, reports
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.base.store import Store
from dynamo.core.rows.trees import MerkleTrees

LEAVES_MAX = 20  # the largest are examined
# Per query. Beyond these limits, the counts of groups that share a leaf are lower bounds.
ROWS_MAX = 30_000
BYTES_MAX = 64 << 20


def large_groups(store: Store, trees: MerkleTrees, named: bool) -> reports.LargeGroups:
    """Report this node's oversized groups. Their names are data, and are given only if `named`."""
    oversized: list[reports.LargeGroup] = []
    rows = size = 0
    for left, leaf in sorted(trees.large_leaves(), reverse=True)[:LEAVES_MAX]:
        span = OBJECTS, leaf + b"\0", leaf + b"\1"
        counts: Counter[bytes] = Counter()
        outermost = [*store.scan(*span, 1), *store.scan_reverse(*span, 1)]
        is_one_group = len({groups.prefix_of(full_key_of(key)) for key, _ in outermost}) == 1
        limit = 1 if is_one_group else None  # without a limit, a scan reads a whole page
        for ends in zip(store.scan(*span, limit), store.scan_reverse(*span, limit), strict=False):
            first, last = (groups.prefix_of(full_key_of(storage_key)) for storage_key, _ in ends)
            if first == last:
                counts[first] += left
                break
            counts.update((first, last))
            left -= 2
            rows += 2
            size += sum(len(record) for _, record in ends)
            if left <= 0 or rows >= ROWS_MAX or size >= BYTES_MAX:
                break
        for head, count in counts.items():
            if count > groups.GROUP_ROWS_SUPPORTED:
                bucket, group, _ = groups.split(head)
                name = group.hex() if named else ""
                oversized.append(
                    {
                        "bucket": bucket.hex(),
                        "group": name,
                        "arc": partition_of_storage_key(leaf),
                        "rows": count,
                    }
                )
    return {"groups": oversized}
