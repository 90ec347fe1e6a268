"""The engine's ZeroMQ sockets: one non-blocking DEALER per node.

Both drivers use the same methods, from one thread at a time:

    flush()      send everything that the engine has queued
    arrived(a)   receive from the socket for address `a`, whose descriptor is readable
    tick()       run due timers

The blocking driver has shortcuts for a single call: `send_single` and `receive_single`. After the
last response that is expected from a node, both drivers leave its socket without querying it, which
is safe because the next send does so. Responses to cancelled requests count as expected, since they
would otherwise stay in memory while an asyncio client is idle.

ZeroMQ behaviour that shapes this module:
  * Descriptors are edge-triggered, and a send can consume the edge. EVENTS is therefore read after
    every send, until nothing is left to receive.
  * pyzmq runs bytecode while it builds a traceback, and discards a KeyboardInterrupt that is raised
    there. `zmq.Again` is therefore avoided: a socket is queried before every receive, and before a
    send to a node that is not known to be connected.
  * `zmq_poll` is a cheaper query than EVENTS, but it releases the GIL, which other threads would
    take while this one holds the driver's lock. Only a single call uses it.
  * IMMEDIATE rejects a frame while there is no connection. Otherwise the frame would be queued and
    delivered when the node returns, long after its deadline.
  * A broken connection clears POLLOUT and signals the descriptor, so requests in flight move to
    other replicas without waiting for a timeout.
  * ZeroMQ stops reconnecting after a malformed greeting, which one flipped bit can cause. A socket
    that stays disconnected is therefore replaced.
  * TCP keepalive misses a dead host while data is unacknowledged, and a proxy can keep a dead
    connection open, so a socket that gets no responses is replaced too. ZeroMQ heartbeats can abort
    the application if a connection breaks with unread frames (libzmq#4364).
  * LINGER is 0, so unsent frames never delay exit.
  * ZeroMQ resolves host names in its only I/O thread, where slow DNS would stall every client. It
    is given IP addresses instead (see `resolver`). Names are resolved again while disconnected, and
    at growing intervals while connected.
  * After a node rejects the access key, the socket never reconnects. A monitor reports this, the
    socket is closed after a pause, and the next request opens a new one.
  * An event for a monitor that has lost its reader blocks the I/O thread permanently, and with it
    every client of the process. Monitoring is therefore disabled before the reader is closed.
  * A handshake with a recreated ring fails without a reason, because the ring's public key differs.
    The same holds for a node that has switched to a new secret. The access key file is therefore
    reread while a node is disconnected, and during a rotation.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any

import zmq
import zmq.backend
from zmq import zmq_poll

from dynamo.client.access_key import read_key
from dynamo.client.deadlines import now_ms
from dynamo.client.errors import ConfigurationError, ConnectionFailed
from dynamo.client.missing_key import KEY_REQUIRED
from dynamo.client.origin import ForkCounter
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.outcomes import NO_SOCKET
from dynamo.core.base.frames import decode_frame
from dynamo.core.base.messages import TO_CLIENT, Malformed, Message
from dynamo.net.key_files import ClientKey
from dynamo.net.resolver import Lookup, is_name, shared_resolver

log = logging.getLogger("dynamo.client")

# Reconnecting: 20 ms after a loss, doubling to 500 ms while the node stays down.
RECONNECT_MS, RECONNECT_MS_MAX = 20, 500
GREETING_MS_MAX = 3_000
# The queue limit in frames; the engine limits bytes. Reached only if a node stops reading.
FRAMES_MAX = 4_096
MESSAGE_BYTES_MAX = 512 << 20
SOCKETS_MAX = 16_384  # across all clients in a process
RENEW_MS = 5_000  # a socket without a connection or responses for this long is replaced
LOOK_MS = 500
SEARCH_MS = 1_000  # maximum age of a DNS result or connection diagnosis
KNOCK_MS = 50  # time without a connection before the cause is diagnosed
DENIED_MS = 500  # delay before retrying a node that rejected the access key
DISCOVER_MS = 100  # minimum interval between seed discoveries
DRAIN_MAX = 64  # frames read from one node before the others get a turn

# Returns the current addresses of the nodes, or raises ConnectionFailed if they will not return.
Discover = Callable[[], list[str]]

_DONTWAIT = int(zmq.DONTWAIT)
_EVENTS = int(zmq.EVENTS)
_IN = int(zmq.POLLIN)
_OUT = int(zmq.POLLOUT)

# The backend's methods skip pyzmq's Python wrappers and its slow attribute lookup.
_backend: Any = zmq.backend.Socket
_option: Callable[[zmq.Socket[bytes], int], int] = _backend.get
_send: Callable[[zmq.Socket[bytes], bytes, int], object] = _backend.send
_receive: Callable[[zmq.Socket[bytes], int], bytes] = _backend.recv


_contexts: list[tuple[int, zmq.Context[zmq.Socket[bytes]]]] = []  # (forks so far, context)
_monitor_numbers = count()


def shared_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Return the process-wide ZeroMQ context. It is never terminated, and a fork gets its own.

    With a context per client, a client dropped without `close` could hang the garbage collector,
    because terminating a context waits for its open sockets.
    """
    if not _contexts or _contexts[-1][0] != ForkCounter.forks:
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        context.set(zmq.MAX_SOCKETS, min(SOCKETS_MAX, int(context.get(zmq.SOCKET_LIMIT))))
        # Keep the parent's, so it is never terminated.
        _contexts.append((ForkCounter.forks, context))
    return _contexts[-1][1]


class Sockets:
    """The sockets of one client. `opened` and `closing` tell the driver about descriptors."""

    def __init__(
        self,
        engine: Engine,
        opened: Callable[[str, int], None],
        closing: Callable[[int], None],
        key: ClientKey | None = None,
        key_file: str = "",
    ) -> None:
        self.engine = engine
        self.discover: Discover | None = None
        self._discover_ms = 0
        self._discover_error = ""
        self._key = key
        self._key_file = key_file
        self._outdated: dict[str, None] = {}  # sockets that were opened with an earlier key file
        self._switches = 0  # those of the engine's that have been logged
        self._monitors: dict[str, zmq.Socket[bytes]] = {}  # only with an access key
        self._denied: dict[str, int] = {}  # address -> when it rejected the key
        self._places: dict[str, str] = {}  # host name -> resolved address, or "" if pending
        self._searched: dict[str, int] = {}  # connected host name -> time of the last lookup
        self._opened = opened
        self._closing = closing
        self._context = shared_context()
        self._sockets: dict[str, zmq.Socket[bytes]] = {}
        self._look_ms = 0  # when to check next for sockets to replace
        self._up: dict[str, int] = {}  # connected address -> since when
        self._down: dict[str, int] = {}  # disconnected address -> since when
        self._ring: object = None  # the ring that the sockets were opened for
        self._leaving: dict[str, None] = {}  # former members, closed once they are idle

    def flush(self) -> None:
        """Send the engine's queued frames and receive any responses."""
        engine = self.engine
        while engine.has_outgoing:
            now = now_ms()
            frames = engine.outgoing(now)
            for address, messages in frames:
                try:
                    socket = self._sockets.get(address) or self._open(address)
                    if address not in self._up and not _option(socket, _EVENTS) & _OUT:
                        raise zmq.Again
                    _send(socket, engine.frame(now, address, messages), _DONTWAIT)
                except zmq.ZMQError as error:
                    self._on_send_failed(now, address, messages, error)
            for address, _ in frames:
                while self.arrived(address):
                    pass  # drain it: the descriptor is edge-triggered
        discovery = engine.discovery
        if discovery.switches != self._switches:
            self._switches = discovery.switches
            log.warning(
                "the ring %r was recreated: switching to the new ring", discovery.ring_id.name
            )
        if discovery.ring is not self._ring:
            self._follow_ring()
        if self._leaving:
            self._close_former_members()

    def _on_send_failed(
        self, now: int, address: str, messages: list[Message], error: zmq.ZMQError
    ) -> None:
        # Besides a missing connection, the process may be out of descriptors. Raising from an
        # event loop callback would not fail the call, so tell the engine.
        why, unknown = f"{NO_SOCKET}: {error.strerror}", False
        if isinstance(error, zmq.Again):
            why, unknown = self._reach(now, address)
        self.engine.unsent(now, address, messages, why, unknown)

    def send_single(self, now: int) -> bool:
        """Send the engine's single call, like `flush`. Return False if anything is unusual."""
        engine, sockets = self.engine, self._sockets
        single = engine.single
        is_usual = now < self._look_ms
        for node in single.nodes:
            is_usual = is_usual and node.address in self._up
        if is_usual:
            for address, messages in single.requests(now):
                try:
                    _send(sockets[address], engine.frame(now, address, messages), _DONTWAIT)
                except zmq.ZMQError as error:
                    self._on_send_failed(now, address, messages, error)
                    is_usual = False
            for node in single.nodes:
                socket = sockets[node.address]
                is_usual = is_usual and zmq_poll([(socket, _IN | _OUT)], 0) == [(socket, _OUT)]
        return is_usual

    def receive_single(self) -> None:
        """Receive one frame from each node of the single call, as long as it is the expected one.

        The sockets are not drained. They must be, if the call has not finished.
        """
        engine, now = self.engine, now_ms()
        tag = engine.discovery.ring_id.tag
        for node in engine.single.nodes:
            socket = self._sockets[node.address]
            if not zmq_poll([(socket, _IN)], 0):
                return
            try:
                frame = _receive(socket, _DONTWAIT)
                _, boot, sent_ms, messages = decode_frame(frame, tag, TO_CLIENT)
                node.clock.on_frame(now, boot, sent_ms)
            except zmq.Again:
                return
            except Malformed:
                messages = []
            if not engine.single.accept(now, node, messages):
                engine.receive(now, node.address, frame)
                return

    def arrived(self, address: str) -> bool:
        """Receive from a node and update its connection state. Return True if more is waiting."""
        socket = self._sockets.get(address)
        if socket is None:
            return False
        for _ in range(DRAIN_MAX):
            events = _option(socket, _EVENTS)
            if not events & _IN:
                if (events == _OUT) != (address in self._up):
                    self._on_connection_changed(address, events == _OUT)
                return False
            try:
                frame = _receive(socket, _DONTWAIT)
            except zmq.Again:
                continue
            if self.engine.receive(now_ms(), address, frame) and address in self._up:
                return False  # the next send queries it
        return True

    def tick(self) -> int | None:
        """Run due timers. Return the ms until the next one, or None if there is none."""
        engine = self.engine
        now = now_ms()
        if self._down and self.discover is not None and now >= self._discover_ms:
            self._discover_ms = now + DISCOVER_MS
            try:
                self._discover_error = ""
                engine.add_seeds(self.discover())
            except ConnectionFailed as error:
                self._discover_error = str(error)
        if self._down and self._key is not None:
            self._look_for_refusals(now)
        if now >= self._look_ms:
            self._look_ms = now + LOOK_MS
            self._renew(now)
        due = engine.next_due_ms()
        if due <= now or engine.has_outgoing:  # requests rerouted from a replaced socket
            engine.stalled(now, due)
            engine.tick(now)
            self.flush()
            due = engine.next_due_ms()
        return max(due - now, 1) if due < 1 << 60 else None

    def descriptors(self) -> dict[str, int]:
        """The descriptor of each open socket, by address."""
        return {address: int(x.getsockopt(zmq.FD)) for address, x in self._sockets.items()}

    def _on_connection_changed(self, address: str, up: bool) -> None:
        if up:
            self._up[address] = now_ms()
            del self._down[address]
            log.info("%s can be reached", address)
            self.engine.reachable(now_ms(), address)
        else:
            del self._up[address]
            self._down[address] = now_ms()
            log.info("the connection to %s broke", address)
            self.engine.lost(now_ms(), address)

    def _open(self, address: str) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = self._context.socket(zmq.DEALER)
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.IMMEDIATE, 1),
            (zmq.SNDHWM, FRAMES_MAX),
            (zmq.RCVHWM, FRAMES_MAX),
            (zmq.RECONNECT_IVL, RECONNECT_MS),
            (zmq.RECONNECT_IVL_MAX, RECONNECT_MS_MAX),
            (zmq.TCP_KEEPALIVE, 1),
            (zmq.TCP_KEEPALIVE_IDLE, 1),
            (zmq.TCP_KEEPALIVE_INTVL, 1),
            (zmq.HANDSHAKE_IVL, GREETING_MS_MAX),
            (zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX),
        ):
            socket.setsockopt(option, value)
        if self._key is not None:
            # pyzmq's default endpoint is named after the descriptor, which can be reused before
            # the endpoint of a closed socket is released.
            endpoint = f"inproc://denials-{next(_monitor_numbers)}"
            # This event occurs at most once per socket, so unread events cannot accumulate.
            monitor = socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_AUTH, endpoint)
            self._monitors[address] = monitor
        named = is_name(address)
        try:
            if not named:
                self._connect(socket, address)
        except zmq.ZMQError:  # an invalid address
            if address in self._monitors:
                socket.disable_monitor()
                self._monitors.pop(address).close(0)
            socket.close(0)
            raise
        self._sockets[address] = socket
        self._down[address] = now_ms()
        self._opened(address, int(socket.getsockopt(zmq.FD)))
        if named:
            self._places[address] = ""
            self._follow(now_ms(), address, shared_resolver().lookup(address, SEARCH_MS))
        return socket

    def _renew(self, now: int) -> None:
        until = now - RENEW_MS
        lost = [a for a, since in self._down.items() if since <= until]
        lost += [a for a in self.engine.silent(until) if self._up.get(a, now) <= until]
        if self._key is not None and (self._down or self._key.other_server):
            self._reread_key(self._key)
        if self._outdated:  # of the connected ones, only an idle one at a time
            nodes = self.engine.discovery.nodes
            lost += [a for a in self._outdated if a in self._down]
            lost += [a for a in self._outdated if a in nodes and not nodes[a].waiting][:1]
        for address in dict.fromkeys(lost):
            self._replace(now, address)
        for address in list(self._places):
            self._look_again(now, address)

    def _reread_key(self, before: ClientKey) -> None:
        """Adopt the key in the access key file, unless that would leave a ring that responds."""
        with suppress(ConfigurationError):  # the file may be missing while it is replaced
            key = read_key(self._key_file) or before
            is_same_ring = not {*key.servers}.isdisjoint(before.servers)
            if key != before and (is_same_ring or not self._up):
                if not is_same_ring:
                    self.engine.key_changed()
                self._key, self._outdated = key, dict.fromkeys(self._sockets)

    def _connect(self, socket: zmq.Socket[bytes], place: str) -> None:
        """Connect to an IP address and port. `place` must not be a host name."""
        socket.setsockopt(zmq.IPV6, int(place.startswith("[")))
        if self._key is None:
            socket.connect(f"tcp://{place}")
        else:
            self._key.connect(socket, place)

    def _replace(self, now: int, address: str) -> None:
        if address in self._up:
            self.engine.lost(now, address)
        self._close(address)
        with suppress(zmq.ZMQError):  # on failure, the next send opens it
            self._open(address)

    # --- host names -------------------------------------------------------------------------------

    def _reach(self, now: int, address: str) -> tuple[str, bool]:
        """Return why there is no connection, if known, and whether the host name is unknown.

        Called when sending, so that a name is resolved only while it is needed.
        """
        if self._discover_error and address in self._down:
            return self._discover_error, False
        since = self._down.get(address, now)  # if it is connected, its queue is just full
        named, knocks = address in self._places, now - since >= KNOCK_MS
        if not knocks and not (named and address in self._down):
            return "", False
        lookup = shared_resolver().lookup(address, SEARCH_MS, knocks)
        if named:
            self._follow(now, address, lookup)
        if lookup.needs_key and self._key is None:
            return KEY_REQUIRED, False
        return lookup.error, lookup.unknown_host

    def _follow(self, now: int, address: str, lookup: Lookup) -> None:
        """Connect to the address that a name resolves to, if it has changed."""
        place = self._places[address]
        if not lookup.address or lookup.address == place:
            return
        if not place:
            self._places[address] = lookup.address
            with suppress(zmq.ZMQError):
                self._connect(self._sockets[address], lookup.address)
        elif place not in lookup.addresses or (
            lookup.open and now - self._down.get(address, now) >= SEARCH_MS
        ):
            self._replace(now, address)

    def _look_again(self, now: int, address: str) -> None:
        """Resolve a name again, since its old address may now belong to another node."""
        since = self._up.get(address)
        if since is None:
            if not self._places[address]:
                self._reach(now, address)
            return
        searched = max(self._searched.get(address, since), since)
        age_ms = now - searched - max(SEARCH_MS, searched - since)
        if age_ms >= 0 and (lookup := shared_resolver().lookup(address, age_ms)).done:
            self._searched[address] = now
            self._follow(now, address, lookup)

    def _look_for_refusals(self, now: int) -> None:
        for address in [a for a in self._monitors if a not in self._up]:
            since = self._denied.get(address)
            if since is None:
                if _option(self._monitors[address], _EVENTS) & _IN:
                    self._denied[address] = now
                    log.info("%s rejected this client's access key", address)
                    self.engine.denied(now, address)
            elif now - since >= DENIED_MS:
                self._close(address)

    def _follow_ring(self) -> None:
        """Connect to all members ahead of their first request."""
        self._ring = ring = self.engine.ring
        if ring is not None:
            names = ", ".join(node.shown for node in ring.nodes)
            log.info("the ring %s, version %d: %s", ring.cluster, ring.version, names)
        wanted = dict.fromkeys(self.engine.addresses())
        for address in wanted:
            if address not in self._sockets:
                with suppress(zmq.ZMQError):
                    self._open(address)
        self._leaving = {address: None for address in self._sockets if address not in wanted}

    def _close_former_members(self) -> None:
        """Close the sockets of former members once no request is waiting for them."""
        for address in [a for a in self._leaving if self.engine.release(a)]:
            del self._leaving[address]
            if address in self._sockets:  # otherwise replacing its socket failed
                self._close(address)

    def _close(self, address: str) -> None:
        socket = self._sockets.pop(address)
        self._denied.pop(address, None)
        self._outdated.pop(address, None)
        self._places.pop(address, None)
        self._searched.pop(address, None)
        monitor = self._monitors.pop(address, None)
        if monitor is not None:
            socket.disable_monitor()
            monitor.close(0)
        self._up.pop(address, None)
        self._down.pop(address, None)
        self._closing(int(socket.getsockopt(zmq.FD)))
        socket.close(0)

    def drop(self) -> None:
        """Close all sockets without notifying the driver. Safe after an interrupted update."""
        for address, socket in self._sockets.items():
            if address in self._monitors and not socket.closed:
                socket.disable_monitor()
        for socket in (*self._monitors.values(), *self._sockets.values()):
            socket.close(0)

    def leave(self) -> None:
        """In a forked child, mark the sockets as belonging to the parent."""
        for socket in (*self._monitors.values(), *self._sockets.values()):
            socket._shadow = True  # pyzmq neither closes a shadow socket nor warns about it

    def close(self) -> None:
        """Close everything; unsent frames are dropped."""
        for address in list(self._sockets):
            self._close(address)
