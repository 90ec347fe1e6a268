"""A manually stepped ring in which some nodes appear to run the first release."""

from __future__ import annotations

import msgspec

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.values.crdt import COUNTER, INCREMENT
from tests.support.rings.manual.base import ManualRing

GOSSIP = (m.Gossip, m.Buckets, m.Items)
HOUR_MS = 3_600_000


class MixedReleaseManualRing(ManualRing):
    """A ring in which some nodes omit their release from gossip, as the first release does."""

    def __init__(self, *old: str) -> None:
        self.old = set(old)
        super().__init__(4, gossip_ms=50)

    def _send(self, src, dst, message):
        if src in self.old and type(message) in GOSSIP:
            fields = msgspec.msgpack.decode(frames.pack(message))
            message = frames.unpack(
                msgspec.msgpack.encode(
                    fields[: 1 + type(message).__struct_fields__.index("level")]
                ),
                m.FROM_PEER,
            )
        super()._send(src, dst, message)

    def upgrade(self, *names: str) -> None:
        for name in names:
            self.kill(name)
            self.old.discard(name)
            self.start(name)
        self.run(200)

    def counts(self, via: str, put_id: str, ttl_ms: int = HOUR_MS, attempt: int = 0):
        """Increment a counter with a TTL and return the response."""
        return self.ends(via, COUNTER, [[], INCREMENT, 1], put_id, ttl_ms, attempt)

    def ends(self, via: str, kind: int, change: list, put_id: str, ttl_ms: int, attempt: int = 0):
        self.ttl_ms = ttl_ms
        try:
            return self.update(via, kind, change, put_id=put_id, attempt=attempt)
        finally:
            self.ttl_ms = 0

    ttl_ms = 0

    def _ask(self, via, message, ms):
        if self.ttl_ms:
            message = msgspec.structs.replace(message, ttl_ms=self.ttl_ms)
        return super()._ask(via, message, ms)
