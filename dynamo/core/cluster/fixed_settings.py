"""The settings that all nodes must share: n, r, w, partitions and first_site.

n and first_site describe the ring's creation, so editing them could not change the ring. A node
stores them once a member has accepted it (G5), and the stored values override its configuration.
The number of partitions is part of the store's label, so a store does not open with another one.
The configured r and w always apply, up to n.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from dynamo.core.base.config import DEFAULT_SITE, Config
from dynamo.core.base.spaces import RING, SITES_IN_USE
from dynamo.core.base.store import Store
from dynamo.core.cluster.items import KINDS
from dynamo.core.quorum.levels import quorum

KEY = b"replicas"  # in RING
FIRST_SITE_KEY = b"first site"  # in RING, unless it is the default
NAMES = ("n", "r", "w", "partitions")


def effective(config: Config) -> dict[str, int]:
    """Return the fixed settings by name, with default quorums as numbers."""
    r, w = config.r or quorum(config.n), config.w or quorum(config.n)
    return dict(zip(NAMES, (config.n, r, w, config.partitions), strict=True))


def shared(config: Config) -> list[int | str]:
    """Return the settings as nodes compare them. A default `first_site` is omitted."""
    named = [config.first_site] if config.first_site != DEFAULT_SITE else []
    return [*effective(config).values(), *named]


def by_name(settings: Sequence[Any]) -> dict[str, Any]:
    """Return the names and values in a result of `shared`."""
    return dict(zip((*NAMES, "first_site"), settings, strict=False))


def encode(config: Config) -> bytes:
    """Return the row to store under `KEY`."""
    return msgspec.msgpack.encode(config.n)


def store(target: Store, config: Config) -> None:
    """Store the settings that override the configuration from now on."""
    target.put(RING, KEY, encode(config))
    if config.first_site != DEFAULT_SITE:
        target.put(RING, FIRST_SITE_KEY, config.first_site.encode())


def with_stored_n(config: Config, rows: Mapping[bytes, bytes]) -> Config:
    """Return `config` with the ring's n and first site. `rows` is the content of RING."""
    n, site = config.n, config.first_site
    if KEY in rows:
        n, site = msgspec.msgpack.decode(rows[KEY], type=int), DEFAULT_SITE
    elif SITES_IN_USE not in rows:
        n = _replication_factor(config.n, rows)
    site = rows.get(FIRST_SITE_KEY, b"").decode() or site
    return replace(config, n=n, r=min(config.r, n), w=min(config.w, n), first_site=site)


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
    texts = [
        f"cluster.{name} = {value} is ignored: the ring was created with n = {stored.n}. Set "
        f"{name} = {ring[name]}, and change the replication factor with `dynamo cluster replicas`"
        for name, value in ignored(configured, stored).items()
    ]
    if configured.first_site != stored.first_site:
        texts.append(
            f'cluster.first_site = "{configured.first_site}" is ignored, because a site cannot be '
            f'renamed. Set first_site = "{stored.first_site}". A node gets its site when it joins'
        )
    return texts
