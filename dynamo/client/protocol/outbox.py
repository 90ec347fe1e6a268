"""Numbers unsent attempts and packs them into frames, per node."""

from __future__ import annotations

from msgspec.structs import replace

from dynamo.client.protocol.op import (
    UNANSWERED,
    Attempt,
    EarlyRead,
    NodeState,
    Op,
    ReleaseCheck,
    request_timeout_ms,
)
from dynamo.client.protocol.routing import RoutingTable
from dynamo.client.protocol.wheel import NEVER_MS
from dynamo.core.base.messages import Get, Message, Put, Ring

# A larger frame would delay everything behind it (32 KiB take 13 us to send).
FRAME_BYTES_MAX = 256 << 10


class Outbox:
    """The attempts that the driver has not collected yet, in order per node."""

    __slots__ = ("_site", "last_req", "nodes", "sent")

    def __init__(self, site: str = "") -> None:
        self._site = site  # for the RING requests that name none
        self.nodes: dict[NodeState, None] = {}  # those with attempts to collect
        self.last_req = 0
        self.sent = 0

    def add(self, op: Op | None, node: NodeState, flags: int = 0) -> Attempt:
        """Queue an attempt with a new request number. If `op` is None, it asks for the ring."""
        return self._queue(Attempt(0, op, node, flags))

    def add_early(self, read: Op, node: NodeState) -> EarlyRead:
        """Queue a read for a seed, although the ring is not known yet."""
        return self._queue(EarlyRead(0, read, node))

    def add_check(self, read: Op, write: Op, node: NodeState) -> None:
        """Queue a read that checks a node's release for a write."""
        self._queue(ReleaseCheck(0, read, write, node))

    def add_again(self, item: Attempt) -> None:
        """Queue an attempt that had no effect, under a new request number."""
        node, old = item.node, item.req
        self._queue(item).sent = False
        if node.probe_req == old:
            node.probe_req = item.req
        if node.first_probe_req == old:
            node.first_probe_req = item.req

    def _queue[T: Attempt](self, item: T) -> T:
        self.last_req = item.req = self.last_req + 1
        item.node.waiting[item.req] = item
        item.node.outbox.append(item)
        self.nodes[item.node] = None
        return item

    def mark_sent(self, sent_ms: int) -> None:
        """Remove all attempts, because their requests were sent without the outbox."""
        for node in self.nodes:
            for item in node.outbox:
                item.sent, item.sent_ms = True, sent_ms
            node.outbox = []
        self.nodes = {}

    def take(self, now_ms: int, ring: RoutingTable | None) -> list[tuple[str, list[Message]]]:
        """Return all attempts as (address, messages of one frame), and mark them as sent."""
        frames: list[tuple[str, list[Message]]] = []
        dirty, self.nodes = self.nodes, {}
        version = 0 if ring is None else ring.version
        timeout_ms_max = NEVER_MS if ring is None else ring.timeout_ms_max
        deadline_ms, timeout_ms = -1, 1  # consecutive operations usually have the same deadline
        for node in dirty:
            tries, node.outbox = node.outbox, []
            batch: list[Message] = []
            size, waiting = 0, node.waiting
            for item in tries:
                req, op = item.req, item.op
                if req not in waiting:
                    continue  # its operation has ended
                cost = 64 if op is None else 64 + op.size
                size += cost
                if size > FRAME_BYTES_MAX and batch:
                    frames.append((node.address, batch))
                    self.sent += len(batch)
                    batch, size = [], cost
                if op is None or not (op.kind is Get or (op.kind is Put and not op.sent)):
                    batch.append(self._with_site(item.message(now_ms, version, timeout_ms_max)))
                    continue
                if op.deadline_ms != deadline_ms:
                    deadline_ms = op.deadline_ms
                    timeout_ms = request_timeout_ms(deadline_ms - now_ms, timeout_ms_max)
                item.sent = True
                item.sent_ms = now_ms
                op.sent += 1
                if op.kind is Get:
                    batch.append(op.get_request(req, timeout_ms, version, item.flags))
                else:
                    batch.append(put := op.put_request(req, timeout_ms, version, 0))
                    put.seen_ms = node.clock.seen_ms
            if batch:
                frames.append((node.address, batch))
                self.sent += len(batch)
                node.note = UNANSWERED
        return frames

    def _with_site(self, message: Message) -> Message:
        if self._site and type(message) is Ring and not message.site:
            return replace(message, site=self._site)
        return message
