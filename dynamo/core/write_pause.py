"""Pauses the writes of a node whose disk has no free space, even in its reserve.

    free space          new values   deletes, purges, votes   cluster state   reads
    above the reserve   yes          yes                      yes             yes
    in the reserve      no           yes (`disk_reserve`)     yes             yes
    none (paused)       no           no                       yes             yes

A paused node still commits every step, so N1 holds as usual. Its steps write only what it must not
ignore, such as a moved partition or a revoked access key. The store keeps space for that, and if
the commit fails nevertheless, the node exits before it responds. The heartbeats of its peers would
use up that space in time, so they stay in memory. A crash loses them, as if the node had been down.

An unsynced partition still compares roots, so that it counts in reads again if it lacks nothing.

A quarantine is too large for that space. A node that needs one serves no rows until it can write.

Invariant
  N3  A node that cannot write stores no row, and neither votes nor responds to a sweep.
"""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.requests import Operations
from dynamo.core.hints.hint_delivery import OF_HINTS
from dynamo.core.tombstones.marks import SweepMarks

# The messages whose handlers write or promise something. Their senders retry them.
_IGNORED = frozenset(
    (
        m.Promise,
        m.Promised,
        m.Vote,
        m.Voted,
        m.Registered,
        m.Sweep,
        m.Swept,
        m.Bury,
        m.Buried,
        m.StateIs,
        m.Leaves,
        m.KeysAre,
        m.Offer,
        m.Offered,
        m.DeletedAre,
    )
)
_CLIENT_READS = frozenset((m.Get, m.Scan, m.Range, m.Wait))


class WritePause:
    """Sets `Turn.is_paused`, and selects the messages that a paused node handles."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self._turn = context.turn
        self._outbox = context.outbox
        self._events = context.events
        self._cluster = context.component(ClusterState)
        self._operations = context.component(Operations)
        self._marks = context.component(SweepMarks)

    def toggle(self) -> None:
        """Pause or resume. Puts in flight end with an unknown outcome, and leave hints."""
        turn = self._turn
        turn.is_paused, turn.awake = not turn.is_paused, True
        self._events.append(("writes paused" if turn.is_paused else "writes resumed",))
        if turn.is_paused:
            self._operations.expire(lambda op: isinstance(op, PutOperation))
        else:
            self._cluster.save_heartbeats()
            if self._marks.awaits_space:  # quarantine the rows before this step's requests (Y5)
                self._marks.run()

    def admit(self, sender: Any, message: m.Message) -> bool:
        """Return whether a paused node may handle a message."""
        kind = type(message)
        if self._marks.awaits_space and type(sender) is bytes and kind in _CLIENT_READS:
            assert isinstance(message, m.Request)
            text = f"{self._me} has outdated rows, and no disk space to quarantine them"
            self._outbox.append((sender, m.Failed(req=message.req, code=m.NOT_READY, text=text)))
            return False
        if isinstance(message, m.ReplicateOk):
            return not message.req & OF_HINTS
        if kind is m.RootsAre:
            return not self._marks.awaits_space
        return kind not in _IGNORED
