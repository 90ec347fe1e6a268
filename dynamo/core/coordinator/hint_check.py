"""Makes a read with NO_HINTS fail unless no fallback node has a hint for its key.

Reading all replicas misses a write that a side of a network partition without any replica has
accepted. Such a read first asks every other member, and the replicas only afterwards, so that it
also sees a hint that is delivered in between.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.base import messages as m
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operation, Operations, Rejected
from dynamo.core.coordinator.routing import Routing

FAILED = "a fallback node may have a hint for the key"


class HintCheck(Operation):
    """The first phase of `read`. It calls `proceed` once all fallback nodes have responded."""

    __slots__ = ("_operations", "_proceed", "_replies")

    def __init__(
        self, read: Operation, operations: Operations, replies: Replies, proceed: Callable[[], None]
    ) -> None:
        request = read.client, read.client_req, read.key, read.storage_key
        super().__init__(*request, read.ownership, read.deadline_ms)
        self._operations = operations
        self._replies = replies
        self._proceed = proceed

    def start(self, routing: Routing) -> None:
        """Ask the fallback nodes. Raises `Rejected` if one is known to be down."""
        names = routing.table.fallbacks(self.partition, lambda name: name != routing.me)
        if not all(map(routing.detector.usable, names)):
            raise Rejected(m.UNAVAILABLE, FAILED)
        if not names:
            self._proceed()
            return
        self._operations.add(self, self.deadline_ms)
        left_ms = self._operations.remaining_ms(self)
        for name in names:
            self.waiting[name] = ""
            fetch = m.Fetch(
                req=self.req,
                timeout_ms=left_ms,
                key=self.key,
                ver=self.ownership.ver,
                phase=self.ownership.phase,
                check=b"",
            )
            self._replies.ahead.append((name, fetch))

    def on_fetched(self, sender: str, message: m.Fetched) -> None:
        """Record a fallback node's response."""
        self.waiting.pop(sender, None)
        if message.obj:
            self.on_deadline()
        elif not self.waiting:
            self._operations.close(self)
            self._proceed()

    def on_stale_epoch(self, peer: str) -> None:
        self.on_deadline()

    def on_deadline(self) -> None:
        self._replies.fail(self, Rejected(m.UNAVAILABLE, FAILED).response(self.client_req))
