"""Assigns names and ports to the nodes of generated configuration files."""

from __future__ import annotations

from pathlib import Path

from dynamo.core.cluster.hosts import host_zone
from dynamo.server.security.initial_keys import is_loopback

HOST = "127.0.0.1"
DEFAULT_PORT, DEFAULT_PEER_PORT = 7001, 7101

MemberAddresses = dict[str, str]  # name, client and peer of a node
Files = dict[Path, MemberAddresses]


class PlacementError(Exception):
    """The given hosts and ports do not provide each node with its own addresses."""


def new_members(
    hosts: list[str], number: int, client_port: int, peer_port: int
) -> list[MemberAddresses]:
    """Number nodes from `number`, assigning consecutive ports on each host."""
    ranks = host_ranks(hosts)
    if abs(client_port - peer_port) <= max(ranks):
        raise PlacementError(
            f"{len(hosts)} client ports starting at {client_port} overlap {len(hosts)} peer ports "
            f"starting at {peer_port}: choose ports further apart"
        )
    return [
        {
            "name": f"n{number + at}",
            "client": f"{host}:{client_port + ranks[at]}",
            "peer": f"{host}:{peer_port + ranks[at]}",
        }
        for at, host in enumerate(hosts)
    ]


def host_ranks(hosts: list[str]) -> list[int]:
    """Count the earlier occurrences of each host, in any spelling."""
    names = [host_zone(host) for host in hosts]
    return [names[:at].count(name) for at, name in enumerate(names)]


def host_of(address: object) -> str:
    return str(address).rpartition(":")[0]


def is_local_host(host: str) -> bool:
    """Whether only this machine can reach a host."""
    return host == "localhost" or is_loopback(host)


def port_of(address: object) -> str:
    return str(address).rpartition(":")[2][:5]
