"""Tuning, opening and inspecting a RocksDB database."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    Cache,
    ChecksumType,
    DBCompressionType,
    DBRecoveryMode,
    Options,
    Rdict,
)

from dynamo.storage.repair.bit_flips import repair_log

# Several nodes share a machine in `local` and in tests, so each uses little memory: at most three
# memtables and the block cache, 128 MiB. A flush stalls concurrent commits for a few ms. In four
# interleaved runs of 3,000 synced 32 KB commits on a shared machine, memtables of 16 / 32 / 64 MiB
# gave 30-93 / 21-72 / 4-50 commits above 2 ms, a p99 of 2.0-4.0 / 0.6-4.0 / 0.5-3.6 ms, and similar
# means.
MEMTABLE_BYTES = 32 << 20
BLOCK_CACHE_BYTES = 32 << 20
# The share of the descriptor limit for open tables. Connections that were accepted while the store
# was small can hold half of that limit (see `connection_limit`).
OPEN_FILES_SHARE = 0.45
OPEN_FILES_MAX = 1 << 19  # if there is no limit
LEVELS = 7
# The input of one compaction job. Its output must fit into the store's free-space reserve.
COMPACTION_BYTES_MAX = 512 << 20
# Below this size, preallocating a log or table could use up the reserve of the disk.
SMALL_DISK_BYTES = 4 << 30

# The number of level-0 tables at which RocksDB starts to slow down writes.
_NEW_TABLES_MAX = 20

_CONFIG = "rocksdict-config.json"  # written on every open, even a read-only one
_OPTIONS_FILE = """
[Version]
  rocksdb_version=9.8.4
  options_file_version=1.1
[DBOptions]
  compaction_verify_record_count=false
  allow_fallocate={preallocate}
[CFOptions "default"]
[TableOptions/BlockBasedTable "default"]
"""

# Log recovery modes: tolerate a torn end, stop at the first fault, or skip all faults.
TOLERATE_TORN_TAIL = DBRecoveryMode.tolerate_corrupted_tail_records()
POINT_IN_TIME = DBRecoveryMode.point_in_time()
SKIP_CORRUPT = DBRecoveryMode.skip_any_corrupted_record()


def open_rocksdb(path: Path, log: DBRecoveryMode, access: AccessType | None = None) -> Rdict:
    """Open or create the database in `path`. Exceptions from rocksdict propagate."""
    total, free = disk_space(path)
    options = database_options(preallocate=total >= SMALL_DISK_BYTES)
    options.set_disable_auto_compactions(not can_compact(disk_bytes(path), free - log_bytes(path)))
    options.set_wal_recovery_mode(log)
    # Pass the column family's options explicitly. Otherwise rocksdict uses those stored in the
    # directory, and a changed setting would never reach an existing store.
    database = Rdict(str(path), options, {"default": options}, access or AccessType.read_write())
    if tables_at(database, 0) >= _NEW_TABLES_MAX:
        # After a repair, all tables are at level 0, and writes would be blocked until most of them
        # had been compacted.
        never = str(1 << 30)
        database.set_options(
            {"level0_slowdown_writes_trigger": never, "level0_stop_writes_trigger": never}
        )
    return database


def open_tables_max() -> int:
    """Return how many tables a database may keep open. It opens each on the first use."""
    limit = os.sysconf("SC_OPEN_MAX")
    return OPEN_FILES_MAX if limit < 0 else min(OPEN_FILES_MAX, int(limit * OPEN_FILES_SHARE))


def tables_at(database: Rdict, level: int) -> int:
    """Return the number of tables at a level."""
    return int(database.property_value(f"rocksdb.num-files-at-level{level}") or 0)


def can_compact(size: int, free: int) -> bool:
    """Whether any compaction job of a database of this size fits, along with concurrent writes."""
    return free >= min(size, COMPACTION_BYTES_MAX) * 3 // 2 + MEMTABLE_BYTES


def disk_space(path: Path) -> tuple[int, int]:
    """Return the size and free space of a database's disk, or ample values if they are unknown."""
    try:
        disk = shutil.disk_usage(path if path.exists() else path.parent)
    except OSError:
        return SMALL_DISK_BYTES, SMALL_DISK_BYTES
    return disk.total, disk.free


def disk_bytes(path: Path) -> int:
    """Return the size of a database's tables and write-ahead logs."""
    return _size(path, (".sst", ".log"))


def log_bytes(path: Path) -> int:
    """Return the size of the write-ahead logs, which a flush or a restart rewrites as tables."""
    return _size(path, (".log",))


def _size(path: Path, suffixes: tuple[str, ...]) -> int:
    total = 0
    with suppress(OSError), os.scandir(path) as files:
        for file in files:
            if file.name[0].isdigit() and file.name.endswith(suffixes):
                with suppress(FileNotFoundError):  # deleted by a flush or compaction
                    total += file.stat().st_size
    return total


def is_unlocked(path: Path) -> bool:
    """Whether an existing database is not locked by any process."""
    options = database_options()
    options.set_error_if_exists(True)  # checked right after taking the lock
    try:
        Rdict(str(path), options, {"default": options}, AccessType.read_write()).close()
    except Exception as error:
        return "error_if_exists" in str(error)
    return True


@contextmanager
def open_read_only(path: Path, substitutes: Mapping[str, Path] | None = None) -> Iterator[Rdict]:
    """Open the database in `path` read-only, without writing or locking anything there.

    `substitutes` maps file names to substitutes. If it is given, the write-ahead log is ignored.
    """
    with tempfile.TemporaryDirectory(prefix="dynamo-") as folder:
        for file in path.iterdir():
            seen = Path(folder, file.name)
            if file.name == _CONFIG:
                shutil.copyfile(file, seen)
            elif substitutes is None or file.suffix != ".log":
                seen.symlink_to((substitutes or {}).get(file.name, file).resolve())
        try:
            database = open_rocksdb(Path(folder), POINT_IN_TIME, AccessType.read_only())
        except Exception as error:
            if "MANIFEST" not in str(error):
                raise
            for file in path.glob("MANIFEST-*"):
                Path(folder, file.name).unlink()
                shutil.copyfile(file, Path(folder, file.name))
                repair_log(Path(folder, file.name))
            database = open_rocksdb(Path(folder), POINT_IN_TIME, AccessType.read_only())
        try:
            yield database
        finally:
            database.close()


def database_options(preallocate: bool = True) -> Options:
    """The options of every database."""
    options = _base_options(preallocate)
    options.create_if_missing(True)
    options.set_write_buffer_size(MEMTABLE_BYTES)
    options.set_max_write_buffer_number(3)
    # Every replica reads a key before writing it. For a new key, this filter saves the search.
    options.set_memtable_prefix_bloom_ratio(0.01)
    options.set_memtable_whole_key_filtering(True)
    options.set_max_background_jobs(2)
    options.set_max_open_files(open_tables_max())
    options.set_table_cache_num_shard_bits(0)  # a full shard would close tables below the limit
    options.set_max_compaction_bytes(COMPACTION_BYTES_MAX)
    options.set_level_compaction_dynamic_level_bytes(True)
    # Halves half-compressible data. It runs during the flush, so it slows neither gets nor commits.
    options.set_compression_type(DBCompressionType.lz4())
    # Spaces that are queues (hints, ids) are mostly tombstones; such tables are compacted early.
    options.add_compact_on_deletion_collector_factory(1000, 500, 0.5)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(1 << 20)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    options.set_block_based_table_factory(_table_options())
    return options


def _base_options(preallocate: bool) -> Options:
    """Return options with which a compaction does not verify a table's entry count.

    A repaired table (`blocks`) still declares its original count. rocksdict has no setter for this
    option, but it can load it from a RocksDB options file.
    """
    with tempfile.TemporaryDirectory(prefix="dynamo-") as folder:
        Path(folder, "OPTIONS-000001").write_text(
            _OPTIONS_FILE.format(preallocate=str(preallocate).lower())
        )
        Path(folder, _CONFIG).write_text('{"raw_mode": true, "prefix_extractors": {}}')
        options, _ = Options.load_latest(folder)
    return options


def _table_options() -> BlockBasedOptions:
    table = BlockBasedOptions()
    table.set_block_cache(Cache(BLOCK_CACHE_BYTES))
    table.set_checksum_type(ChecksumType.crc32c())  # `bit_flips` needs CRC-32C
    # A put of a new key reads first, and the filter shows in 0.5 us that no table has it. Indexes
    # and filters (under 10 bytes per key) stay outside the cache. Inside so small a cache, they
    # evicted each other and a get took 150 us.
    table.set_bloom_filter(10, False)
    return table
