"""Generates operator steps (see `operators`). Each public function is or returns a `Change`.

Steps are drawn independently, so they may overlap or contradict each other. One that does not apply
when it is due is skipped or refused.
"""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import count

from dynamo.sim.admin.operators import ISOLATION_MS, Step
from dynamo.sim.runs.environment import SITES
from dynamo.sim.runs.scenario import Change, Draw

COUNTS = (1, 2, 2, 3, 3, 4, 4, 5)  # replication factors
DEPARTURES = ("leave", "remove", "expel", "replace", "relieve")
SITE_LOSSES = ("destroy", "wipe", "rebuild", "expel-site")
FIRST_JOINER = 31  # above the number of any initial node
RETURN_LOAD_MS = 6_000  # enough to remove a node, and to delete and purge keys without it


def _with(scenario: Draw, *steps: Step) -> Draw:
    return replace(scenario, steps=tuple(sorted((*scenario.steps, *steps))))


def _step(scenario: Draw, rng: random.Random, verb: str, latest: float = 0.6) -> Step:
    """Return a step in a random site, within the share `latest` of the load."""
    at_ms = int(scenario.load_ms * latest * rng.random())
    return Step(at_ms, verb, (), rng.randrange(12), site=rng.choice(scenario.sites or ("",)))


def _new_names(scenario: Draw, number: int) -> tuple[str, ...]:
    used = {name for step in scenario.steps for name in step.names}
    unused = (f"n{i}" for i in count(FIRST_JOINER) if f"n{i}" not in used)
    return tuple(next(unused) for _ in range(number))


def _remaining(scenario: Draw, site: str) -> list[str]:
    """Return the initial nodes of a site that no step takes out of the ring."""
    gone = [step.names[0] for step in scenario.steps if step.verb in DEPARTURES]
    return [name for name in scenario.names_in(site) if name not in gone]


def _with_spare_node(scenario: Draw, site: str) -> Draw:
    """Add an initial node to a site that could not otherwise lose one and keep N replicas."""
    while len(_remaining(scenario, site)) <= scenario.config.n:
        sites = (*scenario.sites, site) if site else ()
        scenario = replace(scenario, nodes=scenario.nodes + 1, sites=sites)
    return scenario


def spare_node(scenario: Draw, rng: random.Random) -> Draw:
    """Ensure that each node of a ring without sites lacks some keys."""
    return scenario if scenario.sites else _with_spare_node(scenario, "")


def join(scenario: Draw, rng: random.Random) -> Draw:
    names = _new_names(scenario, rng.choice((1, 1, 2)))
    return _with(scenario, _step(scenario, rng, "join")._replace(names=names))


def departure(*verbs: str) -> Change:
    """Take one node out of the ring with one of these verbs."""

    def change(scenario: Draw, rng: random.Random) -> Draw:
        verb = rng.choice(verbs)
        step = _step(scenario, rng, verb, 0.2 if verb == "expel" else 0.6)
        successor = _new_names(scenario, verb in ("replace", "relieve"))
        if not (successor and _remaining(scenario, step.site)):
            scenario = _with_spare_node(scenario, step.site)
        if verb == "expel":
            scenario = replace(scenario, load_ms=max(scenario.load_ms, RETURN_LOAD_MS))
        name = rng.choice(_remaining(scenario, step.site))
        return _with(scenario, step._replace(names=(name, *successor)))

    return change


def on_node(verb: str) -> Change:
    """Apply a verb to one node that stays in the ring."""

    def change(scenario: Draw, rng: random.Random) -> Draw:
        step = _step(scenario, rng, verb)
        name = rng.choice(scenario.names_in(step.site))
        return _with(scenario, step._replace(names=(name,), weight=rng.choice((2, 3))))

    return change


def setting(verb: str, *values: int) -> Change:
    """Change a setting once or twice, sometimes on both sides of a network partition."""

    def change(scenario: Draw, rng: random.Random) -> Draw:
        for _ in range(rng.choice((1, 2))):
            step = _step(scenario, rng, verb)._replace(weight=rng.choice(values))
            if rng.random() < 0.2:  # an operator with `via` 0 asks n2, and one with 1 asks n3
                cut = Step(step.at_ms, "cut", ("n1", "n2"))
                step = step._replace(at_ms=step.at_ms + 1, via=0)
                scenario = _with(scenario, cut, step._replace(via=1, weight=rng.choice(values)))
            scenario = _with(scenario, step)
        return scenario

    return change


def abort(scenario: Draw, rng: random.Random) -> Draw:
    """Abort a change soon after it began. A scenario without one gets a join."""
    if not any(step.verb in ("join", "leave", "replicas") for step in scenario.steps):
        scenario = join(scenario, rng)
    step = rng.choice([x for x in scenario.steps if x.verb in ("join", "leave", "replicas")])
    delays_ms = (rng.choice((50, 100)), rng.choice((300, 1_000)))
    aborts = [Step(step.at_ms + ms, "abort", (), step.via, site=step.site) for ms in delays_ms]
    return _with(scenario, *aborts)


def add_site(scenario: Draw, rng: random.Random) -> Draw:
    """Add a site early, because filling takes two seconds: new stores abstain from votes (V7)."""
    site = _new_site(scenario)
    n = rng.choice((1, 2, 2, 3))
    step = _step(scenario, rng, "replicas", 0.25)
    return _with(
        scenario, step._replace(names=_new_names(scenario, max(n, 2)), weight=n, site=site)
    )


def site_departure(*verbs: str) -> Change:
    """Retire ("replicas") or lose a site with one of these verbs. Another site always remains."""

    def change(scenario: Draw, rng: random.Random) -> Draw:
        verb = rng.choice(verbs)
        gone = [x.site for x in scenario.steps if x.verb in SITE_LOSSES or _is_retirement(x)]
        kept = [site for site in dict.fromkeys(scenario.sites) if site not in gone]
        if len(kept) < 2:
            more = (_new_site(scenario),) * max(scenario.config.n, 2)
            scenario = replace(scenario, nodes=scenario.nodes + len(more))
            scenario = replace(scenario, sites=scenario.sites + more)
        # The first site founded the ring and leads the sweeps, so its loss is the hardest case.
        step = _step(scenario, rng, verb, 0.4)._replace(
            site=rng.choice((kept[0], kept[0], *kept)), weight=0
        )
        if verb == "expel-site":
            step = step._replace(at_ms=rng.randrange(800, 1_500), weight=rng.choice((1, 20, 20)))
            scenario = replace(scenario, load_ms=max(scenario.load_ms, step.at_ms + ISOLATION_MS))
        return _with(scenario, step)

    return change


def _is_retirement(step: Step) -> bool:
    return step.verb == "replicas" and not step.weight


def _new_site(scenario: Draw) -> str:
    used = (*scenario.sites, *(step.site for step in scenario.steps))
    return next(name for name in (*SITES, "sa", "af", "au") if name not in used)
