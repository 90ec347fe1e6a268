"""Paxos among a partition's replicas, which decides each change of ownership.

A stable ownership record S is followed by proposals (X, COPYING). At most one becomes (X,
SWITCHED), and only (X, DONE) can follow that. Decisions need a *move quorum*; any two overlap
(see `quorum/sites`). Each replica durably stores, per partition:

    promised               the highest ballot seen; lower ones are rejected
    about, ballot, abort   its last vote: to switch to version `about`, or to abort it (`abort`)

It responds according to its own record (`on_promise`, `on_vote`):

    PROMISE z about (B, phase)   yes if it holds that record and z exceeds all its promises
    VOTE to switch B, ballot z   yes if it holds version B and has promised nothing above z
    VOTE to abort B, ballot z    the same, while B is COPYING
    REGISTERED                   reports its record and its promise

A proposer with base B runs an `PaxosAttempt` whose ballot z is the proposed version:

    1. A quorum promises. If B is stable, record z now exists. If B is COPYING, the proposer
       repeats the vote with the highest ballot, or proposes an abort if there is none. Once
       a quorum agrees, either B is switched, or B is aborted and z exists.
    2. A quorum confirms (z, COPYING) with no promise above z. Copying may start.
    3. After the copy, a quorum votes to switch z with ballot z, giving (z, SWITCHED).
    4. A quorum confirms phase 2, giving (z, DONE).

Invariants
  V1  At most one successor of a stable record is SWITCHED, and no higher version with the same
      replicas coexists with it. Otherwise one side of a network partition could finish X and drop
      rows while the other writes Y above X with the old replicas, restoring an empty replica.
  V2  Promises and votes are on disk before the response. Otherwise a replica could promise Y, lose
      power and vote for X, which Y considers aborted.
  V3  Only votes switch a version. If a driver switched alone, a majority could supersede it
      unaware, and its clients would get stale reads at R=1 from nodes that receive no writes.
  V4  A proposer that finds a vote for X, and no higher vote to abort it, must switch X. A crashed
      driver may have collected a quorum of votes and announced the result.
  V5  Aborting a COPYING base needs votes, not just promises. Otherwise A and B promise z to P,
      which writes (z, COPYING); B and C promise y > z to Q, and C has voted for X, so X switches
      below an existing version.
  V6  A phase 1 confirmation counts only if there is no higher promise. Otherwise A and B promise z
      about S, an earlier proposal X arrives, A confirms it and C votes for it. A third node finds
      that vote and switches X concurrently with z.
  V7  An unsynced replica abstains. After losing its disk, it also abstains for ABSTAIN_MS, while
      its forgotten promises may still count. It recovers promises and votes from the replicas it
      syncs with (`learn`), which overlap every quorum it belonged to.
  V8  Data is copied from `sources_needed` replicas that confirmed phase 1 before the sync. Any
      other replica could still acknowledge a write under the old record, which the new replica
      would miss.

Reads need R of either the old or the new replicas, and would be stale if operations two phases
apart both succeeded. Copying therefore starts when len - W + 1 of `current` know phase 1, and phase
2 ends when len - R + 1 know it.

Forcibly removed nodes (`is_force_removed`) have no vote, which weakens these guarantees.

Source: Lamport, Paxos made simple, 2001.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dynamo.core.cluster import ring
from dynamo.core.cluster.ring import COPYING, STABLE, SWITCHED, Ownership
from dynamo.core.quorum.sites import NodePredicate, SiteMap, SiteQuorum

ATTEMPT_MS = 1_000  # an attempt's promises are not used after this long
ABSTAIN_MS = 2 * ATTEMPT_MS

# A replica's response codes in PROMISED and VOTED.
NO, YES, BEHIND, AHEAD, UNSYNCED = range(5)

# --- the steps of a move


def next_step(
    current: Sequence[str], goal: Sequence[str], has_departed: NodePredicate
) -> tuple[str, ...]:
    """The replica set after one move towards the goal, or () if the goal is reached.

    Permanently removed nodes are replaced first, because they leave the partition under-replicated.
    """
    losers = sorted(
        (name for name in current if name not in goal), key=lambda name: not has_departed(name)
    )
    gainers = [name for name in goal if name not in current]
    if not losers and not gainers:
        return ()
    if losers and gainers:
        after = [gainers[0] if name == losers[0] else name for name in current]
    elif gainers:
        after = [*current, gainers[0]]
    else:
        after = [name for name in current if name != losers[0]]
    if sorted(after) == sorted(goal):
        return tuple(goal)
    return tuple(after)


def next_owners(
    sites: SiteMap, current: Sequence[str], goal: Sequence[str], has_departed: NodePredicate
) -> tuple[str, ...]:
    """Like `next_step`, but change one site (Z2). A retired site loses all its replicas at once.

    Sites grow before others shrink, except that a forcibly removed site is dropped first.
    """
    before, after, live = sites.split(current), sites.split(goal), sites.live(current)

    def order(site: str) -> tuple[bool, bool, bool]:
        is_retired = site not in after
        is_abandoned = is_retired and site not in live and bool(live)
        return not is_abandoned, is_retired, len(before.get(site, ())) > len(after.get(site, ()))

    changing = [x for x in sites.order if {*before.get(x, ())} != {*after.get(x, ())}]
    if not changing:
        return ()
    site = min(changing, key=order)
    before[site] = (
        next_step(before.get(site, ()), after[site], has_departed) if site in after else ()
    )
    names = tuple([name for other in sites.order for name in before.get(other, ())])
    return tuple(goal) if sorted(names) == sorted(goal) else names


def gaining(ownership: Ownership) -> str:
    """The node being added to the replica set, or ""."""
    return next((name for name in ownership.next if name not in ownership.current), "")


# --- acceptor rules


class AcceptorState(NamedTuple):
    """A replica's promise and last vote for a partition."""

    promised: int = 0
    about: int = 0
    ballot: int = 0
    abort: int = 0


NOTHING = AcceptorState()


def on_promise(
    held: AcceptorState, ownership: Ownership, ballot: int, ver: int, phase: int
) -> tuple[int, AcceptorState]:
    """The response to PROMISE and the new acceptor state."""
    if ownership.epoch != (ver, phase):
        return (BEHIND if ownership.epoch < (ver, phase) else AHEAD), held
    if phase == SWITCHED or ballot <= max(held.promised, ownership.ver):
        return NO, held
    return YES, held._replace(promised=ballot)


def on_vote(
    held: AcceptorState, ownership: Ownership, ver: int, ballot: int, abort: int
) -> tuple[int, AcceptorState]:
    """The response to VOTE and the new acceptor state."""
    if ownership.ver != ver:
        return (BEHIND if ownership.ver < ver else AHEAD), held
    if ownership.phase != COPYING:
        # The version has already switched, so a vote to switch changes nothing.
        return (AHEAD if abort or ownership.phase == STABLE else YES), held
    other = (held.about, held.ballot) == (ver, ballot) and held.abort != abort
    if ballot < held.promised or other:
        return NO, held
    return YES, AcceptorState(ballot, ver, ballot, abort)


def merged(mine: AcceptorState, theirs: AcceptorState) -> AcceptorState:
    """Merge two acceptor states, keeping the higher promise and the later vote."""
    vote = max(mine[1:], theirs[1:])
    return AcceptorState(max(mine.promised, theirs.promised), *vote)


# --- proposer rules


class PaxosAttempt:
    """The promises and votes of one ballot proposing `target` as the successor of `base`."""

    __slots__ = ("abort", "base", "promises", "refused", "target", "votes", "voting")

    def __init__(self, base: Ownership, target: Ownership) -> None:
        self.base = base
        self.target = target
        self.promises: dict[str, tuple[int, int]] = {}  # name -> (ballot, abort) of its vote
        self.votes: dict[str, None] = {}
        self.refused: dict[str, int] = {}  # name -> the higher ballot that it promised
        self.voting = False
        self.abort = 1

    def promised(self, name: str, ballot: int, abort: int) -> None:
        if not self.voting:
            self.promises[name] = (ballot, abort)

    def has_quorum(self, quorum: SiteQuorum) -> bool:
        return quorum.is_met(self.votes if self.voting else self.promises)

    def decide(self) -> bool:
        """After a quorum of promises, return whether votes are needed, and if so set `abort`."""
        if self.base.phase != COPYING or self.voting:
            return False
        ballot, abort = max(self.promises.values(), default=(0, 1))
        self.abort = abort if ballot else 1  # V4
        self.voting = True
        return True

    def result(self) -> Ownership:
        """The ownership record that this attempt established."""
        if self.base.phase == COPYING and not self.abort:
            return ring.advanced(self.base)
        return self.target
