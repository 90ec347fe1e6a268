"""Decides how an operation proceeds whenever it needs a new attempt.

It may have to wait for its key's queue, for probes, for a connection or for the release of its
node. Otherwise it takes the short path (`single_call`), goes to several replicas (`direct_reads`),
or goes to one coordinator (`selection`).
"""

from __future__ import annotations

from dynamo.client.errors import ConfigurationError
from dynamo.client.protocol.admission import Admission
from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.degrading import Degradation
from dynamo.client.protocol.direct_reads import DirectReads
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.first_calls import FirstCalls
from dynamo.client.protocol.op import CLIENT, REPORTED, NodeState, Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.releases import NodeReleases
from dynamo.client.protocol.selection import NodeSelector
from dynamo.client.protocol.single_call import SingleCall
from dynamo.client.protocol.waits import Waits
from dynamo.client.protocol.wheel import TimerQueue
from dynamo.core.base import messages as m


class RequestRouter:
    """Sends new operations and retries."""

    def __init__(
        self,
        *,
        operations: OperationTable,
        timers: TimerQueue,
        admission: Admission,
        selector: NodeSelector,
        attempts: Attempts,
        direct: DirectReads,
        single: SingleCall,
        degradation: Degradation,
        waits: Waits,
        discovery: RingDiscovery,
        first_calls: FirstCalls,
        releases: NodeReleases,
    ) -> None:
        self._operations = operations
        self._timers = timers
        self._admission = admission
        self._selector = selector
        self._attempts = attempts
        self._direct = direct
        self._single = single
        self._degradation = degradation
        self._waits = waits
        self._discovery = discovery
        self._first_calls = first_calls
        self._releases = releases

    def route(self, now_ms: int, op: Op, direct: bool = True, alone: bool = False) -> None:
        """Send the operation to the best node, or hold it until that node is reachable.

        It may be a `direct` read, and it may take the short path if it is new and `alone`.
        """
        if op.blocked_on is not None:
            op.stop_waiting()
        if op.kind is m.Wait:
            self._waits.route(now_ms, op)
            return
        if op.partition < 0 and not self._admission.admit(now_ms, op):
            return
        if op.ticket is not None and not self._operations.queues.admits(op):
            self._timers.add(op, op.started_ms + (op.deadline_ms - op.started_ms) // 2)
            op.note(now_ms, CLIENT, "waits for its other calls on the key")
            return
        if self._discovery.connecting_until_ms and self._first_calls.is_connecting(now_ms):
            if self._first_calls.waits_for_read(now_ms, op):
                return
            direct = alone = False
        if op.may_degrade and not self._degradation.prepare(now_ms, op):
            self._timers.add(op, now_ms + 1)
            return
        if alone and self._single.begin(now_ms, op):
            return
        try:
            node = self._selector.pick(now_ms, op)
        except ConfigurationError as error:
            self._operations.end(now_ms, op, error=error)
            return
        if self._discovery.connecting_until_ms:
            node = self._first_calls.connected_node(now_ms, op, node)
        if node.blocked_ms > now_ms:
            self._attempts.wait_for_node(now_ms, op, node)
            return
        if node.release < REPORTED and op.kind is m.Put:
            self._check_release(now_ms, op, node)
            return
        if op.sent:
            self._operations.stats["retries"] += 1
        if op.lacks_parts and not op.open and (replica := self._direct.ask_again(now_ms, op)):
            self._attempts.start_timer(now_ms, op, replica)
            return
        direct = direct and op.kind is m.Get and not (op.sent or self._discovery.via)
        if not (direct and self._direct.ask(now_ms, op)):
            self._attempts.add(now_ms, op, node)
        self._attempts.start_timer(now_ms, op, node)

    def route_all(self, now_ms: int, ops: list[Op]) -> None:
        """Route the operations that have waited for a node."""
        for op in ops:
            if op.blocked_on is not None:  # routing one can end the next in its key's queue
                self.route(now_ms, op)

    def _check_release(self, now_ms: int, op: Op, node: NodeState) -> None:
        """A check that gets no response has the same effect as an attempt that gets none."""
        if self._releases.hold(now_ms, op, node):
            if op.may_degrade and not op.done:
                self._degradation.probe(now_ms, op)
            return
        if op.may_degrade:
            self._degradation.on_timeout(now_ms, op)
        self.route(now_ms, op)
