"""Runs a test on each storage engine, by hiding rocksdict from this process and its children."""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from dynamo.storage.engines import SQLITE, engine_of
from dynamo.storage.sqlite import database
from tests.support import ROOT

ENGINES = [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"]
WITHOUT_ROCKSDICT = ROOT / "tests/support/fakes/without_rocksdict"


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


class _SqliteRows:
    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    def __getitem__(self, key: bytes) -> bytes | None:
        return database.read_value(self._connection, key)

    def __setitem__(self, key: bytes, value: bytes | None) -> None:
        database.write_rows(self._connection, [], {key: value})

    def __delitem__(self, key: bytes) -> None:
        self[key] = None


@contextmanager
def raw_rows(data: Path) -> Iterator[Any]:
    """Open a stopped node's database as a mapping, without starting a run of its store."""
    if engine_of(data) == SQLITE:
        with closing(database.open_read_write(data)) as connection:
            yield _SqliteRows(connection)
    else:
        from dynamo.storage.directory import open_database

        with closing(open_database(data, False).database) as rows:
            yield rows
