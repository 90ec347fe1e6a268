"""Starts an operation's attempts, and sets the timer for each.

The remaining time is divided among the remaining attempts, so the next replica is tried early, but
a distant node gets a larger share. Each request carries the full remaining time, less a margin for
the coordinator's timeout report to arrive. The timer of a read is due earlier (see `hedging`).

A large value gets time to reach the node. After that, the node extends the attempt with IN_PROGRESS
for as long as the value is in transit, because a retry would compete with it for the same links.
"""

from __future__ import annotations

from dynamo.client.protocol.budget import HEDGE_LATENCIES, HEDGE_MS_MIN, HEDGES, Budget
from dynamo.client.protocol.degrading import probe_due_ms
from dynamo.client.protocol.discovery import REFRESH_MS, RingDiscovery
from dynamo.client.protocol.op import CLIENT, Attempt, NodeState, Op
from dynamo.client.protocol.outbox import Outbox
from dynamo.client.protocol.wheel import TimerQueue
from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import LARGE_BYTES, SLOW_LINK_BYTES_PER_MS


class Attempts:
    """Queues requests for the nodes that have been chosen."""

    def __init__(self, discovery: RingDiscovery, outbox: Outbox, timers: TimerQueue) -> None:
        self._discovery = discovery
        self._outbox = outbox
        self._timers = timers
        self._has_via = bool(discovery.via)
        self.hedges = Budget(*HEDGES)
        self._hedge_ms_min = HEDGE_MS_MIN

    def learn_hedge_delay(self, ring: m.RingIs) -> None:
        """Hedge no read sooner than the ring asks for while its nodes are busy."""
        delays = [delay_ms for delay_ms in ring.limits[3:4] if type(delay_ms) is int]
        self._hedge_ms_min = max([HEDGE_MS_MIN, *delays])

    def hedge_delay_ms(self, node: NodeState) -> int:
        """How long a read waits for this node before it is hedged."""
        return max(self._hedge_ms_min, int(HEDGE_LATENCIES * node.latency_ms))

    def add(self, now_ms: int, op: Op, node: NodeState, flags: int = 0) -> None:
        """Queue an attempt for a node, adding `flags` to the operation's own."""
        op.pinned_address = node.address
        op.asked_ms = now_ms
        op.open.append(self._outbox.add(op, node, flags))
        op.asked.append(node)
        if op.notes is not None:
            op.note(now_ms, CLIENT, f"asks {node.shown}")

    def restamp(self, now_ms: int, item: Attempt) -> None:
        """Send a request again after its node has rejected the stamp. It is the same attempt."""
        item.node.clock.on_rejection(now_ms)
        if item.op is not None:
            item.op.sent -= 1
            item.op.note(now_ms, item.node.shown, "asks for a new stamp")
        self._outbox.add_again(item)

    def start_timer(self, now_ms: int, op: Op, node: NodeState) -> None:
        """Schedule the timeout of the attempt that was just added, or an earlier check of it."""
        asked = len(op.asked)
        due_ms = op.deadline_ms
        # A new, distant client may have no time for a retry, which could only duplicate a write.
        is_last = self._discovery.connecting_until_ms and due_ms - now_ms < 2 * node.round_trip_ms
        if asked < op.tries and not is_last:
            due_ms = now_ms + node.attempt_timeout_ms(
                due_ms - now_ms, op.tries - asked + 1, self._has_via
            )
        if op.size > LARGE_BYTES:
            due_ms = max(due_ms, _leaving_a_retry(now_ms, op, op.size // SLOW_LINK_BYTES_PER_MS))
        op.retry_at_ms = due_ms
        if op.may_degrade:
            due_ms = max(probe_due_ms(op), now_ms + 1)
        if op.sites:
            due_ms = (now_ms + due_ms + 1) // 2
        elif op.kind is m.Get and (asked == 1 or op.open[-1].flags):
            self.hedges.asked += 1
            slow_ms = now_ms + self.hedge_delay_ms(node)
            if slow_ms < due_ms:
                due_ms = slow_ms
        self._timers.add(op, due_ms)

    def extend(self, now_ms: int, op: Op, wait_ms: int) -> None:
        """Neither hedge nor retry an operation while a node reports progress."""
        due_ms = now_ms + wait_ms
        if op.kind is m.Get:
            due_ms = min(due_ms, _leaving_a_retry(op.started_ms, op, due_ms - op.started_ms))
        op.retry_at_ms = max(op.retry_at_ms, due_ms)
        self._timers.add(op, max(op.retry_at_ms, now_ms + 1))

    def wait_for_node(self, now_ms: int, op: Op, node: NodeState) -> None:
        """Hold an operation until a node is reachable, or another send may be tried."""
        op.stop_waiting()  # otherwise the first node could send it after it has finished
        op.blocked_on = node
        node.blocked_ops[op] = None
        self._discovery.refresh(now_ms, REFRESH_MS)
        self._timers.add(op, max(node.blocked_ms, now_ms + 1))

    def shorten(self, now_ms: int, node: NodeState) -> None:
        """Time out the attempts on a node that is reported down, unless it responds shortly."""
        due_ms = now_ms + HEDGE_MS_MIN
        for item in node.waiting.values():
            op = item.op
            if op is not None and not op.pin and op.kind is not m.Wait and due_ms < op.retry_at_ms:
                op.retry_at_ms = due_ms
                self._timers.add(op, due_ms)


def _leaving_a_retry(now_ms: int, op: Op, wait_ms: int) -> int:
    """Return the end of a wait that is limited to two thirds of the remaining time."""
    return now_ms + min(wait_ms, (op.deadline_ms - now_ms) * 2 // 3)
