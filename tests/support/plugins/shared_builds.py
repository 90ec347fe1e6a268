"""Directories that are built once in a test run, and then read by all of its processes."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

with suppress(ImportError):  # tests that run under Wine import this module
    import fcntl

VARIABLE = "SHARED_BUILDS_DIR"

if VARIABLE not in os.environ:  # the workers of pytest-xdist inherit it
    os.environ[VARIABLE] = tempfile.mkdtemp(prefix="dynamo-tests-")
    atexit.register(shutil.rmtree, os.environ[VARIABLE], ignore_errors=True)
DIRECTORY = Path(os.environ[VARIABLE])


def shared_build(name: str, build: Callable[[Path], None]) -> Path:
    """Return the directory `name`, which `build` fills on first use. Tests must not change it."""
    folder, done = DIRECTORY / name, DIRECTORY / f"{name}.done"
    with open(DIRECTORY / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            build(folder)
            done.touch()
    return folder
