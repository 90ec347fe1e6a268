"""A node's ZeroMQ sockets: a ROUTER for clients, a PULL for peers, and a PUSH to each peer."""

from __future__ import annotations

import logging
import time
from collections import Counter
from contextlib import suppress

import zmq

from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.net.addresses import Address
from dynamo.net.resolver import is_name
from dynamo.server.clock import monotonic_ms
from dynamo.server.config import Settings
from dynamo.server.monitoring.logs import RateLimitedLog
from dynamo.server.network.connection_limit import CLIENTS_SHARE, PEERS_SHARE, ConnectionLimit
from dynamo.server.network.lean_socket import LeanSocket
from dynamo.server.network.send_queues import start_tracking
from dynamo.server.security.guard import Guard
from dynamo.server.security.keyring import CLIENT, PEER

log = logging.getLogger("dynamo.server")

PEER_FRAME_BYTES_MAX = 256 << 20
CLIENT_FRAME_SPARE_BYTES = 2 << 20
SOCKETS_MAX = 8_192  # ZeroMQ's own limit is 1,023, and there is one per peer
# During a rotation of the secret, how often a peer is tried with the key that it does not use yet.
OTHER_KEY_RETRY_MS = 100
UNBIND_MS_MAX = 5_000  # ZeroMQ's I/O thread releases a port some time after `unbind`


class StartError(Exception):
    """The node cannot start. The message says why and what to do."""


class NodeSockets:
    """Creates, protects, binds and closes the sockets."""

    def __init__(self, settings: Settings, cluster: ClusterState, stats: Counter[str]) -> None:
        self._settings = settings
        self._stats = stats
        self._limited_log = RateLimitedLog(log.warning)
        start_tracking()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, SOCKETS_MAX)
        self.pull = self._socket(zmq.PULL)
        self.router = self._socket(zmq.ROUTER)
        self._configure_sockets()
        self.guard = self._create_guard(cluster)
        self.connection_limit = ConnectionLimit(stats)

    def _socket(self, kind: int) -> zmq.Socket[bytes]:
        socket = self._context.socket(kind, LeanSocket)
        socket.linger = 0
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.HANDSHAKE_IVL, 5_000)
        # TCP keepalive detects dead hosts, and the core's probes detect unresponsive nodes
        # (`peers`, PC3). ZeroMQ's heartbeats are not used (see `client.drivers.sockets`).
        socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
        socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, 2)
        socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, 1)
        socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, 3)
        return socket

    def _configure_sockets(self) -> None:
        config = self._settings.config
        self.router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.router.setsockopt(zmq.MAXMSGSIZE, config.value_bytes_max + CLIENT_FRAME_SPARE_BYTES)
        self.router.setsockopt(zmq.BACKLOG, 512)
        # Otherwise a client on a dead host holds a connection and several MiB for 15 minutes.
        self.router.setsockopt(zmq.TCP_MAXRT, 5_000)
        # In frames per client, and a frame may be as large as a value.
        self.router.setsockopt(zmq.RCVHWM, 16)
        self.router.setsockopt(zmq.SNDHWM, 16)
        self.pull.setsockopt(zmq.MAXMSGSIZE, PEER_FRAME_BYTES_MAX)
        self.pull.setsockopt(zmq.RCVHWM, 256)

    def _create_guard(self, cluster: ClusterState) -> Guard | None:
        """Enable authentication on both ports if the node has a key. Call this before binding."""
        settings = self._settings
        if settings.key is None:
            return None
        secrets = settings.cluster.secrets
        guard = Guard(
            self._context, settings.key, secrets, cluster, self._stats, settings.ring_keys
        )
        guard.protect(self.pull, PEER)
        guard.protect(self.router, CLIENT)
        return guard

    def connect(self, address: Address) -> zmq.Socket[bytes]:
        """Return a new socket that sends to a peer."""
        socket = self._socket(zmq.PUSH)
        socket.setsockopt(zmq.SNDHWM, 256)
        socket.setsockopt(zmq.RECONNECT_IVL, 50)
        # Reconnect at least once per probe_ms, so that probes find a restarted peer.
        reconnect_ms_max = min(1_000, max(50, self._settings.config.probe_ms))
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, reconnect_ms_max)
        if self.guard is not None:
            self.guard.watch(socket, f"tcp://{address}")
        try:
            if not is_name(str(address)):  # `Peers` connects once a host name is resolved
                self.dial(socket, str(address))
        except zmq.ZMQError:
            # The cluster state may contain any address. An invalid one is treated as unreachable.
            self._limited_log.log(
                "cannot connect to a peer: its address is invalid", "address", monotonic_ms()
            )
        return socket

    def dial(self, socket: zmq.Socket[bytes], place: str) -> None:
        if self.guard is None:
            socket.connect(f"tcp://{place}")
        else:
            self.guard.credentials.connect(socket, place, OTHER_KEY_RETRY_MS)

    def rebind(self) -> None:
        """Bind both ports again, with the key of the secret that is now the first."""
        assert self.guard is not None
        self.connection_limit.close()
        self.connection_limit = ConnectionLimit(self._stats)
        for socket, domain in ((self.pull, PEER), (self.router, CLIENT)):
            socket.unbind(socket.getsockopt_string(zmq.LAST_ENDPOINT))
            self.guard.protect(socket, domain)
        self.open(monotonic_ms() + UNBIND_MS_MAX)

    def open(self, retry_until_ms: int = 0) -> None:
        """Bind both ports. Raises StartError if one is unavailable."""
        settings = self._settings
        for what, socket, address, share in (
            ("client", self.router, settings.bound(settings.client), CLIENTS_SHARE),
            ("peer", self.pull, settings.bound(settings.peer), PEERS_SHARE),
        ):
            try:
                _bind(socket, f"tcp://{address}", retry_until_ms)
            except zmq.ZMQError as error:
                if error.errno == zmq.EADDRINUSE:
                    raise StartError(
                        f"{what} port {address} is in use by another process: stop that process, "
                        f"or choose another port in node.{what} and in [[members]], if present"
                    ) from None
                raise StartError(f"cannot listen on {address}: {error.strerror}") from None
            self.connection_limit.add(what, address.port, share)

    def close(self, linger_ms: int = 0) -> None:
        """Close all sockets, waiting up to `linger_ms` for queued responses to be sent."""
        self.connection_limit.close()
        self._context.destroy(linger=linger_ms)


def _bind(socket: zmq.Socket[bytes], endpoint: str, retry_until_ms: int) -> None:
    while monotonic_ms() < retry_until_ms:
        with suppress(zmq.ZMQError):
            socket.bind(endpoint)
            return
        time.sleep(0.001)
    socket.bind(endpoint)
