"""Turns a copy of a ring into an independent ring with the same data at new addresses.

Everything that determines data placement is kept: ownership records, goals, tombstone collection
marks, ballots, bucket properties, sites and their replication factors. Members and addresses come
from the new configuration files, as at bootstrap. Boot records, access keys and planned changes
belong to the original ring and are dropped. The copy gets its own ring id.

Ownership is recorded by node name, so the copy must have exactly the same node names.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from dynamo.core.base.config import DEFAULT_SITE, Config
from dynamo.core.base.spaces import SITES_IN_USE
from dynamo.core.cluster import fixed_settings, lineage
from dynamo.core.cluster.items import (
    IN,
    KINDS,
    LEAVING,
    DesiredStatus,
    NodeRecord,
    ReplicationFactor,
)
from dynamo.core.cluster.ring import Member

DROPPED = "nwlkst"  # kinds of items
# META rows about the nodes of the original ring.
DROPPED_META = (b"place", b"releases", b"launches")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Any]).decode


class CloneMismatch(ValueError):
    """The new ring's configuration does not match the data. The message says what to change."""


def detach(
    rows: Mapping[bytes, bytes],
    me: str,
    members: Sequence[Member],
    partitions: int,
    n: int,
    first_site: str = DEFAULT_SITE,
    saved: Collection[str] = (),
) -> dict[bytes, bytes | None]:
    """Return the updates to the RING space of node `me`, with None for a deletion.

    `rows` is the current content, and `saved` names the nodes that were backed up with it. The
    other arguments come from the new ring's configuration. Raises CloneMismatch.
    """
    _check(rows, members, partitions, n, saved)
    changes: dict[bytes, bytes | None] = {
        key: None for key in rows if key[1:2] == b"/" and chr(key[0]) in DROPPED
    }
    changes[lineage.KEY] = _encode(lineage.origin_of_copy(members))
    dropped = fixed_settings.KEY, fixed_settings.FIRST_SITE_KEY
    changes |= {key: None for key in dropped if key in rows}
    sites: dict[str, str] = {}
    if SITES_IN_USE in rows:
        # Store what the source ring's n and first_site implied, because the files may have others.
        source = fixed_settings.with_stored_n(Config(n=n, first_site=first_site), rows)
        implied = {first_site: ReplicationFactor(1, 0, 0, 0)}
        implied[source.first_site] = ReplicationFactor(1, source.n, 0, 1)
        for site, factor in (implied | _items(rows, "f")).items():
            changes[f"f/{site}".encode()] = _encode(factor.fields)
        sites = {name: x.site or source.first_site for name, x in _items(rows, "w").items()}
    for name, host, client_port, peer_port, zone, weight in members:
        if name != me:  # each node writes its own record
            record = NodeRecord(0, host, client_port, peer_port, zone)
            changes[f"n/{name}".encode()] = _encode(record)
        if f"w/{name}".encode() not in rows and name in saved and name != me:
            continue  # it had just joined, and gossip will supply its site
        site = "" if sites.get(name, first_site) == first_site else sites[name]
        changes[f"w/{name}".encode()] = _encode(DesiredStatus(1, IN, weight, 0, site).fields)
    return changes


def weights(rows: Mapping[bytes, bytes]) -> dict[str, int]:
    """The weight of each node, by name."""
    return {name: desired.weight for name, desired in _items(rows, "w").items()}


def node_names(rows: Mapping[bytes, bytes], saved: Collection[str]) -> tuple[set[str], set[str]]:
    """Return the nodes that a copy must have, and those that it may have."""
    needed = {name for x in _items(rows, "r").values() for name in (*x.current, *x.next)}
    needed |= {name for goal in _items(rows, "g").values() for name in goal.owners}
    members = {name for name, x in _items(rows, "w").items() if x.status in (IN, LEAVING)}
    # A node in `saved` may have been joining or leaving, whatever this node recorded about it.
    return needed, needed | members | set(saved)


def _check(
    rows: Mapping[bytes, bytes],
    members: Sequence[Member],
    partitions: int,
    n: int,
    saved: Collection[str],
) -> None:
    ownerships = _items(rows, "r")
    if len(ownerships) != partitions:
        raise CloneMismatch(
            f"the source ring has {len(ownerships)} partitions, but this one has {partitions}: set "
            f"partitions = {len(ownerships)} in every node's configuration file"
        )
    copies = max(len(item.current) for item in ownerships.values())
    if copies > n and SITES_IN_USE not in rows:
        raise CloneMismatch(
            f"the source ring has a replication factor of {copies}: set n = {copies} for all nodes"
        )
    needed, known = node_names(rows, saved)
    given = {member.name for member in members}
    if not needed <= given <= known:
        raise CloneMismatch(
            f"the source ring has the nodes {_listed(known)}, but this one has {_listed(given)}: "
            "list the same names in every node's configuration file"
        )


def _items(rows: Mapping[bytes, bytes], kind: str) -> dict[str, Any]:
    prefix = f"{kind}/".encode()
    return {
        key[2:].decode(): KINDS[kind].parse(_decode(value))
        for key, value in rows.items()
        if key.startswith(prefix)
    }


def _listed(names: set[str]) -> str:
    return ", ".join(sorted(names)) or "none"
