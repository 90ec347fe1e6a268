"""Generates the clients of a swarm scenario, their actions and their call options.

Each public function is or returns a `Change` (see `features`).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from dynamo.sim.clients.client_profiles import ClientProfile, strict
from dynamo.sim.runs.scenario import Change, Draw

CLIENTS = 4
SHARE = 0.6  # of the clients that use a feature; one always does


def clients(scenario: Draw, rng: random.Random) -> Draw:
    """Add the clients that every scenario has, spread over its sites. They read and modify."""
    keys, hot = rng.choice((1, 2, 4, 8)), rng.choice((0.0, 0.5))
    return replace(
        scenario,
        habits=tuple(
            ClientProfile(
                {"read": 15, "modify": 15, "cold": 3},
                keys=keys,
                hot=hot,
                think_ms=rng.choice((60, 120, 200)),
                timeout_ms=rng.choice((400, 900, 1_000)),
                tries=rng.choice((1, 3, 3, 3, 6)),
                forgetful=rng.random() < 0.5,
                lanes=2,
                site=_site(scenario, number),
            )
            for number in range(CLIENTS)
        ),
    )


def _site(scenario: Draw, number: int) -> str:
    sites = list(dict.fromkeys(scenario.sites)) or [""]
    return sites[number % len(sites)]


def _some_clients(
    scenario: Draw, rng: random.Random, change: Callable[[ClientProfile], ClientProfile], among: int
) -> Draw:
    """Change some of the first `among` clients."""
    certain, changed = rng.randrange(CLIENTS), list(scenario.habits)
    for number, client in enumerate(changed[:among]):
        if client and (rng.random() < SHARE or number == certain) and not client.loner:
            changed[number] = change(client)
    return replace(scenario, habits=tuple(changed))


def actions(**weights: int) -> Change:
    """Give some clients these actions, except those that were added for an action of their own."""
    return lambda scenario, rng: _some_clients(
        scenario, rng, lambda client: replace(client, weights=client.weights | weights), CLIENTS
    )


def call_option(**choices: tuple[Any, ...]) -> Change:
    """Set each of these fields of some clients to one of its choices."""

    def change(scenario: Draw, rng: random.Random) -> Draw:
        def chosen(client: ClientProfile) -> ClientProfile:
            return replace(client, **{name: rng.choice(x) for name, x in choices.items()})

        return _some_clients(scenario, rng, chosen, len(scenario.habits))

    return change


def callers(kind: str) -> Change:
    """Make some clients run most actions as this kind of caller, whose calls can overlap."""

    def change(client: ClientProfile) -> ClientProfile:
        weights = client.weights | {"overlap": 8} if "read" in client.weights else client.weights
        return replace(client, callers=(*client.callers, kind, kind), weights=weights)

    return lambda scenario, rng: _some_clients(scenario, rng, change, len(scenario.habits))


def grouped_calls(scenario: Draw, rng: random.Random) -> Draw:
    """Make every client start its simultaneous operations together, and give some batches."""
    profiles = tuple(client and replace(client, groups_calls=True) for client in scenario.habits)
    return actions(bulk=3)(replace(scenario, habits=profiles), rng)


def strict_quorums(scenario: Draw, rng: random.Random) -> Draw:
    levels = strict(scenario.config, scenario.copies)
    return call_option(levels=(levels,))(scenario, rng)


def chosen_nodes(scenario: Draw, rng: random.Random) -> Draw:
    """Make some clients send their requests to one node, or to any node, of their site."""

    def chosen(client: ClientProfile) -> ClientProfile:
        node = rng.choice(scenario.names_in(client.site))
        routings: list[dict[str, Any]] = [{"wandering": True}, {"pinned": node}, {"via": node}]
        return replace(client, **rng.choice(routings))

    return _some_clients(scenario, rng, chosen, len(scenario.habits))


def steady_writer(scenario: Draw, rng: random.Random) -> Draw:
    """Add a client whose puts of new keys overlap, also while they time out."""
    client = ClientProfile({"cold": 1}, think_ms=400, timeout_ms=300, lanes=16)
    return replace(scenario, habits=(*scenario.habits, client))


def dedicated_clients(think_ms: int, lanes: int = 6, **weights: int) -> Change:
    """Add two clients, in different sites if possible, that do nothing but these actions.

    With their many lanes, they continue while some of the actions wait or time out.
    """

    def change(scenario: Draw, rng: random.Random) -> Draw:
        client = ClientProfile(weights, keys=1, think_ms=think_ms, timeout_ms=1_000, lanes=lanes)
        more = [
            replace(client, forgetful=rng.random() < 0.5, site=_site(scenario, number))
            for number in range(2)
        ]
        return replace(scenario, habits=(*scenario.habits, *more))

    return change


def only_writer(scenario: Draw, rng: random.Random) -> Draw:
    """Add a client that must always read its own last write."""
    client = ClientProfile(
        {"read": 1, "modify": 5},
        think_ms=100,
        timeout_ms=500,
        sloppy=False,
        loner=True,
        levels=strict(scenario.config, scenario.copies),
    )
    return replace(scenario, habits=(*scenario.habits, client))
