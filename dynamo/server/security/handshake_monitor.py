"""Stops serving clients when the other nodes reject this node's access key.

Peers reject connections and frames that use a revoked key (`guard`). If the node kept serving, it
would return stale values and accept writes that never reach the ring. It therefore monitors the
handshakes of its outgoing connections:

    accepted   by at least half of the peers that responded: the node serves (a peer may lag)
    rejected   by a majority: the node blocks requests, and retries every PEER_RETRY_MS, because a
               joining node's key may not have reached all members yet
    no result  a failed or hung connection is inconclusive, so an isolated node serves

Peers whose own keys are revoked are not counted, because their key lists are out of date.

A running node usually learns of its revocation sooner, through gossip. Otherwise its probes fail,
it reconnects (`peers`, PC3), and the handshake is rejected.

At startup the node waits a bounded time for the first handshake, as long as one can still succeed.
It would rarely be ready before that anyway (`rollback`).

Rejections are not authenticated (libzmq accepts an ERROR in place of any response). An attacker who
controls the addresses of most peers can thus stop this node from serving, but could isolate it
anyway.
"""

from __future__ import annotations

import logging
import struct
from itertools import count

import zmq

from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.server.monitoring.logs import RateLimitedLog

BLOCK_REASON = "key"
# A rejected node reconnects after this long.
PEER_RETRY_MS = 2_000
CHECK_MS = 250
# Times since startup: the limit for connecting, the limit for a handshake result, and when this
# check starts to block an already closed node, which must be before `rollback` lets it serve.
CONNECT_MS, HANDSHAKE_MS, HOLD_MS = 1_000, 3_000, 250
# Maximum monitored connections. More would add no information, and each needs two sockets.
WATCHED_MAX = 64

IN, EVENTS = int(zmq.POLLIN), int(zmq.EVENTS)
CONNECTED, RETRIED = int(zmq.EVENT_CONNECTED), int(zmq.EVENT_CONNECT_RETRIED)
DISCONNECTED = int(zmq.EVENT_DISCONNECTED)
ACCEPTED = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
REFUSED = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
BROKEN = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)  # as with a peer that has another secret
WATCHED = CONNECTED | RETRIED | DISCONNECTED | ACCEPTED | REFUSED | BROKEN
# Broken handshakes with a peer, and no success with any, that suggest an outdated secret.
BROKEN_MIN = 20
OUTDATED_SECRET = (
    "the other nodes close the connection during authentication. If the ring's secret was rotated "
    "while this node was down, copy the secret file from a working node, and restart this one"
)

_numbers = count()  # ZeroMQ releases an inproc name only some time after its socket closes


class _Handshake:
    """A connection to another node, and the result of its handshake."""

    __slots__ = (
        "_endpoint",
        "_events",
        "_retry_ms",
        "accepted",
        "broken",
        "refused",
        "socket",
        "state",
    )

    def __init__(self, socket: zmq.Socket[bytes], endpoint: str, refused: bool) -> None:
        """`refused` says whether the last handshake with this address was rejected."""
        self.socket = socket
        self.state = 0  # the last event; 0 during the first attempt
        self.accepted = False
        self.broken = 0  # handshakes that have ended without a result
        self.refused = refused
        self._endpoint = endpoint
        self._retry_ms = -1
        monitor_endpoint = f"inproc://refusals-{next(_numbers)}"
        socket.monitor(monitor_endpoint, WATCHED)
        self._events = socket.context.socket(zmq.PAIR)
        self._events.linger = 0
        self._events.rcvhwm = 0  # a full queue would block ZeroMQ's own threads
        self._events.connect(monitor_endpoint)

    def check(self, now_ms: int) -> None:
        """Process monitor events, and reconnect if a retry is due."""
        while int(self._events.getsockopt(EVENTS)) & IN:
            event, endpoint = self._events.recv_multipart()
            before, self.state = self.state, struct.unpack_from("=H", event)[0]
            # The resolved address, because ZeroMQ would block on a host name.
            self._endpoint = endpoint.decode() or self._endpoint
            if self.state == ACCEPTED:
                self.accepted, self.refused = True, False
            elif self.state == REFUSED:
                self.accepted, self.refused = False, True
                self._retry_ms = now_ms + PEER_RETRY_MS
            elif self.state == BROKEN:
                self.broken += 1
            elif self.state == DISCONNECTED and before != BROKEN:  # a rotation has two connections
                self.accepted = False
        if 0 <= self._retry_ms <= now_ms:
            self._retry_ms = -1
            self.socket.connect(self._endpoint)  # ZeroMQ does not reconnect after a rejection

    def is_pending(self, age_ms: int) -> bool:
        """Whether a handshake result can still be expected this long after startup."""
        if self.state == CONNECTED:
            return age_ms < HANDSHAKE_MS
        return not self.state and age_ms < CONNECT_MS

    def close(self) -> None:
        if not self.socket.closed:
            self.socket.monitor(None, 0)
        self._events.close()


class HandshakeMonitor:
    """Monitors handshakes and blocks clients if peers reject the node. Call `check` at `due_ms`."""

    __slots__ = ("_began_ms", "_cluster", "_handshakes", "_limited_log", "due_ms")

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._handshakes: dict[str, _Handshake] = {}  # by address
        self._began_ms = -1
        self._limited_log = RateLimitedLog(logging.getLogger("dynamo.server").error, 60_000)
        self.due_ms = 0

    def watch(self, socket: zmq.Socket[bytes], endpoint: str) -> None:
        """Monitor a socket that is about to connect to another node."""
        previous = self._handshakes.pop(endpoint, None)
        if previous is not None:
            previous.close()
        if len(self._handshakes) < WATCHED_MAX:
            refused = previous is not None and previous.refused
            self._handshakes[endpoint] = _Handshake(socket, endpoint, refused)

    def check(self, now_ms: int) -> None:
        """Decide from the handshake results whether the node may serve clients."""
        if self._began_ms < 0:
            self._began_ms = now_ms
        for endpoint, handshake in list(self._handshakes.items()):
            if handshake.socket.closed:
                self._handshakes.pop(endpoint).close()
            else:
                handshake.check(now_ms)
        handshakes = self._handshakes.values()
        broken = max((handshake.broken for handshake in handshakes), default=0)
        if broken >= BROKEN_MIN and not any(x.accepted or x.refused for x in handshakes):
            self._limited_log.log(OUTDATED_SECRET, "secret", now_ms)
        age_ms = now_ms - self._began_ms
        self.due_ms = now_ms + (CHECK_MS if age_ms >= HANDSHAKE_MS else 0)
        text = self._block_reason(age_ms)
        if text != self._cluster.block_reasons.get(BLOCK_REASON, ""):
            self._cluster.block_requests(BLOCK_REASON, text)

    def _block_reason(self, age_ms: int) -> str:
        name = self._cluster.name
        key = self._cluster.keys.get(name)
        if key is not None and not key.publics:
            return f"the key of {name} was revoked: use another node"
        revoked = self._revoked_endpoints()
        counted = [
            handshake for endpoint, handshake in self._handshakes.items() if endpoint not in revoked
        ]
        refused = sum(handshake.refused for handshake in counted)
        accepted = sum(handshake.accepted for handshake in counted)
        if refused > accepted:
            return (
                f"the other nodes refuse the key of {name}, which was revoked or has not been "
                "added yet (see `dynamo keys list`): use another node"
            )
        if refused or accepted:
            return ""
        if (
            age_ms < HOLD_MS
            and self._cluster.closed is not None
            and BLOCK_REASON not in self._cluster.block_reasons
        ):
            return ""  # the node is already closed to clients
        if any(handshake.is_pending(age_ms) for handshake in counted):
            return f"{name} has just started, and has not authenticated with another node yet"
        return ""

    def _revoked_endpoints(self) -> set[str]:
        """Return the addresses of nodes with revoked keys, whose responses are ignored."""
        return {
            f"tcp://{record.host}:{record.peer_port}"
            for name, record in self._cluster.records.items()
            if name in self._cluster.keys and not self._cluster.keys[name].publics
        }
