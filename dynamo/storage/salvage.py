"""The part of salvaging a store that does not depend on its engine."""

from __future__ import annotations

import errno
import json
from abc import ABC, abstractmethod
from collections.abc import Collection, Generator, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

from dynamo.core.base import spaces
from dynamo.storage.contract import (
    PAGE_BYTES,
    Page,
    Row,
    StoreError,
    StoreLocked,
    StoreUnusable,
    is_machine_fault,
    pages,
)
from dynamo.storage.disk_format import IDENTITY_KEY, PREFIX, RUN_KEY, upper_bound
from dynamo.storage.locking import locked
from dynamo.storage.losses import Gap, Losses, ranges

SpaceRows = Generator[tuple[int, bytes, bytes]]  # each has a space, a key and a value


class MissingRange(NamedTuple):
    """An unreadable range between two readable keys. None means the start or end of the space."""

    space: int
    after: bytes | None
    before: bytes | None


class SalvageReader(ABC):
    """Reads the recoverable rows of a possibly corrupt store without modifying it.

    Recovery runs in `draft`, a new directory that the caller removes. The store stays locked
    meanwhile. Raises StoreError. That is StoreLocked if a node has the store open, and
    StoreUnusable if the fault is this machine's.
    """

    engine: str

    def __init__(self, path: Path, draft: Path, older: bool = False) -> None:
        """With `older`, return an older version of rows whose latest version is unreadable."""
        self.path = path
        self.draft = draft
        self._older = older
        self._open = ExitStack()
        self.is_partial = False  # it is unknown what is missing or was deleted
        self.gaps: list[Gap] = []
        self.is_repaired = False  # a file is corrupt, even if no row was lost
        try:
            if path.exists():
                self._open.enter_context(locked(path))
            draft.mkdir(mode=0o700)
            self.gaps += Losses(path).gaps
            self._open_database()
            self._check_metadata()
        except Exception as error:
            self.close()
            raise self._error(error) from None

    def _check_metadata(self) -> None:
        if not self.identity and not self.gaps:  # the first write to a store includes it
            if self.count and not self.is_partial:
                raise StoreError("it holds a database of another program")
            self.is_partial = True
        if self._metadata(RUN_KEY).get("undeleted"):  # no node has acted on an earlier repair yet
            self.is_partial = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the database and unlock the store."""
        self._open.close()

    def _error(self, error: Exception) -> StoreError:
        if isinstance(error, StoreLocked):
            return error
        why = getattr(error, "strerror", None) or str(error)
        if (
            getattr(error, "errno", 0) == errno.ENOSPC
            or "No space left" in why
            or "disk is full" in why
        ):
            return StoreUnusable(
                f"not enough space in {self.draft.parent} for the temporary files needed to read "
                f"{self.path}: set TMPDIR to another directory"
            )
        kind = StoreUnusable if is_machine_fault(error) else StoreError
        return kind(f"cannot read {self.path}: {why or type(error).__name__}")

    # --- the engine -------------------------------------------------------------------------------

    @abstractmethod
    def _open_database(self) -> None:
        """Open the database, and add whatever must be closed to `_open`."""

    @abstractmethod
    def _rows_from(self, space: int, start: bytes) -> Iterator[Row]:
        """Yield the rows of a space from `start`. Used for one page."""

    @abstractmethod
    def _key_before(self, key: bytes) -> bytes | None:
        """The last on-disk key up to and including `key`."""

    @abstractmethod
    def _key_after(self, key: bytes) -> bytes | None:
        """The first on-disk key from `key`."""

    def _repair(self, why: str, near: bytes) -> None:
        """Make a page readable after an error, by dropping rows and adding to `gaps`."""
        raise StoreError(why)

    @property
    @abstractmethod
    def count(self) -> int:
        """The approximate number of rows."""

    @abstractmethod
    def count_lost(self) -> int:
        """The number of unreadable rows, as far as it is known."""

    def rows_outside(self, tables: Collection[str], spaces: Iterable[int]) -> SpaceRows:
        """Yield the rows of some spaces. Those that are only in the given tables may be omitted.

        Earlier versions of a row may be included. Corruption may raise StoreError.
        """
        return ((space, *row) for space in spaces for row in self.rows(space))

    # --- rows -------------------------------------------------------------------------------------

    @property
    def stale(self) -> set[bytes]:
        """Storage keys whose latest version is unreadable, but which have an older one."""
        return {key for gap in self.gaps for key in gap.stale}

    @property
    def identity(self) -> dict[str, Any]:
        """The store's `cluster` and `node`, or {} if that record is lost."""
        return self._metadata(IDENTITY_KEY)

    def _metadata(self, key: bytes) -> dict[str, Any]:
        with suppress(ValueError):
            row = self.get(spaces.META, key[1:])
            return dict(json.loads(row or b"{}"))
        return {}

    def get(self, space: int, key: bytes) -> bytes | None:
        """The value of a readable row."""
        return next((value for row_key, value in self.rows(space, key, 1) if row_key == key), None)

    def rows(self, space: int, start: bytes = b"", limit: int | None = None) -> Iterator[Row]:
        """The readable rows of a space, in order. `gaps` lists the skipped ranges."""
        return pages(partial(self._page, space), start, limit)

    def _page(self, space: int, start: bytes, rows_max: int) -> Page:
        while True:
            try:
                return self._read(space, start, rows_max)
            except Exception as error:
                if is_machine_fault(error):
                    raise self._error(error) from None
                why = str(error)
            try:
                self._repair(why, PREFIX[space] + start)
                self.is_repaired = True
            except Exception as error:
                raise self._error(error) from None

    def _read(self, space: int, start: bytes, rows_max: int) -> Page:
        hidden = frozenset() if self._older else self.stale
        page: list[Row] = []
        size = 0
        for key, value in self._rows_from(space, start):
            if PREFIX[space] + key not in hidden:
                page.append((key, value))
                size += len(key) + len(value)
                if len(page) >= rows_max or size >= PAGE_BYTES:
                    return page, key + b"\0"
        return page, None

    def missing(self) -> list[MissingRange]:
        """Where rows are missing, by space."""
        return [
            MissingRange(
                space,
                _strip_space(space, self._key_before(PREFIX[space] + start)),
                _strip_space(space, self._key_after(upper_bound(space, end))),
            )
            for gap in self.gaps
            for space, start, end in ranges(gap)
        ]


def _strip_space(space: int, key: bytes | None) -> bytes | None:
    """Strip the space prefix from an on-disk key. Return None if it is in another space."""
    return key[1:] if key and key[0] == space else None
