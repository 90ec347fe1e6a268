"""Runs pytest on a test file as a user of `dynamo.testing` would."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT


def of_a_user(tmp_path: Path, text: str, *options: str, plugins: tuple[str, ...] = ()) -> str:
    """Run a user's test file and return the output. `-p` replaces the plugin's entry point."""
    (tmp_path / "test_of_a_user.py").write_text(text)
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    environment = {name: text for name, text in os.environ.items() if name != "DYNAMO_SEED"}
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "--strict-markers",
            "-p",
            "no:cacheprovider",
            *plugins,
            "-p",
            "dynamo.testing.plugin",
            *options,
        ],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        env=environment | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
    )
    return done.stdout + done.stderr
