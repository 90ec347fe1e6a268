"""The interface between the event loop and the core."""

from __future__ import annotations

from collections import Counter
from typing import Any, Protocol

from dynamo.core.base import messages as m
from dynamo.core.base.frames import DelayEstimator
from dynamo.core.base.messages import (
    Message,
)
from dynamo.core.base.request_budget import RequestBudget
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.speed import StepTimes
from dynamo.core.coordinator.replies import Replies


class LoopNode(Protocol):
    """The interface of a node as the event loop uses it."""

    budget: RequestBudget
    cluster: ClusterState
    detector: FailureDetector
    events: list[tuple[Any, ...]]
    peer_clocks: DelayEstimator
    replies: Replies
    stats: Counter[str]
    step_times: StepTimes

    @property
    def boot(self) -> int: ...

    def prepare(
        self, now_ms: int, inbox: list[tuple[Any, Message, int]], wall_ms: int
    ) -> list[tuple[Any, Message]]: ...

    def commit(self) -> list[tuple[Any, Message]]: ...

    def finish_sync(self, now_ms: int, wait: bool = False) -> list[tuple[Any, Message]]: ...

    def read_between_steps(
        self, now_ms: int, request: m.Get, sent_at_ms: int, wall_ms: int
    ) -> m.GetOk | None: ...

    def next_due_ms(self) -> int: ...

    def on_send_failed(self, peer: str) -> None: ...
