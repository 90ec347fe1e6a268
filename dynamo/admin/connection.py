"""`AdminConnection`: locates a ring's nodes from a URL, and sends them requests.

Sockets and the client are imported on first use, so that a command that needs neither starts
quickly.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo.admin import suggest
from dynamo.admin.consequences import Risk, refuse_or_log
from dynamo.admin.errors import Refused
from dynamo.admin.releases import (
    NodeReleases,
    UnsupportedNode,
    describe_unsupported,
    upgrade_routes,
)
from dynamo.client.errors import (
    ClientClosed,
    ConfigurationError,
    ConnectionFailed,
    DynamoError,
    WrongRing,
)
from dynamo.client.formatting import join_words, natural_order
from dynamo.client.missing_key import KEY_HINT, KEY_REQUIRED
from dynamo.core.base import reports
from dynamo.net.addresses import Address

if TYPE_CHECKING:
    from dynamo.admin.transport import AdminTransport, Pin
    from dynamo.client.api.blocking import Client
    from dynamo.client.options import Options
    from dynamo.client.protocol.ring_identity import RingId
    from dynamo.core.base.messages import RingIs, Site

# The default timeout for node queries.
QUERY_TIMEOUT_S = 2.0
# The initial timeout. Only nodes that are not reported down are given longer.
FIRST_ROUND_S = 0.4
SMALL_TIMEOUT_S = 0.5  # for a small request to a node that did not respond
RECOUNT_S = 5.0  # how long a ring counts as supported, although some of its nodes are not
HANDSHAKE_WITH = "the handshake with"  # how the error for a rejected access key begins
DNS_HINT = "DNS has no address for {}: check the host names and the name servers. "
DROPPED_HINT = (
    "Connection attempts time out: the machine is down, a firewall drops them, or the node is "
    'short of file descriptors and has logged "too many connections". '
)
HUNG_HINT = (
    "The port at {} is open, but even a small request gets no response: the process is starting, "
    "paused or hung, or the port is that of a tunnel or proxy. "
)
SMALL_ONLY_CAUSE = "the path to this machine probably drops large packets, because of a wrong MTU"
SMALL_ONLY_FIX = (
    "lower the MTU of this machine's VPN, tunnel or network interface, or run this command on a "
    "node's machine. On a slow link, retry with a longer --timeout"
)


class Topology(NamedTuple):
    """One node's view of the ring. `owners[partition]` is a partition's preference list.

    `sites` are oldest first, and empty from a node of 0.10.0 that has yet to meet a member. With
    several, `n` is that of the oldest, and quorums must be counted in `of_site`.
    """

    cluster: str
    version: int
    n: int
    partitions: int
    r: int
    w: int
    nodes: dict[str, Address]
    owners: list[tuple[str, ...]]
    sites: tuple[Site, ...] = ()
    ring_id: tuple[int, ...] | None = None  # see `lineage`; None if the node did not report it

    @classmethod
    def of(cls, ring: RingIs) -> Topology:
        """Return the topology in a response that lists every site."""
        from dynamo.client.calls.converged import unpack_owners

        nodes = {name: Address(host, port) for name, host, port in ring.members}
        shares = unpack_owners(ring.owners, list(nodes))
        nodes = {name: nodes[name] for name in sorted(nodes, key=natural_order)}
        settings = ring.cluster, ring.version, ring.n, ring.partitions, ring.r, ring.w
        return cls(*settings, nodes, shares, tuple(ring.sites), ring.ring_id)

    @property
    def is_multi_site(self) -> bool:
        return len(self.sites) > 1

    def site_of(self, name: str) -> str:
        """Return a member's site, or "" if it is unknown."""
        return next((site.name for site in self.sites if name in site.nodes), "")

    def of_site(self, site: Site) -> Topology:
        """Return one site's nodes and replicas as a ring. A partition may have no replica there."""
        if not self.is_multi_site:
            return self
        nodes = {name: address for name, address in self.nodes.items() if name in site.nodes}
        owners = [tuple(name for name in names if name in nodes) for names in self.owners]
        n = min(site.n, len(nodes)) or max(map(len, owners))
        return self._replace(n=n, nodes=nodes, owners=owners, sites=(site,))


class UnsupportedRing(Refused):
    """Most responding members run an unsupported release. `statuses` are those of the others."""

    ring: Topology
    unsupported: dict[str, UnsupportedNode]
    statuses: dict[str, reports.Status]


class AdminConnection:
    """The connection to one ring. It stays with the first ring that responds."""

    def __init__(self, url: str | None, timeout: float | None, key: str | None = None) -> None:
        self.url = url
        self.timeout = timeout
        self.key = key  # the access key file, if it overrides the URL and DYNAMO_KEY
        self.server_keys: list[str] = []  # if set, they override those in the key file
        self.was_url_empty = False  # the caller passed "", so `url` may be that of another ring
        self._key_file = ""
        self._closed = False
        self._open = ExitStack()
        self._known: dict[str, Address] = {}  # members, as the ring was last seen
        self._transport: AdminTransport | None = None
        self._pin: Pin | None = None
        self._ignored_by: set[Address] = set()  # shared with the transport
        self._diagnosed: set[Address] = set()  # those that `small_only` has examined
        self._ring_id: RingId | None = None  # the first ring that responded
        self._releases = NodeReleases(self._refuse_unsupported_ring)  # shared with the transport
        self._recount_at = 0.0

    def close(self) -> None:
        """Close the clients that `client` has returned, and reject further requests."""
        self._closed = True
        self._open.close()

    def _check_open(self) -> None:
        if self._closed:
            raise ClientClosed("the admin client is closed")

    def suggestions(self) -> AbstractContextManager[None]:
        """Return a context in which suggested commands name this ring and its access key."""
        return suggest.targeting(self.url, self.key)

    def accept_risk(self, risk: Risk) -> None:
        """Tell the caller of a risk, or raise Refused to cancel the operation."""
        refuse_or_log(risk)

    def resolved_url(self) -> str | None:
        """Return the URL to pass to a client. A subclass may accept other forms of `url`."""
        return self.url

    def options(self, **options: Any) -> Options:
        """Resolve and validate the connection options."""
        from dynamo.client.options import resolve

        return resolve(self.resolved_url(), os.environ, {"key": self.key} | options)

    def client(self, **options: Any) -> Client:
        """A client of the ring, closed with this connection. It never switches rings."""
        from dynamo.client.api.blocking import connect
        from dynamo.net.resolver import await_any_address

        self._check_open()
        self._locate()
        url = self.resolved_url()
        options = {"timeout": self.timeout, "key": self.key, "slow_call": 0} | options
        await_any_address(self.options().seeds)
        client = self._open.enter_context(connect(url, switch_ring=False, **options))
        if self._ring_id is not None:
            client._driver.engine.discovery.ring_id = self._ring_id
        return client

    @property
    def transport(self) -> AdminTransport:
        """The client for administrative requests to individual nodes."""
        from dynamo.admin.transport import AdminTransport, Pin
        from dynamo.client.access_key import key_path, read_key

        self._check_open()
        if self._transport is None:
            self._key_file = key_path(self.options().key)
            self._transport = AdminTransport(read_key(self.options().key))
            tag = b"" if self._ring_id is None else self._ring_id.tag
            self._transport.pin = self._pin = Pin(_wrong_ring, tag)
            self._transport.ignored_by = self._ignored_by
            self._transport.releases = self._releases
        elif self._key_file:  # a rotation of the ring's secret changes it
            with suppress(ConfigurationError):
                self._transport.key = read_key(self._key_file)
        if self.server_keys and (key := self._transport.key):
            server, *other = self.server_keys
            self._transport.key = replace(key, server=server, other_server="".join(other))
        return self._transport

    @property
    def query_timeout(self) -> float:
        """The timeout for node queries, in seconds."""
        return self.timeout if self.timeout is not None else QUERY_TIMEOUT_S

    @property
    def first_timeout(self) -> float:
        """The timeout for a first attempt, and for nodes that are reported down, in seconds."""
        return min(FIRST_ROUND_S, self.query_timeout)

    def ring(self) -> Topology:
        """Fetch the ring from the first seed that responds.

        The result is not cached, because nodes may be replaced while a caller waits.
        """
        from dynamo.client.protocol.ring_identity import RingId

        seeds = self.seeds()
        responses = self.transport.ring(seeds, self.query_timeout) or self.transport.ring(
            self._known, self.query_timeout
        )
        if not responses and self._ring_id is None and self._locate(silent=True):
            responses = self.transport.ring(self.seeds(), self.query_timeout)
        if not responses:
            raise self.unreachable(seeds)
        ring = next(iter(responses.values()))
        if self._pin is not None and self._pin.tag:
            self._ring_id = RingId(ring.cluster, self._pin.tag)
        if not _is_complete(ring):
            ring = self._complete_ring(seeds | self._known)
        topology = Topology.of(ring)
        self._known = dict(topology.nodes)
        return topology

    def _complete_ring(self, nodes: dict[str, Address]) -> RingIs:
        """Ask all these nodes, because the first to respond has not received the ring yet."""
        views = self.transport.status(nodes, reports.MEMBERS, self.query_timeout)
        for name in views:
            ring: RingIs | None = self.transport.ring({name: nodes[name]}, self.query_timeout).get(
                name
            )
            if ring is not None and _is_complete(ring):
                return ring
        reasons = {name: view["closed"] for name, view in views.items()}
        # After its first sentence, the reason of each empty node has the same advice.
        parts = [reasons[name].partition(". ") for name in sorted(reasons, key=natural_order)]
        causes = "; ".join(cause for cause, _, _ in parts) or "the nodes are starting"
        raise ConnectionFailed(
            f"no ring is available yet: {causes}",
            reasons,
            hint=next((text for *_, text in parts if text), "Check the nodes' logs and seeds"),
        )

    def _refuse_unsupported_ring(self) -> None:
        """Raise UnsupportedRing if most responding members run an unsupported release."""
        if time.monotonic() < self._recount_at:
            return
        from dynamo.core.base.messages import RingIs

        transport, unsupported = self.transport, self._releases.unsupported
        sources = {str(address): address for address in unsupported.copy()}
        responses = transport.identify(sources, self.query_timeout, 1).values()
        if not (rings := [x.message for x in responses if isinstance(x.message, RingIs)]):
            return
        ring = Topology.of(rings[0])
        members = self._known or ring.nodes  # an unsupported node may have missed ring changes
        asked = {str(x): x for x in members.values()} | self.seeds()
        for timeout in (self.first_timeout, self.query_timeout):
            replies = transport.ask_releases(asked, timeout)
            old = {x.name: x for x in unsupported.copy().values() if x.name in members}
            if len(old) <= len(replies.keys() & members.keys()):
                self._known, self._recount_at = dict(members), time.monotonic() + RECOUNT_S
                return
            if 2 * len(old) > len(members):  # whatever the silent members run
                break
        self.mark_reported()
        text = describe_unsupported({name: node.version for name, node in old.items()})
        error = UnsupportedRing(text, hint=f"Either {upgrade_routes()}", code="old_version")
        error.ring, error.unsupported = ring, old
        error.statuses = {x: replies[x] for x in ring.nodes if "version" in replies.get(x, ())}
        raise error

    def unsupported(self, nodes: Mapping[str, Address]) -> dict[str, UnsupportedNode]:
        """Of nodes that did not respond, return those that run an unsupported release."""
        known = self._releases.unsupported.copy()
        return {name: known[address] for name, address in nodes.items() if address in known}

    def mark_reported(self) -> None:
        """Leave the unsupported nodes out of `unreported_cause`."""
        self._diagnosed.update(self._releases.unsupported.copy())

    def _unsupported_error(self, nodes: Mapping[str, Address], hint: str = "") -> Refused | None:
        if not (versions := {x.name: x.version for x in self.unsupported(nodes).values()}):
            return None
        self._diagnosed.update(nodes[name] for name in self.unsupported(nodes))
        return Refused(describe_unsupported(versions), hint=hint or None, code="old_version")

    def seeds(self) -> dict[str, Address]:
        """The nodes that the URL names, each by its address."""

        self._locate()
        addresses = {}
        for seed in self.options().seeds:
            host, _, port = seed.rpartition(":")
            addresses[seed] = Address(host, int(port))
        return addresses

    def unreachable(self, names: Iterable[str]) -> ConnectionFailed | Refused:
        """Build the error to raise when none of these nodes responded."""
        from dynamo.admin.node_advice import START, node_advice
        from dynamo.net.launch import Launch
        from dynamo.net.tcp_probe import NO_RESPONSE, OPEN, UNRESOLVED

        names = list(names)
        if refusal := self._unsupported_error(self._addresses_of(names)):
            return refusal
        if rejection := self._rejection(names):
            return rejection
        if error := self._small_only_error(self._addresses_of(names)):
            return error
        silent = f"no response within {self.query_timeout:g} s"
        probes = self.transport.probe(self._addresses_of(names), self.first_timeout)
        causes = DROPPED_HINT if NO_RESPONSE in probes.values() else ""
        if hung := [name for name in names if probes.get(name) == OPEN]:
            causes += HUNG_HINT.format(", ".join(hung))
        if unresolved := [name for name in names if probes.get(name) == UNRESOLVED]:
            causes += DNS_HINT.format(", ".join(unresolved))
        return ConnectionFailed(
            f"no node reachable at {', '.join(names)} ({silent})",
            dict.fromkeys(names, silent),
            hint=f"{causes}Specify another address with --url or DYNAMO_URL, or "
            f"{node_advice(START, 'a node', Launch())}",
        )

    def _addresses_of(self, names: list[str]) -> dict[str, Address]:
        known = self.seeds() | self._known | {str(x): x for x in self._known.values()}
        return {name: known[name] for name in names if name in known}

    def _rejection(self, names: list[str]) -> ConnectionFailed | None:
        """Return the error for nodes that are running, if some fail the key's handshake."""
        failures = self._failed_handshakes(self._addresses_of(names))
        if not failures:
            return None
        reason, hint = next(iter(failures.values()))
        failed = [name for name, failure in failures.items() if failure[0] == reason]
        return ConnectionFailed(
            f"{HANDSHAKE_WITH} {', '.join(failed)} failed: {reason}",
            dict.fromkeys(names, "no response") | {name: x[0] for name, x in failures.items()},
            hint=hint,
        )

    def rejection(self, names: Iterable[str] | None = None) -> ConnectionFailed | None:
        """Return the error for members that did not respond because their handshake fails."""
        names = self._known if names is None else names
        suspects = [name for name in names if self._known.get(name) in self._ignored_by]
        return self._rejection(suspects) if suspects else None

    def explained(self, name: str, text: str) -> str:
        """Add the cause to a text about a member's silence, if that is known."""
        if refusal := self._unsupported_error(self._addresses_of([name])):
            return f"{text}: {refusal}"
        if error := self.rejection([name]):
            return f"{text}: the handshake failed, as {error.seeds[name]}"
        if self.small_only(self._addresses_of([name])):
            return f"{text}. {describe_small_only([name])}: {SMALL_ONLY_CAUSE}"
        return text

    def small_only(self, nodes: Mapping[str, Address]) -> list[str]:
        """Of nodes that did not respond, return those whose small responses do arrive."""
        running = {name: address for name, address in nodes.items() if address in self._ignored_by}
        self._diagnosed.update(running.values())
        timeout = min(SMALL_TIMEOUT_S, self.query_timeout)
        return self.transport.small_only(running, timeout) if running else []

    def unreported_cause(self) -> DynamoError | None:
        """Return why running members did not respond, for a command that has not said so."""
        members = {name: at for name, at in self._known.items() if at not in self._diagnosed}
        old = {str(at): at for at in self._releases.unsupported.copy() if at not in self._diagnosed}
        return (
            self._unsupported_error(old, "Such nodes count as down")
            or self.rejection()
            or self._small_only_error(members)
        )

    def _small_only_error(self, nodes: Mapping[str, Address]) -> ConnectionFailed | None:
        if not (names := self.small_only(nodes)):
            return None
        return ConnectionFailed(
            f"{describe_small_only(names)}: {SMALL_ONLY_CAUSE}",
            dict.fromkeys(nodes, "no response")
            | dict.fromkeys(names, "responds only to small requests"),
            hint=SMALL_ONLY_FIX[0].upper() + SMALL_ONLY_FIX[1:],
        )

    def _failed_handshakes(self, nodes: Mapping[str, Address]) -> dict[str, tuple[str, str]]:
        """Return a reason and a hint for each node that fails the handshake."""
        from dynamo.admin.transport import ACCEPTED

        outcomes = self.transport.handshakes(nodes, self.query_timeout / 2)
        key = self._key_file or ("the key file" if self.transport.key else "")
        return {name: _diagnosis(x, key) for name, x in outcomes.items() if x != ACCEPTED}

    def nodes(self) -> dict[str, Address]:
        """All members, as any node of the URL knows them."""
        return self.ring().nodes

    def reported_down(self, nodes: Mapping[str, Address]) -> set[str]:
        """The members that the first node to respond considers down, if it reaches a majority."""
        rings = self.transport.ring(nodes, self.first_timeout).values()
        return {name for ring in rings for name in ring.down if name in nodes}

    def query[Reply](
        self, what: reports.Query[Reply], nodes: Mapping[str, Address] | None = None
    ) -> dict[str, Reply]:
        """Send a status query to all members, and return the responses that arrive in time.

        Nodes that are reported down get a short timeout. Pass `nodes` if the members are known.
        """
        nodes = nodes or self.nodes()
        down = self.reported_down(nodes)
        up = {name: address for name, address in nodes.items() if name not in down}
        replies = self.transport.status(up, what, self.query_timeout)
        return replies | self.transport.status(
            {x: nodes[x] for x in down}, what, self.first_timeout
        )

    def _locate(self, silent: bool = False) -> bool:
        """Let a subclass choose `url` if there is none, and return whether it did.

        `silent` means that the default port is open but did not respond.
        """
        return False


def describe_small_only(names: Sequence[str]) -> str:
    return f"{join_words(names)} {'respond' if names[1:] else 'responds'} only to small requests"


def _diagnosis(outcome: str, key_file: str) -> tuple[str, str]:
    """Return the reason for a failed handshake, and a hint."""
    from dynamo.admin.transport import UNKNOWN_KEY

    if not key_file:
        return f"{KEY_REQUIRED}, or this is not a node's client port", KEY_HINT
    if outcome == UNKNOWN_KEY:
        return (
            f"the ring does not know the access key in {key_file}",
            "It was revoked or replaced, or issued after the backup from which the ring was "
            "restored. With an admin key that the ring knows, issue another: `dynamo keys new`",
        )
    return (
        f"the server key in {key_file} does not match the ring's secret",
        "Check that the key is for this ring, and that the ring uses authentication. If the key "
        "file missed a rotation, update it from the current secret file: "
        f"{suggest.command('keys update', 'SECRET', key_file)}. If the ring was restored from a "
        "backup that predates a rotation, stop the nodes and give each the current secret file; if "
        "that is lost, run `dynamo keys renew SECRET KEY...`",
    )


def is_rejection(error: BaseException) -> bool:
    """Whether an error of `AdminConnection.unreachable` reports a failed handshake."""
    return str(error).startswith(HANDSHAKE_WITH)


def _wrong_ring(addresses: str) -> Exception:
    return WrongRing(
        f"another ring responds at {addresses}: the ring may have been recreated since it was "
        "first contacted",
        hint="Check the addresses. To use the other ring, connect again",
    )


def _is_complete(ring: RingIs) -> bool:
    """Whether every partition has replicas."""
    from dynamo.client.calls.converged import unpack_owners

    return all(unpack_owners(ring.owners, [name for name, *_ in ring.members]))
