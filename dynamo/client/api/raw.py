"""Keys and values as they are stored, for tools that move them: all buckets, payloads, contexts.

A *payload* is a codec's tag byte and its bytes (see `codec`). Nothing is decoded here, so what a
codec of users has written, or a newer version of this one, passes through unharmed. What is read
here counts as seen by nobody: the client's memory is left alone.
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
    """A client, seen from below its codecs."""

    __slots__ = ("_bucket", "_core", "_options")

    def __init__(self, client: Bucket[Any]) -> None:
        self._bucket = client
        self._core = client._core
        self._options = client._options

    # --- all keys -----------------------------------------------------------------------------

    def walk(
        self, match: bytes = b"", after: Position | None = None, r: Level | None = None
    ) -> Walk:
        """A scan of all full keys that begin with `match`, through all buckets.

        People who say r=1 want what is left, where nodes are away.
        """
        return self._bucket._walk_from(match, after, r, partial=r in (1, "one"))

    def fetch(self, walk: Walk) -> list[Found]:
        """The next keys of a walk; none when it is complete. Raises ScanUnavailable."""
        found = list(iter(walk.take, None))
        if not found:
            self._core.run_batch(walk.fetch())
            found = list(iter(walk.take, None))
        return found

    # --- single keys --------------------------------------------------------------------------

    def get(self, full: bytes, weight_bytes: int = 0) -> Flow[tuple[bytes, list[bytes]]]:
        """The context and the payloads of a key.

        `weight_bytes`: what else its caller holds in memory meanwhile, so that the batch counts it.
        """
        bucket = self._bucket
        op = bucket._get_op(full, bucket._until(None), None, None, None)
        op.size += weight_bytes
        yield op
        answer: m.GetOk = answered(op)
        payloads = [value[1] for value in answer.values]
        return answer.context, Identical(payloads) if answer.identical else payloads

    def put(
        self,
        full: bytes,
        payload: bytes,
        context: bytes | None,
        ttl_ms: int = 0,
        plain: bool = False,
    ) -> Flow[None]:
        """Write a payload over what `context` covers; None: beside whatever is there."""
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
        """The names of all buckets in which the last write holds."""
        answer = answered(self._core.one(Op(m.Status, b"", self._until(), ("buckets",))))
        held = msgspec.json.decode(answer.body)["buckets"]
        return frozenset(bytes.fromhex(b["bucket"]) for b in held if b["conflicts"] == "newest")

    def tag(self) -> str:
        """What tells this ring from all others, whatever they are called."""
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
        """Carry flows out side by side, begun as there is room."""
        self._core.run_batch(stream(flows, ended, self._options))
