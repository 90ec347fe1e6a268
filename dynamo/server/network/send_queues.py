"""Queues for outgoing frames that ZeroMQ cannot accept yet, bounded in bytes and in time.

ZeroMQ's own limit counts messages, a thousand of which can be a gigabyte, and it can silently lose
frames that it has accepted.

  SQ1 Sends never block, and each receiver's backlog is bounded in bytes. Beyond the bound, new
      frames are dropped and counted: requests have deadlines, and older frames matter as much.
      A client's frames count toward the `request_budget`, which normally keeps it below the bound.
  SQ2 Frames expire, so a peer that becomes reachable again does not receive stale messages.
  SQ3 Frames are sent in order.

There is no retransmission. Acknowledgements, deadlines, hinted handoff and anti-entropy cover
losses.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Any

import zmq

from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import value_bytes
from dynamo.core.base.messages import Message

# Batches are split at this size, so that a large value does not delay a probe for long.
BATCH_BYTES = 1 << 20
# Rough size of a message without its payload: header, numbers and key.
OVERHEAD_BYTES = 100
# A larger frame for a client is not copied, and ZeroMQ reports when it has been written.
TRACKED_BYTES = 64 << 10

NOW = int(zmq.DONTWAIT)
MORE_NOW = int(zmq.SNDMORE) | NOW
GONE = zmq.EHOSTUNREACH


# The size of a message's payload. `batches` handles the most frequent kinds; others have none.
_PAYLOAD_SIZE: dict[type[Message], Callable[[Any], int]] = {
    m.Conflict: value_bytes,
    m.RingIs: lambda message: len(message.owners),
    m.StatusIs: lambda message: len(message.body),
    m.Fetched: lambda message: len(message.obj),
    m.ReplicateBatch: lambda message: sum([len(x[1]) + len(x[-1]) for x in message.rows]),
    m.LookupBatch: lambda message: sum([len(x[1]) + 40 for x in message.rows]),
    m.Chunk: lambda message: BATCH_BYTES,  # alone, so that each is acknowledged on its arrival
    m.Forward: lambda message: memoryview(message.request).nbytes,
    m.Forwarded: lambda message: memoryview(message.answer).nbytes,
    m.Keys: lambda message: sum([len(row[0]) + 12 for row in message.rows]),
    m.Leaves: lambda message: 520 * len(message.groups),
    m.KeysAre: lambda message: (
        sum(map(len, message.want))
        + sum([len(storage_key) + len(obj) for storage_key, obj in message.objs])
    ),
}


def batches(messages: list[Message]) -> list[list[Message]]:
    """Split `messages` into lists of about BATCH_BYTES. A larger message gets its own list."""
    if len(messages) == 1:
        return [messages]
    lists = []
    start = size = 0
    for index, message in enumerate(messages):
        message_size = OVERHEAD_BYTES
        if type(message) is m.GetOk or type(message) is m.PutOk:
            for value in message.values:
                message_size += len(value[m.VALUE_PAYLOAD])
        elif type(message) is m.Replicate or type(message) is m.ReplicateOk:
            message_size += len(message.obj)
        elif (payload_size := _PAYLOAD_SIZE.get(type(message))) is not None:
            message_size += payload_size(message)
        if size + message_size > BATCH_BYTES and index > start:
            lists.append(messages[start:index])
            start, size = index, 0
        size += message_size
    return [*lists, messages[start:] if start else messages]


def start_tracking() -> None:
    """Start pyzmq's thread for tracked frames now, because descriptors may be short later."""
    zmq.Frame(b"", track=True, copy=False)


class Backlog:
    """The frames queued for one receiver, oldest first, with their enqueue times."""

    __slots__ = ("bytes_held", "bytes_max", "frames", "hold_ms", "stats")

    def __init__(self, bytes_max: int, hold_ms: int, stats: Counter[str]) -> None:
        self.bytes_max = bytes_max
        self.hold_ms = hold_ms
        self.stats = stats
        self.bytes_held = 0
        self.frames: deque[tuple[int, bytes]] = deque()

    def add(self, frame: bytes, now_ms: int) -> None:
        """Queue a frame, or drop it if the backlog is full (SQ1)."""
        self.expire(now_ms)
        if self.bytes_held + len(frame) > self.bytes_max and self.frames:
            self.stats["frames_dropped_full"] += 1
            return
        self.frames.append((now_ms, frame))
        self.bytes_held += len(frame)

    def expire(self, now_ms: int) -> None:
        """Drop expired frames (SQ2)."""
        while self.frames and now_ms - self.frames[0][0] > self.hold_ms:
            self.pop()
            self.stats["frames_dropped_late"] += 1

    def pop(self) -> None:
        self.bytes_held -= len(self.frames.popleft()[1])

    def clear(self) -> None:
        self.frames.clear()
        self.bytes_held = 0


class PeerQueue:
    """One peer's PUSH socket and backlog."""

    __slots__ = ("backlog", "loss_reported", "name", "since_ms", "socket")

    def __init__(self, name: str, socket: zmq.Socket[bytes], backlog: Backlog) -> None:
        self.name = name
        self.socket = socket
        self.backlog = backlog
        # Whether the core knows of this outage. The loop sets it, and a successful send resets it.
        self.loss_reported = False
        self.since_ms = -1  # roughly when it was opened; -1 until the first check

    def send(self, frame: bytes, now_ms: int) -> bool:
        """Send a frame. Returns False if it was queued or dropped."""
        if not self.backlog.frames:
            try:
                self.socket.send(frame, NOW)
            except zmq.Again:
                pass  # queued below
            else:
                self.loss_reported = False
                return True
        self.backlog.add(frame, now_ms)
        return False

    def retry(self, now_ms: int) -> None:
        """Send queued frames until the socket would block."""
        backlog = self.backlog
        backlog.expire(now_ms)
        while backlog.frames:
            try:
                self.socket.send(backlog.frames[0][1], NOW)
            except zmq.Again:
                return
            backlog.pop()
            self.loss_reported = False


class ClientQueues:
    """The ROUTER socket for clients, with a backlog for each slow client.

    Each backlog is limited to `bytes_max`, and their sum to `total_bytes_max`.
    """

    def __init__(
        self,
        router: zmq.Socket[bytes],
        stats: Counter[str],
        *,
        bytes_max: int,
        total_bytes_max: int,
        hold_ms: int,
    ) -> None:
        self._router = router
        self._stats = stats
        self._bytes_max = bytes_max
        self._total_bytes_max = total_bytes_max
        self._hold_ms = hold_ms
        self.slow: dict[bytes, Backlog] = {}
        self.tracked: list[tuple[bytes, int, Any]] = []  # client, frame size, `MessageTracker`

    def full(self, client: bytes) -> bool:
        """Whether a frame for this client would be dropped, so that encoding can be skipped."""
        backlog = self.slow.get(client)
        return backlog is not None and (
            backlog.bytes_held >= self._bytes_max or self.bytes_held >= self._total_bytes_max
        )

    @property
    def bytes_held(self) -> int:
        return sum(backlog.bytes_held for backlog in self.slow.values())

    def unsent_bytes(self) -> dict[Any, int]:
        """The bytes that each client has in its backlog and in ZeroMQ's queue."""
        self.tracked = [x for x in self.tracked if not x[2].done]
        sizes: dict[Any, int] = {client: x.bytes_held for client, x in self.slow.items()}
        for client, size, _ in self.tracked:
            sizes[client] = sizes.get(client, 0) + size
        return sizes

    def send(self, client: bytes, frame: bytes, now_ms: int) -> None:
        if client not in self.slow:
            sent = self._try_send(client, frame)
            if sent is not None:
                return
            self.slow[client] = Backlog(self._bytes_max, self._hold_ms, self._stats)
        if self.bytes_held + len(frame) > self._total_bytes_max:
            self._stats["frames_dropped_full"] += 1
            return
        self.slow[client].add(frame, now_ms)

    def retry(self, now_ms: int) -> None:
        """Send queued frames, and discard backlogs that are empty or whose client has
        disconnected.
        """
        for client, backlog in list(self.slow.items()):
            backlog.expire(now_ms)
            while backlog.frames:
                sent = self._try_send(client, backlog.frames[0][1])
                if sent is None:
                    break
                if not sent:
                    backlog.clear()
                    break
                backlog.pop()
            if not backlog.frames:
                del self.slow[client]

    def _try_send(self, client: bytes, frame: bytes) -> bool | None:
        """Return True if the frame was sent, False if the client is gone, or None to retry."""
        try:
            self._router.send(client, MORE_NOW)
            if len(frame) <= TRACKED_BYTES:
                self._router.send(frame, NOW)
            else:
                tracker = self._router.send(frame, NOW, False, True)  # without a copy, tracked
                self.tracked.append((client, len(frame), tracker))
        except zmq.Again:
            return None
        except zmq.ZMQError as error:
            if error.errno != GONE:
                raise
            self._stats["clients_gone"] += 1
            return False
        return True
