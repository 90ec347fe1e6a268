"""Pauses the writes of a node whose disk has no free space, even in its reserve.

    free space          new values   deletes, purges, votes   cluster state   reads
    above the reserve   yes          yes                      yes             yes
    in the reserve      no           yes (`disk_reserve`)     yes             yes
    none (paused)       no           no                       yes             yes

A paused node still commits every step, so N1 holds as usual. Its steps write only what it must not
ignore, such as a moved partition or a revoked access key. The store keeps space for that, and if
the commit fails nevertheless, the node exits before it responds. The heartbeats of its peers would
use up that space in time, so they stay in memory. A crash loses them, as if the node had been down.

A store whose directory or write-ahead log was deleted pauses the node too. Its commits are then not
durable, so the next start treats the disk as empty or unclean.

An unsynced partition still compares roots, so that it counts in reads again if it lacks nothing.

A quarantine is too large for that space. A node that needs one keeps its rows withdrawn until it
can write (see `marks`). With or without space, it handles no more messages than a paused node.

Invariant
  N3  A node that cannot write stores no row, and neither votes nor responds to a sweep.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.requests import Operations
from dynamo.core.hints.hint_delivery import OF_HINTS
from dynamo.core.recovery.marks import SweepMarks

# The messages that a paused node handles. Their handlers promise nothing, and store no row or check
# for space first. Any other message is ignored, and its sender retries it.
_HANDLED = frozenset(
    (
        # From clients.
        *(m.Put, m.Get, m.Scan, m.Range, m.Wait, m.Ring, m.Status, m.Change),
        # For the requests of clients.
        *(m.Replicate, m.ReplicateOk, m.ReplicateBatch, m.BatchOk, m.Fetch, m.Fetched, m.Refused),
        *(m.AskId, m.AskIdUnlessSame, m.IdIs, m.Forward, m.Forwarded, m.Chunk, m.ChunkOk),
        *(m.LookupBatch, m.SameRows, m.RelayScan, m.RelayedScan, m.ListRange, m.RangeListed),
        # Comparisons of rows.
        *(m.State, m.Roots, m.RootsAre, m.Parents, m.Keys, m.Backlog, m.AskDeleted),
        # Monitoring.
        *(m.Ping, m.Pong, m.PingFor, m.PongFor, m.Busy, m.AskLag, m.LagIs),
        # Cluster state.
        *(m.Gossip, m.Buckets, m.Items, m.Register, m.Goal, m.Claim, m.AskFounder, m.FounderIs),
    )
)


class WritePause:
    """Sets `Turn.is_paused`, and selects the messages that a paused node handles."""

    def __init__(self, context: NodeContext) -> None:
        self._turn = context.turn
        self._trust = context.trust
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
            if self._trust.is_withdrawn:  # a small quarantine ends before this step's requests
                self._marks.run()
        self._cluster.on_trust_changed()

    def admit(self, message: m.Message) -> bool:
        """Return whether a node that is paused, or has withdrawn its rows, may handle a message."""
        if self._trust.is_withdrawn and type(message) in m.ROW_MESSAGES:
            return False
        if isinstance(message, m.ReplicateOk) and message.req & OF_HINTS:
            return False
        return type(message) in _HANDLED
