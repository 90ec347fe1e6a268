"""The size of RocksDB's largest compaction job, which decides whether a full disk can recover."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.rocksdb, pytest.mark.thorough]


class Tables:
    """A database's list of tables, each as (level, first key, last key, size)."""

    def __init__(self, *tables: tuple[int, bytes, bytes, int]) -> None:
        self._tables = tables

    def live_files(self) -> list[dict]:
        names = "level", "start_key", "end_key", "size"
        return [dict(zip(names, table, strict=True)) for table in self._tables]

    def property_int_value(self, name: str) -> int:
        return 3  # the base level


@pytest.mark.parametrize(("level", "job_bytes"), [(3, 10), (4, 10), (5, 2_010)])
def test_a_table_is_merged_only_with_the_next_level(level: int, job_bytes: int) -> None:
    from dynamo.storage.levels import Levels

    bottom = (6, b"a", b"m", 1_000), (6, b"n", b"z", 1_000)
    assert Levels(Tables((level, b"b", b"y", 10), *bottom)).job_bytes == job_bytes
