"""Injected causality bugs: dots, actors, contexts and merges."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.coordinator.writes import Writes
from dynamo.core.node import Node
from dynamo.core.recovery.rollback import RollbackDetector
from dynamo.core.rows.identity import ReplicaIdentity
from dynamo.core.rows.replica import HINT_PARTITION, Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import tree_hash
from dynamo.sim.bugs.decisions import replace_whole_row
from dynamo.sim.bugs.registry import BugRegistry, Patcher, SameBytes
from dynamo.sim.bugs.triggers import (
    BLIND_WRITES,
    CRASHES,
    RACES,
    UNDER_REPLICATED,
    UNREPAIRED,
    scenario_with,
)

bug = BugRegistry()


@bug(
    "D3, riak_kv#679: a lost disk forgets its dots",
    "D1",
    "I1",
    "I4",
    "I6",
    trigger=scenario_with(
        "wipe", every_ms=40, longest_ms=20, keys=12, weights=BLIND_WRITES, forced=UNREPAIRED
    ),
)
def actor_survives_its_disk(patcher: Patcher) -> None:
    """A wiped node reuses its old actors and counts from zero."""
    real_init, real_mint = Node.__init__, Replica.assign_dot

    def init(self: Node, config: Any, me: Any, *rest: Any, **options: Any) -> None:
        real_init(self, config, me, *rest, **options)
        self.replica.identity._incarnation = me.name.encode().ljust(16, b".")
        self.replica.identity._prefixes.clear()

    patcher.set(Node, "__init__", init)
    patcher.set(Replica, "assign_dot", _with_same_bytes(real_mint, lambda partition: True))
    _ignore_lost_dots(patcher)


@bug(
    "D3: a deleted hint's dots survive on its target replica",
    "D1",
    "I1",
    "I12",
    trigger=scenario_with("kill", n=1, every_ms=60, longest_ms=600, load_ms=2_000, keys=6),
)
def stand_in_counts_on(patcher: Patcher) -> None:
    """A fallback node reuses an actor after delivering and deleting its hint."""
    patcher.set(
        Replica,
        "assign_dot",
        _with_same_bytes(Replica.assign_dot, lambda partition: partition == HINT_PARTITION),
    )


@bug(
    "D3, riak_kv#679: one key forgotten",
    "D1",
    "I1",
    "I6",
    trigger=scenario_with(
        "forget", every_ms=20, longest_ms=10, keys=12, weights=BLIND_WRITES, forced=UNREPAIRED
    ),
    rare=True,
)
def actor_survives_its_row(patcher: Patcher) -> None:
    """A key whose row was lost restarts its counter under the same actor."""
    patcher.set(
        Replica,
        "assign_dot",
        _with_same_bytes(Replica.assign_dot, lambda partition: partition != HINT_PARTITION),
    )
    _ignore_lost_dots(patcher)


@bug(
    "D3: others know dots that this disk has lost",
    "D1",
    "I1",
    "I12",
    "I6",
    trigger=scenario_with(
        "torn",
        every_ms=30,
        longest_ms=30,
        keys=8,
        weights=BLIND_WRITES,
        forced=(("repair lost", 0.7),),
    ),
)
def unclean_start_unnoticed(patcher: Patcher) -> None:
    """A store that lost its last writes is opened as if it had lost none."""
    real = ReplicaIdentity._open

    def opened(self: ReplicaIdentity) -> None:
        self._store.unclean = False
        real(self)

    patcher.set(ReplicaIdentity, "_open", opened)


@bug(
    "N1: messages are sent before the commit",
    "D1",
    "I1",
    "I12",
    "I6",
    trigger=scenario_with(
        "before",
        every_ms=30,
        longest_ms=30,
        keys=4,
        weights=BLIND_WRITES,
        forced=UNDER_REPLICATED,
        exchange_ms=100_000,
    ),
)
def power_cut_unnoticed(patcher: Patcher) -> None:
    """A store ignores that peers may have writes that it lost in a power failure."""
    real = ReplicaIdentity._open

    def opened(self: ReplicaIdentity) -> None:
        self._store.may_have_lost_unsynced = False
        real(self)

    patcher.set(ReplicaIdentity, "_open", opened)


@bug(
    "D6: an old copy of the directory",
    "D1",
    "I1",
    "I12",
    "I6",
    "I4",
    # Frequent boot number increments, so that an old copy lacks some.
    trigger=scenario_with(
        "relapse", every_ms=40, longest_ms=600, gossip_ms=20, keys=8, weights=BLIND_WRITES
    ),
    rare=True,
)
def rollback_unnoticed(patcher: Patcher) -> None:
    """A node that learns of its own rollback only increments its boot counter."""
    patcher.set(
        RollbackDetector, "_on_other_boot", lambda self, held, now_ms: self._begin(held.number + 1)
    )
    _ignore_lost_dots(patcher)  # which would nearly always prevent the failure


@bug("D1, riak_kv#1865", "D1", "I1", "I12", "I6", trigger=CRASHES)
def actors_named_alike(patcher: Patcher) -> None:
    """Actors are derived from the key alone, so two nodes issue the same dot."""
    patcher.set(ReplicaIdentity, "prefix", lambda self, partition: b"always")
    patcher.set(Replica, "assign_dot", _with_same_bytes(Replica.assign_dot, lambda partition: True))
    patcher.set(ReplicaIdentity, "retire", lambda self, partition, why: None)
    _ignore_lost_dots(patcher)


def _with_same_bytes(real: Any, where: Any) -> Any:
    def mint(self: Replica, partition: int, *rest: Any) -> Any:
        if not where(partition):
            return real(self, partition, *rest)
        fresh: random.Random = self._rng
        self._rng = SameBytes()
        try:
            return real(self, partition, *rest)
        finally:
            self._rng = fresh

    return mint


def _ignore_lost_dots(patcher: Patcher) -> None:
    patcher.set(Replica, "retire_if_peer_ahead", lambda self, partition, mine, theirs: False)
    patcher.set(Replica, "detect_reused_dot", lambda self, mine, theirs, actor: 0)


# --- Contexts -------------------------------------------------------------------------------------


@bug("D4: a context covers only what was shown", "I6", "I1", "I4", trigger=CRASHES)
def siblings_kept_from_the_writer(patcher: Patcher) -> None:
    """A put's response covers siblings that it omits, so the next put overwrites them unread."""
    real = Fanout._respond

    def answer(self: Fanout, op: PutOperation) -> None:
        real(self, op)
        for sent in (self.replies.ahead, self.replies.outbox):
            if sent and isinstance(sent[-1][1], m.PutOk):
                to, message = sent[-1]
                sent[-1] = (to, replace(message, values=[]))

    patcher.set(Fanout, "_respond", answer)


@bug("D4", "I6", "I1", trigger=RACES)
def context_newer_than_its_values(patcher: Patcher) -> None:
    """A read returns its values with the context of a newer version of the row."""
    real = Visibility.seal_context

    def sealed(self: Visibility, key: bytes, clock: dvv.Clock) -> bytes:
        now = dvv.decode(self._replica.obj(ring.storage_key(key, self._cluster.table.partitions)))
        return real(self, key, dvv.merge(clock, now))

    patcher.set(Visibility, "seal_context", sealed)


@bug("riak_kv#746: sibling explosion", "I4", "I3", trigger=RACES)
def nothing_superseded(patcher: Patcher) -> None:
    """Contexts cover nothing, so every old value remains as a sibling."""
    patcher.set(dvv, "discard", lambda clock, context: clock)
    # It bypasses `discard`.
    patcher.set(Replica, "_overwrite_actor", lambda self, partition, clock, context: b"")


@bug("wall clocks do not say which write had seen which", "I6", "I1", "I4", trigger=RACES)
def last_write_wins(patcher: Patcher) -> None:
    """A read returns only the latest sibling, with a context that covers them all."""
    real = Visibility.live_values
    patcher.set(Visibility, "live_values", lambda self, clock: real(self, clock)[:1])


@bug("D2: a value without its clock supersedes nothing", "I1", "I6", "I12", trigger=RACES)
def only_the_new_value_replicated(patcher: Patcher) -> None:
    """Replicas get the new value under its dot, and not the whole clock."""
    real = Fanout._message

    def message(self: Fanout, op: PutOperation, hint_target: str, optional: bool = False) -> Any:
        whole = op.replication.obj
        if op.replication.actor:
            op.replication.obj = dvv.encode([(op.replication.actor, op.replication.n, [op.value])])
        try:
            return real(self, op, hint_target, optional)
        finally:
            op.replication.obj = whole

    patcher.set(Fanout, "_message", message)


@bug("D2", "I6", "I1", "I12", "I9", trigger=RACES)
def one_sibling_per_actor(patcher: Patcher) -> None:
    """A merge keeps one value per actor, losing concurrent writes through one coordinator."""
    real = dvv._sync

    def sync(newer: dvv.Entry, older: dvv.Entry) -> dvv.Entry:
        actor, n, values = real(newer, older)
        return actor, n, values[:1]

    patcher.set(dvv, "discard", _discard)
    patcher.set(dvv, "_sync", sync)


@bug("D2; riak_kv#1094", "I3", "I4", "I9", trigger=CRASHES)
def superseded_values_return(patcher: Patcher) -> None:
    """A merge keeps values that one side has superseded."""

    def sync(newer: dvv.Entry, older: dvv.Entry) -> dvv.Entry:
        actor, n, values = newer
        low = n - len(values)  # the newest dot that this side has superseded
        _, older_n, older_values = older
        back = older_values[older_n - low :] if older_n >= low else []
        return actor, n, values + back

    patcher.set(dvv, "discard", _discard)
    patcher.set(dvv, "_sync", sync)


def _discard(clock: dvv.Clock, context: dvv.Context) -> dvv.Clock:
    """`dvv.discard` without `dvv.merge`, so that a bug injected there does not affect it."""
    left = [
        (actor, max(n, context.get(actor, 0)), values[: max(0, n - context.get(actor, 0))])
        for actor, n, values in clock
    ]
    known = dvv.context_of(clock)
    return sorted([*left, *((actor, n, []) for actor, n in context.items() if actor not in known)])


@bug("D2, riak_core#828: equal content, other hashes", "I5")
def clocks_not_canonical(patcher: Patcher) -> None:
    """The encoding of a vector clock depends on insertion order."""

    def merge(mine: dvv.Clock, theirs: dvv.Clock) -> dvv.Clock:
        merged = {entry[dvv.ACTOR]: entry for entry in mine}
        for entry in theirs:
            held = merged.get(entry[dvv.ACTOR], entry)
            newer, older = (
                (held, entry) if held[dvv.COUNTER] >= entry[dvv.COUNTER] else (entry, held)
            )
            merged[entry[dvv.ACTOR]] = dvv._sync(newer, older)
        return list(merged.values())

    patcher.set(dvv, "merge", merge)
    patcher.set(dvv, "decode", lambda obj: sorted(dvv._decode(obj)) if obj else [])


# --- Deletes --------------------------------------------------------------------------------------


@bug("D4: a delete covers what its client has read", "I6", "I1", trigger=RACES)
def delete_covers_everything(patcher: Patcher) -> None:
    """A delete removes what its coordinator holds, read by its client or not."""
    replace_whole_row(patcher, lambda intent: intent.is_delete)


@bug("Y1, riak_kv#226: a delete undone", "I12", "I1", "I3", trigger=RACES)
def tombstone_dropped_at_once(patcher: Patcher) -> None:
    """A delete leaves no tombstone, so a stale replica resurrects the value."""
    real = Replica._write

    def write(
        self: Replica, storage_key: bytes, old: bytes, obj: bytes, is_put: bool = False
    ) -> bytes:
        if not all(value[dvv.FLAGS] & dvv.TOMBSTONE for value in dvv.values_of(dvv.decode(obj))):
            return real(self, storage_key, old, obj, is_put)
        if old:
            self._store.delete(OBJECTS, storage_key)
            self.trees.change(storage_key, tree_hash(old), -1)
        return obj

    patcher.set(Replica, "_write", write)


# --- Rejections -----------------------------------------------------------------------------------


@bug(
    "a refusal is certain to have done nothing", "I2", trigger=scenario_with(weights={"change": 1})
)
def refused_and_stored(patcher: Patcher) -> None:
    """A put is rejected with CONFLICT but stored anyway."""
    real = Writes._apply_decision

    def apply_decision(self: Writes, op: PutOperation, clock: dvv.Clock, has_put: bool) -> bool:
        if not real(self, op, clock, has_put):
            op.context = {}
        return True

    patcher.set(Writes, "_apply_decision", apply_decision)
