"""Exercises the admin interface at the end of a run, with valid and invalid requests.

The requests cover every status view, typos, wrong node names and CRDT type mismatches. A node must
respond to each, apply the valid ones and reject the rest (I10).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.cluster.access import Access
from dynamo.core.cluster.items import IN
from dynamo.core.cluster.ring import full_key
from dynamo.core.values import crdt
from dynamo.sim.admin.inspector import AdminEndpoint
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.cluster.global_view import ADMIN_NAME, placeholder_key
from dynamo.sim.hardware.network import Frame

TIMEOUT_MS = 1_000
VIEWS = (
    "status",
    "roots",
    "hints",
    "members",
    "tasks",
    "table",
    "transfers",
    "gossip",
    "keys",
    "repair",
    "bucket 03 0,1",
    "aside",
    "aside here",
    "nothing that there is",
)
FULL = full_key(b"sim", b"k0")
COUNTERS = b"counters"  # a bucket of counters
AdminChange = tuple[str, dict[str, Any]]


def _bucket(**properties: Any) -> AdminChange:
    return "bucket", {"bucket": COUNTERS.hex(), "set": properties}


def _put(flags: int, value: bytes = b"", key: bytes = FULL) -> m.Put:
    return m.Put(1, 1, key, 1, 0, m.CAUSAL, b"", bytes(16), 0, 0, 0, flags, 0, value)


def _update(kind: int, *operations: list[Any], bucket: bytes = b"sim") -> m.Put:
    payload = msgspec.msgpack.encode([kind, operations])
    return _put(m.UPDATE, payload, full_key(bucket, b"nobody's"))


CLEAR: AdminChange = ("clear", {})
# Rejected by every converged ring, whichever node `{me}` receives them.
INVALID_CHANGES: tuple[AdminChange, ...] = (
    ("levitate", {}),
    ("stage", {"verb": "juggle", "node": "{me}"}),
    ("stage", {"verb": "join", "node": 7}),
    ("stage", {"verb": "join", "node": "{me}"}),
    ("stage", {"verb": "join", "node": "{me}x"}),
    ("stage", {"verb": "leave", "node": "somebody else"}),
    ("stage", {"verb": "remove", "node": "{me}"}),
    ("stage", {"verb": "reweight", "node": "{me}"}),
    ("stage", {"verb": "reweight", "node": "{me}", "weight": -1}),
    ("stage", {"verb": "replace", "node": "{me}"}),
    ("stage", {"verb": "replace", "node": "{me}", "by": "{me}"}),
    ("clear", {"node": 7}),
    ("clear", {"node": "{me}"}),
    ("commit", {"plan": "of yesterday"}),
    ("abort", {"task": "of yesterday"}),
    ("resume", {"task": "of yesterday"}),
    ("dry run", {"of": "stage", "verb": "remove", "node": "{me}"}),
    ("drain", {"node": "somebody else"}),
    ("aside", {"do": "nothing"}),
    ("bucket", {"bucket": "", "set": {}}),
    ("bucket", {"bucket": COUNTERS.hex(), "set": "sets"}),
    _bucket(colour="red"),
    _bucket(type="number"),
    _bucket(r="most"),
    _bucket(w=100),
    _bucket(ttl_ms=0),
    _bucket(type="counter", conflicts="newest"),
    _bucket(type="counter", ttl_ms=1_000),
    ("repair", {"do": "nothing"}),
    ("repair", {"do": "rate", "bytes_per_s": 1}),
    ("repair", {"do": "compare", "arcs": ["all"]}),
    ("key", {"name": "?"}),
    ("key", {"name": "app", "do": "rotate"}),
    ("key", {"name": "app", "do": "new", "public": "short"}),
    ("key", {"name": "{me}", "do": "new", "public": "{new}", "allow": [["read", "", ""]]}),
    ("key", {"name": "app", "do": "new", "public": "{new}", "allow": [["everything", "", ""]]}),
    ("key", {"name": ADMIN_NAME, "do": "revoke"}),
)
# Accepted by every converged ring in this order. Their only lasting effect is a counter bucket.
VALID_CHANGES: tuple[AdminChange, ...] = (
    ("stage", {"verb": "reweight", "node": "{me}", "weight": 7}),
    ("plan", {}),
    CLEAR,
    ("repair", {"do": "pause"}),
    ("repair", {"do": "resume"}),
    ("repair", {"do": "compare"}),
    ("repair", {"do": "read"}),
    ("drain", {}),
    ("drain", {"off": True}),
    ("aside", {"do": "forget"}),
    _bucket(conflicts="newest", r=1, w="all", ttl_ms=1_000),
    _bucket(conflicts=None, ttl_ms=None, type="counter"),
    ("key", {"name": "app", "do": "new", "public": "{new}", "allow": [["read", "shop", "a"]]}),
    ("key", {"name": "app", "do": "rotate", "public": "{newer}"}),
    ("key", {"name": "app", "do": "revoke old"}),
    ("key", {"name": "app", "do": "revoke"}),
)
# Rejected, with nothing written, once the counter bucket exists.
INVALID_PUTS: tuple[m.Put, ...] = (
    _put(0, b"plain", full_key(COUNTERS, b"one")),
    _put(0, crdt.CRDT_TAG + b"?"),
    _put(m.UPDATE, b"?"),
    _update(0),
    _update(crdt.SET, [[], crdt.ADD, b"x"], bucket=COUNTERS),
    _update(crdt.COUNTER, [[], crdt.ADD, b"x"]),
    _update(crdt.COUNTER, [[], crdt.INCREMENT, 1 << 62]),
    _update(crdt.REGISTER, [[], crdt.WRITE, 7]),
    _update(crdt.MAP, [[[crdt.COUNTER]], crdt.INCREMENT, 1]),
)

# The role that each of a ring's initial keys lacks for a request; "" if it is allowed.
REQUESTS: tuple[tuple[Message, str, str], ...] = (  # request, admin key, node key
    (m.Get(1, 1, FULL, 1, 0, 0, 0, 0), "read", "read"),
    (_put(0), "write", "write"),
    (_put(m.DELETE), "delete", "delete"),
    (m.Scan(1, 1, 0, 1, 0, FULL, b"", 1), "read", "read"),
    (m.Status(1, 1, f"key {FULL.hex()}"), "read", "read"),
    (m.Status(1, 1, "status"), "", "metrics"),
    (m.Status(1, 1, "keys"), "", "admin"),
    (m.Change(1, 1, "plan", b""), "", "admin"),
    (m.Ring(1, 1, 0), "", ""),
)


class AdminChecks(AdminEndpoint):
    """Sends these requests to one node and checks each response against the expected outcome."""

    def __init__(self, world: CheckedWorld, node: str) -> None:
        super().__init__(world, ADMIN_NAME)
        self.node = node
        self._founder = world.census.founders[0].name
        # Request -> (description, whether it must succeed).
        self._open: dict[int, tuple[str, int]] = {}
        # Leftover staged changes could make an invalid request valid, so clear them first.
        valid = [([request], 1) for request in VALID_CHANGES]
        self._batches: Iterator[tuple[Sequence[AdminChange | m.Put], int]] = iter(
            [([CLEAR], 1), (INVALID_CHANGES, 0), *valid, (INVALID_PUTS, 0)]
        )

    def ask(self) -> None:
        """Request all views. Each further batch is sent once the previous one has its responses."""
        self.send(
            self.node,
            [m.Status(self._expect(f"STATUS {what}", 1), TIMEOUT_MS, what) for what in VIEWS],
        )

    def _request(self, request: AdminChange | m.Put, ok: int) -> Message:
        if isinstance(request, m.Put):
            req = self._expect(f"a put of {request.value!r}", ok)
            put_id = req.to_bytes(16, "big")
            return replace(request, req=req, timeout_ms=TIMEOUT_MS, put_id=put_id)
        verb, body = request
        text = msgspec.json.encode(body).decode()
        for sign, value in self._values.items():
            text = text.replace(sign, value)
        return m.Change(self._expect(f"{verb} {text}", ok), TIMEOUT_MS, verb, text.encode())

    @property
    def busy(self) -> bool:
        """Whether any response is outstanding."""
        return bool(self._open)

    @property
    def _values(self) -> dict[str, str]:
        return {
            "{me}": self.node,
            "{new}": placeholder_key("new"),
            "{newer}": placeholder_key("newer"),
        }

    def _expect(self, what: str, ok: int) -> int:
        self._req += 1
        self._open[self._req] = what, ok
        return self._req

    def judge(self) -> None:
        """Check that every request got a response."""
        for what, _ in self._open.values():
            self._report_violation(f"did not respond to {what}")

    def judge_door(self, access: Access) -> None:
        """Check authorization directly: simulated connections are unauthenticated (A1, A2)."""
        admin, node = (
            access.holder(placeholder_key(ADMIN_NAME)),
            access.holder(placeholder_key(self._founder)),
        )
        if admin is None or node is None or access.holder(placeholder_key("new")) is not None:
            self._report_violation("maps access keys to the wrong holders")
            return
        for request, of_admin, of_node in REQUESTS:
            if (admin.missing_role(request), node.missing_role(request)) != (of_admin, of_node):
                self._report_violation(f"makes the wrong authorization decision for {request}")
        authorized = [
            access.speaks_for(placeholder_key(self._founder), x)
            for x in (self._founder, ADMIN_NAME)
        ]
        if (
            authorized != [True, False]
            or access.is_node(placeholder_key(ADMIN_NAME))
            or node.is_client
        ):
            self._report_violation("accepts a non-node access key as a node's")

    def _report_violation(self, what: str) -> None:
        self._world.oracle.accuse("I10", b"", f"at rest {self.node} {what}")

    def receive(self, now_ms: int, frame: Frame) -> None:
        for message in frame.body:
            what, expected = self._open.pop(message.req)
            done = (
                message.done
                if isinstance(message, m.Changed)
                else int(isinstance(message, m.StatusIs))
            )
            if done != expected:
                self._report_violation(f"{'refused' if expected else 'did'} {what}: {message!r}")
        # Messages in one frame may arrive in any order, and these depend on each other.
        batch, ok = ((), 0) if self._open else next(self._batches, ((), 0))
        if batch:
            self.send(self.node, [self._request(request, ok) for request in batch])


def run_admin_checks(world: CheckedWorld, wait_ms: int) -> None:
    """Run the admin checks against one node of a converged ring."""
    members = [name for name in world.running if world.census.status(name) == IN]
    if not members:
        return
    checks = AdminChecks(world, members[world.seed % len(members)])
    checks.ask()
    until_ms = world.now_ms + TIMEOUT_MS
    while checks.busy and world.now_ms < until_ms:
        world.run_until(world.now_ms + wait_ms)
    checks.judge()
    node = world.hosts[checks.node].node
    if node is not None:
        checks.judge_door(Access(node.cluster))
