"""Checks what a node stores while another program has filled its disk.

I38  A disk that is below its reserve gains no value, except through a put that its own node has
     accepted, through a sync, move or handover that a purge waits for, or if the value frees half
     of its row. A disk without any space gains no row, vote or sweep mark, and only the hints of
     those puts (N3). An unsynced replica, which abstains, may still copy the promises of its peers.
"""

from __future__ import annotations

from dynamo.core.base.spaces import ASIDE, HINTS, META, OBJECTS, RING
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.recovery import marks
from dynamo.core.rows.disk_reserve import AMPLE_SHARE
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.checkers.checker import Changes, Checker
from dynamo.sim.checkers.released_values import clock_of_record
from dynamo.sim.hardware.machine import Host

# The key prefixes, by space, that a disk without any space must not gain.
_PAUSED = {OBJECTS: b"", HINTS: b"", ASIDE: b"", RING: b"b/", META: marks.KEY}


class FullDiskChecker(Checker):
    """Checks each commit to a full disk."""

    numbers = ("I38",)
    spaces = tuple(_PAUSED)

    def committed(self, host: Host, first: Changes) -> None:
        disk = host.disk
        if not disk.disk_full or not disk.stepping:
            return
        for (space, key), before in first.items():
            record = disk.peek(space, key)
            if record in (None, before) or space not in _PAUSED:
                continue
            if space == HINTS and self._is_being_put(host, key):
                continue  # a put that ends leaves hints for the replicas that have not responded
            is_ballot = space == RING and key.startswith(_PAUSED[RING])
            if is_ballot and _was_unsynced(host, first, int(key[2:])):
                continue
            if space == OBJECTS and self._may_unblock_purge(host, first, key):
                continue
            frees_half = len(before or b"") + CHECKSUM_BYTES >= 2 * len(record or b"")
            if space == OBJECTS and frees_half and disk.reserve_left() > AMPLE_SHARE:
                continue
            if disk.disk_exhausted and key.startswith(_PAUSED[space]):
                text = f"{host.name} has no disk space, but writes {key!r} in space {space}"
                self.oracle.accuse("I38", b"", text)
            elif space in (OBJECTS, HINTS) and not self._is_being_put(host, key):
                self._check_values(host, first, space, key)

    def _may_unblock_purge(self, host: Host, first: Changes, storage_key: bytes) -> bool:
        """Whether a row may be part of a transfer that blocks the purge of its partition."""
        partition, disk = partition_of_storage_key(storage_key), host.disk
        if disk.reserve_left() <= AMPLE_SHARE or host.node is None:
            return False
        queues = host.node.replica.expiry_index.row_queues(partition)
        wall_ms = host.node.turn.wall_ms
        has_due = any(queue.has_due(wall_ms) for queue in queues)
        if not has_due and not _replaced_due_row(first, partition, wall_ms):
            return False
        ownership = host.node.table.ownerships[partition]
        others = [x for name, x in self.world.hosts.items() if name not in ownership.current]
        is_left_behind = any(x.disk.peek(OBJECTS, storage_key) for x in others)
        return bool(ownership.next) or is_left_behind or _was_unsynced(host, first, partition)

    def _is_being_put(self, host: Host, storage_key: bytes) -> bool:
        return storage_key in host.disk.keys_being_put

    def _check_values(self, host: Host, first: Changes, space: int, storage_key: bytes) -> None:
        """A value may move between a key's row, its hint and the quarantine."""
        added = _value_ids(space, storage_key, host.disk.peek(space, storage_key))
        for other in (OBJECTS, HINTS, ASIDE):
            before = first.get((other, storage_key), host.disk.peek(other, storage_key))
            added -= _value_ids(other, storage_key, before)
        for put_id in sorted(added):
            uid = self.world.uids.get(put_id, "a value")
            text = f"{host.name} stores {uid} in the reserve of its disk"
            self.oracle.accuse("I38", full_key_of(storage_key), text)


def _replaced_due_row(first: Changes, partition: int, wall_ms: int) -> bool:
    """Return whether a commit changed a row of the partition that was waiting to be purged."""
    for (space, key), before in first.items():
        if space == OBJECTS and before and intact(key, before):
            times = dvv.expiry_times(clock_of_record(OBJECTS, before))
            if partition_of_storage_key(key) == partition and times and times[0] <= wall_ms:
                return True
    return False


def _was_unsynced(host: Host, first: Changes, partition: int) -> bool:
    """Return whether a host's replica was unsynced before or after a commit."""
    after = host.disk.peek(META, b"synced")
    bitmaps = first.get((META, b"synced"), after), after
    return not all(int.from_bytes(x or b"", "little") >> partition & 1 for x in bitmaps)


def _value_ids(space: int, storage_key: bytes, record: bytes | None) -> set[bytes]:
    """Return the put ids of a record's values, without its tombstones."""
    if record is None or not intact(storage_key, record):
        return set()
    values = dvv.values_of(clock_of_record(HINTS if space == HINTS else OBJECTS, record))
    return {value[dvv.PUT_ID] for value in values if not value[dvv.FLAGS] & dvv.TOMBSTONE}
