"""Holds a message until threads have read its rows, so that no step waits for a slow disk.

    inbox ──▶ are its rows in memory? ── yes ─────────────────────────▶ step
                        no ──▶ held while threads read them ──▶ a later step

This only delays messages, as a network can. The step reads its rows as usual, so a row that was not
prefetched costs time but not correctness. On a fast disk, nothing here runs (see `read_speed`).

Messages overtake each other only where their order does not matter:

    requests for one key   keep their order, whoever sent them. A put that follows a replica's
                           write thus replaces it, instead of becoming a sibling.
    `UNORDERED` kinds      never wait: probes, responses to operations, and ownership records,
                           which must precede the retry that follows them.
    any other message      waits for all earlier ones of its sender. A repair thus compares its
                           trees after the rows that it pushed, and a scan follows earlier puts.

A held message keeps its deadline. While the disk is behind, further client requests that need it
are rejected as overloaded. Peer messages are never rejected: at the bounds, the loop waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.batch_messages import expand
from dynamo.core.base.frames import unpack
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.base.spaces import DUE, HINTS, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.coordinator.forwarding import FORWARDED
from dynamo.core.node import Node
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.prefetched_rows import SUBMITTED_MAX, UNCACHED

HELD_MAX, HELD_BYTES_MAX = 4_096, 128 << 20  # clients may use half of each
# The disk is behind once a request has waited this long for it. A client's first attempt lasts a
# third of its timeout.
BEHIND_MS = 150
CLIENT_RESERVE = 4  # requests that a client may have held even then, so that none is starved
READS_PER_MESSAGE = 8  # at a time, so that a page of a repair leaves threads for requests
# Peers are told only of reads this slow. Those whose rows are cached have nothing to compare with,
# so they would otherwise avoid a node with a healthy hard disk.
FAILING_READ_US = 25_000

KEYED: m.Kinds = frozenset((m.Put, m.Get, m.Replicate, m.Fetch, m.AskId, m.AskIdUnlessSame))
BATCHES: m.Kinds = frozenset((m.ReplicateBatch, m.LookupBatch))
UNORDERED: m.Kinds = frozenset(
    (
        *(m.Ping, m.Pong, m.PingFor, m.PongFor, m.Claim, m.Ring, m.Status, m.Change),
        *(m.ReplicateOk, m.Fetched, m.IdIs, m.Forwarded, m.ListRange, m.RangeListed),
        *(m.BatchOk, m.SameRows, m.Chunk, m.ChunkOk, m.Busy),
        *(m.RelayScan, m.RelayedScan, m.Refused, m.Goal, m.Register),
    )
)

Incoming = tuple[Any, Any, int]  # sender, message, sent_at_ms
RowKey = tuple[int, bytes]  # space, key


class Held:
    """A message, and the rows that it needs."""

    __slots__ = ("incoming", "key", "reading", "rows", "since_ms", "size", "writes")

    def __init__(self, incoming: Incoming, now_ms: int) -> None:
        self.incoming = incoming
        self.since_ms = now_ms
        self.key: bytes | None = None  # the full key, if the message is a request for one
        self.rows: deque[RowKey] = deque()  # those that have not been looked up yet
        self.reading = 0
        self.writes = True
        self.size = 0


class Prefetcher:
    """The messages that wait for their rows, or for earlier messages."""

    def __init__(self, node: Node, store: DiskStore) -> None:
        self._node = node
        self._store = store
        self._speed = store.read_speed
        self._blocked_reads = 0  # as last reported
        self._held: list[Held] = []
        self.held_bytes = 0
        self._keys: set[bytes] = set()  # of the held requests
        self._counts: dict[Any, int] = {}  # sender -> its held messages
        self.descriptor = store.readers.descriptor  # signals the end of a read
        self.is_active = self._speed.is_slow  # messages must pass through `ready`
        self._speed.on_slow = self._activate
        node.router.hold_message = self._hold

    def _activate(self) -> None:
        """Take over, even in the middle of a step. Its remaining messages have not been seen."""
        if not self.is_active:
            self.is_active = self._node.turn.offers_inbox = True

    def must_wait(self, request: m.Get) -> bool:
        """Whether a direct read cannot be served now, between two steps."""
        storage_key = ring.storage_key(request.key, self._node.config.partitions)
        return request.key in self._keys or self._store.peek(OBJECTS, storage_key) is UNCACHED

    def ready(self, inbox: list[Incoming], rejected: list[Incoming], now_ms: int) -> list[Incoming]:
        """Return the messages for this step, from those that were held and from `inbox`.

        Client requests for which there is no room are added to `rejected`.
        """
        self._node.turn.offers_inbox = False
        self._store.prefetched.evict()
        self._store.readers.finish()
        self._report_speed(now_ms)
        # A node that is about to stop holds nothing, so that each request gets its response.
        is_serving = self._node.cluster.closed is None
        ready = self._release(wait=not is_serving)
        has_rows = self._store.prefetched.is_used or self._store.readers.unfinished > 0
        self.is_active = self._speed.is_slow or has_rows
        if not is_serving or not (self._speed.is_slow or self._held):
            return ready + inbox
        is_behind = self._is_behind(now_ms)
        for incoming in _without_batches(inbox):
            if type(incoming[1]) in UNORDERED:
                ready.append(incoming)
                continue
            held = self._describe(incoming, now_ms)
            if type(incoming[0]) is bytes and not self._has_room(held, is_behind):
                rejected.append(incoming)
                continue
            self._read_rows(held)
            if not self._keep_if_waiting(held):
                ready.append(incoming)
        if len(self._held) > HELD_MAX or self.held_bytes > HELD_BYTES_MAX:
            ready += self._release(wait=True)
        return ready

    def _hold(self, incoming: Incoming) -> bool:
        """Take a message from a running step, if it has to wait."""
        is_serving = self._node.cluster.closed is None
        if not self.is_active or not is_serving or type(incoming[1]) in UNORDERED:
            return False
        if type(incoming[1]) in BATCHES:
            return False  # the node offers its rows one by one
        held = self._describe(incoming, self._node.turn.now_ms)
        self._read_rows(held)
        return self._keep_if_waiting(held)

    def _report_speed(self, now_ms: int) -> None:
        """Update the statistics, and let peers notice a disk that is much slower than theirs."""
        stats, speed = self._node.stats, self._speed
        stats["background_reads"] = self._store.prefetched.reads
        if self._blocked_reads != speed.blocked_reads and speed.read_us >= FAILING_READ_US:
            self._blocked_reads = speed.blocked_reads
            self._node.step_times.record_slow_read(speed.read_us, now_ms)

    # --- order ------------------------------------------------------------------------------------

    def _release(self, wait: bool) -> list[Incoming]:
        """Return the held messages that may run now. With `wait`, that is all of them."""
        readers = self._store.readers
        while wait and any(held.reading for held in self._held):
            self._store.prefetched.trim()
            readers.wait()
            readers.finish()
        waiting, self._held = self._held, []
        self.held_bytes, self._keys, self._counts = 0, set(), {}
        return [held.incoming for held in waiting if not self._keep_if_waiting(held)]

    def _keep_if_waiting(self, held: Held) -> bool:
        """Hold a message that waits for a row or an earlier message. Return whether it does."""
        if not held.reading and not self._follows_held(held):
            return False
        sender = held.incoming[0]
        self._held.append(held)
        self.held_bytes += held.size
        self._counts[sender] = self._counts.get(sender, 0) + 1
        if held.key is not None:
            self._keys.add(held.key)
        return True

    def _follows_held(self, held: Held) -> bool:
        return held.incoming[0] in self._counts if held.key is None else held.key in self._keys

    # --- bounds -----------------------------------------------------------------------------------

    def _is_behind(self, now_ms: int) -> bool:
        """Whether reads are queuing for threads, and a request has waited too long."""
        if len(self._keys) <= SUBMITTED_MAX:
            return False
        oldest = next(held for held in self._held if held.key is not None)
        return now_ms - oldest.since_ms > BEHIND_MS

    def _has_room(self, held: Held, is_behind: bool) -> bool:
        """Whether a client's request may be held, or does not have to be."""
        is_full = 2 * len(self._held) >= HELD_MAX or 2 * self.held_bytes >= HELD_BYTES_MAX
        count = self._counts.get(held.incoming[0], 0)
        if not is_full and (not is_behind or count < CLIENT_RESERVE or held.key is None):
            return True
        is_cached = all(self._store.peek(*row) is not UNCACHED for row in held.rows)
        return is_cached and not self._follows_held(held)

    # --- rows -------------------------------------------------------------------------------------

    def _describe(self, incoming: Incoming, now_ms: int) -> Held:
        """Find a message's key, size and rows. The step rejects a malformed one."""
        _, message, sent_at_ms = incoming
        held = Held(incoming, now_ms)
        if type(message) is m.Forward:
            try:
                message = unpack(message.request, FORWARDED)
            except Malformed:
                return held
        if type(message) in KEYED:
            held.key, held.size = message.key, len(message.key) + len(_value(message))
            held.writes = type(message) in (m.Put, m.Replicate)
            held.rows += self._rows_of_request(message, held.writes)
        else:
            for fields in _listed_rows(message):
                if type(fields) is list and fields and type(fields[0]) is bytes:
                    held.rows.append((OBJECTS, fields[0]))
                    held.size += sum(len(field) for field in fields if type(field) is bytes)
        has_expired = isinstance(message, m.Request) and sent_at_ms + message.timeout_ms <= now_ms
        if has_expired or not self._speed.is_slow:
            held.rows.clear()
        return held

    def _rows_of_request(self, request: Any, writes: bool) -> list[RowKey]:
        node = self._node
        storage_key = ring.storage_key(request.key, node.config.partitions)
        is_replica = node.name in node.table.writers(partition_of_storage_key(storage_key))
        rows = [(OBJECTS, storage_key)] if is_replica else []
        if (writes or not is_replica) and not node.hints.empty:
            rows.append((HINTS, storage_key))
        return rows

    def _read_rows(self, held: Held) -> None:
        """Begin to read the next of a message's rows that are not in memory."""
        while held.rows and held.reading < READS_PER_MESSAGE:
            row = held.rows.popleft()
            record = self._store.peek(*row)
            if record is not UNCACHED:
                self._add_index_entries(held, row, record)
            elif self._store.prefetch(*row, partial(self._on_row, held, row)):
                held.reading += 1

    def _on_row(self, held: Held, row: RowKey) -> None:
        held.reading -= 1
        if held.writes and (record := self._store.peek(*row)) is not UNCACHED:
            self._add_index_entries(held, row, record)
        self._read_rows(held)

    def _add_index_entries(self, held: Held, row: RowKey, record: bytes | None) -> None:
        """Add the entries of the expiry index that a write to this row would read."""
        space, storage_key = row
        index = self._node.replica.expiry_index
        if record and held.writes and space == OBJECTS and not index.is_empty:
            with suppress(Malformed):
                held.rows += [(DUE, key) for key in index.counted_entries(storage_key, record)]


def _without_batches(inbox: list[Incoming]) -> Iterator[Incoming]:
    """Replace each batch by its messages, which wait for their own rows."""
    for incoming in inbox:
        sender, message, sent_at_ms = incoming
        if type(message) in BATCHES:
            yield from [(sender, each, sent_at_ms) for each in expand(message)]
        else:
            yield incoming


def _value(request: Message) -> bytes:
    if type(request) is m.Put:
        return request.value
    return request.obj if type(request) is m.Replicate else b""


def _listed_rows(message: Message) -> list[Any]:
    """The rows that a message of the background work names, each as [storage key, ...]."""
    if type(message) is m.KeysAre:
        return message.objs + [[storage_key] for storage_key in message.want]
    if type(message) is m.Offer:
        return message.objs + message.rows
    if type(message) is m.AskDeleted:
        return [[storage_key] for storage_key in message.keys]
    return message.rows if type(message) is m.Bury else []
