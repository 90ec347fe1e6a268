"""Compares a node's settings with its memory limit, and reports a full request budget.

Both results are logged, and are part of the node's status for `dynamo doctor`. `needed_bytes` is
the sizing rule of the production checklist.
"""

from __future__ import annotations

import logging
import math

from dynamo.core.node import Node
from dynamo.server.config import Settings
from dynamo.server.startup.memory_limit import HOST, lowest_limit

log = logging.getLogger("dynamo.server")

MIB = 1 << 20
BASE_BYTES = 384 * MIB  # the interpreter, the engine's write buffers and the network's buffers
BUDGET_COPIES = 2  # a value in flight also exists as a row or a frame
PUT_ID_BYTES = 200
LIMIT_CHECK_MS = 30_000  # a container's limit can change while it runs
OVER_BUDGET_MS = 10_000  # how long the status reports the latest rejection


def needed_bytes(settings: Settings) -> int:
    """The memory that a node may need under load, without the data of an in-memory node."""
    config = settings.config
    cache_bytes = 0 if settings.durability == "memory" else settings.cache_bytes
    budget_bytes = BUDGET_COPIES * config.pending_bytes_max
    return BASE_BYTES + cache_bytes + budget_bytes + PUT_ID_BYTES * config.ids_max


def memory_problem(settings: Settings) -> str:
    """Describe how the settings exceed the memory that this process may use, or return ""."""
    limit, needed = lowest_limit(), needed_bytes(settings)
    if limit is None or needed <= limit.size:
        return ""
    available = "the host has" if limit.source == HOST else "the control group's limit is"
    return (
        f"the settings need up to {math.ceil(needed / MIB):,} MiB of memory, but {available} "
        f"{limit.size // MIB:,} MiB (node.cache_bytes is {settings.cache_bytes:,}, "
        f"tuning.pending_bytes_max is {settings.config.pending_bytes_max:,}, and "
        f"tuning.ids_max is {settings.config.ids_max:,})"
    )


class MemoryCheck:
    """Keeps `memory_problem` and `over_budget` in a node's status up to date."""

    def __init__(self, settings: Settings, node: Node) -> None:
        self._settings = settings
        self._status = node.configured
        self._stats = node.stats
        self._limit_due_ms = 0
        self._rejections = 0
        self._over_budget_until_ms = 0

    def poll(self, now_ms: int) -> None:
        if now_ms >= self._limit_due_ms:
            self._limit_due_ms = now_ms + LIMIT_CHECK_MS
            problem = memory_problem(self._settings)
            if problem and problem != self._status.get("memory_problem"):
                log.warning(f"{problem}: lower these settings, or provide more memory")
            self._status["memory_problem"] = problem
        if self._stats["over_budget"] != self._rejections:
            if now_ms >= self._over_budget_until_ms:
                log.warning("rejecting requests that do not fit in tuning.pending_bytes_max")
            self._rejections = self._stats["over_budget"]
            self._over_budget_until_ms = now_ms + OVER_BUDGET_MS
        self._status["over_budget"] = now_ms < self._over_budget_until_ms
