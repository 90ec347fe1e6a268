"""Checks whether a node that has no process on this machine is running on another one."""

from __future__ import annotations

from dynamo.admin.connection import AdminConnection
from dynamo.admin.transport import ACCEPTED, UNKNOWN_KEY, AdminTransport
from dynamo.cli.common.nearby import is_free
from dynamo.client.errors import ConfigurationError
from dynamo.net.key_files import ClientKey
from dynamo.net.tcp_probe import OPEN, probe_ports
from dynamo.server.config import AUTO, Settings
from dynamo.server.security.keyring import PEER, server_keys

TIMEOUT_S = 2.0


def has_local_address(settings: Settings) -> bool:
    """Whether the address that a node advertises belongs to this machine."""
    return settings.client.host == AUTO or is_free(0, settings.client.host)


def is_serving(connection: AdminConnection, settings: Settings) -> bool:
    """Whether the node is serving at its address.

    A process that cannot be identified is assumed to be the node if it is on another machine. On
    this one, it is more likely to be another ring or program that uses the same port.
    """
    if settings.client.host == AUTO:
        return False
    name, is_local = settings.name, has_local_address(settings)
    transport = AdminTransport(_client_key(connection) if settings.key else None)
    node = {name: settings.client}
    is_accepted = transport.handshakes(node, TIMEOUT_S).get(name) == ACCEPTED
    if is_accepted and (response := transport.identify(node, TIMEOUT_S).get(name)):
        tag = settings.cluster.tag
        is_same_ring = response.tag == tag if settings.cluster.secret else not is_local
        return response.sender == name and is_same_ring
    if is_local:
        return _peer_port_has_secret(settings)
    return probe_ports({name: str(settings.client)}, TIMEOUT_S).get(name) == OPEN


def _client_key(connection: AdminConnection) -> ClientKey | None:
    """Return the caller's access key. An invalid one is no error if there is nothing to stop."""
    try:
        return connection.transport.key
    except ConfigurationError:
        return None


def _peer_port_has_secret(settings: Settings) -> bool:
    """Whether a process with the ring's secret is at the peer address. It needs no client key."""
    if settings.key is None or not settings.cluster.secret:
        return False
    key = ClientKey("", settings.key, *server_keys(settings.ring_secret.keys(), PEER))
    outcomes = AdminTransport(key).handshakes({"": settings.peer}, TIMEOUT_S, of_peers=True)
    return outcomes.get("") in (ACCEPTED, UNKNOWN_KEY)
