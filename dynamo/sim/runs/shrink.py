"""Shrinks a failing scenario to a minimal one that violates the same invariant.

A failing seed has hundreds of thousands of events, of which only a few matter. `Shrinker` proposes
simpler scenarios, receives each result, and keeps those that still fail:

    shrinker = Shrinker(scenario, "I1", first)
    steps = shrinker.steps()
    candidate = next(steps)
    while ...:                             # until StopIteration, or until time is up
        candidate = steps.send(trial of candidate)
    shrinker.best                          # at any time: the smallest so far

It reads no clock and runs nothing, so the caller decides where candidates run and when to stop.

The first step makes the seed's fault schedule explicit, so that faults, clients and load can be
removed without regenerating the rest. The remaining clients keep their names and generators and
behave as before. Frame order still changes, so large reductions are also tried with a few other
seeds. The saved scenario need not have the original seed.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from dataclasses import MISSING, fields, replace
from functools import partial
from typing import Any, NamedTuple

from dynamo.core.base.config import Config
from dynamo.sim.clients.workload import ClientProfile
from dynamo.sim.failures.faults import Fault
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs.regressions import plain
from dynamo.sim.runs.simulation import Draw, faults_of

NO_JITTER = NetworkConditions(jitter_ms=0)
SEED_TRIES = 3  # seeds with which a large reduction is tried
SEED_STRIDE = 1_000_003  # the distance between those seeds
SLACK = 1.02  # a simpler scenario may have this many times more events

Attempt = Generator[Draw, "Trial", bool]
Steps = Generator[Draw, "Trial"]


class Trial(NamedTuple):
    """The result of running one candidate."""

    numbers: tuple[str, ...]  # the violated invariants
    events: int
    broke_ms: int = -1  # when the first violation was detected


class Shrinker:
    """Shrinks a scenario. `best` is the smallest so far that violates invariant `number`."""

    def __init__(self, scenario: Draw, number: str, first: Trial) -> None:
        self.number = number
        self.original = self.best = scenario
        self.first = self.trial = first
        self.what = ""  # the current reduction, for progress output
        self.tried = 0
        self._seen: dict[str, None] = {}

    @property
    def share(self) -> float:
        """The fraction of the original events that remains."""
        return self.trial.events / max(1, self.first.events)

    def steps(self) -> Steps:
        """Yield candidates, most promising first, until a whole round makes no progress."""
        self._seen[_key(self.best)] = None
        yield from self._try(replace(self.best, faults=faults_of(self.best), features=()))
        passes: dict[str, Callable[[], Steps]] = {
            "time": self._time,
            "clients": self._clients,
            "faults": self._faults,
            "nodes": self._nodes,
            "background traffic": self._reduce_background,
            "weather": self._network,
            "operations": self._operations,
            "keys": self._keys,
            "knobs": self._settings,
            "habits": self._client_options,
            "details of faults": self._details,
        }
        while True:
            before = self.best
            for self.what, steps in passes.items():
                yield from steps()
            if self.best is before:
                return

    def _try(self, candidate: Draw, chances: int = 1, slack: float = 1.0) -> Attempt:
        """Keep the candidate if it still fails, possibly with another seed, and return whether so.

        `slack` allows for reductions that make a scenario simpler but not shorter.
        """
        for chance in range(chances):
            scenario = replace(candidate, seed=candidate.seed + chance * SEED_STRIDE)
            if (key := _key(scenario)) in self._seen:
                continue
            self._seen[key] = None
            self.tried += 1
            trial = yield scenario
            if self.number in trial.numbers and trial.events <= self.trial.events * slack:
                self.best, self.trial = scenario, trial
                return True
        return False

    def _first_of(self, candidates: Iterator[Draw], chances: int = 1) -> Attempt:
        for candidate in candidates:
            if (yield from self._try(candidate, chances)):
                return True
        return False

    def _try_each(self, candidates: Iterator[Draw]) -> Steps:
        for candidate in candidates:
            yield from self._try(candidate, slack=SLACK)

    # --- large reductions -----------------------------------------------------------------------

    def _time(self) -> Steps:
        """Shorten the load: first to the time of the violation, then by halves."""
        load_ms = self.best.load_ms
        if 0 <= self.trial.broke_ms < load_ms:
            yield from self._try(replace(self.best, load_ms=self.trial.broke_ms))
        shares = (0.1, 0.25, 0.5, 0.75, 0.9)
        while True:
            load_ms = self.best.load_ms
            shorter = (replace(self.best, load_ms=max(1, int(load_ms * x))) for x in shares)
            if not (yield from self._first_of(shorter, SEED_TRIES)):
                return

    def _clients(self) -> Steps:
        """Try one client, then two, then removing one at a time."""
        present = [i for i, client in enumerate(self.best.habits) if client is not None]
        if len(present) > 1:
            alone = (self._with_clients([i]) for i in present)
            if (yield from self._first_of(alone, SEED_TRIES)):
                return
        if len(present) > 2:
            pairs = (self._with_clients([i, j]) for i in present for j in present if i < j)
            if (yield from self._first_of(pairs)):
                return
        for i in present:
            left = [j for j, client in enumerate(self.best.habits) if client is not None and j != i]
            if left:
                yield from self._try(self._with_clients(left), SEED_TRIES)

    def _with_clients(self, kept: list[int]) -> Draw:
        clients = self.best.habits
        return replace(
            self.best, habits=tuple(h if i in kept else None for i, h in enumerate(clients))
        )

    def _faults(self) -> Steps:
        """Delta debugging: remove all faults, then halves, quarters, and finally single ones."""
        yield from self._try(replace(self.best, faults=()), SEED_TRIES)
        parts = 2
        while (count := len(self._explicit_faults())) and parts <= 2 * count:
            size = max(1, -(-count // parts))
            smaller = False
            at = 0
            while at < len(self._explicit_faults()):
                given = self._explicit_faults()
                left = given[:at] + given[at + size :]
                if (yield from self._try(replace(self.best, faults=left), slack=SLACK)):
                    smaller = True
                else:
                    at += size
            if size == 1 and not smaller:
                break
            parts = parts if smaller else parts * 2
        # Only the explicit faults are injected. `kinds` is just for the description.
        kinds = tuple(dict.fromkeys(fault.kind for fault in self._explicit_faults()))
        yield from self._try(replace(self.best, kinds=kinds))

    def _explicit_faults(self) -> tuple[Fault, ...]:
        return self.best.faults or ()

    def _nodes(self) -> Steps:
        """Remove nodes, last first, along with everything that refers to them."""
        for nodes in range(1, self.best.nodes):
            names = [f"n{i + 1}" for i in range(nodes)]
            faults = tuple(fault for fault in self._explicit_faults() if fault.host in names)
            clients = self._map_clients(partial(_unpinned, names))
            candidate = replace(self.best, nodes=nodes, faults=faults, habits=clients)
            if (yield from self._try(candidate, SEED_TRIES)):
                return

    def _reduce_background(self) -> Steps:
        """Make probes and syncs, which are most of the events, as rare as possible."""
        config = self.best.config
        slow = {"probe_ms": 1_000, "exchange_ms": 10_000, "partitions": 1}
        for names in (list(slow), *([name] for name in slow)):
            changes = {name: slow[name] for name in names}
            yield from self._config(changes, SEED_TRIES)
        for name in slow:
            now = getattr(config, name)
            middle = now // 2 if name == "partitions" else now * 3
            if min(now, slow[name]) < middle < max(now, slow[name]):
                yield from self._config({name: middle})

    def _config(self, changes: dict[str, Any], chances: int = 1, slack: float = 1.0) -> Attempt:
        try:
            config = replace(self.best.config, **changes)
        except ValueError:  # incompatible settings
            return False
        return (yield from self._try(replace(self.best, config=config), chances, slack))

    def _network(self) -> Steps:
        """Try in-order delivery after 1 ms, and otherwise remove one network problem at a time."""
        for conditions in (NO_JITTER, NetworkConditions()):
            if self.best.weather == NO_JITTER:
                return
            if (yield from self._try(replace(self.best, weather=conditions), SEED_TRIES, SLACK)):
                return
        yield from self._try_each(
            replace(
                self.best, weather=replace(self.best.weather, **{name: getattr(NO_JITTER, name)})
            )
            for name in [field.name for field in fields(NetworkConditions)]
        )

    # --- small reductions -----------------------------------------------------------------------

    def _operations(self) -> Steps:
        """Fewer operations: each client stops after one, two, four, ..."""
        for i in range(len(self.best.habits)):
            client = self.best.habits[i]
            top = client.acts if client is not None and client.acts else 1 << 7
            for acts in _below(top) if client is not None else ():
                if (yield from self._try(self._with_client(i, acts=acts), slack=SLACK)):
                    break

    def _keys(self) -> Steps:
        for keys in (1, 2, 4):
            clients = self._map_clients(partial(_narrowed, keys))
            if (yield from self._try(replace(self.best, habits=clients), SEED_TRIES)):
                return

    def _settings(self) -> Steps:
        """Reset settings and world options to their defaults."""
        usual = Config()
        for name in [field.name for field in fields(Config)]:
            if name not in ("probe_ms", "exchange_ms", "partitions", "n"):
                yield from self._config({name: getattr(usual, name)}, slack=SLACK)
        ordinary = {"encode": False, "split": False, "notice_lost": True, "work_ms": 0}
        ordinary.update(_defaults(Draw, "profile", "faults", "sites"))
        for name, value in ordinary.items():
            yield from self._try(self._with(name, value), slack=SLACK)
            # If a tuple, such as the forced points, cannot be emptied, remove single items.
            items = getattr(self.best, name)
            for item in items if isinstance(items, tuple) else ():
                left = tuple(other for other in getattr(self.best, name) if other != item)
                yield from self._try(self._with(name, left), slack=SLACK)

    def _with(self, name: str, value: Any) -> Draw:
        return replace(self.best, **{name: value})

    def _client_options(self) -> Steps:
        """Reduce the clients' kinds of actions, and reset their options."""
        kept = ("keys", "think_ms", "timeout_ms", "loner", "acts", "site")
        ordinary = _defaults(ClientProfile, *kept)
        for i in range(len(self.best.habits)):
            if (client := self.best.habits[i]) is None:
                continue
            for action in client.weights:
                weights = {**client.weights, action: 0}
                if client.weights[action] and any(weights.values()):
                    yield from self._try(self._with_client(i, weights=weights), slack=SLACK)
                    client = self.best.habits[i] or client
            for name, value in ordinary.items():
                yield from self._try(self._with_client(i, **{name: value}), slack=SLACK)

    def _details(self) -> Steps:
        """Minimise each fault's duration and the hosts that it affects."""
        for i in range(len(self._explicit_faults())):
            fault = self._explicit_faults()[i]
            for for_ms in (1, 10, 100, fault.for_ms // 2):
                if for_ms < fault.for_ms and (
                    yield from self._try(self._with_fault(i, fault._replace(for_ms=for_ms)))
                ):
                    break
            fault = self._explicit_faults()[i]
            yield from self._try(self._with_fault(i, fault._replace(hold=False)), slack=SLACK)
            nodes = tuple(tuple(x for x in g if x in self.best.names) for g in fault.groups)
            fault = self._explicit_faults()[i]
            yield from self._try(self._with_fault(i, fault._replace(groups=nodes)), slack=SLACK)

    def _with_fault(self, i: int, fault: Fault) -> Draw:
        given = self._explicit_faults()
        return replace(self.best, faults=(*given[:i], fault, *given[i + 1 :]))

    def _with_client(self, i: int, **changes: Any) -> Draw:
        clients = list(self.best.habits)
        client = clients[i]
        assert client is not None
        clients[i] = replace(client, **changes)
        return replace(self.best, habits=tuple(clients))

    def _map_clients(
        self, change: Callable[[ClientProfile], ClientProfile]
    ) -> tuple[ClientProfile | None, ...]:
        return tuple(client and change(client) for client in self.best.habits)


def _unpinned(names: list[str], client: ClientProfile) -> ClientProfile:
    gone: dict[str, Any] = {
        field: "" for field in ("pinned", "via") if getattr(client, field) not in names
    }
    return replace(client, **gone)


def _narrowed(keys: int, client: ClientProfile) -> ClientProfile:
    return replace(client, keys=min(keys, client.keys))


def _defaults(kind: type[Any], *excluded: str) -> dict[str, Any]:
    """Return the default values of a dataclass's fields."""
    return {
        field.name: field.default
        for field in fields(kind)
        if field.default is not MISSING and field.name not in excluded
    }


def _below(top: int) -> Iterator[int]:
    at = 1
    while at < top:
        yield at
        at *= 2
    if top > 2:
        yield top - 1


def _key(scenario: Draw) -> str:
    """Return a scenario as text, to detect repeats. The profile name does not affect the run."""
    return repr({**plain(scenario), "profile": ""})
