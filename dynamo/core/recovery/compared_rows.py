"""The stored result of comparing a removed node's rows with the ring (see `returning`).

The rows stay where they are, so that a large or full disk can be quarantined too. The COMPARED
space has an entry for each row with values that the ring lacks:

    RECENT     one of them was written around or after the last contact (see `last_contact`)
    OUTDATED   all are older. The ring had them, so it has deleted them or they were lost
    DORMANT    they are recent deletes of values that the ring does not have. They are not reported,
               but they are restored, because another removed node may restore those values. So
               is a delete that the ring has, if only this row shows all the dots that it covers
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from dynamo.core.base.row_budget import RowBudget
from dynamo.core.base.spaces import COMPARED
from dynamo.core.base.store import Store

RECENT, OUTDATED, DORMANT = range(3)
ROWS, ROWS_END = b"lacks/", b"lacks0"  # storage key -> Difference
SUMMARY = b"lacks"  # -> (cursor, number of entries of each kind)


class Difference(NamedTuple):
    """The kind of an entry, and the put ids of the values that the ring lacks."""

    kind: int
    ids: list[bytes]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Difference).decode
_decode_summary = msgspec.msgpack.Decoder(tuple[bytes | None, list[int]]).decode


class ComparedRows:
    """The entries, their `counts` by kind, and the `cursor` of the first pass over all rows.

    The cursor is None once that pass is complete.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        summary = store.get(COMPARED, SUMMARY)
        self.cursor, self.counts = _decode_summary(summary) if summary else (b"", [0, 0, 0])

    def entries(self, start: bytes, budget: RowBudget) -> Iterator[tuple[bytes, Difference]]:
        """Yield the next entries in key order, from the storage key `start`."""
        for key, record in budget.scan(COMPARED, ROWS + start, ROWS_END):
            yield key[len(ROWS) :], _decode(record)

    def get(self, storage_key: bytes) -> Difference | None:
        """Return a row's entry, if it has one."""
        record = self._store.get(COMPARED, ROWS + storage_key)
        return _decode(record) if record else None

    def set(self, storage_key: bytes, difference: Difference | None) -> None:
        """Store or delete a row's entry."""
        before = self.get(storage_key)
        if difference == before:
            return
        if before is not None:
            self.counts[before.kind] -= 1
        if difference is None:
            self._store.delete(COMPARED, ROWS + storage_key)
        else:
            self.counts[difference.kind] += 1
            self._store.put(COMPARED, ROWS + storage_key, _encode(difference))
        self.set_cursor(self.cursor)

    def set_cursor(self, cursor: bytes | None) -> None:
        """Store the progress of the first pass."""
        self.cursor = cursor
        self._store.put(COMPARED, SUMMARY, _encode((cursor, self.counts)))

    def clear(self) -> None:
        """Delete all entries, so that the rows are compared again."""
        self._store.delete_range(COMPARED, SUMMARY, ROWS_END)
        self.cursor, self.counts = b"", [0, 0, 0]
