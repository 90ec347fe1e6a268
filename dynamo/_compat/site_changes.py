"""The step generator of the profile `sites` in 0.5.0. Nothing in the package uses it."""

from __future__ import annotations

import random

from dynamo.sim.admin.operators import Step

SITES = ("eu", "us", "ap")
LOAD_MS = 4_000
MAIN_CHANGES = ("none", "add", "retire", "destroy", "wipe")
VERBS = ("replicas", "replicas", "replicas", "join", "leave", "remove", "replace", "relieve")


class SiteStepGenerator:
    """Generates steps, tracking the expected members of each site."""

    def __init__(self, rng: random.Random, n: int) -> None:
        self._rng = rng
        self._n = n
        self._count = 0
        self.members: dict[str, list[str]] = {}
        self.first: tuple[str, ...] = ()  # the site of each node that runs before the load

    def draw(self, seed: int) -> tuple[Step, ...]:
        """Generate the initial sites and the steps of a seed, in time order."""
        rng, change = self._rng, MAIN_CHANGES[seed % len(MAIN_CHANGES)]
        sites = SITES[: rng.choice((2, 2, 2, 3))]
        for site in sites[:-1] if change == "add" else sites:
            self.first += (site,) * len(self._new_nodes(site, self._n + rng.randrange(2)))
        steps = [self._within(rng.choice(list(self.members))) for _ in range(rng.randrange(4))]
        return tuple(sorted([*steps, *self._main(change, sites)]))

    def _new_nodes(self, site: str, count: int) -> tuple[str, ...]:
        names = tuple(f"n{self._count + 1 + i}" for i in range(count))
        self._count += count
        self.members.setdefault(site, []).extend(names)
        return names

    def _step(
        self, at_ms: int, verb: str, site: str, names: tuple[str, ...] = (), weight: int = 1
    ) -> Step:
        return Step(at_ms, verb, names, self._rng.randrange(self._count), weight, site=site)

    def _within(self, site: str) -> Step:
        rng, members = self._rng, self.members[site]
        at_ms, verb = rng.randrange(LOAD_MS - 500), rng.choice(VERBS)
        if verb == "replicas":
            return self._step(at_ms, verb, site, (), rng.choice((1, 2, 2, 3, 3, 4)))
        if verb == "join" or len(members) < 3:
            return self._step(at_ms, "join", site, self._new_nodes(site, 1))
        old = members.pop(rng.randrange(len(members)))
        new = self._new_nodes(site, 1) if verb in ("replace", "relieve") else ()
        return self._step(at_ms, verb, site, (old, *new))

    def _main(self, change: str, sites: tuple[str, ...]) -> list[Step]:
        rng = self._rng
        at_ms, site = rng.randrange(300, LOAD_MS // 2), rng.choice(sites)
        if change == "none":
            return []
        if change in ("destroy", "wipe"):
            # The founders would create a second ring if all of them lost their disks (G8).
            return [self._step(at_ms, change, sites[-1] if change == "wipe" else site)]
        if change == "add":
            at_ms //= 2  # filling takes two seconds, since new stores abstain from votes (V7)
            site, count = sites[-1], rng.choice((1, 2, 3, 3))
            steps = [self._step(at_ms, "replicas", site, self._new_nodes(site, 3), count)]
        else:
            steps = [self._step(at_ms, "replicas", site, (), 0)]
        if rng.random() < 0.3:
            steps.append(self._step(at_ms + rng.choice((200, 500, 1_000)), "abort", site))
        elif change == "retire" and rng.random() < 0.5:
            steps.append(self._step(at_ms + 1_500, "leave", site, tuple(self.members[site][1:])))
        return steps
