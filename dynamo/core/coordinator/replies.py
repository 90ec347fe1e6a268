"""Queues outgoing messages and decides which responses must wait for the commit (N1).

Every operation has two exits, `succeed` and `fail`, and only its first outcome is sent (C1). One
that passes its request on, to another operation or to `shutdown`, is closed without either. A put
in a batch can only succeed, which it does once, at its last needed acknowledgement.
"""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.frames import pack
from dynamo.core.base.messages import Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.base.sync_queue import Response, SyncQueue
from dynamo.core.cluster import ring
from dynamo.core.coordinator.requests import Client, Operation, Operations, Rejected


class Replies:
    """The outgoing messages of the current step."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self._store = context.store
        self._turn = context.turn
        self._stats = context.stats
        self._budget = context.budget
        self._partitions = context.config.partitions
        self._syncs = context.component(SyncQueue)
        self._operations = context.component(Operations)
        self.outbox = context.outbox  # sent after the commit
        self.ahead: list[tuple[Any, Message]] = []  # may be sent before the commit
        # This step's responses to clients that depend only on one key each, and those keys.
        self.keyed: list[tuple[Any, Message]] = []
        self._keys: list[bytes] = []

    def reply(self, client: Client, message: Message, step: int = -1, key: bytes = b"") -> None:
        """Respond to a client, directly or through the node that forwarded its request.

        `step` is the latest step whose writes the response depends on, if known (N1). With `key`,
        it depends only on the writes to that key. The caller counts any values toward the budget.
        """
        if type(client) is tuple:
            client, message = client[0], m.Forwarded(client[1], pack(message))
        if 0 <= step <= self._syncs.synced_step:
            self.ahead.append((client, message))
        elif step >= 0 and self._store.slow_syncs:
            storage_key = ring.storage_key(key, self._partitions) if key else b""
            self._syncs.responses.append(Response((client, message), step, storage_key))
        elif key and type(client) is bytes:
            self.keyed.append((client, message))
            self._keys.append(key)
        else:
            self.outbox.append((client, message))

    def queue_keyed(self) -> None:
        """After a step's writes, let the responses about other keys precede its commit."""
        unsynced = self._store.unsynced_keys()
        if unsynced is None:
            self.outbox += self.keyed
        else:
            written = {full_key_of(storage_key) for storage_key in unsynced}
            for outgoing, key in zip(self.keyed, self._keys, strict=True):
                (self.outbox if key in written else self.ahead).append(outgoing)
        self.keyed.clear()
        self._keys.clear()

    def reject(self, client: Client, client_req: int, code: int, text: str) -> None:
        """Respond FAILED to a request that has no operation."""
        self.reply(client, Rejected(code, text).response(client_req))

    def over_budget(self) -> Rejected:
        """Count a request that does not fit in the budget, and return its error."""
        self._stats["overloaded"] += 1
        self._stats["over_budget"] += 1
        text = "has too many bytes of requests and responses in flight (pending_bytes_max)"
        return Rejected(m.OVERLOADED, f"{self._me} {text}")

    def grow_or_fail(self, op: Operation, size: int) -> bool:
        """Count data that a read has received, or else fail the read. Return whether it fits."""
        if size <= self._budget.small_bytes:
            return True
        if not self._budget.has_room(op.client, op.size):
            self.fail(op, self.over_budget().response(op.client_req))
            return False
        self._operations.resize(op, op.size + size)
        return True

    def ask_to_wait(self, op: Operation, wait_ms: int) -> None:
        """Send IN_PROGRESS, which may be repeated, but never follows the operation's response."""
        if not op.done:
            self.reply(op.client, m.InProgress(op.client_req, wait_ms), 0)

    def succeed(self, op: Operation, response: Message, step: int = -1, key: bytes = b"") -> None:
        """Send an operation's result. It stays open, because replication or repair may continue."""
        if not op.done:
            op.done = True
            if isinstance(response, m.WithValues) and response.values:
                self._charge_values(op.client, response)
            self.reply(op.client, response, step, key)

    def fail(
        self,
        op: Operation,
        response: m.Failed | m.Conflict,
        step: int = -1,
        key: bytes = b"",
        *,
        keep_open: bool = False,
    ) -> None:
        """Close an operation, and send its failure unless it has already succeeded."""
        if not keep_open:
            self._operations.close(op)
        if not op.done:
            op.done = True
            if isinstance(response, m.Conflict):
                self._charge_values(op.client, response)
                step, key = self._turn.step, op.key  # like a read, it reports one row
            self.reply(op.client, response, step, key)

    def _charge_values(self, client: Client, response: m.WithValues) -> None:
        size = 0
        for value in response.values:
            size += len(value[m.VALUE_PAYLOAD])
        if size > self._budget.small_bytes:
            receiver = client[0] if type(client) is tuple else client
            self._budget.charge_response(receiver, size, self._turn.step)
