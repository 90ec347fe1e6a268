"""Anti-entropy progress for each peer and shared partition.

It records when the replicas last matched, what differed and what the repair cost. `view` reports
this to operators, and `exchange` repairs the least recently matched partitions first.
"""

from __future__ import annotations

from typing import Any

import mmh3

from dynamo.core.base.pace import NEVER_MS
from dynamo.core.base.turn import Turn
from dynamo.core.cluster.ring import COPYING, Register
from dynamo.core.rows.trees import Trees

QUESTIONS_KEPT = 8  # to one peer


class Peer:
    """What this node shares with one other."""

    __slots__ = (
        "arcs", "bytes", "differing", "doubtful", "due_ms", "keys", "late_ms", "moving", "unsynced",
        "whole_ms",
    )  # fmt: skip

    def __init__(self) -> None:
        self.arcs: dict[int, int] = {}  # -> when it was last found equal, or was first shared
        self.due_ms = 0  # when they are compared next, be it those alone that are not synced here
        self.whole_ms = 0  # when all of them are
        self.differing: dict[int, bool] = {}  # to be walked -> whether without confirmation
        self.doubtful: dict[int, None] = {}  # left to the peer; looked at again at `late_ms`
        self.late_ms = NEVER_MS
        self.moving: dict[int, int] = {}  # -> rounds in a row in which leaves were left out
        self.unsynced: dict[int, None] = {}  # arcs of which it says that it is no evidence
        self.keys: dict[int, int] = {}  # -> rows that differed when it was walked last
        self.bytes: dict[int, int] = {}  # -> of objects that went either way, since this start

    @property
    def next_ms(self) -> int:
        """When there is something to ask it next."""
        return min(self.due_ms, self.late_ms)

    def found_equal(self, arc: int, now_ms: int) -> None:
        """Both hold the same of an arc: nothing of it is to be done."""
        self.arcs[arc] = now_ms
        for known in (self.differing, self.doubtful, self.moving, self.keys):
            known.pop(arc, None)


def partners(register: Register) -> tuple[str, ...]:
    """Who compares an arc with whom, as a matter of course."""
    if register.phase == COPYING:
        return register.cur
    return (*register.cur, *(name for name in register.next if name not in register.cur))


class PeerProgress:
    """The peers of one node, as the registers have them."""

    __slots__ = ("_me", "_trees", "_turn", "peers", "stirred")

    def __init__(self, me: str, trees: Trees, turn: Turn) -> None:
        self._turn = turn
        self._me = me
        self._trees = trees
        self.peers: dict[str, Peer] = {}
        # Something has changed since `exchange` looked for work. Most steps have nothing to do
        # there, and find that out by one comparison.
        self.stirred = True

    def stir(self) -> None:
        """Something has changed."""
        self.stirred = self._turn.awake = True

    def follow(self, arc: int, before: Register, register: Register, now_ms: int) -> None:
        """An arc has other owners from now on."""
        theirs, mine = partners(before), partners(register)
        for name in theirs if self._me in theirs else ():
            if name not in mine or self._me not in mine:
                self._part(name, arc)
        for name in mine if self._me in mine else ():
            if name != self._me:
                self.peers.setdefault(name, Peer()).arcs.setdefault(arc, now_ms)

    def _part(self, name: str, arc: int) -> None:
        peer = self.peers.get(name)
        if peer is None:
            return
        for known in (
            peer.arcs, peer.doubtful, peer.differing, peer.moving, peer.unsynced, peer.keys,
            peer.bytes,
        ):  # fmt: skip
            known.pop(arc, None)
        if not peer.arcs:
            del self.peers[name]

    def state(self, peer: Peer) -> tuple[list[int], bytes]:
        """The arcs shared with a peer whose trees are known, and one hash of all their roots."""
        trees = self._trees
        arcs = sorted(arc for arc in peer.arcs if trees.known(arc))
        text = b"".join([b"%x:%x " % (arc, trees.root(arc)) for arc in arcs])
        return arcs, mmh3.mmh3_x64_128_digest(text)

    def equal_ms(self, arc: int, now_ms: int) -> dict[str, int]:
        """How long ago an arc was found equal with each peer that shares it."""
        return {
            name: now_ms - peer.arcs[arc] for name, peer in self.peers.items() if arc in peer.arcs
        }

    def view(self, now_ms: int) -> dict[str, Any]:
        """For people: [arc, peer, ms since they were found equal, keys that differed, bytes]."""
        pairs: list[list[Any]] = [
            [arc, name, now_ms - at_ms, peer.keys.get(arc, 0), peer.bytes.get(arc, 0)]
            for name, peer in sorted(self.peers.items())
            for arc, at_ms in sorted(peer.arcs.items())
        ]
        return {"pairs": pairs, **self.sums(now_ms)}

    def sums(self, now_ms: int) -> dict[str, int]:
        """Of all pairs: since when the one that waits longest was not found equal, and what of
        them differed and is to be walked."""
        peers = self.peers.values()
        oldest = [min(peer.arcs.values()) for peer in peers if peer.arcs]
        return {
            "oldest_ms": now_ms - min(oldest, default=now_ms),
            "differed": sum(sum(peer.keys.values()) for peer in peers),
            "waiting": sum(len(peer.differing) for peer in peers),
        }


class Asked:
    """The latest questions to each peer about many arcs, whose answers are still waited for.

    Not only the last one: where an answer takes longer than the pause between two questions, it
    would never count, and no owner ever become sure of its rows.
    """

    __slots__ = ("_sent",)

    def __init__(self) -> None:
        # peer -> request -> (arcs, whether differences are sure)
        self._sent: dict[str, dict[int, tuple[list[int], bool]]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._sent.values()))

    def note(self, name: str, req: int, arcs: list[int], sure: bool) -> None:
        """A question is sent."""
        sent = self._sent.setdefault(name, {})
        sent[req] = arcs, sure
        if len(sent) > QUESTIONS_KEPT:
            del sent[next(iter(sent))]

    def answered(self, name: str, req: int) -> tuple[list[int], bool] | None:
        """What it was about; None if nobody waits for that answer any more."""
        return self._sent.get(name, {}).pop(req, None)

    def forget(self, arc: int) -> None:
        """What is answered of this arc counts for nothing."""
        for sent in self._sent.values():
            for req, (arcs, sure) in sent.items():
                sent[req] = [other for other in arcs if other != arc], sure
