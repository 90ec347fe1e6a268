"""Chooses the zones of the nodes in `dynamo config init`, so that a host is a failure domain."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from dynamo.core.cluster.hosts import SEPARATION_DOCS, host_zone
from dynamo.core.cluster.ring import Member


def initial_zones(hosts: Sequence[str]) -> list[str]:
    """Return the zone of each node of a new ring: its host's, if there are several that repeat."""
    zones = [host_zone(host) for host in hosts]
    return zones if 1 < len({*zones}) < len(zones) else [""] * len(zones)


def joining_zone(host: str, nodes: Sequence[Member]) -> str:
    """Return the zone of a node that joins `nodes`.

    It shares the zone of the other nodes on its host. A new host is a zone only if most hosts are,
    because a node that is alone in a zone, beside nodes without one, would store every partition.
    """
    zone = host_zone(host)
    on_host = {node.zone for node in nodes if host_zone(node.host) == zone}
    if on_host:
        return on_host.pop() if len(on_host) == 1 else zone if zone in on_host else ""
    with_host_zone = sum(node.zone == host_zone(node.host) for node in nodes)
    return zone if 2 * with_host_zone > len(nodes) else ""


def layout_warnings(nodes: Sequence[Member], n: int) -> list[str]:
    """Describe the risks of a new ring that has several nodes on a host."""
    counts = Counter(host_zone(node.host) for node in nodes)
    if not 1 < len(counts) < len(nodes):
        return []
    if len(counts) < n:
        return [
            f"{n} replicas share {len(counts)} hosts, so the loss of one host can lose "
            f"acknowledged writes. Use at least {n} hosts."
        ]
    if not all(node.zone for node in nodes):
        return [
            "the ring keeps the zones of its previous files, so replicas may share a host. See "
            f"{SEPARATION_DOCS}."
        ]
    (largest, most), *_, (smallest, least) = counts.most_common()
    if most * n > len(nodes):
        return [
            f"{largest} has {most} nodes and {smallest} has {least}, but a host stores at most "
            "one replica of each key. Nodes on the smaller hosts will store more data."
        ]
    return []
