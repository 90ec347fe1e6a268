"""The finite capacity of a host: its steps take time, and it sheds load as the server does."""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.batch_messages import count_messages
from dynamo.core.cluster.speed import STEP_COST
from dynamo.core.coordinator.admission import MEASURED_MIN, Admission
from dynamo.core.coordinator.requests import RETRY_AFTER_MS
from dynamo.core.node import Node

REJECTION_SHARE = 8  # rejecting a request costs this fraction of handling a message

Inbox = list[tuple[Any, m.Message, int]]


class Capacity:
    """How long a host takes per message and per step that writes, and its queue of requests."""

    def __init__(self, message_us: int = 0, sync_ms: int = 0) -> None:
        self.message_us = message_us
        self.sync_ms = sync_ms
        self.admission = Admission()
        self.slow_until_ms = 0  # when the latest step that took any time ends
        self._free_us = 0  # when the latest step ends
        self._work_us = 0

    @property
    def free_ms(self) -> int:
        """When the next step can begin."""
        return self._free_us // 1_000

    def admit(self, inbox: Inbox, clock_ms: int) -> tuple[Inbox, list[tuple[Any, m.Message]]]:
        """Return the messages of the next step, and the responses to the rejected requests."""
        admission = self.admission
        requests: list[Any] = [x for x in inbox if type(x[0]) is bytes]
        inbox = [x for x in inbox if type(x[0]) is not bytes]
        admission.measure(MEASURED_MIN * max(1, self.message_us), MEASURED_MIN)
        inbox += admission.admit(requests, count_messages([x[1] for x in inbox]), clock_ms)
        rejected, admission.rejected = admission.rejected, []
        messages = (
            count_messages([x[1] for x in inbox]) + STEP_COST + len(rejected) / REJECTION_SHARE
        )
        self._work_us = int(self.message_us * messages)
        return inbox, [
            (client, m.Failed(x.req, m.OVERLOADED, "overloaded", retry_after_ms=RETRY_AFTER_MS))
            for client, x, _ in rejected
        ]

    def finish_step(self, node: Node, wrote: bool, now_ms: int) -> int:
        """Charge for the step, and return how much later its messages leave."""
        sync_us = self.sync_ms * 1_000 if wrote else 0
        node.step_times.record(self._work_us, sync_us, node.turn.now_ms)
        self._free_us = max(self._free_us, now_ms * 1_000) + self._work_us + sync_us
        if self._work_us or sync_us:
            self.slow_until_ms = self.free_ms
        return self.free_ms - now_ms
