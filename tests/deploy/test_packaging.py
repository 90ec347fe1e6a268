"""What an installation says of itself, and what it can do without the storage engine."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
import tomllib
import zipfile
from importlib import import_module
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import dynamo
from dynamo.server.exit_codes import REFUSED, exit_code
from dynamo.storage import StoreUnusable, open_store
from tests.support import ROOT
from tests.support.docs.links import links

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
# Of the text at apache.org, as every distribution has it.
APACHE_2 = "cfc7749b96f63bd31c3c42b5c471bf756814053e847c10f3eb003417bc523d30"

CLIENT = """
import sys
sys.modules["rocksdict"] = None  # importing it fails, as where it is not installed
import dynamo
with dynamo.connect(sys.argv[1]) as kv:
    kv["a"] = {"x": 1}
    kv.counter("hits").increment()
    print(kv["a"], kv.counter("hits").value)
from dynamo.cli.main import main
sys.exit(main(["version", "--url", sys.argv[1]]) or main(["status", "--url", sys.argv[1]]))
"""


def test_the_version_is_stated_in_one_place() -> None:
    module, _, name = PROJECT["tool"]["setuptools"]["dynamic"]["version"]["attr"].rpartition(".")
    assert getattr(import_module(module), name) == dynamo.__version__
    assert "version" not in PROJECT["project"]


def test_the_tests_build_with_the_standard_backend_that_users_get() -> None:
    assert PROJECT["build-system"]["build-backend"] == "setuptools.build_meta"
    (requirement,) = PROJECT["build-system"]["requires"]
    assert requirement in PROJECT["project"]["optional-dependencies"]["test"]


def requirements(extra: str, machine: dict[str, str]) -> set[str]:
    """Return the names of the packages that an extra, or "" for none, requires directly."""
    project, names = PROJECT["project"], set()
    lines = project["optional-dependencies"][extra] if extra else project["dependencies"]
    for needed in map(Requirement, lines):
        if needed.marker is None or needed.marker.evaluate(machine):
            names.add(needed.name)
            if needed.name == project["name"]:
                names.update(*(requirements(other, machine) for other in needed.extras))
    return names


@pytest.mark.parametrize(
    ("system", "processor", "python", "expected"),
    [
        ("linux", "x86_64", "3.14", {"rocksdict", "hdrhistogram"}),
        ("linux", "x86_64", "3.15", set()),
        ("linux", "aarch64", "3.14", {"rocksdict"}),
        ("darwin", "x86_64", "3.14", {"rocksdict"}),
        ("win32", "ARM64", "3.14", set()),
    ],
)
def test_compiled_packages_are_required_only_where_they_have_wheels(
    system: str, processor: str, python: str, expected: set[str]
) -> None:
    machine = {"sys_platform": system, "platform_machine": processor, "python_version": python}
    names = requirements("", machine) | requirements("test", machine)
    assert names & {"rocksdict", "hdrhistogram"} == expected


def test_the_licence_that_the_metadata_names_is_there_word_for_word() -> None:
    (text,) = (ROOT / name for name in PROJECT["project"]["license-files"])
    assert PROJECT["project"]["license"] == "Apache-2.0"
    assert hashlib.sha256(text.read_bytes()).hexdigest() == APACHE_2


def test_the_description_links_the_licence_the_contributing_guide_and_the_release_notes() -> None:
    pages = "dynamo/docs/internals/contributing.md", "dynamo/docs/operating/release-notes.md"
    linked = links(ROOT / PROJECT["project"]["readme"])
    assert {*PROJECT["project"]["license-files"], *pages} <= {*linked}
    assert (ROOT / pages[1]).read_text("utf-8").splitlines()[0].endswith(dynamo.__version__)


@pytest.mark.thorough
@pytest.mark.parametrize("origin", ["clone", "sdist"])
def test_the_wheel_has_every_file_of_the_package(tmp_path: Path, origin: str) -> None:
    def run(*words: str) -> None:
        subprocess.run([sys.executable, *words], cwd=tmp_path, check=True)

    ignored = shutil.ignore_patterns("__pycache__")
    package = shutil.copytree(ROOT / "dynamo", tmp_path / "dynamo", ignore=ignored)
    files = {str(x.relative_to(tmp_path)) for x in package.rglob("*") if x.is_file()}
    for name in ("pyproject.toml", "setup.cfg", "README.md"):
        shutil.copy(ROOT / name, tmp_path)
    source = tmp_path
    if origin == "sdist":
        run("-c", "from setuptools.build_meta import build_sdist; build_sdist('sdist')")
        (source,) = (tmp_path / "sdist").iterdir()
    pip = "-m pip wheel -q --no-index --no-build-isolation --no-deps --no-cache-dir -w wheels"
    run(*pip.split(), str(source))
    with zipfile.ZipFile(next((tmp_path / "wheels").iterdir())) as wheel:
        shipped = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert shipped == files


@pytest.mark.net
def test_clients_and_commands_need_no_storage_engine() -> None:
    with dynamo.local(nodes=1, durability="memory") as ring:
        done = subprocess.run(
            [sys.executable, "-c", CLIENT, ring.url], capture_output=True, text=True, timeout=60
        )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines()[0] == "{'x': 1} 1"
    assert "new data directories use SQLite" in done.stdout


def test_a_node_without_the_storage_engine_says_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with pytest.raises(StoreUnusable, match=r"python3\.14 -m venv") as caught:
        open_store(tmp_path, "fsync", "shop", "n1", engine="rocksdb")
    assert exit_code(caught.value) == REFUSED, "a start is not to be tried again and again"
