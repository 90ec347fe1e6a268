"""Run the code of earlier releases, taken from the git history."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dynamo.embedded import processes
from tests.support import ROOT
from tests.support.plugins.shared_builds import shared_build

# The commits whose data every later release opens.
RELEASES = {
    "0.1.0": "dc8aabc",
    "0.3.0": "4e85be1",
    "0.4.0": "7a7088fa",
    "0.5.0": "01453690",
    "0.6.0": "fe3148df",
    "0.7.0": "f462420c",
    "0.8.0": "172e6281",
    "0.9.0": "43e47f6c",
    "0.10.0": "3a5f1fa6",
}
PREVIOUS = "0.10.0"  # the only one whose programs, nodes and clients are supported


def code_of(revision: str) -> Path:
    """Return a directory with the package at a git revision, or skip the test if there is none."""

    def extract(folder: Path) -> None:
        command = ["git", "-C", str(ROOT), "archive", revision, "dynamo"]
        packed = subprocess.run(command, capture_output=True)
        if packed.returncode:
            pytest.skip(f"revision {revision} is not available: {packed.stderr.decode().strip()}")
        with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as files:
            files.extractall(folder)

    return shared_build(revision, extract)  # which also shares the bytecode


def environment(code: Path) -> dict[str, str]:
    """The environment of a process that imports `code` instead of the checkout."""
    return {**os.environ, "PYTHONPATH": str(code), "PYTHONSAFEPATH": "1"}


@contextmanager
def starting(code: Path) -> Iterator[None]:
    """The nodes that `dynamo.local` starts in this block run `code`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(processes, "_environment", lambda: environment(code))
        yield
