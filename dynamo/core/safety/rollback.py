"""Counted lives: a node that comes back with an old disk is told so by the others.

A data directory can go back in time below everything that a store can notice: a snapshot of the
volume, a copy that was put back with its times. What it forgets are clocks whose values live on
elsewhere, so that it would mint dots that are in use: an acknowledged write is lost (D3).

Each life of a node's process has a number, one above the last that its disk knows, and a random
ident. The number rises with each start, and every BEAT_ROUNDS rounds of gossip in which something
stored: most copies are of a node that runs, and come back before it was ever started again.
Whenever others hear of it, it rises to the next *epoch*, of 256 numbers. So an old disk that nobody
answers, and that is started again and again, stays below what they remember, and is told so when
they meet.
Both are an item of the ring (`l/NAME`, see `items`), so every node remembers, on its disk, the
latest life of every other one. What was stored since the last beat can be forgotten unnoticed.

    a starts over a copy of its disk that says (4, y):                   its item is (5, x)
    a -> b, c, ...   its hashes, to everybody it knows                   (see `gossip`)
    b, c -> a        what a lacks: a's own item, (6, y)                  somebody lived after (5, x)

A node that finds another life than its own under its name, of a number as high or higher, has been
rolled back. It draws a new incarnation, so that all its actors are new, is no evidence for
any arc before it has compared it again (X1), has no say about arcs that move (V7), and takes the
number above. Two lives of one number merge into one that is neither (`items.CONTESTED`), or the
larger ident would win and the other life be forgotten.

Until it has been told, it serves no client, counts in no read and has no say: *unvouched*. It is
vouched for when a majority of the others, or three of them, have told all that they know since it
started. (One might have been away during the life in question, and have met nobody since.) Where
too few answer for WAIT_MS, availability comes first: it serves, goes on asking, and draws its
conclusions whenever it hears. It mints under new actors then, as the dots of the old ones may be in
use for other writes (D1).

Not asked is a node that has nothing to lose: a store that is new, or that knows itself that it lost
something, has new actors already. It only takes a number above those of the disks before it.
(Unless it may have what was collected since: see `marks`.) What
this cannot see is a process that went back together with its disk, as a virtual machine resumed
from a snapshot with its memory does: it is the same life.

Sources: Cassandra's generation; riak_kv#679, #1094.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.frames import LIFE_BITS
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import EPOCH_BITS, Life
from dynamo.core.quorum.levels import quorum
from dynamo.core.rows.replica import Replica
from dynamo.core.safety.duplicates import Duplicates
from dynamo.core.safety.paxos import Ballots

WAIT_MS = 1_000
BEAT_ROUNDS = 10
TOLD_MS = 3_600_000
VOUCHERS = 3  # this many are enough in any ring: each knows what gossip has brought it


class Rollback:
    """This life of the node among its others. `boot` is what frames carry (see `messages`)."""

    __slots__ = (
        "_ballots",
        "_beat_due_ms",
        "_beat_ms",
        "_cluster",
        "_due_ms",
        "_duplicates",
        "_empty_since_ms",
        "_gossip",
        "_held_back",
        "_ident",
        "_item",
        "_met",
        "_replica",
        "_trust",
        "_wait_ms",
        "boot",
        "remembered",
    )

    def __init__(
        self,
        config: Config,
        cluster: ClusterState,
        replica: Replica,
        ballots: Ballots,
        gossip: Gossip,
        duplicates: Duplicates,
        ident: int,
        now_ms: int,
    ) -> None:
        """`ident`: LIFE_BITS random bits."""
        self._duplicates = duplicates
        self._cluster = cluster
        self._replica = replica
        self._trust = replica.trust
        self._ballots = ballots
        self._gossip = gossip
        self._ident = ident
        self.remembered: Life | None = None  # what others knew of the life that this disk forgot
        self._empty_since_ms = -1  # since when it is known that this disk should not be empty
        known = cluster.lives.get(cluster.name)
        self._begin(max(replica.identity.boot, known.number + 1 if known is not None else 1))
        self._beat_ms = BEAT_ROUNDS * config.gossip_ms
        self._beat_due_ms = now_ms + self._beat_ms
        self._wait_ms = min(WAIT_MS, config.suspicion_ms)
        self._due_ms = now_ms + self._wait_ms
        self._met = (replica.trust.renewed and not replica.trust.cautious) or not self._others()
        gossip.asking = not self._met
        # Until it is clear that no other process is this node, there is nothing else to ask.
        self._held_back = duplicates.silent
        if self._held_back:
            if not replica.trust.renewed:
                replica.identity.rename()  # the original may still use the old actors
            replica.identity.disown()
        if self._met and not self._held_back:
            self._begin_to_serve()
        else:
            self._trust.ask()
            cluster.vouch(False)

    def _begin(self, number: int) -> None:
        self.boot = number << LIFE_BITS | self._ident
        self._count(number)

    def _count(self, number: int) -> None:
        self._replica.identity.set_boot(number)
        self._cluster.change("l/" + self._cluster.name, Life(number, self._ident))
        self._item = self._cluster.lives[self._cluster.name]

    def _others(self) -> list[str]:
        return [name for name in self._cluster.table.members if name != self._cluster.name]

    def _begin_to_serve(self, alone: bool = False) -> None:
        if alone:
            self._trust.serve_alone()
        else:
            self._trust.vouch()
        self._cluster.vouch(True)

    def _meet_others(self) -> None:
        """Enough of them have told all that they know."""
        self._met = True
        self._gossip.asking = False
        self._count(self._next_epoch())
        self._begin_to_serve()

    def _is_heard(self) -> bool:
        """Whether anybody would remember a beat; alone there is nothing to be gained by one."""
        return self._met or bool(self._gossip.told)

    def _next_epoch(self) -> int:
        return ((self._item.number >> EPOCH_BITS) + 1) << EPOCH_BITS

    def run(self, now_ms: int) -> None:
        """See what others said of this node's lives; begin to serve when enough of them have."""
        self._duplicates.run(now_ms)
        if self._duplicates.silent:
            return
        if self._held_back:
            self._held_back = False
            self._due_ms = now_ms + self._wait_ms
            if self._met:
                self._begin_to_serve()
        held = self._cluster.lives[self._cluster.name]
        if held is not self._item:
            self._meet(held, now_ms)
        if self._is_heard() and self._trust.grown and now_ms >= self._beat_due_ms:
            self._trust.grown = False
            self._beat_due_ms = now_ms + self._beat_ms
            self._count(self._next_epoch() if self._met else self._item.number + 1)
        if self._cluster.gone(self._cluster.name):
            self._gossip.asking = False  # members tell one that is gone nothing but that
        if not self._met:
            others = self._others()
            told = sum(name in self._gossip.told for name in others)
            if told >= min(quorum(len(others)), VOUCHERS):
                self._meet_others()
            elif not self._trust.vouched and now_ms >= self._due_ms:
                self._replica.stats["started_unvouched"] += 1
                self._replica.identity.rename()
                self._begin_to_serve(alone=True)
        if self._duplicates.news is not None:
            self._overtake(self._duplicates.news, now_ms)
            self._duplicates.news = None
        if self._trust.vouched and self._cluster.confirmed:
            self._duplicates.admit(self._item.number, not self._met)

    def _overtake(self, claim: m.Claim, now_ms: int) -> None:
        """Another process had this node's name, and has given it up: the ring may still take it."""
        # what was sent to that one is missing here
        self._replica.identity.roll_back()
        self._ballots.forget(now_ms)
        self._begin(max(self._item.number, claim.number) + 1)
        self._cluster.surpass(claim.incarnation)
        self._gossip.introduce()

    def _meet(self, held: Life, now_ms: int) -> None:
        """Another life under this name, of the same number or a later one."""
        if self._replica.identity.is_new and self._empty_since_ms < 0:
            self._empty_since_ms = now_ms
            self._replica.events.append(("began empty", self._cluster.name))
        if not self._trust.renewed:
            self.remembered = held
            self._replica.stats["rolled_back"] += 1
            self._replica.events.append(("rolled back", self._item.number, held.number))
            self._replica.identity.roll_back()
            self._ballots.forget(now_ms)
        self._begin(held.number + 1)

    def began_empty(self, now_ms: int) -> bool:
        """Whether this process began with an empty disk, though the node had lived before.

        People are told for an hour: by then the others have refilled it, or somebody has looked.
        """
        return self._empty_since_ms >= 0 and now_ms - self._empty_since_ms < TOLD_MS

    def next_due_ms(self) -> int:
        """When `run` has something to do, whatever is heard."""
        due_ms = self._duplicates.next_due_ms()
        if self._duplicates.silent:
            return due_ms
        if not self._trust.vouched:
            return min(due_ms, self._due_ms)
        return min(due_ms, self._beat_due_ms) if self._is_heard() and self._trust.grown else due_ms
