"""Saves round trips for the first calls of a client whose ring is far away.

An authenticated connection takes three and a half round trips after TCP's own. A put would need two
connections in sequence, the ring, and two rounds of its own. It takes two round trips instead:

    client -> seed   RING, GET      the GET is an *early read*: the ring is not known yet
    seed -> client   RING_IS, GET_OK
    client -> seed   PUT            with that context; the seed forwards it to the primary

An early read is the result of a get, or gives an overwrite the context that a CONFLICT would. It
counts only once the ring has listed its node in the client's site, and its operation has passed the
usual checks. Writes are never sent early, because they could not be taken back.

Until the members are connected, requests go through one that is. A seed counts as the member whose
name it has, because its address may differ from the one in the ring.
"""

from __future__ import annotations

from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import GRACE_MS, EarlyRead, NodeState, Op
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.outbox import Outbox
from dynamo.client.protocol.params import GetParams
from dynamo.client.protocol.wheel import TimerQueue
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_TAG

ROUND_TRIP_MS_MIN = 30  # closer members are connected within `GRACE_MS`
CONNECT_ROUND_TRIPS = 6  # with TCP's handshake, and one to spare
TIMEOUT_SHARE = 4  # an operation reads early if connecting has taken this part of its timeout
READS_MAX, KEY_BYTES_MAX = 64, 1_024


class FirstCalls:
    """The early reads, and the period in which the client connects to the members."""

    def __init__(
        self,
        operations: OperationTable,
        discovery: RingDiscovery,
        outbox: Outbox,
        timers: TimerQueue,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._outbox = outbox
        self._timers = timers
        self._was_slow = False  # a seed took longer than `GRACE_MS` to connect
        self._round_trip_ms = 0
        self._reads: dict[EarlyRead, Op] = {}  # without a response
        # The responses that have overtaken the ring, with the tags of their frames.
        self._responses: dict[EarlyRead, tuple[m.Message, bytes]] = {}
        self._reads_until_ms = 0  # no operation waits for its early read after this time
        self._admitted: dict[Op, None] = {}  # those that may use theirs

    def on_connected(self, seed: NodeState, took_ms: int) -> None:
        """Send early reads to a seed that has just been asked for the client's first ring."""
        discovery = self._discovery
        if took_ms < GRACE_MS or discovery.ring is not None or discovery.ring_id.tag != NO_TAG:
            return
        self._was_slow = True
        if discovery.via and ":" not in discovery.via:
            return  # the seed may not be the pinned node
        keys: set[bytes] = set()
        for op in self._operations.parked:
            if len(self._reads) >= READS_MAX:
                break
            is_urgent = took_ms * TIMEOUT_SHARE >= op.deadline_ms - op.started_ms
            if is_urgent and op.key not in keys and (read := _read_for(op)) is not None:
                self._reads[self._outbox.add_early(read, seed)] = op
            keys.add(op.key)

    def on_first_ring(self, now_ms: int, seed: NodeState) -> None:
        """Begin the period of connecting, if the seed that sent the ring is far away."""
        ring, round_trip_ms = self._discovery.ring, seed.round_trip_ms
        if ring is not None and self._was_slow and round_trip_ms >= ROUND_TRIP_MS_MIN:
            self._round_trip_ms = round_trip_ms
            self._reads_until_ms = now_ms + round_trip_ms // 2
            self._discovery.connecting_until_ms = now_ms + CONNECT_ROUND_TRIPS * round_trip_ms
            for node in ring.nodes:
                node.round_trip_ms = node.round_trip_ms or round_trip_ms
        else:
            self._finish()
        self._was_slow = False

    def is_connecting(self, now_ms: int) -> bool:
        """Whether the members may still be connecting. Otherwise, that period ends."""
        if now_ms >= self._discovery.connecting_until_ms:
            self._finish()
        return self._discovery.connecting_until_ms > 0

    def on_lost(self, node: NodeState) -> None:
        """Stop using the seeds if one is disconnected: its address may lead to another node."""
        if self._discovery.connecting_until_ms and node in self._discovery.non_members():
            self._finish()

    def _finish(self) -> None:
        for read in self._reads:
            read.node.waiting.pop(read.req, None)
        self._reads, self._responses, self._admitted = {}, {}, {}
        self._discovery.connecting_until_ms = 0

    # --- early reads ----------------------------------------------------------------------------

    def waits_for_read(self, now_ms: int, op: Op) -> bool:
        """Briefly hold an operation that is ready to be sent, if its early read is outstanding."""
        if now_ms >= self._reads_until_ms or op not in self._reads.values():
            return False
        self._admitted[op] = None
        self._timers.add(op, self._reads_until_ms)
        return True

    def use_responses(self, now_ms: int) -> list[Op]:
        """Process the responses that arrived before the ring. Return the operations to send."""
        responses, self._responses = self._responses, {}
        ops = [self.on_read(now_ms, read, *received) for read, received in responses.items()]
        return [op for op in dict.fromkeys(ops) if op is not None and not op.done]

    def on_read(self, now_ms: int, read: EarlyRead, response: m.Message, tag: bytes) -> Op | None:
        """Process the response to an early read. Return its operation if that must now be sent."""
        if self._discovery.ring is None:
            self._responses[read] = response, tag
            return None
        op = self._reads.pop(read, None)
        if op is None or op.done or op not in self._admitted:
            return None
        is_held = not (op.sent or op.open)
        is_member = tag == self._discovery.ring_id.tag and read.node.name in self._members(op)
        if type(response) is not m.GetOk or not is_member:
            return op if is_held else None
        self._reads = {other: each for other, each in self._reads.items() if each is not op}
        if op.kind is m.Get:
            op.asked.append(read.node)
            op.asked_ms, op.coordinator = read.sent_ms, read.node.name
            self._operations.end(now_ms, op, response=response)
            return None
        if is_held and len(response.values) < 2 and not response.no_replica:
            op.context = response.context
        return op if is_held else None

    # --- routing --------------------------------------------------------------------------------

    def connected_node(self, now_ms: int, op: Op, preferred: NodeState) -> NodeState:
        """Return a connected member to use while the preferred one is not, or else that one."""
        discovery = self._discovery
        if preferred.reached or op.pin or discovery.via or (op.at_most_once and op.sent):
            return preferred
        members = self._members(op)
        ready_ms = max(now_ms, discovery.connecting_until_ms) + 2 * self._round_trip_ms
        for name, member in members.items():
            if member.is_slow and ready_ms < op.deadline_ms:
                continue  # there is time to wait for a better one
            for node in discovery.nodes.values():
                if node.name == name and _is_connected(node) and node not in op.asked:
                    op.routing = 0 if member.is_slow or op.sent else m.SUBSTITUTE
                    return node
        return preferred

    def _members(self, op: Op) -> dict[str, NodeState]:
        """The members that may coordinate an operation, by name and with its replicas first."""
        ring = self._discovery.ring
        assert ring is not None, "operations wait until the ring is known"
        nodes = (*ring.coordinators[op.partition], *ring.nodes_near(op.partition))
        ordered = sorted(nodes, key=lambda node: node.is_slow)
        return {node.name: node for node in ordered if node.address}


def _is_connected(node: NodeState) -> bool:
    return node.reached and node.refused_ms < 0 and not node.avoided


def _read_for(op: Op) -> Op | None:
    """The read that would save an operation a round trip, if there is one."""
    if op.pin or op.notes is not None or len(op.key) > KEY_BYTES_MAX:
        return None
    if op.kind is m.Get:
        return None if op.sites else op
    if op.kind is not m.Put or op.mode != m.AUTO or op.context or op.ticket is None:
        return None
    if op.flags & (m.IF_SAME | m.UPDATE):
        return None
    return Op(m.Get, op.key, op.deadline_ms, GetParams(flags=op.flags & m.SLOPPY))
