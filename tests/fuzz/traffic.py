"""Valid samples: the traffic of a small ring with a varied workload."""

from __future__ import annotations

from functools import cache
from typing import Any

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.values import crdt as cv
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.base import ManualRing

Sent = tuple[str, str, Message]  # sender ("client" for any client), receiver, message
CONFIG = {"exchange_ms": 60, "gossip_ms": 50, "timeout_ms_max": 1_000}
KEYS = ("k0", "k1", "k2", "k3", "hits", "tags", "maps")
ALIKE_MAX = 12  # messages kept per type
WHATS = ("status", "ring", "keys", "buckets", "roots", "repair", "gossip", "tasks")
CHANGES = (
    ("stage", {"verb": "reweight", "node": "n1", "weight": 2}),
    ("stage", {"verb": "leave", "node": "n2"}),
    ("plan", {}),
    ("clear", {"node": "n1"}),
    ("abort", {"task": "T1"}),
    ("bucket", {"name": "64656661756c74", "set": {"r": 1}}),
    ("key", {"name": "k", "revoke": True}),
)


def busy_ring() -> ManualRing:
    """Return a ring with rows, tombstones, siblings and CRDTs."""
    manual_ring = ManualRing(**CONFIG)
    first, second, _ = manual_ring.names
    for i in range(6):
        manual_ring.put(first, f"v{i}", key=f"k{i % 4}", ms=3)
    manual_ring.put(second, "beside", key="k1", mode=m.BLIND, ms=3)
    manual_ring.put(second, "soon over", key="k3", mode=m.BLIND, ttl_ms=20, ms=3)
    manual_ring.delete(
        second, "gone", key="k2", mode=m.CAUSAL, context=manual_ring.context(second, "k2")
    )
    manual_ring.update(first, cv.COUNTER, [[], cv.INCREMENT, 3], put_id="c", key="hits")
    manual_ring.update(first, cv.SET, [[], cv.ADD, b"\x01\xa3tea"], put_id="s", key="tags")
    field = [[cv.MAP, "inner"], [cv.REGISTER, "name"]]
    manual_ring.update(first, cv.MAP, [field, cv.WRITE, b"\x01\xa1x"], put_id="m", key="maps")
    return manual_ring


def plain(message: Message) -> list[Any]:
    """Return a message in wire form, as its type number and fields, for mutation."""
    decoded: list[Any] = msgspec.msgpack.decode(msgspec.msgpack.encode(message))
    return decoded


def objects() -> list[bytes]:
    """Return the stored object of each key."""
    manual_ring = busy_ring()
    return [manual_ring.record(manual_ring.names[0], key)[CHECKSUM_BYTES:] for key in KEYS]


def requests(manual_ring: ManualRing) -> list[Sent]:
    """Return a sample of client requests."""
    via, full = manual_ring.names[0], manual_ring.full("k1")
    context, put_id = manual_ring.context(via, "k1"), bytes(range(16))
    update = msgspec.msgpack.encode([cv.SET, [[[], cv.ADD, b"\x01\xa3jam"]]])
    messages: list[Message] = [
        m.Put(1, 900, full, 1, 0, m.CAUSAL, context, put_id, 0, 0, 0, m.SLOPPY, 0, b"\x01\xa1x"),
        m.Put(2, 900, full, 1, 0, m.AUTO, b"", put_id, 1, 2, 2, m.DURABLE, 50, b"\x01\xa1y"),
        m.Put(
            3,
            900,
            manual_ring.full("tags"),
            1,
            0,
            m.CAUSAL,
            b"",
            put_id,
            0,
            0,
            0,
            m.UPDATE,
            0,
            update,
        ),
        m.Get(4, 900, full, 1, 0, 0, 0, m.SLOPPY | m.EXPLAIN),
        m.Ring(5, 900, 0),
        m.Scan(6, 900, 1, 1, 0, b"", b"", 10),
    ]
    messages += [m.Status(10 + i, 900, what) for i, what in enumerate(WHATS)]
    messages += [
        m.Change(30 + i, 900, verb, msgspec.json.encode(body))
        for i, (verb, body) in enumerate(CHANGES)
    ]
    return [("client", via, message) for message in messages]


@cache
def recorded() -> tuple[Sent, ...]:
    """Return a few messages of each type, from a ring in which one node is briefly isolated."""
    manual_ring = busy_ring()
    first, _, third = manual_ring.names
    manual_ring.isolate(third)
    for i in range(4):
        manual_ring.put(first, f"w{i}", key=f"k{i}", mode=m.BLIND, ms=200)
    manual_ring.settle(1_500)
    kept: dict[type[Message], list[Sent]] = {}
    for sent in manual_ring.sent:
        alike = kept.setdefault(type(sent[2]), [])
        if len(alike) < ALIKE_MAX:
            alike.append(sent)
    return (*requests(manual_ring), *(sent for alike in kept.values() for sent in alike))
