"""Extends the replica timeout while nodes are short of CPU time.

A write waits for the step that the replica is in, and then for its own. On a node with a CPU quota
or a crowded machine, these can exceed the timeout. Hints would then add to the load of nodes that
are slow because of their load.

A node whose steps are often long therefore says so with its probe responses. The allowance ends
when the node falls silent, so one that hangs is replaced after the usual timeout again.

For the same reason, a busy node probes for outliers less often (see `outliers`), and clients hedge
their reads later while most nodes are busy.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.speed import LONG_STEPS_KEPT_MS, StepTimes

STEPS_WAITED = 3  # at each end, including one for the disk sync
STEP_MS_MAX = 500
HEDGE_STEPS, HEDGE_DELAY_MS_MAX = 2, 200


class BusyNodes:
    """The long steps of this node and of its peers."""

    def __init__(self, context: NodeContext) -> None:
        self._timeout_ms = context.config.replica_timeout_ms
        self._me = context.name
        self._turn = context.turn
        self._outbox = context.outbox
        self._detector = context.component(FailureDetector)
        self._times = context.component(StepTimes)
        self._reports: dict[str, tuple[int, int]] = {}  # peer -> its step, and when that expires

    def report_to(self, peer: str) -> None:
        """Tell a peer that has probed this node if its steps are long."""
        if step_ms := self._times.long_step_ms(self._turn.now_ms):
            self._outbox.append((peer, m.Busy(step_ms)))

    def on_busy(self, sender: str, message: m.Busy, sent_at_ms: int) -> None:
        self._reports = {x: y for x, y in self._reports.items() if y[1] > self._turn.now_ms}
        self._reports[sender] = max(0, message.step_ms), sent_at_ms + LONG_STEPS_KEPT_MS

    def allowance_ms(self, peer: str) -> int:
        """How much longer than usual a peer's response may take."""
        now_ms = self._turn.now_ms
        step_ms, expires_ms = self._reports.get(peer, (0, 0))
        both_ms = self._times.long_step_ms(now_ms) + (step_ms if now_ms < expires_ms else 0)
        wait_ms = STEPS_WAITED * min(both_ms, STEP_MS_MAX)
        is_silent = now_ms - self._detector.heard_ms(peer) > self._timeout_ms + wait_ms
        return 0 if is_silent else wait_ms

    def hedge_delay_ms(self, names: list[str]) -> int:
        """How long a client should wait before it hedges a read, if most of these nodes are busy.

        A hedged read costs several direct ones, and would probably go to a node that is no faster.
        """
        now_ms = self._turn.now_ms
        steps = {name: ms for name, (ms, due_ms) in self._reports.items() if now_ms < due_ms}
        steps[self._me] = self._times.long_step_ms(now_ms)
        usual_ms = sorted([steps.get(name, 0) for name in names] or [0])[(len(names) - 1) // 2]
        return min(HEDGE_STEPS * usual_ms, HEDGE_DELAY_MS_MAX)
