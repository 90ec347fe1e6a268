"""A cache of expensive results, shared by all processes.

A cache can tolerate data loss, so it uses r=1, w=1 and a short timeout. `get` treats any dynamo
error as a miss. When an entry expires, several processes may recompute it concurrently, and the
last write wins.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import dynamo


class Cache:
    """Caches results by key for `ttl` seconds."""

    def __init__(self, kv: dynamo.Bucket[Any], ttl: float) -> None:
        cached = kv.bucket("cache", merge=dynamo.merge.newest)
        self._cached = cached.with_options(r=1, w=1, timeout=0.5, write_back=False)
        self._ttl = ttl

    def get[T](self, key: str, make: Callable[[], T]) -> T:
        """Return the cached value. On a miss, call `make` and cache its result."""
        try:
            cached = self._cached.get(key)
        except dynamo.DynamoError:
            cached = None
        if cached is not None:
            value: T = cached[0]
            return value
        value = make()
        with suppress(dynamo.DynamoError):  # the next miss retries
            self._cached.put(key, [value], ttl=self._ttl)  # wrapped so that None can be cached
        return value

    def forget(self, key: str) -> None:
        """Invalidate an entry. Raises DynamoError on failure."""
        with dynamo.request():  # otherwise it would delete only what this thread has read
            self._cached.delete(key, timeout=1.0)


def main(ring: Any, sleep: Callable[[float], None] = time.sleep) -> None:
    """Show a miss, a hit, an expiry and an outage."""

    def report() -> str:
        print("  (cache miss: computing the report)")
        return "1,024 carts"

    with ring.client() as one, ring.client() as other:
        here, there = Cache(one, ttl=2), Cache(other, ttl=2)
        print("First:           ", here.get("report", report))
        print("Another process: ", there.get("report", report))
        sleep(2.1)
        print("After 2 s:       ", there.get("report", report))
        for node in ("n1", "n2", "n3", "n4", "n5"):
            ring.kill(node)
        print("All nodes down:  ", here.get("report", report))


if __name__ == "__main__":
    with dynamo.local(nodes=5) as ring:
        main(ring)
