"""Runs one seed of the scenario in a temporary directory."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.operations.backups import seams
from tests.operations.backups.scenario import Scenario

MEMORY = "/dev/shm"  # where syncs cost nothing


def engine_of(seed: int) -> str:
    return "sqlite" if seed % 2 or find_spec("rocksdict") is None else "rocksdb"


def chosen_seeds(config: pytest.Config) -> list[int]:
    """Return the seeds that `--seed` or `--seeds` selects, if any."""
    if (one := config.getoption("--seed")) is not None:
        return [one]
    first, dots, last = (config.getoption("--seeds") or "0").partition("..")
    return list(range(int(first), int(last) + 1) if dots else range(int(first)))


def memory_folder() -> str | None:
    return MEMORY if os.access(MEMORY, os.W_OK) else None


def simplify_stores(monkeypatch: pytest.MonkeyPatch, engine: str, folder: str) -> None:
    monkeypatch.setattr("tempfile.tempdir", folder)
    # Probing a truncated database and preallocating logs would take most of the time.
    monkeypatch.setattr("dynamo.storage.sqlite.offline._SKIP_DIVISOR", 8)
    if engine == "rocksdb":
        monkeypatch.setattr("dynamo.storage.database.SMALL_DISK_BYTES", 1 << 62)


def run_seed(seed: int, play: Callable[[Scenario], object] = Scenario.run) -> Counter[str]:
    """Return how often each kind of event happened, and print the events. Raises Violation."""
    with (
        TemporaryDirectory(dir=memory_folder()) as folder,
        pytest.MonkeyPatch.context() as monkeypatch,
    ):
        seams.install(monkeypatch)
        simplify_stores(monkeypatch, engine_of(seed), folder)
        scenario = Scenario(seed, engine_of(seed), Path(folder).resolve(), monkeypatch)
        try:
            play(scenario)
        finally:
            scenario.ring.close()
            print(*scenario.story, sep="\n")
    return +scenario.catalog.counts
