"""A failure detector with short timeouts."""

from __future__ import annotations

import random

from dynamo.core.base.config import Config
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.failure_detector import (
    FailureDetector,
)
from dynamo.storage import MemoryStore

CONFIG = Config(probe_ms=100, probe_timeout_ms=40, suspicion_ms=300)


def fast_detector(
    me: str, peers: list[str], now_ms: int = 0, config: Config = CONFIG
) -> FailureDetector:
    context = NodeContext(config, me, MemoryStore(), random.Random(1), now_ms)
    context.request_id_base = 0
    return FailureDetector(context, peers)
