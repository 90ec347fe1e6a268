"""Runs a test on each storage engine, by hiding rocksdict from this process and its children."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

ENGINES = [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"]
WITHOUT_ROCKSDICT = Path(__file__).with_name("without_rocksdict")


def hide_rocksdict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    monkeypatch.setenv("PYTHONPATH", f"{os.environ['PYTHONPATH']}{os.pathsep}{WITHOUT_ROCKSDICT}")


@pytest.fixture(params=ENGINES)
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The engine of new data directories."""
    if request.param == "sqlite":
        hide_rocksdict(monkeypatch)
    return request.param


on_each_engine = pytest.mark.usefixtures("engine")
