"""A watch's long polls: one WAIT at each replica, with that replica's own position.

A subscription is *live* while its replica keeps responding, which it does at least every `HOLD_MS`.
That period runs from the last response, so cancelling and resending a WAIT cannot hide a silent
node.
"""

from __future__ import annotations

from dataclasses import dataclass

from dynamo.client.calls.node_requests import is_to_avoided_node
from dynamo.client.protocol.waits import Wait
from dynamo.core.base import messages as m

HOLD_MS = 5_000
RESPONSE_MS = 1_500  # allowed for a response after the hold has ended
RETRY_MS_MIN, RETRY_MS_MAX = 20, 2_000
USUAL_REPLICAS = 3  # assumed until the first WAIT has been routed


@dataclass(slots=True)
class Subscription:
    """The state of the long poll at one replica."""

    last: m.WaitOk | None = None
    op: Wait | None = None  # in flight
    live_until_ms: int = 0
    failures: int = 0  # consecutive
    retry_ms: int = 0


class Subscriptions:
    """The subscriptions to one key or group."""

    def __init__(self, topic: bytes) -> None:
        self._topic = topic
        self._all = [Subscription() for _ in range(USUAL_REPLICAS)]
        self.clock_offset_ms: int | None = None  # ring time minus the client's monotonic time

    def __len__(self) -> int:
        return len(self._all)

    def live(self, now_ms: int) -> int:
        """The number of replicas that can be relied on to report a write."""
        return sum(now_ms < each.live_until_ms for each in self._all)

    def connecting(self, now_ms: int) -> bool:
        """Whether a subscription that is not live is expected to respond shortly."""
        new = [each.op for each in self._all if not each.failures and each.live_until_ms <= now_ms]
        return any(op is None or not is_to_avoided_node(op) for op in new)

    def retries_ms(self) -> list[int]:
        """When each failed subscription is tried again."""
        return [each.retry_ms for each in self._all if each.op is None]

    def abandon(self) -> None:
        """Forget the requests in flight, which the driver has cancelled."""
        for each in self._all:
            each.op = None

    def renew(self, now_ms: int, hold: bool = True) -> list[Wait]:
        """Return a request for each replica that has none in flight.

        Without `hold`, return only those that keep a subscription from lapsing.
        """
        ops = []
        for index, each in enumerate(self._all):
            hold_ms = max(0, each.live_until_ms - RESPONSE_MS - now_ms)
            if each.op is None and each.retry_ms <= now_ms and (hold or not hold_ms):
                deadline_ms = now_ms + hold_ms + RESPONSE_MS
                each.op = Wait(self._topic, index, each.last, hold_ms, deadline_ms)
                ops.append(each.op)
        return ops

    def finish(self, op: Wait) -> int:
        """Record a finished request, and return the number of writes that it reports."""
        if op.replicas:
            del self._all[op.replicas :]
            self._all += [Subscription() for _ in range(op.replicas - len(self._all))]
        if op.index >= len(self._all) or self._all[op.index].op is not op:
            return 0
        each = self._all[op.index]
        each.op = None
        response: m.WaitOk | None = op.response
        if response is None:
            each.live_until_ms = 0
            each.retry_ms = op.ended_ms + min(RETRY_MS_MIN << min(each.failures, 10), RETRY_MS_MAX)
            each.failures += 1
            return 0
        before, each.last = each.last, response
        each.live_until_ms = op.ended_ms + HOLD_MS + RESPONSE_MS
        each.failures = 0
        self.clock_offset_ms = response.wall_ms - op.ended_ms
        return 0 if before is None or response.reset else response.position - before.position
