"""Invariant checkers for disks and internal node state.

The oracle checks what clients observe. These classes check each commit, the nodes' tables after
steps, and the converged ring. To add one, list its class in `CHECKERS`. Invariant ids are defined
in `oracle`.

    DotChecker           D1 I2 I14  every committed value comes from a client and has a unique dot
    RowChecker           I1 I3      a row never vanishes or resurrects a superseded value
    HintChecker          I9         a hint is kept until its target has the data; counts add up
    BootChecker          I11        a store's boot counter increases
    LimitChecker         I15        every table and step is within its limit; idle tables are empty
    AvailabilityChecker  I13        see `availability`
    OwnershipChecker     I10 I11    see `ownership`
    CrdtChecker          I7 I8 I36  see `crdts`
    LwwChecker           I1 I4 I5   see `lww`
    DegradedChecker      I22        see `degraded`
    EditChecker          I24        see `edits`
    ReleaseChecker       I33        see `released_values`
    FullDiskChecker      I38        see `full_disks`
    SequenceChecker      I43        see `sequences`
    RetryChecker         I44        see `retries`
    ConditionalPutChecker  I17      see `conditional_puts`
"""

from __future__ import annotations

from collections.abc import Iterable

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.antientropy.peer_progress import REQUESTS_KEPT
from dynamo.core.base.spaces import ASIDE, CORRUPT, HINTS, META, OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.coordinator.batches import PutBatch
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.reads import GetOperation
from dynamo.core.coordinator.requests import Operation
from dynamo.core.node import EVENTS_MAX, Node
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, HintRow, decode_hint, intact
from dynamo.core.values.touches import is_extension
from dynamo.core.values.visible import visible_values
from dynamo.sim.checkers.availability import AvailabilityChecker
from dynamo.sim.checkers.checker import Changes, Checker, Drafts
from dynamo.sim.checkers.conditional_puts import ConditionalPutChecker
from dynamo.sim.checkers.crdts import CrdtChecker
from dynamo.sim.checkers.degraded import DegradedChecker
from dynamo.sim.checkers.edits import EditChecker
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.full_disks import FullDiskChecker
from dynamo.sim.checkers.lww import LwwChecker
from dynamo.sim.checkers.ownership import OwnershipChecker
from dynamo.sim.checkers.peer_releases import PeerReleaseChecker
from dynamo.sim.checkers.released_values import ReleaseChecker
from dynamo.sim.checkers.retries import RetryChecker
from dynamo.sim.checkers.rewrites import check_times
from dynamo.sim.checkers.sequences import SequenceChecker
from dynamo.sim.checkers.stored_rows import (
    CLOCKS_MAX,
    clock_of,
    held_by,
    holds,
    why_regressed,
)
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

# Of the rows that all jobs of a node use in one step, whatever the size of its store.
STEP_ROWS_MAX, STEP_BYTES_MAX = 6_000, 32 << 20


def _quarantines(first: Changes, storage_key: bytes) -> bool:
    """Return whether a commit quarantines a row, because it was corrupt or from an old disk."""
    return (CORRUPT, storage_key) in first or (ASIDE, storage_key) in first


NO_ROW = HintRow([], 0, b"")
FEW_IDS = 100  # with fewer remembered put ids per node, D5 does not hold


class DotChecker(Checker):
    """Checks that each committed value was put to its key, byte for byte, under a dot that
    identifies no other put on any disk at any time. `rewrites` checks its times.
    """

    numbers = ("D1", "I2", "I4", "I14", "I20", "L3")
    spaces = (OBJECTS, HINTS)
    judges_clones = True

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._dots: dict[tuple[bytes, bytes], dict[int, bytes]] = {}  # (key, actor) -> n -> put id
        self._of: dict[bytes, dict[tuple[bytes, int], None]] = {}  # put id -> its dots
        self._known: dict[bytes, None] = {}  # objects already checked
        self._records: dict[bytes, None] = {}  # likewise records, whose checksums cover their keys
        self.oracle.sees_disks = True
        self.oracle.has_few_ids = world.config.ids_max < FEW_IDS
        self._evictions: dict[str, tuple[int, int]] = {}  # node -> its boot and evicted put ids

    def stepped(self, host: Host, node: Node) -> None:
        count = node.stats["ids_evicted"]
        if count and self._evictions.get(host.name) != (node.boot, count):
            self._evictions[host.name] = node.boot, count
            self.oracle.evicted_ms = self.world.now_ms

    def of(self, put_id: bytes) -> Iterable[tuple[bytes, int]]:
        """The dots under which any node has ever stored a put, if only within a step."""
        return self._of.get(put_id, ())

    def committed(self, host: Host, first: Changes) -> None:
        for space, storage_key in first:
            if space != OBJECTS and space != HINTS:
                continue
            record = host.disk.peek(space, storage_key)
            if record is None or record in self._records:
                continue  # already checked on another disk
            if not intact(storage_key, record):
                self.oracle.accuse(
                    "I14", full_key_of(storage_key), f"{host.name} commits a corrupt record"
                )
                continue
            if len(self._records) >= CLOCKS_MAX:
                self._records.clear()
            self._records[record] = None
            body = record[CHECKSUM_BYTES:]
            obj = body if space == OBJECTS else decode_hint(body).obj
            if obj and obj not in self._known:
                if len(self._known) >= CLOCKS_MAX:
                    self._known.clear()
                self._known[obj] = None
                self._check(host, storage_key, clock_of(obj))

    def drafted(self, drafts: Drafts) -> None:
        for space, record in drafts:
            if space not in self.spaces:
                continue
            body = record[CHECKSUM_BYTES:]
            obj = body if space == OBJECTS else decode_hint(body).obj
            for actor, n, values in (clock := clock_of(obj)):
                for i, value in enumerate(values):
                    self._note(value[dvv.PUT_ID], actor, n - i, clock)

    def _note(self, put_id: bytes, actor: bytes, n: int, clock: dvv.Clock) -> None:
        known = self._of.setdefault(put_id, {})
        if (actor, n) not in known and (write := self.oracle.writes.get(self._write_name(put_id))):
            write.stored_ms = self.world.now_ms
            self.world.overwrites.on_new_dot(write, (actor, n), clock)
        known[actor, n] = None
        if len(known) > 1:
            self._note_again(put_id)

    def _check(self, host: Host, storage_key: bytes, clock: dvv.Clock) -> None:
        for actor, n, values in clock:
            if not values:
                continue
            dots = self._dots.setdefault((storage_key, actor), {})
            for i, value in enumerate(values):
                first = dots.setdefault(n - i, value[dvv.PUT_ID])
                self._note(value[dvv.PUT_ID], actor, n - i, clock)
                if first != value[dvv.PUT_ID]:
                    self.oracle.accuse(
                        "D1",
                        full_key_of(storage_key),
                        f"({actor.hex()}, {n - i}) is {self._write_name(value[dvv.PUT_ID])} on "
                        f"{host.name}, and was {self._write_name(first)} before: "
                        "one dot, two writes",
                    )
                self._check_value(host, storage_key, value)

    def _note_again(self, put_id: bytes) -> None:
        """Record that a put has a second dot.

        If very few ids are remembered, it is treated as retried, since it may not be known as
        superseded. If no disk has lost data, a peer may have misjudged its first dot: the put's
        replacement arrived first, and the dot appeared reused. The put may then reappear as a
        sibling of that replacement, and nothing else is excused.
        """
        write = self.oracle.writes.get(self._write_name(put_id))
        if write is None or write.attempts > 1:
            return
        if self.oracle.has_few_ids:
            write.attempts = 2
        elif self.oracle.loss_ms < 0:
            write.needs_put_id = True

    def _write_name(self, put_id: bytes) -> str:
        return self.world.uids.get(put_id, put_id.hex())

    def _check_value(self, host: Host, storage_key: bytes, value: dvv.Value) -> None:
        oracle, key = self.oracle, full_key_of(storage_key)
        uid = self._write_name(value[dvv.PUT_ID])
        write = oracle.writes.get(uid)
        if is_extension(value):
            return
        if write is None or write.key != key:
            oracle.accuse(
                "I2", key, f"{host.name} stores {uid}, which was never written to this key"
            )
            return
        if not write.delete and not value[dvv.FLAGS] & dvv.RELEASED:  # see `ReleaseChecker`
            oracle.compare(key, write, value[dvv.PAYLOAD], host.where)
        check_times(oracle, write, value, host.where)
        if not write.kept:
            oracle.committed(write)


class RowChecker(Checker):
    """Checks that each stored row only advances, by adding dots and superseding values.

    Injected faults are excluded. A corrupt row may be quarantined, and a former owner may drop a
    row once all current owners have it.
    """

    numbers = ("I1", "I3")
    spaces = (OBJECTS,)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._grown: dict[tuple[bytes, bytes], None] = {}  # (before, after) pairs found valid

    def committed(self, host: Host, first: Changes) -> None:
        for (space, storage_key), before in first.items():
            if space != OBJECTS or before is None:
                continue
            after = host.disk.peek(OBJECTS, storage_key)
            if after is not None and (before, after) in self._grown:
                continue  # already checked on another disk
            if not intact(storage_key, before):
                continue
            mine = clock_of(before[CHECKSUM_BYTES:])
            if after is None:
                if not _quarantines(first, storage_key) and not (
                    self._handed_over(host, storage_key, mine)
                    or self._collected(host, storage_key, mine)
                ):
                    flags = [value[dvv.FLAGS] & ~dvv.PLAIN for value in dvv.values_of(mine)]
                    number = "I3" if all(flags) else "I1"
                    self.oracle.accuse(
                        number, full_key_of(storage_key), f"{host.name} drops its row of the key"
                    )
                continue
            now = clock_of(after[CHECKSUM_BYTES:])
            why = why_regressed(mine, now)
            if why and not (
                _quarantines(first, storage_key)
                # A removed node has restored some of the row's values.
                or self._handed_over(host, storage_key, [x for x in mine if x not in now])
                # Purged, and written again within one step.
                or (
                    not dvv.newly_superseded(now, mine) and self._collected(host, storage_key, mine)
                )
            ):
                number = "I3" if "resurrected" in why else "I1"
                self.oracle.accuse(number, full_key_of(storage_key), f"{host.name} {why}")
                continue
            if len(self._grown) >= CLOCKS_MAX:
                self._grown.clear()
            self._grown[before, after] = None

    def _collected(self, host: Host, storage_key: bytes, mine: dvv.Clock) -> bool:
        """Return whether the row has no live value. No disk may still have what it supersedes."""
        world, node = self.world, host.node
        if node is None:
            return False
        is_newest = self.oracle.is_last_write_wins(full_key_of(storage_key))
        superseded = node.replica.superseded_ids
        if visible_values(mine, is_newest, node.turn.wall_ms, superseded):
            return False
        world.mark("rows collected")
        world.acks.note_collected(storage_key, mine)
        for value in visible_values(mine, is_newest, 0, superseded):
            self.oracle.discarded(world.uids.get(value[dvv.PUT_ID], ""), f"{host.name} purges")
        for name, other in world.hosts.items():
            if other.is_destroyed or not world.census.inside(name):
                continue
            # Its clone has confirmed the sweep, or it may have been rolled back since it did (Y5).
            is_old_disk = (other.node is None and world.clones.serve(name)) or (
                other.lost_ms >= max(0, world.now_ms - 2 * world.config.quiet_ms)
            )
            for obj in other.disk.held(storage_key):
                left = dvv.newly_superseded(clock_of(obj), mine)
                if left:
                    ids = ", ".join(world.uids.get(put_id, put_id.hex()) for put_id in left)
                    self.oracle.accuse(
                        "I3",
                        full_key_of(storage_key),
                        f"{host.name} purges the row that superseded {ids}, which {name} still has",
                        unless=Exemption.OLD_DISK.when(is_old_disk),
                    )
        return True

    def _handed_over(self, host: Host, storage_key: bytes, mine: dvv.Clock) -> bool:
        """Whether this node no longer owns the row, and every replica has its contents."""
        world, partition = self.world, partition_of_storage_key(storage_key)
        if world.census.discarded(host.name) or host.node is None:
            return True
        replicas = host.node.table.writers(partition)  # in its own view, which may be outdated
        if host.name in replicas:
            return False
        # The replicas may have purged the key since they confirmed it.
        left = [x for x in mine if world.acks.purged_up_to(storage_key, x[0]) < x[1]]
        return not left or all(holds(world, name, storage_key, left) for name in replicas)


class HintChecker(Checker):
    """Checks that a hint is deleted, or loses part of its clock, only once its target has the data
    (H1) or it was rerouted to all current owners (H5), and that every hint is delivered, rerouted
    or pending. A batch must store a hint for each replica that it leaves out.

    The data of a hint that refers to the local row is that row when the hint was last written.
    """

    numbers = ("I9",)
    spaces = (HINTS, OBJECTS)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._since_ms: dict[tuple[str, bytes], int] = {}  # when a hint row last grew
        # The row as of its hint's last write, for rows that have changed since.
        self._rows: dict[tuple[str, bytes], bytes] = {}

    def started(self, host: Host) -> None:
        # A new process sends the current rows, and its disk may have been replaced.
        self._rows = {at: row for at, row in self._rows.items() if at[0] != host.name}

    def _note_rows(self, host: Host, first: Changes) -> None:
        for (space, storage_key), before in first.items():
            if space == OBJECTS and first.get(
                (HINTS, storage_key), host.disk.peek(HINTS, storage_key)
            ):
                self._rows[host.name, storage_key] = self._deliverable(host, storage_key, before)

    def _deliverable(self, host: Host, storage_key: bytes, default: bytes | None) -> bytes:
        """The row as of its hint's last write, or b"" if it is corrupt or the disk has lost it."""
        row = self._rows.get((host.name, storage_key), default)
        return row if row and intact(storage_key, row) and held_by(host, storage_key, row) else b""

    def committed(self, host: Host, first: Changes) -> None:
        self._note_rows(host, first)
        touched = False
        for (space, storage_key), before in first.items():
            if space != HINTS:
                continue
            touched = True
            after = host.disk.peek(HINTS, storage_key)
            left, _, now, _ = decode_hint(after[CHECKSUM_BYTES:]) if after else NO_ROW
            obj = None
            gone: list[str] = []
            if before is not None and intact(storage_key, before):
                hint_targets, _, obj, _ = decode_hint(before[CHECKSUM_BYTES:])
                gone = [hint_target for hint_target in hint_targets if hint_target not in left]
                has_regressed = obj and now and why_regressed(clock_of(obj), clock_of(now))
                unserved = hint_targets if has_regressed else gone
                if unserved and not _quarantines(first, storage_key):
                    own = self._deliverable(host, storage_key, host.disk.peek(OBJECTS, storage_key))
                    if obj or own:
                        self._check(host, storage_key, unserved, obj or own[CHECKSUM_BYTES:])
            if now != obj and not (obj == b"" and now and self._is_own_row(host, storage_key, now)):
                self._since_ms[host.name, storage_key] = self.world.now_ms
            if not (gone and left):  # it was written, not just delivered to some of its targets
                self._rows.pop((host.name, storage_key), None)
        if touched and host.node is not None:
            self._check_hint_counts(host.name, host.node)
        if host.node is not None and not host.node.stats["hints_refused"]:
            self._check_new_batches(host, host.node, first)

    def _is_own_row(self, host: Host, storage_key: bytes, obj: bytes) -> bool:
        """Whether a hint's new contents are only a copy of the local row to which it referred."""
        own = self._deliverable(host, storage_key, host.disk.peek(OBJECTS, storage_key))
        return bool(own) and not why_regressed(clock_of(obj), clock_of(own[CHECKSUM_BYTES:]))

    def _check_new_batches(self, host: Host, node: Node, first: Changes) -> None:
        for req, batch in node.operations.pending.items():
            if not isinstance(batch, PutBatch) or batch.step != node.turn.step:
                continue
            put = batch.puts[req]
            left_out = [name for name in put.local.peers if name not in put.awaited]
            if left_out and (HINTS, put.storage_key) not in first:
                text = f"{host.name} neither sends a put to {left_out[0]} nor stores a hint"
                self.oracle.accuse("I9", put.request.key, text)

    def _check(self, host: Host, storage_key: bytes, gone: list[str], owed: bytes) -> None:
        since_ms = self._since_ms.get((host.name, storage_key), 0)
        for hint_target in gone:
            target = self.world.hosts[hint_target]
            if self._rerouted(host, storage_key, hint_target, owed):
                continue
            if target.lost_ms >= since_ms or self.world.clones.serve(hint_target):
                continue  # it may have acknowledged, and lost its disk since
            if self._is_on_current_replicas(storage_key, hint_target, owed):
                continue
            record = target.disk.peek(OBJECTS, storage_key)
            why = "does not have the key"
            if record is not None and intact(storage_key, record):
                why = why_regressed(clock_of(owed), clock_of(record[CHECKSUM_BYTES:]))
            if why:
                self.oracle.accuse(
                    "I9",
                    full_key_of(storage_key),
                    f"{host.name} erases its hint for {hint_target}, which {why}",
                )

    def _is_on_current_replicas(self, storage_key: bytes, hint_target: str, owed: bytes) -> bool:
        """Return whether the hint's target is a former owner and all current owners have the data.

        The target may have stored the hint, handed off the partition and dropped the row while its
        acknowledgement was in flight.
        """
        replicas = self.world.table.writers(partition_of_storage_key(storage_key))
        clock = clock_of(owed)
        return hint_target not in replicas and all(
            holds(self.world, name, storage_key, clock) for name in replicas
        )

    def _rerouted(self, host: Host, storage_key: bytes, hint_target: str, owed: bytes) -> bool:
        """Return whether the target is a former owner and each current one has the data or a hint.

        A non-member converts its hints to rows and offers them to all owners.
        """
        world = self.world
        if host.node is None:
            return True
        cluster = host.node.cluster
        if not cluster.is_member(host.name) and holds(
            world, host.name, storage_key, clock_of(owed)
        ):
            return True
        writers = cluster.table.writers(partition_of_storage_key(storage_key))
        replicas = [name for name in writers if not cluster.has_departed(name)]
        if hint_target in replicas:
            return False
        record = host.disk.peek(HINTS, storage_key)
        left = decode_hint(record[CHECKSUM_BYTES:]).hint_targets if record else []
        clock = clock_of(owed)
        return all(name in left or holds(world, name, storage_key, clock) for name in replicas)

    def _check_hint_counts(self, name: str, node: Node) -> None:
        stats = node.stats
        if stats["hints_corrupt"] or node.hints.uncounted:
            return
        pending = sum(node.hints.counts().values())
        created = stats["hints_created"]
        outcomes = ("hints_delivered", "hints_rerouted", "hints_discarded", "hints_lost")
        delivered = sum(stats[outcome] for outcome in outcomes)
        if created != delivered + pending:
            self.oracle.accuse(
                "I9", b"", f"{name} created {created} hints, delivered {delivered}, keeps {pending}"
            )


class BootChecker(Checker):
    """Checks that the boot counter increases with every start on the same disk."""

    numbers = ("I11",)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._boots: dict[str, tuple[int, int]] = {}  # host -> its last boot counter, and when

    def started(self, host: Host) -> None:
        record = host.disk.peek(META, b"boot") or b""
        boot = int.from_bytes(record, "big")
        last, when_ms = self._boots.get(host.name, (0, 0))
        if boot <= last and host.lost_ms < when_ms:
            self.oracle.accuse(
                "I11",
                b"",
                f"{host.name} starts with boot counter {boot}, but previously had {last}",
            )
        self._boots[host.name] = (boot, self.world.now_ms)


def _sync_count(exchange: Exchange) -> int:
    """Count the ordinary partition syncs in progress."""
    return sum(1 for _ in exchange.schedule.repair_walks())


def _bytes_besides_largest(node: Node) -> int:
    """Measure the values and rows of a node's operations. The largest may exceed the budget."""
    sizes = [0]
    for req, op in node.operations.pending.items():
        if isinstance(op, PutBatch):
            sizes.append(len(op.puts[req].request.value))
        elif isinstance(op, GetOperation):  # a merge replaces the row that was admitted
            sizes.append(0 if op.done or op.repairing else len(op.local))
        elif isinstance(op, Operation):
            sizes.append(len(op.request.value) if isinstance(op, PutOperation) else op.size)
    return sum(sizes) - max(sizes)


def why_unbounded(host: Host) -> str:
    """Return how a step on this host has used too many rows or bytes, or "" if none has."""
    rows, size = host.disk.usage.peak_rows, host.disk.usage.peak_bytes
    if rows <= STEP_ROWS_MAX and size <= STEP_BYTES_MAX:
        return ""
    return f"{host.name} has used up to {rows:,} rows and {size:,} bytes in one step"


class LimitChecker(Checker):
    """Checks that each node's tables are within their limits after a step, and empty at rest."""

    numbers = ("I15",)

    def stepped(self, host: Host, node: Node) -> None:
        config, peers = node.config, len(self.world.hosts) - 1
        operations, hint_delivery, exchange, replica = (
            node.operations,
            node.components.hint_delivery,
            node.components.exchange,
            node.replica,
        )
        held_bytes = _bytes_besides_largest(node)
        if (
            len(operations.pending) > config.pending_ops_max
            or held_bytes > config.pending_bytes_max
            or len(hint_delivery._in_flight) > config.hint_batch * peers
            or _sync_count(exchange) > config.exchange_arcs * peers
            or len(exchange.asked) > REQUESTS_KEPT * peers
            or len(replica.superseded_ids) > config.ids_max + len(replica.ids._still_stored)
            or len(node.events) > EVENTS_MAX
        ):
            self.oracle.accuse(
                "I15",
                b"",
                f"{host.name} is over a limit: {len(operations.pending)} operations of "
                f"{held_bytes} bytes, {len(hint_delivery._in_flight)} hints on the wire,"
                f" {_sync_count(exchange)} walks, {len(exchange.asked)} questions, "
                f"{len(replica.superseded_ids)} ids, {len(node.events)} events",
            )
        if why := why_unbounded(host):
            self.oracle.accuse("I15", b"", why)
        stored_ms = [op.stored_ms for op in operations.pending.values() if isinstance(op, PutBatch)]
        if stored_ms and node.turn.now_ms > min(stored_ms) + config.replica_timeout_ms:
            self.oracle.accuse("I15", b"", f"{host.name} has a batch beyond its replica timeout")

    def is_idle(self) -> bool:
        return not any(self._left(host) for host in self.world.hosts.values())

    def at_rest(self) -> None:
        for name, host in self.world.hosts.items():
            left = self._left(host)
            if left:
                self.oracle.accuse("I15", b"", f"{name} is idle but still holds {left}")
        for client in self.world.clients.values():
            waiting = getattr(client, "engine", None)
            if waiting is None or getattr(client, "gone", False):
                continue
            if keys := len(waiting.operations.queues.active_tickets()):
                self.oracle.accuse("I15", b"", f"{client.name} is idle but has {keys} key queues")
            if waiting.in_flight or waiting.queued_bytes:
                self.oracle.accuse(
                    "I15",
                    b"",
                    f"{client.name} is idle but holds {waiting.in_flight} operations of "
                    f"{waiting.queued_bytes} bytes",
                )

    @staticmethod
    def _left(host: Host) -> dict[str, int]:
        node = host.node
        if node is None:
            return {}
        index = node.replica.expiry_index
        left = {
            "operations": len(node.operations.pending),
            "bytes": node.budget.bytes_held,
            "hints on the wire": len(node.components.hint_delivery._in_flight),
            "walks": _sync_count(node.components.exchange),
            "keys with waiting puts": len(node.components.reservations.waiting),
            "partitions to index": len(index.rows_to_check) + len(index.entries_to_check),
        }
        return {what: count for what, count in left.items() if count}


CHECKERS: tuple[type[Checker], ...] = (
    DotChecker,
    RowChecker,
    HintChecker,
    BootChecker,
    LimitChecker,
    AvailabilityChecker,
    OwnershipChecker,
    CrdtChecker,
    LwwChecker,
    DegradedChecker,
    EditChecker,
    ReleaseChecker,
    FullDiskChecker,
    ConditionalPutChecker,
    SequenceChecker,
    RetryChecker,
    PeerReleaseChecker,
)
