"""Build and install the wheel, to test commands outside the checkout."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support import ROOT


def install(work: Path) -> dict[str, Any]:
    """Install under `work`, and return the `cwd` and `env` with which Python imports that copy."""
    source, site = work / "source", work / "site"
    ignored = shutil.ignore_patterns("__pycache__", "*.so")
    shutil.copytree(ROOT / "dynamo", source / "dynamo", ignore=ignored)
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, source)
    env = os.environ | {"PYTHONPATH": str(site)}
    env.pop("DYNAMO_COMPILED", None)
    options = {"cwd": work, "env": env}
    pip = "-m pip install -q --no-index --no-build-isolation --no-deps --no-compile --target"
    subprocess.run([sys.executable, *pip.split(), site, source], check=True, **options)
    shutil.rmtree(source)
    where = [sys.executable, "-c", "import dynamo; print(dynamo.__file__)"]
    assert subprocess.check_output(where, text=True, **options).startswith(str(site))
    return options
