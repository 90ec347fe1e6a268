"""Run the code of earlier releases, taken from the git history."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parents[2]


def code_of(revision: str, folder: Path) -> Path:
    """The package as it was at a commit, in a folder of its own."""
    command = ["git", "-C", str(HERE), "archive", revision, "dynamo"]
    packed = subprocess.run(command, capture_output=True)
    if packed.returncode:
        pytest.skip(f"there is no {revision} here: {packed.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as files:
        files.extractall(folder, filter="data")
    return folder


def environment(code: Path) -> dict[str, str]:
    """That of a process which runs that code, and not what lies in the current directory."""
    return {**os.environ, "PYTHONPATH": str(code), "PYTHONSAFEPATH": "1"}
