"""The open batch of a durable store: a dict per space, plus the deleted ranges.

It becomes one write at commit, so a key written five times in a step is logged once.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from itertools import compress

from dynamo.core.base import spaces
from dynamo.storage.contract import PAGE_BYTES, Page, Row
from dynamo.storage.disk_format import PREFIX, KeyRange, upper_bound


class WriteBuffer:
    """Changes that the database does not have yet.

    Other code only reads the attributes, except for `DiskStore.put`.
    """

    def __init__(self) -> None:
        self.writes: list[dict[bytes, bytes | None]] = [{} for _ in spaces.ALL]
        self.deleted_ranges: list[tuple[int, bytes, bytes | None]] = []
        self.put_bytes = 0
        self.is_dirty = False

    def put_many(self, space: int, rows: dict[bytes, bytes]) -> None:
        if rows:
            self.writes[space].update(rows)
            self.put_bytes += sum(map(len, rows)) + sum(map(len, rows.values()))
            self.is_dirty = True

    def delete(self, space: int, key: bytes) -> None:
        self.writes[space][key] = None
        self.is_dirty = True

    def delete_unless_written(self, disk_keys: list[bytes]) -> None:
        for key in disk_keys:
            self.writes[key[0]].setdefault(key[1:], None)
            self.is_dirty = True

    def delete_range(self, space: int, start: bytes, end: bytes | None) -> None:
        writes = self.writes[space]
        for key in [key for key in writes if start <= key and (end is None or key < end)]:
            del writes[key]
        self.deleted_ranges.append((space, start, end))
        self.is_dirty = True

    def clear(self) -> None:
        for writes in filter(None, self.writes):
            writes.clear()
        self.deleted_ranges.clear()
        self.put_bytes = 0
        self.is_dirty = False

    def is_range_deleted(self, space: int, key: bytes) -> bool:
        """Whether the open batch drops a range that holds `key`; writes since are in `writes`."""
        return any(
            space == deleted_space and start <= key and (end is None or key < end)
            for deleted_space, start, end in self.deleted_ranges
        )

    def merge(
        self,
        space: int,
        start: bytes,
        end: bytes | None,
        committed: Iterator[Row],
        rows_max: int,
        reverse: bool = False,
    ) -> Page:
        """Return a page of the `committed` rows of a range, overlaid with the open batch."""
        overlay = self.writes_between(space, start, end)
        precedes = operator.ge if reverse else operator.le
        if reverse:
            overlay.reverse()
        page: list[Row] = []
        size = 0
        row = next(committed, None)
        while len(page) < rows_max and size < PAGE_BYTES:
            if overlay and (row is None or precedes(overlay[-1][0], row[0])):
                key, value = overlay.pop()
                if row is not None and key == row[0]:
                    row = next(committed, None)
                if value is None:
                    continue
            elif row is None:
                return page, None
            else:
                key, value = row
                row = next(committed, None)
                if self.deleted_ranges and self.is_range_deleted(space, key):
                    continue
            page.append((key, value))
            size += len(key) + len(value)
        return page, page[-1][0] + (b"" if reverse else b"\0")

    def writes_between(
        self, space: int, start: bytes, end: bytes | None
    ) -> list[tuple[bytes, bytes | None]]:
        """The open batch's writes in the range, last key first, so that `pop` gives the next."""
        writes = self.writes[space]
        keys = [key for key in writes if start <= key and (end is None or key < end)]
        keys.sort(reverse=True)
        return [(key, writes[key]) for key in keys]

    def disk_batch(self) -> tuple[list[KeyRange], dict[bytes, bytes | None]]:
        """The open batch. Ranges go first: `writes` has only writes that are later or outside."""
        deleted: list[KeyRange] = []
        for space, start, end in self.deleted_ranges:
            deleted.append((PREFIX[space] + start, upper_bound(space, end)))
        changes: dict[bytes, bytes | None] = {}
        for prefix in compress(PREFIX, self.writes):
            for key, value in self.writes[prefix[0]].items():
                changes[prefix + key] = value
        return deleted, changes

    def deferrable_keys(self) -> list[bytes] | None:
        """Return the written keys, or None if the batch must not wait for a background sync."""
        written = list(compress(spaces.ALL, self.writes))
        if self.deleted_ranges or any(space not in spaces.DEFERRABLE for space in written):
            return None
        keys: list[bytes] = []
        for space in written:
            keys += self.writes[space]
        return keys
