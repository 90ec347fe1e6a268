"""Detects that an import from Redis would undo changes to its bucket.

No record of an earlier import is kept. A bucket that has keys is compared with the source instead,
so a key that an interrupted import has not reached looks like one that was deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from dynamo.admin import suggest
from dynamo.admin.consequences import REIMPORT, Risk
from dynamo.client.api.raw import Raw, StoredKey
from dynamo.client.calls.batch import Flow
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import key_text
from dynamo.core.cluster.ring import full_key, split_key
from dynamo.operations.bulk.import_items import ImportItem

EXPIRY_SLACK_MS = 1_000  # two readings of one expiry differ by their round trips


def has_keys(raw: Raw, bucket: bytes) -> bool:
    """Whether the available nodes have a key in a bucket. The import itself reports a failure."""
    with suppress(DynamoError):
        return bool(raw.fetch(raw.walk(full_key(bucket, b""), r=1)))
    return False


def any_differs(raw: Raw, items: Iterable[ImportItem]) -> bool:
    """Whether an item is missing, unreadable, or has another value or expiry in the ring."""
    differs = False
    ttl_buckets = {name for name, held in raw.properties().items() if held["ttl_ms"]}

    def reads() -> Iterator[tuple[ImportItem, Flow[StoredKey]]]:
        for item in items:
            yield item, raw.read(item.record.full, item.size)
            if differs:
                return

    def compare(item: ImportItem, current: StoredKey, error: Exception | None) -> None:
        nonlocal differs
        differs = differs or error is not None or not _is_stored(item, current, ttl_buckets)

    raw.stream(reads(), compare)
    return differs


def _is_stored(item: ImportItem, current: StoredKey, ttl_buckets: set[bytes]) -> bool:
    if {*current.payloads} != {*item.record.payloads}:
        return False
    end_ms = item.record.ends_ms.get(current.payloads[0], 0)
    if not end_ms and (item.ttl_ms or split_key(item.record.full)[0] in ttl_buckets):
        return True  # its expiry depends on the time of the import
    return abs(end_ms - current.values[0].expires_ms) <= EXPIRY_SLACK_MS


def reimport_risk(bucket: bytes) -> Risk:
    """Return the risk of an import into a bucket that differs from its source."""
    undo = suggest.command("rollback", "BACKUP", bucket=bucket.decode(errors="replace"))
    return Risk(
        f"the bucket {key_text(bucket)} already has keys. If it has changed since an earlier "
        "import from Redis, this overwrites newer values and brings back deleted keys, which "
        "undoes logouts. Finishing an interrupted import is safe",
        f"Only a backup can undo the import, with: {undo}",
        REIMPORT,
    )
