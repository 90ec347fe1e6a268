"""Decodes responses, matches each to its attempt, and passes it to the part that awaits it.

An unanswered attempt stays open: the first successful response wins, and later ones are dropped.
"""

from __future__ import annotations

from typing import Any

from dynamo.client.protocol.attempts import Attempts
from dynamo.client.protocol.direct_reads import DirectReads
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import (
    RESPONSES,
    Attempt,
    EarlyRead,
    NodeState,
    Op,
    Relayable,
    ReleaseCheck,
)
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.ordinary_requests import OrdinaryRequests
from dynamo.client.protocol.other_rings import OtherRings
from dynamo.client.protocol.outage import Outage
from dynamo.client.protocol.recent_writes import RecentWrites
from dynamo.client.protocol.retries import Retries
from dynamo.client.protocol.ring_identity import RingId
from dynamo.client.protocol.ring_updates import RingUpdates
from dynamo.client.protocol.router import RequestRouter
from dynamo.client.protocol.routing import is_incomplete
from dynamo.client.protocol.waits import Waits
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_TAG
from dynamo.core.base.large_messages import LARGE_BYTES, value_bytes
from dynamo.core.base.messages import Malformed


class ResponseHandler:
    """Processes the decoded messages of a frame."""

    def __init__(
        self,
        *,
        operations: OperationTable,
        discovery: RingDiscovery,
        outage: Outage,
        others: OtherRings,
        written: RecentWrites,
        router: RequestRouter,
        ordinary: OrdinaryRequests,
        attempts: Attempts,
        direct: DirectReads,
        waits: Waits,
        retries: Retries,
        updates: RingUpdates,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._outage = outage
        self._others = others
        self._written = written
        self._router = router
        self._ordinary = ordinary
        self._attempts = attempts
        self._direct = direct
        self._waits = waits
        self._retries = retries
        self._updates = updates

    def process(self, now_ms: int, node: NodeState, messages: list[Any], tag: bytes) -> None:
        """Process responses from a node of the client's ring."""
        node.on_response(now_ms)
        self._outage.end()
        if messages:
            node.responded_req = messages[-1].req
        remaining = iter(messages)
        while (message := self._ordinary.accept(now_ms, node, remaining)) is not None:
            if type(message) is m.InProgress:
                self._on_progress(now_ms, node, message)
                continue
            item = node.waiting.pop(message.req, None)
            if item is None:
                self._operations.stats["late"] += 1  # CL3
                node.withdrawn = max(node.withdrawn - 1, 0)
                continue
            op = item.op
            is_typical = op is not None and op.kind is not m.Wait and not op.sites
            node.record_latency(now_ms - item.sent_ms, is_typical)
            if type(message) is m.Failed and message.code == m.BAD_STAMP:
                self._attempts.restamp(now_ms, item)
                continue
            if op is None:
                self._on_own_request(now_ms, item, message, tag)
                continue
            op.open.remove(item)
            if op.kind is m.Wait:
                self._waits.on_response(now_ms, op, message)
                continue
            if type(message) is m.RingIs and type(op) is not Relayable and is_incomplete(message):
                text = f"{node.name} has not received its ring yet"
                response = m.Failed(req=message.req, code=m.NOT_READY, text=text)
                self._retries.on_failed(now_ms, op, node, response)
            elif type(message) is m.Failed:
                if message.code == m.OVERLOADED:
                    self._written.suspend(now_ms)
                    if item.flags:
                        self._direct.rejected(op)
                self._retries.on_failed(now_ms, op, node, message)
            elif isinstance(message, RESPONSES[op.kind]):
                if item.flags:
                    self._on_part(now_ms, op, item, message)
                else:
                    op.coordinator = node.name
                    if op.has_token:
                        self._retries.return_token()
                    self._operations.end(now_ms, op, response=message)
                    if op.kind is m.Ring and self._is_newer(op):
                        self._updates.learn(now_ms, node, message, tag)  # a scan needs its nodes
            else:
                self._operations.stats["malformed"] += 1
                op.uncertain = op.uncertain or op.kind is m.Put
                self._retries.back_off(now_ms, op, 0)

    def _on_own_request(self, now_ms: int, item: Attempt, response: Any, tag: bytes) -> None:
        """Process the response to a request that is not an attempt of an operation."""
        node = item.node
        if type(item) is EarlyRead:
            if held := self._updates.first_calls.on_read(now_ms, item, response, tag):
                self._router.route(now_ms, held)
        elif type(item) is not ReleaseCheck:
            self._discovery.confirmed_ms = max(self._discovery.confirmed_ms, item.sent_ms)
            self._updates.slow.on_probe(node, item.sent_ms, now_ms)
            self._updates.learn(now_ms, node, response, tag)
        elif type(response) is m.GetOk:
            self._router.route_all(now_ms, self._updates.releases.on_read(now_ms, node, response))
        elif type(response) is m.Failed and item.write.blocked_on is node:
            node.checked_ms = -1
            item.write.stop_waiting()
            item.write.asked.append(node)
            self._retries.on_failed(now_ms, item.write, node, response)

    def _on_part(self, now_ms: int, op: Op, item: Attempt, response: Any) -> None:
        """Process a replica's response to a direct read."""
        if self._direct.on_response(now_ms, item, response):
            self._router.route(now_ms, op, direct=False)
        elif op.done:
            if op.has_token:
                self._retries.return_token()
        elif not op.open:
            self._retries.on_parts_missing(now_ms, op)
        elif op.due_ms == op.retry_at_ms:
            self._resume_hedging(now_ms, op, response)

    def _on_progress(self, now_ms: int, node: NodeState, message: m.InProgress) -> None:
        node.announcement = now_ms, message.wait_ms
        item = node.waiting.get(message.req)
        if item is not None and item.op is not None and item.op.kind in (m.Put, m.Get):
            self._attempts.extend(now_ms, item.op, message.wait_ms)

    def _resume_hedging(self, now_ms: int, op: Op, response: m.Message) -> None:
        """After the large part of a direct read, time the other parts as usual."""
        if value_bytes(response) > LARGE_BYTES:
            self._attempts.start_timer(now_ms, op, op.open[-1].node)

    def _is_newer(self, op: Op) -> bool:
        """Whether a finished RING operation has returned a later version of the client's ring."""
        ring = self._discovery.ring
        return ring is not None and not op.params.site and op.response.version > ring.version

    def from_other_ring(
        self, now_ms: int, node: NodeState, ring: RingId, responses: list[Any]
    ) -> None:
        """Avoid a node of another ring, and process only its rejections."""
        self._others.report(now_ms, node, ring)
        node.outside(now_ms)
        self.process(now_ms, node, [x for x in responses if type(x) is m.Failed], b"")
        self._updates.check_recreated(now_ms, node, max((x.req for x in responses), default=0))


def decode_responses(frame: bytes, tag: bytes) -> tuple[bytes, frames.Frame]:
    """Return a frame's tag and contents. Another ring may only say which it is."""
    try:
        return tag, frames.decode_frame(frame, tag, m.TO_CLIENT)
    except Malformed as error:
        if error.reason != "cluster":
            raise
        *_, messages = decoded = frames.decode_frame(frame, b"", m.TO_CLIENT)
        if tag != NO_TAG and not any(type(x) in (m.RingIs, m.OtherRing) for x in messages):
            raise
        return frames.frame_tag(frame), decoded
