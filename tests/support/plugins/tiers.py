"""A pytest plugin that selects a tier of tests by their markers.

    python -m pytest                  the quick tests, which have none of these markers
    python -m pytest --thorough       those marked `thorough`: all other cheap tests
    python -m pytest --heavy          those marked `heavy`, which `.ci/run --release` adds
    python -m pytest -m slow          long campaigns, which CI does not run
    python -m pytest --invariant N1   those marked as tests of an invariant
    python -m pytest tests/test_X.py  all tests of a file, except the slow ones; see also --quick

A test with several of the markers is in the latest of their tiers, except that `quick` keeps a test
of a thorough file in the quick tier. A run that names no files uses several processes, unless `-n`
is given: `-n 0` runs it in one.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

WORKERS_MAX = 8  # each one may run several nodes
FILE_MARKERS = re.compile(r"^pytestmark = (\[\n(?: .*\n)*|.*)", re.MULTILINE)
LATER_TIERS = {"quick": ("thorough", "heavy", "slow"), "thorough": ("heavy", "slow")}


def tier_of(item: pytest.Item) -> str:
    markers = ("heavy", "quick", "thorough")
    return next((name for name in markers if item.get_closest_marker(name)), "quick")


def names_no_files(config: pytest.Config) -> bool:
    source = pytest.Config.ArgsSource
    return config.args_source in (source.TESTPATHS, source.INVOCATION_DIR)


def selected_tier(config: pytest.Config) -> str | None:
    """Return the tier to run, or None if the command selects its tests in another way."""
    if tiers := {*config.getoption("tiers")}:
        if len(tiers) > 1:
            raise pytest.UsageError("choose one tier; `pytest tests` runs all three")
        return tiers.pop()
    has_filter = config.getoption("keyword") or config.getoption("markexpr") != "not slow"
    return "quick" if names_no_files(config) and not has_filter else None


def pytest_addoption(parser: pytest.Parser) -> None:
    for tier in ("quick", "thorough", "heavy"):
        parser.addoption(
            f"--{tier}",
            dest="tiers",
            action="append_const",
            const=tier,
            default=[],
            help=f"run only the {tier} tests",
        )
    parser.addoption("--invariant", metavar="ID", help="run only the tests of this invariant")


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Set the defaults of pytest-xdist, before that plugin reads them."""
    option = config.option
    if not config.pluginmanager.hasplugin("xdist") or hasattr(config, "workerinput"):
        return
    if option.numprocesses is None and (names_no_files(config) or config.getoption("seeds", None)):
        option.numprocesses = "auto"
    if option.numprocesses and option.dist == "no":
        option.dist = "worksteal"  # keeps the tests of a file together, so they share fixtures


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use more processes than cores, because tests of real nodes often wait."""
    cores = os.process_cpu_count() or 1
    return min(cores + (2 if selected_tier(config) in ("thorough", "heavy") else 1), WORKERS_MAX)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file whose own marker puts all of its tests in a later tier."""
    later = LATER_TIERS.get(selected_tier(config), ())
    if later and collection_path.match("test_*.py"):
        source = collection_path.read_text("utf-8")
        if "pytest.mark.quick" in source:
            return None
        markers = "".join(FILE_MARKERS.findall(source))
        return any(f"pytest.mark.{name}" in markers for name in later) or None
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier, invariant = selected_tier(config), config.getoption("invariant")

    def is_selected(item: pytest.Item) -> bool:
        ids = [x for marker in item.iter_markers("invariant") for x in marker.args]
        return tier in (None, tier_of(item)) and invariant in (None, *ids)

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
