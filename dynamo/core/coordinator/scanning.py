"""Lists this node's keys in a partition, one page at a time.

    client -> node   SCAN partition match start limit   list the keys after `start`
    node -> client   SCAN_IS keys upto synced           keys in storage order, and a cursor

A page merges object rows and hint rows and lists the keys with a live value. It reflects only this
node: an omitted key may exist elsewhere, and a listed key may have been deleted. The client
therefore queries enough replicas and reads the listed keys. `synced` says whether this node's
omissions count toward R (R4, X1).

A corrupt record is quarantined, as on any read, and the same page reports `synced` 0. So does a
node that does not currently serve reads for the partition. As with GET, the request has no epoch to
check.

A client that can reach only one node (`via=`) names a replica in each SCAN (see `relay`).

Up to `QUEUE_MAX` pages are queued; further requests get OVERLOADED. After handling requests, a step
examines about `STEP_ROWS` rows or `PAGE_BYTES` across all scans, which bounds the delay for gets. A
page of 256 rows of 400 bytes takes 0.7 ms, in memory or in RocksDB.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from heapq import merge
from itertools import groupby
from typing import Any

from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.messages import INVALID, OVERLOADED
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator.relay import RELAYS_MAX as RELAYS_MAX
from dynamo.core.coordinator.relay import Relay
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact

ROWS_MAX = 1_000  # examined per page, whatever the client's limit
STEP_ROWS = 256  # a step starts no further page after examining this many
PAGE_BYTES = 1 << 20  # of rows examined
RESPONSE_BYTES = 256 << 10  # of keys
QUEUE_MAX = 256

Row = tuple[bytes, int, bytes]  # storage key, space, record


class Scanning:
    """Serves SCAN requests from a bounded queue, with bounded work per step."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._store = context.store
        self._turn = context.turn
        self._stats = context.stats
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._relay = context.component(Relay)
        self._visibility = context.component(Visibility)
        self._table = context.component(OwnershipTable)
        self._hints = context.component(Hints)
        self._queue: deque[tuple[Any, m.Scan, int]] = deque()
        self._relay.handlers[m.Scan] = self.on_scan

    def on_scan(self, client: Any, message: m.Scan, sent_at_ms: int) -> None:
        """Queue a scan request or reject it."""
        refusal = self._refusal(message.arc, message.start, message.limit)
        closed = self._cluster.closed
        if closed is not None:
            self._relay.fail(client, message.req, *closed)
        elif refusal:
            self._relay.fail(client, message.req, INVALID, refusal)
        elif self._relay.forward(client, message, sent_at_ms):
            return
        elif len(self._queue) >= QUEUE_MAX:
            text = f"{self._me} has {QUEUE_MAX} scan pages queued"
            self._relay.fail(client, message.req, OVERLOADED, text)
        else:
            wait_ms = min(message.timeout_ms, self._config.timeout_ms_max)
            self._queue.append((client, message, sent_at_ms + wait_ms))

    def _refusal(self, partition: int, start: bytes, limit: int) -> str:
        partitions = self._table.partitions
        if not 0 <= partition < partitions:
            return f"partition {partition} does not exist: the range is 0 to {partitions - 1}"
        low, high = ring.partition_range(partition)
        if start and not low <= start < high:
            return f"scan cursor {start[:8].hex()} is outside partition {partition}"
        if limit < 1:
            return f"the scan page size must be 1 or more, not {limit}"
        return ""

    def run(self) -> None:
        """Serve queued pages, up to this step's limit."""
        queue = self._queue
        if not queue:
            return  # as in nearly every step
        rows = size = 0
        while queue and rows < STEP_ROWS and size < PAGE_BYTES:
            client, message, deadline_ms = queue.popleft()
            if deadline_ms <= self._turn.now_ms:
                self._stats["expired"] += 1
                continue
            examined, read, response = self._page(message)
            rows += examined
            size += read
            if message.groups or not any(map(groups.is_grouped, response.keys)):
                self._relay.respond(client, response)
            else:  # an old export must fail rather than omit them
                text = "the scan includes key groups, which need client 0.4.0 or later"
                self._relay.fail(client, message.req, INVALID, text)
            self._stats["scan_pages"] += 1
        self._stats["scan_rows"] += rows

    def next_due_ms(self) -> int | None:
        """The current time if any page is queued."""
        return self._turn.now_ms if self._queue else None

    # --- one page -----------------------------------------------------------------------------

    def _page(self, request: m.Scan) -> tuple[int, int, m.ScanIs]:
        """Return the response, and the number of rows and bytes examined."""
        partition, start = request.arc, request.start
        low, high = ring.partition_range(partition)
        if groups.is_prefix(head := groups.prefix_of(request.match)):
            first = ring.storage_key(head, self._table.partitions)
            low, high = max(low, first), min(high, first + sort_keys.END)
        limit = min(request.limit, ROWS_MAX)
        keys: list[bytes] = []
        examined = size = key_bytes = 0
        upto = b""
        # Grouped by key, so that a page never ends between a key's object row and its hint row.
        rows = self._rows(start + b"\0" if start else low, high, limit)
        for storage_key, group in groupby(rows, key=_storage_key):
            key = full_key_of(storage_key)
            for _, space, record in group:
                examined += 1
                size += len(record)
                named = bool(keys) and keys[-1] == key
                if (
                    not named
                    and groups.matches(key, request.match)
                    and self.has_live_value(storage_key, space, record)
                ):
                    keys.append(key)
                    key_bytes += len(key)
            limit -= 1
            if limit <= 0 or size >= PAGE_BYTES or key_bytes >= RESPONSE_BYTES:
                upto = storage_key
                break
        return (
            examined,
            size,
            m.ScanIs(request.req, keys, upto, self._stamp(partition), request.node),
        )

    def _rows(self, start: bytes, end: bytes, limit: int) -> Iterator[Row]:
        """Lazily yield object rows and hint rows in key order."""

        def tagged(space: int) -> Iterator[Row]:
            for storage_key, record in self._store.scan(space, start, end, limit):
                yield storage_key, space, record

        return merge(tagged(OBJECTS), tagged(HINTS))

    def has_live_value(self, storage_key: bytes, space: int, record: bytes) -> bool:
        """Whether a reader of this row alone would see a value."""
        if space == HINTS:
            obj = self._hints.peek(storage_key)
        elif intact(storage_key, record):
            obj = record[CHECKSUM_BYTES:]
        else:
            obj = self._replica.obj(storage_key)  # quarantines the record
        return bool(obj) and bool(self._visibility.live_values(dvv.decode(obj)))

    def _stamp(self, partition: int) -> int:
        """Encode the epoch and replica count of a page, or return 0 if it does not count.

        Pages from different epochs must not be combined: a replica that has not heard of a move may
        lack writes that the others have acknowledged since (F1).
        """
        ownership, local = self._table.ownerships[partition], self._table.local(partition)
        is_synced = self._replica.identity.serves_reads(partition)
        if self._me not in local.readers or local.refusal or not is_synced:
            return 0
        return (ownership.ver << 2 | ownership.phase) << 8 | len(local.readers)


def _storage_key(row: Row) -> bytes:
    return row[0]
