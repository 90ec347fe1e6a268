"""Queries node status and compares the responses with the disks.

A node must handle a status request at any time. Once the ring has converged, the response must be
accurate.
"""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import Message
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import LEFT
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.machine import NEVER_MS
from dynamo.sim.hardware.network import Frame

NAME = "operator"
TIMEOUT_MS = 1_000
PENDING_MAX = 256


class AdminEndpoint:
    """An endpoint that sends admin requests without blocking on them."""

    def __init__(self, world: CheckedWorld, name: str) -> None:
        self.name = name
        self._world = world
        self._outgoing: list[tuple[str, list[Message]]] = []
        self._req = 0
        world.add(self)

    def send(self, node: str, messages: list[Message]) -> None:
        self._outgoing.append((node, messages))
        self._world.attend(self)

    def receive(self, now_ms: int, frame: Frame) -> None:
        raise AssertionError("subclasses must handle responses")

    def wake(self, now_ms: int) -> None:
        """Do nothing: this endpoint has no timers."""

    def next_due_ms(self) -> int:
        return NEVER_MS

    def take_outgoing(self) -> list[tuple[str, list[Message]]]:
        outgoing, self._outgoing = self._outgoing, []
        return outgoing

    def unsent(self, now_ms: int, node: str, messages: list[Message]) -> None:
        """Ignore requests to a node that is down."""

    def connection(self, now_ms: int, node: str, up: bool) -> None:
        """Ignore connection changes."""


class Inspector(AdminEndpoint):
    """The endpoint that queries status. A world has at most one."""

    def __init__(self, world: CheckedWorld) -> None:
        super().__init__(world, NAME)
        self.answers: dict[tuple[str, str], dict[str, Any]] = {}  # latest by (node, query)
        self._pending: dict[int, tuple[str, str]] = {}

    def ask(self, node: str, what: str) -> None:
        """Send a query to one node. The response arrives later, if at all."""
        self._req += 1
        self._pending[self._req] = (node, what)
        if len(self._pending) > PENDING_MAX:
            del self._pending[next(iter(self._pending))]
        self.send(node, [m.Status(self._req, TIMEOUT_MS, what)])

    def ask_bucket_names(self, node: str) -> None:
        """Request the first page of a node's bucket names."""
        partitions = range(min(self._world.config.partitions, reports.USAGE_CURSORS_MAX))
        cursors = ",".join(ring.partition_range(number)[0].hex() for number in partitions)
        self.ask(node, f"{reports.BUCKET_NAMES}  {cursors}")

    def judge(self, keys: list[bytes]) -> None:
        """Check that the responses at rest match the disks (I5)."""
        for (name, what), response in self.answers.items():
            disk = self._world.hosts[name].disk
            if what == "status":
                rows = sum(1 for _ in disk.scan(OBJECTS))
                self._compare(name, "keys", response.get("keys"), rows)
                if self._world.census.status(name) < LEFT:  # departed nodes get no updates
                    self._compare(name, "ready", response.get("ready"), True)
                self._compare(name, "pending", response.get("pending"), 0)
            elif what == "hints":
                self._compare(
                    name, "hints", len(response["hints"]), sum(1 for _ in disk.scan(HINTS))
                )
            elif what.startswith(reports.BUCKET_NAMES):
                self._judge_bucket_names(name, response)
        for key in keys:
            storage_key = ring.storage_key(key, self._world.config.partitions)
            for name, host in self._world.hosts.items():
                response = self.answers.get((name, f"key {key.hex()}"), {})
                if response:
                    record = host.disk.peek(OBJECTS, storage_key) or b""
                    row = response["row"]["digest"] if response["row"] else ""
                    self._compare(name, f"row of {key!r}", row, record[:CHECKSUM_BYTES].hex())

    def _judge_bucket_names(self, node: str, page: dict[str, Any]) -> None:
        """Check that a page names the buckets of its finished partitions, and no empty bucket."""
        stored, required = set(), set()
        for storage_key, record in self._world.hosts[node].disk.scan(OBJECTS):
            if not intact(storage_key, record):
                continue
            values = dvv.values_of(dvv.decode(record[CHECKSUM_BYTES:]))
            if puts := [value for value in values if not value[dvv.FLAGS] & dvv.TOMBSTONE]:
                stored.add(bucket := ring.split_key(full_key_of(storage_key))[0].hex())
                is_finished = page["cursors"].get(str(partition_of_storage_key(storage_key))) == ""
                # With last-write-wins, a concurrent delete or an expired value can hide the others.
                if is_finished and puts == values and not any(x[dvv.EXPIRES_MS] for x in puts):
                    required.add(bucket)
        named = page["buckets"].keys()
        self._compare(node, "its buckets", sorted(named), sorted(required | named & stored))

    def _compare(self, node: str, what: str, response: object, expected: object) -> None:
        if response != expected:
            self._world.oracle.accuse(
                "I5", b"", f"{node} reports {what} as {response}, but it is {expected}"
            )

    def receive(self, now_ms: int, frame: Frame) -> None:
        for message in frame.body:
            pending = self._pending.pop(message.req, None)
            is_overloaded = isinstance(message, m.Failed) and message.code == m.OVERLOADED
            if pending is not None and not is_overloaded:
                response = msgspec.json.decode(message.body)
                self.answers[pending] = response
                _, query = pending
                self._world.mark(f"asked about {query.split()[0]}")


def inspector_of(world: CheckedWorld) -> Inspector:
    """Return the world's inspector, creating it if necessary."""
    endpoint = world.clients.get(NAME)
    return endpoint if isinstance(endpoint, Inspector) else Inspector(world)
