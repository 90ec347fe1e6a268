"""Counts a reply against the worker's memory budget while its values are still being read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.limits import Budget
from dynamo.frontends.gateway.redis.replies import UNAVAILABLE, ReplyError, refused

_current: ContextVar[Reservation] = ContextVar("dynamo_reservation")


class Reservation:
    """The memory of the command that runs inside its `with` block."""

    __slots__ = ("_budget", "_has_failed", "_size", "_token")

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._size = 0
        self._has_failed = False

    def __enter__(self) -> None:
        self._token = _current.set(self)

    def __exit__(self, *error: object) -> None:
        _current.reset(self._token)
        self._budget.release(self._size)

    @staticmethod
    def current() -> Reservation:
        return _current.get()

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Use this reservation in another task."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    def grow_to(self, size: int, advice: str) -> None:
        """Raise unless there is room for a reply of this size.

        Large replies leave a part of the budget free, for other commands and for being encoded.
        """
        budget, added = self._budget, max(0, size - self._size)
        if size > limits.OUTPUT_BYTES_MAX:
            raise refused(f"the reply would exceed {limits.OUTPUT_BYTES_MAX:,} bytes: {advice}")
        is_full = budget.used + added > limits.BUFFERED_BYTES_MAX * limits.LARGE_REPLIES_SHARE
        if self._has_failed or (is_full and size > limits.SMALL_REPLY_BYTES_MAX):
            budget.release(self._size)  # at once, or the other large replies would fail too
            self._size, self._has_failed = 0, True
            text = f"the gateway has no memory for this reply now: retry later, or {advice}"
            raise ReplyError(text, UNAVAILABLE)
        budget.used += added
        self._size += added
