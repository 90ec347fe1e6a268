"""Helpers for the ASIDE space, which holds possibly deleted rows for operator review.

Records use the object format, or the hint format in older stores. Records for one key are merged.

An outdated partition may get back the rows that it had in service (see `sync_status`), but not
those that were already in quarantine. Each of those keys has a record under EARLIER, with the part
that was in service, if any.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo.core.base.messages import Malformed
from dynamo.core.base.spaces import ASIDE, COMPARED
from dynamo.core.base.store import Store
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint, encode_record, intact

EARLIER = b"earlier/"  # in COMPARED, followed by a storage key

EntryTest = Callable[[dvv.Entry], bool]


def clock_of(storage_key: bytes, record: bytes) -> dvv.Clock:
    """A record's clock, or an empty one if the record is corrupt."""
    body = record[CHECKSUM_BYTES:]
    if not intact(storage_key, record):
        return []
    try:
        return dvv.decode(body)
    except Malformed:
        pass
    try:
        return dvv.decode(decode_hint(body).obj)
    except Malformed, msgspec.DecodeError:
        return []


def quarantine_row(store: Store, storage_key: bytes, record: bytes) -> bool:
    """Merge a row into the ASIDE space and return whether its key is new there."""
    stored = store.get(ASIDE, storage_key)
    if stored is not None and (part := store.get(COMPARED, EARLIER + storage_key)) is not None:
        store.put(COMPARED, EARLIER + storage_key, _merged(storage_key, part, record))
    store.put(ASIDE, storage_key, _merged(storage_key, stored, record))
    return stored is None


def _merged(storage_key: bytes, stored: bytes | None, record: bytes) -> bytes:
    if not stored:
        return record
    merged = dvv.merge(clock_of(storage_key, stored), clock_of(storage_key, record))
    return encode_record(storage_key, dvv.encode(merged))


def delete_quarantined(store: Store, storage_key: bytes) -> None:
    """Delete a key from the quarantine."""
    store.delete(ASIDE, storage_key)
    store.delete(COMPARED, EARLIER + storage_key)


def mark_earlier(store: Store, storage_key: bytes) -> None:
    """Exclude the quarantined values of a key from being reinstated."""
    store.put(COMPARED, EARLIER + storage_key, b"")


def take_reinstated(store: Store, storage_key: bytes, record: bytes) -> dvv.Clock:
    """Return the part of a record that was in service, and delete the record if that is all."""
    part = store.get(COMPARED, EARLIER + storage_key)
    if part is None:
        store.delete(ASIDE, storage_key)
        return clock_of(storage_key, record)
    return clock_of(storage_key, part) if part else []


def split_outdated(clock: dvv.Clock, is_recent: EntryTest) -> tuple[dvv.Clock, dvv.Clock]:
    """Split a clock into the part that stays in service and the part to quarantine.

    The first does not supersede the values of the second, which other replicas may still serve.
    Either is empty if it would have no value.
    """
    kept: dvv.Clock = []
    outdated: dvv.Clock = []
    for entry in clock:
        actor, n, values = entry
        if values and is_recent(entry):
            kept.append(entry)
            continue
        outdated.append(entry)
        if n > len(values):
            kept.append((actor, n - len(values), []))
    if not dvv.values_of(kept):
        return [], outdated
    return kept, outdated if dvv.values_of(outdated) else []


def without_covered(clock: dvv.Clock, known: dvv.Clock) -> dvv.Clock:
    """`clock` without the values that `known` covers.

    The counters are unchanged, so the result cannot supersede values that it has not seen.
    """
    seen = dvv.context_of(known)
    return [(actor, n, values[: max(0, n - seen.get(actor, 0))]) for actor, n, values in clock]


def has_live_value(clock: dvv.Clock) -> bool:
    """Return whether any value is not a tombstone."""
    return any(not value[dvv.FLAGS] & dvv.TOMBSTONE for value in dvv.values_of(clock))


def written_ms(value: dvv.Value) -> int:
    """When a value was written. The timestamp of a tombstone may be backdated (see `dvv`)."""
    if value[dvv.FLAGS] & dvv.TOUCHED:
        return dvv.written_ms(value)  # or a touch could bring back a value that was purged
    is_delete = value[dvv.FLAGS] & (dvv.TOMBSTONE | dvv.RELEASED) == dvv.TOMBSTONE
    return max(value[dvv.STAMP_MS], value[dvv.EXPIRES_MS] if is_delete else 0)


def is_dead(value: dvv.Value, wall_ms: int) -> bool:
    """Return whether a value is a tombstone, or has expired by `wall_ms`."""
    return bool(value[dvv.FLAGS] & dvv.TOMBSTONE) or 0 < value[dvv.EXPIRES_MS] <= wall_ms
