"""Reports how many of this node's keys have unresolved siblings (see `conflict_counts`)."""

from __future__ import annotations

from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.store import Store
from dynamo.core.cluster.buckets import Known
from dynamo.core.cluster.items import NEWEST
from dynamo.core.rows.conflict_counts import bucket_tag, entry_of_record, is_counted
from dynamo.core.rows.replica import Replica

HIDDEN_ROWS_MAX = 256  # rows with a hidden value that one query reads


def count_conflicts(store: Store, replica: Replica, properties: Known, wall_ms: int) -> int:
    """Count the keys whose reads raise `ConflictError`. It is too low while trees are rebuilt."""
    wall_s = wall_ms // 1000
    ignored_tags = frozenset(
        bucket_tag(bytes.fromhex(name)) for name, x in properties.items() if x.conflicts == NEWEST
    )
    by_partition = replica.trees.conflicts()
    count = sum(counts.count(wall_s, ignored_tags) for counts in by_partition.values())
    # The second dot of a retried put may remain in its row, where readers do not see it (D5).
    for storage_key in replica.ids.rows_with_hidden_values(HIDDEN_ROWS_MAX) if count else ():
        if partition_of_storage_key(storage_key) in by_partition:
            record = store.get(OBJECTS, storage_key) or b""  # a query quarantines nothing
            stored = entry_of_record(storage_key, record)
            visible = entry_of_record(storage_key, record, replica.superseded_ids)
            count -= is_counted(stored, wall_s, ignored_tags)
            count += is_counted(visible, wall_s, ignored_tags)
    return max(0, count)
