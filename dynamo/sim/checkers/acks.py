"""Checks each write acknowledgement against the disks before the client receives it (I12).

A put acknowledged at level W, or a write that supersedes it, must be on W disks. At durability
"fsync", and for a durable put, it must also be synced. Hints count only for a sloppy put, and never
toward PW. A disk that has lost data since the put began is assumed to have held it. A degraded put
needs one disk, and still its PW.

W counts in the site of the node that acknowledges the put, and in as many sites as it requested.

A put that counts as overwritten is never stored. It must be a plain put, and its response must
cover another plain put that was sent after it began and is on those disks instead (I23). The
options of the overwritten put apply, whatever those of the other were.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Any

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.frames import unpack
from dynamo.core.base.messages import Message
from dynamo.core.base.spaces import IDS, OBJECTS
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.ring import FIRST_VER
from dynamo.core.quorum.levels import quorum
from dynamo.core.quorum.sites import NodePredicate
from dynamo.core.values import dvv
from dynamo.core.values.context import peek
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.core.values.touches import ACTOR_PREFIX
from dynamo.sim.checkers.disks import DotChecker
from dynamo.sim.checkers.history import Acknowledged
from dynamo.sim.checkers.oracle import OK, Write
from dynamo.sim.checkers.stored_rows import clock_of
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Disk, Host

NO_LIMIT = 1 << 30
# Of the longest timeout: the round trip that a stamp includes, and the drift of the clocks.
LATE_SHARE_MAX = 0.75


class AckChecker:
    """Tracks in-flight puts and checks their acknowledgements."""

    def __init__(self, world: WorldView) -> None:
        self._world = world
        self._puts: dict[tuple[str, int], tuple[Write, m.Put, dict[str, int]]] = {}
        self._primary: dict[tuple[str, int], tuple[m.Put, dict[str, int]]] = {}  # those with PW
        self._received: set[bytes] = set()  # put ids
        self._sent: dict[tuple[str, int], tuple[Write, int]] = {}  # and not received yet
        # By sender, receiver and request number: forwarded puts, and those that arrived too late.
        self._forwarded: dict[tuple[str, str, int], tuple[bytes, int]] = {}
        self._late: dict[tuple[str, str, int], bytes] = {}
        self._put_ids: dict[Write, bytes] = {}
        self.acknowledged: list[Acknowledged] = []  # only with several sites
        # Key -> each plain put with its last request, and when that was sent.
        self._plain: dict[bytes, dict[Write, tuple[m.Put, int]]] = {}
        self._dots: DotChecker | None = None  # the checker that knows each put's dots
        self._collected: dict[tuple[bytes, bytes], int] = {}  # (key, actor) -> last purged dot
        self._touches: dict[bytes, list[tuple[bytes, int]]] = {}  # put id -> what shows the touch

    def note_received(self, sender: str, host: Host, put: m.Put) -> None:
        """Count a put that a node has accepted, and check that its id is still remembered (I41)."""
        if sent := self._sent.pop((sender, put.req), None):
            write, sent_ms = sent
            delay_ms = self._world.now_ms - sent_ms - host.frozen_for_ms
            if delay_ms > put.timeout_ms + self._world.config.timeout_ms_max * LATE_SHARE_MAX:
                text = f"{host.name} accepts {write} after {delay_ms} ms, beyond its timeout"
                self._world.oracle.accuse("I41", write.key, text)
        if put.put_id not in self._received:
            self._received.add(put.put_id)
            self._world.mark("put received")

    def note_forward_sent(self, sender: Host, receiver: str, req: int, put: m.Put) -> None:
        """Remember when a put was forwarded."""
        self._forwarded[sender.name, receiver, req] = put.key, self._world.now_ms

    def note_forward_received(self, sender: str, host: Host, req: int) -> None:
        """Remember a forwarded put if its id may have been forgotten."""
        if sent := self._forwarded.pop(link := (sender, host.name, req), None):
            key, sent_ms = sent
            if self._world.now_ms - sent_ms - host.frozen_for_ms > self._world.config.id_memory_ms:
                self._world.mark("forwarded put too old")
                self._late[link] = key

    def check_forward_response(self, host: Host, sender: str, message: m.Forwarded) -> None:
        """Check that a node has not stored a put that was forwarded too long ago (I41)."""
        key = self._late.pop((sender, host.name, message.req), None)
        if key and isinstance(unpack(message.answer, m.TO_CLIENT), m.PutOk):
            text = f"{host.name} accepts a put that {sender} forwarded longer ago than any timeout"
            self._world.oracle.accuse("I41", key, text)

    def watch(self, client: str, write: Write, put: m.Put) -> None:
        """Remember a put attempt, so that the disks can be checked when it is acknowledged."""
        self._puts[client, put.req] = (write, put, self._needed(put, self._world.table))
        self._sent[client, put.req] = write, self._world.now_ms
        if put.pw:  # checked as a second put, with that W and without fallback nodes
            primary = replace(put, w=put.pw, flags=put.flags & ~m.SLOPPY)
            self._primary[client, put.req] = primary, self._needed(primary, self._world.table)
        self._put_ids[write] = put.put_id
        if write.plain:
            self._plain.setdefault(put.key, {})[write] = put, self._world.now_ms

    def overwriters(self, write: Write, context: bytes) -> dict[Write, m.Put]:
        """Return the puts that can have overwritten one whose response has this context (I23)."""
        versions = peek(context)
        others = {
            other: put
            for other, (put, sent_ms) in self._plain.get(write.key, {}).items()
            if sent_ms >= write.begun_ms and other is not write and other.delete == write.delete
            if any(versions.get(actor, 0) >= n for actor, n in self._dots_of(put.put_id))
        }
        if not write.plain or not others:
            why = "no plain put was sent after it began" if write.plain else "it is based on a read"
            self._world.oracle.accuse("I23", write.key, f"{write} counts as overwritten, but {why}")
        write.overwriters = tuple(others)
        return others

    def _needed(
        self, put: m.Put, table: ring.OwnershipTable, forced: NodePredicate | None = None
    ) -> dict[str, int]:
        """Return how many disks must hold a put in each site, given the replicas in `table`."""
        world, requested, needed = self._world, put.w, {}
        replicas = table.owners(ring.partition_of(put.key, world.config.partitions))
        for site, n in Counter(map(world.network.site_of, replicas)).items():
            if all(map(forced or world.census.forced, world.network.in_site(site, replicas))):
                continue
            w = requested if requested > 0 else world.config.w or quorum(n)
            needed[site] = {m.QUORUM: quorum(n), m.ALL: n}.get(requested, min(w, n))
        return needed

    def before_answer(self, client: str, message: Message, node: str = "") -> None:
        """Check a response that a node is about to send to a client."""
        if not isinstance(message, m.PutOk) or (client, message.req) not in self._puts:
            return
        world = self._world
        write, put, before = self._puts[client, message.req]
        if put.flags & m.TOUCH and not message.stamp_ms and not self._dots_of(put.put_id):
            versions = peek(message.context).items()
            self._touches[put.put_id] = [x for x in versions if x[0].startswith(ACTOR_PREFIX)]
        alias, node = node, world.clones.names.get(node, node)
        if world.network.site_of(node) in world.oracle.isolated_sites and message.acked:
            node = message.acked[0]  # once it knows of the removal, it forwards to another site
        site = world.network.site_of(node)
        stored = self.overwriters(write, message.context).values() if message.overwritten else [put]
        # With fallback nodes, a coordinator may not learn of a new N.
        acked = message.acked if put.flags & m.SLOPPY else ()
        needed = self._needed_now(put, before, node, alias, acked)
        if needed.get(site) and world.network.sites and not message.overwritten:
            stored_by = tuple(x for x in message.acked if type(x) is str)
            self.acknowledged.append(Acknowledged(world.now_ms, site, write, node, stored_by))
        if message.degraded:
            needed = {at: min(w, 1) for at, w in needed.items()}
        self._check(write, put, stored, node, self._removed_sites(put, alias) | needed)
        if put.pw:
            primary, before = self._primary[client, message.req]
            needed = self._needed_now(primary, before, node, alias, acked)
            self._check(write, primary, stored, node, self._removed_sites(primary, alias) | needed)

    def _removed_sites(self, put: m.Put, alias: str) -> dict[str, int]:
        """Return W for the removed sites that a coordinator does not know are removed."""
        world = self._world
        host = world.clones.hosts.get(alias) or world.hosts.get(alias)
        if put.sites <= 1 or host is None or host.node is None:
            return {}
        isolated = world.oracle.isolated_sites - {host.node.cluster.sites.of(host.node.name)}
        known = self._needed(put, host.node.table, host.node.cluster.is_force_removed)
        return {site: w for site, w in known.items() if site in isolated}

    def check_reads(
        self, host: Host, outbox: list[tuple[Any, Message]], unsynced: Callable[[], list[bytes]]
    ) -> None:
        """Check that no response to a read shows one of the records that are not synced yet."""
        for _, message in outbox:
            if isinstance(message, m.Fetched | m.GetOk):
                shown = message.obj if isinstance(message, m.Fetched) else message.check
                if shown and any(
                    shown in (record[:CHECKSUM_BYTES], record[CHECKSUM_BYTES:])
                    for record in unsynced()
                ):
                    self._world.oracle.accuse("I12", b"", f"{host.name} returns an unsynced row")

    def _needed_now(
        self, put: m.Put, before: dict[str, int], node: str, alias: str, acked: Iterable[str]
    ) -> dict[str, int]:
        """Return the fewest disks per site that any valid view of the ring requires, possibly 0."""
        world, site = self._world, self._world.network.site_of(node)
        # "all" is fewer if a replica has left since, and a site may have gained or lost its last.
        views = [before, self._needed(put, world.table)]
        nodes = [world.hosts[name].node for name in acked if name in world.hosts]
        if clone := world.clones.hosts.get(alias):
            nodes.append(clone.node)  # it responds with the view of the disk that was copied
        views += filter(None, (self._needed(put, x.table) for x in nodes if x is not None))
        is_removed = world.census.forced(node) or site in world.oracle.isolated_sites
        # A coordinator may have crashed while another node of its site relayed the response.
        running = (world.hosts[name].node for name in (node, alias) if name in world.hosts)
        coordinator = next(filter(None, running), None)
        if not any(site in view for view in views) and coordinator:
            # It may not have heard that the replicas of its site were removed.
            view = self._needed(put, coordinator.table, coordinator.cluster.is_force_removed)
            if is_removed or site in view:
                views = [{site: 1} | view]
        sites = dict.fromkeys(at for view in views for at in view)
        return {at: min(view.get(at, 0) for view in views) for at in sites}

    def _check(
        self, write: Write, put: m.Put, stored: Collection[m.Put], node: str, needed: dict[str, int]
    ) -> None:
        """Check that one of the puts `stored` is on the disks that the options of `put` require."""
        site = self._world.network.site_of(node)
        disks = {at: self._disks(write, put, stored, at, w) for at, w in needed.items() if w}
        if site not in needed and put.flags & m.SLOPPY:
            # A node of a retired site is a fallback node for the replicas that serve it.
            own = [name for name in self._disks(write, put, stored, site, NO_LIMIT) if name == node]
            disks = {at: names + own for at, names in disks.items()}
        if site in disks:
            self._world.oracle.on_disks(write, needed[site], disks[site])
        met = [at for at, w in needed.items() if len(disks.get(at, ())) >= w]
        if len(met) < (len(needed) if put.sites == m.ALL else put.sites or site not in needed):
            text = f"{write} acknowledged with sites={put.sites}, only on {disks}"
            self._world.oracle.accuse("I12", write.key, text)

    def _disks(
        self, write: Write, put: m.Put, stored: Collection[m.Put], site: str, w: int
    ) -> list[str]:
        """Return up to `w` disks of a site that count for a put."""
        world, durable = self._world, bool(put.flags & m.DURABLE)
        storage_key = ring.storage_key(put.key, world.config.partitions)
        ownership = world.table.ownerships[partition_of_storage_key(storage_key)]
        replicas = ownership.readers
        names = list(replicas)
        # Fallback nodes count for a sloppy put (C3). If the partition has moved, so does a replica
        # from one phase before or after the one that the coordinator knows.
        if put.flags & m.SLOPPY or ownership.ver != FIRST_VER:
            names += [name for name in world.hosts if name not in replicas]
        disks: list[str] = []

        def has_put(disk: Disk) -> bool:
            if not put.flags & m.SLOPPY and disk.peek(OBJECTS, storage_key) is None:
                return False  # it has at most a hint
            synced = durable or disk.durability == "fsync"
            return any(self._has(disk, storage_key, each.put_id, synced) for each in stored)

        for name in world.network.in_site(site, names):
            host = world.hosts[name]
            if host.lost_ms >= write.begun_ms or has_put(host.disk):
                disks.append(name)
                if len(disks) >= w:
                    return disks
        for alias, host in world.clones.hosts.items():
            is_local = world.network.site_of(world.clones.names[alias]) == site
            if is_local and host.node is not None and has_put(host.disk):
                disks.append(alias)
        return disks

    def holders(self, write: Write, names: Iterable[str]) -> list[str]:
        """Return the hosts among `names` that have a write, or had it until it was purged."""
        world, put_id = self._world, self._put_ids.get(write, b"")
        storage_key = ring.storage_key(write.key, world.config.partitions)
        if self._was_collected(storage_key, put_id):
            return list(names)
        return [x for x in names if self._has(world.hosts[x].disk, storage_key, put_id, False)]

    def note_collected(self, storage_key: bytes, clock: dvv.Clock) -> None:
        """Record a valid purge of a deleted key: all writes in its row had reached the hosts."""
        for actor, n, _ in clock:
            self._collected[storage_key, actor] = max(
                n, self._collected.get((storage_key, actor), 0)
            )

    def purged_up_to(self, storage_key: bytes, actor: bytes) -> int:
        """Return an actor's last counter that was validly purged from a key, or 0."""
        return self._collected.get((storage_key, actor), 0)

    def only_on(self, disk: Disk) -> list[Write]:
        """Return acknowledged writes that this disk has, and that no host has or ever purged."""
        writes: dict[str, Write] = {}
        for write, put, _ in self._puts.values():
            storage_key = ring.storage_key(put.key, self._world.config.partitions)
            if write.status == OK and self._has(disk, storage_key, put.put_id, False):
                others = [host.disk for host in self._world.hosts.values()]
                if not self._was_collected(storage_key, put.put_id) and not any(
                    self._has(other, storage_key, put.put_id, False) for other in others
                ):
                    writes[write.uid] = write
        return list(writes.values())

    def _was_collected(self, storage_key: bytes, put_id: bytes) -> bool:
        return any(self.purged_up_to(storage_key, actor) >= n for actor, n in self._dots_of(put_id))

    def _has(self, disk: Disk, storage_key: bytes, put_id: bytes, durable: bool) -> bool:
        """Whether this disk has a dot of the put: its value, or one that superseded it."""
        read = disk.synced if durable else disk.peek
        if read(IDS, put_id) is not None:
            return True
        dots = self._dots_of(put_id)
        for obj in disk.held(storage_key, durable):
            clock = clock_of(obj)
            for actor, n in dots:
                if dvv.counter(clock, actor) >= n:
                    return True
        return False

    def _dots_of(self, put_id: bytes) -> Iterable[tuple[bytes, int]]:
        if self._dots is None:
            self._dots = next(x for x in self._world.judges if isinstance(x, DotChecker))
        return self._dots.of(put_id) or self._touches.get(put_id, ())
