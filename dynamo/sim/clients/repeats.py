"""Two concurrent puts to a new key, as an application's retry can produce them.

Every response that shows both must report them as identical exactly when both are plain puts of the
same bytes (I14). Unlike other simulated values, these do not identify their write, so they have
their own bucket and the oracle tracks them on disk by put id.

After a put has timed out, its caller's next put may replace that value, but not an equal one of
another process (I35).
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

from dynamo.client.calls import operations
from dynamo.client.calls.responses import ValuesResponse
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.checkers.history import Seen, Write, bits_of
from dynamo.sim.clients.basic_calls import put
from dynamo.sim.clients.calls import OpaqueCall
from dynamo.sim.clients.workload import BLANK, CODEC, Lane, SimClient

REPEATS_PREFIX = ring.full_key(b"repeats", b"k")
READS = 3
PAUSE_MS_MAX = 200
SHORT_TIMEOUT_MS_MAX = 10


class UnlabelledCall(OpaqueCall):
    """A put whose value is stored as given."""

    def encode(self, key: Any, value: Any) -> bytes:
        return CODEC + bytes(value)

    def begin_write(self, op: Op) -> Write:
        client = self._client
        uid, now_ms = client.new_uid(), client.world.now_ms
        write = client.oracle.begin_write(op.key, uid, self.replaced_by(op), now_ms)
        write.payload = op.params.payload
        return write

    def replaced_by(self, op: Op) -> Seen:
        """Only the second put of a call has a context, which is that of the first's response."""
        if not op.context:
            return 0
        return bits_of(self.listed_writes(self.ops[0].response))

    def listed_writes(self, response: ValuesResponse) -> list[Write]:
        world = self._client.world
        put_ids = response.put_ids if isinstance(response, m.PutOk) else None
        return [world.oracle.writes[world.uids[put_id]] for put_id in put_ids or ()]


def retry(client: SimClient) -> Lane:
    """Write a key again after a timeout. Another process may have put the same value meanwhile."""
    rng, key = client.rng, REPEATS_PREFIX + client.new_uid().encode()
    short_timeout = replace(client.profile, timeout_ms=rng.randint(1, SHORT_TIMEOUT_MS_MAX))
    yield from put(client, key, BLANK, b"first", call=UnlabelledCall(client, short_timeout))
    if rng.random() < 0.5:
        other = UnlabelledCall.new(client, is_separate=True)
        yield from put(client, key, BLANK, b"first", call=other)
    yield from put(client, key, BLANK, b"second", call=UnlabelledCall.new(client))


def repeat(client: SimClient) -> Lane:
    """Write a key twice, then read it several times while faults and repairs continue."""
    rng, key = client.rng, REPEATS_PREFIX + client.new_uid().encode()
    bases = [None if rng.random() < 0.75 else BLANK for _ in range(2)]  # a context is not plain
    values = [b"first", b"first" if rng.random() < 0.75 else b"second"]
    for basis, value in zip(bases, values, strict=True):
        call = UnlabelledCall.new(client, is_separate=True)
        yield from put(client, key, basis, value, call=call)
    expected = values[0] == values[1] and not any(bases)
    for _ in range(READS):
        read = OpaqueCall.new(client, is_separate=True)
        with suppress(DynamoError):
            entry = yield from read.run(operations.read(read.calls, key))
            if len(entry.siblings) > 1:
                mark = "identical puts read as one" if expected else "distinct puts read"
                client.world.mark(mark)
                if entry.conflict == expected:
                    wrong = "a conflict" if expected else "one value"
                    text = f"{read.ops[0].coordinator} reported two puts as {wrong}"
                    client.oracle.accuse("I14", key, text)
        yield 1 + rng.randrange(PAUSE_MS_MAX)
        if client.world.now_ms >= client.until_ms:
            return
