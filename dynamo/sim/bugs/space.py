"""Injected bugs in the release of expired values, and in the recovery of full disks."""

from __future__ import annotations

from typing import Any

from dynamo.core.hints.hints import EMPTY_OBJECT
from dynamo.core.rows.replica import Replica
from dynamo.core.tombstones.release import ValueRelease
from dynamo.core.values import dvv
from dynamo.core.write_pause import WritePause
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import scenario_with

bug = BugRegistry("space")

# The disks are too large to fill, and n1 is down for most of the load.
OUTAGE = scenario_with(
    weights={"cache": 1},
    clients=1,
    think_ms=30,
    timeout_ms_max=300,
    disk_bytes=10_000_000,
    broken=(("n1", "dead"),),
    load_ms=700,
    core_ms=600,
)
# The disks fill, and their values are deleted while n1 is down.
FILLING = scenario_with(
    weights={"evict": 1},
    nodes=3,
    clients=1,
    think_ms=20,
    disk_bytes=300_000,
    broken=(("n1", "dead"),),
    load_ms=700,
    core_ms=400,
)
FULL_DISKS = scenario_with("full", every_ms=50, longest_ms=500)


@bug("I34: an outage must not fill the disks", "I34", "I32", trigger=OUTAGE)
def expired_values_never_released(patcher: Patcher) -> None:
    """Expired values keep their space until they are purged, which needs every member."""
    patcher.set(ValueRelease, "_begin_pass", lambda self, now_ms, interval_ms: None)


@bug("I34: hints fill a disk too", "I34", "I32", trigger=OUTAGE)
def expired_hints_never_released(patcher: Patcher) -> None:
    """Rows give up their expired values, but hints keep them."""
    patcher.set(ValueRelease, "_release_hint", lambda self, storage_key: 0)


@bug("Y8: one wrong clock frees nothing early", "I33", trigger=OUTAGE)
def released_by_the_local_clock(patcher: Patcher) -> None:
    """A node releases the values that have expired by its own wall clock."""
    patcher.set(ValueRelease, "_confirmed_wall_ms", lambda self: self._detector.wall_ms)


@bug("I33: the last write must still hide older siblings", "I33", trigger=OUTAGE)
def release_drops_the_timestamp(patcher: Patcher) -> None:
    """A released value loses its timestamp, so an older value wins under last write wins."""
    real = dvv.release

    def without_timestamp(value: dvv.Value) -> dvv.Value:
        put_id, flags, stamp_ms, expires_ms, payload = value
        return put_id, flags, 0 if flags & dvv.RELEASED else stamp_ms, expires_ms, payload

    def release(*args: Any) -> dvv.Clock:
        return [(actor, n, [*map(without_timestamp, values)]) for actor, n, values in real(*args)]

    patcher.set(dvv, "release", release)


@bug("H1: an expired hint still supersedes older values", "I9", trigger=OUTAGE)
def release_drops_the_clock_of_a_hint(patcher: Patcher) -> None:
    """An expired hint is emptied, so its target keeps the values that it replaced."""

    def _release_hint(self: ValueRelease, storage_key: bytes) -> int:
        row = self._hints.row(storage_key)
        if row is not None and row.obj:
            self._hints.write(storage_key, row._replace(obj=EMPTY_OBJECT))
        return 0

    patcher.set(ValueRelease, "_release_hint", _release_hint)


@bug("I32: tombstones free the disk", "I32", trigger=FILLING, rare=True)
def full_disk_refuses_tombstones(patcher: Patcher) -> None:
    """A full disk refuses all hints and replicated rows, also those without a payload."""
    patcher.set(Replica, "has_room", lambda self, *args, **kwargs: self._store.has_free_space())


@bug("I38: 0.7.0 used up its reserve", "I38", trigger=FULL_DISKS, profile="swarm")
def full_disk_accepts_small_values(patcher: Patcher) -> None:
    """A full disk stores objects of up to 512 bytes."""
    real = Replica.has_room

    def has_room(
        self: Replica, obj: bytes, storage_key: bytes = b"", blocks_purge: bool = False
    ) -> bool:
        is_small = len(obj) <= 512 and not self.turn.is_paused
        return is_small or real(self, obj, storage_key, blocks_purge)

    patcher.set(Replica, "has_room", has_room)


@bug("N3", "I38", trigger=FULL_DISKS, profile="swarm")
def writes_never_paused(patcher: Patcher) -> None:
    """A node continues to write although its disk has no space at all."""
    patcher.set(WritePause, "toggle", lambda self: None)
