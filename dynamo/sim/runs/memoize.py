"""Memoizes pure functions of the core during a run.

All nodes and checkers share one process, and would otherwise hash the same key and decode the same
object about ten times per write. Caching does not change the results, provided that callers never
mutate them.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from dynamo.core.cluster import ring
from dynamo.core.values import context, dvv

CACHE_SIZE = 4_096  # results per function
PURE_FUNCTIONS: tuple[tuple[Any, str], ...] = (
    (ring, "storage_key"),
    (ring, "partition_of"),
    (dvv, "decode"),
    (context, "_tag"),
)


class Memoized:
    """A context manager that memoizes the functions in `PURE_FUNCTIONS`."""

    def __enter__(self) -> Memoized:
        self._real = [getattr(module, name) for module, name in PURE_FUNCTIONS]
        for (module, name), real in zip(PURE_FUNCTIONS, self._real, strict=True):
            setattr(module, name, lru_cache(CACHE_SIZE)(real))
        return self

    def __exit__(self, *error: object) -> None:
        for (module, name), real in zip(PURE_FUNCTIONS, self._real, strict=True):
            setattr(module, name, real)
