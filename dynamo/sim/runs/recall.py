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

KEPT = 4_096  # results per function
RECALLED: tuple[tuple[Any, str], ...] = (
    (ring, "storage_key"),
    (ring, "partition_of"),
    (dvv, "decode"),
    (context, "_tag"),
)


class Recall:
    """A context manager that memoizes the functions in `RECALLED`."""

    def __enter__(self) -> Recall:
        self._real = [getattr(module, name) for module, name in RECALLED]
        for (module, name), real in zip(RECALLED, self._real, strict=True):
            setattr(module, name, lru_cache(KEPT)(real))
        return self

    def __exit__(self, *error: object) -> None:
        for (module, name), real in zip(RECALLED, self._real, strict=True):
            setattr(module, name, real)
