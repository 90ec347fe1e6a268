"""Moves partitions towards their planned replica sets, one replica at a time.

    goal differs ── propose ──▶ COPYING ─ a quorum knows ── copy ── a quorum votes ─▶ SWITCHED
                       ▲                                                                 │
                       └──────────────── DONE ◀── a quorum knows phase 2 ────────────────┘

The gaining node drives the move or, if there is none, the first reachable replica that remains in
the site. Only the ownership record is stored; progress is rediscovered after a restart. `paxos`
explains each stage's requirements.

`_task` derives the work from the ownership record, the goal and peer reachability. When these
change, obsolete work is dropped. Messages may be lost or duplicated, so requests are retried with
backoff and only responses to the latest one count.

    propose   the next step for a stable partition, or a replacement for an obsolete move;
              a change of primary alone copies nothing, and is complete after this step
    copy      in phase 1: confirm, copy the data and collect votes
    switch    in phase 2: confirm and finish; another new replica takes over after a timeout,
              and the planned replicas do so if all new ones have been removed

At most `transfer_arcs` partitions are proposed or copied at once, and a stalled move does not block
others. Competing proposers retry after a random delay.
"""

from __future__ import annotations

from typing import Any

from dynamo.core.antientropy.copying import PartitionCopy
from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import DOWN, UP, FailureDetector
from dynamo.core.cluster.goals import is_at_goal
from dynamo.core.cluster.ring import COPYING, SWITCHED, Ownership, OwnershipTable
from dynamo.core.paxos import rules
from dynamo.core.paxos.rules import NO, UNSYNCED
from dynamo.core.quorum.sites import changed_site
from dynamo.core.rebalancing.driving import RESEND_MS, Move, MoveDriver, MoveTask

# A move is reported as stalled after this many attempts, or this long without progress in one.
STALLED_TRIES, STALLED_TRY_MS = 6, 60_000
STALLED_MS = 2_000  # a move without progress for this long does not count toward `transfer_arcs`
WATCH_MS = 500
VIEW_MAX = 256


class Moves:
    """Decides which partitions this node moves, and when."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._cluster = context.component(ClusterState)
        self._table = context.component(OwnershipTable)
        self._detector = context.component(FailureDetector)
        self._exchange = context.component(Exchange)
        self.driver = MoveDriver(context)
        self.now_ms = context.started_ms
        # Partitions that this node may have to take over after a timeout or a peer's failure ->
        # (ownership record, time first seen).
        self._watched: dict[int, tuple[Ownership, int]] = {}
        self._watch_ms = context.started_ms
        self._due_ms = 0
        self._membership_version = -1
        self._membership: tuple[Any, ...] = ()

    def begin_step(self, now_ms: int) -> None:
        self.now_ms = self.driver.now_ms = now_ms

    # --- choosing tasks

    def _usable(self, name: str) -> bool:
        return name == self._me or (
            self._cluster.is_member(name) and self._detector.state(name) != DOWN
        )

    def _leader(self, names: tuple[str, ...]) -> str:
        return next((name for name in names if self._usable(name)), "")

    def _driver(self, ownership: Ownership) -> str:
        """Return the node that drives a move that has begun."""
        sites = self._table.sites
        site = changed_site(sites, ownership.current, ownership.next)
        remaining = sites.part(ownership.next, site) or ownership.next
        return rules.gaining(ownership) or self._leader(remaining)

    def _task(self, partition: int) -> MoveTask | None:
        """Return this node's current task for a partition, if any."""
        ownership, goal = self._table.ownerships[partition], self._cluster.goals[partition]
        if (
            not ownership.ver
            or not self._cluster.is_member(self._me)
            or not self._cluster.confirmed
            or not self._table.sites.knows((*self._table.writers(partition), *goal.owners))
        ):
            return None
        if ownership.phase == SWITCHED:
            return (
                MoveTask("switch", ownership, ()) if self._finishes(partition, ownership) else None
            )
        wanted = self.driver.next_owners(partition, ownership)
        if ownership.phase == COPYING and (
            not goal.ver or sorted(wanted) == sorted(ownership.next)
        ):
            return MoveTask("copy", ownership, ()) if self._driver(ownership) == self._me else None
        if not wanted and ownership.phase != COPYING:
            if is_at_goal(self._cluster, partition):
                return None
            wanted = goal.owners
        gainer = next((name for name in wanted if name not in ownership.current), "")
        if (gainer or self._leader(ownership.current)) != self._me:
            return None
        return MoveTask("propose", ownership, wanted)

    def _finishes(self, partition: int, ownership: Ownership) -> bool:
        """Return whether this node finishes phase 2, as the driver or after the driver stalls."""
        if all(map(self._cluster.has_departed, ownership.next)):
            return self._me in self._cluster.goals[partition].owners
        driver = self._driver(ownership)
        if driver == self._me or self._me not in ownership.next:
            return driver == self._me
        known, since_ms = self._watched.get(partition, (ownership, self.now_ms))
        if known.epoch != ownership.epoch or self.now_ms - since_ms < self._config.suspicion_ms:
            return False
        others = tuple(name for name in ownership.next if name != driver)
        return self._leader(others) == self._me

    def _review(self, partition: int) -> None:
        task = self._task(partition)
        move = self.driver.active.get(partition) or self.driver.waiting.get(partition)
        if move is not None and move.task == task:
            return
        self.driver.active.pop(partition, None)
        self.driver.waiting.pop(partition, None)
        self._due_ms = 0
        if task is None:
            self._watch(partition)
            return
        self._watched.pop(partition, None)
        self.driver.queue(partition, task, move)

    def _watch(self, partition: int) -> None:
        ownership = self._table.ownerships[partition]
        if is_at_goal(self._cluster, partition) or self._me not in self._table.writers(partition):
            self._watched.pop(partition, None)
        elif self._watched.get(partition, ((),))[0] != ownership:
            self._watched[partition] = (ownership, self.now_ms)

    # --- scheduling

    def hurry(self) -> None:
        """Retry waiting work now that a peer is reachable again."""
        for move in self.driver.waiting.values():
            move.due_ms = self.now_ms
            move.tries = 0
        for move in self.driver.active.values():
            move.due_ms = min(move.due_ms, self.now_ms + RESEND_MS)
        self._due_ms = 0

    def run(self, now_ms: int) -> None:
        """Process ownership changes and run the due tasks."""
        if self._membership_version != self._cluster.membership_version:
            self._on_membership_change()
        while self._cluster.changed_partitions:
            for partition in list(self._cluster.changed_partitions):
                del self._cluster.changed_partitions[partition]
                self._exchange.follow(partition, now_ms)
                self._review(partition)
        done = self._exchange.copies.done
        if now_ms < self._due_ms and not done and not self.driver.has_work:
            return
        self.driver.has_work = False
        if now_ms >= self._watch_ms:
            self._watch_ms = now_ms + WATCH_MS
            for partition in list(self._watched):
                self._review(partition)
        for copy in list(done.values()):
            self.driver.copied(copy)
        done.clear()
        for move in [move for move in self.driver.active.values() if now_ms >= move.due_ms]:
            self.driver.overdue(move)
        self._start(now_ms)
        if self._cluster.changed_partitions:
            self.run(now_ms)
        self._due_ms = self._next_due_ms(now_ms)

    def _on_membership_change(self) -> None:
        """Review all partitions after a membership change, since members determine the driver.

        A joining node may receive its goals before the desired status that makes it a member.
        """
        self._membership_version = self._cluster.membership_version
        statuses = self._cluster.desired_statuses
        membership = (
            self._cluster.confirmed,
            self._table.names,
            self._table.sites.order,
            *((name, statuses[name][1:]) for name in sorted(statuses)),
        )
        if membership != self._membership:
            self._membership = membership
            self._exchange.review()
            self._cluster.changed_partitions.update(dict.fromkeys(range(self._config.partitions)))

    def _start(self, now_ms: int) -> None:
        """Start the due tasks. Only new proposals are limited by `transfer_arcs`."""
        active = [move for move in self.driver.active.values() if move.task.what != "switch"]
        busy = sum(now_ms - x.progress_ms < STALLED_MS or self._is_receiving(x) for x in active)
        busy += sum(move.task.what == "copy" for move in self.driver.waiting.values())
        free = self._config.transfer_arcs - busy
        for move in list(self.driver.waiting.values()):
            if now_ms < move.due_ms or (move.task.what == "propose" and free <= 0):
                continue
            free -= move.task.what == "propose"
            self.driver.start(move)

    def _is_receiving(self, move: Move) -> bool:
        """Whether a move is copying rows, however long it waits for the link or the rate limit."""
        copy = self._exchange.copies.by_partition.get(move.partition)
        walk = None if copy is None else copy.walk
        return walk is not None and self._detector.state(walk.peer) == UP

    def _next_due_ms(self, now_ms: int) -> int:
        due = self._watch_ms if self._watched else 1 << 62
        for move in self.driver.active.values():
            due = min(due, move.due_ms)
            if self.driver.waiting and move.progress_ms + STALLED_MS > now_ms:
                due = min(due, move.progress_ms + STALLED_MS)
        for move in self.driver.waiting.values():
            if move.due_ms > now_ms:
                due = min(due, move.due_ms)
        return due

    def next_due_ms(self) -> int:
        """Return when `run` next has work, unless a message arrives first."""
        if (
            self._cluster.changed_partitions
            or self._exchange.copies.done
            or self._membership_version != self._cluster.membership_version
        ):
            return self.now_ms
        return self._due_ms

    # --- operator interface

    def view(self) -> list[reports.Transfer]:
        """Report this node's moves, their progress and the reasons for any waiting."""
        active = list(self.driver.active.values())
        queued = list(self.driver.waiting.values())
        return [self._report(move, len(active)) for move in (active + queued)[:VIEW_MAX]]

    def _report(self, move: Move, others: int) -> reports.Transfer:
        ownership = move.task.ownership
        wanted = move.task.wanted if move.task.what == "propose" else ownership.next
        copy = self._exchange.copies.by_partition.get(move.partition)
        gainer = next((name for name in wanted if name not in ownership.current), "")
        return {
            "what": move.task.what,
            "arc": move.partition,
            "from": [name for name in ownership.current if name not in wanted],
            "to": gainer,
            "phase": ownership.phase,
            "rows": copy.rows if copy is not None else move.rows,
            "bytes": copy.bytes if copy is not None else move.bytes,
            "since_ms": self.now_ms - move.began_ms,
            "why": self._why(move, copy, others),
            "stalled": self._is_stalled(move, copy),
            "retry_ms": max(0, move.due_ms - self.now_ms) if move.stage != "copy" else 0,
        }

    def _is_stalled(self, move: Move, copy: PartitionCopy | None) -> bool:
        """Return whether a move needs an operator's attention.

        A queued or copying move is not reported, so that operators do not cancel healthy moves. A
        stuck move stays reported even at the start of a retry.
        """
        if move.stage == "copy" and copy is not None and copy.walk is not None:
            return self._detector.state(copy.walk.peer) != UP
        return move.tries >= STALLED_TRIES or (
            move.stage != "wait" and self.now_ms - move.progress_ms > STALLED_TRY_MS
        )

    def _why(self, move: Move, copy: PartitionCopy | None, others: int) -> str:
        """Describe what a move is waiting for, or return "" if it is progressing normally."""
        if move.stage == "wait" and not move.tries:
            return f"queued behind {others} {'partition' if others == 1 else 'partitions'}"
        if move.stage == "copy" and copy is not None:
            return self._why_copying(copy)
        quorum = self.driver.confirm_quorum(move.task.ownership)
        names, count = quorum.names, quorum.size
        silent = [name for name in names if name != self._me and name not in move.heard]
        barred = [name for name in names if move.refusals.get(name) == UNSYNCED]
        promised = [name for name in names if move.refusals.get(name) == NO]
        if barred:
            return (
                f"{_listed(barred)} still catching up, {count} of {len(names)} replicas must agree"
            )
        if promised:
            return "another move of this partition is in progress"
        if move.stage == "wait" or self.now_ms - move.taken_ms >= RESEND_MS:
            down = [name for name in silent if self._detector.state(name) != UP]
            if silent:
                who = f"{_listed(down)} down" if down else f"{_listed(silent)} not responding"
                return f"{who}, {count} of {len(names)} replicas must confirm the move"
        return ""

    def _why_copying(self, copy: PartitionCopy) -> str:
        if copy.walk is not None:
            if self._detector.state(copy.walk.peer) != UP:
                return f"{_listed([copy.walk.peer])} down and was the transfer source"
            return f"copying from {copy.walk.peer}"
        if copy.retry:
            return f"{_listed(list(copy.retry))} still catching up"
        left = [x for x, is_asked in copy.allowed.items() if is_asked and x not in copy.synced_with]
        return f"syncing with {left[0]}" if left else "more replicas must confirm the move first"


def _listed(names: list[str]) -> str:
    """Format node names as a sentence's subject and verb, as in "n2 and n3 are" or "n2 is"."""
    if len(names) == 1:
        return f"{names[0]} is"
    return f"{', '.join(names[:-1])} and {names[-1]} are"
