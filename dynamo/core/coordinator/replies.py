"""Queues outgoing messages and decides which responses must wait for the commit (N1)."""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.frames import pack
from dynamo.core.base.messages import (
    OVERLOADED,
    Message,
)
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.sync_queue import Response, SyncQueue
from dynamo.core.cluster import ring
from dynamo.core.coordinator.requests import RETRY_AFTER_MS, Client


class Replies:
    """The outgoing messages of the current step."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._partitions = context.config.partitions
        self._syncs = context.component(SyncQueue)
        self.outbox = context.outbox  # sent after the commit
        self.ahead: list[tuple[Any, Message]] = []  # may be sent before the commit

    def reply(self, client: Client, message: Message, step: int = -1, key: bytes = b"") -> None:
        """Respond to a client, directly or through the node that forwarded its request.

        `step` is the latest step whose writes the response depends on, if known (N1). With `key`,
        it depends only on the writes to that key.
        """
        if type(client) is tuple:
            client, message = client[0], m.Forwarded(client[1], pack(message))
        if 0 <= step <= self._syncs.synced_step:
            self.ahead.append((client, message))
        elif step >= 0 and self._store.slow_syncs:
            storage_key = ring.storage_key(key, self._partitions) if key else b""
            self._syncs.responses.append(Response((client, message), step, storage_key))
        else:
            self.outbox.append((client, message))

    def fail(
        self,
        client: Client,
        client_req: int,
        code: int,
        text: str,
        required: int = 0,
        received: int = 0,
        acked: list[str] | None = None,
        silent: list[str] | None = None,
        maybe_applied: bool = False,
    ) -> None:
        """Respond FAILED, with the required and received acknowledgements."""
        retry_ms = RETRY_AFTER_MS if code == OVERLOADED else 0
        self.reply(
            client,
            m.Failed(
                client_req,
                code,
                text,
                required,
                received,
                acked or [],
                silent or [],
                int(maybe_applied),
                retry_ms,
            ),
        )
