"""A storage for the `limits` package, and thus for Flask-Limiter and slowapi.

Importing this module registers the scheme `dynamo://`. Counters are cache entries that a node
increments, so they are exact within one healthy site, and may miscount during failures (see
`cache`). Sites overwrite each other's concurrent hits, so each site can admit the whole limit. It
cannot admit more, because hits and reads use the greatest of the concurrent counts.
"""

from __future__ import annotations

import time
from contextlib import suppress
from math import floor
from typing import Any, NoReturn

from limits.storage.base import SlidingWindowCounterSupport, Storage, TimestampedSlidingWindow

from dynamo.client.errors import DynamoError
from dynamo.client.merge import greatest
from dynamo.core.values.edits import unpack_integer
from dynamo.integrations.cache import INTEGER_PREFIX, INTEGER_SUFFIX, Cache, pickled_integer

ATTEMPTS = 10  # before a hit resets a counter that keeps appearing and expiring
BUCKET = "limits"


class _NoCounter(Exception):
    """A window has not begun, or has expired."""


class DynamoStorage(Storage, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """Counts in the ring at `uri`, or at DYNAMO_URL for "dynamo://". Takes client options."""

    STORAGE_SCHEME = ["dynamo"]  # noqa: RUF012 - as the base class declares it

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any):
        super().__init__(uri, wrap_exceptions)
        store = None if uri == "dynamo://" else uri
        self._cache = Cache(store, "limits:", options, BUCKET, greatest(_decode))

    @property
    def base_exceptions(self) -> type[Exception]:
        return DynamoError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to a counter, and return it. The first hit of a window creates it with the expiry."""
        for _ in range(ATTEMPTS):  # the window may end, or another worker may begin it
            with suppress(_NoCounter):
                return self._add_to(key, amount)
            if self._cache.add(key, _encode(amount), expiry):
                return amount
        self._cache.set(key, _encode(amount), expiry)
        return amount

    def _add_to(self, key: str, amount: int) -> int:
        def incremented(data: bytes | None) -> bytes:
            if data is None:
                raise _NoCounter
            return _encode(_decode(data) + amount)

        return _decode(self._cache.increment(key, amount, incremented, to_greatest=True))

    def get(self, key: str) -> int:
        return _decode(self._cache.get(key))

    def get_expiry(self, key: str) -> float:
        return time.time() + (self._cache.ttl(key) or 0)

    def check(self) -> bool:
        with suppress(DynamoError):
            self._cache.has("check")
            return True
        return False

    def reset(self) -> int:
        return self._cache.clear()

    def clear(self, key: str) -> None:
        self._cache.delete_many([key])

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Count a hit unless the weighted sum of two windows would then exceed the limit."""
        now = time.time()
        previous, previous_s, current, _ = self._windows(key, expiry, now)
        allowed = limit - floor(previous * previous_s / expiry)
        if current + amount > allowed:
            return False
        _, current_key = self.sliding_window_keys(key, expiry, now)
        if self.incr(current_key, 2 * expiry, amount) <= allowed:
            return True
        with suppress(_NoCounter):
            self._add_to(current_key, -amount)  # concurrent hits have used up the limit
        return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._windows(key, expiry, time.time())

    def _windows(self, key: str, expiry: int, now: float) -> tuple[int, float, int, float]:
        keys = self.sliding_window_keys(key, expiry, now)
        previous, current = map(_decode, map(self._cache.get_many(keys).get, keys))
        left_s = expiry - now % expiry
        return previous, left_s if previous else 0.0, current, left_s + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._cache.delete_many(self.sliding_window_keys(key, expiry, time.time()))

    @property
    def acquire_entry(self) -> NoReturn:
        """Refuse the moving window, whose constructor looks for this attribute."""
        raise NotImplementedError(
            'dynamo:// does not support the strategy "moving-window", which must check and append '
            'to a list atomically. Use "sliding-window-counter" or "fixed-window"'
        )


def _encode(count: int) -> bytes:
    if (data := pickled_integer(count)) is None:
        raise ValueError(f"a hit's cost and its counter must be 64-bit integers, not {count!r}")
    return data


def _decode(data: bytes | None) -> int:
    return unpack_integer(INTEGER_PREFIX, INTEGER_SUFFIX, data or b"") or 0
