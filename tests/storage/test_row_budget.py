"""A job's steps visit each row once, and a range that it empties becomes one range tombstone."""

from __future__ import annotations

import pytest

from dynamo.admin.progress import wait_until
from dynamo.core.base.row_budget import (
    BACKLOG_PAUSE_MS,
    RANGE_ROWS_MIN,
    RowBudget,
    rewrite_pause_ms,
)
from dynamo.core.base.spaces import ASIDE, OBJECTS
from dynamo.storage import open_store

pytestmark = pytest.mark.thorough

STEP_ROWS = 3 * RANGE_ROWS_MIN


@pytest.mark.parametrize("engine", [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"])
def test_emptied_ranges_exclude_the_rows_that_were_kept_or_added(tmp_path, monkeypatch, engine):
    store = open_store(tmp_path / "data", "fsync", "ring", "n1", engine=engine)
    keys = [n.to_bytes(4) for n in range(2 * STEP_ROWS + 1)]
    kept, added = keys[RANGE_ROWS_MIN], keys[STEP_ROWS] + b"added"
    store.put_many(OBJECTS, dict.fromkeys(keys, b"row"))
    store.commit()
    starts, delete_range = [], store.delete_range
    monkeypatch.setattr(store, "delete_range", lambda *x: (starts.append(x[1]), delete_range(*x)))
    at = b""
    for is_spent in True, True, False:
        budget = RowBudget(store, STEP_ROWS)
        for key, record in budget.scan(OBJECTS, at):
            at = key + b"\0"
            store.put(ASIDE, key, record)
            if key != kept:
                store.delete(OBJECTS, key)
            if key == keys[STEP_ROWS + 1]:
                store.put(OBJECTS, added, b"row")
        store.commit()
        assert budget.is_spent == is_spent
    assert starts == ([keys[0], keys[RANGE_ROWS_MIN + 1]] if engine == "rocksdb" else [])
    assert [key for key, _ in store.scan(OBJECTS)] == [kept, added]
    assert [key for key, _ in store.scan(ASIDE)] == keys
    store.close()


@pytest.mark.rocksdb
def test_a_job_pauses_before_rocksdb_stalls_writes_and_until_it_has_compacted(tmp_path):
    store = open_store(tmp_path / "data", "fsync", "ring", "n1", engine="rocksdb")
    assert rewrite_pause_ms(store) == 1
    store._set_options({"disable_auto_compactions": "true"})
    for _ in range(10):
        store.put(OBJECTS, b"key", b"row")
        store.commit()
        assert wait_until(store.begin_flush(), 30, 0.01)
    assert rewrite_pause_ms(store) == BACKLOG_PAUSE_MS
    store._set_options({"disable_auto_compactions": "false"})
    assert wait_until(lambda: rewrite_pause_ms(store) == 1, 30, 0.01)
    store.close()
