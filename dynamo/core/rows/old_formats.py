"""Converts what releases before 0.10.0 have stored.

`convert` runs whenever a node opens its store, before any component reads it. Its writes are part
of the node's first commit, and it changes nothing in a current store.

Rows and hints are never converted, because replicas compare their bytes.
`docs/internals/formats.md` lists the old forms that therefore stay readable.
"""

from __future__ import annotations

from dynamo.core.base.spaces import COMPARED, EXPIRY, META
from dynamo.core.base.store import Store
from dynamo.core.cluster.ring import partition_range
from dynamo.core.rows import loss_ledger, retired_actors
from dynamo.core.rows.loss_ledger import UNCOUNTED, Loss

_EXPIRY_INDEX_COMPLETE = b"fading"  # in META
_PURGE_LOG = (b"erased/", b"erased0"), (b"removed/", b"removed0")  # in COMPARED


def convert(store: Store, node: str) -> None:
    """Convert the metadata of a store of any earlier release."""
    _convert_purged_actors(store)
    _convert_losses(store, node)
    _delete_purge_log(store)
    if store.get(META, _EXPIRY_INDEX_COMPLETE) is not None:
        store.delete(META, _EXPIRY_INDEX_COMPLETE)


def _convert_purged_actors(store: Store) -> None:
    """Before 0.5.0, the actor of a purged row was recorded without its final counter."""
    prefix = retired_actors.REAPPEARED_PREFIX
    for key, record in list(store.scan(META, prefix, prefix + b"\xff" * 13)):
        if not record:
            store.delete(META, key)
            retired_actors.store_unknown(store, key.removeprefix(prefix))


def _convert_losses(store: Store, node: str) -> None:
    """Up to 0.6.0, a node recorded, repaired and accepted its losses only in their summary."""
    losses = loss_ledger.read_losses(store)
    summary, current = loss_ledger.read_summary(store), loss_ledger.summarize(losses)
    for partition in sorted({*current, *summary}):
        recorded = summary.get(partition)
        if recorded == current.get(partition):
            continue
        converted = [loss for loss in losses.get(partition, ()) if loss.inherited]
        if recorded is not None:
            whole = (partition_range(partition),)
            loss = Loss(node, whole, whole, permanent=recorded.permanent)
            if recorded.permanent and recorded.keys != UNCOUNTED:
                loss.keys, loss.counted = recorded.keys, True
            converted.append(loss)
        loss_ledger.write_losses(store, partition, converted)


def _delete_purge_log(store: Store) -> None:
    """Up to 0.6.0, members logged the keys that they purged after the removal of a node."""
    for start, end in _PURGE_LOG:
        if store.keys(COMPARED, start, end, 1):
            store.delete_range(COMPARED, start, end)


def has_expiry_index(store: Store) -> bool:
    """Whether the store has entries of the expiry index of releases up to 0.6.0."""
    return bool(store.keys(EXPIRY, b"", b"\xff" * 3, 1))


def delete_expiry_index(store: Store, partition: int) -> None:
    """Delete a partition's entries of that index, once `expiry_rebuild` has replaced them.

    Deleting all of them at startup would take long with SQLite, and need space for its log.
    """
    start, end = partition_range(partition)
    if store.keys(EXPIRY, start, end, 1):
        store.delete_range(EXPIRY, start, end)
