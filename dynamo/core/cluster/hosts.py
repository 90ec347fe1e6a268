"""Finds replicas that share a host, for `dynamo doctor` and `dynamo cluster plan`.

A host is the host name or IP address that a node advertises. Names are not resolved, so a machine
that is listed both by name and by address counts as two hosts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

ZONE_CHARS_MAX = 64  # as in `items`, which is slow to import
SEEDS_SHOWN = 3
SEPARATION_DOCS = "`dynamo docs deploy#separate-replicas-that-share-a-host`"


class SharedHosts(NamedTuple):
    """The problem, the steps that solve it, and the nodes that hold such replicas."""

    problem: str
    fix: str
    nodes: tuple[str, ...]


def host_zone(host: str) -> str:
    """Return the zone that is named after a host. It is the same for every spelling of the name."""
    name = host.lower().removesuffix(".")
    if len(name) > ZONE_CHARS_MAX:
        digest = blake2b(name.encode(), digest_size=4).hexdigest()
        return f"{name[: ZONE_CHARS_MAX - len(digest) - 1]}-{digest}"
    return "127.0.0.1" if name == "localhost" else name


def find_shared_hosts(
    table: Sequence[Sequence[str]], peers: Mapping[str, str], zones: Mapping[str, str]
) -> SharedHosts | None:
    """Examine one site, given each member's peer address and zone.

    A site on a single host is for development, and is not reported. If two nodes have the same
    address, one record is outdated, as when a new pod gets the address of one that is down.
    """
    name_at = {peer: name for name, peer in peers.items()}
    hosts = {name: host_zone(peer.rpartition(":")[0]) for peer, name in name_at.items()}
    seeds = {hosts[name]: peer for peer, name in reversed(name_at.items())}
    if len(seeds) < 2:
        return None
    counts = [Counter(hosts[name] for name in owners if name in hosts) for owners in table]
    most = [max(count.values(), default=0) for count in counts]
    if not (shared := sum(count > 1 for count in most)):
        return None
    replicas = max(map(len, table))
    problem = f"two or more replicas share a host in {shared:,} of {len(table):,} partitions"
    if replicas > 2 and (alone := most.count(replicas)):
        problem += f", and all {replicas} in {alone:,}"
    steps = []
    has_split_host = len({(host, zones[name]) for name, host in hosts.items()}) > len(seeds)
    if has_split_host or len({zones[name] for name in hosts}) < min(replicas, len(seeds)):
        name, host = next(iter(hosts.items()))
        listed = ", ".join(f'"{seeds[x]}"' for x in sorted(seeds)[:SEEDS_SHOWN])
        steps += [
            "make each host a zone: in every node's configuration, set zone in [node] to its "
            f'host, such as zone = "{host}" for {name}',
            f"replace any [[members]] with seeds = [{listed}] in [cluster]",
            "restart the nodes one at a time",
        ]
    if (missing := replicas - len(seeds)) > 0:
        steps.append(f"add nodes on {missing} more host{'s' if missing > 1 else ''}")
    steps.append(f"run dynamo cluster plan, then dynamo cluster commit. See {SEPARATION_DOCS}")
    nodes = {
        name: None
        for owners, count in zip(table, counts, strict=True)
        for name in owners
        if count[hosts.get(name, "")] > 1
    }
    return SharedHosts(problem, "; ".join(steps), tuple(name for name in hosts if name in nodes))
