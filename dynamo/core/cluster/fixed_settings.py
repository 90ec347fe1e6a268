"""The settings that all nodes must share: n, r, w and partitions.

The ownership table determines the number of replicas, so editing n could not change it. A node
stores n once a member has accepted it (G5), and the stored value then overrides its configuration.
The number of partitions is part of the store's label, so a store does not open with another one.
The configured r and w always apply, up to n.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import msgspec

from dynamo.core.base.config import Config
from dynamo.core.cluster.items import KINDS
from dynamo.core.quorum.levels import quorum

KEY = b"replicas"  # in RING
NAMES = ("n", "r", "w", "partitions")


def effective(config: Config) -> dict[str, int]:
    """Return the fixed settings by name, with default quorums as numbers."""
    r, w = config.r or quorum(config.n), config.w or quorum(config.n)
    return dict(zip(NAMES, (config.n, r, w, config.partitions), strict=True))


def encode(config: Config) -> bytes:
    """Return the row to store under `KEY`."""
    return msgspec.msgpack.encode(config.n)


def with_stored_n(config: Config, rows: Mapping[bytes, bytes]) -> Config:
    """Return `config` with the ring's n. `rows` is the content of the RING space."""
    if KEY in rows:
        n = msgspec.msgpack.decode(rows[KEY], type=int)
    else:
        n = _replication_factor(config.n, rows)
    return replace(config, n=n, r=min(config.r, n), w=min(config.w, n))


def _replication_factor(configured: int, rows: Mapping[bytes, bytes]) -> int:
    """Derive n from the ownership table of a store that has not recorded it.

    A table gives only a lower bound while partitions move, or if every node has every partition.
    """
    items = {
        key: KINDS[chr(key[0])].parse(msgspec.msgpack.decode(value))
        for key, value in rows.items()
        if key[:2] in (b"r/", b"g/")
    }
    owners = {key[2:]: item.current for key, item in items.items() if key[:1] == b"r"}
    goals = {key[2:]: item.owners for key, item in items.items() if key[:1] == b"g"}
    replicas = max(map(len, (*owners.values(), *goals.values())), default=0)
    stable = all({*names} == {*owners.get(partition, ())} for partition, names in goals.items())
    nodes = {name for names in owners.values() for name in names}
    return replicas if stable and len(nodes) > replicas else max(configured, replicas)


def ignored(configured: Config, stored: Config) -> dict[str, int]:
    """Return the configured values that differ from the ring's.

    A default r or w is not listed if it differs only because n does.
    """
    ours, ring = effective(configured), effective(stored)
    return {
        name: value
        for name, value in ours.items()
        if value != ring[name] and getattr(configured, name) != getattr(stored, name)
    }


def mismatches(configured: Config, stored: Config) -> list[str]:
    """Describe each configured value that differs from the ring's."""
    ring = effective(stored)
    return [
        f"cluster.{name} = {value} is ignored: the ring was created with n = {stored.n}, "
        f"which cannot be changed. Set {name} = {ring[name]}"
        for name, value in ignored(configured, stored).items()
    ]
