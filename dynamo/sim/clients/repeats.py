"""Two concurrent puts to a new key, as an application's retry can produce them.

Every response that shows both must report them as identical exactly when both are plain puts of the
same bytes (I14). Unlike other simulated values, these do not identify their write, so they have
their own bucket and the oracle tracks them on disk by put id.
"""

from __future__ import annotations

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.clients.workload import BLANK, Lane, SimClient

REPEATS_PREFIX = ring.full_key(b"repeats", b"k")
READS = 3
PAUSE_MS_MAX = 200


def repeat(client: SimClient) -> Lane:
    """Write a key twice, then read it several times while faults and repairs continue."""
    rng, key = client.rng, REPEATS_PREFIX + client.new_uid().encode()
    marks = [m.PLAIN if rng.random() < 0.75 else 0 for _ in range(2)]
    is_equal = rng.random() < 0.75
    payload = b""
    for mark in marks:
        op, write, _ = client.prepare(key, BLANK, m.BLIND, False, b"", None)
        payload = write.payload = payload if payload and is_equal else op.params.payload
        op.params = replace(op.params, flags=op.flags | mark, payload=payload)
        yield [op]
        if op.response is not None:
            op.response = replace(op.response, values=[])  # the oracle cannot tell these apart
        client.on_written(op, write, False)
    expected = is_equal and all(marks)
    for _ in range(READS):
        op = client.reading(key, client.levels(), m.SLOPPY if client.habit.sloppy else 0)
        yield [op]
        if op.response is not None and len(op.response.values) > 1:
            client.world.mark("identical puts read as one" if expected else "distinct puts read")
            if bool(op.response.identical) != expected:
                wrong = "a conflict" if expected else "one value"
                client.oracle.accuse("I14", key, f"{op.coordinator} reported two puts as {wrong}")
        yield 1 + rng.randrange(PAUSE_MS_MAX)
        if client.world.now_ms >= client.until_ms:
            return
