"""Token buckets that limit retries and hedged reads to a fraction of all requests."""

from __future__ import annotations

# A read is hedged after this multiple of its node's usual latency.
HEDGE_LATENCIES, HEDGE_MS_MIN = 8, 30

# (share of the requests, burst). The burst of retries equals a batch's largest window.
HEDGES = (1 / 16, 32.0)
RETRIES = (1 / 10, 512.0)
RETRIES_PER_S = 10  # in addition, so that callers which all wait for a retry make progress
RESENDS = (1 / 10, 8.0)  # see `resends`; a small burst, because each may carry a large value
# Direct reads that failed because the replicas differed, or were rejected twice for overload.
UNEQUAL = (1 / 8, 64.0)


class Budget:
    """Each request earns `share` of a token. Up to `burst` unused tokens are kept."""

    __slots__ = ("_burst", "_paid", "_share", "asked", "owed")

    def __init__(self, share: float, burst: float) -> None:
        self._share = share
        self._burst = burst
        self.asked = 0  # requests so far, incremented by the caller
        self._paid = 0  # how many of them have been credited
        self.owed = 0.0

    def allows(self) -> bool:
        """Whether a token is available."""
        if self.owed:
            self.owed = max(0.0, self.owed - (self.asked - self._paid) * self._share)
        self._paid = self.asked
        return self.owed <= self._burst - 1

    def refill(self, tokens: float) -> None:
        self.owed = max(0.0, self.owed - tokens)

    def spend(self) -> bool:
        """Take a token. Return False if none is available."""
        if not self.allows():
            return False
        self.owed += 1
        return True
