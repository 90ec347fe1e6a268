"""The client's protocol engine under virtual time, without sockets or nodes."""

from __future__ import annotations

import random
from typing import Any

from dynamo.client.protocol.direct_reads import DirectReads
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.cluster.ring import full_key
from tests.support.fakes.socket_ring import TAG, ring_is

MEMBERS = [(f"n{i}", "10.0.0.1", 7000 + i) for i in range(1, 5)]  # n4 owns no partitions
A1, A2, A3, A4 = (f"{host}:{port}" for _, host, port in MEMBERS)
KEY = full_key(b"default", b"cart")


class NoDirectReads(DirectReads):
    __slots__ = ()

    def replicas(self, op, ring, owners):
        return ()


class EngineHarness:
    """An engine at virtual time `now`, with its outgoing messages collected by address."""

    def __init__(
        self,
        *,
        seeds: tuple[str, ...] = (A1,),
        ring: bool = True,
        direct: bool = False,
        **options: Any,
    ) -> None:
        """With `direct`, reads go straight to the replicas. Otherwise a node coordinates each read,
        which the failover tests rely on.
        """
        self.engine = Engine(seeds, random.Random(1), **options)
        if not direct:
            self.engine._direct.__class__ = NoDirectReads
        self.now = 1_000
        self.refusing: list[str] = []  # addresses without a connection
        if ring:
            op = self.get()
            (_, asked) = self.sent()[0]
            self.engine.handle(self.now, A1, [ring_is(asked.req, MEMBERS)], TAG)
            (_, message) = self.sent()[0]
            self.answer(A1, m.GetOk(message.req, b"", [], ["n1"]))
            assert self.ended() == [op]

    def put(self, timeout_ms: int = 900, **more: Any) -> Op:
        params = PutParams(
            more.pop("w", 0), more.pop("pw", 0), m.SLOPPY, 0, more.pop("value", b"v")
        )
        op = Op(m.Put, more.pop("key", KEY), self.now + timeout_ms, params, **more)
        self.engine.submit(self.now, op)
        return op

    def get(self, timeout_ms: int = 900, **more: Any) -> Op:
        params = GetParams(more.pop("r", 0), more.pop("pr", 0), m.SLOPPY)
        op = Op(m.Get, more.pop("key", KEY), self.now + timeout_ms, params, **more)
        self.engine.submit(self.now, op)
        return op

    def sent(self) -> list[tuple[str, Message]]:
        """Return the messages that the engine sends now."""
        out: list[tuple[str, Message]] = []
        while frames := self.engine.outgoing(self.now):
            for address, messages in frames:
                if address in self.refusing:
                    self.engine.unsent(self.now, address, messages)
                else:
                    out += [(address, message) for message in messages]
        return out

    def answer(self, address: str, *messages: Message) -> None:
        self.engine.handle(self.now, address, messages)

    def answer_probe(self, address: str) -> None:
        """Respond to the RING request that precedes a write after a broken connection."""
        *_, probe = (x for to, x in self.sent() if to == address and type(x) is m.Ring)
        self.engine.handle(self.now, address, [ring_is(probe.req, MEMBERS)], TAG)

    def ended(self) -> list[Op]:
        return self.engine.take_completed()

    def wait(self, ms: int) -> None:
        """Advance time by `ms`, running each timer when it is due."""
        end = self.now + ms
        while (due := self.engine.next_due_ms()) <= end:
            assert due > self.now, "a session never asks to be called at once, again and again"
            self.now = due
            self.engine.tick(self.now)
        self.now = end

    def ok(self, message: Message) -> Message:
        return m.PutOk(message.req, b"ctx", [], ["n1", "n2"], [], b"")


def part(message: m.Get, name: str, check: bytes = b"same", number: int = 1 << 10 | 2) -> m.GetOk:
    """Return one replica's response to a direct read with a quorum of two."""
    context, values = (b"", []) if message.flags & m.BRIEF else (b"c", [[5, b"v"]])
    return m.GetOk(message.req, context, values, [name], number, check)


def directly() -> tuple[EngineHarness, Op, list[tuple[str, m.Get]]]:
    """Start a read that is sent directly to two replicas."""
    harness = EngineHarness(direct=True)
    op = harness.get()
    return harness, op, harness.sent()
