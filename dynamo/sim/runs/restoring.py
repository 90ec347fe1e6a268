"""Checks that every write which only removed nodes hold can be restored from their quarantine (I1).

The final checks excuse the absence of a write only if a removed node offers it by default, or with
`--all` if every replica of its partition was removed. At the end of the run, an operator restores
those rows, and their replicas must then have them.

A put with an unknown outcome may also need `--all`. It leaves no hint, so its node cannot tell that
the ring lacks it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base.row_budget import RowBudget
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.coordinator.requests import response_values
from dynamo.core.recovery.compared_rows import OUTDATED, ComparedRows
from dynamo.core.rows.quarantine import has_live_value, split_outdated, without_covered
from dynamo.core.values import dvv
from dynamo.core.values.visible import visible_values
from dynamo.sim.admin.inspector import AdminEndpoint
from dynamo.sim.checkers import crdts
from dynamo.sim.checkers.disks import DotChecker
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import OK, Write
from dynamo.sim.checkers.stored_rows import clock_of, holds
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.network import Frame

POLL_MS = 100
TIMEOUT_MS = 1_000
RESTORE_MS_MAX = 60_000

Rows = dict[str, dict[bytes, dvv.Clock]]  # by node and storage key


def _offered(world: CheckedWorld) -> Rows:
    """Return the rows that `dynamo quarantine --restore` must restore."""
    return _quarantined(world, world.census.lost_partitions)


def _quarantined(world: CheckedWorld, with_outdated: Collection[int]) -> Rows:
    """Return the recent rows of the removed nodes, and the outdated rows of some partitions."""
    return {
        name: {
            storage_key: dvv.decode(host.node.replica.obj(storage_key))
            for storage_key, difference in ComparedRows(host.disk).entries(
                b"", RowBudget(host.disk, 1 << 30)
            )
            if difference.kind != OUTDATED or partition_of_storage_key(storage_key) in with_outdated
        }
        for name, host in world.hosts.items()
        if host.node is not None and host.node.returning.is_active
    }


def excuse_offered_writes(world: CheckedWorld) -> None:
    """Permit the absence of the writes that the offered rows contain or have superseded."""
    every_row = _quarantined(world, range(world.config.partitions))
    unacknowledged = [write for write in _writes_in(world, every_row) if write.status != OK]
    for write in (*_writes_in(world, _offered(world)), *unacknowledged):
        write.exemption = Exemption.ONLY_ON_REMOVED_NODES


def _writes_in(world: CheckedWorld, quarantined: Rows) -> Iterator[Write]:
    """Yield the writes that these rows contain or have superseded."""
    rows = [row for of_node in quarantined.values() for row in of_node.items()]
    if not rows:
        return
    dots = _dot_checker(world)
    put_ids = {uid: put_id for put_id, uid in world.uids.items()}
    for storage_key, clock in rows:
        key, counters = full_key_of(storage_key), dvv.context_of(clock)
        seen = world.oracle.seen(key, [world.uids.get(x, "") for x in dvv.ids_of(clock)])
        for write in world.oracle.writes_of(key):
            own_dots = dots.of(put_ids.get(write.uid, b""))
            if write.bit & seen or any(n <= counters.get(actor, 0) for actor, n in own_dots):
                yield write


def excuse_resent_puts(world: CheckedWorld) -> None:
    """Note the puts of which the ring has one dot, and a removed node had only another.

    Only that node could tell that a context covers both. The copy that it holds is not excused.
    Its row is not offered, so the writes that the copy has replaced there are excused here.
    """
    for host in world.hosts.values():
        if host.node is None or not host.node.returning.is_active:
            continue
        dots = _dot_checker(world)
        for storage_key, _ in host.disk.scan(OBJECTS):
            theirs = dvv.decode(host.node.replica.obj(storage_key))
            counters = dvv.context_of(theirs)
            ours: dvv.Clock = []
            for name in world.table.owners(partition_of_storage_key(storage_key)):
                for obj in world.hosts[name].disk.held(storage_key):
                    ours = dvv.merge(ours, clock_of(obj))
                    for put_id in dvv.ids_of(without_covered(clock_of(obj), theirs)):
                        if any(n <= counters.get(actor, 0) for actor, n in dots.of(put_id)):
                            world.oracle.copied_to_removed.add(world.uids.get(put_id, ""))
            _excuse_replaced_writes(world, full_key_of(storage_key), theirs, dvv.context_of(ours))


def _excuse_replaced_writes(
    world: CheckedWorld, key: bytes, theirs: dvv.Clock, ours: dvv.Context
) -> None:
    """Excuse the writes that only a removed node had, if the ring has all that replaced them.

    The ring can have those values only under other dots, so they are copies of resent puts.
    """
    dots, held = _dot_checker(world), dvv.ids_of(theirs)
    if not all(any(n <= ours.get(actor, 0) for actor, n in dots.of(x)) for x in held):
        return
    if not any(len(list(dots.of(put_id))) > 1 for put_id in held):
        return
    put_ids, counters = {uid: put_id for put_id, uid in world.uids.items()}, dvv.context_of(theirs)
    for write in world.oracle.writes_of(key):
        own = list(dots.of(put_ids.get(write.uid, b"")))
        if own and all(ours.get(actor, 0) < n <= counters.get(actor, 0) for actor, n in own):
            write.exemption = Exemption.REPLACED_ON_REMOVED_NODE


def _dot_checker(world: CheckedWorld) -> DotChecker:
    return next(checker for checker in world.judges if isinstance(checker, DotChecker))


class _Restorer(AdminEndpoint):
    """Sends the requests of `dynamo quarantine --restore`."""

    def __init__(self, world: CheckedWorld) -> None:
        super().__init__(world, "restorer")
        self._is_done = False

    def restore(self, name: str) -> bool:
        world, self._is_done = self._world, False
        until_ms = world.now_ms + RESTORE_MS_MAX
        options = {"all": True} if world.census.lost_partitions else {}
        body = msgspec.json.encode({"do": "offer", **options})
        while not self._is_done and world.now_ms < until_ms:
            self._req += 1
            self.send(name, [m.Change(self._req, TIMEOUT_MS, "aside", body)])
            world.run_until(world.now_ms + POLL_MS)
        return self._is_done

    def receive(self, now_ms: int, frame: Frame) -> None:
        for message in frame.body:
            if isinstance(message, m.Changed) and message.done and message.req == self._req:
                self._is_done = not msgspec.json.decode(message.body)["more"]


def check_restore(
    world: CheckedWorld, crdt_checker: crdts.CrdtChecker, wiped: Collection[str] = ()
) -> None:
    """Restore the offered rows, and check their replicas.

    `wiped` names the nodes whose disks a drill has destroyed. A CRDT that had no other replica has
    lost the updates that were not in quarantine.
    """
    offered = {name: _listed(world, name, rows) for name, rows in _offered(world).items() if rows}
    if not offered:
        return
    world.mark("quarantined keys restored")
    for host in world.hosts.values():
        host.disk.size_bytes *= 2  # the rows need not fit beside the live data
    restorer = _Restorer(world)
    merged: dict[bytes, dvv.Clock] = {}
    for name, rows in offered.items():
        if not restorer.restore(name):
            world.oracle.accuse("I1", b"", f"{name} did not restore its quarantined keys")
        for storage_key, clock in rows.items():
            # A tombstone that another node has restored may have been purged before this row came.
            merged[storage_key] = both = dvv.merge(merged.get(storage_key, []), clock)
            for replica in world.table.owners(partition_of_storage_key(storage_key)):
                if all(_lacks(world, replica, storage_key, x) for x in (clock, both)):
                    key = full_key_of(storage_key)
                    world.oracle.accuse("I1", key, f"{replica} lacks a restored row")
    for storage_key in merged:
        is_lost = {*world.table.owners(partition_of_storage_key(storage_key))} <= {*wiped}
        if full_key_of(storage_key).startswith(crdts.PREFIX) and not is_lost:
            _check_crdt(world, crdt_checker, storage_key)


def _listed(world: CheckedWorld, name: str, rows: dict[bytes, dvv.Clock]) -> dict[bytes, dvv.Clock]:
    """Omit the siblings that the ring had at the comparison. It may have deleted them since."""
    compared = ComparedRows(world.hosts[name].disk)

    def listed(storage_key: bytes, clock: dvv.Clock) -> dvv.Clock:
        ids = difference.ids if (difference := compared.get(storage_key)) else []

        def is_listed(entry: dvv.Entry) -> bool:
            return not has_live_value([entry]) or any(x in ids for x in dvv.ids_of([entry]))

        return split_outdated(clock, is_listed)[0]

    return {storage_key: listed(storage_key, clock) for storage_key, clock in rows.items()}


def _lacks(world: CheckedWorld, name: str, storage_key: bytes, clock: dvv.Clock) -> bool:
    """Whether a row would add or remove a put of a replica, which may have purged it."""
    node = world.hosts[name].node
    if node is None or holds(world, name, storage_key, clock):
        return False
    purged = {actor: world.acks.purged_up_to(storage_key, actor) for actor, _, _ in clock}
    clock = dvv.discard(clock, {actor: n for actor, n in purged.items() if n})
    mine, wall_ms = dvv.decode(node.replica.obj(storage_key)), node.turn.wall_ms
    is_newest = world.oracle.is_last_write_wins(full_key_of(storage_key))
    before, after = (visible_values(x, is_newest, wall_ms) for x in (mine, dvv.merge(mine, clock)))
    return {x[dvv.PUT_ID] for x in before} != {x[dvv.PUT_ID] for x in after}


def _check_crdt(world: CheckedWorld, checker: crdts.CrdtChecker, storage_key: bytes) -> None:
    key = full_key_of(storage_key)
    for write in world.oracle.writes_of(key):
        write.exemption = None
    for name in world.table.owners(partition_of_storage_key(storage_key)):
        if (node := world.hosts[name].node) is not None:
            row = dvv.decode(node.replica.obj(storage_key))
            values = visible_values(row, False, node.turn.wall_ms)
            checker.judge(key, [(name, response_values(values))])
