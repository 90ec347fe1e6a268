"""Several workers miss one key and fill it at once, so that their puts share their replication.

The oracle checks puts with distinct values as usual. A response omits equal payloads, which do not
identify their write, so for those this module checks what the client has restored (I14).
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.clients.basic_calls import get, put
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.client_profiles import Levels
from dynamo.sim.clients.repeats import REPEATS_PREFIX, UnlabelledCall
from dynamo.sim.clients.workload import BLANK, CODEC, Lane, SimClient

WORKERS = 5
KEYS = [ring.full_key(b"sim", b"stampede%d" % i) for i in range(4)]
EQUAL_VALUES = (b"first", b"second")


def stampede(client: SimClient) -> Lane:
    """Read a key, and replace what was read with several concurrent puts."""
    if client.rng.random() < 0.2:
        key = REPEATS_PREFIX + client.new_uid().encode()
        for _ in range(WORKERS):
            client.fork(_put_equal_value(client, key), 0)
        return
    key = client.rng.choice(KEYS)
    known = yield from get(client, key)
    if known is None:
        return

    def worker(levels: Levels | None) -> Lane:
        call = ObservedCall.new(client, levels, is_separate=True)
        yield from put(client, key, known, [], call=call)

    for _ in range(WORKERS):
        client.fork(worker(Levels(w=m.ALL) if client.rng.random() < 0.2 else None), 0)


def _put_equal_value(client: SimClient, key: bytes) -> Lane:
    call, value = UnlabelledCall.new(client, is_separate=True), client.rng.choice(EQUAL_VALUES)
    yield from put(client, key, BLANK, value, call=call)
    response = call.ops[0].response
    if isinstance(response, m.PutOk) and response.sources:
        client.world.mark("equal payloads omitted")
        payloads = {payload.removeprefix(CODEC) for _, payload, *_ in response.values}
        if not payloads.issubset(EQUAL_VALUES):
            client.oracle.accuse("I14", key, f"a PUT_OK lists the values {sorted(payloads)}")
