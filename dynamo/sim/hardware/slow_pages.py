"""A loader whose reads sometimes wait, so that pages are read ahead over several steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dynamo.core.base.store import Row, Store

WAIT_US = 3_000


class SlowLoader:
    """Each read waits for the disk if `misses` says so."""

    def __init__(self, store: Store, misses: Callable[[], bool]) -> None:
        self._store = store
        self._misses = misses

    def rows(
        self, space: int, start: bytes, end: bytes | None, expected: int, reverse: bool
    ) -> Iterator[Row]:
        if reverse and end is not None:
            return self._store.scan_reverse(space, start, end)
        return self._store.scan(space, start, end)

    def row(self, space: int, key: bytes) -> bytes | None:
        return self._store.get(space, key)

    def run(self, reads: Iterator[None], wait_us: int) -> tuple[bool, int]:
        for _ in reads:
            if self._misses():
                return False, WAIT_US
        return True, 0
