"""Generates client behaviour from a seed.

Each client gets a random subset of the actions, so workloads differ in kind as well as in order:
some never delete, and in others one key takes all the traffic. An additional client (`loner`)
uses a private key with strict quorums.

    exact      no client uses auto puts
    contended  many operations on few keys, for short runs; otherwise a steady 100 or more a second
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from dynamo.client.options import CONTEXT_BYTES_DEFAULT
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.quorum.levels import quorum


class Levels(NamedTuple):
    """Consistency levels. 0 is the ring's default for r and w, and disables pr and pw."""

    r: int = 0
    w: int = 0
    pr: int = 0
    pw: int = 0
    sites: int = 0


OWN_LEVELS = Levels()


def strict(config: Config, replica_count: int) -> Levels:
    """Return overlapping levels by name, since two of three overlap but two of four do not.

    They are never below the ring's W. A replica that lost its disk counts again once it has synced
    with enough others for that W, but not for a lower one.
    """
    w = config.w if config.w > quorum(replica_count) else m.QUORUM
    return Levels(r=m.QUORUM, w=w, pr=m.QUORUM, pw=w)


@dataclass(frozen=True, slots=True)
class ClientProfile:
    """How one client behaves. `weights` by action, see `actions`."""

    weights: dict[str, int]
    keys: int = 4  # shared keys it chooses from
    think_ms: int = 20
    timeout_ms: int = 400
    tries: int = 3
    levels: Levels = OWN_LEVELS
    sloppy: bool = True
    stale: float = 0.0  # share of writes that use an older context than the latest
    forgetful: bool = False  # its auto puts have empty context caches, like a new client
    wandering: bool = False  # contacts any node instead of the replicas in order
    pinned: str = ""  # talks to this node only
    via: str = ""  # like `pinned`, but this node also relays requests for the others
    loner: bool = False
    acts: int = 0  # the number of actions before it stops; 0 for no limit
    lanes: int = 1  # maximum concurrent actions
    pace_ms: int = 0  # interval between operations, regardless of their duration; 0 for no pacing
    together: int = 1  # operations started together, followed by a proportionally longer wait
    mixed: bool = False  # each operation chooses its own consistency levels
    hot: float = 0.0  # share of operations that go to the first shared key
    large: float = 0.0  # share of values of several kilobytes
    durable: float = 0.0  # share of puts that require every counted replica to sync
    mortal: float = 0.0  # share of puts with a time to live
    hasty: float = 0.0  # share of operations that are cancelled before they finish
    always_available: bool = False
    site: str = ""  # "" uses the oldest site
    spanning: float = 0.0  # share of puts and gets with `sites` 2 or "all"
    varied: float = 0.0  # share of calls that change one or two options, see `vary`
    callers: tuple[str, ...] = ("thread",)  # the kinds that run its actions, see `process`
    merges: bool = False  # it has a merge function
    write_back: bool | None = True  # the client option
    cached_keys: int = 0  # the size of each context cache; 0 for the default
    context_bytes: int = CONTEXT_BYTES_DEFAULT  # its `max_context_bytes`
    large_scale: int = 1  # multiplies the size of the `large` values
    groups_calls: bool = False  # operations that are due together reach the engine in one call
    plain_writes: float = 0.0  # share of calls through a handle with that option


def vary(rng: random.Random, profile: ClientProfile, has_sites: bool) -> ClientProfile:
    """Return the profile of a call with options of its own.

    Most options stay the same, so that concurrent calls often differ in exactly one.
    """
    levels = profile.levels
    changes: list[dict[str, Any]] = [
        {"levels": levels._replace(w=rng.choice((1, m.QUORUM, m.ALL)))},
        {"levels": levels._replace(pw=rng.choice((1, m.QUORUM, m.ALL)))},
        {"durable": 0.0 if profile.durable else 1.0},
        {"mortal": 1.0},
        {"sloppy": not profile.sloppy},
        {"always_available": not profile.always_available},
    ]
    if has_sites:
        changes += [{"levels": levels._replace(sites=sites)} for sites in (2, m.ALL)]
    for change in rng.sample(changes, rng.choice((1, 1, 2))):
        profile = replace(profile, **change)
    return profile


# Puts and gets per second from all clients of a default seed. It is slightly above the target of
# 100, to allow for operations that start just before the load ends.
RATE = 101


def generate_clients(
    rng: random.Random, config: Config, nodes: int, exact: bool, contended: bool
) -> tuple[ClientProfile, ...]:
    """Generate the clients of a seed, with the sole writer (`loner`) last."""
    replica_count = min(config.n, nodes)
    keys = rng.choice((1, 2, 4, 8) if contended else (2, 4, 8, 16))
    count = rng.choice((2, 3, 4, 6) if contended else (4, 5, 7))
    hot = rng.choice((0.0, 0.0, 0.5))
    large = rng.choice((0.0, 0.0, 0.02, 0.1) if contended else (0.0, 0.0, 0.01, 0.03))
    mortal = rng.choice((0.0, 0.0, 0.0, 0.1))
    durable = rng.choice((0.0, 0.3, 1.0))
    together = 1 if contended else rng.choice((1, 5, 10))
    clients = []
    for _ in range(count):
        weights = _weights(rng, exact, contended)
        pace_ms = 0
        if not contended:
            pace_ms = 1_000 * count // RATE
        clients.append(
            ClientProfile(
                weights=weights,
                keys=keys,
                think_ms=rng.choice((5, 20, 60)),
                timeout_ms=rng.choice((150, 400, 900)),
                tries=rng.choice((1, 3, 3, 6)),
                sloppy=rng.random() < 0.85,
                stale=rng.choice((0.0, 0.0, 0.05, 0.3)),
                forgetful=rng.random() < 0.5,
                wandering=rng.random() < 0.15,
                pinned=f"n{rng.randrange(nodes) + 1}" if rng.random() < 0.15 else "",
                levels=_levels(rng, config, replica_count),
                lanes=rng.choice((1, 2)) if contended else 32,
                pace_ms=pace_ms,
                together=together,
                mixed=rng.random() < 0.15,
                hot=hot,
                large=large,
                durable=durable,
                mortal=mortal,
                hasty=rng.choice((0.0, 0.0, 0.0, 0.05)),
            )
        )
    loner = ClientProfile(
        weights={"read": 1, "modify": 5},
        think_ms=10 if contended else 100,
        timeout_ms=500,
        sloppy=False,
        loner=True,
        levels=strict(config, replica_count),
    )
    return (*clients, loner)


# Extra actions, with the share of seeds that use them. Each takes a fifth of a client's work.
EXTRA_ACTIONS = {
    "merging": (1 / 3, ("count", "tag")),
    "maps": (1 / 6, ("fill",)),
    "repeating": (1 / 6, ("repeat",)),
    "lasting": (1 / 8, ("last",)),
    "changing": (1 / 3, ("save", "change", "extend")),
}


def with_extra_actions(seed: int, clients: tuple[ClientProfile, ...]) -> tuple[ClientProfile, ...]:
    """Return the same clients, which in some seeds also use buckets with other semantics.

    A separate generator is used, so that all other seeds stay unchanged.
    """
    more = [
        act
        for name, (share, acts) in EXTRA_ACTIONS.items()
        if random.Random(f"{seed}/{name}").random() < share
        for act in acts
    ]
    return tuple(
        profile
        if profile.loner
        else replace(profile, weights={**profile.weights, **dict.fromkeys(more, weight)})
        for profile in clients
        for weight in (sum(profile.weights.values()) // 4,)
    )


def _weights(rng: random.Random, exact: bool, contended: bool) -> dict[str, int]:
    weights = {
        "read": rng.choice((1, 1, 3) if contended else (2, 4, 6)),
        "modify": rng.choice((0, 2, 4)),
        "blind": rng.choice((0, 0, 1, 2)),
        "auto": 0 if exact else rng.choice((0, 1, 3)),
        "remove": rng.choice((0, 0, 1)),
        "cold": rng.choice((0, 0, 1)),
        "churn": rng.choice((0, 0, 0, 2)),
        "pile": rng.choice((0, 0, 0, 1)),
        "chain": rng.choice((0, 0, 1)),
        "burst": rng.choice((0, 0, 0, 1)),
        "borrow": rng.choice((0, 0, 1)),
        "set": rng.choice((0, 0, 0, 2)),
    }
    # Client crashes, scans and inspections should be occasional.
    rare = {name: rng.choice((0, 0, 1)) for name in ("quit", "scan", "inspect")}
    return {name: 20 * weight for name, weight in weights.items()} | rare


def _levels(rng: random.Random, config: Config, replica_count: int) -> Levels:
    if rng.random() < 0.7:
        return Levels()
    if rng.random() < 0.5:
        return strict(config, replica_count)
    w = max(config.w, quorum(replica_count))
    return Levels(r=rng.randrange(1, replica_count + 1), w=w if rng.random() < 0.8 else m.ALL)
