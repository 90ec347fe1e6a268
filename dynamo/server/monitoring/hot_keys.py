"""Estimates the most requested keys from a random sample of client requests.

The gaps between samples are random, so a periodic workload cannot hide a key. Counts cover the
current and the previous window. When a window's table is full, every count is decremented and zeros
are dropped (Misra and Gries, 1982). That understates a key by at most 1/`KEYS_MAX` of all requests.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence

from dynamo.core.admin.usage import TOP_MAX, matches
from dynamo.core.base import messages as m
from dynamo.core.base import reports

SAMPLE_EVERY = 16
WINDOW_MS = 30_000
KEYS_MAX = 1_024
KEY_BYTES_MAX = 8_192  # requests are sampled before they are validated


class HotKeys:
    """Sampled request counts by full key, in bounded memory."""

    def __init__(self, rng: random.Random, now_ms: int) -> None:
        self._random = rng.random
        self._skip = 0  # requests until the next sample
        self._current: dict[bytes, int] = {}
        self._previous: dict[bytes, int] = {}
        self._since_ms = self._window_ms = now_ms

    def sample(self, requests: Sequence[m.Request], now_ms: int) -> None:
        """Count a share of the gets and puts in one client frame."""
        self._skip -= len(requests)
        while self._skip < 0:
            request = requests[self._skip]
            self._skip += 1 + int(self._random() * (2 * SAMPLE_EVERY - 1))
            # A direct read also sends digest requests to other replicas: count it only once.
            if isinstance(request, (m.Get, m.Put)) and not request.flags & m.BRIEF:
                self._rotate(now_ms)
                self._count(request.key)

    def report(self, match: bytes, now_ms: int) -> reports.HotKeys:
        """Return the request rates of the hottest keys that a full-key prefix selects."""
        self._rotate(now_ms)
        counts = (Counter(self._current) + Counter(self._previous)).most_common()
        per_s = SAMPLE_EVERY * 1000 / max(now_ms - self._since_ms, 1000)
        top = [(key.hex(), count * per_s) for key, count in counts if matches(key, match)]
        return {"rates": dict(top[:TOP_MAX])}

    def _count(self, key: bytes) -> None:
        counts = self._current
        if key in counts:
            counts[key] += 1
        elif len(counts) >= KEYS_MAX:
            self._current = {other: count - 1 for other, count in counts.items() if count > 1}
        elif len(key) <= KEY_BYTES_MAX:
            counts[key] = 1

    def _rotate(self, now_ms: int) -> None:
        if windows := (now_ms - self._window_ms) // WINDOW_MS:
            self._previous = self._current if windows == 1 else {}
            self._current = {}
            self._window_ms += windows * WINDOW_MS
            self._since_ms = self._window_ms - WINDOW_MS
