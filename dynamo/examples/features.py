"""Feature flags that can be changed at run time for all processes of an application.

The enabled flags are a CRDT set. `is_on` reads a local copy that is refreshed every few seconds, so
it is cheap but may be that stale. While the ring is unreachable, it uses the last known flags. If a
flag is enabled and disabled concurrently, it ends up enabled.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import dynamo


class Features:
    """The feature flags of one application, cached for `fresh_s` seconds."""

    def __init__(
        self,
        kv: dynamo.Bucket[Any],
        app: str,
        fresh_s: float = 5.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._set = kv.bucket("features").set(app)
        self._fresh_s = fresh_s
        self._clock = clock
        self._known: set[Any] = set()
        self._until_s = float("-inf")

    def is_on(self, feature: str) -> bool:
        """Return whether a flag is enabled. All flags are off until the first successful read."""
        now_s = self._clock()
        if now_s >= self._until_s:
            self._until_s = now_s + self._fresh_s  # set first, so that other threads skip the read
            with suppress(dynamo.DynamoError):  # keep the last known flags
                self._known = self._set.value
        return feature in self._known

    def switch(self, feature: str, on: bool) -> None:
        """Enable or disable a flag. Raises DynamoError on failure, and is safe to retry."""
        if on:
            self._set.add(feature)
        else:
            self._set.discard(feature)
        self._until_s = float("-inf")


def main(ring: Any, clock: Callable[[], float] = time.monotonic, sleep: Any = time.sleep) -> None:
    """Enable a flag through one client and read it through another, including during an outage."""
    with ring.client() as office, ring.client() as web:
        switches = Features(office, "shop", clock=clock)
        shop = Features(web, "shop", clock=clock)
        print("At first:                      ", shop.is_on("new-checkout"))
        switches.switch("new-checkout", True)
        print("Enabled, but still cached:     ", shop.is_on("new-checkout"))
        sleep(5)
        print("5 s later:                     ", shop.is_on("new-checkout"))
        for node in ("n1", "n2", "n3", "n4"):
            ring.kill(node)
        sleep(5)
        print("4 of 5 nodes are dead:         ", shop.is_on("new-checkout"))


if __name__ == "__main__":
    with dynamo.local(nodes=5) as ring:
        main(ring)
