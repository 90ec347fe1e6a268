"""Quorum sizes, with the reason for each formula.

A key has N replicas. If R + W > N, every read quorum overlaps every write quorum, so a read sees
the write. These functions count within one replica set. During a partition move, a write must reach
two sets (see `write_quorum`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dynamo.core.base.messages import ALL

if TYPE_CHECKING:
    from dynamo.core.base.config import Config


def quorum(n: int) -> int:
    """The smallest number of `n` of which any two sets share a member."""
    return n // 2 + 1


def level(asked: int, own: int, owners: int) -> int:
    """The count that a level means among `owners` replicas, never more than there are.

    `asked` is as in messages: a count, QUORUM, ALL or DEFAULT; `own` is what the ring has for that,
    0 for a quorum.
    """
    count = asked or own
    if count > 0:
        return count if count < owners else owners
    return owners if asked == ALL else quorum(owners)


def of_ring(config: Config, owners: int) -> tuple[int, int]:
    """The ring's own R and W among so many owners."""
    return level(0, config.r, owners), level(0, config.w, owners)


def to_know(config: Config, owners: int) -> int:
    """How many owners say whether they know the id of a put that may have been applied.

    At least a quorum, also where R is 1: a retry is rare and can afford it, and one that asks
    nobody mints beside what has replaced it.
    """
    return max(config.r, quorum(owners))


def to_copy(config: Config, owners: int) -> int:
    """With how many owners an arc is compared before what is held of it counts as evidence: some of
    every W are among them, and whoever is read alone has heard of it."""
    r, w = of_ring(config, owners)
    return max(r, owners - w + 1)


def to_decide(config: Config, owners: int) -> int:
    """How many owners decide about their arc: any two such groups meet, and each meets every R and
    every W."""
    r, w = of_ring(config, owners)
    return max(owners - r + 1, owners - w + 1, quorum(owners))
