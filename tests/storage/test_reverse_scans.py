"""All stores scan in reverse and by key alone, over the open batch and past corruption."""

from __future__ import annotations

import random

import pytest

from dynamo.core.base.spaces import HINTS, IDS, OBJECTS
from dynamo.storage import contract, open_store
from tests.support.corrupt_store import Rows, check_rows, open_with_losses, overwrite, tables
from tests.support.plugins.engines import ENGINES

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("engine", ["auto", *ENGINES])
def test_reverse_and_key_scans_agree_with_the_forward_scan(engine, tmp_path, monkeypatch):
    monkeypatch.setattr(contract, "PAGE_ROWS", 3)
    rng = random.Random(1)
    durability = "memory" if engine == "auto" else "interval"
    path = tmp_path / "n1"
    store = open_store(path, durability, "ring", "n1", monotonic=lambda: 0.0, engine=engine)

    def key() -> bytes:
        return bytes(rng.choices(b"\0a\xff", k=rng.randrange(4)))

    for step in range(1_000):
        store.put(rng.choice((OBJECTS, HINTS, HINTS, IDS)), key(), b"%d" % step)
        if step % 3 == 0:
            store.delete(HINTS, key())
        if step % 101 == 0:
            store.delete_range(HINTS, key(), key())
        if step % 10 == 0:
            store.commit()
        start, end, limit = key(), key(), rng.choice((None, 0, 1, 3, 7))
        expected = list(store.scan(HINTS, start, end))[::-1][:limit]
        assert list(store.scan_reverse(HINTS, start, end, limit)) == expected
        keys = [key for key, _ in store.scan(HINTS, start, end, limit or 50)]
        assert store.keys(HINTS, start, end, limit or 50) == keys
    store.close()


@pytest.mark.rocksdb
def test_a_key_scan_reports_a_corrupt_block_and_continues(tmp_path):
    rows = Rows(tmp_path / "n1")
    table = tables(rows.path)[-1]
    overwrite(table, table.stat().st_size // 2)
    store, losses = open_with_losses(rows.path)
    keys = store.keys(OBJECTS, b"", b"\xff", 1_000_000)
    assert losses
    assert keys == [key for key, _ in store.scan(OBJECTS)]
    store.close()


@pytest.mark.rocksdb
def test_a_reverse_scan_reports_a_corrupt_block_and_continues(tmp_path):
    rows = Rows(tmp_path / "n1")
    table = tables(rows.path)[-1]
    overwrite(table, table.stat().st_size // 2)
    store, losses = open_with_losses(rows.path)
    assert not losses
    scanned = list(store.scan_reverse(OBJECTS, b"", b"\xff"))
    assert losses
    assert scanned == list(store.scan(OBJECTS))[::-1]
    assert check_rows(rows, store, losses) > 0
    store.close()
