"""Reads the keys of offline stores as the ring would.

Rows from several nodes are streamed in ring order and merged by the replicas' usual rules. Memory
use is bounded.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from dynamo.admin.progress import Advance
from dynamo.core.base import spaces
from dynamo.core.base.messages import Malformed
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster.buckets import is_last_write_wins
from dynamo.core.cluster.items import KINDS, Properties
from dynamo.core.values import dvv
from dynamo.core.values.context import seal
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint, digest, intact, seed
from dynamo.core.values.visible import visible_values
from dynamo.operations.backups.ring_identity import secret_of

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader

CORRECTED_BYTES_MAX = 16_384  # above this, the search for a flipped bit takes over a second
KEY_SPACES = (spaces.OBJECTS, spaces.HINTS, spaces.CORRUPT, spaces.ASIDE)

ClockRow = tuple[bytes, dvv.Clock]  # a storage key and the clock of one of its rows


class SalvageTotals:
    """Totals of recovered and skipped data."""

    def __init__(self) -> None:
        self.keys = self.siblings = self.bytes = self.quarantined = 0
        self.corrupt_keys: list[bytes] = []  # full keys


class OfflineView:
    """Reads rows as the ring would, with the bucket properties and put ids in these stores."""

    def __init__(self, stores: Iterable[SalvageReader]) -> None:
        self._stores = list(stores)
        self._properties = _bucket_properties(self._stores)

    def values(self, full: bytes, clock: dvv.Clock, at_ms: int) -> list[dvv.Value]:
        """Return the values that a reader would see at `at_ms`."""
        ids = dvv.ids_of(clock)
        superseded = [x for x in ids if self._is_superseded(x)] if len(ids) > 1 else []
        return visible_values(clock, is_last_write_wins(self._properties, full), at_ms, superseded)

    def has_value(self, storage_key: bytes, record: bytes, at_ms: int) -> bool:
        """Return whether a reader of one intact row would see a value at `at_ms`."""
        clock = dvv.decode(record[CHECKSUM_BYTES:])
        return bool(self.values(full_key_of(storage_key), clock, at_ms))

    def _is_superseded(self, put_id: bytes) -> bool:
        return any(store.get(spaces.IDS, put_id) is not None for store in self._stores)


def merged_keys(
    readers: Mapping[str, SalvageReader],
    totals: SalvageTotals,
    aside: bool,
    advance: Advance,
    at_ms: int | None = None,
) -> Iterator[tuple[bytes, list[dvv.Value], bytes]]:
    """Yield each full key with its context and the values that are live at `at_ms`, or now."""
    view = OfflineView(readers.values())
    ring_secret = next(filter(None, map(secret_of, readers.values())), None)
    secret = ring_secret.sealing_key() if ring_secret else b""
    rows = heapq.merge(
        *(
            _rows(store, space, totals, aside, advance)
            for store in readers.values()
            for space in KEY_SPACES
        ),
        key=itemgetter(0),
    )
    for storage_key, key_rows in groupby(rows, itemgetter(0)):
        clock: dvv.Clock = []
        for _, row_clock in key_rows:
            clock = dvv.merge(clock, row_clock)
        full = full_key_of(storage_key)
        if values := view.values(full, clock, at_ms or int(time.time() * 1000)):
            yield full, values, seal(secret, full, clock) if secret else b""


def _rows(
    store: SalvageReader, space: int, totals: SalvageTotals, aside: bool, advance: Advance
) -> Iterator[ClockRow]:
    """Yield the decoded rows of a storage space in order."""
    for storage_key, record in store.rows(space):
        advance(1)
        if space == spaces.ASIDE and not aside:
            totals.quarantined += 1
            continue
        body = (
            record[CHECKSUM_BYTES:]
            if intact(storage_key, record)
            else _corrected(storage_key, record)
        )
        if body is None:
            totals.corrupt_keys.append(full_key_of(storage_key))
            continue
        clock = _clock(body)
        if clock is not None:
            yield storage_key, clock


def _clock(body: bytes) -> dvv.Clock | None:
    """Decode a row or hint. Returns None for a hint that refers to the node's own row."""
    try:
        return dvv.decode(body)
    except Malformed:
        return dvv.decode(decode_hint(body).obj) or None


def _corrected(storage_key: bytes, record: bytes) -> bytes | None:
    """Correct a single flipped bit in a row, or return None if that is not the fault."""
    check, body, number = (
        record[:CHECKSUM_BYTES],
        bytearray(record[CHECKSUM_BYTES:]),
        seed(storage_key),
    )
    off_by = int.from_bytes(check, "big") ^ int.from_bytes(
        digest(body, number)[:CHECKSUM_BYTES], "big"
    )
    if off_by.bit_count() == 1:
        return bytes(body)
    if len(body) <= CORRECTED_BYTES_MAX:
        for at in range(len(body)):
            for bit in range(8):
                body[at] ^= 1 << bit
                if digest(body, number)[:CHECKSUM_BYTES] == check:
                    return bytes(body)
                body[at] ^= 1 << bit
    return None


def _bucket_properties(stores: list[SalvageReader]) -> dict[str, Properties]:
    known: dict[str, Properties] = {}
    for store in stores:
        for key, row in store.rows(spaces.RING):
            if key.startswith(b"p/"):
                with suppress(Malformed, ValueError, msgspec.MsgspecError):
                    item = KINDS["p"].parse(msgspec.msgpack.decode(row))
                    name = key[2:].decode()
                    known[name] = max(item, known.get(name, item))
    return known
