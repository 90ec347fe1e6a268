"""Peer connections: send queues that follow the cluster state, and checks on incoming frames.

Nodes join, change address and leave while the loop is running. Every current node in the cluster
state has a queue. Other queues, to seeds and to removed nodes, are opened on demand and closed
after `IDLE_MS` without use.

Frames are accepted from any sender with the cluster's tag and a valid name. The core filters
non-members message by message: a removed node under load has a REPLICATE in every frame, and would
never learn of its removal if whole frames were rejected.

  PC1 Queues and boot counters kept for non-members are bounded, so a process that has the secret
      cannot exhaust memory by inventing names.
  PC2 A blocked node is blocked by name and by address, before and after it joins.
  PC3 A peer that fails probes is reconnected every `RECONNECT_MS`, even if the socket accepts
  frames
      or the peer's frames arrive. ZeroMQ gives up permanently after a corrupt greeting, and a
      middlebox can keep a half-open connection. ZeroMQ heartbeats are not used (see `sockets`).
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
from dynamo.net.resolver import is_name, shared_resolver
from dynamo.server.network.send_queues import Backlog, PeerQueue

TEMPORARY_QUEUES_MAX = 16
IDLE_MS = 10_000
NON_MEMBERS_MAX = 256

PEER_BACKLOG_BYTES = 64 << 20
# How long a frame is queued for an unreachable peer: long enough for a reconnect, and shorter than
# a typical request deadline.
PEER_HOLD_MS = 1_000

RECONNECT_MS = 5_000
CHECK_MS = 1_000
LOOKUP_AGE_MS = 1_000  # maximum age of a cached host name lookup

OUT = int(zmq.POLLOUT)
SEED = "@"  # prefix of a receiver that is known only by its address


class _LatestBoot:
    """A sender's most recently seen boot."""

    __slots__ = ("boot", "heard_ms")

    def __init__(self) -> None:
        self.boot = 0
        self.heard_ms = 0

    def is_stale_boot(self, boot: int, now_ms: int, suspicion_ms: int) -> bool:
        """Whether a frame comes from an earlier boot than the latest one seen.

        This applies only while the latest boot is still sending: a node that lost its disk counts
        from 1 again, and the ring may not know its previous counter yet.
        """
        earlier = boot >> IDENT_BITS < self.boot >> IDENT_BITS
        return earlier and now_ms - self.heard_ms < suspicion_ms


class _TemporaryQueue:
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
        dial: Callable[[zmq.Socket[bytes], str], object] = lambda x, at: x.connect(f"tcp://{at}"),
    ) -> None:
        """`connect` creates a socket, and `dial` connects one whose host name is resolved."""
        self._dial = dial
        self._cluster = cluster
        self._mute_since_ms = unanswered_since_ms
        self._connect = connect
        self._stats = stats
        self._suspicion_ms = suspicion_ms
        self._next_check_ms = 0  # when to check for unresponsive peers again
        self._synced_version = -1  # `cluster.membership_version` at the last `sync_members`
        self._queues: dict[str, PeerQueue] = {}
        self._queue_addresses: dict[str, Address] = {}  # the address of each queue
        self._names: dict[str, str] = {}  # "host:port" -> the node at that address
        self._temporary: OrderedDict[str, _TemporaryQueue] = OrderedDict()
        self._boots: dict[str, _LatestBoot] = {}
        self._non_member_boots: OrderedDict[str, _LatestBoot] = OrderedDict()
        self._backlogged: dict[zmq.Socket[bytes], PeerQueue] = {}  # queues with a backlog
        self._unresolved: dict[zmq.Socket[bytes], Address] = {}  # sockets awaiting a name lookup
        self.resolving = False  # a lookup is in progress, so `maintain` should be called soon
        self.blocked: frozenset[str] = frozenset()
        self.polled: list[tuple[zmq.Socket[bytes], int]] = []  # the sockets of `_backlogged`
        self.sync_members()

    # --- queues ----------------------------------------------------------------------------------

    def sync_members(self) -> None:
        """Update the queues and names if the cluster state has changed."""
        if self._synced_version == self._cluster.membership_version:
            return
        self._synced_version = self._cluster.membership_version
        wanted = self._peer_addresses()
        for name in [name for name in self._queues if name not in wanted]:
            self._close(self._queues.pop(name))
            del self._queue_addresses[name]
        for name, address in wanted.items():
            if self._queue_addresses.get(name) != address:
                self._reopen(name, address)
        self._names = {str(address): name for name, address in wanted.items()}
        # Keep a node's last boot when it joins or leaves, so its stale frames are still detected.
        for name in [name for name in self._boots if name not in wanted]:
            self._track_non_member(name, self._boots.pop(name))
        for name in [name for name in self._non_member_boots if name in wanted]:
            self._boots[name] = self._non_member_boots.pop(name)

    def _peer_addresses(self) -> dict[str, Address]:
        members = [self._cluster.member(name) for name in self._cluster.peers()]
        return {m.name: Address(m.host, m.peer_port) for m in members if m is not None}

    def reconnect(self) -> None:
        """Replace all connections after a change of credentials, without losing frames."""
        while self._temporary:
            self._close(self._temporary.popitem()[1].queue)
        for name, address in list(self._queue_addresses.items()):
            self._reopen(name, address, PEER_HOLD_MS)

    def _reopen(self, name: str, address: Address, linger_ms: int = 0) -> None:
        """Open a queue to a new or relocated node, carrying over any backlog."""
        old = self._queues.get(name)
        for key in (name, SEED + str(address)):
            entry = self._temporary.pop(key, None)
            if entry is not None:
                self._close(entry.queue)
        self._queues[name] = queue = self._open(name, address)
        self._queue_addresses[name] = address
        if old is not None:
            queue.backlog, queue.loss_reported = old.backlog, old.loss_reported
            self._close(old, linger_ms)
            if queue.backlog.frames:
                self.poll_writable(queue)

    def _open(self, name: str, address: Address) -> PeerQueue:
        backlog = Backlog(PEER_BACKLOG_BYTES, PEER_HOLD_MS, self._stats)
        queue = PeerQueue(name, self._connect(address), backlog)
        if is_name(str(address)):
            self._unresolved[queue.socket] = address
            self._connect_resolved()
        return queue

    def _connect_resolved(self) -> None:
        """Connect the sockets whose host names have been resolved (PC5)."""
        self.resolving = False
        for socket, address in list(self._unresolved.items()):
            lookup = shared_resolver().lookup(str(address), LOOKUP_AGE_MS)
            self.resolving = self.resolving or not lookup.done
            resolved = lookup.address
            if not lookup.open:  # nodes listen on IPv4
                resolved = next((x for x in lookup.addresses if not x.startswith("[")), resolved)
            if resolved:
                del self._unresolved[socket]
                with suppress(zmq.ZMQError):
                    socket.setsockopt(zmq.IPV6, int(resolved.startswith("[")))
                    self._dial(socket, resolved)

    def _close(self, queue: PeerQueue, linger_ms: int = 0) -> None:
        self._unresolved.pop(queue.socket, None)
        if self._backlogged.pop(queue.socket, None) is not None:
            self._update_polled()
        # Closing is asynchronous. An event for a monitor that has lost its reader
        # (`handshake_monitor`) would block the I/O thread of ZeroMQ permanently.
        queue.socket.monitor(None, 0)
        queue.socket.close(linger=linger_ms)

    def queue(self, receiver: str, now_ms: int) -> PeerQueue | None:
        """The queue for a node name, or for a seed given as "@host:port".

        Returns None if the peer is blocked or its address is unknown.
        """
        if receiver.startswith(SEED):
            receiver = self._names.get(receiver[len(SEED) :], receiver)
        if receiver in self.blocked:
            return None
        queue = self._queues.get(receiver)
        return self._temporary_queue(receiver, now_ms) if queue is None else queue

    def _temporary_queue(self, receiver: str, now_ms: int) -> PeerQueue | None:
        entry = self._temporary.get(receiver)
        if entry is not None and now_ms - entry.queue.since_ms >= IDLE_MS:  # PC3
            self._close(self._temporary.pop(receiver).queue)
            entry = None
        if entry is None:
            address = self._address_of(receiver)
            if address is None:
                return None
            entry = self._temporary[receiver] = _TemporaryQueue(self._open(receiver, address))
            entry.queue.since_ms = now_ms
            if len(self._temporary) > TEMPORARY_QUEUES_MAX:  # PC1
                self._close(self._temporary.popitem(last=False)[1].queue)
        self._temporary.move_to_end(receiver)
        entry.used_ms = now_ms
        return entry.queue

    def _reconnect_unresponsive(self, now_ms: int) -> None:
        """Reconnect to unresponsive peers (PC3)."""
        for name, queue in list(self._queues.items()):
            since_ms = self._mute_since_ms(name)
            if queue.since_ms < 0:
                queue.since_ms = now_ms
            elif since_ms >= 0 and now_ms - max(since_ms, queue.since_ms) >= RECONNECT_MS:
                self._reopen(name, self._queue_addresses[name])

    def _address_of(self, receiver: str) -> Address | None:
        if receiver.startswith(SEED):
            host, _, port = receiver[len(SEED) :].rpartition(":")
            return Address(host, int(port))
        member = None if receiver == self._cluster.name else self._cluster.member(receiver)
        return Address(member.host, member.peer_port) if member is not None else None

    # --- backlogs ---------------------------------------------------------------------------------

    def poll_writable(self, queue: PeerQueue) -> None:
        """Poll a queue's socket for writability after a send did not succeed."""
        if queue.socket not in self._backlogged:
            self._backlogged[queue.socket] = queue
            self._update_polled()

    def retry(self, socket: zmq.Socket[bytes], now_ms: int) -> None:
        """Resume sending on a writable socket, unless it was replaced since the poll (PC4)."""
        if socket in self._backlogged:
            self._backlogged[socket].retry(now_ms)

    def maintain(self, now_ms: int) -> None:
        """Drop expired frames, and close dead or idle queues."""
        if self._unresolved or self.resolving:
            self._connect_resolved()
        if now_ms >= self._next_check_ms:
            self._next_check_ms = now_ms + CHECK_MS
            self._reconnect_unresponsive(now_ms)
        for queue in list(self._backlogged.values()):
            queue.backlog.expire(now_ms)
            if not queue.backlog.frames:
                del self._backlogged[queue.socket]
                self._update_polled()
        while self._temporary:
            entry = next(iter(self._temporary.values()))  # least recently used
            if now_ms - entry.used_ms < IDLE_MS:
                return
            self._close(self._temporary.popitem(last=False)[1].queue)

    def _update_polled(self) -> None:
        self.polled = [(socket, OUT) for socket in self._backlogged]

    def block(self, names: frozenset[str]) -> None:
        """Drop all traffic to and from these peers until the next call (PC2)."""
        self.blocked = names
        for queue in self._backlogged.values():
            if queue.name in names:
                queue.backlog.clear()

    # --- senders ----------------------------------------------------------------------------------

    def is_valid_sender(self, sender: str) -> bool:
        """Whether the sender's name is valid for a peer."""
        if sender in self._boots:
            return True
        return sender != self._cluster.name and NAME.fullmatch(sender) is not None

    def is_stale_boot(self, sender: str, boot: int, now_ms: int) -> bool:
        """Record a sender's boot counter. Returns True if the frame is from an earlier boot."""
        latest = self._boots.get(sender)
        if latest is None:
            latest = self._boot_of(sender)
        if boot != latest.boot:
            if latest.is_stale_boot(
                boot, now_ms, self._suspicion_ms
            ) or self._cluster.has_later_boot(sender, boot):
                return True
            if (boot ^ latest.boot) & IDENT_MASK:
                self._on_new_process(sender, latest.boot != 0)
            latest.boot = boot
        latest.heard_ms = now_ms
        return False

    def _on_new_process(self, sender: str, restarted: bool) -> None:
        """Handle a process's first frame. `restarted` means that the peer has restarted (PC4)."""
        queue = self._queues.get(sender)
        if queue is None:
            return
        if restarted:  # the backlog was meant for the previous process
            queue.backlog.clear()
        if not queue.socket.poll(0, OUT):
            self._reopen(sender, self._queue_addresses[sender])

    def _boot_of(self, sender: str) -> _LatestBoot:
        if sender in self._queues:
            return self._boots.setdefault(sender, _LatestBoot())
        return self._track_non_member(sender, self._non_member_boots.get(sender) or _LatestBoot())

    def _track_non_member(self, sender: str, latest: _LatestBoot) -> _LatestBoot:
        self._non_member_boots[sender] = latest
        self._non_member_boots.move_to_end(sender)
        if len(self._non_member_boots) > NON_MEMBERS_MAX:  # PC1
            self._non_member_boots.popitem(last=False)
        return latest
