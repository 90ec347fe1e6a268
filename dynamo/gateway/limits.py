"""The gateway's limits. Those on concurrent use apply to each worker process."""

from __future__ import annotations

from dynamo.web.responses import HttpError

BODY_BYTES_MAX = 8 << 20  # holds the ring's largest default value in base64
BODY_S_MAX = 30
RESPONSE_BYTES_MAX = 8 << 20  # of the values in a page or batch; the last key may exceed it
BATCH_OPERATIONS_MAX = 1_000
SET_ELEMENTS_MAX = 10_000
PREVIEW_ITEMS_MAX = 100_000  # of a stored value; a larger one has no `preview`
PAGE_ENTRIES, PAGE_ENTRIES_MAX = 100, 1_000
WORK_S_MAX = 10  # for `timeout`, a whole batch or one page of a bucket
WAIT_S_MAX = 300
TTL_S_MAX = 2**53 // 1000  # the client's limit
LEVEL_MAX = 255  # the largest replication factor

REQUESTS_MAX = 2_000
WAITS_MAX = 2_000
BUFFERED_BYTES_MAX = 256 << 20


class Budget:
    """A resource that requests share. A request that would exceed it is rejected at once."""

    def __init__(self, limit: int, what: str) -> None:
        self.used = 0
        self._limit = limit
        self._what = what

    def take(self, amount: int = 1) -> None:
        if amount and self.used + amount > self._limit:
            message = f"the gateway has reached its limit of {self._limit:,} {self._what}"
            raise HttpError(429, message, error="Overloaded", headers={"Retry-After": "1"})
        self.used += amount

    def release(self, amount: int = 1) -> None:
        self.used -= amount
