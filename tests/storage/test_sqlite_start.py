"""The check of a small SQLite store at its start takes few reads, and still finds corruption."""

from __future__ import annotations

import errno
import io
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import StoreDamaged, open_store
from dynamo.storage.engines import SQLITE_FILE

IO_COUNTERS = Path("/proc/thread-self/io")
ROWS, READS_MAX = 500, 200  # the store has more than 1,000 pages
MARKED = b"a value that the test corrupts"

pytestmark = [
    pytest.mark.skipif(not os.access(IO_COUNTERS, os.R_OK), reason="needs Linux's /proc"),
    pytest.mark.thorough,
]


def open_n1(path: Path):
    return closing(open_store(path, "fsync", "ring", "n1", engine="sqlite"))


def read_calls() -> int:
    return int(IO_COUNTERS.read_text().split()[5])


@pytest.fixture(params=["stopped", "killed"])
def path(request, tmp_path) -> Path:
    """A store's directory. If its node was killed, the last commit is in the write-ahead log."""
    with open_n1(tmp_path / "stopped") as store:
        store.put(OBJECTS, b"marked", MARKED)
        for number in range(ROWS):
            store.put(OBJECTS, b"%03d" % number, bytes(8_000))
    with open_n1(tmp_path / "stopped") as store:
        store.put(OBJECTS, b"last", b"1")
        store.commit()
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed")
    return tmp_path / request.param


def test_small_store_opens_without_a_read_for_each_page(path):
    before = read_calls()
    with open_n1(path) as store:
        assert read_calls() - before <= READS_MAX
        assert store.get(OBJECTS, b"last") == b"1"


def test_corrupt_value_in_a_small_store_is_found_before_it_opens(path):
    file = path / SQLITE_FILE
    file.write_bytes(file.read_bytes().replace(MARKED, MARKED.upper()))
    with pytest.raises(StoreDamaged, match="checksum"):
        open_n1(path)


def test_store_with_a_read_error_is_checked_without_a_memory_map(path, monkeypatch):
    class FailingFile(io.FileIO):
        def readinto(self, buffer):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def open_file(file, mode="r", buffering=-1, *arguments, **options):
        if file.name == SQLITE_FILE:
            return FailingFile(file)
        return real_open(file, mode, buffering, *arguments, **options)

    real_open, before = Path.open, read_calls()
    monkeypatch.setattr(Path, "open", open_file)
    with open_n1(path):
        assert read_calls() - before > ROWS
