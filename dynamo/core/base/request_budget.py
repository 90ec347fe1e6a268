"""The memory budget for requests and responses, `pending_bytes_max`.

    what is counted                           from                  until
    a request that waits for a step           its arrival           the step
    an operation's value, rows and pages      `Operations.add`      `Operations.close`
    a response                                the step creating it  that step is synced
    a response in a send queue                it is queued          it is sent or dropped

Reads and responses are attributed to their receiver, which is a client's connection or a peer. It
may read more only while it holds less than an eighth of what the budget has left. Slow readers
therefore leave room for the others, and no queue grows so long that its responses arrive too late.
A put needs only room in the total.

The reads that a peer forwards have one share, together with the responses to that peer. They do not
count against the rows that it fetches, or nodes could wait for each other.

Neither test involves the size of the new request, so one that is larger than the budget runs once
the earlier ones have ended.

Only client requests and the rows that peers fetch for them are refused. Replication, anti-entropy,
gossip and administrative requests never consult the budget.

Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches",
1998.
"""

from __future__ import annotations

from collections import deque
from typing import Any

RECEIVER_SHARE = 8
SMALL_SHARE = 1 << 14  # 16 KiB of the default budget

# The queues that report their contents to `set_queued`.
STREAMS, SERVER = range(2)


class RequestBudget:
    """The bytes that a node holds for requests and responses, in total and by receiver."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes_held = 0
        # Sizes up to this are not attributed to a receiver, which keeps small requests cheap.
        self.small_bytes = bytes_max // SMALL_SHARE
        self.ample_bytes = bytes_max // (RECEIVER_SHARE + 1)  # below it, every receiver has room
        self.responses: deque[tuple[int, Any, int]] = deque()  # step, receiver, size
        self._by_receiver: dict[Any, int] = {}
        self._queued: dict[int, dict[Any, int]] = {}

    def has_room(self, receiver: Any, own_bytes: int = 0) -> bool:
        """Whether a receiver may take more, for a request that already holds `own_bytes`."""
        free_bytes = self.bytes_max - self.bytes_held + own_bytes
        other_bytes = self._by_receiver.get(_holder(receiver), 0) - own_bytes
        if type(receiver) is tuple:
            other_bytes += self._by_receiver.get(receiver[0], 0)
        return free_bytes > 0 and other_bytes * RECEIVER_SHARE < free_bytes

    def is_over_share(self, receiver: Any) -> bool:
        """Whether a receiver lacks room and holds a part of the budget itself."""
        return receiver in self._by_receiver and not self.has_room(receiver)

    def charge(self, receiver: Any, size: int) -> None:
        """Count bytes until `release` is called with the same arguments. `receiver` may be None."""
        self.bytes_held += size
        if receiver is not None and size > self.small_bytes:
            holder = _holder(receiver)
            self._by_receiver[holder] = self._by_receiver.get(holder, 0) + size

    def release(self, receiver: Any, size: int) -> None:
        self.bytes_held -= size
        if receiver is not None and size > self.small_bytes:
            holder = _holder(receiver)
            self._by_receiver[holder] -= size
            if not self._by_receiver[holder]:
                del self._by_receiver[holder]

    def charge_response(self, receiver: Any, size: int, step: int) -> None:
        """Count a response until it can be sent. The size of a step limits the small ones."""
        if size > self.small_bytes:
            self.charge(receiver, size)
            self.responses.append((step, receiver, size))

    def release_responses(self, synced_step: int) -> None:
        """Stop counting the responses that no longer wait for a commit or a sync."""
        while self.responses and self.responses[0][0] <= synced_step:
            _, receiver, size = self.responses.popleft()
            self.release(receiver, size)

    def set_queued(self, queue: int, sizes: dict[Any, int]) -> None:
        """Replace what is counted for a queue with its current bytes by receiver."""
        for receiver, size in self._queued.get(queue, {}).items():
            self.release(receiver, size)
        for receiver, size in sizes.items():
            self.charge(receiver, size)
        self._queued[queue] = sizes


def _holder(receiver: Any) -> Any:
    """Drop the request number from the (peer, request number) of a forwarded request."""
    return (receiver[0],) if type(receiver) is tuple else receiver
