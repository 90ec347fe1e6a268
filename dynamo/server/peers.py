"""Peer connections: send queues that follow the cluster state, and checks on incoming frames.

Nodes join, change address and leave while the loop is running. Every current node in the cluster
state has a queue. Other queues, to seeds and to removed nodes, are opened on demand and closed
after `VISIT_MS` without use.

Frames are accepted from any sender with the cluster's tag and a valid name. The core filters
non-members message by message: a removed node under load has a REPLICATE in every frame, and would
never learn of its removal if whole frames were rejected.

  PC1 Queues and boot counters kept for non-members are bounded, so a process that has the secret
      cannot exhaust memory by inventing names.
  PC2 A blocked node is blocked by name and by address, before and after it joins.
  PC3 A peer that fails probes is reconnected every `REOPEN_MS`, even if the socket accepts frames
      or the peer's frames arrive. ZeroMQ gives up permanently after a corrupt greeting, and a
      middlebox can keep a half-open connection. ZeroMQ heartbeats cannot be used (see `loop`).
  PC4 A restarted peer is reconnected immediately, and its backlog is dropped. ZeroMQ retries only
      once per second. Until then the peer would appear up while frames to it piled up, and it
      would then process them in one long step, including writes already sent to fallback nodes.
  PC5 Host names are resolved outside the loop and outside ZeroMQ, whose only I/O thread would
      block. PC3 picks up later DNS changes.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress

import zmq

from dynamo.core.base.frames import IDENT_BITS, IDENT_MASK
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import NAME
from dynamo.net.addresses import Address
from dynamo.net.resolver import is_name, shared
from dynamo.server.send_queues import Backlog, PeerQueue

VISITS_MAX = 16
VISIT_MS = 10_000
STRANGERS_MAX = 256

PEER_BACKLOG_BYTES = 64 << 20
# How long a frame is queued for an unreachable peer: long enough for a reconnect, and shorter than
# a typical request deadline.
PEER_HOLD_MS = 1_000

REOPEN_MS = 5_000
LOOK_MS = 1_000
SEARCH_MS = 1_000  # maximum age of a cached host name lookup

OUT = int(zmq.POLLOUT)
SEED = "@"  # prefix of a receiver that is known only by its address


class _LatestBoot:
    """A sender's most recently seen boot."""

    __slots__ = ("boot", "heard_ms")

    def __init__(self) -> None:
        self.boot = 0
        self.heard_ms = 0

    def is_ghost(self, boot: int, now_ms: int, suspicion_ms: int) -> bool:
        """Whether a frame comes from an earlier boot than the latest one seen.

        This applies only while the latest boot is still sending: a node that lost its disk counts
        from 1 again, and the ring may not know its previous counter yet.
        """
        earlier = boot >> IDENT_BITS < self.boot >> IDENT_BITS
        return earlier and now_ms - self.heard_ms < suspicion_ms


class _Visit:
    """A queue to a receiver outside the cluster state, and when it was last used."""

    __slots__ = ("queue", "used_ms")

    def __init__(self, queue: PeerQueue) -> None:
        self.queue = queue
        self.used_ms = 0


class Peers:
    """The send queue and latest boot counter of each peer."""

    def __init__(
        self,
        cluster: ClusterState,
        connect: Callable[[Address], zmq.Socket[bytes]],
        stats: Counter[str],
        suspicion_ms: int,
        unanswered_since_ms: Callable[[str], int],
    ) -> None:
        self._cluster = cluster
        self._mute_since_ms = unanswered_since_ms
        self._connect = connect
        self._stats = stats
        self._suspicion_ms = suspicion_ms
        self._look_ms = 0  # when to check for unresponsive peers again
        self._followed = (
            -1
        )  # `cluster.membership_version` when the queues and names were last updated
        self._queues: dict[str, PeerQueue] = {}
        self._places: dict[str, Address] = {}  # the address of each queue
        self._names: dict[str, str] = {}  # "host:port" -> the node at that address
        self._visits: OrderedDict[str, _Visit] = OrderedDict()
        self._boots: dict[str, _LatestBoot] = {}
        self._strangers: OrderedDict[str, _LatestBoot] = OrderedDict()
        self._waiting: dict[zmq.Socket[bytes], PeerQueue] = {}  # queues with a backlog
        self._named: dict[zmq.Socket[bytes], Address] = {}  # sockets awaiting a name lookup
        self.resolving = False  # a lookup is in progress, so `tidy` should be called soon
        self.blocked: frozenset[str] = frozenset()
        self.polled: list[tuple[zmq.Socket[bytes], int]] = []  # the sockets of `_waiting`
        self.follow()

    # --- queues ----------------------------------------------------------------------------------

    def follow(self) -> None:
        """Update the queues and names if the cluster state has changed."""
        if self._followed == self._cluster.membership_version:
            return
        self._followed = self._cluster.membership_version
        wanted = self._addresses()
        for name in [name for name in self._queues if name not in wanted]:
            self._close(self._queues.pop(name))
            del self._places[name]
        for name, place in wanted.items():
            if self._places.get(name) != place:
                self._reach(name, place)
        self._names = {str(place): name for name, place in wanted.items()}
        # Keep a node's last boot when it joins or leaves, so its stale frames are still detected.
        for name in [name for name in self._boots if name not in wanted]:
            self._remember(name, self._boots.pop(name))
        for name in [name for name in self._strangers if name in wanted]:
            self._boots[name] = self._strangers.pop(name)

    def _addresses(self) -> dict[str, Address]:
        found = [self._cluster.member(name) for name in self._cluster.peers()]
        return {m.name: Address(m.host, m.peer_port) for m in found if m is not None}

    def _reach(self, name: str, place: Address) -> None:
        """Open a queue to a new or relocated node, carrying over any backlog."""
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
        """Connect the sockets whose host names have been resolved (PC5)."""
        self.resolving = False
        for socket, place in list(self._named.items()):
            lead = shared().look(str(place), SEARCH_MS)
            self.resolving = self.resolving or not lead.done
            found = lead.place
            if not lead.open:  # nodes listen on IPv4
                found = next((x for x in lead.places if not x.startswith("[")), found)
            if found:
                del self._named[socket]
                with suppress(zmq.ZMQError):
                    socket.setsockopt(zmq.IPV6, int(found.startswith("[")))
                    socket.connect(f"tcp://{found}")

    def _close(self, queue: PeerQueue) -> None:
        self._named.pop(queue.socket, None)
        if self._waiting.pop(queue.socket, None) is not None:
            self._poll_again()
        # Closing is asynchronous. An event for a monitor that has lost its reader
        # (`handshake_monitor`) would block the I/O thread of ZeroMQ permanently.
        queue.socket.monitor(None, 0)
        queue.socket.close(linger=0)

    def queue(self, addressee: str, now_ms: int) -> PeerQueue | None:
        """The queue for a node name, or for a seed given as "@host:port".

        Returns None if the peer is blocked or its address is unknown.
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
        """Reconnect to unresponsive peers (PC3)."""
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

    # --- backlogs ---------------------------------------------------------------------------------

    def wait(self, queue: PeerQueue) -> None:
        """Poll a queue's socket for writability after a send did not succeed."""
        if queue.socket not in self._waiting:
            self._waiting[queue.socket] = queue
            self._poll_again()

    def retry(self, socket: zmq.Socket[bytes], now_ms: int) -> None:
        """Resume sending on a writable socket, unless it was replaced since the poll (PC4)."""
        if socket in self._waiting:
            self._waiting[socket].retry(now_ms)

    def tidy(self, now_ms: int) -> None:
        """Drop expired frames, and close dead or idle queues."""
        if self._named or self.resolving:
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
            visit = next(iter(self._visits.values()))  # least recently used
            if now_ms - visit.used_ms < VISIT_MS:
                return
            self._close(self._visits.popitem(last=False)[1].queue)

    def _poll_again(self) -> None:
        self.polled = [(socket, OUT) for socket in self._waiting]

    def block(self, names: frozenset[str]) -> None:
        """Drop all traffic to and from these peers until the next call (PC2)."""
        self.blocked = names
        for queue in self._waiting.values():
            if queue.name in names:
                queue.backlog.clear()

    # --- senders ----------------------------------------------------------------------------------

    def may_speak(self, sender: str) -> bool:
        """Whether the sender's name is valid for a peer."""
        return sender != self._cluster.name and NAME.fullmatch(sender) is not None

    def is_ghost(self, sender: str, boot: int, now_ms: int) -> bool:
        """Record a sender's boot counter. Returns True if the frame is from an earlier boot."""
        latest = self._boots.get(sender)
        if latest is None:
            latest = self._boot_of(sender)
        if boot != latest.boot:
            if latest.is_ghost(boot, now_ms, self._suspicion_ms) or self._cluster.has_later_boot(
                sender, boot
            ):
                return True
            if (boot ^ latest.boot) & IDENT_MASK:
                self._meet_anew(sender, latest.boot != 0)
            latest.boot = boot
        latest.heard_ms = now_ms
        return False

    def _meet_anew(self, sender: str, again: bool) -> None:
        """Handle a process's first frame. `again` means that the peer has restarted (PC4)."""
        queue = self._queues.get(sender)
        if queue is None:
            return
        if again:  # the backlog was meant for the previous process
            queue.backlog.clear()
        if not queue.socket.poll(0, OUT):
            self._reach(sender, self._places[sender])

    def _boot_of(self, sender: str) -> _LatestBoot:
        if sender in self._queues:
            return self._boots.setdefault(sender, _LatestBoot())
        return self._remember(sender, self._strangers.get(sender) or _LatestBoot())

    def _remember(self, stranger: str, latest: _LatestBoot) -> _LatestBoot:
        self._strangers[stranger] = latest
        self._strangers.move_to_end(stranger)
        if len(self._strangers) > STRANGERS_MAX:  # PC1
            self._strangers.popitem(last=False)
        return latest
