"""`get_many` and `put_many` have the effect of `get` and `put` for each key, on every engine."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.storage import Store, StoreError, open_store
from tests.support.plugins.engines import ENGINES

pytestmark = pytest.mark.thorough

ROWS = {b"a": b"1", b"b": b"", b"c": b"3" * 1_000}


def opened(engine: str, path: Path) -> Store:
    if engine == "memory":
        return open_store(path, "memory", "ring", "n1")
    return open_store(path, "fsync", "ring", "n1", engine=engine)


@pytest.fixture(params=["memory", *ENGINES])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    store = opened(request.param, tmp_path / "n1")
    yield store
    store.close(clean=False)


def read_all(store: Store, space: int, keys: list[bytes]) -> list[bytes | None]:
    """Continue after each read that has waited, which any read may do on a busy machine."""
    values: list[bytes | None] = []
    while len(values) < len(keys):
        values += store.get_many(space, keys[len(values) :])
    return values


def test_rows_are_read_in_the_order_of_their_keys_before_and_after_a_commit(store):
    store.put_many(OBJECTS, ROWS)
    for _ in range(2):
        keys = [b"c", b"absent", b"a", b"b", b"a"]
        assert read_all(store, OBJECTS, keys) == [ROWS.get(key) for key in keys]
        assert read_all(store, HINTS, keys) == [None] * len(keys)
        assert list(store.scan(OBJECTS)) == list(ROWS.items())
        store.commit()
    assert store.get_many(OBJECTS, []) == []


def test_uncommitted_deletes_and_overwrites_are_visible(store):
    store.put_many(OBJECTS, ROWS)
    store.commit()
    store.delete_range(OBJECTS, b"b", None)
    assert read_all(store, OBJECTS, [*ROWS]) == [b"1", None, None]
    store.delete(OBJECTS, b"a")
    store.put_many(OBJECTS, {b"c": b"new"})
    for _ in range(2):
        assert read_all(store, OBJECTS, [*ROWS]) == [None, None, b"new"]
        store.commit()


def test_a_closed_store_rejects_both_calls(store):
    store.close()
    with pytest.raises(StoreError):
        store.get_many(OBJECTS, [b"a"])
    with pytest.raises(StoreError):
        store.put_many(OBJECTS, ROWS)


@pytest.mark.parametrize("engine", ENGINES)
def test_only_committed_rows_survive_a_crash(engine, tmp_path):
    store = opened(engine, tmp_path / "n1")
    store.put_many(OBJECTS, ROWS)
    store.commit(sync=True)
    store.put_many(OBJECTS, {b"a": b"lost", b"d": b"lost"})
    store.close(clean=False)
    store = opened(engine, tmp_path / "n1")
    assert list(store.scan(OBJECTS)) == list(ROWS.items())
    store.close()
