"""Quorum sizes, with the reason for each formula.

A key has N replicas. If R + W > N, every read quorum overlaps every write quorum, so a read sees
the write. These functions count within one replica set. During a partition move, a write must reach
two sets (see `write_quorum`). With several sites, each site has its own set (see `sites`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dynamo.core.base.messages import ALL, DURABLE, SLOPPY

if TYPE_CHECKING:
    from dynamo.core.base.config import Config


def quorum(n: int) -> int:
    """The smallest majority of `n`."""
    return n // 2 + 1


def resolve_level(requested: int, default: int, owners: int) -> int:
    """Convert a consistency level to a count, capped at `owners`.

    `requested` is a count, QUORUM, ALL or DEFAULT. `default` is the cluster default, where 0 means
    a majority.
    """
    count = requested or default
    if count > 0:
        return count if count < owners else owners
    return owners if requested == ALL else quorum(owners)


def is_degradable(requested: int, flags: int) -> bool:
    """Whether a request with this R or W may degrade. Only the ring's default does."""
    return not requested and flags & (SLOPPY | DURABLE) == SLOPPY


def default_level(config: Config, configured: int, owners: int) -> int:
    """The `default` of `resolve_level`, given the configured r or w.

    Nodes accept each other if one sets a majority of `config.n` and another sets nothing. Such a
    setting therefore remains a majority when the replication factor rises.
    """
    return 0 if owners > config.n and configured == quorum(config.n) else configured


def default_r_w(config: Config, owners: int) -> tuple[int, int]:
    """The cluster's default R and W for this number of replicas."""
    r, w = default_level(config, config.r, owners), default_level(config, config.w, owners)
    return resolve_level(0, r, owners), resolve_level(0, w, owners)


def id_lookup_size(config: Config, owners: int) -> int:
    """How many replicas a retry checks for its put id.

    This is at least a majority, even if R is 1. Retries are rare, and an unchecked one could become
    a sibling of its replacement.
    """
    return max(config.r, quorum(owners))


def sync_quorum_size(config: Config, owners: int) -> int:
    """How many replicas a node must sync with before it counts in reads.

    They overlap every write quorum, and a replica that can serve a read alone knows of the sync.
    """
    r, w = default_r_w(config, owners)
    return max(r, owners - w + 1)


def move_quorum_size(config: Config, owners: int) -> int:
    """The size of a move quorum, which overlaps every other move, read and write quorum."""
    r, w = default_r_w(config, owners)
    return max(owners - r + 1, owners - w + 1, quorum(owners))
