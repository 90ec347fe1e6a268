"""Build and install the wheel, to test commands outside the checkout."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support import ROOT
from tests.support.plugins.shared_builds import shared_build


def install() -> dict[str, Any]:
    """Return the `cwd` and `env` with which Python imports the installed copy."""
    return _options(shared_build("wheel", _build))


def _options(work: Path) -> dict[str, Any]:
    env = os.environ | {"PYTHONPATH": str(work / "site")}
    return {"cwd": work, "env": env}


def _build(work: Path) -> None:
    source, site, options = work / "source", work / "site", _options(work)
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "dynamo", source / "dynamo", ignore=ignored)
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, source)
    pip = "-m pip install -q --no-index --no-build-isolation --no-deps --no-compile --target"
    subprocess.run([sys.executable, *pip.split(), site, source], check=True, **options)
    shutil.rmtree(source)
    where = [sys.executable, "-c", "import dynamo; print(dynamo.__file__)"]
    assert subprocess.check_output(where, text=True, **options).startswith(str(site))
