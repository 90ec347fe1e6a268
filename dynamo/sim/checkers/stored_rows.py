"""Reads and compares the rows on simulated disks, for checkers and timelines."""

from __future__ import annotations

from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint, intact
from dynamo.sim.checkers.convergence import is_synced
from dynamo.sim.checkers.world_view import WorldState
from dynamo.sim.hardware.machine import Host

CLOCKS_MAX = 4_096

_clocks: dict[bytes, dvv.Clock] = {}


def clock_of(obj: bytes) -> dvv.Clock:
    """A cached `dvv.decode`, since each object is seen once per replica."""
    clock = _clocks.get(obj)
    if clock is None:
        if len(_clocks) >= CLOCKS_MAX:
            _clocks.clear()
        clock = _clocks[obj] = dvv.decode(obj)
    return clock


def why_regressed(before: dvv.Clock, after: dvv.Clock) -> str:
    """Return why `after` cannot result from adding to `before`, or "" if it can."""
    counts = {actor: (n, n - len(values)) for actor, n, values in after}
    for actor, n, values in before:
        now, low = counts.get(actor, (0, 0))
        if now < n:
            return f"rolled the counter of {actor.hex()} back from {n} to {now}"
        if low < n - len(values):
            return f"resurrected superseded values of {actor.hex()}, from {low + 1} on"
    return ""


def rows_of(world: WorldState, storage_key: bytes) -> dict[str, bytes]:
    """Return each replica's stored row for a key, or b"" if it has none."""
    replicas = world.table.writers(partition_of_storage_key(storage_key))
    records = {name: world.hosts[name].disk.peek(OBJECTS, storage_key) for name in replicas}
    return {name: record[CHECKSUM_BYTES:] if record else b"" for name, record in records.items()}


def hints_of(world: WorldState, storage_key: bytes) -> dict[str, tuple[list[str], bytes]]:
    """Return the targets and content of each host's hint for a key."""
    hints = {}
    for name, host in world.hosts.items():
        record = host.disk.peek(HINTS, storage_key)
        if record is not None and intact(storage_key, record):
            hint_targets, _, obj, _ = decode_hint(record[CHECKSUM_BYTES:])
            hints[name] = (hint_targets, obj)
    return hints


def holds(world: WorldState, name: str, storage_key: bytes, clock: dvv.Clock) -> bool:
    """Return whether a disk covers a clock. One with a clone or a recent loss is assumed to."""
    host, partition = world.hosts[name], partition_of_storage_key(storage_key)
    if world.clones.serve(name):
        return True
    if host.lost_ms >= 0 and (not is_synced(host, partition) or host.disk.still_rotten()):
        return True
    # A row that vanished without a trace may have been confirmed before, and no node can tell.
    forgotten = host.disk.forgotten.get((OBJECTS, storage_key))
    return _has_all(host, storage_key, clock) or _covers(storage_key, forgotten, clock)


def held_by(host: Host, storage_key: bytes, record: bytes) -> bool:
    """Whether a disk covers another disk's row. A corrupt row needs no coverage."""
    return not intact(storage_key, record) or _has_all(
        host, storage_key, clock_of(record[CHECKSUM_BYTES:])
    )


def _has_all(host: Host, storage_key: bytes, clock: dvv.Clock) -> bool:
    return _covers(storage_key, host.disk.peek(OBJECTS, storage_key), clock)


def _covers(storage_key: bytes, record: bytes | None, clock: dvv.Clock) -> bool:
    if record is None or not intact(storage_key, record):
        return False
    return not why_regressed(clock, clock_of(record[CHECKSUM_BYTES:]))
