"""Drives one partition through the stages of a move (see `moves` and `paxos`).

    propose   PROMISE collects promises; VOTE aborts or completes the previous version
    copy      CONFIRM informs a quorum; COPY waits for `exchange`; AGREE collects votes
    switch    CONFIRM informs a quorum

`start` begins a task, responses advance it, and `_fail` schedules a retry with randomized backoff.
Each stage has its own request number and ignores earlier responses. A resulting ownership record
passes through `cluster_state` to `moves`, which selects the next task.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.core.antientropy.copying import PartitionCopy
from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import messages as m
from dynamo.core.base.background_requests import RequestIds
from dynamo.core.base.messages import Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import JUMP_MAX
from dynamo.core.cluster.ring import COPYING, DONE, STABLE, SWITCHED, Ownership, OwnershipTable
from dynamo.core.paxos import rules
from dynamo.core.paxos.acceptor import Acceptor, ownership_in
from dynamo.core.paxos.rules import ATTEMPT_MS, BEHIND, NO, UNSYNCED, YES, PaxosAttempt
from dynamo.core.quorum import sites
from dynamo.core.quorum.sites import Names, SiteQuorum
from dynamo.core.rows.replica import Replica

BACKOFF_MS, BACKOFF_MS_MAX = 50, 5_000
REPROPOSAL_MS = 3 * BACKOFF_MS_MAX
RESEND_MS, RESEND_MS_MAX = 300, 5_000
# A retired site keeps its replicas this long, so that its clients refresh their ring first.
RETIRE_MS = 3_000
STEPS_MAX = 4_096


# The stages of a move and their allowed successors. OVER: it produced an ownership record. WAIT: it
# has not started, or has failed and will be retried.
WAIT, PROMISE, VOTE = "wait", "promise", "vote"
CONFIRM, COPY, AGREE, OVER = "confirm", "copy", "agree", "over"
NEXT = {
    WAIT: (PROMISE, CONFIRM),
    PROMISE: (VOTE, OVER, WAIT),
    VOTE: (OVER, WAIT),
    CONFIRM: (COPY, AGREE, OVER, PROMISE, WAIT),
    COPY: (AGREE, PROMISE),
    AGREE: (OVER, PROMISE, WAIT),
    OVER: (WAIT,),
}


class MoveTask(NamedTuple):
    """An action on a partition, with its base ownership record and target replicas."""

    what: str
    ownership: Ownership
    wanted: tuple[str, ...]


class Move:
    """The progress of one partition move driven by this node."""

    __slots__ = (
        "attempt",
        "began_ms",
        "bytes",
        "confirmed",
        "due_ms",
        "gap_ms",
        "heard",
        "ownership_sent",
        "partition",
        "progress_ms",
        "refusals",
        "req",
        "round",
        "rows",
        "stage",
        "taken_ms",
        "task",
        "tries",
    )

    def __init__(self, partition: int, task: MoveTask, now_ms: int) -> None:
        self.partition = partition
        self.task = task
        self.stage = WAIT
        self.tries = 0
        self.rows = self.bytes = 0  # received by the transfer
        self.round = 0  # highest round seen from any proposer
        self.began_ms = self.due_ms = self.progress_ms = now_ms
        self.clear(0, now_ms)

    def enter(self, stage: str) -> None:
        """Advance to a stage permitted by `NEXT`."""
        assert stage in NEXT[self.stage], f"from {self.stage} to {stage}"
        self.stage = stage

    def clear(self, req: int, now_ms: int) -> None:
        """Start a new request and ignore responses to earlier ones."""
        self.req = req
        self.taken_ms = now_ms
        self.attempt: PaxosAttempt | None = None
        self.confirmed: dict[str, None] = {}
        self.refusals: dict[str, int] = {}  # name -> refusal code
        self.ownership_sent: dict[str, None] = {}
        self.heard: dict[str, None] = {}  # nodes that responded, including with a refusal
        self.gap_ms = RESEND_MS


class MoveDriver:
    """A node's active, queued and retrying moves."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._rng = context.rng
        self._outbox = context.outbox
        self.stats = context.stats
        self._cluster = context.component(ClusterState)
        self._table = context.component(OwnershipTable)
        self._replica = context.component(Replica)
        self._exchange = context.component(Exchange)
        self._acceptor = context.component(Acceptor)
        self._ballots = self._acceptor.ballots
        self._seq = context.request_id_base | RequestIds.MOVES
        self.now_ms = context.started_ms
        self.has_work = True  # `moves` must look for work again
        # partition -> (replicas last proposed, consecutive proposals of them, time)
        self._proposed: dict[int, tuple[tuple[str, ...], int, int]] = {}
        # (current, goal) -> `next_owners`, which is needed twice a second for each pending move
        self._steps: dict[tuple[Names, Names], Names] = {}
        self._steps_version = -1
        self.active: dict[int, Move] = {}
        self.waiting: dict[int, Move] = {}

    def queue(self, partition: int, task: MoveTask, before: Move | None) -> None:
        """Queue a task. `before` is this node's previous work on the partition.

        A task just undone by another node backs off. Otherwise nodes with different goals would
        undo each other's work continuously.
        """
        move = self.waiting[partition] = Move(partition, task, self.now_ms)
        if before is not None:
            move.round = before.round
        again = self._times_proposed(partition, task.wanted) if task.what == "propose" else 0
        if again:
            move.tries = again
            move.due_ms = self.now_ms + self._pause_ms(again - 1)
        elif task.what == "propose" and task.wanted:
            live = self._table.sites.live
            if live(task.ownership.current).keys() - live(task.wanted).keys():
                move.due_ms += RETIRE_MS

    def _times_proposed(self, partition: int, wanted: tuple[str, ...]) -> int:
        """Return how many consecutive times this node has recently proposed these replicas."""
        before, count, at_ms = self._proposed.get(partition, ((), 0, 0))
        return count if wanted and before == wanted and self.now_ms - at_ms < REPROPOSAL_MS else 0

    def start(self, move: Move) -> None:
        """Start or restart a task."""
        del self.waiting[move.partition]
        self.active[move.partition] = move
        move.progress_ms = self.now_ms
        if move.task.what == "propose":
            self._propose(move)
        else:
            self._confirm(move)

    def overdue(self, move: Move) -> None:
        """Handle a stage's timeout."""
        if move.stage in (PROMISE, VOTE, OVER):
            self._fail(move)
        elif NO in move.refusals.values() and not self._is_copying(move):
            # The move has stalled, and a replica that promised a higher version can never confirm
            # or vote for this one (V6). The others may not form a quorum, so propose a new version.
            self._propose(move, move.task.ownership.next)
        elif move.stage == AGREE:
            self._fail(move)
        else:
            if self._is_copying(move):
                move.progress_ms = self.now_ms
            self._resend(move)
            # This node may have abstained at first, and its quorum may need it.
            abstained = self._me if move.refusals.get(self._me) == UNSYNCED else ""
            self._confirmed(move, abstained, self._ballots.confirmed_under(move.partition))

    def _is_copying(self, move: Move) -> bool:
        copy = self._exchange.copies.by_partition.get(move.partition)
        return copy is not None and copy.walk is not None

    def copied(self, copy: PartitionCopy) -> None:
        """Continue after `exchange` has completed the data transfer."""
        move = self.active.get(copy.partition)
        if move is not None and move.stage == COPY:
            move.rows, move.bytes = copy.rows, copy.bytes
            self._request_switch(move)

    def _fail(self, move: Move) -> None:
        """Retry with growing backoff, so that a competing proposer can finish."""
        if self.active.pop(move.partition, None) is None:
            return
        move.enter(WAIT)
        move.due_ms = self.now_ms + self._pause_ms(move.tries)
        move.tries += 1
        self.waiting[move.partition] = move
        self.has_work = self._cluster.turn.awake = True
        self.stats["moves_tried_again"] += 1

    def _pause_ms(self, tries: int) -> int:
        pause_ms = min(BACKOFF_MS << min(tries, 10), BACKOFF_MS_MAX)
        return round(pause_ms * (0.5 + self._rng.random()))

    # --- requests

    def _voters(self, ownership: Ownership) -> list[str]:
        return sites.voters(ownership.current, self._cluster.is_force_removed)

    def _vote_quorum(self, ownership: Ownership) -> SiteQuorum:
        return sites.vote_quorum(self._config, self._table.sites, ownership.current)

    def confirm_quorum(self, ownership: Ownership) -> SiteQuorum:
        """The replicas that must respond to this node for the ownership record to advance."""
        lists = ownership.current, ownership.next or ownership.current
        return sites.confirm_quorum(self._config, self._table.sites, *lists)

    def _is_barred(self, move: Move, quorum: SiteQuorum) -> bool:
        """Whether the replicas that have not promised a higher version are too few."""
        return not quorum.is_met([name for name in quorum.names if move.refusals.get(name) != NO])

    def _begin(self, move: Move, stage: str, due_ms: int) -> None:
        self._seq += 1
        move.clear(self._seq, self.now_ms)
        move.enter(stage)
        move.due_ms = due_ms
        self.has_work = self._cluster.turn.awake = True

    def _send_ownership(
        self, name: str, partition: int, ownership: Ownership, req: int = 0
    ) -> None:
        """Send an ownership record, preceded by its goal.

        Otherwise a replica that does not know the goal yet would consider the move obsolete and
        undo it.
        """
        if name == self._me:
            return
        goal = self._cluster.goals[partition]
        if goal.ver and ownership.phase != SWITCHED:
            update = m.Goal(arc=partition, ver=goal.ver, tie=goal.tie, owners=list(goal.owners))
            self._outbox.append((name, update))
        self._outbox.append((name, m.Register(req, partition, **ownership.fields)))

    def on_goal(self, sender: str, message: m.Goal, sent_at_ms: int) -> None:
        """Learn a goal from the node driving the move, without waiting for gossip."""
        self._cluster.merge(f"g/{message.arc}", (message.ver, message.tie, message.owners))

    def _ask_voters(self, move: Move, ownership: Ownership, request: m.Promise | m.Vote) -> None:
        """Send a request to all voters. This node goes last, because it responds synchronously."""
        names = self._voters(ownership)
        for name in names:
            if name != self._me:
                self._outbox.append((name, request))
        if self._me in names:
            if isinstance(request, m.Promise):
                self.on_promised(self._me, self._acceptor.promise(request), self.now_ms)
            else:
                self.on_voted(self._me, self._acceptor.vote(request), self.now_ms)

    def _publish(self, move: Move, ownership: Ownership) -> None:
        """Persist a newly decided ownership record and send it to the nodes involved."""
        partition = move.partition
        move.clear(0, self.now_ms)
        move.enter(OVER)
        before = self._table.ownerships[partition]
        if not self._cluster.adopt(partition, ownership):
            return
        self._cluster.turn.sync = True
        if ownership.phase in (COPYING, SWITCHED) and rules.gaining(ownership) == self._me:
            return  # the confirm stage sends it later in this step
        names = dict.fromkeys((*before.current, *before.next, *ownership.current, *ownership.next))
        goal = self._cluster.goals[partition]
        if goal.ver and ownership.phase == DONE:  # also notify the next step's proposer
            names.update(dict.fromkeys(self.next_owners(partition, ownership)))
        for name in names:
            self._send_ownership(name, partition, ownership)

    def next_owners(self, partition: int, ownership: Ownership) -> tuple[str, ...]:
        """The replicas after the partition's next move, or () if it has those of its goal."""
        cluster = self._cluster
        lists = ownership.current, cluster.goals[partition].owners
        if not lists[1]:
            return ()
        if self._steps_version != cluster.membership_version or len(self._steps) >= STEPS_MAX:
            self._steps, self._steps_version = {}, cluster.membership_version
        if lists not in self._steps:
            self._steps[lists] = rules.next_owners(cluster.sites, *lists, cluster.has_departed)
        return self._steps[lists]

    # --- propose ------------------------------------------------------------------------------

    def _propose(self, move: Move, wanted: tuple[str, ...] | None = None) -> None:
        """Request promises. `wanted` overrides the task's target replicas."""
        base = move.task.ownership
        next_owners = move.task.wanted if wanted is None else wanted
        seen = max(
            base.round, move.round, self._ballots.held(move.partition).promised >> ring.BALLOT_BITS
        )
        if sorted(next_owners) == sorted(base.current):  # a reordering keeps the quorums
            target = ring.proposal(seen + 1, STABLE, next_owners, ())
        else:
            target = ring.proposal(
                seen + 1, COPYING if next_owners else STABLE, base.current, next_owners
            )
        move.round = target.round  # two attempts must never share a ballot
        self._begin(move, PROMISE, self.now_ms + ATTEMPT_MS)
        move.attempt = PaxosAttempt(base, target)
        self.stats["moves_proposed"] += 1
        request = m.Promise(
            req=move.req, arc=move.partition, ballot=target.ver, ver=base.ver, phase=base.phase
        )
        self._ask_voters(move, base, request)
        self._decide(move)

    def _decide(self, move: Move) -> None:
        """Advance an attempt as far as its responses allow."""
        attempt = move.attempt
        if attempt is None or self.active.get(move.partition) is not move:
            return
        quorum = self._vote_quorum(attempt.base)
        if not attempt.has_quorum(quorum):
            if not quorum.is_met([name for name in quorum.names if name not in move.refusals]):
                self._fail(move)
            return
        if self.now_ms - move.taken_ms >= ATTEMPT_MS:
            self._fail(move)  # V7
        elif attempt.decide():
            self._begin_votes(move, attempt)
        else:
            self.stats["moves_rolled_on" if not attempt.abort else "moves_begun"] += 1
            count = self._times_proposed(move.partition, attempt.target.next)
            self._proposed[move.partition] = attempt.target.next, count + 1, self.now_ms
            self._publish(move, attempt.result())

    def _begin_votes(self, move: Move, attempt: PaxosAttempt) -> None:
        taken_ms = move.taken_ms
        self._begin(move, VOTE, taken_ms + ATTEMPT_MS)
        move.taken_ms = taken_ms
        move.attempt = attempt
        base, ballot = attempt.base, attempt.target.ver
        request = m.Vote(
            req=move.req, arc=move.partition, ver=base.ver, ballot=ballot, kill=attempt.abort
        )
        self._ask_voters(move, base, request)
        self._decide(move)

    def _refused(self, move: Move, name: str, code: int, ballot: int, again: Message) -> None:
        """Record a refusal. A node that is behind is first sent the record and asked once more."""
        move.round = max(move.round, min(ballot >> ring.BALLOT_BITS, move.round + JUMP_MAX))
        if code == BEHIND and name not in move.ownership_sent:
            move.ownership_sent[name] = None
            self._send_ownership(name, move.partition, move.task.ownership)
            self._outbox.append((name, again))
        else:
            move.refusals[name] = code

    def on_promised(self, sender: str, message: m.Promised, sent_at_ms: int) -> None:
        move = self.active.get(message.arc)
        if move is None or move.req != message.req or move.stage != PROMISE or move.attempt is None:
            return
        attempt = move.attempt
        move.heard[sender] = None
        if sender not in self._voters(attempt.base) or sender in attempt.promises:
            return
        if message.code == YES:
            attempt.promised(
                sender,
                message.voted_ballot,
                int(bool(message.voted_ballot and not message.voted_ver)),
            )
        else:
            request = m.Promise(
                req=message.req,
                arc=message.arc,
                ballot=attempt.target.ver,
                ver=attempt.base.ver,
                phase=attempt.base.phase,
            )
            self._refused(move, sender, message.code, message.ballot, request)
        self._decide(move)

    # --- copy and switch ----------------------------------------------------------------------

    def _confirm(self, move: Move) -> None:
        """Send the ownership record to the replicas until a quorum has stored it."""
        self._begin(move, CONFIRM, self.now_ms + RESEND_MS)
        ownership = move.task.ownership
        for name in self._table.writers(move.partition):
            self._send_ownership(name, move.partition, ownership, move.req)
        if self._me in self._voters(ownership):
            self._confirmed(move, self._me, self._ballots.confirmed_under(move.partition))
        if move.stage == CONFIRM:
            self._confirmed(move, "", 0)

    def _confirmed(self, move: Move, name: str, promised: int) -> None:
        """Count a confirmation from `name`, if given, and continue once there is a quorum.

        The quorum can shrink without any response, when an operator forcibly removes a replica.
        """
        ownership = move.task.ownership
        barred = ownership.phase == COPYING and not 0 <= promised <= ownership.ver  # V6, V7
        if name and barred:
            move.refusals[name] = UNSYNCED if promised < 0 else NO
            move.round = max(move.round, promised >> ring.BALLOT_BITS)
        elif name:
            move.refusals.pop(name, None)
            move.confirmed[name] = None
            move.progress_ms = self.now_ms
        if move.stage == COPY:
            self._exchange.allow(move.partition, "" if barred else name, self._sources(ownership))
            return
        quorum = self.confirm_quorum(ownership)
        if quorum.is_met(move.confirmed):
            self._on_quorum_confirmed(move)
        elif self._is_barred(move, quorum):
            self._propose(move, ownership.next)

    def _sources(self, ownership: Ownership) -> list[SiteQuorum]:
        lists = ownership.current, ownership.next
        return sites.copy_quorums(self._config, self._table.sites, *lists, self._me)

    def _on_quorum_confirmed(self, move: Move) -> None:
        """Continue after a quorum has confirmed the ownership record."""
        ownership = move.task.ownership
        if ownership.phase == SWITCHED:
            self.stats["moves_done"] += 1
            self._publish(move, ring.advanced(ownership))
            return
        synced = self._replica.trust.synced(move.partition)
        if rules.gaining(ownership) == self._me:
            if synced:  # the transfer completed before a restart
                self._request_switch(move)
                return
        elif not synced:
            self._fail(move)
            return
        move.enter(COPY)
        sources = self._sources(ownership)
        for name in ("", *move.confirmed):
            if name != self._me:
                self._exchange.allow(move.partition, name, sources)

    def _request_switch(self, move: Move) -> None:
        """Sync the completed transfer to disk and ask the replicas to vote for the switch."""
        ownership = move.task.ownership
        self._cluster.turn.sync = True
        self._begin(move, AGREE, self.now_ms + ATTEMPT_MS)
        move.attempt = PaxosAttempt(ownership, ownership)
        move.attempt.voting, move.attempt.abort = True, 0
        request = m.Vote(
            req=move.req, arc=move.partition, ver=ownership.ver, ballot=ownership.ver, kill=0
        )
        self._ask_voters(move, ownership, request)
        self._count_votes(move)

    def _count_votes(self, move: Move) -> None:
        """Count the votes for this node's version, and switch if there is a quorum."""
        attempt, ownership = move.attempt, move.task.ownership
        if attempt is None or self.active.get(move.partition) is not move or move.stage != AGREE:
            return
        quorum = self._vote_quorum(ownership)
        if attempt.has_quorum(quorum):
            if self.now_ms - move.taken_ms >= ATTEMPT_MS:
                self._fail(move)  # V7
                return
            if rules.gaining(ownership) == self._me and not self._replica.trust.synced(
                move.partition
            ):
                self._fail(move)  # corrupt rows were found in the meantime
                return
            self.stats["moves_switched"] += 1
            self._publish(move, attempt.result())
            return
        if self._is_barred(move, quorum):
            self._propose(move, ownership.next)

    def on_voted(self, sender: str, message: m.Voted, sent_at_ms: int) -> None:
        move = self.active.get(message.arc)
        if (
            move is None
            or move.req != message.req
            or move.attempt is None
            or not move.attempt.voting
        ):
            return
        attempt = move.attempt
        move.heard[sender] = None
        if sender not in self._voters(attempt.base) or sender in attempt.votes:
            return
        if message.code == YES:
            attempt.votes[sender] = None
            move.progress_ms = self.now_ms
        else:
            base, number = attempt.base, attempt.target.ver
            request = m.Vote(
                req=message.req, arc=message.arc, ver=base.ver, ballot=number, kill=attempt.abort
            )
            self._refused(move, sender, message.code, message.ballot, request)
        if move.stage == AGREE:
            self._count_votes(move)
        else:
            self._decide(move)

    def _resend(self, move: Move) -> None:
        """Resend the ownership record to replicas that have not confirmed it, with backoff."""
        move.gap_ms = min(2 * move.gap_ms, RESEND_MS_MAX)
        move.due_ms = self.now_ms + round(move.gap_ms * (0.5 + self._rng.random()))
        for name in self._table.writers(move.partition):
            if name not in move.confirmed:
                self._send_ownership(name, move.partition, move.task.ownership, move.req)

    def on_registered(self, sender: str, message: m.Registered, sent_at_ms: int) -> None:
        ownership = ownership_in(self._cluster, message)
        req, partition = message.req, message.arc
        self._cluster.adopt(partition, ownership)
        move = self.active.get(partition)
        if move is None or move.req != req or move.stage not in ("confirm", "copy"):
            return
        move.heard[sender] = None
        mine = move.task.ownership
        counts = ownership.epoch == mine.epoch and sender in self._voters(mine)
        if counts and sender not in move.confirmed:
            self._confirmed(move, sender, message.promised)
