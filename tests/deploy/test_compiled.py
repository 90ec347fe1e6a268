"""The compiled build: it can be made, it serves, and the simulator runs the sources beside it."""

from __future__ import annotations

import ast
import json
import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from functools import cache
from pathlib import Path

import pytest

from dynamo.sim import run
from dynamo.sim.runs.profiles import short
from tests.support import ROOT

pytestmark = pytest.mark.thorough

BUILDER = ROOT / "dynamo" / "deploy" / "builder.py"

SERVES = """
import json, subprocess, sys, dynamo
with dynamo.local(nodes=3, durability="memory") as ring, ring.client() as kv:
    kv["user:42"] = {"visits": 1}
    try:
        kv.put("other", 1, context=kv.read("user:42").context)
        sys.exit("the context of another key was accepted")
    except dynamo.BadContext:
        pass
    watch = kv.group("ada").watch()
    assert watch.poll(0.1) is None
    kv.group("ada")[1] = "one"
    assert watch.poll(30).value == next(kv.group("ada").range()).value == "one"
    status = subprocess.run(
        [sys.executable, "-m", "dynamo", "status", "--json", "--url", ring.url],
        capture_output=True, text=True,
    ).stdout
    print(json.dumps([kv["user:42"], [node["build"] for node in json.loads(status)["nodes"]]]))
"""


def compiled_modules() -> set[str]:
    process = subprocess.run(
        [sys.executable, "-c", "import builder; print(*builder.compiled_files())"],
        cwd=BUILDER.parent, capture_output=True, text=True, check=True,
    )  # fmt: skip
    return set(process.stdout.split())


@cache
def classes(path: Path) -> list[ast.ClassDef]:
    nodes = ast.walk(ast.parse(path.read_text("utf-8")))
    return [node for node in nodes if isinstance(node, ast.ClassDef)]


def test_what_is_to_be_compiled_is_there() -> None:
    assert [name for name in sorted(compiled_modules()) if not (ROOT / name).is_file()] == []


def reused_exception_names(source: str) -> list[str]:
    """Return the names that a function binds both in `except ... as` and in another way."""
    reused = []
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef):
            nodes = list(ast.walk(function))
            bound = {x.id for x in nodes if isinstance(x, ast.Name) and type(x.ctx) is ast.Store}
            bound |= {x.arg for x in nodes if isinstance(x, ast.arg)}
            caught = {x.name for x in nodes if isinstance(x, ast.ExceptHandler)}
            reused += [f"{function.name}: {name}" for name in sorted(bound & caught)]
    return reused


def test_no_exception_shares_its_name_with_another_variable() -> None:
    """mypy accepts that, but compiled code raises TypeError when it catches the exception."""
    sources = [(ROOT / name).read_text("utf-8") for name in sorted(compiled_modules())]
    assert [name for source in sources for name in reused_exception_names(source)] == []
    example = "def f():\n  e = ''\n  try: pass\n  except OSError as e: pass"
    assert reused_exception_names(example) == ["f: e"]


def test_no_class_outside_inherits_from_a_compiled_one() -> None:
    """mypyc refuses that, and only when the module is imported. The simulator runs the sources."""
    files = {ROOT / name for name in compiled_modules()}
    compiled = {cls.name for path in files for cls in classes(path)}
    subclasses = [
        f"{path.relative_to(ROOT)}: {cls.name}({ast.unparse(base)})"
        for path in sorted((ROOT / "dynamo").rglob("*.py"))
        if path not in files and path.relative_to(ROOT).parts[1] not in ("sim", "testing")
        for cls in classes(path)
        for base in cls.bases
        if ast.unparse(base).rpartition(".")[2] in compiled - {x.name for x in classes(path)}
        # `uvicorn.Server`, for example, is not our `Server`.
        if f"\nimport {ast.unparse(base).partition('.')[0]}\n" not in path.read_text("utf-8")
    ]
    assert subclasses == []


def build_wheel(work: Path) -> Path:
    """Compile the package without optimization, and return the directory of the wheel."""
    header = Path(sysconfig.get_path("include")) / "Python.h"
    if shutil.which("cc") is None or not header.exists():
        pytest.skip("no C compiler, or no headers of Python")
    shutil.copytree(
        ROOT / "dynamo", work / "dynamo", ignore=shutil.ignore_patterns("__pycache__", "*.so")
    )
    for name in ("pyproject.toml", "setup.cfg", "README.md"):
        shutil.copy(ROOT / name, work)
    command = "-m pip wheel --no-build-isolation --no-deps -w wheels ."
    build = subprocess.run(
        [sys.executable, *command.split()],
        cwd=work, env=os.environ | {"DYNAMO_COMPILED": "1", "CFLAGS": "-O0"},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    assert build.returncode == 0, build.stdout[-5_000:]
    return work / "wheels"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the compiled package: the wheel that `.ci/compiled` built, or a new one."""
    work = tmp_path_factory.mktemp("compiled")
    (wheel,) = Path(os.environ.get("COMPILED_DIR") or build_wheel(work / "source")).glob("*.whl")
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(work / "site")
    return work / "site"


def python(site: Path, *args: str, **more: str) -> str:
    """What Python prints where that package is installed; what it complains of, if it fails."""
    done = subprocess.run(
        [sys.executable, *args],
        cwd=site.parent, env=os.environ | {"PYTHONPATH": str(site)} | more,
        capture_output=True, text=True, timeout=100,
    )  # fmt: skip
    return done.stdout if done.returncode == 0 else done.stderr


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(600)
class TestInstalled:
    def test_nodes_and_a_client_serve_a_put_and_a_get(self, site: Path) -> None:
        value, builds = json.loads(python(site, "-c", SERVES))
        assert value == {"visits": 1}
        assert len(builds) == 3
        assert all(build.endswith("-compiled") for build in builds)

    def test_the_simulator_runs_the_sources_and_finds_the_same(self, site: Path) -> None:
        here = run(short(1)).digest
        imports = "from dynamo.sim import run; from dynamo.sim.runs.profiles import short"
        assert python(site, "-c", f"{imports}; print(run(short(1)).digest)") == f"{here}\n"

    def test_the_simulator_says_that_it_comes_too_late(self, site: Path) -> None:
        late = "import dynamo; dynamo.connect; import dynamo.sim"
        assert "import dynamo.sim first, or set DYNAMO_COMPILED=0" in python(site, "-c", late)
        assert python(site, "-c", late, DYNAMO_COMPILED="0") == ""

    def test_the_command_of_the_simulator_runs_the_sources(self, site: Path) -> None:
        campaign = ("sim", "run", "--seeds", "7", "--profile", "short", "--coverage", "--json")
        summary = json.loads(python(site, "-m", "dynamo", *campaign))
        assert summary["clean"]
        assert summary["coverage"]["run"] > summary["coverage"]["functions"] / 3
        assert summary["coverage"]["import_only"]

    def test_old_names_of_compiled_modules_can_be_imported(self, site: Path) -> None:
        program = """if 1:
            import dynamo.core.node
            from dynamo.core.cluster.ring import Register
            from dynamo.core.coordinator.put_state import Put
            from dynamo.core.dvv import shed
            print(Register.__name__, Put.__name__, shed.__name__, bool(dynamo.sources.compiled()))
        """
        names = python(site, "-c", f"import dynamo.sources\n{program}").split()
        assert names == ["Ownership", "PutOperation", "drop_superseded", "True"]

    def test_it_can_be_told_to_run_the_sources(self, site: Path) -> None:
        assert "-compiled)" in python(site, "-m", "dynamo", "version")
        assert "-compiled)" not in python(site, "-m", "dynamo", "version", DYNAMO_COMPILED="0")
