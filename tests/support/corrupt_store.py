"""Corrupt the files of a store, and check what can still be read."""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import Any

from dynamo.core.base.spaces import OBJECTS, RING
from dynamo.storage import disk_store, open_store
from dynamo.storage.engines import SQLITE, engine_of
from dynamo.storage.sqlite.database import LOG_FILE

KEYS = 3_000
Loss = tuple[int, bytes, bytes | None]


class Rows:
    """A store with two SST files; the second overwrites and deletes rows of the first."""

    def __init__(self, path: Path) -> None:
        rng = random.Random("rows")
        self.path = path
        self.truth: dict[bytes, bytes] = {}
        self.deleted: set[bytes] = set()
        store = open_store(path, "fsync", "ring", "n1", engine="rocksdb")
        for item in range(200):
            store.put(RING, b"%03d" % item, rng.randbytes(40))
        for part in range(2):
            for _ in range(KEYS // (1 + part)):
                key = b"%04d" % rng.randrange(KEYS)
                if part and rng.random() < 0.2:
                    store.delete(OBJECTS, key)
                    self.truth.pop(key, None)
                    self.deleted.add(key)
                else:
                    self.truth[key] = b"%d/" % part + key + rng.randbytes(120)
                    store.put(OBJECTS, key, self.truth[key])
                    self.deleted.discard(key)
            store.commit()
            store._db.flush()
        store.close()

    def copy(self, path: Path) -> Path:
        shutil.rmtree(path, ignore_errors=True)
        shutil.copytree(self.path, path)
        disk_store._stopped.clear()  # reset the state that a new process would not have
        return path


def open_with_losses(path: Path) -> tuple[Any, list[Loss]]:
    store, losses = open_store(path, "fsync", "ring", "n1"), []
    store.report_losses(lambda *loss: losses.append(loss))
    return store, losses


def tables(path: Path) -> list[Path]:
    """Return the SST files with rows, smallest first, without the one for the shutdown record."""
    by_size = sorted(path.glob("*.sst"), key=lambda table: table.stat().st_size)
    return [table for table in by_size if table.stat().st_size > 10_000]


def flip(file: Path, at: int, bit: int = 1) -> None:
    with file.open("r+b") as handle:
        handle.seek(at)
        byte = handle.read(1)[0]
        handle.seek(at)
        handle.write(bytes([byte ^ bit]))


def overwrite(file: Path, at: int, size: int = 512) -> None:
    with file.open("r+b") as handle:
        handle.seek(at)
        handle.write(bytes(min(size, file.stat().st_size - at)))


def check_rows(rows: Rows, store: Any, losses: list[Loss]) -> int:
    """Return the number of missing keys, and check that no corruption went unreported.

    A missing key must lie in a reported range, unless the store is flagged `unclean`. A stale value
    requires `unclean`, and a resurrected key requires `undeleted`.
    """
    scanned = dict(store.scan(OBJECTS))
    missing = 0
    for key, value in rows.truth.items():
        stored = store.get(OBJECTS, key)
        assert scanned.get(key) == stored, "get and scan disagree"
        if stored is None:
            missing += 1
            reported = any(
                space == OBJECTS and start <= key and (end is None or key < end)
                for space, start, end in losses
            )
            assert reported or store.unclean, f"{key!r} is missing, but no loss was reported"
        else:
            assert stored == value or store.unclean, f"{key!r} is stale, but this was not reported"
    for key in rows.deleted:
        assert store.get(OBJECTS, key) is None or store.undeleted, f"{key!r} was resurrected"
    return missing


def use(store: Any) -> None:
    """Check that the store still accepts writes and can be compacted."""
    store.put(OBJECTS, b"new", b"1")
    store.commit()
    store._db.compact_range(None, None)
    store.put(OBJECTS, b"newer", b"2")
    store.commit()


def log_of(path):
    return path / LOG_FILE if engine_of(path) == SQLITE else max(path.glob("0*.log"))
