"""Calls of one client that compete for a new key.

fan_out  read a key, and put or add it from several threads, or tasks of one request, in waves
contend  `modify` a last-write-wins key, in calls that have little time left while others write it
flood    put such a key far more often than once per millisecond
"""

from __future__ import annotations

from contextlib import suppress

from dynamo.client.calls import conditional
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.causality.context import AUTO
from dynamo.client.errors import DynamoError
from dynamo.core.cluster import ring
from dynamo.sim.checkers import lww
from dynamo.sim.clients.basic_calls import get, put
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.modifying import ModifyCall, add_by_modify
from dynamo.sim.clients.updates import LastWriteCall
from dynamo.sim.clients.workload import Lane, SimClient

WAVES, CALLERS, START_MS_MAX, WAVE_MS_MAX = 3, 3, 10, 40
COMPETING_PUTS = 6
FLOOD_PUTS, FLOOD_PUTS_PER_MS = 200, 20  # enough to gain more than the tolerance of ring time


class LastWriteModify(LastWriteCall, ModifyCall):
    """A `modify` with a merge function in the last-write-wins bucket."""


def fan_out(client: SimClient) -> Lane:
    """The reader puts last. Sometimes another process adds a value, which must be kept."""
    rng, key = client.rng, ring.full_key(b"sim", f"fan-{client.new_uid()}".encode())
    if (yield from get(client, key)) is None:
        return
    if rng.random() < 0.5:
        yield from _put_blindly(client, key, 1)
    elif not client.profile.cached_keys:  # otherwise the client may have forgotten the read
        client.fork(_add(client, key), 0)

    def worker() -> Lane:
        yield from put(client, key, AUTO)

    for _ in range(WAVES):
        if client.world.now_ms + WAVE_MS_MAX >= client.until_ms:
            return
        for _ in range(CALLERS):
            client.fork(worker(), rng.randrange(START_MS_MAX))
        yield 1 + rng.randrange(WAVE_MS_MAX)
    yield from worker()


def _add(client: SimClient, key: bytes) -> Lane:
    call = ObservedCall.new(client)
    call.is_add = True
    with suppress(DynamoError):
        if (yield from call.run(conditional.add(call.calls, key, [], WriteArgs()))):
            client.world.mark("add beside overlapping puts")


def contend(client: SimClient) -> Lane:
    """The calls stall after their reads, so that a CONFLICT leaves them one last attempt."""
    key = ring.full_key(lww.BUCKET, client.new_uid().encode())
    stall_ms = client.profile.timeout_ms * 3 // 4
    if client.world.now_ms + stall_ms >= client.until_ms:
        return
    lww.lww_checker(client.world).look()
    for _ in range(CALLERS):
        call = LastWriteModify(client)
        call.stall_ms = stall_ms
        client.fork(add_by_modify(client, key, call), 0)
    yield stall_ms
    yield from _put_blindly(client, key, COMPETING_PUTS)


def flood(client: SimClient) -> Lane:
    key = ring.full_key(lww.BUCKET, client.new_uid().encode())
    for number in range(1, FLOOD_PUTS):
        client.fork(_put_blindly(client, key, 1), number // FLOOD_PUTS_PER_MS)
    yield from _put_blindly(client, key, 1)


def _put_blindly(client: SimClient, key: bytes, count: int) -> Lane:
    for _ in range(count):
        yield from put(client, key, None, [], call=ObservedCall.new(client, is_separate=True))
