"""Disk faults that lose data: a whole disk, recent writes, a range, a row or a byte.

Each fault kills the process if necessary, informs the checkers so that they exempt the node,
and is recorded in the trace.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from dynamo.core.base.spaces import DUE
from dynamo.sim.cluster.world_control import WorldControl
from dynamo.sim.hardware.machine import Host, Snapshot


class DiskFaults:
    """Injects data loss into the disks of a world. `World` documents each fault."""

    def __init__(self, world: WorldControl, new_disk: Callable[[Host], None]) -> None:
        self._world = world
        self._new_disk = new_disk

    def note_loss(self, name: str) -> None:
        host = self._world.hosts[name]
        host.lost_ms = self._world.changed_ms = self._world.now_ms
        self._world.oracle.note_loss(self._world.now_ms)
        for checker in self._world.judges:
            checker.lost(host)

    def wipe(self, name: str) -> None:
        self._world.kill(name)
        host = self._world.hosts[name]
        size_bytes = host.disk.size_bytes  # it may have been enlarged for the live data
        self._new_disk(host)
        host.disk.size_bytes = size_bytes
        self.note_loss(name)
        self._world.record("wiped", name)

    def destroy_host(self, name: str) -> None:
        self.wipe(name)
        self._world.hosts[name].is_destroyed = True

    def lose_power(self, name: str, kept: int) -> int:
        self._world.kill(name)
        lost = self._world.hosts[name].disk.lose_power(kept)
        self.note_loss(name)
        self._world.record("power lost", name, lost)
        return lost

    def lose_unsynced(self, host: Host, rng: random.Random) -> None:
        """Lose writes whose background sync has not ended. No guarantee is weakened by that."""
        world, disk = self._world, host.disk
        records = disk.unsynced_rows()
        for put_id, uid in world.uids.items():
            if any(put_id in record for record in records):
                world.oracle.writes[uid].kept = False  # unless acknowledged, it may now vanish
        lost = disk.lose_power(rng.randrange(disk.unsynced + 1))
        disk.may_have_lost_unsynced = True
        world.mark("power cut before a background sync")
        world.record("power lost", host.name, lost)

    def drop_row(self, name: str, space: int, storage_key: bytes) -> None:
        self._world.kill(name)
        self._world.hosts[name].disk.forget(space, storage_key)
        self.note_loss(name)
        self._world.record("forgotten", name, space, storage_key)

    def corrupt(self, name: str, space: int, storage_key: bytes, at: int, bits: int) -> None:
        self._world.hosts[name].disk.rot(space, storage_key, at, bits)
        self.note_loss(name)
        self._world.record("rotten", name, space, storage_key)

    def block(self, name: str, space: int, start: bytes, end: bytes | None, compacts: str) -> None:
        disk = self._world.hosts[name].disk
        disk.corrupt_range(space, start, end)
        disk.compacts = compacts or disk.compacts
        if space != DUE:  # that index can be rebuilt from the rows
            self.note_loss(name)
        self._world.record("unreadable", name, space, start, end)

    def roll_back(self, name: str, snapshot: Snapshot, unclean: bool) -> None:
        self._world.kill(name)
        host = self._world.hosts[name]
        host.disk.restore(snapshot)
        host.disk.unclean = unclean
        self.note_loss(name)
        self._world.record("taken back", name, unclean)
