"""The mutation runner, on a small project."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.mutation.mutant import sample

pytestmark = pytest.mark.thorough


PRODUCT = """\
class Shop:
    def price(self, count, each=3):
        if count > 10:
            return 0
        return count * each
"""
TESTS = """\
import subprocess
from shop.prices import Shop

def test_with_a_process():
    assert Shop().price(11) == 0
    subprocess.run(["true"])

def test_price():
    assert Shop().price(2) == 6
"""
# Builds its mutants by hand, so that it does not need mutmut.
PROGRAM = """\
import argparse, inspect, sys, textwrap, pytest
from shop.prices import Shop
from tests.tools.mutation import scoring
from tests.tools.mutation.__main__ import MutationRun
from tests.tools.mutation.mutant import Mutant

scoring.TIMEOUT_SECONDS = 0.5
name, source = "shop.prices:Shop.price", textwrap.dedent(inspect.getsource(Shop.price))
changes = [
    (5, "count * each", "count / each"),
    (3, "each=3", "each=4"),
    (3, "count > 10", "count >= 10"),
    (4, "return 0", "return 1"),
    (5, "return count * each", "while True: pass"),
]
mutants = [
    Mutant(name, number, range(line, line + 1), source, source.replace(old, new))
    for number, (line, old, new) in enumerate(changes, 1)
]
run = MutationRun(mutants, [name], argparse.Namespace(jobs=2, seconds=5))
exit_code = pytest.main(["-qq", "--capture=sys"], plugins=[run])
print(scoring.report(run.results))
sys.exit(exit_code)
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/prices.py").write_text(PRODUCT)
    (tmp_path / "test_shop.py").write_text(TESTS)
    (tmp_path / "pyproject.toml").write_text('[tool.mutmut]\nsource_paths = ["shop"]\n')
    return tmp_path


def python(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # the plugins are slow to import
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=project, env=env, capture_output=True, text=True)


def test_a_sample_depends_on_the_seed_and_not_on_the_other_mutants():
    names = [f"module:function:{number}" for number in range(100)]
    chosen = sample(names, 1, 10)
    assert len(set(chosen)) == 10
    assert set(chosen) != set(sample(names, 2, 10))
    assert sample([*reversed(chosen), *sorted(set(names) - set(chosen))[::2]], 1, 10) == chosen


@pytest.mark.heavy
def test_each_mutant_gets_its_status_and_no_source_file_changes(project):
    done = python(project, "-c", PROGRAM)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 of 2 tests count" in done.stdout
    for number, status in enumerate(["killed", "killed", "survived", "uncovered", "timeout"], 1):
        assert f"{status} shop.prices:Shop.price:{number}:" in done.stdout
    assert "-    if count > 10:\n+    if count >= 10:" in done.stdout
    assert "Score: 3 of 5 detected" in done.stdout
    assert (project / "shop/prices.py").read_text() == PRODUCT


def test_no_mutant_runs_if_a_test_fails_without_one(project):
    (project / "test_shop.py").write_text(TESTS.replace("== 6", "== 7"))
    done = python(project, "-c", PROGRAM)
    assert done.returncode == 1
    assert "test_shop.py::test_price fails without a mutant" in done.stdout + done.stderr
    assert "killed" not in done.stdout


@pytest.mark.heavy
def test_the_command_runs_a_sample_and_then_only_its_survivors(project):
    pytest.importorskip("mutmut")
    command = "-m", "tests.tools.mutation", "--tests", "test_shop.py"
    assert "Score: 2 of 5 detected" in python(project, *command).stdout
    (project / "test_shop.py").write_text(f"{TESTS}    assert Shop().price(10) == 30\n")
    assert "Score: 1 of 3 detected" in python(project, *command, "--survivors").stdout
