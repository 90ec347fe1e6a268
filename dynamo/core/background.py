"""Schedules a node's background jobs.

A step runs the jobs only if one of them is due, or has been woken by a message or a change. It then
runs all that the node's condition allows, in order. Each returns at once if it has nothing to do.

To add a job, implement `BackgroundJob`, and give it a row in `Background._list_jobs`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from dynamo.core.base.messages import Inbox
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.turn import Turn
from dynamo.core.components import Components

# The conditions of a node that restrict its jobs. Several can hold at once.
IN_DOUBT = 1  # its disk may have missed a purge (Y5)
PAUSED = 2  # its disk has no space at all (N3)
WITHDRAWN = 4  # its disk has missed a purge, so no job may use a row (see `marks`)
QUARANTINING = 8  # withdrawn and not paused: its rows are moving into the quarantine
RESTRICTED = IN_DOUBT | PAUSED | WITHDRAWN


class BackgroundJob(Protocol):
    """Work that a node does without a request."""

    def run(self, now_ms: int, /) -> None:
        """Do a bounded amount of the work that is due, if there is any."""

    def next_due_ms(self) -> int | None:
        """Return when to run again if no message arrives, or None to wait for one."""


class FunctionJob(NamedTuple):
    """Turns functions into a `BackgroundJob`."""

    run: Callable[[int], None]
    next_due_ms: Callable[[], int | None] = lambda: None


class Scheduled(NamedTuple):
    """A job, and the conditions that restrict it."""

    job: BackgroundJob
    skip_if: int = 0  # it does not run
    no_timer_if: int = 0  # it runs with the others, but causes no step


def wake_jobs(parts: Components, turn: Turn) -> None:
    """Run the jobs in this step, and update the time that their message handlers use."""
    turn.awake = True
    parts.gossip.now_ms = parts.acceptor.ballots.now_ms = turn.now_ms
    parts.moves.begin_step(turn.now_ms)


class Background:
    """Runs the jobs that the node's condition allows, and finds when the next one is due."""

    def __init__(
        self, context: NodeContext, parts: Components, handle: Callable[[Inbox, int], None]
    ) -> None:
        """`handle` receives the messages that the row gate had deferred."""
        self._turn = context.turn
        self._trust = context.trust
        self._parts = parts
        self._handle = handle
        self._checks, self._jobs = self._list_checks(), self._list_jobs()
        self._select_jobs(conditions=0)
        self.due_ms = context.started_ms  # anything that changes a job's timer also runs the jobs

    def _list_checks(self) -> list[Scheduled]:
        """List the jobs that run first, because they can change the node's condition."""
        parts = self._parts
        return [
            Scheduled(FunctionJob(lambda _: parts.loss_outcomes.date_new_losses())),
            Scheduled(parts.rollback, no_timer_if=QUARANTINING),
            Scheduled(FunctionJob(lambda _: parts.marks.run(), parts.marks.quarantine_due_ms)),
            Scheduled(FunctionJob(self._open_gate, parts.row_gate.next_due_ms), skip_if=WITHDRAWN),
        ]

    def _list_jobs(self) -> list[Scheduled]:
        """List the other jobs, in the order in which they run."""
        parts = self._parts
        anti_entropy = FunctionJob(self._run_anti_entropy, self._anti_entropy_due_ms)
        tree_rebuild = FunctionJob(self._rebuild_trees, parts.tree_rebuilder.next_due_ms)
        return [
            Scheduled(parts.hint_delivery, skip_if=RESTRICTED),
            Scheduled(FunctionJob(self._request_syncs), skip_if=IN_DOUBT | WITHDRAWN),
            Scheduled(parts.site_lag, skip_if=RESTRICTED),
            Scheduled(parts.moves, skip_if=RESTRICTED),
            Scheduled(anti_entropy, skip_if=IN_DOUBT | WITHDRAWN),
            Scheduled(parts.returning, skip_if=RESTRICTED),
            Scheduled(parts.row_handover, skip_if=RESTRICTED),
            Scheduled(parts.expiry_rebuilder, skip_if=RESTRICTED),
            Scheduled(parts.tombstone_gc, skip_if=RESTRICTED),
            Scheduled(parts.value_release, skip_if=RESTRICTED),
            # After `_request_syncs`, which may cancel a reinstatement.
            Scheduled(parts.quarantined_keys, skip_if=RESTRICTED),
            Scheduled(parts.bootstrap, no_timer_if=IN_DOUBT | QUARANTINING),
            Scheduled(parts.gossip),
            Scheduled(parts.scanning, no_timer_if=IN_DOUBT | QUARANTINING),
            Scheduled(parts.scrub, skip_if=PAUSED | WITHDRAWN, no_timer_if=IN_DOUBT),
            Scheduled(parts.changes, no_timer_if=RESTRICTED),
            Scheduled(tree_rebuild, skip_if=QUARANTINING, no_timer_if=IN_DOUBT),
            Scheduled(FunctionJob(parts.loss_outcomes.run)),
        ]

    def run(self, now_ms: int) -> None:
        """Run the jobs, and set `due_ms`."""
        parts = self._parts
        wake_jobs(parts, self._turn)
        if self._trust.claims_only:  # it may be a clone, so it only checks its identity
            parts.rollback.run(now_ms)
            self.due_ms = parts.rollback.next_due_ms()
        else:
            if parts.detector.came_up:
                self._on_peers_up()
            for job, skip_if, _ in self._checks:
                if not (skip_if and skip_if & self._conditions()):
                    job.run(now_ms)
            if (conditions := self._conditions()) != self._selected_for:
                self._select_jobs(conditions)
            for job in self._running:
                job.run(now_ms)
            self.due_ms = max(self._earliest_timer_ms(), parts.read_ahead.earliest_retry_ms())
        self._turn.awake = self._has_work()

    def _conditions(self) -> int:
        conditions = IN_DOUBT if self._trust.in_doubt else 0
        if self._turn.is_paused:
            conditions |= PAUSED
        if self._trust.is_withdrawn:
            conditions |= WITHDRAWN if self._turn.is_paused else WITHDRAWN | QUARANTINING
        return conditions

    def _select_jobs(self, conditions: int) -> None:
        self._selected_for = conditions
        self._running = [job for job, skip_if, _ in self._jobs if not skip_if & conditions]
        self._timers = [
            job.next_due_ms
            for job, skip_if, no_timer_if in self._checks + self._jobs
            if not (skip_if | no_timer_if) & conditions
        ]

    def _earliest_timer_ms(self) -> int:
        return min([due_ms for timer in self._timers if (due_ms := timer()) is not None])

    def _has_work(self) -> bool:
        """Return whether any job has unprocessed changes."""
        parts = self._parts
        return bool(
            parts.cluster.changed_partitions
            or parts.detector.came_up
            or self._trust.has_work
            or parts.hints.has_work
            or parts.exchange.peer_progress.has_work
            or parts.moves.driver.has_work
        )

    # --- work that involves several components ----------------------------------------------------

    def _on_peers_up(self) -> None:
        """Deliver hints to, and sync with, the peers that came back."""
        parts, names = self._parts, self._parts.detector.came_up
        for name in names:
            parts.hint_delivery.resend_to(name)
        parts.exchange.hurry(names)
        parts.row_handover.hurry()
        parts.gossip.hurry(names)
        parts.moves.hurry()
        names.clear()

    def _open_gate(self, now_ms: int) -> None:
        gate = self._parts.row_gate
        if gate.is_active and (deferred := gate.run(now_ms)):
            # They may include a hint that supersedes one of this node's writes.
            self._handle(deferred, now_ms)

    def _request_syncs(self, now_ms: int) -> None:
        """Sync the partitions that have become unsynced, and the peers whose hints were dropped."""
        hints, exchange = self._parts.hints, self._parts.exchange
        if unsynced := self._trust.take_unsynced():
            for partition in unsynced:
                exchange.on_unsynced(partition)
            exchange.sync_soon(now_ms, exchange.peer_progress.peers)
        if hints.needs_repair and not self._turn.is_paused:
            exchange.sync_soon(now_ms, hints.needs_repair)
            hints.needs_repair.clear()

    def _run_anti_entropy(self, now_ms: int) -> None:
        exchange = self._parts.exchange
        if self._turn.is_paused:
            exchange.run_paused(now_ms)
            return
        exchange.run(now_ms)
        if exchange.copies.done:  # their moves continue in the same step
            self._parts.moves.run(now_ms)

    def _anti_entropy_due_ms(self) -> int | None:
        exchange = self._parts.exchange
        return exchange.paused_due_ms() if self._turn.is_paused else exchange.next_due_ms()

    def _rebuild_trees(self, now_ms: int) -> None:
        self._parts.tree_rebuilder.run(now_ms, self._parts.exchange.is_needed_for_quorum)
