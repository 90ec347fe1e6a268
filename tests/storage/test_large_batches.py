"""One large batch of puts cannot use up the reserve of a disk."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import open_store
from tests.support.plugins.engines import on_each_engine

pytestmark = pytest.mark.thorough

RESERVE, ROOM, VALUE_BYTES = 8 << 20, 4 << 20, 100_000


@on_each_engine
def test_open_batch_counts_against_the_free_space(tmp_path, monkeypatch):
    disk = shutil.disk_usage(tmp_path)._replace(free=RESERVE + ROOM)
    with closing(open_store(tmp_path, "fsync", "ring", "n1", reserve_bytes=RESERVE)) as store:
        monkeypatch.setattr(shutil, "disk_usage", lambda path: disk)
        accepted = 0
        while accepted < RESERVE and store.has_free_space():
            store.put(OBJECTS, b"%d" % accepted, bytes(VALUE_BYTES))
            accepted += VALUE_BYTES
        # Each value is written to the log, and then to a table or the database.
        assert ROOM / 4 < accepted < ROOM * 0.6
        store.commit()
        assert store.has_free_space()  # a written batch counts only through the free space
