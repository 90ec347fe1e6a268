"""Administrative requests to running nodes over their client port, with almost no retries.

Requests from `local` and the operator commands are rare and small, so each call opens and closes
its own sockets. A late response can therefore never be mistaken for the response to the next call.
Timeouts are extended by the time that connecting to a distant node takes (see `net/distances`),
and by a slow first lookup of a host name.

An `AdminTransport` can be pinned to one ring, so that a command that waits or asks for confirmation
does not continue on a ring that has been recreated at the same addresses. With `releases`, it also
leaves out the nodes that run an unsupported release.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple, cast, overload

import msgspec
import zmq

from dynamo.admin.releases import NodeReleases, describe_unsupported
from dynamo.client.errors import AccessDenied
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.frames import NO_TAG, decode_frame, encode_frame, frame_tag
from dynamo.core.base.messages import DENIED, TO_CLIENT, Malformed, Message
from dynamo.net.addresses import Address
from dynamo.net.distances import POLL_MS, Distances, GreetingProbes
from dynamo.net.greeting import security_mechanism
from dynamo.net.key_files import ClientKey
from dynamo.net.resolver import Lookup, is_name, shared_resolver
from dynamo.net.tcp_probe import OPEN, PROBES_MAX, REJECTED, probe_ports

REQ = 1
SMALL_QUERY = "ping"  # unknown to every release, so its response is {} and fits into one packet
STATUS_ROLES = ("metrics", "admin")  # as in `core.cluster.access`, which is slow to import
RELEASE_TIMEOUT_S = 0.4  # for the release of a node that has just responded
RETRY_TIMEOUT_S, RETRY_DELAY_S = 1.0, 0.05  # retry delays after a timeout and after a rejection
# How often a pending host name lookup is polled, and the maximum age of a cached result.
LOOKUP_POLL_MS, LOOKUP_MAX_AGE_MS = 10, 10_000
PROBE_MAX_AGE_MS = 1_000  # of the finding that a node requires an access key
HANDSHAKE_ERRORS = zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
HANDSHAKE_ENDS = (
    HANDSHAKE_ERRORS
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_CLOSED
)
# The outcomes of a handshake. In a mismatch, the node has another server key, or only one side uses
# authentication.
ACCEPTED, UNKNOWN_KEY, MISMATCH = "accepted", "unknown key", "mismatch"
_CLOSED = "closed"  # without a reason, as by a node in a mismatch or by a proxy without a node
_BEST = (ACCEPTED, UNKNOWN_KEY, "", MISMATCH, _CLOSED)


# By process id, so that each fork has its own.
_contexts: dict[int, zmq.Context[zmq.Socket[bytes]]] = {}


def _context() -> zmq.Context[zmq.Socket[bytes]]:
    """Return this process's ZeroMQ context for admin requests. It is never terminated.

    Termination would wait for all its sockets, including one that was created just before a signal
    arrived and is not yet registered for closing.
    """
    mine = os.getpid()
    return _contexts.get(mine) or _contexts.setdefault(mine, zmq.Context())


class Denied(AccessDenied):
    """A node denied the request. The message gives its reason."""


@dataclass
class Pin:
    """Restricts an `AdminTransport` to the first ring that `AdminTransport.ring` returns.

    If only nodes of other rings respond to a later request, it raises `error(their addresses)`.
    """

    error: Callable[[str], Exception]
    tag: bytes = b""


class _Response(NamedTuple):
    """A node's response, the cluster tag of its ring, and its name."""

    message: Message
    tag: bytes
    sender: str = ""


class AdminTransport:
    """Sends requests to nodes by address. It is thread-safe and does not need to be closed."""

    def __init__(self, key: ClientKey | None = None) -> None:
        """`key` is the access key, for nodes that require authentication."""
        self.key = key
        self.pin: Pin | None = None
        self.releases: NodeReleases | None = None
        self._distances = Distances()
        # The nodes that were running but did not respond to their latest request.
        self.ignored_by: set[Address] = set()

    @property
    def _tag(self) -> bytes:
        return b"" if self.pin is None else self.pin.tag

    @overload
    def status[Reply](
        self,
        nodes: Mapping[str, Address],
        what: reports.Query[Reply],
        timeout: float,
        enough: int = 0,
    ) -> dict[str, Reply]: ...

    @overload
    def status(
        self, nodes: Mapping[str, Address], what: str, timeout: float, enough: int = 0
    ) -> dict[str, Any]: ...

    def status(
        self, nodes: Mapping[str, Address], what: str, timeout: float, enough: int = 0
    ) -> dict[str, Any]:
        """Return the STATUS of each node that responds within `timeout` seconds. Raises Denied.

        See `dynamo.core.admin.inspection` for the queries, and `request` for `enough`.
        """
        request = m.Status(req=REQ, timeout_ms=_ms(timeout), what=str(what))
        return self._json(self.request(nodes, request, timeout, enough))

    def status_each[Reply](
        self,
        nodes: Mapping[str, Address],
        queries: Mapping[str, reports.Query[Reply]],
        timeout: float,
    ) -> dict[str, Reply]:
        """Like `status`, with a different query for each node named in `queries`."""
        messages = {
            name: m.Status(req=REQ, timeout_ms=_ms(timeout), what=str(what))
            for name, what in queries.items()
        }
        replies = self.request_each({name: nodes[name] for name in queries}, messages, timeout)
        return cast("dict[str, Reply]", self._json(replies))

    def faults(
        self, blocked: Mapping[str, list[str]], nodes: Mapping[str, Address], timeout: float
    ) -> list[str]:
        """Tell each node which peers to block, and return the names of the nodes that confirmed.

        The request is retried, because a node that was just resumed may have closed the connection,
        and an overloaded node rejects it.
        """
        messages: dict[str, Message] = {
            name: m.Faults(req=REQ, timeout_ms=_ms(timeout), blocked=blocked.get(name, []))
            for name in nodes
        }
        confirmed: list[str] = []
        left, until = dict(nodes), time.monotonic() + timeout
        while left and (left_s := until - time.monotonic()) > 0:
            done = self._json(self.request_each(left, messages, min(RETRY_TIMEOUT_S, left_s)))
            confirmed += done
            left = {name: address for name, address in left.items() if name not in done}
            if left:
                time.sleep(RETRY_DELAY_S)
        return confirmed

    def change(
        self, address: Address, verb: str, body: Mapping[str, Any], timeout: float
    ) -> tuple[bool, dict[str, Any]] | None:
        """Ask one node to change the ring (see `changes`) and return the result.

        A rejection has an "error" field, and may suggest a command in "try". None means that there
        was no response within `timeout` seconds, so the change may have been applied.
        """
        message = m.Change(
            req=REQ, timeout_ms=_ms(timeout), verb=str(verb), body=msgspec.json.encode(body)
        )
        reply = self.request({"": address}, message, timeout).get("")
        if self.releases and (old := self.releases.unsupported.get(address)) and reply is None:
            why = describe_unsupported({old.name: old.version})
            return False, {"error": why, "try": "", "code": "old_version"}
        if reply is None:
            return None
        if isinstance(reply, m.Failed) and reply.code == DENIED:
            raise Denied(reply.text)
        if not isinstance(reply, m.Changed):
            why = f"{address} rejected the request: {_rejection_text(reply)}"
            return False, {"error": why, "try": ""}
        return bool(reply.done), msgspec.json.decode(reply.body, type=dict[str, Any])

    def backup(self, address: Address, into: str, timeout: float) -> tuple[reports.Backup, str]:
        """Ask one node to back itself up to a directory. On failure, return {} and the error."""
        empty = cast(reports.Backup, {})
        request = m.Backup(req=REQ, timeout_ms=_ms(timeout), path=into)
        reply = self.request({"": address}, request, timeout).get("")
        if reply is None:
            return empty, f"no response within {timeout:g} s; the backup may still complete"
        if not isinstance(reply, m.StatusIs):
            return empty, _rejection_text(reply)
        return msgspec.json.decode(
            reply.body,
        ), ""

    def ring(self, nodes: Mapping[str, Address], timeout: float, enough: int = 1) -> dict[str, Any]:
        """Return the RING_IS, with all sites, of the first nodes that respond (see `request`)."""
        responses = self.identify(nodes, timeout, enough)
        if self.pin is not None and not self.pin.tag:
            self.pin.tag = next((response.tag for response in responses.values()), b"")
        rings = {name: x.message for name, x in responses.items() if self._tag in (b"", x.tag)}
        if (releases := self.releases) is None:
            return rings
        if rings and self.key is not None and releases.may_read_status is None:
            responding = {name: nodes[name] for name in rings}
            releases.may_read_status = self._has_metrics_role(responding, timeout)
        unknown = {}
        for name, ring in rings.items():
            if not isinstance(ring, m.RingIs):
                continue
            if ring.older is not None:  # only releases after 0.10.0 send it
                releases.record_supported(nodes[name])
            elif nodes[name] not in releases.supported:
                unknown[name] = nodes[name]
            if 2 * len(ring.locked_out) > len(ring.members):
                unknown |= {x: Address(*at) for x, *at in ring.members if x in ring.locked_out}
        # A node that does not report its release in time is trusted with this one response.
        self.ask_releases(unknown, min(timeout, RELEASE_TIMEOUT_S))
        if any(address in releases.unsupported for address in unknown.values()):
            releases.on_unsupported()
        others = {name: at for name, at in nodes.items() if at not in releases.unsupported}
        return rings if rings.keys() <= others.keys() else self.ring(others, timeout, enough)

    def ask_releases(self, nodes: Mapping[str, Address], timeout: float) -> dict[str, Any]:
        """Update `releases`, and return the replies of the supported nodes by their own names."""
        if (releases := self.releases) is None or not nodes:
            return {}
        request = m.Status(req=REQ, timeout_ms=_ms(timeout), what=releases.query)
        responses = self._exchange(nodes, dict.fromkeys(nodes, request), timeout, 0)
        return {
            x.sender: msgspec.json.decode(x.message.body)
            for x in responses.values()
            if isinstance(x.message, m.StatusIs) and self._tag in (b"", x.tag)
        }

    def _has_metrics_role(self, nodes: Mapping[str, Address], timeout: float) -> bool | None:
        """Ask for the access key's rights, because a node logs every request that it denies."""
        request = m.Status(req=REQ, timeout_ms=_ms(timeout), what=str(reports.RIGHTS))
        for response in self._exchange(nodes, dict.fromkeys(nodes, request), timeout, 1).values():
            if isinstance(response.message, m.StatusIs):
                grants = msgspec.json.decode(response.message.body).get("allow")
                return grants is None or any(role in STATUS_ROLES for role, *_ in grants)
        return None

    def identify(
        self, nodes: Mapping[str, Address], timeout: float, enough: int = 0
    ) -> dict[str, _Response]:
        """Return each node's response to RING, which every client access key may request."""
        request = m.Ring(req=REQ, timeout_ms=_ms(timeout), known_version=0, site=m.ALL_SITES)
        return self._exchange(nodes, dict.fromkeys(nodes, request), timeout, enough)

    def probe(self, nodes: Mapping[str, Address], timeout: float) -> dict[str, str]:
        """Diagnose unresponsive nodes by connecting to their ports (see `tcp_probe`)."""
        addresses = {name: str(address) for name, address in nodes.items()}
        outcomes = probe_ports(addresses, timeout + self._distances.longest_s())
        opened = {name: nodes[name] for name, outcome in outcomes.items() if outcome == OPEN}
        handshakes = self.handshakes(opened, timeout)
        return outcomes | {name: REJECTED for name, x in handshakes.items() if x != ACCEPTED}

    def small_only(self, nodes: Mapping[str, Address], timeout: float) -> list[str]:
        """Return the nodes that respond to a request with a small response, but not a large one.

        The small request comes first, so that a node that has just recovered responds to both.
        """
        small = m.Status(req=REQ, timeout_ms=_ms(timeout), what=SMALL_QUERY)
        running = self.request(nodes, small, timeout)
        passing = {name: nodes[name] for name in running}
        for large in (
            m.Status(req=REQ, timeout_ms=_ms(2 * timeout), what=str(reports.STATUS)),
            m.Ring(req=REQ, timeout_ms=_ms(2 * timeout), known_version=0, site=m.ALL_SITES),
        ):
            passing = {name: nodes[name] for name in self.request(passing, large, 2 * timeout)}
        return [name for name in nodes if name in running and name not in passing]

    def reached_through(self, relay: Address, names: Collection[str], timeout: float) -> list[str]:
        """Return the members that respond to a small request that the node at `relay` forwards."""
        messages = {
            name: m.Status(req=REQ, timeout_ms=_ms(timeout), what=SMALL_QUERY, node=name)
            for name in islice(names, PROBES_MAX)
        }
        replies = self.request_each(dict.fromkeys(messages, relay), messages, timeout)
        return [name for name, x in replies.items() if isinstance(x, m.StatusIs) and x.node == name]

    def handshakes(
        self, nodes: Mapping[str, Address], timeout: float, of_peers: bool = False
    ) -> dict[str, str]:
        """Return ACCEPTED, UNKNOWN_KEY or MISMATCH for each node that ends a handshake.

        A stopped or hung node does not. `of_peers` says that the addresses are peer ports.
        """
        deadline = time.monotonic() + timeout
        left = {name: str(address) for name, address in islice(nodes.items(), PROBES_MAX)}
        places = _resolve(left)
        while left and time.monotonic() < deadline - timeout / 2:
            time.sleep(LOOKUP_POLL_MS / 1000)
            places |= _resolve(left)
        deadline += self._distances.extra_s(places.values())
        servers = self.key.servers if self.key else [""]
        with ExitStack() as opened:
            attempts = {
                name: [self._begin_handshake(opened, place, x, of_peers) for x in servers]
                for name, place in places.items()
                if place
            }
            # During a rotation, one of the two server keys fails on every node.
            outcomes = {
                name: min((self._end_handshake(x, deadline) for x in monitors), key=_BEST.index)
                for name, monitors in attempts.items()
            }
        for name in [name for name, outcome in outcomes.items() if outcome == _CLOSED]:
            left_s = deadline - time.monotonic()
            mechanism = security_mechanism(places[name], left_s) if left_s > 0 else None
            is_mismatch = mechanism != "" if self.key else mechanism == "CURVE"
            outcomes[name] = MISMATCH if is_mismatch else ""
        return {name: outcome for name, outcome in outcomes.items() if outcome}

    def _begin_handshake(
        self, opened: ExitStack, place: str, server: str, of_peers: bool
    ) -> zmq.Socket[bytes]:
        """Connect with one server key, and return the connection's monitor."""
        socket = opened.enter_context(self._socket(place, zmq.PUSH if of_peers else zmq.DEALER))
        endpoint = f"inproc://probe-{os.urandom(8).hex()}"
        monitor = opened.enter_context(socket.get_monitor_socket(HANDSHAKE_ENDS, endpoint))
        opened.callback(socket.disable_monitor)
        if self.key is not None:
            self.key.pair.set_on_socket(socket, server)
        socket.connect(f"tcp://{place}")
        return monitor

    def _end_handshake(self, monitor: zmq.Socket[bytes], deadline: float) -> str:
        """Wait for the outcome of a handshake. Returns "" if it is inconclusive."""
        if not monitor.poll(_ms(deadline - time.monotonic())):
            return ""
        from zmq.utils.monitor import recv_monitor_message  # it imports asyncio

        event = recv_monitor_message(monitor)["event"]
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            return ACCEPTED
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            return UNKNOWN_KEY
        if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            return _CLOSED
        return MISMATCH if event & HANDSHAKE_ERRORS else ""

    def request(
        self, nodes: Mapping[str, Address], message: Message, timeout: float, enough: int = 0
    ) -> dict[str, Any]:
        """Send `message` to all nodes in parallel and collect responses for `timeout` seconds.

        Returns early once `enough` responses have arrived. 0 waits for all nodes.
        """
        return self.request_each(nodes, dict.fromkeys(nodes, message), timeout, enough)

    def request_each(
        self,
        nodes: Mapping[str, Address],
        messages: Mapping[str, Message],
        timeout: float,
        enough: int = 0,
    ) -> dict[str, Message]:
        responses = self._exchange(nodes, messages, timeout, enough)
        if self.releases and any(x in self.releases.unsupported for x in nodes.values()):
            self.releases.on_unsupported()
        return {
            name: response.message
            for name, response in responses.items()
            if not _is_other_node(name, nodes[name], response)
        }

    def _exchange(
        self,
        nodes: Mapping[str, Address],
        messages: Mapping[str, Message],
        timeout: float,
        enough: int,
    ) -> dict[str, _Response]:
        sockets: dict[zmq.Socket[bytes], str] = {}
        left = {name: str(address) for name, address in nodes.items()}  # not connected yet
        responses: dict[str, _Response] = {}
        places: dict[str, str] = {}  # the IP address and port of the others
        poller, began = zmq.Poller(), time.monotonic()
        deadline = began + timeout
        checks = self._release_checks(nodes, messages, timeout)  # sent before `messages`
        unsupported: set[str] = set()
        greetings = GreetingProbes(self._distances)
        try:
            while True:
                for name, place in _resolve(left).items():
                    if place:
                        socket = self._socket(place)
                        sockets[socket], places[name] = name, place
                        self._connect(socket, place)
                        poller.register(socket, zmq.POLLOUT)
                if any(_lookup(address).is_awaited for address in left.values()):
                    deadline = time.monotonic() + timeout
                may_come = len(sockets) + len(left) - len(unsupported)
                extra_s = greetings.poll([x for name, x in places.items() if name not in responses])
                left_ms = int((deadline + extra_s - time.monotonic()) * 1000)
                may_lack_key = self.key is None and greetings.greeted and not (responses or left)
                if may_lack_key and _all_need_key(places.values()):
                    left_ms = 0
                if left_ms <= 0:
                    greetings.give_up()
                    running = [name for name, x in places.items() if x in greetings.greeted]
                    self.ignored_by.update(nodes[name] for name in running)
                    self._forget_releases(nodes[name] for name in checks)
                own = sum(self._tag in (b"", response.tag) for response in responses.values())
                if own >= (enough or may_come) or len(responses) >= may_come or left_ms <= 0:
                    if responses and not own and self.pin is not None:
                        raise self.pin.error(", ".join(sorted(str(nodes[x]) for x in responses)))
                    return responses
                is_polling = left or greetings.needs_polling or may_lack_key
                ready = poller.poll(min(left_ms, POLL_MS) if is_polling else left_ms)
                for socket in [socket for socket, event in ready if event == zmq.POLLOUT]:
                    with suppress(zmq.Again):
                        message = checks.get(sockets[socket]) or messages[sockets[socket]]
                        socket.send(_frame(message, self._tag), zmq.DONTWAIT)
                        poller.modify(socket, zmq.POLLIN)
                for socket, response in _read([x for x, event in ready if event == zmq.POLLIN]):
                    check = checks.pop(name := sockets[socket], None)
                    if check and not self._is_supported(nodes[name], response):
                        unsupported.add(name)
                        del places[name]
                    elif check and check is not messages[name]:
                        poller.modify(socket, zmq.POLLOUT)
                        # A distant node needs the time for a second round trip.
                        deadline = max(deadline, 2 * time.monotonic() - began)
                    else:
                        responses[name] = response
        finally:
            self.ignored_by.difference_update(nodes[name] for name in (*responses, *unsupported))
            greetings.close()
            for socket in sockets:
                socket.close(linger=0)

    def _release_checks(
        self, nodes: Mapping[str, Address], messages: Mapping[str, Message], timeout: float
    ) -> dict[str, Message]:
        """Return the first message to each node whose release must be read from its response."""
        if (releases := self.releases) is None:
            return {}
        checks: dict[str, Message] = {}
        check = m.Status(req=REQ, timeout_ms=_ms(timeout), what=releases.query)
        for name, address in nodes.items():
            message = messages[name]
            query = message.what if isinstance(message, m.Status) else ""
            if query == check.what:
                checks[name] = message
            elif isinstance(message, m.Ring) or query in (SMALL_QUERY, reports.RIGHTS):
                continue  # these must work even if large responses are lost
            elif address not in releases.supported:
                checks[name] = check
        return checks

    def _is_supported(self, address: Address, response: _Response) -> bool:
        """Record a node's release. One that rejects the query also decides on the request."""
        reply = response.message
        if not (self.releases and isinstance(reply, m.StatusIs)):
            return True
        return self.releases.record(address, response.sender, msgspec.json.decode(reply.body))

    def _forget_releases(self, silent: Iterable[Address]) -> None:
        if self.releases:
            for address in silent:
                self.releases.unsupported.pop(address, None)

    def _socket(self, place: str, kind: int = zmq.DEALER) -> zmq.Socket[bytes]:
        socket = _context().socket(kind)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.RECONNECT_IVL, 20)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 200)
        socket.setsockopt(zmq.IPV6, int(place.startswith("[")))
        # Send only once connected, because one of the two connections of a rotation never is.
        socket.setsockopt(zmq.IMMEDIATE, bool(self.key and self.key.other_server))
        return socket

    def _connect(self, socket: zmq.Socket[bytes], place: str) -> None:
        if self.key is None:
            socket.connect(f"tcp://{place}")
        else:
            self.key.connect(socket, place)

    @staticmethod
    def _json(replies: Mapping[str, Message]) -> dict[str, dict[str, Any]]:
        for reply in replies.values():
            if isinstance(reply, m.Failed) and reply.code == DENIED:
                raise Denied(reply.text)
        return {
            name: msgspec.json.decode(reply.body, type=dict[str, Any])
            for name, reply in replies.items()
            if isinstance(reply, m.StatusIs)
        }


def _ms(timeout: float) -> int:
    return max(1, int(timeout * 1000))


def _frame(message: Message, pinned: bytes) -> bytes:
    # Queries have no tag, so that a node of another ring responds, and can be identified.
    tag = pinned if pinned and not isinstance(message, m.Ring | m.Status) else NO_TAG
    # Use a new sender id for each frame, because a frame's age is estimated from its sender's
    # earlier frames.
    return encode_frame(tag, os.urandom(8).hex(), 0, time.monotonic_ns() // 1_000_000, [message])


def _is_other_node(name: str, address: Address, response: _Response) -> bool:
    """Whether another node now has the last address of a node's host name (DNS5)."""
    is_node_name = name != "" and ":" not in name  # seeds are keyed by their addresses
    return is_node_name and is_name(str(address)) and response.sender != name


def _lookup(address: str) -> Lookup:
    return shared_resolver().lookup(address, LOOKUP_MAX_AGE_MS)


def _all_need_key(places: Iterable[str]) -> bool:
    """Return whether the running nodes at these addresses are known to require an access key."""
    lookups = [shared_resolver().lookup(place, PROBE_MAX_AGE_MS, probe=True) for place in places]
    return all(x.done for x in lookups) and {x.needs_key for x in lookups if x.open} == {True}


def _resolve(left: dict[str, str]) -> dict[str, str]:
    """Remove the finished lookups from `left` and return their addresses ("" if not found)."""
    resolved = {}
    for name, address in list(left.items()):
        place, done = address, True
        if is_name(address):
            lookup = _lookup(address)
            place, done = lookup.address, lookup.done
        if place or done:
            resolved[name] = place
            del left[name]
    return resolved


def _rejection_text(reply: Message) -> str:
    return reply.text if isinstance(reply, m.Failed) else "unexpected response"


def _read(ready: list[zmq.Socket[bytes]]) -> Iterator[tuple[zmq.Socket[bytes], _Response]]:
    for socket in ready:
        frame = socket.recv()
        try:
            sender, *_, replies = decode_frame(frame, b"", TO_CLIENT)
        except Malformed:
            continue
        tag = frame_tag(frame)
        if replies and isinstance(replies[0], m.OtherRing):
            tag = replies.pop(0).tag
        if replies and isinstance(replies[0], m.Answer) and replies[0].req == REQ:
            yield socket, _Response(replies[0], tag, sender)
