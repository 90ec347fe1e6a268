"""Undecoded access to the keys, payloads and contexts of all buckets, for export and import.

A payload is a codec tag followed by the encoded value (see `codec`). Nothing is decoded, so values
from custom codecs or newer releases pass through unchanged. These reads do not update the client's
read contexts. Only `entry`, `rewrite` and `resolve` obey `always_available`, because bulk jobs
need a quorum.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from dynamo.client.api.blocking import Bucket
from dynamo.client.calls import operations
from dynamo.client.calls.batch import Flow, stream
from dynamo.client.calls.call_context import ReadArgs, WriteArgs
from dynamo.client.calls.responses import Identical, merge_crdt_siblings, response_of, with_degraded
from dynamo.client.calls.results import Entry, Written
from dynamo.client.calls.scan import ScannedKey, ScanWalk
from dynamo.client.calls.scan_cursors import Position
from dynamo.client.causality.context import Context
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.encoding.codec import Coder
from dynamo.client.errors import CodecError
from dynamo.client.options import Level
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.outcomes import rename_option
from dynamo.client.protocol.params import RingParams, StatusParams
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.values.intents import Action


class Stored(NamedTuple):
    """An undecoded value and its expiry in Unix milliseconds, or 0 for none."""

    payload: bytes
    expires_ms: int = 0


class StoredKey(NamedTuple):
    """A key's context and values, newest first. `identical` siblings read as one value."""

    context: bytes
    values: list[Stored]
    identical: bool
    is_lost: bool = False  # the values may be missing or outdated (see `Raw.allow_lost`)

    @classmethod
    def of(cls, response: m.WithValues) -> StoredKey:
        values = [
            Stored(*value[m.VALUE_PAYLOAD : m.VALUE_EXPIRES_MS + 1]) for value in response.values
        ]
        identical, is_lost = getattr(response, "identical", 0), getattr(response, "lost", False)
        return cls(response.context, values, bool(identical), is_lost)

    @staticmethod
    def joined(values: list[Stored]) -> list[Stored]:
        """Merge CRDT siblings of the same type, as a read does."""
        if len(values) < 2:
            return values
        stamped = [[-at, *value] for at, value in enumerate(values)]
        return [Stored(*value[m.VALUE_PAYLOAD :]) for value in merge_crdt_siblings(stamped)]

    @property
    def payloads(self) -> list[bytes]:
        return [value.payload for value in self.values]


class LenientCoder(Coder):
    """A coder for display: a value that needs another codec decodes as {"raw": base64}."""

    __slots__ = ()

    def decode(self, key: Any, payload: bytes) -> Any:
        try:
            return super().decode(key, payload)
        except CodecError:
            return {"raw": b64encode(payload).decode()}


def lenient(bucket: Bucket[Any]) -> Bucket[Any]:
    """Make a bucket decode with `LenientCoder`, and return it."""
    bucket._calls.coder = LenientCoder(cast(Coder, bucket._calls.coder).name)
    return bucket


def _bulk_response(op: Op) -> Any:
    """Return a response, or raise its error without suggesting `always_available`."""
    if op.error is not None:
        rename_option(op.error, "")
    return response_of(op)


class Raw:
    """A wrapper around a client that bypasses its codecs."""

    __slots__ = ("_behind_ms", "_calls", "_driver", "_params", "_read_flags", "_write")

    def __init__(
        self,
        client: Bucket[Any],
        w: Level | None = None,
        durable: bool | None = None,
        sites: Level | None = None,
    ) -> None:
        self._calls = client._calls
        self._driver = client._driver
        self._behind_ms = 0  # how far this machine's clock is behind the ring time
        self._write = WriteArgs(w=w, durable=durable, sites=sites)
        self._params = self._calls.put_params(self._write)
        self._read_flags = 0

    def allow_lost(self) -> None:
        """Make `walk`, `read` and `put` use what is left of a lost range, instead of raising."""
        self._params, self._read_flags = self._params.with_flags(m.ALLOW_LOST), m.ALLOW_LOST

    # --- all keys -----------------------------------------------------------------------------

    def walk(
        self, match: bytes = b"", after: Position | None = None, r: Level | None = None
    ) -> ScanWalk:
        """Start a scan, across buckets, of the full keys that start with `match`.

        With r=1, the scan is partial: it skips replicas that are down.
        """
        return self._calls.scan_full_keys(match, after, r, r in (1, "one"), self._read_flags)

    def fetch(self, walk: ScanWalk) -> list[ScannedKey]:
        """Return the scan's next keys, or [] when it is complete. Raises ScanUnavailable."""
        scanned = list(iter(walk.take, None))
        if not scanned:
            self._driver.run_batch(walk.fetch())
            scanned = list(iter(walk.take, None))
        return scanned

    def fetch_values(self, walk: ScanWalk) -> list[tuple[bytes, m.ScanRow | m.GetOk]]:
        """Like `fetch`, but faster, and with only the full keys and their results."""
        self._driver.run_batch(walk.fetch())
        return walk.take_values()

    # --- single keys --------------------------------------------------------------------------

    def get(self, full: bytes, weight_bytes: int = 0) -> Flow[tuple[bytes, list[bytes]]]:
        """Read a key's context and payloads."""
        held = yield from self.read(full, weight_bytes)
        return held.context, Identical(held.payloads) if held.identical else held.payloads

    def read(self, full: bytes, weight_bytes: int = 0, r: Level | None = None) -> Flow[StoredKey]:
        """Read a key. `weight_bytes` is the caller's memory, counted towards the batch's limit."""
        op = self._calls.get_op(full, self._calls.deadline_ms(), ReadArgs(r), self._read_flags)
        op.size += weight_bytes
        yield op
        return StoredKey.of(_bulk_response(op))

    def put(
        self,
        full: bytes,
        payload: bytes,
        context: bytes | None,
        ttl_ms: int = 0,
        plain: bool = False,
        expires_ms: int = 0,
        flags: int = 0,
    ) -> Flow[m.WithValues]:
        """Replace the versions that `context` covers. With None, add the payload as a sibling.

        `expires_ms` is a Unix time that replaces `ttl_ms`. With the flag IF_SAME, the result is a
        `Conflict` if the key has versions beyond `context`.
        """
        flags |= self._params.flags | (m.PLAIN if plain else 0)
        if expires_ms:
            ttl_ms = max(1, expires_ms - self.wall_ms())
        params = replace(
            self._params, flags=flags, ttl_ms=ttl_ms, payload=payload, expires_ms=expires_ms
        )
        action = Action.IF_SAME if flags & m.IF_SAME else Action.REPLACE
        if context is None:
            action, context = Action.ADD_SIBLING, b""
        op = self._calls.put_op(full, self._calls.deadline_ms(), params, context, action)
        yield op
        response: m.WithValues = _bulk_response(op)
        return response

    def run[T](self, flow: Flow[T]) -> T:
        """Run one flow to completion."""
        result: T = self._driver.run(flow)
        return result

    def entry(self, key: Any) -> tuple[Entry[Any], list[Stored]]:
        """Read a key of the wrapped bucket, and return its siblings both decoded and as stored."""
        calls, began = self._calls, logical_time()
        op = calls.get_op(calls.full_key(key), calls.deadline_ms(), flags=calls.availability)
        op = self._driver.run_op(op)
        entry = operations.entry_of(calls, key, began, op, Entry, calls.context_cache())
        return entry, StoredKey.of(response_of(op)).values

    def rewrite(self, key: Any, value: Stored, context: bytes) -> Written:
        """Write a value to the wrapped bucket with its codec and expiry unchanged."""
        full, flags = self._calls.full_key(key), m.NO_TTL | self._calls.availability
        response = self.run(
            self.put(full, value.payload, context, 0, False, value.expires_ms, flags)
        )
        assert isinstance(response, m.PutOk), "only IF_SAME can cause a conflict"
        siblings = self._calls.decode_all(key, response.values)
        written = None if siblings else Context(response.context)
        fallbacks = dict(response.stand_ins)
        return Written(written, siblings, response.acked, fallbacks, bool(response.degraded))

    def resolve(self, key: Any, value: Any, context: Context) -> Written:
        """Replace the versions in `context` with a new value, and keep their expiry."""
        flow = operations.put_keeping_expiry(self._calls, key, value, context, self._write)
        written, degraded = self.run(with_degraded(flow))
        written.degraded = degraded  # also if only the expiry was read without a quorum
        return written

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds. After `properties`, it is the ring time."""
        return self._calls.clock.wall_ms() + self._behind_ms

    def set_ring_time(self, ring_ms: int) -> None:
        """Make `wall_ms` continue from this time."""
        self._behind_ms = ring_ms - self._calls.clock.wall_ms()

    def properties(self) -> dict[bytes, reports.Bucket]:
        """Return the properties of every bucket that has any, and learn the ring time."""
        op = Op(m.Status, b"", self._calls.deadline_ms(), StatusParams("buckets"))
        reply: reports.Buckets = msgspec.json.decode(response_of(self._driver.run_op(op)).body)
        if ring_ms := reply.get("ring_ms"):
            self.set_ring_time(ring_ms)
        return {bytes.fromhex(bucket["bucket"]): bucket for bucket in reply["buckets"]}

    def newest(self) -> frozenset[bytes]:
        """Return the names of all last-write-wins buckets."""
        return frozenset(
            x for x, held in self.properties().items() if held["conflicts"] == "newest"
        )

    def tag(self) -> str:
        """Return the ring's unique id, which does not depend on its name."""
        response_of(self._driver.run_op(Op(m.Ring, b"", self._calls.deadline_ms(), RingParams())))
        return self._driver.engine.tag.hex()

    def size_limits(self) -> tuple[int, int]:
        """Return the ring's `key_bytes_max` and `value_bytes_max`."""
        op = Op(m.Ring, b"", self._calls.deadline_ms(), RingParams())
        key_bytes_max, value_bytes_max, *_ = response_of(self._driver.run_op(op)).limits
        return key_bytes_max, value_bytes_max

    # --- many ---------------------------------------------------------------------------------

    def stream(
        self,
        flows: Iterable[tuple[Any, Flow[Any]]],
        ended: Callable[[Any, Any, Exception | None], None],
    ) -> None:
        """Run flows concurrently, starting each when the batch has capacity."""
        self._driver.run_batch(stream(flows, ended, self._calls.pacing(), will_write=True))
