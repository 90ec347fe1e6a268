"""Rings and clients under invalid messages: nothing may crash or grow without bound.

No client request may affect other clients' data or break a node's invariants. Peers are trusted
with the cluster state, so a hostile peer can do harm, but it must not crash a node.
"""

from __future__ import annotations

import random
from typing import Any

import msgspec

from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from tests.fuzz import traffic
from tests.fuzz.mutation import mutate_value
from tests.support.fakes.socket_ring import TAG, failed, ring_is
from tests.support.rings.manual.base import ManualRing

ALIKE = 0.4  # share of messages that are valid but arrive out of order
EVENTS_MAX, PENDING_MAX = 1_000, 200
HONEST = "of somebody else"


def altered(rng: random.Random, message: Message, allowed: Any) -> Message | None:
    """Return a mutated message of the same type, or None if the frame decoder rejects it."""
    number, *fields = traffic.plain(message)
    for _ in range(rng.randrange(3)):
        at = rng.randrange(len(fields))
        fields[at] = mutate_value(rng, fields[at])
    frame = frames.encode_frame(b"t" * 8, "n1", 1, 0, [(number, *fields)])
    try:
        decoded = frames.decode_frame(frame, b"", allowed)
    except m.Malformed:
        return None
    return decoded[3][0] if decoded[3] else None


# --- Cluster state items --------------------------------------------------------------------------


def items() -> list[Any]:
    """Pairs of key and item, as gossip carries them."""
    messages = [message for _, _, message in traffic.recorded() if isinstance(message, m.Items)]
    pairs = [pair for message in messages for pair in message.items]
    return [list(pair) for pair in {pair[0]: pair for pair in pairs}.values()]


class Listener:
    """A node that receives items. It is replaced periodically, because it would fill up."""

    def __init__(self) -> None:
        self.left = 0

    def take(self, entry: Any) -> bool:
        if not self.left:
            self.left = 2_000
            self.cluster = next(iter(ManualRing().nodes.values())).cluster
        self.left -= 1
        return not self.cluster.merge_all([entry])[1]


LISTENER = Listener()


def take_item(entry: Any) -> bool:
    """Return whether a node accepts `entry` as a valid item."""
    return type(entry) is list and len(entry) == 2 and LISTENER.take(entry)


# --- Nodes ----------------------------------------------------------------------------------------


def play(seed: bytes, sequences: int, hostile_peers: bool) -> bool:
    """Send sequences of valid, mutated and out-of-order messages to the nodes of one ring."""
    rng = random.Random(seed)
    manual_ring = traffic.busy_ring()
    assert isinstance(manual_ring.put(manual_ring.names[0], "stays", key=HONEST), m.PutOk)
    sent = [each for each in traffic.recorded() if (each[0] == "client") != hostile_peers]
    allowed = m.FROM_PEER if hostile_peers else m.FROM_CLIENT
    for _ in range(sequences):
        for _ in range(1 + rng.randrange(8)):
            src, dst, message = rng.choice(sent)
            delivered = message if rng.random() < ALIKE else altered(rng, message, allowed)
            if delivered is not None:
                manual_ring.flying.append(
                    (src, rng.choice(manual_ring.names) if src == "client" else dst, delivered)
                )
            if rng.random() < 0.5:
                manual_ring.run(1)
            if hostile_peers:
                manual_ring.flying = [_in_flight(rng, *each) for each in manual_ring.flying]
        manual_ring.run(2)
        manual_ring.sent.clear()
        manual_ring.replies.clear()
    for node in manual_ring.nodes.values():
        assert len(node.events) <= EVENTS_MAX
    manual_ring.run(1_200)  # past every deadline
    for node in manual_ring.nodes.values():
        assert len(node.operations.pending) <= PENDING_MAX, "expired requests are still pending"
    if not hostile_peers:
        manual_ring.settle()
        assert manual_ring.read(manual_ring.names[1], key=HONEST) == ["stays"]
    return True


def _in_flight(rng: random.Random, src: str, dst: str, message: Message) -> traffic.Sent:
    """Occasionally mutate a peer message that is in flight."""
    if src == "client" or rng.random() < 0.8:
        return src, dst, message
    return src, dst, altered(rng, message, m.FROM_PEER) or message


# --- Clients --------------------------------------------------------------------------------------


MEMBERS = [(f"n{i}", "10.0.0.1", 7000 + i) for i in range(1, 4)]
ANSWERS = {
    m.Ring: ring_is(0, MEMBERS),
    m.Put: m.PutOk(0, b"", [], ["n1", "n2"], [], b""),
    m.Get: m.GetOk(0, b"", [[5, b"\x01\xa1x"]], ["n1"]),
    m.Status: m.StatusIs(0, b"{}"),
}


def answer(seed: bytes, sequences: int) -> bool:
    """Give a client arbitrary responses. Each request must end by its deadline (CL1)."""
    rng = random.Random(seed)
    session, now = Engine(("10.0.0.1:7001",), rng), 1_000
    for i in range(sequences):
        ops = [
            Op(m.Put, b"\x07defaultk%d" % i, now + 300, PutParams(flags=m.SLOPPY, payload=b"v")),
            Op(m.Get, b"\x07defaultk%d" % i, now + 300, GetParams(flags=m.SLOPPY)),
        ]
        for op in ops:
            session.submit(now, op)
        end = now + 300
        while now < end:
            for address, messages in session.outgoing(now):
                replies = [_reply(rng, message) for message in messages]
                session.handle(now, address, [each for each in replies if each is not None], TAG)
            now += 1 + rng.randrange(20)
            session.tick(now)
        assert all(op.done for op in ops), "CL1"
        assert len(session.take_completed()) == 2
    return True


def _reply(rng: random.Random, asked: Message) -> Message | None:
    """Return a possibly mutated response with the right request id; other ids are ignored."""
    right = ANSWERS[type(asked)]
    if rng.random() < 0.2:
        right = failed(0, rng.randrange(20), maybe=rng.randrange(2))
    delivered = right if rng.random() < ALIKE else altered(rng, right, m.TO_CLIENT)
    return None if delivered is None else msgspec.structs.replace(delivered, req=asked.req)
