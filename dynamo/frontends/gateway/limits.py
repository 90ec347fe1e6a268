"""The gateway's limits. Those on concurrent use apply to each worker process."""

from __future__ import annotations

from dynamo.frontends.asgi.responses import HttpError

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

# The Redis listener. The limits on a request's body apply to its commands too.
DATABASES = 16
CONNECTIONS_MAX = 10_000
ANONYMOUS_BYTES_MAX = 16 << 10  # of a request before AUTH
PIPELINE_MAX = 32  # commands in flight per connection, and keys in flight per command
SHARING_PIPELINE_MAX = 256  # including the commands that share the get or write of another one
PIPELINED_REQUESTS_MAX = 256  # with more requests in flight, connections run one command at a time
OUTPUT_BYTES_MAX = 64 << 20  # of one reply, and of the unsent replies of a connection
CONVERTED_BYTES_MAX = 256 << 10  # of a Python list or dict that is served as JSON
LOCAL_ARGUMENTS_MAX = 100  # of a command that does not use the ring
PATTERN_BYTES_MAX = 4_096
REFUSED_TRANSACTION_S_MAX = 5
TRANSACTION_COMMANDS_MAX = 1_000  # on one key, because they are applied without a pause
SMALL_REPLY_BYTES_MAX = 128 << 10
LARGE_REPLIES_SHARE = 0.75  # of BUFFERED_BYTES_MAX, beyond which only small replies are built


class Budget:
    """A resource that requests share. A request that would exceed it is rejected at once."""

    def __init__(self, limit: int, what: str) -> None:
        self.used = 0
        self._limit = limit
        self.exhausted_message = f"the gateway has reached its limit of {limit:,} {what}"

    @property
    def is_exhausted(self) -> bool:
        return self.used >= self._limit

    def take(self, amount: int = 1) -> None:
        if amount and self.used + amount > self._limit:
            headers = {"Retry-After": "1"}
            raise HttpError(429, self.exhausted_message, error="Overloaded", headers=headers)
        self.used += amount

    def release(self, amount: int = 1) -> None:
        self.used -= amount
