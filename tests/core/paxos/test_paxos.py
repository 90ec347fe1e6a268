"""The Paxos rules for changing partition ownership: unit tests and a randomized search.

The search runs the rules of `paxos` without nodes. A seeded generator loses, duplicates and
reorders messages between replicas and proposers, and V1 must hold after every step. Each rule is
also removed in turn, and the search must then find a violation.
"""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from dynamo.core.base.config import Config
from dynamo.core.cluster import planner, ring
from dynamo.core.cluster.ring import COPYING, DONE, STABLE, SWITCHED, Ownership
from dynamo.core.paxos import rules as paxos
from dynamo.core.paxos.rules import AHEAD, BEHIND, NO, NOTHING, YES, AcceptorState, PaxosAttempt
from dynamo.core.quorum import sites

CUR = ("a", "b", "c")
ONE_SITE = sites.SiteMap("default", ("default",), {})


def stable(current: tuple[str, ...] = CUR, ver: int = 1) -> Ownership:
    return Ownership(ver, STABLE, planner.tie_of(current, ()), current, ())


def nobody(name: str) -> bool:
    return False


# --- quorum sizes ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("n", "r", "w", "fence", "need"),
    [(3, 2, 2, 2, 2), (3, 1, 3, 3, 1), (3, 3, 1, 3, 3), (5, 3, 3, 3, 3), (5, 2, 4, 4, 2)],
)
def test_move_quorums_overlap_every_read_and_write_quorum(n, r, w, fence, need):
    """Invariants V1 and V8, and the fences between phases."""
    config = Config(n=n, r=r, w=w)
    current = tuple("abcde"[:n])
    assert sites.move_quorum(config, current, nobody) == fence
    assert 2 * fence > n
    assert fence + r > n
    assert fence + w > n
    assert sites.sources_needed(config, current, nobody, "g") == need
    assert need + w > n
    assert sites.sources_needed(config, current, nobody, "a") == need - 1, "a replica counts itself"


def test_force_removed_replicas_are_excluded_from_quorums():
    config = Config()
    gone = ("b", "c").__contains__
    assert sites.voters(CUR, gone) == ["a"]
    assert sites.move_quorum(config, CUR, gone) == 1
    assert sites.sources_needed(config, CUR, gone, "g") == 1
    everybody = CUR.__contains__
    assert (
        sites.move_quorum(config, CUR, everybody)
        == sites.sources_needed(config, CUR, everybody, "g")
        == 0
    )


def test_a_goal_is_reached_one_replica_at_a_time():
    def way(current, goal, gone=()):
        steps = [tuple(current)]
        while after := paxos.next_step(steps[-1], goal, gone.__contains__):
            steps.append(after)
        for one, other in pairwise(steps):
            assert len({*other} - {*one}) <= 1, "at most one node gains the partition"
            assert len({*one} - {*other}) <= 1, "at most one node loses the partition"
        return ["".join(owners) for owners in steps]

    assert way("abc", "abc") == ["abc"]
    assert way("abc", "cab") == ["abc"], "reordering the replicas needs no move"
    assert way("abc", "adc") == ["abc", "adc"]
    assert way("abc", "dea") == ["abc", "adc", "dea"], "the last step takes the goal's order"
    assert way("abc", "ade", gone="c") == ["abc", "abd", "ade"], "a removed node is replaced first"
    assert way("ab", "abc") == ["ab", "abc"]
    assert way("abc", "ad") == ["abc", "adc", "ad"]
    assert way("a", "bcd") == ["a", "b", "bc", "bcd"]


# --- acceptor rules -------------------------------------------------------------------------------


def test_replica_promises_only_for_its_current_register():
    base = stable(ver=5)
    assert paxos.on_promise(NOTHING, base, 9, 4, STABLE)[0] == AHEAD
    assert paxos.on_promise(NOTHING, base, 9, 6, STABLE)[0] == BEHIND
    assert paxos.on_promise(NOTHING, base, 9, 5, COPYING)[0] == BEHIND
    assert paxos.on_promise(NOTHING, base, 9, 5, STABLE) == (YES, AcceptorState(promised=9))


@pytest.mark.invariant("V1", "I10")
def test_ballot_is_promised_once_and_blocks_lower_votes():
    """V2: two proposers with the same ballot must not both get a promise."""
    base = stable(ver=5)
    held = paxos.on_promise(NOTHING, base, 9, 5, STABLE)[1]
    assert paxos.on_promise(held, base, 9, 5, STABLE) == (NO, held)
    assert paxos.on_promise(held, base, 8, 5, STABLE) == (NO, held)
    moving = ring.proposal(1, COPYING, CUR, ("a", "b", "d"))
    held = AcceptorState(promised=moving.ver + 1)
    assert paxos.on_vote(held, moving, moving.ver, moving.ver, 0) == (NO, held)
    code, held = paxos.on_vote(held, moving, moving.ver, moving.ver + 1, 0)
    assert (code, held) == (YES, AcceptorState(moving.ver + 1, moving.ver, moving.ver + 1, 0))
    assert paxos.on_vote(held, moving, moving.ver, moving.ver + 1, 1)[0] == NO, (
        "one vote per ballot"
    )


@pytest.mark.invariant("V1")
def test_switched_register_cannot_be_superseded_or_cancelled():
    moving = ring.advanced(ring.proposal(1, COPYING, CUR, ("a", "b", "d")))
    assert paxos.on_promise(NOTHING, moving, moving.ver + 9, *moving[:2])[0] == NO
    assert paxos.on_vote(NOTHING, moving, moving.ver, moving.ver + 9, 1)[0] == AHEAD
    assert paxos.on_vote(NOTHING, moving, moving.ver, moving.ver, 0)[0] == YES


@pytest.mark.invariant("V4", "V5")
def test_proposer_adopts_the_vote_with_the_highest_ballot():
    """V4: this holds whether the vote is to switch or to cancel."""
    base = ring.proposal(1, COPYING, CUR, ("a", "b", "d"))
    for votes, abort in (
        ([(0, 0), (0, 0)], 1),
        ([(base.ver, 0), (0, 0)], 0),
        ([(base.ver, 0), (base.ver + 5, 1)], 1),
        ([(base.ver + 7, 0), (base.ver + 5, 1)], 0),
    ):
        attempt = PaxosAttempt(base, ring.proposal(2, COPYING, CUR, ("a", "e", "c")))
        for name, vote in zip(CUR, votes, strict=False):
            attempt.promised(name, *vote)
        assert attempt.decide(), "V5: votes are needed"
        assert attempt.abort == abort
        attempt.votes.update(dict.fromkeys(CUR[:2]))
        assert attempt.result() == (attempt.target if abort else ring.advanced(base))


# --- the search -----------------------------------------------------------------------------------


class Broken(AssertionError):
    pass


class Model:
    """Replicas, proposers and drivers. Each step is one message or one action."""

    def __init__(self, seed: int, without: str = "", n: int = 3) -> None:
        self.rng = random.Random(seed)
        self.without = without
        self.config = Config(n=n)
        names = "abcdefgh"
        self.base = stable(tuple(names[:n]))
        self.names = names[: n + 3]
        self.ownerships = dict.fromkeys(self.names, self.base)
        self.held = dict.fromkeys(self.names, NOTHING)
        self.bag: list[tuple] = []
        self.processes: list[dict] = []
        self.epoch = {self.base.ver: 0}  # version -> number of earlier ownership changes
        self.exists: set[Ownership] = {self.base}
        self.switched: dict[int, int] = {}  # epoch -> version

    def adopt(self, name: str, ownership: Ownership) -> None:
        if ownership[:3] > self.ownerships[name][:3]:
            self.ownerships[name] = ownership

    def create(self, name: str, base: Ownership, ownership: Ownership) -> None:
        if ownership not in self.exists:
            self.exists.add(ownership)
            # The successor of a finished register belongs to the next epoch.
            epoch = self.epoch[base.ver] + (base.phase == DONE)
            if ownership.ver != base.ver:
                self.epoch.setdefault(ownership.ver, epoch)
            if ownership.phase == SWITCHED:
                other = self.switched.setdefault(self.epoch[ownership.ver], ownership.ver)
                if other != ownership.ver:
                    raise Broken("V1: two versions of one stable register have switched")
            for epoch, winner in self.switched.items():
                if any(self.epoch[r.ver] == epoch and r.ver > winner for r in self.exists):
                    raise Broken("V1: a higher version competes with the one that has switched")
        self.adopt(name, ownership)

    # A process is one node's proposal or drive of a move. It may die at random.

    def begin(self) -> None:
        me = self.rng.choice(self.names)
        ownership = self.ownerships[me]
        if ownership.phase == SWITCHED or (ownership.phase == COPYING and self.rng.random() < 0.6):
            process = {"kind": "drive", "me": me, "register": ownership, "stage": "confirm"}
            process |= {"yes": set(), "asked": ownership.current}
            self.send(process, ("register", ownership))
        else:
            gainer = self.rng.choice([n for n in self.names if n not in ownership.current])
            nxt = (gainer, *ownership.current[1:]) if self.rng.random() < 0.8 else ()
            if not nxt and ownership.phase != COPYING:
                return
            seen = max(self.held[me].promised >> ring.BALLOT_BITS, ownership.round)
            phase = COPYING if nxt else STABLE
            target = ring.proposal(seen + self.rng.randint(1, 2), phase, ownership.current, nxt)
            attempt = PaxosAttempt(ownership, target)
            process = {"kind": "attempt", "me": me, "attempt": attempt, "asked": ownership.current}
            self.send(process, ("promise", target.ver, *ownership[:2]))
        self.processes.append(process)

    def send(self, process: dict, message: tuple) -> None:
        for name in process["asked"]:
            self.bag.append((name, process, message))

    def step(self) -> None:
        chance = self.rng.random()
        if not self.bag or chance < 0.08:
            self.begin()
        elif chance < 0.16:  # gossip
            one, other = self.rng.sample(self.names, 2)
            self.adopt(one, self.ownerships[other])
        else:
            at = self.rng.randrange(len(self.bag))
            fate = self.rng.random()
            receiver, process, message = self.bag[at] if fate < 0.1 else self.bag.pop(at)
            if fate < 0.9 and not process.get("dead"):
                self.deliver(receiver, process, message)
            if self.rng.random() < 0.01:
                process["dead"] = True
        if len(self.bag) > 60:
            self.bag = self.bag[-60:]

    def deliver(self, receiver: str, process: dict, message: tuple) -> None:
        kind, *fields = message
        if kind == "register":
            self.adopt(receiver, fields[0])
            held = self.ownerships[receiver]
            self.bag.append(
                (process["me"], process, ("known", receiver, held, self.held[receiver].promised))
            )
        elif kind == "promise":
            code, held = paxos.on_promise(self.held[receiver], self.ownerships[receiver], *fields)
            self.held[receiver] = held
            vote = (held.ballot, held.abort) if held.about == fields[1] else (0, 0)
            self.bag.append((process["me"], process, ("promised", receiver, code, vote)))
        elif kind == "vote":
            mine = self.held[receiver]
            if self.without == "V2":  # the replica forgets its promise
                mine = NOTHING if self.rng.random() < 0.3 else mine
            code, self.held[receiver] = paxos.on_vote(mine, self.ownerships[receiver], *fields)
            self.bag.append((process["me"], process, ("voted", receiver, code)))
        elif process["kind"] == "attempt":
            self.answered(process, message)
        else:
            self.driven(process, message)

    def answered(self, process: dict, message: tuple) -> None:
        attempt: PaxosAttempt = process["attempt"]
        kind, name, code, *rest = message
        if code != YES or (kind == "voted") != attempt.voting:
            return
        if kind == "promised":
            attempt.promised(name, *rest[0])
        else:
            attempt.votes[name] = None
        if not attempt.has_quorum(sites.vote_quorum(self.config, ONE_SITE, attempt.base.current)):
            return
        needs = attempt.decide()
        if self.without == "V4" and needs:
            attempt.abort = 1
        if needs and (self.without != "V5" or not attempt.abort):
            question = ("vote", attempt.base.ver, attempt.target.ver, attempt.abort)
            self.send(process, question)
        else:
            self.create(process["me"], attempt.base, attempt.result())

    def driven(self, process: dict, message: tuple) -> None:
        ownership: Ownership = process["register"]
        kind, name, what, *rest = message
        if kind == "known" and process["stage"] == "confirm":
            counts = ownership.phase == SWITCHED or rest[0] <= ownership.ver or self.without == "V6"
            if what[:2] != ownership[:2] or not counts:
                return
        elif kind != "voted" or process["stage"] != "votes" or what != YES:
            return
        process["yes"].add(name)
        if len(process["yes"]) < sites.move_quorum(self.config, ownership.current, nobody):
            return
        if ownership.phase == SWITCHED or process["stage"] == "votes" or self.without == "V3":
            process["dead"] = True
            self.create(process["me"], ownership, ring.advanced(ownership))
        else:
            process["stage"], process["yes"] = "votes", set()
            self.send(process, ("vote", ownership.ver, ownership.ver, 0))


def search(seeds: range, without: str = "", steps: int = 700, n: int = 3) -> tuple[int, int]:
    """Return (seeds passed, versions switched), stopping at the first seed that raises `Broken`."""
    switched = 0
    for count, seed in enumerate(seeds):
        model = Model(seed, without, n)
        try:
            for _ in range(steps):
                model.step()
        except Broken:
            return count, switched
        switched += len(model.switched)
    return len(seeds), switched


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("n", "count"), [(3, 500), (5, 400), (2, 300), pytest.param(3, 1500, marks=pytest.mark.slow)]
)
def test_no_schedule_switches_two_versions_of_one_register(n, count):
    """V1, over random schedules with thousands of moves."""
    played, switched = search(range(count), n=n)
    assert played == count, f"seed {played} violates V1"
    assert switched > count // 3, "too few schedules completed a switch"


@pytest.mark.parametrize("rule", ["V2", "V3", "V4", "V5", "V6"])
def test_omitting_any_rule_lets_the_search_find_a_violation(rule):
    played, _ = search(range(3000), without=rule)
    assert played < 3000, f"no violation was found without {rule}"
