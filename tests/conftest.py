"""Test selection and process-wide setup.

    python -m pytest                  the quick tests, in under five minutes
    python -m pytest --thorough       the tests marked `thorough`; `.ci/run` runs both sets
    python -m pytest tests/test_X.py  the quick and thorough tests of one file
    python -m pytest -m slow          long campaigns

A run that names no files uses several processes, unless `-n` is given: `-n 0` runs it in one.

The README's command installs the package before it runs the tests, and that copy is out of date
after the next edit. The checkout therefore comes first on the import path, here and, through
PYTHONPATH, in child processes.
"""

from __future__ import annotations

import gc
import os
import re
import signal
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path

import hypothesis
import pytest

ROOT = str(Path(__file__).resolve().parent.parent)
WORKERS_MAX = 8  # each one may run several nodes
ALL_THOROUGH = re.compile(r"^pytestmark = .*\bpytest\.mark\.thorough\b", re.MULTILINE)

if sys.path[0] != ROOT:
    sys.path.insert(0, ROOT)
os.environ["PYTHONPATH"] = os.pathsep.join(
    [ROOT, *(p for p in os.environ.get("PYTHONPATH", "").split(os.pathsep) if p and p != ROOT)]
)

# Output must not depend on the width of the terminal that runs the tests.
for _name in ("COLUMNS", "LINES"):
    os.environ.pop(_name, None)

# Signals that are ignored here, as after `nohup ... &`, would be ignored by all children.
for _number in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
    if signal.getsignal(_number) is signal.SIG_IGN:
        _is_ctrl_c = _number == signal.SIGINT  # some tests interrupt this process
        signal.signal(_number, signal.default_int_handler if _is_ctrl_c else lambda *_: None)

# Property tests generate the same examples in every run, and no example has a time limit.
hypothesis.settings.register_profile(
    "seeded",
    derandomize=True,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("seeded")

# Collection and the simulator allocate millions of objects. With the default threshold, the garbage
# collector takes a large part of their time.
gc.set_threshold(50_000)


class _WithoutAssertionRewriting:
    """Imports the package as an application does.

    pytest otherwise rewrites every module of a distribution that has a plugin, which is slow.
    """

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.partition(".")[0] == "dynamo" else None


if "dynamo" not in sys.modules:  # `tests.support.compiled` imports it first, with its own finders
    sys.meta_path.insert(0, _WithoutAssertionRewriting)

import dynamo  # noqa: E402

# Blocked by its installed name in setup.cfg: a copy of `dynamo` would be imported before this file
# has put the checkout first.
pytest_plugins = (
    "dynamo.testing.plugin",
    "tests.support.ports",  # before the modules that import `free_ports`
    "tests.support.cpu_times",
    "tests.support.engines",
    "tests.support.forked_nodes",
    "tests.support.passed_tests",
    "tests.support.shared_builds",
)

assert Path(dynamo.__file__).resolve().is_relative_to(ROOT), f"not the checkout: {dynamo.__file__}"


@pytest.fixture(autouse=True)
def _alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep commands without a URL from discovering unrelated rings on this machine."""
    monkeypatch.setattr("dynamo.cli.common.nearby.PORTS", ())


@pytest.fixture(autouse=True, scope="module")
def _collected() -> Iterator[None]:
    """Report an unclosed resource in the file that left it, under that file's warning filters."""
    yield
    gc.collect()
    gc.freeze()  # keeps the next collection short


def names_no_files(config: pytest.Config) -> bool:
    source = pytest.Config.ArgsSource
    return config.args_source in (source.TESTPATHS, source.INVOCATION_DIR)


def part(config: pytest.Config) -> str:
    """Which tests are asked for: "quick" ones, the "rest", or "all" that match."""
    if config.getoption("--thorough"):
        return "rest"
    chosen = config.getoption("keyword") or config.getoption("markexpr") != "not slow"
    return "quick" if names_no_files(config) and not chosen else "all"


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Set the defaults of pytest-xdist, before that plugin reads them."""
    option = config.option
    if not config.pluginmanager.hasplugin("xdist") or hasattr(config, "workerinput"):
        return
    if option.numprocesses is None and (names_no_files(config) or option.seeds):
        option.numprocesses = "auto"
    if option.numprocesses and option.dist == "no":
        option.dist = "worksteal"  # keeps the tests of a file together, so they share fixtures


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use more processes than cores, because tests of real nodes often wait."""
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return min(cores + (2 if part(config) == "rest" else 1), WORKERS_MAX)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """In a quick run, do not import the files that contain only thorough tests."""
    if part(config) == "quick" and collection_path.match("test_*.py"):
        return bool(ALL_THOROUGH.search(collection_path.read_text("utf-8"))) or None
    return None


def pytest_collection_finish() -> None:
    gc.freeze()  # later garbage collections skip the modules and the collected tests


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (wanted := part(config)) == "all":
        return
    kept: list[pytest.Item] = []
    left: list[pytest.Item] = []
    for item in items:
        is_quick = item.get_closest_marker("thorough") is None
        (kept if is_quick == (wanted == "quick") else left).append(item)
    config.hook.pytest_deselected(items=left)
    items[:] = kept


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("rocksdb") and find_spec("rocksdict") is None:
        pytest.skip("needs RocksDB, and rocksdict is not installed")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that select tests, simulator seeds and the length of the soak test."""
    parser.addoption(
        "--thorough", action="store_true", help="run the tests that a plain run leaves out"
    )
    parser.addoption("--seed", type=int, default=None, help="run this one seed of the simulator")
    parser.addoption(
        "--seeds", default=None, metavar="N or A..B",
        help="run the first N seeds of the simulator, or those from A to B",
    )  # fmt: skip
    parser.addoption(
        "--minutes", type=float, default=1.0, help="how long test_client_soak.py runs (-m slow)"
    )
