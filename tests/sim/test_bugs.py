"""Injected bugs: each is caught by the right invariant and removed afterwards.

    python -m pytest tests/sim/test_bugs.py    each bug in a scenario tailored to it
    dynamo sim zoo                             the same bugs under ordinary seeds

No test depends on one seed, because any change to the core changes what a seed does. Instead, each
bug has a scenario in which many seeds catch it. Most are caught by the first seed.
"""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Callable, Iterator
from dataclasses import fields
from functools import cache
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

import dynamo.admin
import dynamo.client
import dynamo.core
import dynamo.sim
import dynamo.storage
from dynamo.core.coordinator.fanout import Fanout
from dynamo.sim import bugs, run
from dynamo.sim.bugs import triggers
from dynamo.sim.campaigns.bug_search import INVARIANTS, BugSearch
from dynamo.sim.checkers.oracle import StopRun
from dynamo.sim.cluster.world import World
from dynamo.sim.runs import simulation
from dynamo.sim.runs.profiles import PROFILES, draw, short
from dynamo.sim.runs.simulation import Draw

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(900)]

TRIED_MAX = 100  # seeds; one in ten would do
MARGIN_MS = 100
# Bugs that are too expensive for CI.
RARE = (
    # These need many seeds.
    *("no-fence", "no-joint-quorum", "old-disk-believed", "each-round-another-put"),
    # These are caught only when a long time limit of the simulator has passed.
    *("target-derived-again", "phase-2-left-to-its-driver", "own-record-not-refuted"),
)
USUAL = [name for name in bugs.BUGS if name not in RARE]
# Where to start the search, for bugs that the first seeds miss. An outdated entry only costs time.
FIRST_SEED = {
    "answer-counted-twice": 7,
    "blank-owner-counts": 15,
    "cancelled-call-keeps-its-turn": 10,
    "changed-anew-though-it-may-be-stored": 2,
    "checks-not-checked": 2,
    "collected-while-a-hint-lives": 8,
    "collected-while-an-owner-is-away": 10,
    "copy-from-one-owner-only": 11,
    "dropped-before-proof": 13,
    "forwarded-again-as-new": 26,
    "forwarding-ignores-round-trip": 4,
    "full-disk-called-writable": 14,
    "full-disk-refuses-tombstones": 2,
    "hint-erased-though-it-grew": 1,
    "hints-of-a-moved-home-dropped": 1,
    "identical-hint-taken-as-unchanged": 1,
    "ids-compared-and-not-dots": 6,
    "ids-expire-during-an-outage": 6,
    "lag-ignores-refilling-site": 2,
    "loss-not-written-down": 9,
    "missing-version-reported-as-purged": 53,
    "names-counted-and-not-disks": 1,
    "numbers-begin-alike": 21,
    "old-tree-believed": 4,
    "older-read-replaces-own-write": 1,
    "one-failure-called-an-outage": 15,
    "only-what-is-held-is-known": 2,
    "operations-never-forgotten": 1,
    "overflowed-read-forgotten": 4,
    "overwrite-keeps-missed-value": 12,
    "phase-2-without-votes": 10,
    "power-cut-unnoticed": 2,
    "promise-not-kept": 1,
    "put-ids-not-remembered": 1,
    "range-counts-unsynced-replica": 36,
    "range-follows-the-longest-page": 18,
    "read-modify-write-overwritten": 1,
    "recovering-ring-called-healthy": 1,
    "released-by-the-local-clock": 2,
    "removed-node-believed": 9,
    "requests-share-their-reads": 2,
    "resent-addition-survives-its-removal": 5,
    "rollback-unnoticed": 5,
    "second-dot-kept": 2,
    "session-accepts-stale-reads": 1,
    "siblings-kept-from-the-writer": 2,
    "siblings-that-are-missing-replaced": 1,
    "stand-in-forgets-the-forward": 16,
    "superseded-without-a-quorum-of-promises": 3,
    "threads-share-their-reads": 1,
    "turn-handed-on-with-siblings": 9,
    "unsynced-replica-called-readable": 55,
    "update-repeated-elsewhere": 5,
    "watch-accepts-stale-reads": 21,
}


# --- Every bug is caught --------------------------------------------------------------------------


def first_violation(bug: bugs.InjectedBug, seed: int) -> tuple[str, str, int | None]:
    """Return the invariant and text of the first violation, and its time if the load caused it."""
    load, caught_ms = simulation._load, []

    def watched_load(scenario: Draw, world: World, *others: Any) -> Any:
        try:
            return load(scenario, world, *others)
        except StopRun:
            caught_ms.append(world.now_ms)
            raise

    with mock.patch.object(simulation, "_load", watched_load):
        number, text = bugs.run_with_bug(bug, bug.tailored(seed))
    return number, text, max(caught_ms, default=None)


def clean(trigger: triggers.Trigger, seed: int, caught_ms: int | None) -> bool:
    """Return whether the seed passes without the bug. If not, its failure proves nothing.

    If the bug was caught during the load, the run ends shortly after that time.
    """
    if caught_ms is None:
        return clean_to_the_end(trigger, seed)
    run_until, end_ms = World.run_until, caught_ms + MARGIN_MS

    def run_until_the_end(world: World, until_ms: int) -> None:
        run_until(world, min(until_ms, end_ms))
        if until_ms > end_ms:
            raise StopRun

    with mock.patch.object(World, "run_until", run_until_the_end):
        return not run(trigger(short(seed)), tracing=False, brief=True).violations


@cache
def clean_to_the_end(trigger: triggers.Trigger, seed: int) -> bool:
    return not run(trigger(short(seed)), tracing=False, brief=True).violations


@cache
def seen(name: str) -> str:
    """Return the first invariant violated with this bug injected, or "" if it is not caught."""
    bug = bugs.BUGS[name]
    first = FIRST_SEED.get(name, 0)
    for seed in [*range(first, TRIED_MAX), *range(first)]:
        number, text, caught_ms = first_violation(bug, seed)
        if bug.explains(number, text) and clean(bug.trigger, seed, caught_ms):
            return number
    return ""


def test_violation_that_also_occurs_without_the_bug_is_not_clean() -> None:
    bug = bugs.BUGS["nothing-superseded"]
    *_, caught_ms = first_violation(bug, 0)
    assert caught_ms is not None
    assert clean(bug.trigger, 0, caught_ms)
    with bug.injected():
        assert not clean(bug.trigger, 0, caught_ms)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "name", [*USUAL, *(pytest.param(name, marks=pytest.mark.slow) for name in RARE)]
)
def test_injected_bug_is_caught_by_a_seed_that_otherwise_passes(name: str) -> None:
    assert seen(name), f"not caught as expected in {TRIED_MAX} seeds"


@pytest.mark.heavy
def test_partition_moves_complete_in_the_contested_scenario() -> None:
    report = run(triggers.CONTESTED(short(2)))
    assert not report.violations, report.story()
    assert report.marks["moves_switched"] > 0
    assert {name for name, _ in report.draw.forced if report.marks[f"forced {name}"]}


def test_zoo_has_enough_bugs_each_with_a_description_and_source() -> None:
    assert len(bugs.BUGS) >= 30
    for bug in bugs.BUGS.values():
        assert bug.description.endswith("."), bug.name
        assert bug.source, bug.name
        assert bug.invariants, bug.name


def faults_actions_and_options(scenario: Draw) -> set[str]:
    names = {*scenario.kinds}
    for client in filter(None, scenario.habits):
        names |= {action for action, weight in client.weights.items() if weight}
        names |= {field.name for field in fields(client) if getattr(client, field.name) is True}
    return names


def test_profile_of_each_bug_has_the_faults_actions_and_options_of_its_trigger() -> None:
    """Otherwise no seed of `dynamo sim zoo` can detect the bug."""

    @cache
    def generated(profile: str) -> set[str]:
        return {x for seed in range(60) for x in faults_actions_and_options(draw(seed, profile))}

    in_every_trigger = faults_actions_and_options(triggers.scenario_with()(short(0)))
    missing = {}
    for bug in bugs.BUGS.values():
        needed = faults_actions_and_options(bug.tailored(0)) - in_every_trigger
        if not bug.rare and (names := needed - generated(bug.profile_for("default"))):
            missing[bug.name] = names
    assert missing == {}


@pytest.mark.heavy
def test_every_judged_invariant_is_the_first_to_catch_some_bug() -> None:
    """A bug that lists only one invariant already shows this, in the first test of this file."""
    listed = {name: bugs.BUGS[name].invariants for name in USUAL}
    for number in [*INVARIANTS, "N0"]:
        if (number,) not in listed.values():
            ranked = sorted((x.index(number), name) for name, x in listed.items() if number in x)
            assert any(seen(name) == number for _, name in ranked), number


# --- Injected bugs are removed --------------------------------------------------------------------


def modules() -> Iterator[ModuleType]:
    for package in (dynamo.admin, dynamo.core, dynamo.client, dynamo.sim, dynamo.storage):
        for module_info in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module_info.name.rpartition(".")[2] not in (
                "aio",
                "blocking",
                "worker_pool",
                "rocks",
                "turns",
                "wires",
            ):
                yield importlib.import_module(module_info.name)


def contents() -> dict[Any, dict[str, Any]]:
    """Return every module and class that a bug could patch, with a copy of its attributes."""
    owners: list[Any] = []
    for module in modules():
        classes = [x for x in vars(module).values() if isinstance(x, type)]
        owners += [module, *(x for x in classes if x.__module__ == module.__name__)]
    return {owner: vars(owner).copy() for owner in owners}


def changed(before: dict[Any, dict[str, Any]]) -> list[Any]:
    return [owner for owner, attributes in before.items() if vars(owner) != attributes]


@pytest.mark.rocksdb
def test_injection_changes_the_code_and_is_fully_undone() -> None:
    before = contents()
    for bug in bugs.BUGS.values():
        with bug.injected():
            assert changed(before), f"{bug.name} changes nothing"
        assert changed(before) == [], bug.name


@pytest.mark.rocksdb
def test_injection_is_undone_when_the_run_raises() -> None:
    before = contents()
    with pytest.raises(ZeroDivisionError):
        with_injected(bugs.BUGS["names-counted-and-not-disks"], lambda: 1 // 0)
    assert changed(before) == []


def test_attribute_replaced_twice_is_restored_to_the_original() -> None:
    class Real:
        """The class to patch."""

        @staticmethod
        def done() -> str:
            return "real"

    first = vars(Real)["done"]
    patcher = bugs.Patcher()
    patcher.set(Real, "done", lambda self: "once")
    patcher.set(Real, "done", lambda self: "twice")
    patcher.clear()
    assert vars(Real)["done"] is first
    assert Real.done() == "real"


def test_patching_an_inherited_attribute_leaves_nothing_on_the_subclass() -> None:
    class Parent:
        """Defines the attribute."""

        kept = 1

    class Heir(Parent):
        """Inherits the attribute."""

    patcher = bugs.Patcher()
    patcher.set(Heir, "kept", 2)
    assert (Parent.kept, Heir.kept) == (1, 2)
    patcher.clear()
    assert "kept" not in vars(Heir)


def test_patching_a_missing_attribute_raises() -> None:
    with pytest.raises(AttributeError, match="Fanout has no old_name"):
        bugs.Patcher().set(Fanout, "old_name", None)


# --- Searching ------------------------------------------------------------------------------------


@pytest.mark.heavy
def test_hunt_reports_the_seed_count_and_first_violation() -> None:
    detection = bugs.search(bugs.BUGS["nothing-superseded"], 5, 2, "short")
    assert detection is not None
    assert (detection.seeds, detection.number) == (detection.seed - 2 + 1, "I4")
    assert detection.text.startswith("I4 ")


@pytest.mark.heavy
def test_hunt_without_a_violation_returns_none() -> None:
    harmless = bugs.InjectedBug(
        "none", "Nothing is wrong.", "nowhere", ("I1",), lambda patcher: None
    )
    assert bugs.search(harmless, 2, 0, "short") is None


def test_bug_with_its_own_profile_overrides_the_requested_profile() -> None:
    bug = bugs.BUGS["one-step-flip"]
    assert bug.profile_for("short") == bug.draw(3, "short").profile == "membership"
    assert bugs.BUGS["nothing-superseded"].draw(3, "short") == PROFILES["short"](3)
    job = BugSearch(["one-step-flip"], profile="short").next_job()
    assert job is not None
    assert job.scenario() == bug.draw(0)


def test_seed_that_fails_without_the_bug_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    bug = bugs.BUGS["refused-and-stored"]
    monkeypatch.setattr(
        bugs, "run", lambda draw, **how: with_injected(bug, lambda: run(draw, **how))
    )
    harmless = bugs.InjectedBug(
        "none", "Nothing is wrong.", "nowhere", ("I1",), lambda patcher: None
    )
    assert bugs.search(harmless, 2, 0, "short") is None


def with_injected(bug: bugs.InjectedBug, call: Callable[[], Any]) -> Any:
    with bug.injected():
        return call()
