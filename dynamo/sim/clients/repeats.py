"""Two concurrent puts to a new key, as an application's retry can produce them.

Every response that shows both must report them as identical exactly when both are plain puts of the
same bytes (I14). Unlike other simulated values, these do not identify their write, so they have
their own bucket and the oracle tracks them on disk by put id.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dynamo.client.calls import operations
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.cluster import ring
from dynamo.sim.checkers.history import Write
from dynamo.sim.clients.basic_calls import put
from dynamo.sim.clients.calls import OpaqueCall
from dynamo.sim.clients.workload import BLANK, CODEC, Lane, SimClient

REPEATS_PREFIX = ring.full_key(b"repeats", b"k")
READS = 3
PAUSE_MS_MAX = 200


class UnlabelledCall(OpaqueCall):
    """A put whose value is stored as given."""

    def encode(self, key: Any, value: Any) -> bytes:
        return CODEC + bytes(value)

    def begin_write(self, op: Op) -> Write:
        client = self._client
        write = client.oracle.begin_write(op.key, client.new_uid(), 0, client.world.now_ms)
        write.payload = op.params.payload
        return write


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
