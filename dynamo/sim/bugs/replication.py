"""Injected replication bugs: rows, Merkle roots, hinted handoff, anti-entropy and node limits."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, cast

from msgspec.structs import replace

from dynamo.core.antientropy.lost_rows import LostRows
from dynamo.core.antientropy.merkle_diff import MerkleDiff
from dynamo.core.antientropy.schedule import WalkSchedule
from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.trust import DiskTrust
from dynamo.core.cluster import flow_control
from dynamo.core.cluster.failure_detector import DOWN, FailureDetector
from dynamo.core.coordinator.dispatch import Dispatch, Refusal
from dynamo.core.coordinator.reads import GetOperation
from dynamo.core.coordinator.requests import Operation, Operations
from dynamo.core.coordinator.writes import Writes
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.hints.hint_index import HintIndex
from dynamo.core.hints.hints import Hints
from dynamo.core.node import Node
from dynamo.core.rebalancing.row_handover import RowHandover
from dynamo.core.recovery.rollback import RollbackDetector
from dynamo.core.rows.put_ids import PutIds
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.tree_rebuild import BOOT_KEY, TreeRebuilder
from dynamo.core.rows.trees import MerkleTrees
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, tree_hash
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import CRASHES, RACES, UNREPAIRED, scenario_with
from dynamo.storage.contract import StoreError
from dynamo.storage.memory import MemoryStore

bug = BugRegistry()


# --- Hints ----------------------------------------------------------------------------------------


@bug("H1: a lost message is a lost write", "I9", "I12", trigger=CRASHES)
def hint_erased_on_send(patcher: Patcher) -> None:
    """A hint is deleted when it is sent, before its target replica has stored it."""
    real = HintDelivery._deliver

    def deliver(self: HintDelivery, hint_target: str, storage_key: bytes, now_ms: int) -> None:
        real(self, hint_target, storage_key, now_ms)
        row = self._hints.row(storage_key)
        if row is not None and hint_target in row[0]:
            self._hints.mark_delivered(hint_target, storage_key, row)

    patcher.set(HintDelivery, "_deliver", deliver)


@bug("H1", "I9", trigger=CRASHES)
def hint_erased_though_it_grew(patcher: Patcher) -> None:
    """A delivered hint is deleted along with writes added to it during delivery."""

    def on_replicate_ok(self: HintDelivery, sender: str, message: Any) -> None:
        sent = self._in_flight.get(message.req)
        if sent is None or sent[0] != sender:
            return
        self._sender.on_response(sender, flow_control.HINTS, message.req)
        self._end(message.req)
        hint_target, storage_key = sent[:2]
        row = self._hints.row(storage_key)
        if message.status == m.STORED and row is not None and hint_target in row[0]:
            self._hints.mark_delivered(hint_target, storage_key, row)

    patcher.set(HintDelivery, "on_replicate_ok", on_replicate_ok)


@bug(
    "H1: a rejection is not an acknowledgement",
    "I9",
    trigger=scenario_with("full", "kill", every_ms=50, longest_ms=500),
)
def hint_erased_by_a_refusal(patcher: Patcher) -> None:
    """A full replica's rejection of a hint is treated as an acknowledgement."""
    real = HintDelivery.on_replicate_ok

    def on_replicate_ok(self: HintDelivery, sender: str, message: Any) -> None:
        real(self, sender, replace(message, status=m.STORED))

    patcher.set(HintDelivery, "on_replicate_ok", on_replicate_ok)


@bug("H4, riak_core#154", "N0", "I9", trigger=CRASHES)
def hints_forgotten_at_restart(patcher: Patcher) -> None:
    """Pending hints are forgotten on restart."""
    real = Hints.__init__

    def init(self: Hints, *args: Any) -> None:
        real(self, *args)
        self.pending.clear()

    patcher.set(Hints, "__init__", init)


@bug("riak#1135: hints that are never delivered", "I9", trigger=CRASHES)
def hints_never_delivered(patcher: Patcher) -> None:
    """Hints are stored but never delivered."""
    patcher.set(HintDelivery, "run", lambda self, now_ms: None)


@bug("H2", "I12", trigger=scenario_with("kill", hint_window_ms=1, hint_bytes_max=1))
def needed_hint_dropped_at_the_limit(patcher: Patcher) -> None:
    """Past the hint window or size limit, even required hints are acknowledged and dropped."""
    real = Hints.add

    def take(
        self: Hints, storage_key: bytes, hint_target: str, obj: bytes, needed: bool, *rest: Any
    ) -> bool:
        real(self, storage_key, hint_target, obj, False, *rest)
        return True

    patcher.set(Hints, "add", take)


@bug("H3", "I5", "I1", "I10", trigger=CRASHES)
def hint_kept_as_an_own_row(patcher: Patcher) -> None:
    """A fallback node stores a hint as its own row and never hands it off."""

    def take(self: Hints, storage_key: bytes, hint_target: str, obj: bytes, *rest: Any) -> bool:
        self._replica.merge(partition_of_storage_key(storage_key), storage_key, obj)
        return True

    patcher.set(RowHandover, "_scan", lambda self, now_ms: None)  # or this would hand it over

    patcher.set(Hints, "add", take)


@bug("riak_kv#1850: a tombstone is a write", "I12", trigger=CRASHES)
def deletes_not_handed_off(patcher: Patcher) -> None:
    """A fallback node discards tombstones."""
    real = Hints.add

    def take(self: Hints, storage_key: bytes, hint_target: str, obj: bytes, *rest: Any) -> bool:
        values = dvv.values_of(dvv.decode(obj))
        if values and all(value[dvv.FLAGS] & dvv.TOMBSTONE for value in values):
            return True
        return real(self, storage_key, hint_target, obj, *rest)

    patcher.set(Hints, "add", take)


@bug(
    "scylladb#8863: hint storm",
    "I15",
    trigger=scenario_with("kill", longest_ms=800, keys=16, hint_batch=1),
)
def hints_sent_all_at_once(patcher: Patcher) -> None:
    """A returning replica is sent all its hints at once."""
    real = HintDelivery._send

    def send(self: HintDelivery, hint_target: str, index: HintIndex, now_ms: int) -> None:
        self._config = dataclasses.replace(self._config, hint_batch=1 << 30)
        real(self, hint_target, index, now_ms)

    patcher.set(HintDelivery, "_send", send)


# --- Rows and their trees -------------------------------------------------------------------------


@bug("M1, riak_kv#473", "N0", "I5", trigger=RACES)
def leaf_not_updated(patcher: Patcher) -> None:
    """Overwriting a row does not update the Merkle tree."""
    real = MerkleTrees.change

    def change(self: MerkleTrees, storage_key: bytes, delta: int, rows: int) -> None:
        if rows:
            real(self, storage_key, delta, rows)

    patcher.set(MerkleTrees, "change", change)


@bug("M2, riak_kv#473", "N0", "I5", trigger=CRASHES)
def old_tree_believed(patcher: Patcher) -> None:
    """Saved Merkle trees are reused at every later start, even after a crash."""
    real = TreeRebuilder.__init__

    def init(self: TreeRebuilder, context: NodeContext) -> None:
        kept = list(context.store.scan(TREES))
        real(self, context)
        for name, record in kept:
            context.store.put(TREES, name, record)

    def load(self: TreeRebuilder) -> bool:
        rows = self._store.scan(TREES, b"", BOOT_KEY)
        self._trees.unpack(
            {int.from_bytes(name, "big"): row[CHECKSUM_BYTES:] for name, row in rows}
        )
        self._load_summaries()  # a tree without one would be rebuilt
        return self._store.get(TREES, BOOT_KEY) is not None

    patcher.set(TreeRebuilder, "__init__", init)
    patcher.set(TreeRebuilder, "_load", load)


@bug("M2, riak_kv#478", "N0", "I5", trigger=CRASHES)
def tree_committed_apart(patcher: Patcher) -> None:
    """Merkle trees are saved periodically instead of atomically with their last row."""
    real = TreeRebuilder.run

    def run(self: TreeRebuilder, now_ms: int, is_missed: Callable[[], bool]) -> None:
        real(self, now_ms, is_missed)
        if now_ms % 64 == 0:
            self.save()

    patcher.set(TreeRebuilder, "run", run)


@bug(
    "R4, riak_kv#679: a corrupt row is not an absent row",
    "I6",
    "I1",
    "N0",
    "I12",
    trigger=scenario_with(
        "rot", nodes=3, r=1, w=3, strictly=True, every_ms=10, keys=8, forced=UNREPAIRED
    ),
    rare=True,
)
def corrupt_taken_for_absent(patcher: Patcher) -> None:
    """A corrupt record is dropped, and its key is reported as absent."""

    def quarantine(self: Replica, storage_key: bytes, record: bytes) -> None:
        self._store.delete(OBJECTS, storage_key)
        self.trees.forget(partition_of_storage_key(storage_key))
        self.stats["records_corrupt"] += 1

    patcher.set(Replica, "_isolate_corrupt", quarantine)


@bug(
    "R4: what cannot be read is not absent",
    "I6",
    "I1",
    "I12",
    trigger=scenario_with(
        "block", nodes=3, r=1, w=3, strictly=True, every_ms=10, keys=8, forced=UNREPAIRED
    ),
    rare=True,
)
def lost_rows_taken_for_absent(patcher: Patcher) -> None:
    """The keys in an unreadable block are reported as absent."""
    patcher.set(LostRows, "_is_sole_replica", lambda self, partition: True)


@bug("M2, riak_kv#473", "N0", "I5", "I1", trigger=scenario_with("block", every_ms=20, keys=24))
def trees_keep_lost_rows(patcher: Patcher) -> None:
    """The rows of an unreadable block remain in the Merkle tree."""
    real = LostRows.on_loss

    def hear(self: LostRows, space: int, start: bytes, end: bytes | None) -> None:
        trees = self._replica.trees
        self._replica.trees = MerkleTrees()
        real(self, space, start, end)
        self._replica.trees = trees

    patcher.set(LostRows, "on_loss", hear)


@bug(
    "R4: a restart brings no row back",
    "I6",
    "I1",
    "I12",
    trigger=scenario_with(
        "block",
        "kill",
        nodes=3,
        r=1,
        w=3,
        strictly=True,
        every_ms=15,
        longest_ms=20,
        keys=8,
        forced=UNREPAIRED,
    ),
    rare=True,
)
def loss_not_written_down(patcher: Patcher) -> None:
    """The loss of a block is forgotten on restart."""
    real = DiskTrust.save

    def save(self: DiskTrust) -> None:
        if not self._to_resync:
            real(self)

    patcher.set(DiskTrust, "save", save)


@bug(
    "disks return other bytes than were written",
    "I14",
    "N0",
    "D1",
    "I9",
    "I1",
    "I2",
    "I5",
    trigger=scenario_with("rot", every_ms=10, keys=8),
)
def checks_not_checked(patcher: Patcher) -> None:
    """Record checksums are not verified."""

    def record(self: Replica, storage_key: bytes) -> bytes:
        stored: bytes | None = self._store.get(OBJECTS, storage_key)
        return stored or b""

    def rows(
        self: Replica, start: bytes, end: bytes, limit: int, bytes_max: int = 0
    ) -> list[tuple[bytes, bytes]]:
        return list(self._store.scan(OBJECTS, start, end, limit))

    patcher.set(Replica, "record", record)
    patcher.set(Replica, "rows", rows)


@bug("I14: values at the limit", "I14", trigger=scenario_with(large=0.2))
def long_values_cut(patcher: Patcher) -> None:
    """Large values are silently truncated."""
    real = Writes._create_operation

    def operation(self: Writes, client: Any, asked: m.Put, *rest: Any) -> Any:
        return real(self, client, replace(asked, value=asked.value[:1_000]), *rest)

    patcher.set(Writes, "_create_operation", operation)


@bug("fsyncgate, 2018", "N0", "I12", "D1", trigger=scenario_with("fsync", every_ms=40))
def failed_commit_ignored(patcher: Patcher) -> None:
    """A failed commit is retried in the next step, after the disk has dropped its data."""
    real = Node.commit

    def commit(self: Node) -> Any:
        try:
            return real(self)
        except StoreError:
            cast(MemoryStore, self._store).crash()
            return real(self)

    patcher.set(Node, "commit", commit)


# --- Anti-entropy ---------------------------------------------------------------------------------


@bug(
    "Dynamo §4.7: hints and read repair do not reach every row",
    "I5",
    trigger=scenario_with("wipe", every_ms=100, longest_ms=100),
)
def owners_never_compare(patcher: Patcher) -> None:
    """Anti-entropy never runs, so replicas never recover missed writes."""
    patcher.set(WalkSchedule, "start", lambda self, now_ms: None)


@bug("D2: each row may have what the other lacks", "I1", "I3", "I9", trigger=CRASHES)
def copied_and_not_merged(patcher: Patcher) -> None:
    """Anti-entropy overwrites the local row instead of merging."""

    def take(self: MerkleDiff, walk: Any, storage_key: bytes, obj: bytes) -> None:
        replica = self._replica
        replica._write(storage_key, replica.record(storage_key), obj)

    patcher.set(MerkleDiff, "_take", take)


@bug("D2: each row may have what the other lacks", "I1", "I3", "I6", "I9", "I12", trigger=RACES)
def newest_row_wins(patcher: Patcher) -> None:
    """A replica keeps the row with the later timestamp instead of merging both."""

    def newest(obj: bytes) -> int:
        return max((value[dvv.STAMP_MS] for value in dvv.values_of(dvv.decode(obj))), default=0)

    def accept(
        self: Replica, partition: int, storage_key: bytes, obj: bytes, *rest: Any
    ) -> tuple[bytes, int]:
        old = self.record(storage_key)
        held = old[CHECKSUM_BYTES:]
        if held and newest(held) >= newest(obj):
            return held, 0
        return self._write(storage_key, old, obj), 0

    patcher.set(Replica, "accept", accept)


@bug("O1: rows on the move", "I1", "I3", trigger=CRASHES)
def moved_and_not_copied(patcher: Patcher) -> None:
    """A replica deletes a row after sending it to another replica."""
    real = MerkleDiff._push

    def push(self: MerkleDiff, walk: Any, storage_key: bytes, theirs: bytes) -> None:
        real(self, walk, storage_key, theirs)
        replica = self._replica
        record = replica.record(storage_key)
        if record:
            replica._store.delete(OBJECTS, storage_key)
            replica.trees.change(storage_key, tree_hash(record), -1)

    patcher.set(MerkleDiff, "_push", push)


@bug(
    "a tombstone is a write",
    "I5",
    trigger=scenario_with("wipe", longest_ms=100, keys=24, weights={"modify": 1, "remove": 1}),
)
def deletes_not_exchanged(patcher: Patcher) -> None:
    """Anti-entropy skips rows that contain only a tombstone."""
    real = Replica.rows

    def rows(
        self: Replica, start: bytes, end: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[tuple[bytes, bytes]]:
        live_rows = []
        for storage_key, record in real(self, start, end, limit, bytes_max):
            values = dvv.values_of(dvv.decode(record[CHECKSUM_BYTES:]))
            if not values or any(not value[dvv.FLAGS] & dvv.TOMBSTONE for value in values):
                live_rows.append((storage_key, record))
        return live_rows

    patcher.set(Replica, "rows", rows)


# --- The process ----------------------------------------------------------------------------------


@bug("a flag that sticks", "I5", "I9", trigger=CRASHES)
def once_down_always_down(patcher: Patcher) -> None:
    """A peer that was marked down is never marked up again."""
    real = FailureDetector.heard

    def heard(self: FailureDetector, name: str, now_ms: int) -> None:
        if self.state(name) is not DOWN:
            real(self, name, now_ms)

    patcher.set(FailureDetector, "heard", heard)


@bug("B1, riak_core#314: no cap", "I15", trigger=scenario_with(lanes=4, pending_ops_max=2))
def no_limit_to_operations(patcher: Patcher) -> None:
    """A coordinator admits every request and never returns OVERLOADED."""
    real = Dispatch._admit

    def admit(self: Dispatch, refusal: Refusal | None, key: bytes) -> None:
        real(self, None if refusal == "too many operations" else refusal, key)

    patcher.set(Dispatch, "_admit", admit)


@bug("I15", "I15", trigger=scenario_with(lanes=4, pending_bytes_max=1))
def gets_bypass_the_budget(patcher: Patcher) -> None:
    """Only the values of puts count toward `pending_bytes_max`."""
    real = Operations.add

    def add(self: Operations, op: Operation, due_ms: int) -> None:
        if isinstance(op, GetOperation):
            op.size = 0
        real(self, op, due_ms)

    patcher.set(Operations, "add", add)


@bug("I15", "I15", trigger=scenario_with(ids_max=8))
def put_ids_kept_for_ever(patcher: Patcher) -> None:
    """The ids of superseded puts accumulate without limit."""
    patcher.set(PutIds, "expire", lambda self: None)


@bug("a generation that does not rise", "I11", trigger=CRASHES)
def start_counter_stands_still(patcher: Patcher) -> None:
    """A node's boot counter does not increase on restart."""
    real = RollbackDetector._begin
    patcher.set(RollbackDetector, "_begin", lambda self, number: real(self, max(1, number - 1)))


@bug("B1, riak_core#314", "I15", "I5", trigger=CRASHES)
def operations_never_forgotten(patcher: Patcher) -> None:
    """Completed requests stay in the request table."""
    real = Operations.close

    def close(self: Operations, op: Any) -> None:
        if op.done and op.waiting:
            return
        real(self, op)

    patcher.set(Operations, "close", close)


@bug("N2", "I16", twice=True, trigger=RACES)
def numbered_by_address(patcher: Patcher) -> None:
    """Request numbers depend on memory addresses."""
    real = Operations.add

    def enter(self: Operations, op: Any, due_ms: int) -> None:
        self.last_req += object.__hash__(op) % 7
        real(self, op, due_ms)

    patcher.set(Operations, "add", enter)
