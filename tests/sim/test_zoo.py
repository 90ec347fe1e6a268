"""The bug zoo: every mistake in it is seen, the first promise to break is one that it should break,
and nothing of it is left in the code afterwards.

    python -m pytest tests/sim/test_zoo.py              each mistake in its element
    dynamo sim zoo                                  the same ones under ordinary seeds: a real hunt

No seed is known by heart here. Any change of the core shifts what seeds do; so each mistake has a
ring that is made for it, in which at least one seed in ten sees it, and most see it at once.
"""

from __future__ import annotations

import importlib
import os
import pkgutil
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context
from types import ModuleType
from typing import Any

import pytest

import dynamo.client
import dynamo.core
import dynamo.sim
import dynamo.storage
from dynamo.core.coordinator.fanout import Fanout
from dynamo.sim import run, zoo
from dynamo.sim.campaigns.hunt import JUDGED, Hunt
from dynamo.sim.runs.profiles import PROFILES, short
from dynamo.sim.zoo import needs

pytestmark = pytest.mark.thorough

TRIED_MAX = 100  # seeds; one in ten would do
# Which it takes many seeds to see: together as long as a third of all the others.
RARE = ("no-fence", "no-joint-quorum", "old-disk-believed", "each-round-another-put")
USUAL = [name for name in zoo.ENTRIES if name not in RARE]
SOUGHT = (*USUAL, *RARE)
EVERY_PROMISE = "test_every_promise_that_is_judged_is_the_first_to_report_some_mistake"


# --- Every mistake is seen ------------------------------------------------------------------------


@cache
def clean(near: needs.Needs, seed: int) -> bool:
    """Whether the code as it is keeps its promises: a seed that fails by itself proves nothing."""
    return not run(near(short(seed)), tracing=False, brief=True).violations


def seen(name: str) -> str:
    """The promise that is seen broken first with this mistake in the code, "" for none."""
    entry = zoo.ENTRIES[name]
    for seed in range(TRIED_MAX):
        number, text = zoo.provoke(entry, entry.element(seed))
        if entry.is_shown_by(number, text) and clean(entry.near, seed):
            return number
    return ""


@pytest.fixture(scope="module")
def sightings(request: pytest.FixtureRequest) -> Iterator[dict[str, Future[str]]]:
    """What `seen` says of each mistake that is asked for: looked for by all processors at once."""
    calls = [getattr(item, "callspec", None) for item in request.session.items]
    names = [call.params["name"] for call in calls if call and call.params.get("name") in SOUGHT]
    if any(item.name == EVERY_PROMISE for item in request.session.items):
        names = [*dict.fromkeys([*names, *USUAL])]
    # A fresh interpreter each: a fork would share what this one has open.
    with ProcessPoolExecutor(os.cpu_count(), mp_context=get_context("spawn")) as pool:
        yield {name: pool.submit(seen, name) for name in names}
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize(
    "name", [*USUAL, *(pytest.param(name, marks=pytest.mark.slow) for name in RARE)]
)
def test_a_mistake_is_seen_and_without_it_the_same_seed_is_clean(
    name: str, sightings: dict[str, Future[str]]
) -> None:
    assert sightings[name].result(), f"not as it should be seen, in none of {TRIED_MAX} seeds"


def test_where_arcs_move_all_the_time_they_do_arrive() -> None:
    report = run(needs.CONTESTED(short(2)))
    assert not report.violations, report.story()
    assert report.marks["moves_switched"] > 0
    assert {name for name, _ in report.draw.forced if report.marks[f"forced {name}"]}


def test_there_are_enough_mistakes_and_each_says_where_it_comes_from() -> None:
    assert len(zoo.ENTRIES) >= 30
    for entry in zoo.ENTRIES.values():
        assert entry.story.endswith("."), entry.name
        assert entry.source, entry.name
        assert entry.breaks, entry.name


def test_every_promise_that_is_judged_is_the_first_to_report_some_mistake(
    sightings: dict[str, Future[str]],
) -> None:
    assert {*JUDGED, "N0"} <= {sightings[name].result() for name in USUAL}


# --- Nothing is left of it ------------------------------------------------------------------------


def modules() -> Iterator[ModuleType]:
    for package in (dynamo.core, dynamo.client, dynamo.sim, dynamo.storage):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if found.name.rpartition(".")[2] not in (
                "aio",
                "blocking",
                "farm",
                "rocks",
                "turns",
                "wires",
            ):
                yield importlib.import_module(found.name)


def contents() -> dict[tuple[str, str], Any]:
    """Every function, constant and class attribute that a mistake could have replaced."""
    found: dict[tuple[str, str], Any] = {}
    for module in modules():
        for name, value in vars(module).items():
            if callable(value) or name.isupper():
                found[module.__name__, name] = value
            if isinstance(value, type) and value.__module__ == module.__name__:
                owner = f"{module.__name__}.{name}"
                found.update(((owner, member), x) for member, x in vars(value).items())
    return found


def changed(before: dict[tuple[str, str], Any]) -> list[tuple[str, str]]:
    now = contents()
    return [key for key in {**before, **now} if before.get(key) is not now.get(key)]


def test_a_mistake_changes_the_real_code_and_everything_is_put_back() -> None:
    before = contents()
    for entry in zoo.ENTRIES.values():
        with entry.planted():
            assert changed(before), f"{entry.name} changes nothing"
        assert changed(before) == [], entry.name


def test_everything_is_put_back_when_the_run_raises() -> None:
    before = contents()
    with pytest.raises(ZeroDivisionError):
        with_planted(zoo.ENTRIES["names-counted-and-not-disks"], lambda: 1 // 0)
    assert changed(before) == []


def test_one_thing_replaced_twice_comes_back_as_it_was_first() -> None:
    class Real:
        """What was there."""

        @staticmethod
        def done() -> str:
            return "real"

    first = vars(Real)["done"]
    plant = zoo.Plant()
    plant.set(Real, "done", lambda self: "once")
    plant.set(Real, "done", lambda self: "twice")
    plant.clear()
    assert vars(Real)["done"] is first
    assert Real.done() == "real"


def test_what_is_inherited_is_not_left_behind_in_the_heir() -> None:
    class Parent:
        """It has something."""

        kept = 1

    class Heir(Parent):
        """It has nothing of its own."""

    plant = zoo.Plant()
    plant.set(Heir, "kept", 2)
    assert (Parent.kept, Heir.kept) == (1, 2)
    plant.clear()
    assert "kept" not in vars(Heir)


def test_a_mistake_that_does_not_fit_the_code_any_more_says_so() -> None:
    with pytest.raises(AttributeError, match="Fanout has no old_name"):
        zoo.Plant().set(Fanout, "old_name", None)


# --- Hunting --------------------------------------------------------------------------------------


def test_a_hunt_counts_its_seeds_and_says_what_was_seen_first() -> None:
    catch = zoo.hunt(zoo.ENTRIES["nothing-superseded"], 5, 2, "short")
    assert catch is not None
    assert (catch.seeds, catch.number) == (catch.seed - 2 + 1, "I4")
    assert catch.text.startswith("I4 ")


def test_a_hunt_that_sees_nothing_says_so() -> None:
    harmless = zoo.Entry("none", "Nothing is wrong.", "nowhere", ("I1",), lambda plant: None)
    assert zoo.hunt(harmless, 2, 0, "short") is None


def test_a_mistake_with_a_profile_of_its_own_is_hunted_there_whatever_is_asked_for() -> None:
    entry = zoo.ENTRIES["one-step-flip"]
    assert entry.within("short") == entry.draw(3, "short").profile == "membership"
    assert zoo.ENTRIES["nothing-superseded"].draw(3, "short") == PROFILES["short"](3)
    job = Hunt(["one-step-flip"], profile="short").more()
    assert job is not None
    assert job.drawn() == entry.draw(0)


def test_a_seed_that_fails_by_itself_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = zoo.ENTRIES["refused-and-stored"]
    monkeypatch.setattr(
        zoo, "run", lambda draw, **how: with_planted(entry, lambda: run(draw, **how))
    )
    harmless = zoo.Entry("none", "Nothing is wrong.", "nowhere", ("I1",), lambda plant: None)
    assert zoo.hunt(harmless, 2, 0, "short") is None


def with_planted(entry: zoo.Entry, call: Callable[[], Any]) -> Any:
    with entry.planted():
        return call()
