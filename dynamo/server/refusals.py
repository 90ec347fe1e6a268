"""Notices that the other nodes refuse this node's key, and closes it to clients.

A key that was revoked is refused where a connection begins, and frames under it are dropped
(`guard`). Its node would go on for itself: serve old values, and take writes that the ring never
gets. So connections to other nodes are watched, and what they are told counts:

    accepted   by half of those that have answered, or more: the node serves. (One may be behind.)
    refused    by most: see `bar`. It knocks again every PEER_RETRY_MS, since the key of a node
               that joins may be a moment slower than the node
    nothing    a connection that fails, or hangs, tells nothing. A node that nobody answers cannot
               know, and serves

Nodes whose own keys were revoked have no say: they take the keys of their like, and no new ones.

A node that runs hears of it sooner: the list of keys is part of the ring, and comes to it over the
connections of the others. If that fails, they answer nothing that it asks, so it reaches them anew
(`peers`, PC3), and is told then.

After a start the node is closed until the first answer is there, for a bounded time and only while
one may still come. Mostly it would not serve before that anyway (`rollback`).

The refusal itself has no seal (libzmq takes an ERROR in place of any answer), so whoever can answer
at the addresses of most other nodes can close this one. He could cut it off as well.
"""

from __future__ import annotations

import struct
from itertools import count

import zmq

from dynamo.core.cluster.cluster_state import ClusterState

BAR = "key"
# A peer that was refused tries again after this long.
PEER_RETRY_MS = 2_000
LOOK_MS = 250
# After a start: how long a connection may take, how long an answer over it may, and from when on a
# node that is closed anyway is also held back by this: before `rollback` would let it serve.
REACH_MS, ANSWER_MS, HOLD_MS = 1_000, 3_000, 250
# Connections that are watched; more answers would tell no more, and each takes two sockets.
WATCHED_MAX = 64

IN, EVENTS = int(zmq.POLLIN), int(zmq.EVENTS)
CONNECTED, RETRIED = int(zmq.EVENT_CONNECTED), int(zmq.EVENT_CONNECT_RETRIED)
DISCONNECTED = int(zmq.EVENT_DISCONNECTED)
ACCEPTED = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
REFUSED = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
WATCHED = CONNECTED | RETRIED | DISCONNECTED | ACCEPTED | REFUSED

_numbers = count()  # ZeroMQ lets go of a name some time after the socket was closed


class _Knock:
    """One connection to another node, and what came of it."""

    __slots__ = ("_endpoint", "_news", "_retry_ms", "accepted", "refused", "socket", "state")

    def __init__(self, socket: zmq.Socket[bytes], endpoint: str, refused: bool) -> None:
        """`refused`: by the node at that address, when it was last asked."""
        self.socket = socket
        self.state = 0  # the last event, 0 while it tries for the first time
        self.accepted = False
        self.refused = refused
        self._endpoint = endpoint
        self._retry_ms = -1
        place = f"inproc://refusals-{next(_numbers)}"
        socket.monitor(place, WATCHED)
        self._news = socket.context.socket(zmq.PAIR)
        self._news.linger = 0
        self._news.rcvhwm = 0  # ZeroMQ's own threads would wait for whoever does not read
        self._news.connect(place)

    def look(self, now_ms: int) -> None:
        """Take in what has happened, and try again if it is time."""
        while int(self._news.getsockopt(EVENTS)) & IN:
            self.state = struct.unpack_from("=H", self._news.recv_multipart()[0])[0]
            if self.state == ACCEPTED:
                self.accepted, self.refused = True, False
            elif self.state == REFUSED:
                self.accepted, self.refused = False, True
                self._retry_ms = now_ms + PEER_RETRY_MS
            elif self.state == DISCONNECTED:
                self.accepted = False
        if 0 <= self._retry_ms <= now_ms:
            self._retry_ms = -1
            self.socket.connect(self._endpoint)  # ZeroMQ gives up on whoever refuses a key

    def may_answer(self, age_ms: int) -> bool:
        """Whether an answer may still come, so long after the start."""
        if self.state == CONNECTED:
            return age_ms < ANSWER_MS
        return not self.state and age_ms < REACH_MS

    def close(self) -> None:
        if not self.socket.closed:
            self.socket.monitor(None, 0)
        self._news.close()


class Refusals:
    """Watches connections, and bars the node that is refused. `due_ms`: when to `look`."""

    __slots__ = ("_began_ms", "_cluster", "_knocks", "due_ms")

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._knocks: dict[str, _Knock] = {}  # by address
        self._began_ms = -1
        self.due_ms = 0

    def watch(self, socket: zmq.Socket[bytes], endpoint: str) -> None:
        """Hear what becomes of a socket that is about to connect to another node."""
        before = self._knocks.pop(endpoint, None)
        if before is not None:
            before.close()
        if len(self._knocks) < WATCHED_MAX:
            refused = before is not None and before.refused
            self._knocks[endpoint] = _Knock(socket, endpoint, refused)

    def look(self, now_ms: int) -> None:
        """See what others say to this node's key, and let it serve or not."""
        if self._began_ms < 0:
            self._began_ms = now_ms
        for endpoint, knock in list(self._knocks.items()):
            if knock.socket.closed:
                self._knocks.pop(endpoint).close()
            else:
                knock.look(now_ms)
        age_ms = now_ms - self._began_ms
        self.due_ms = now_ms + (LOOK_MS if age_ms >= ANSWER_MS else 0)
        text = self._why_closed(age_ms)
        if text != self._cluster.bars.get(BAR, ""):
            self._cluster.bar(BAR, text)

    def _why_closed(self, age_ms: int) -> str:
        name = self._cluster.name
        key = self._cluster.keys.get(name)
        if key is not None and not key.publics:
            return f"the key of {name} was revoked: ask another node"
        thrown_out = self._thrown_out()
        heard = [knock for place, knock in self._knocks.items() if place not in thrown_out]
        refused = sum(knock.refused for knock in heard)
        accepted = sum(knock.accepted for knock in heard)
        if refused > accepted:
            return (
                f"the other nodes refuse the key of {name}, which was revoked or is not given yet "
                "(dynamo keys list): ask another node"
            )
        if refused or accepted:
            return ""
        if age_ms < HOLD_MS and self._cluster.closed is not None and BAR not in self._cluster.bars:
            return ""  # it serves nobody as it is
        if any(knock.may_answer(age_ms) for knock in heard):
            return f"{name} has just started, and no other node has taken its key yet"
        return ""

    def _thrown_out(self) -> set[str]:
        """Where nodes are whose keys were revoked: what they say counts for nothing."""
        return {
            f"tcp://{record.host}:{record.peer_port}"
            for name, record in self._cluster.records.items()
            if name in self._cluster.keys and not self._cluster.keys[name].publics
        }
