"""Whom this node speaks with: queues that follow the cluster state, and whose frames are taken in.

Nodes come, move to other addresses, and go while the loop runs. Every node of the cluster state
that is not gone for good has a queue. Beyond those a queue is opened when there is something to
say, and closed when it has not been used for `VISIT_MS`: to a seed, of which only the address is
known, and to a node that was removed and asks why nobody answers it.

A node with the tag of the cluster and a name may speak, member or not. What strangers may say, and
what those hear that were removed, the core decides message by message: a removed node under load
has a REPLICATE in every frame, and refused as a whole none of them would tell it of its removal.

  PC1 Queues beyond the cluster state are few, and so are the lives remembered of strangers: a
      process with the secret can invent names, and must not be able to fill the memory with them.
  PC2 A blocked node is blocked under its name and under its address, before and after it joins.
  PC3 A peer that answers no probe is reached anew every `REOPEN_MS`, whether the socket takes
      frames or not, and also if the peer is heard. ZeroMQ gives up for ever on a peer whose
      greeting it does not understand, for which one flipped bit on the wire is enough. And
      something in between may keep a connection open and have lost its other end; heartbeats,
      which would tell, are out of the question (see `loop`).
  PC4 A peer that speaks in a new life is reached at once, and not with the past. ZeroMQ tries a
      node that was away once a second only. Meanwhile the others take it for up, since they hear
      it; what they send it would wait, answers to its own questions included, and then come in one
      long step, with writes that have long got their stand-ins.
  PC5 A host name is looked up beside the loop and beside ZeroMQ, whose only I/O thread would stand
      still for it. One that leads elsewhere later is followed by PC3.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress

import zmq

from dynamo.core.base.frames import IDENT, LIFE_BITS
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import NAME
from dynamo.server.config import Address
from dynamo.server.send_queues import Backlog, PeerQueue
from dynamo.storage.names import is_name, shared

VISITS_MAX = 16
VISIT_MS = 10_000
STRANGERS_MAX = 256

PEER_BACKLOG_BYTES = 64 << 20
# How long a frame waits for a peer that cannot be reached. Long enough for a reconnect, shorter
# than a request's usual deadline.
PEER_HOLD_MS = 1_000

REOPEN_MS = 5_000
LOOK_MS = 1_000
SEARCH_MS = 1_000  # how old it may be what is known of a host name

OUT = int(zmq.POLLOUT)
SEED = "@"  # before the address of an addressee of which only that is known


class _Life:
    """The life of a sender that was last heard."""

    __slots__ = ("boot", "heard_ms")

    def __init__(self) -> None:
        self.boot = 0
        self.heard_ms = 0

    def is_ghost(self, boot: int, now_ms: int, suspicion_ms: int) -> bool:
        """Whether a frame comes from a process before the one heard last.

        Only while that one is still heard: a node whose disk was lost counts from 1 again, and the
        ring may not know yet that it had ever counted further.
        """
        earlier = boot >> LIFE_BITS < self.boot >> LIFE_BITS
        return earlier and now_ms - self.heard_ms < suspicion_ms


class _Visit:
    """A queue beyond the cluster state, and when it was last used."""

    __slots__ = ("queue", "used_ms")

    def __init__(self, queue: PeerQueue) -> None:
        self.queue = queue
        self.used_ms = 0


class Peers:
    """Queues by addressee, lives by sender."""

    def __init__(
        self,
        cluster: ClusterState,
        connect: Callable[[Address], zmq.Socket[bytes]],
        stats: Counter[str],
        suspicion_ms: int,
        mute_since_ms: Callable[[str], int],
    ) -> None:
        self._cluster = cluster
        self._mute_since_ms = mute_since_ms
        self._connect = connect
        self._stats = stats
        self._suspicion_ms = suspicion_ms
        self._look_ms = 0  # when to look again for peers that answer nothing
        self._followed = -1  # the cluster state's count of changes that queues and names are as of
        self._queues: dict[str, PeerQueue] = {}
        self._places: dict[str, Address] = {}  # of those
        self._names: dict[str, str] = {}  # "host:port" -> the node that is known to be there
        self._visits: OrderedDict[str, _Visit] = OrderedDict()
        self._lives: dict[str, _Life] = {}
        self._strangers: OrderedDict[str, _Life] = OrderedDict()
        self._waiting: dict[zmq.Socket[bytes], PeerQueue] = {}  # those with a backlog
        self._named: dict[zmq.Socket[bytes], Address] = {}  # those of host names still looked up
        self.blocked: frozenset[str] = frozenset()
        self.polled: list[tuple[zmq.Socket[bytes], int]] = []  # those sockets, for the poll
        self.follow()

    # --- queues ----------------------------------------------------------------------------------

    def follow(self) -> None:
        """Make queues and names those of the cluster state, if it has changed."""
        if self._followed == self._cluster.people:
            return
        self._followed = self._cluster.people
        wanted = self._addresses()
        for name in [name for name in self._queues if name not in wanted]:
            self._close(self._queues.pop(name))
            del self._places[name]
        for name, place in wanted.items():
            if self._places.get(name) != place:
                self._reach(name, place)
        self._names = {str(place): name for name, place in wanted.items()}
        # Of whoever comes or goes the last life stays known: a ghost is one under either title.
        for name in [name for name in self._lives if name not in wanted]:
            self._remember(name, self._lives.pop(name))
        for name in [name for name in self._strangers if name in wanted]:
            self._lives[name] = self._strangers.pop(name)

    def _addresses(self) -> dict[str, Address]:
        found = [self._cluster.member(name) for name in self._cluster.peers()]
        return {m.name: Address(m.host, m.peer_port) for m in found if m is not None}

    def _reach(self, name: str, place: Address) -> None:
        """Open the queue of a node that came, or that moved: what waits for it moves along."""
        old = self._queues.get(name)
        for key in (name, SEED + str(place)):
            visit = self._visits.pop(key, None)
            if visit is not None:
                self._close(visit.queue)
        self._queues[name] = fresh = self._open(name, place)
        self._places[name] = place
        if old is not None:
            fresh.backlog, fresh.told = old.backlog, old.told
            self._close(old)
            if fresh.backlog.frames:
                self.wait(fresh)

    def _open(self, name: str, place: Address) -> PeerQueue:
        backlog = Backlog(PEER_BACKLOG_BYTES, PEER_HOLD_MS, self._stats)
        queue = PeerQueue(name, self._connect(place), backlog)
        if is_name(str(place)):
            self._named[queue.socket] = place
            self._find()
        return queue

    def _find(self) -> None:
        """Connect by where host names lead, as soon as that is known (PC5)."""
        for socket, place in list(self._named.items()):
            found = shared().look(str(place), SEARCH_MS).place
            if found:
                del self._named[socket]
                with suppress(zmq.ZMQError):
                    socket.setsockopt(zmq.IPV6, int(found.startswith("[")))
                    socket.connect(f"tcp://{found}")

    def _close(self, queue: PeerQueue) -> None:
        self._named.pop(queue.socket, None)
        if self._waiting.pop(queue.socket, None) is not None:
            self._poll_again()
        queue.socket.close(linger=0)

    def queue(self, addressee: str, now_ms: int) -> PeerQueue | None:
        """The way to a node, by name, or to a seed, by "@host:port".

        None if it is blocked, or nobody knows where it is.
        """
        if addressee.startswith(SEED):
            addressee = self._names.get(addressee[len(SEED) :], addressee)
        if addressee in self.blocked:
            return None
        queue = self._queues.get(addressee)
        return self._visit(addressee, now_ms) if queue is None else queue

    def _visit(self, addressee: str, now_ms: int) -> PeerQueue | None:
        visit = self._visits.get(addressee)
        if visit is not None and now_ms - visit.queue.since_ms >= VISIT_MS:  # PC3
            self._close(self._visits.pop(addressee).queue)
            visit = None
        if visit is None:
            place = self._place_of(addressee)
            if place is None:
                return None
            visit = self._visits[addressee] = _Visit(self._open(addressee, place))
            visit.queue.since_ms = now_ms
            if len(self._visits) > VISITS_MAX:  # PC1
                self._close(self._visits.popitem(last=False)[1].queue)
        self._visits.move_to_end(addressee)
        visit.used_ms = now_ms
        return visit.queue

    def _renew(self, now_ms: int) -> None:
        """Reach those anew that answer nothing (PC3)."""
        for name, queue in list(self._queues.items()):
            mute_ms = self._mute_since_ms(name)
            if queue.since_ms < 0:
                queue.since_ms = now_ms
            elif mute_ms >= 0 and now_ms - max(mute_ms, queue.since_ms) >= REOPEN_MS:
                self._reach(name, self._places[name])

    def _place_of(self, addressee: str) -> Address | None:
        if addressee.startswith(SEED):
            host, _, port = addressee[len(SEED) :].rpartition(":")
            return Address(host, int(port))
        member = None if addressee == self._cluster.name else self._cluster.member(addressee)
        return Address(member.host, member.peer_port) if member is not None else None

    # --- what waits -------------------------------------------------------------------------------

    def wait(self, queue: PeerQueue) -> None:
        """A frame did not get through: the loop polls for when the next one may."""
        if queue.socket not in self._waiting:
            self._waiting[queue.socket] = queue
            self._poll_again()

    def retry(self, socket: zmq.Socket[bytes], now_ms: int) -> None:
        """A polled socket takes frames again, unless it was replaced since the poll (PC4)."""
        if socket in self._waiting:
            self._waiting[socket].retry(now_ms)

    def tidy(self, now_ms: int) -> None:
        """Forget frames that waited too long, and queues that lead nowhere or are not used."""
        if self._named:
            self._find()
        if now_ms >= self._look_ms:
            self._look_ms = now_ms + LOOK_MS
            self._renew(now_ms)
        for queue in list(self._waiting.values()):
            queue.backlog.expire(now_ms)
            if not queue.backlog.frames:
                del self._waiting[queue.socket]
                self._poll_again()
        while self._visits:
            visit = next(iter(self._visits.values()))  # the one unused for longest
            if now_ms - visit.used_ms < VISIT_MS:
                return
            self._close(self._visits.popitem(last=False)[1].queue)

    def _poll_again(self) -> None:
        self.polled = [(socket, OUT) for socket in self._waiting]

    def block(self, names: frozenset[str]) -> None:
        """Nothing goes to these, and nothing of theirs is taken in, until told otherwise (PC2)."""
        self.blocked = names
        for queue in self._waiting.values():
            if queue.name in names:
                queue.backlog.clear()

    # --- senders ----------------------------------------------------------------------------------

    def may_speak(self, sender: str) -> bool:
        """Whether a sender can be another node at all."""
        return sender != self._cluster.name and NAME.fullmatch(sender) is not None

    def is_ghost(self, sender: str, boot: int, now_ms: int) -> bool:
        """Note that a sender was heard, in this life; True for a frame of an earlier one."""
        life = self._lives.get(sender)
        if life is None:
            life = self._life_of(sender)
        if boot != life.boot:
            if life.is_ghost(boot, now_ms, self._suspicion_ms) or self._cluster.outlived(
                sender, boot
            ):
                return True
            if (boot ^ life.boot) & IDENT:
                self._meet_anew(sender, life.boot != 0)
            life.boot = boot
        life.heard_ms = now_ms
        return False

    def _meet_anew(self, sender: str, again: bool) -> None:
        """A process speaks for the first time; `again`: after another one of this name (PC4)."""
        queue = self._queues.get(sender)
        if queue is None:
            return
        if again:  # what waits was meant for that one
            queue.backlog.clear()
        if not queue.socket.poll(0, OUT):
            self._reach(sender, self._places[sender])

    def _life_of(self, sender: str) -> _Life:
        if sender in self._queues:
            return self._lives.setdefault(sender, _Life())
        return self._remember(sender, self._strangers.get(sender) or _Life())

    def _remember(self, stranger: str, life: _Life) -> _Life:
        self._strangers[stranger] = life
        self._strangers.move_to_end(stranger)
        if len(self._strangers) > STRANGERS_MAX:  # PC1
            self._strangers.popitem(last=False)
        return life
