"""Measures the rows that a node reads or changes in one step, in the spaces that hold values."""

from __future__ import annotations

from dynamo.core.base.spaces import ASIDE, HINTS, OBJECTS

_SPACES = (OBJECTS, HINTS, ASIDE)


class StepUsage:
    """The most rows and bytes of any step, beyond one row for each message that it handled."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, int] = {}  # of this step's rows, by storage key
        self.peak_rows = self.peak_bytes = 0

    def note(self, space: int, key: bytes, record: bytes | None) -> None:
        """Count a row once, however often the step uses it."""
        if record is not None and space in _SPACES and len(record) > self._sizes.get(key, 0):
            self._sizes[key] = len(record)

    def end_step(self, messages: int) -> None:
        if len(self._sizes) > messages:
            sizes = sorted(self._sizes.values(), reverse=True)[messages:]
            self.peak_rows = max(self.peak_rows, len(sizes))
            self.peak_bytes = max(self.peak_bytes, sum(sizes))
        self._sizes.clear()
