"""Injected rebalancing bugs: quorums, ballots, transfers and orphaned rows."""

from __future__ import annotations

from typing import Any

from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import planner, ring
from dynamo.core.cluster.items import Goal
from dynamo.core.cluster.ring import SWITCHED, Ownership
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.routing import Routing
from dynamo.core.paxos import rules as paxos
from dynamo.core.paxos.rules import AcceptorState, PaxosAttempt
from dynamo.core.quorum import sites
from dynamo.core.quorum.write_quorum import WriteQuorum
from dynamo.core.rebalancing.driving import AGREE, Move, MoveDriver, MoveTask
from dynamo.core.rebalancing.moves import Moves
from dynamo.core.rebalancing.row_handover import RowHandover
from dynamo.core.recovery.sync_status import SyncStatus
from dynamo.core.rows.trees import MerkleTrees
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import (
    CONTESTED,
    CROSSING_BALLOTS,
    FORCE_REMOVED,
    JOINER_LOST,
    SLOW_MOVES,
    UNDER_REPLICATED,
    moving,
)
from dynamo.sim.hardware.network import NetworkConditions

bug = BugRegistry("membership")


# --- Operations during a partition move -----------------------------------------------------------


@bug(
    "F1: phases two apart have no quorum in common",
    "I6",
    "I12",
    "I13",
    "I1",
    trigger=moving(r=1, w=3, gossip_ms=3_000, forced=(("register lost", 0.3), ("news lost", 0.9))),
    rare=True,
)
def no_fence(patcher: Patcher) -> None:
    """Requests are served without checking their ownership version."""
    patcher.set(Routing, "reject_if_stale", lambda self, *request: False)


@bug(
    "Raft: joint consensus",
    "I6",
    "I1",
    "I12",
    "I4",
    "I3",
    trigger=moving(r=1, w=3, weather=NetworkConditions(delay_ms=3, jitter_ms=15)),
    rare=True,
)
def no_joint_quorum(patcher: Patcher) -> None:
    """While a partition moves, puts go only to the replicas that serve reads."""
    real = PutOperation.target_replicas

    def target_replicas(self: PutOperation, routing: Routing) -> None:
        real(self, routing)
        lists = self.quorum.replica_sets
        self.quorum = WriteQuorum(each for each in lists if each[0] == self.ownership.readers)
        self.owners = self.ownership.readers

    patcher.set(PutOperation, "target_replicas", target_replicas)


# --- Phase changes --------------------------------------------------------------------------------


@bug("phases two apart have no quorum in common", "I10", "I6", "I1", trigger=CONTESTED)
def one_step_flip(patcher: Patcher) -> None:
    """A transfer goes directly from COPYING to DONE, skipping SWITCHED."""
    real = PaxosAttempt.result

    def result(self: PaxosAttempt) -> Ownership:
        ownership = real(self)
        return ring.advanced(ownership) if ownership.phase == SWITCHED else ownership

    patcher.set(PaxosAttempt, "result", result)


@bug(
    "V3: its driver may be the only one that knows", "I10", "I6", "I1", trigger=CONTESTED, rare=True
)
def phase_2_without_votes(patcher: Patcher) -> None:
    """A new replica switches a partition without a vote."""

    def agree(self: MoveDriver, move: Move) -> None:
        self._cluster.turn.sync = True
        move.enter(AGREE)
        self._publish(move, ring.advanced(move.task.ownership))

    patcher.set(MoveDriver, "_request_switch", agree)


@bug("V1, V5: two sides of a network partition", "I10", "I6", "I1", trigger=CONTESTED, rare=True)
def superseded_without_a_quorum_of_promises(patcher: Patcher) -> None:
    """A single Paxos promise, even the proposer's own, suffices for a new version."""
    real = PaxosAttempt.has_quorum
    patcher.set(
        PaxosAttempt,
        "has_quorum",
        lambda self, quorum: bool(self.promises) or (self.voting and real(self, quorum)),
    )
    patcher.set(PaxosAttempt, "decide", lambda self: False)
    patcher.set(PaxosAttempt, "result", lambda self: _next_ownership(self))


def _next_ownership(attempt: PaxosAttempt) -> Ownership:
    if attempt.voting and not attempt.abort:
        return ring.advanced(attempt.base)
    return attempt.target


@bug("V2, Lamport: Paxos made simple", "I10", "I6", "I1", trigger=CROSSING_BALLOTS, rare=True)
def promise_not_kept(patcher: Patcher) -> None:
    """A replica votes for a ballot lower than one that it has promised."""
    real = paxos.on_vote

    def on_vote(
        held: AcceptorState, ownership: Ownership, ver: int, ballot: int, abort: int
    ) -> tuple[int, AcceptorState]:
        return real(held._replace(promised=0), ownership, ver, ballot, abort)

    patcher.set(paxos, "on_vote", on_vote)


@bug(
    "the driver of a switched partition may be lost permanently",
    "I10",
    "I13",
    trigger=JOINER_LOST,
    rare=True,
)
def phase_2_left_to_its_driver(patcher: Patcher) -> None:
    """Only the node that began a move can finish phase 2."""
    real = Moves._finishes

    def finishes(self: Moves, partition: int, ownership: Ownership) -> bool:
        return real(self, partition, ownership) and paxos.gaining(ownership) in ("", self._me)

    patcher.set(Moves, "_finishes", finishes)


@bug("R1: goals are stored, never derived again", "I10", trigger=SLOW_MOVES)
def target_derived_again(patcher: Patcher) -> None:
    """Each node recomputes target owners from its own view of the ring."""
    real = Moves._task

    def task(self: Moves, partition: int) -> MoveTask | None:
        cluster, stored = self._cluster, self._cluster.goals
        if not any(goal.ver for goal in stored):
            return real(self, partition)
        now = [ownership.current for ownership in self._table.ownerships]
        planned = planner.plan(now, cluster.target_members(), self._config.n)
        cluster.goals = [Goal(1, 0, tuple(replicas)) for replicas in planned]
        try:
            return real(self, partition)
        finally:
            cluster.goals = stored

    patcher.set(Moves, "_task", task)


# --- Transfers ------------------------------------------------------------------------------------


@bug(
    "V8: CASSANDRA-2434, bootstrap from one replica",
    "I6",
    "I4",
    "I1",
    "I5",
    trigger=FORCE_REMOVED,
    rare=True,
)
def copy_from_one_owner_only(patcher: Patcher) -> None:
    """A transfer is considered complete after syncing with one replica, regardless of W."""
    real = sites.sources_needed
    patcher.set(sites, "sources_needed", lambda *args: min(1, real(*args)))


@bug(
    "X1: a new replica cannot confirm that a key is absent",
    "I6",
    "I4",
    "I1",
    trigger=moving(r=1, w=3),
    rare=True,
)
def gaining_owner_counts_before_its_copy_is_whole(patcher: Patcher) -> None:
    """A new replica counts towards quorums before it has copied any data."""
    real = SyncStatus.follow

    def follow(self: SyncStatus, partition: int, before: Ownership, ownership: Ownership) -> None:
        real(self, partition, before, ownership)
        if paxos.gaining(ownership) == self._me:
            self._replica.trust.report_sync(partition)

    patcher.set(SyncStatus, "follow", follow)


# --- Rows left behind -----------------------------------------------------------------------------


@bug("O1: they may be the only copy", "I1", "I3", trigger=moving(forced=UNDER_REPLICATED))
def dropped_before_proof(patcher: Patcher) -> None:
    """A former owner drops its rows without handing them off."""

    def step(
        self: RowHandover, handover: Any, name: str, walk: Any, now_ms: int, may_send: bool
    ) -> None:
        walk.rows = len(list(self._store.scan(OBJECTS, *ring.partition_range(handover.partition))))
        walk.done_ms = now_ms

    patcher.set(RowHandover, "_step", step)


@bug(
    "O1",
    "I1",
    "I3",
    trigger=moving(
        partitions=16,
        transfer_arcs=16,
        replica_timeout_ms=400,
        timeout_ms=900,
        forced=(("copies lost", 0.4), ("offer lost", 0.5), ("repair lost", 0.7)),
    ),
)
def orphan_dropped_when_one_owner_confirmed(patcher: Patcher) -> None:
    """A former owner drops its rows after only one replica has confirmed them."""
    real = RowHandover._confirm

    def confirm(self: RowHandover, handover: Any, walk: Any, want: list[bytes]) -> None:
        real(self, handover, walk, want)
        if walk.done_ms >= 0:
            for other in handover.walks.values():
                self._sent.pop(other.req, None)
                other.req, other.rows, other.done_ms = 0, walk.rows, walk.done_ms

    patcher.set(RowHandover, "_confirm", confirm)


@bug("M1, riak_core#828", "I5", "I10", "N0", trigger=moving())
def emptied_leaf_differs(patcher: Patcher) -> None:
    """An emptied Merkle leaf differs from one that never had rows."""
    real = MerkleTrees.drop

    def drop(self: MerkleTrees, partition: int) -> None:
        real(self, partition)
        self.change(partition.to_bytes(2, "big") + b"\0\0", 1, 1)
        self.tree(partition).rows = 0

    patcher.set(MerkleTrees, "drop", drop)
