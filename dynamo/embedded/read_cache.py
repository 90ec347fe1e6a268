"""A client's cache of get responses from a one-node ring. `server.cache_table` keeps it exact.

It holds encoded values, which every hit decodes again, so callers cannot change them.

There is no lock, so signal handlers can use it too. Entries are immutable and validated on every
hit, and `_keep` contains no call or loop at which the interpreter could switch threads.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from dynamo.client.calls.batch import Key
from dynamo.client.calls.call_context import CallContext
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.deadlines import now_ms
from dynamo.client.options import Options
from dynamo.client.origin import notify_on_fork
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams
from dynamo.client.protocol.wheel import NEVER_MS
from dynamo.core.base import messages as m
from dynamo.embedded.layout import HOST
from dynamo.server.cache_table import TableReader, port_of

with suppress(ImportError):  # Windows can import this module, but runs no node
    from time import CLOCK_REALTIME, clock_gettime_ns

# The memory of an entry and of each of its values, apart from the key, context and payloads.
ENTRY_BYTES, VALUE_BYTES = 600, 200


class CachedResponse(msgspec.Struct, frozen=True, gc=False):
    """A response, and the conditions under which the node would repeat it."""

    token: bytes
    levels: tuple[int, int, int]  # r, pr and sites. The node rejects some combinations
    received_ms: int  # Unix time. If the clock is set back, the node shows expired values again
    expires_ms: int  # of the first value to expire
    context: bytes
    values: tuple[tuple[Any, ...], ...]
    identical: int
    expiry_origin: int
    node: str
    size: int


class ReadCache:
    """Responses by full key, in two generations that each have half of `bytes_max`."""

    def __init__(self, table: Path, bytes_max: int) -> None:
        self.table = TableReader(table)
        self._generation_bytes_max = bytes_max // 2
        self.hits = self.misses = 0
        self._clear()
        notify_on_fork(self)

    def _clear(self) -> None:
        self._new: dict[bytes, CachedResponse] = {}
        self._old: dict[bytes, CachedResponse] = {}
        self._new_bytes = self._old_bytes = 0

    def forked(self) -> None:
        """Start again in a forked child, as the client's other metrics do."""
        self.hits = self.misses = 0
        self._clear()
        self.table.close()

    def close(self) -> None:
        """Drop all entries, and accept no more."""
        self._generation_bytes_max = 0
        self._clear()
        self.table.close()

    @property
    def size(self) -> int:
        """The memory in use, in bytes."""
        return self._new_bytes + self._old_bytes

    def lookup(self, key: bytes, read: GetParams | Options, at_ms: int) -> CachedResponse | None:
        """Return the response that the node would give now, if it is cached."""
        entry = self._new.get(key) or self._old.get(key)
        if (
            entry is None
            or entry.token != self.table.token(key, at_ms)
            or entry.levels != (read.r, read.pr, read.sites)
            or not entry.received_ms <= clock_gettime_ns(CLOCK_REALTIME) // 10**6 < entry.expires_ms
        ):
            return None
        if key not in self._new:
            self._keep(key, entry)
        return entry

    def get(self, calls: CallContext, key: Key, default: Any, records: bool) -> tuple[Any] | None:
        """Serve a plain `get` without the cost of `operations.get`. Return None if that must run.

        Unless `records` is set, the caller's next write is not based on this read.
        """
        full, began, at_ms = calls.full_key(key), logical_time(), now_ms()
        entry = self.lookup(full, calls.options, at_ms)
        if entry is None or calls.session is not None or calls.deadline_ms() <= at_ms:
            return None
        context, values = entry.context, entry.values
        if len(values) > 1:
            return None
        self.hits += 1
        contexts = calls.context_cache() if records else None
        if contexts is None or not contexts.updates_shared:
            calls.callers.shared.record_context(full, context, len(values))
        value = calls.coder.decode(key, values[0][m.VALUE_PAYLOAD]) if values else default
        if contexts is not None:
            contexts.read(full, began, context)
        return (value,)

    def record(self, op: Op, token: bytes) -> None:
        """Cache a finished get's response. `token` was read before the get was sent."""
        response = op.response
        if not token or response is None or response.degraded:
            return
        if {node.address for node in op.asked} != {f"{HOST}:{port_of(token)}"}:
            return  # the table belongs to another ring, which has taken over the directory
        values = tuple(map(tuple, response.values))
        expiries = [x[m.VALUE_EXPIRES_MS] for x in values if len(x) > m.VALUE_EXPIRES_MS]
        size = ENTRY_BYTES + len(op.key) + len(response.context)
        size += sum(VALUE_BYTES + len(value[m.VALUE_PAYLOAD]) for value in values)
        entry = CachedResponse(
            token,
            (op.params.r, op.params.pr, op.params.sites),
            clock_gettime_ns(CLOCK_REALTIME) // 10**6,
            min(expiries, default=NEVER_MS),
            response.context,
            values,
            response.identical,
            response.expiry_origin,
            op.coordinator,
            size,
        )
        self._keep(op.key, entry)

    def _keep(self, key: bytes, entry: CachedResponse) -> None:
        """Add an entry unless it is too large. If the new generation is full, drop the old one."""
        if entry.size > self._generation_bytes_max:
            return
        if key in self._new:
            self._new_bytes -= self._new[key].size
            del self._new[key]
        if self._new_bytes + entry.size > self._generation_bytes_max:
            self._old, self._old_bytes = self._new, self._new_bytes
            self._new, self._new_bytes = {}, 0
        self._new[key] = entry
        self._new_bytes += entry.size
