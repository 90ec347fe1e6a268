"""Each test is in one tier, and `.ci/run --failed` repeats only what failed or did not run."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.plugins.passed_tests import VARIABLE

pytestmark = pytest.mark.thorough

TESTS = """
import pathlib, pytest

IS_FIXED = pathlib.Path("fixed").exists()

@pytest.fixture(autouse=True)
def logged(request):
    with open("ran", "a") as file:
        print(request.node.name, file=file)
    yield
    assert IS_FIXED or request.node.name != "test_teardown"

def test_passes(): pass
def test_teardown(): pass
def test_fails(): assert IS_FIXED
"""


def bash(folder: Path, script: str) -> subprocess.CompletedProcess[str]:
    prelude = f"set -euo pipefail; source '{ROOT}/.ci/steps'; results=$PWD scratch=$PWD\n"
    return subprocess.run(
        ["bash", "-c", prelude + script], cwd=folder, capture_output=True, text=True
    )


def take_log(folder: Path) -> list[str]:
    log = folder / "ran"
    names = log.read_text().split() if log.exists() else []
    log.unlink(missing_ok=True)
    return sorted(names)


def test_only_checks_that_failed_or_did_not_run_are_repeated(tmp_path: Path) -> None:
    script = """
        log() { echo "$1" >> ran; [ "$1" != b ] || [ -e fixed ]; }
        left() { check "check a" log a; }
        right() { check "check b" log b; }
        step setup log setup
        in_parallel left right
        check "check c" log c
    """
    assert (bash(tmp_path, script).returncode, take_log(tmp_path)) == (1, ["a", "b", "setup"])
    assert (bash(tmp_path, script).returncode, take_log(tmp_path)) == (1, ["b", "setup"])
    (tmp_path / "fixed").touch()
    assert (bash(tmp_path, script).returncode, take_log(tmp_path)) == (0, ["b", "c", "setup"])


@pytest.mark.parametrize("workers", [0, 1])
def test_only_tests_that_failed_or_did_not_run_are_repeated(tmp_path: Path, workers: int) -> None:
    def run(*options: str) -> tuple[int, list[str]]:
        command = [sys.executable, "-m", "pytest", "-n", str(workers), *options]
        command += ["-p", "xdist", "-p", "tests.support.plugins.passed_tests"]
        env = {VARIABLE: str(tmp_path / "passed"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=tmp_path, env=os.environ | env, capture_output=True)
        return done.returncode, take_log(tmp_path)

    (tmp_path / "test_example.py").write_text(TESTS)
    assert run() == (1, ["test_fails", "test_passes", "test_teardown"])
    (tmp_path / "test_example.py").write_text(TESTS + "def test_new(): pass\n")
    (tmp_path / "fixed").touch()
    assert run() == (0, ["test_fails", "test_new", "test_teardown"])
    assert run() == (0, [])


def test_slowest_files_are_summed_over_their_tests(tmp_path: Path) -> None:
    (tmp_path / "times").write_text("30 a.py::x\n20 b.py::x[1 2]\n25 b.py::y\n1 c.py::x\n")
    lines = bash(tmp_path, "slowest_files times 2").stdout.splitlines()
    assert [line.split() for line in lines[1:]] == [["45", "s", "b.py"], ["30", "s", "a.py"]]


def test_unknown_option_is_rejected_before_anything_runs() -> None:
    done = subprocess.run(["bash", ROOT / ".ci/run", "--faild"], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr[:6]) == (2, "", "usage:")


def test_format_applies_safe_fixes_and_reports_the_rest(tmp_path: Path) -> None:
    (tmp_path / ".ci").mkdir()
    shutil.copy(ROOT / ".ci/format", tmp_path / ".ci")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    path = {"PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])}

    def formatted(source: str) -> tuple[int, str]:
        (tmp_path / "example.py").write_text(source)
        done = subprocess.run(["bash", tmp_path / ".ci/format"], env=os.environ | path)
        return done.returncode, (tmp_path / "example.py").read_text()

    assert formatted("import os\nprint( 'a' )\n") == (0, 'print("a")\n')
    assert formatted("print( undefined )\n") == (1, "print(undefined)\n")


def test_failed_continues_a_run_with_its_scope(tmp_path: Path) -> None:
    def begin(options: str) -> tuple[int, list[str]]:
        script = f"""
            root='{ROOT}' results=$PWD/results
            begin_run {options}
            log() {{ echo "$1" >> ran; }}
            log "$scope"
            check first log checked
        """
        return bash(tmp_path, script).returncode, take_log(tmp_path)

    assert begin("--failed") == (2, [])
    assert begin("--release") == (0, ["checked", "release"])
    for invalid in ("--heavy no-such-revision", "--heavy --failed", "--release main"):
        assert begin(invalid) == (2, [])
    assert begin("--failed") == (0, ["release"])
    assert begin("") == (0, ["checked", "default"])
    assert begin("--failed") == (0, ["default"])
    assert begin("--release --failed") == begin("--failed") == (0, ["release"])


TIERED_TESTS = """
import pytest
{file_marker}
def test_unmarked(): pass
@pytest.mark.thorough
def test_thorough(): pass
@pytest.mark.parametrize("size", [pytest.param("large", marks=pytest.mark.heavy)])
def test_heavy(size): pass
@pytest.mark.slow
def test_slow(): pass
"""


def test_the_tiers_have_every_test_once_except_the_slow_ones(tmp_path: Path) -> None:
    def collect(*options: str) -> list[str]:
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "tests.support.plugins.tiers",
            "-m",
            "not slow",
        ]
        env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        output = subprocess.check_output([*command, "--co", "-q", *options], cwd=tmp_path, env=env)
        return [".".join(x) for x in re.findall(r"test_(\w)\.py::test_(\w+)", output.decode())]

    file_markers = {
        "a": "",
        "b": "pytestmark = pytest.mark.thorough",
        "c": "pytestmark = [\n    pytest.mark.heavy,\n]",
    }
    for name, marker in file_markers.items():
        (tmp_path / f"test_{name}.py").write_text(TIERED_TESTS.format(file_marker=marker))
    (tmp_path / "test_d.py").write_text(
        "import pytest\npytestmark = pytest.mark.thorough\ndef test_unmarked(): pass\n"
        "@pytest.mark.quick\ndef test_quick(): pass\n"
    )
    assert collect() == ["a.unmarked", "d.quick"]
    assert collect("--thorough") == ["a.thorough", "b.unmarked", "b.thorough", "d.unmarked"]
    assert collect("--heavy") == ["a.heavy", "b.heavy", "c.unmarked", "c.thorough", "c.heavy"]
    assert collect("test_b.py") == ["b.unmarked", "b.thorough", "b.heavy"]
