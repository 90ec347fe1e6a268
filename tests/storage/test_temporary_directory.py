"""A store works without the system's temporary directory."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import open_store
from dynamo.storage.offline import read_space
from tests.support.plugins.engines import on_each_engine

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def missing_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))


@on_each_engine
def test_store_is_created_reopened_and_read_offline(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    for key in (b"first", b"second"):
        store = open_store(path, "fsync", "ring", "n1")
        store.put(OBJECTS, key, b"value")
        store.commit()
        store.close()
    assert read_space(path, OBJECTS)[1] == {b"first": b"value", b"second": b"value"}
    assert not list(path.glob("dynamo-*"))
