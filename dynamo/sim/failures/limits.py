"""Keeps injected data loss within what the durability guarantee covers.

A write acknowledged at W is on W disks, so W - 1 of them may lose it at any time and in any way
that the store detects (a wipe, lost recent writes, a corrupt record). A further disk may lose data
only if the previously affected ones have caught up and the data exists elsewhere.

Each site has its own limit, which follows the shortest of its current replica lists. A site may
also lose all its disks, along with the writes that no other site has (`lose_site`).

The first W - 1 losses are not checked in advance, because the check would spare exactly the rows
that a bug left under-replicated. Corruption is counted per key, so every disk may be affected in
one run as long as each key keeps enough replicas.

Undetectable losses have stricter limits. After a row vanishes or an old directory is silently
restored, a replica returns missing or stale data as valid, and may form a read quorum with just one
other. Every other replica must therefore hold the row or a successor, and a restored node must not
have issued dots since the copy. A restore counts as detectable if all peers remember a later boot
of the node (`rollback`).
"""

from __future__ import annotations

from collections.abc import Iterable

from dynamo.core.base.spaces import HINTS, META, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster.items import REMOVED, Boot
from dynamo.core.cluster.ring import partition_of
from dynamo.core.quorum.levels import quorum, resolve_level
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.checkers.convergence import only_copy
from dynamo.sim.checkers.history import OK
from dynamo.sim.checkers.world_view import AckLog
from dynamo.sim.cluster.world import World
from dynamo.sim.hardware.machine import Disk, Snapshot

NO_BOOT = Boot(0, 0)


class LossLimits:
    """Tracks injected data loss and decides whether the guarantee allows more."""

    def __init__(self, world: World, w: int = 0) -> None:
        """`w` replaces the ring's W, unless it is 0."""
        self._world = world
        self._w = w
        self._lost: dict[str, None] = {}  # hosts that lost an unspecified set of rows
        self._rows: dict[bytes, dict[str, None]] = {}  # storage key -> hosts that lost its row
        self._lost_sites: dict[str, None] = {}
        self.isolated: set[str] = set()  # hosts cut off for removal, whose copies do not count

    def may_lose(self, name: str) -> bool:
        """Return whether this disk may lose arbitrary data. If so, count it as lost."""
        # Rows that were corrupted elsewhere may be the same ones that this disk holds.
        if self._allows(name, list(self._rows.values())):
            self._lost[name] = None
            return True
        self._world.mark("loss withheld")
        return False

    def may_clone(self, name: str) -> bool:
        """Like `may_lose`, for the disk of a clone, which is lost with the writes it accepts."""
        world = self._world
        w = self._w or resolve_level(0, world.config.w, world.census.n_min)
        return w > 1 and self.may_lose(name)

    def _allows(self, name: str, rows: list[dict[str, None]], only: bytes | None = None) -> bool:
        """Whether a disk may lose rows, each of which the listed hosts have already lost."""
        world, replica_count = self._world, self.copies(self._world.network.site_of(name))
        # A running node that is replaced while it seems down is removed, which loses its copies.
        removed = [x for x in world.running if world.census.status(x) == REMOVED]
        self._lost.update(dict.fromkeys(removed))
        self.isolated.update(removed)
        unseen = max(
            len(self._in_same_site(name, {**self._lost, **hosts})) for hosts in (*rows, {})
        )
        # After N was raised, writes that are still hints have only the earlier W disks.
        w = resolve_level(0, world.config.w, min(replica_count, world.config.n))
        if unseen + 1 < (self._w or w):
            return True
        if replica_count < 2 or world.clones.running:
            return False
        hosts = {x: host for x, host in world.hosts.items() if x == name or x not in self.isolated}
        return self._caught_up(name) and not only_copy(hosts, name, only)

    def _in_same_site(self, name: str, names: Iterable[str]) -> list[str]:
        """Return those of `names` that are in a host's site."""
        return self._world.network.in_site(self._world.network.site_of(name), names)

    def copies(self, site: str) -> int:
        """Return the fewest replicas that any partition has, or is moving to, in a site."""
        world = self._world
        lists = (names for ownership in world.table.ownerships for names in ownership.write_sets)
        return min(len(world.network.in_site(site, names)) for names in lists)

    def lose_site(self, site: str, acks: AckLog) -> bool:
        """Return whether a site may lose all its disks. If so, excuse its unsent writes.

        Another site must be complete and never lost. A write was sent if a quorum there has it.
        """
        world, network = self._world, self._world.network
        sites = dict.fromkeys(map(network.site_of, world.running))
        lost = {**self._lost_sites, site: None}
        others = [other for other in sites if other not in lost and self.copies(other) > 1]
        if not others:
            return False
        self._lost_sites = lost
        for write in world.oracle.writes.values():
            if write.scope.site not in lost or (
                write.scope.sites > len(lost) and write.status == OK
            ):
                continue
            replicas = world.table.owners(partition_of(write.key, world.config.partitions))
            lists = [network.in_site(other, replicas) for other in others]
            if all(len(acks.holders(write, x)) < quorum(len(x)) for x in lists):
                world.oracle.note_unsent(write)
                world.mark("write lost with its site")
                if acks.holders(write, network.in_site(site, world.hosts)):
                    world.oracle.on_lost_sites.add(write.uid)
        self._lost.update(dict.fromkeys(network.in_site(site, world.hosts)))
        remaining = [x for x in world.hosts.values() if network.site_of(x.name) != site]
        world.census.reload_statuses(host.disk for host in remaining if not host.is_destroyed)
        return True

    def may_corrupt(self, name: str, storage_key: bytes) -> bool:
        """Return whether one key's row may be corrupted on this disk."""
        hosts = self._rows.setdefault(storage_key, {})
        if self._allows(name, [hosts], storage_key):
            hosts[name] = None
            return True
        self._world.mark("loss withheld")
        return False

    def _caught_up(self, name: str) -> bool:
        """Whether all lost data has been restored, as far as is visible from outside."""
        hosts = self._world.hosts
        touched = {**self._lost, **{host: None for rows in self._rows.values() for host in rows}}
        touched.pop(name, None)
        return all(
            (node := hosts[other].node) is not None
            and node.cluster.knows_all_partitions
            and node.ready
            and not node.replica.has_lost_rows
            and not node.components.loss_outcomes.view()["healing"]["arcs"]
            and not node.components.loss_outcomes.view()["gone"]["arcs"]
            and not hosts[other].disk.still_rotten()
            for other in self._in_same_site(name, touched)
        )

    # --- undetectable losses ----------------------------------------------------------------------

    def _one_replica_reads(self, name: str) -> bool:
        """Return whether a single replica, possibly the one that lost data, can serve a read."""
        replica_count = self.copies(self._world.network.site_of(name))
        return (self._world.config.r or quorum(replica_count)) < 2

    def _one_replica_suffices(self, name: str) -> bool:
        """Like `_one_replica_reads`, or W is all replicas, so a client can safely read with R=1."""
        n = self.copies(self._world.network.site_of(name))
        return self._one_replica_reads(name) or (self._world.config.w or quorum(n)) >= n

    def may_forget(self, name: str, space: int, storage_key: bytes) -> bool:
        """Return whether a row may vanish, which requires all other replicas to hold it.

        If so, count it as a lost replica of the key, so that another is not corrupted as well.
        """
        record = self._world.hosts[name].disk.peek(space, storage_key)
        if record is None:
            return True
        if self._one_replica_suffices(name):
            return False
        if not self._all_others_hold(name, storage_key, self._held(name, storage_key)):
            return False
        self._rows.setdefault(storage_key, {})[name] = None
        return True

    def is_remembered(self, name: str, old: Snapshot) -> bool:
        """Return whether all other nodes can detect that this snapshot is outdated."""
        then = int.from_bytes(old[META].get(b"boot", b""), "big")
        others = [host for other, host in self._world.hosts.items() if other != name]
        return not self._one_replica_reads(name) and all(
            host.node is not None and host.node.cluster.boots.get(name, NO_BOOT).number > then
            for host in others
            if not host.is_destroyed
        )

    def may_roll_back(self, name: str, old: Snapshot) -> bool:
        """Return whether the disk may be silently rolled back (see the module docstring)."""
        disk = self._world.hosts[name].disk
        changed: dict[bytes, None] = {}
        if self._one_replica_suffices(name):
            return False
        for space in (OBJECTS, HINTS):
            for storage_key in dict.fromkeys((*old[space], *(key for key, _ in disk.scan(space)))):
                now, then = disk.get(space, storage_key), old[space].get(storage_key)
                if now == then:
                    continue
                if self._minted_since(name, disk, space, storage_key, then):
                    return False
                if not self._all_others_hold(name, storage_key, self._held(name, storage_key)):
                    return False
                changed[storage_key] = None
        for storage_key in changed:
            self._rows.setdefault(storage_key, {})[name] = None
        return True

    def _minted_since(
        self, name: str, disk: Disk, space: int, storage_key: bytes, then: bytes | None
    ) -> bool:
        """Whether the old row has a local actor that could reuse a dot known to other nodes."""
        node = self._world.hosts[name].node
        if node is None or then is None:
            return then is not None
        if space == HINTS:
            return True  # hint actors vanish with their rows, so the issued dots are unknown
        held = disk.get(space, storage_key) or b""
        if not intact(storage_key, then) or (held and not intact(storage_key, held)):
            return True  # corrupt, so likewise unknown
        prefix = node.replica.identity.prefix(partition_of_storage_key(storage_key))
        now = dvv.decode(held[CHECKSUM_BYTES:])
        return any(
            actor.startswith(prefix) and n < dvv.counter(now, actor)
            for actor, n, _ in dvv.decode(then[CHECKSUM_BYTES:])
        )

    def _held(self, name: str, storage_key: bytes) -> dvv.Clock:
        clock: dvv.Clock = []
        for obj in self._world.hosts[name].disk.held(storage_key):
            clock = dvv.merge(clock, dvv.decode(obj))
        return clock

    def _all_others_hold(self, name: str, storage_key: bytes, clock: dvv.Clock) -> bool:
        world = self._world
        others = [x for x in world.table.owners(partition_of_storage_key(storage_key)) if x != name]
        for other in others:
            record = world.hosts[other].disk.get(OBJECTS, storage_key)
            if record is None or not intact(storage_key, record):
                return False
            theirs = dvv.decode(record[CHECKSUM_BYTES:])
            if dvv.merge(theirs, clock) != theirs:
                return False
        return bool(others)
