"""A manually stepped ring of real nodes, in which a test delivers, holds or drops each message.

There are no sockets or sleeps, and the only randomness is each node's seeded generator. `run`
advances virtual time one millisecond per step and delivers every message that matches neither
`lose` nor `hold`.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable

import msgspec

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_identity import ClusterIdentity
from dynamo.core.node import Node
from dynamo.core.values import crdt, dvv
from dynamo.core.values.records import CHECKSUM_BYTES, tree_hash
from dynamo.storage.memory import MemoryStore

CLUSTER = ClusterIdentity("test", b"secret" * 6)
Rule = Callable[[str, str, m.Message], bool]


def never(src: str, dst: str, message: m.Message) -> bool:
    return False


def value_id(name: str) -> bytes:
    return name.encode().ljust(16, b".")


def checked(message: m.Message, allowed: m.Kinds) -> m.Message:
    """Encode and decode a message, which validates the types of its fields."""
    frame = frames.encode_frame(b"t" * 8, "n1", 1, 0, [message])
    return frames.decode_frame(frame, b"t" * 8, allowed)[3][0]


class ManualRing:
    epoch_ms = 1_000_000  # too early for ring time, so each node uses its own clock

    def __init__(self, nodes: int = 3, **config) -> None:
        config = {"partitions": 8, "probe_ms": 100, "probe_timeout_ms": 40} | config
        self.config = Config(**{"suspicion_ms": 300, **config})
        self.names = [f"n{i + 1}" for i in range(nodes)]
        self.members = [self.member(name) for name in self.names]
        self.stores = {name: MemoryStore() for name in self.names}
        self.nodes: dict[str, Node] = {}
        self.now = 0
        self.ahead_ms: dict[str, int] = {}  # the error of each wall clock
        self.flying: list[tuple[str, str, m.Message]] = []
        self.held: list[tuple[str, str, m.Message]] = []
        self.sent: list[tuple[str, str, m.Message]] = []
        self.lose: Rule = never
        self.hold: Rule = never
        self.replies: list[m.Message] = []
        self.progress: list[m.InProgress] = []
        self._req = 0
        for name in self.names:
            self.start(name)
        self.run(40)
        assert all(node.ready for node in self.nodes.values())

    # --- nodes ----------------------------------------------------------------------------------

    def member(self, name: str) -> ring.Member:
        return ring.Member(name, "127.0.0.1", 1, 2)

    def start(self, name: str, cold_start: int = 0) -> Node:
        """Start a node on its current store. Reusing a store simulates durable storage."""
        seed = len(self.sent) * 100 + self.names.index(name)
        self.nodes[name] = Node(
            self.config,
            next(member for member in self.members if member.name == name),
            self.members,
            CLUSTER,
            self.stores[name],
            random.Random(seed),
            self.now,
            cold_start=cold_start,
        )
        return self.nodes[name]

    def mark_synced(self, name: str, partition: int) -> None:
        """Complete the sync of a node's partition without copying anything."""
        self.nodes[name].components.exchange.sync_status.unsynced.pop(partition, None)
        self.nodes[name].trust.report_sync(partition)

    def kill(self, name: str) -> None:
        """Crash a node immediately. Messages that it has already sent remain in flight."""
        self.stores[name].crash()
        del self.nodes[name]

    def wipe(self, name: str) -> None:
        self.stores[name] = MemoryStore()

    def owners(self, key: str = "k") -> tuple[str, ...]:
        table = next(iter(self.nodes.values())).table
        return table.owners(self.partition(key))

    def partition(self, key: str = "k") -> int:
        return ring.partition_of(self.full(key), self.config.partitions)

    def full(self, key: str = "k") -> bytes:
        return ring.full_key(b"default", key.encode())

    def storage_key(self, key: str = "k") -> bytes:
        return ring.storage_key(self.full(key), self.config.partitions)

    # --- time and messages --------------------------------------------------------------------

    def run(self, ms: int = 12) -> None:
        """Idle nodes step only at the start and the end, where a test changes or inspects them."""
        for elapsed_ms in range(ms):
            self.step_nodes(skip_idle=0 < elapsed_ms < ms - 1)

    def step_nodes(self, skip_idle: bool) -> None:
        """Advance by one millisecond. A node is idle if it has no message and no timer is due."""
        self.now += 1
        flying, self.flying = self.flying, []
        inboxes = defaultdict(list)
        for src, dst, message in flying:
            inboxes[dst].append((b"client" if src == "client" else src, message, self.now))
        for name, node in list(self.nodes.items()):
            if skip_idle and not inboxes[name] and node.next_due_ms() > self.now:
                continue
            wall_ms = self.epoch_ms + self.now + self.ahead_ms.get(name, 0)
            for dst, message in node.step(self.now, inboxes[name], wall_ms):
                self._send(name, dst, message)
            node.check()

    def _send(self, src: str, dst, message: m.Message) -> None:
        if isinstance(dst, bytes):
            received = self.progress if type(message) is m.InProgress else self.replies
            received.append(checked(message, m.TO_CLIENT))
            return
        message = checked(message, m.FROM_PEER)
        if type(message) is m.Forward:  # this ring has no frames, whose headers provide stamps
            message.stamp = None
        entry = (src, dst, message)
        self.sent.append(entry)
        if type(message) is m.Chunk and 0 < message.size == message.offset + len(message.data):
            self.sent.append((src, dst, self.nodes[src].streams.queued(dst, message.number)))
        if self.lose(*entry):
            return
        (self.held if self.hold(*entry) else self.flying).append(entry)

    def release(self) -> None:
        """Stop holding messages, and put the held ones back in flight."""
        self.hold = never
        self.flying += self.held
        self.held = []

    def isolate(self, *names: str) -> None:
        """Partition the network: drop all messages between these nodes and the others."""
        self.lose = lambda src, dst, message: (src in names) != (dst in names)

    def heal(self) -> None:
        self.lose = never

    def settle(self, ms: int = 900) -> None:
        """Heal the network, and let failure detection, hinted handoff and anti-entropy run."""
        self.heal()
        self.release()
        for node in self.nodes.values():
            node.components.exchange.hurry_all()
        self.run(ms)
        for node in self.nodes.values():
            node.check_rows()

    # --- clients ----------------------------------------------------------------------------------

    def put(
        self,
        via: str,
        value: str = "v",
        key: str = "k",
        mode: int = m.AUTO,
        context: bytes = b"",
        attempt: int = 0,
        put_id: str = "",
        w: int = 0,
        pw: int = 0,
        flags: int = m.SLOPPY,
        timeout_ms: int = 1000,
        ttl_ms: int = 0,
        ms: int = 12,
        again: bool = True,
    ) -> m.Message | None:
        """Send a PUT, run for `ms`, and return the response or None.

        The put id defaults to the value. If `again` is set and an AUTO put conflicts with a single
        value, the put is resent with that value's context, as the client does.
        """
        self._req += 1
        payload = b"" if flags & m.DELETE else value.encode()
        message = m.Put(
            self._req,
            timeout_ms,
            self.full(key),
            1,
            0,
            mode,
            context,
            value_id(put_id or value),
            attempt,
            w,
            pw,
            flags,
            ttl_ms,
            payload,
        )
        answer = self._ask(via, message, ms)
        if not isinstance(answer, m.Conflict) or len(answer.values) > 1 or not again:
            return answer
        return self.put(
            via,
            value,
            key,
            m.CAUSAL,
            answer.context,
            attempt,
            put_id,
            w,
            pw,
            flags,
            timeout_ms,
            ttl_ms,
            ms,
        )

    def update(
        self,
        via: str,
        kind: int,
        *ops: list,
        put_id: str,
        key: str = "k",
        attempt: int = 0,
        context: bytes = b"",
        w: int = 0,
        flags: int = m.SLOPPY,
        timeout_ms: int = 1000,
        ms: int = 12,
    ) -> m.Message | None:
        """Send CRDT operations, run for `ms`, and return the response or None."""
        self._req += 1
        message = m.Put(
            self._req,
            timeout_ms,
            self.full(key),
            1,
            0,
            m.CAUSAL,
            context,
            value_id(put_id),
            attempt,
            w,
            0,
            flags | m.UPDATE,
            0,
            msgspec.msgpack.encode([kind, ops]),
        )
        return self._ask(via, message, ms)

    def put_payload(self, via: str, payload: bytes, flags: int) -> m.Message | None:
        """Send a PUT whose payload may be malformed, and return the response or None."""
        self._req += 1
        tail = bytes(16), 0, 0, 0, flags, 0, payload
        return self._ask(via, m.Put(self._req, 1000, self.full(), 1, 0, m.CAUSAL, b"", *tail), 12)

    def delete(self, via: str, put_id: str, **options) -> m.Message | None:
        return self.put(via, put_id, flags=m.SLOPPY | m.DELETE, **options)

    def get(
        self,
        via: str,
        key: str = "k",
        r: int = 0,
        pr: int = 0,
        flags: int = m.SLOPPY,
        timeout_ms: int = 1000,
        ms: int = 12,
    ) -> m.Message | None:
        self._req += 1
        message = m.Get(self._req, timeout_ms, self.full(key), 1, 0, r, pr, flags)
        return self._ask(via, message, ms)

    def _ask(self, via: str, message: m.Message, ms: int) -> m.Message | None:
        req = message.req
        self.flying.append(("client", via, message))
        self.run(ms)
        return self.answer(req)

    def answer(self, req: int | None = None) -> m.Message | None:
        """Return the response to a request (by default the latest), or None."""
        req = self._req if req is None else req
        matching = [reply for reply in self.replies if reply.req == req]
        assert len(matching) <= 1, "C1: a request got more than one response"
        return matching[0] if matching else None

    def passed_on(self) -> list[tuple[str, int, m.Message]]:
        """Return the forwarded client requests as (destination, request id, request)."""
        return [
            (dst, message.req, frames.unpack(message.request, m.FROM_CLIENT))
            for _, dst, message in self.sent
            if isinstance(message, m.Forward)
        ]

    # --- inspection -------------------------------------------------------------------------------

    def row(self, name: str, key: str = "k") -> dvv.Clock:
        """Return the clock that a node's store holds for a key."""
        record = self.stores[name].get(OBJECTS, self.storage_key(key))
        return dvv.decode(record[CHECKSUM_BYTES:]) if record else []

    def values(self, name: str, key: str = "k") -> list[str]:
        """Return the payloads in a node's row. A put stored under two dots appears twice."""
        return sorted(v[4].decode() for v in dvv.values_of(self.row(name, key)))

    def read(self, via: str, key: str = "k", **options) -> list[str]:
        """Read a key through a node, and return its sorted values."""
        answer = self.get(via, key, **options)
        assert answer is not None, "no response"
        assert isinstance(answer, m.GetOk), answer
        return sorted(payload.decode() for _, payload, *_ in answer.values)

    def merged(self, via: str, key: str = "k", **options):
        """Read a CRDT through a node, and return its merged value, or None if it is absent."""
        answer = self.get(via, key, **options)
        assert answer is not None, "no response"
        assert isinstance(answer, m.GetOk), answer
        states = [crdt.decode(payload) for _, payload, *_ in answer.values]
        return crdt.value(crdt.merge(states), bytes.decode) if states else None

    def context(self, via: str, key: str = "k") -> bytes:
        answer = self.get(via, key)
        assert answer is not None
        assert isinstance(answer, m.GetOk)
        return answer.context

    def hints(self, name: str) -> int:
        return len(list(self.stores[name].scan(HINTS)))

    def forget_row(self, name: str, key: str = "k", row: bytes | None = None) -> None:
        """Silently delete a row from a node's store, or roll it back to the record `row`."""
        node = self.nodes[name]
        old = self.stores[name].get(OBJECTS, self.storage_key(key))
        node.replica.trees.change(self.storage_key(key), tree_hash(old), -1)
        if row is None:
            self.stores[name].delete(OBJECTS, self.storage_key(key))
        else:
            self.stores[name].put(OBJECTS, self.storage_key(key), row)
            node.replica.trees.change(self.storage_key(key), tree_hash(row), 1)
        self.stores[name].commit()

    def record(self, name: str, key: str = "k") -> bytes:
        record = self.stores[name].get(OBJECTS, self.storage_key(key))
        assert record is not None
        return record
