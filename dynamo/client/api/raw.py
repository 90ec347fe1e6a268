"""Undecoded access to the keys, payloads and contexts of all buckets, for export and import.

A payload is a codec tag followed by the encoded value (see `codec`). Nothing is decoded, so values
from custom codecs or newer releases pass through unchanged. These reads do not update the client's
read contexts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from dynamo.client.api.blocking import Bucket
from dynamo.client.calls.answers import Identical, answered
from dynamo.client.calls.batch import Flow, stream
from dynamo.client.calls.scan import Found, Position, Walk
from dynamo.client.options import Level
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m


class Raw:
    """A wrapper around a client that bypasses its codecs."""

    __slots__ = ("_bucket", "_core", "_options")

    def __init__(self, client: Bucket[Any]) -> None:
        self._bucket = client
        self._core = client._core
        self._options = client._options

    # --- all keys -----------------------------------------------------------------------------

    def walk(
        self, match: bytes = b"", after: Position | None = None, r: Level | None = None
    ) -> Walk:
        """Start a scan, across buckets, of the full keys that start with `match`.

        With r=1, the scan is partial: it skips replicas that are down.
        """
        return self._bucket._walk_from(match, after, r, partial=r in (1, "one"))

    def fetch(self, walk: Walk) -> list[Found]:
        """Return the scan's next keys, or [] when it is complete. Raises ScanUnavailable."""
        found = list(iter(walk.take, None))
        if not found:
            self._core.run_batch(walk.fetch())
            found = list(iter(walk.take, None))
        return found

    # --- single keys --------------------------------------------------------------------------

    def get(self, full: bytes, weight_bytes: int = 0) -> Flow[tuple[bytes, list[bytes]]]:
        """Read a key's context and payloads.

        `weight_bytes` is extra memory held by the caller, counted towards the batch's limit.
        """
        bucket = self._bucket
        op = bucket._get_op(full, bucket._until(None), None, None, None)
        op.size += weight_bytes
        yield op
        answer: m.GetOk = answered(op)
        payloads = [value[m.VALUE_PAYLOAD] for value in answer.values]
        return answer.context, Identical(payloads) if answer.identical else payloads

    def put(
        self,
        full: bytes,
        payload: bytes,
        context: bytes | None,
        ttl_ms: int = 0,
        plain: bool = False,
    ) -> Flow[None]:
        """Replace the versions that `context` covers. With None, add the payload as a sibling."""
        bucket = self._bucket
        tail = (
            *bucket._put_tail(None, None, None, None, None, m.PLAIN if plain else 0)[:3],
            ttl_ms,
            payload,
        )
        mode = m.BLIND if context is None else m.CAUSAL
        op = Op(
            m.Put, full, bucket._until(None), tail,
            mode=mode, context=context or b"", tries=self._options.tries,
        )  # fmt: skip
        yield op
        answered(op)

    def newest(self) -> frozenset[bytes]:
        """Return the names of all last-write-wins buckets."""
        answer = answered(self._core.one(Op(m.Status, b"", self._until(), ("buckets",))))
        held = msgspec.json.decode(answer.body)["buckets"]
        return frozenset(bytes.fromhex(b["bucket"]) for b in held if b["conflicts"] == "newest")

    def tag(self) -> str:
        """Return the ring's unique id, which does not depend on its name."""
        answered(self._core.one(Op(m.Ring, b"", self._until(), (0,))))
        return self._core.engine.tag.hex()

    def _until(self) -> int:
        return self._bucket._until(None)

    # --- many ---------------------------------------------------------------------------------

    def stream(
        self,
        flows: Iterable[tuple[Any, Flow[Any]]],
        ended: Callable[[Any, Any, Exception | None], None],
    ) -> None:
        """Run flows concurrently, starting each when the batch has capacity."""
        self._core.run_batch(stream(flows, ended, self._options))
