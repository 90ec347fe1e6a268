"""Protects against a wrong wall clock between a node's start and its first reading of a peer's.

Readings are lost in a restart, and one clock cannot show whether it is wrong. Two things replace
them (see `ringtime`):

  * Requests wait for a probe response, for up to `replica_timeout_ms`, while any peer may be
    reachable. A request that a peer can acknowledge therefore has that peer's reading.
  * The node stores its clock's error and the ring time. After a restart, it assumes a second clock:
    its own, corrected by that error, and no earlier than that time. If only the process has
    restarted, the monotonic clock proves that the wall clock has not changed. An error that was
    measured against three clocks then still holds, and the node uses it without that doubt.

If the clock changes while the node is stopped, and no peer is reachable afterwards, the stored time
is the only evidence. A slow clock then shortens a TTL by at most the time since it was stored, and
a fast clock is not detected.
"""

from __future__ import annotations

import struct
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import META
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.ringtime import SET_MS, SLACK_MS

CLOCK = b"clock"
# The correction to the wall clock, the ring time, and the wall clock minus the monotonic one. That
# is 0 if the correction is not based on three clocks.
_RECORD = struct.Struct(">qqq")
SAVE_MS = 1_000  # how often the ring time is stored while there are writes
WAIT_SHARE = 4  # a request waits for at most its timeout divided by this
# The requests that timestamp a value or check its expiry.
_NEED_TIME = (m.Put, m.Get, m.Forward, m.Scan, m.RelayScan, m.Range, m.ListRange)

Inbox = list[tuple[Any, m.Message, int]]


class StartupClock:
    """Delays requests until the first clock reading, and stores the clock's error across boots."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._store = context.store
        self._turn = context.turn
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        record = self._store.get(META, CLOCK) or b""
        self._correction_ms, self._saved_ms, self._offset_ms = (
            _RECORD.unpack(record) if len(record) == _RECORD.size else (0, 0, 0)
        )
        self._delayed: Inbox = []
        self.due_ms: int | None = None  # when the delayed requests are released

    def assume_clock(self, now_ms: int, wall_ms: int) -> None:
        """Give ring time a second clock from the stored record. Call it before the first step."""
        clocks, corrected_ms = self._detector.clocks, wall_ms + self._correction_ms
        if self._offset_ms and abs(wall_ms - now_ms - self._offset_ms) <= SLACK_MS:
            clocks.restore(corrected_ms, now_ms, wall_ms)
        else:
            clocks.assume(max(corrected_ms, self._saved_ms), now_ms)

    def save(self, has_written: bool) -> None:
        """Store the clock's error if it has changed, and the ring time along with other writes."""
        turn, wall_ms = self._turn, self._detector.wall_ms
        is_outdated = has_written and abs(turn.wall_ms - self._saved_ms) >= SAVE_MS
        if not (is_outdated or self._correction_ms) and wall_ms == turn.wall_ms == turn.latest_ms:
            return  # the clock is still correct
        if not self._detector.clocks.has_readings:
            return
        correction_ms = (turn.wall_ms - wall_ms) or (turn.latest_ms - wall_ms)
        if wall_ms < SET_MS:
            correction_ms = 0  # it restarts from an arbitrary time
        if is_outdated or abs(correction_ms - self._correction_ms) > SLACK_MS:
            is_exact = wall_ms >= SET_MS and self._detector.clocks.median(turn.now_ms, wall_ms)
            may_be_suspension = turn.latest_ms != turn.wall_ms  # no reading has explained a jump
            self._offset_ms = wall_ms - turn.now_ms if is_exact and not may_be_suspension else 0
            self._correction_ms, self._saved_ms = correction_ms, turn.wall_ms
            record = _RECORD.pack(correction_ms, turn.wall_ms, self._offset_ms)
            self._store.put(META, CLOCK, record)

    def delay_requests(self, inbox: Inbox, now_ms: int) -> Inbox:
        """Return the messages to handle in this step. Call it while `lacks_clock` or `due_ms`."""
        is_due = self.due_ms is not None and now_ms >= self.due_ms
        if is_due or not self._detector.lacks_clock:
            inbox, self._delayed, self.due_ms = self._delayed + inbox, [], None
            return inbox
        admitted: Inbox = []
        for incoming in inbox:
            message = incoming[1]
            if isinstance(message, _NEED_TIME) and self._may_wait(message, now_ms):
                self._delayed.append(incoming)
            else:
                admitted.append(incoming)
        if self._delayed and any(isinstance(incoming[1], m.Pong) for incoming in admitted):
            self.due_ms = now_ms  # the next step has the reading
        return admitted

    def _may_wait(self, message: m.Message, now_ms: int) -> bool:
        """Return whether a request can wait for a reading. The first one causes probes."""
        if self._cluster.closed is not None:
            return False  # it will be rejected
        if self.due_ms is None:
            if not self._detector.request_clocks():
                return False
            self.due_ms = now_ms + self._config.replica_timeout_ms
        if isinstance(message, m.Request):
            self.due_ms = min(self.due_ms, now_ms + message.timeout_ms // WAIT_SHARE)
        return len(self._delayed) < self._config.pending_ops_max
