"""Checks whether a node that is restored into its own ring is already running at another address.

The restored node would be a duplicate (see `duplicates`). It would also have the addresses of the
running ring and pass them on to its clients, whose writes would then reach that ring.

The check connects to the addresses in the backup and in the configuration file, and then to those
that the responding nodes have for this one. It ignores nodes with another secret, because neither
the restored node nor its clients can communicate with them.

With authentication, a node's key opens only peer ports, which send no responses. A handshake there
shows that a node of the ring is running, but its name can be requested only with a client's key.
"""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from typing import NamedTuple

from dynamo.admin.transport import ACCEPTED, UNKNOWN_KEY, AdminTransport
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import Member
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey, KeyPair
from dynamo.operations.backups.restore import has_moved
from dynamo.operations.backups.restore_access import (
    PEERS_MAX,
    client_keys,
    items_of,
    ring_rows,
    secret_for,
)
from dynamo.server.config import Settings, identity_of
from dynamo.server.security.keyring import PEER, RingSecret, server_keys

TIMEOUT_S = 2.0  # for each round of connections, which are made in parallel
KEYS_MAX = 3  # client keys to try
NEEDS_KEY = "set DYNAMO_KEY to a client key file of that ring"


class DuplicateFindings(NamedTuple):
    """Where the node is running, and what could not be checked. Each is a sentence, or ""."""

    running: str = ""
    note: str = ""


def check_duplicates(backup: Path, settings: Settings, file: Path) -> DuplicateFindings:
    """Look for the running node. `file` is the configuration file of the restored one."""
    secret, name = secret_for(backup, settings), settings.name
    saved = {x: Member(x, *record[1:]) for x, record in items_of(ring_rows(backup), "n").items()}
    original = saved.pop(name, None)
    others = [*islice(saved.values(), PEERS_MAX), *settings.members[:PEERS_MAX]]
    nodes = [x for x in others if x.name != name]
    if original is not None and _client(original) != _client(settings.me):
        nodes.append(original)
    transport: AdminTransport | None = AdminTransport()
    if settings.key is not None:
        nodes = _with_open_peer_port(nodes, settings.key, secret)
        transport = _client_transport(nodes, secret, file)
    if transport is None:
        return _check_without_names(nodes, original, settings)
    tag = identity_of(settings.cluster.name, secret).tag
    if address := _find_node(transport, {*map(_client, nodes)}, tag, settings.me):
        return DuplicateFindings(running=f"{name} is running at {address}")
    if original is None and has_moved(backup, settings):
        return DuplicateFindings(
            note=f"the address of {name} in the backup is unreadable: check that it is not running"
        )
    return DuplicateFindings()


def _client(node: Member) -> Address:
    return Address(node.host, node.client_port)


def _peer(node: Member) -> Address:
    return Address(node.host, node.peer_port)


def _find_node(
    transport: AdminTransport, addresses: set[Address], tag: bytes, me: Member
) -> Address | None:
    """Return another address at which a node of the ring `tag` responds under this node's name."""
    asked = {_client(me)}
    for _ in range(2):  # the given addresses, then those that the responses have for this node
        nodes = {str(address): address for address in sorted(addresses - asked)}
        asked |= addresses
        # A request waits for its timeout even if the port is closed, but a handshake does not.
        outcomes = transport.handshakes(nodes, TIMEOUT_S)
        listening = {x: nodes[x] for x, outcome in outcomes.items() if outcome == ACCEPTED}
        for label, response in transport.identify(listening, TIMEOUT_S).items():
            if response.tag != tag:
                continue
            if response.sender == me.name:
                return nodes[label]
            if isinstance(response.message, m.RingIs):
                members = response.message.members
                addresses |= {Address(host, port) for x, host, port in members if x == me.name}
    return None


def _with_open_peer_port(nodes: list[Member], key: KeyPair, secret: RingSecret) -> list[Member]:
    """Return the nodes at whose peer address a process with the ring's secret is listening."""
    transport = AdminTransport(ClientKey("", key, *server_keys(secret.keys(), PEER)))
    addresses = {str(address): address for address in map(_peer, nodes)}
    outcomes = transport.handshakes(addresses, TIMEOUT_S, of_peers=True)
    return [x for x in nodes if outcomes.get(str(_peer(x))) in (ACCEPTED, UNKNOWN_KEY)]


def _client_transport(nodes: list[Member], secret: RingSecret, file: Path) -> AdminTransport | None:
    """Return a transport with a client key that one of the nodes accepts, if there is one."""
    servers = {*server_keys(secret.keys())}
    keys = [key for key in client_keys(file).values() if servers.intersection(key.servers)]
    addresses = {str(address): address for address in map(_client, nodes)}
    for key in keys[::-1][:KEYS_MAX]:  # the caller's own key is the last
        transport = AdminTransport(key)
        if ACCEPTED in transport.handshakes(addresses, TIMEOUT_S).values():
            return transport
    return None


def _check_without_names(
    listening: list[Member], original: Member | None, settings: Settings
) -> DuplicateFindings:
    """Draw conclusions from nothing but the addresses at which nodes of the ring are listening."""
    name = settings.name
    if not listening or (original is not None and _client(original) == _client(settings.me)):
        return DuplicateFindings()
    configured = {_peer(node) for node in settings.members if node.name != name}
    if original is not None and original in listening and _peer(original) not in configured:
        return DuplicateFindings(
            running=f"a node of this ring is running at {_client(original)}, where {name} was at "
            f"the time of the backup (if it is another node, {NEEDS_KEY} to identify it)"
        )
    if all(_peer(node) in configured for node in listening):
        return DuplicateFindings()
    return DuplicateFindings(
        note=f"nodes of the original ring are running, and {name} may be one of them if its "
        f"address has changed since the backup. To check that, {NEEDS_KEY}"
    )
