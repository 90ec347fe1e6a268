"""Tuning, opening and inspecting a RocksDB database.

A compaction job writes its output before it deletes its input, so a full disk can recover only if
each job fits into the reserve. Tables and jobs are therefore sized by the reserve. The job that
merges level 0 cannot be divided, so the memtables and the base level shrink with the free space.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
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

from dynamo.storage.contract import CACHE_BYTES
from dynamo.storage.failures import SPARE_BYTES
from dynamo.storage.repair.bit_flips import repair_log
from dynamo.storage.space_policy import RESERVE_BYTES, default_reserve

# Several nodes share a machine in `local` and in tests, so each uses little memory: at most three
# memtables and the block cache, 128 MiB. A flush stalls concurrent commits for a few ms. In four
# interleaved runs of 3,000 synced 32 KB commits on a shared machine, memtables of 16 / 32 / 64 MiB
# gave 30-93 / 21-72 / 4-50 commits above 2 ms, a p99 of 2.0-4.0 / 0.6-4.0 / 0.5-3.6 ms, and similar
# means.
MEMTABLE_BYTES = 32 << 20
_MEMTABLES_MAX = 3
BLOCK_CACHE_BYTES = CACHE_BYTES
# The share of the descriptor limit for open tables. Connections that were accepted while the store
# was small can hold half of that limit (see `connection_limit`).
OPEN_FILES_SHARE = 0.45
OPEN_FILES_MAX = 1 << 19  # if there is no limit
LEVELS = 7
LOG_HEADER_BYTES = 7  # of a record in a write-ahead log; they are never all zero
# The size of a table, and the input of one compaction job, with the largest reserve.
TABLE_BYTES_MAX = 64 << 20
COMPACTION_BYTES_MAX = 256 << 20
BASE_LEVEL_BYTES = 256 << 20
TABLE_BYTES_MIN = 64 << 10
MANIFEST_BYTES_MIN = 256 << 10
INFO_LOG_BYTES_MAX = 1 << 20
# With this much free space, the memtables and the base level have their full size.
WORKSPACE_BYTES_MAX = 2 << 30
# Below this size, preallocating a log or table could use up the reserve of the disk.
SMALL_DISK_BYTES = 4 << 30

# The number of level-0 tables at which RocksDB starts to slow down writes.
_NEW_TABLES_MAX = 20
NO_WRITE_STALLS = {
    "level0_slowdown_writes_trigger": str(1 << 30),
    "level0_stop_writes_trigger": str(1 << 30),
}

_CONFIG = "rocksdict-config.json"  # written on every open, even a read-only one
_OPTIONS = Path(__file__).with_name("rocksdb_options")

# Log recovery modes: tolerate a torn end, stop at the first fault, or skip all faults.
TOLERATE_TORN_TAIL = DBRecoveryMode.tolerate_corrupted_tail_records()
POINT_IN_TIME = DBRecoveryMode.point_in_time()
SKIP_CORRUPT = DBRecoveryMode.skip_any_corrupted_record()


def open_rocksdb(
    path: Path,
    log: DBRecoveryMode,
    access: AccessType | None = None,
    cache_bytes: int | None = None,
    open_files_max: int | None = None,
) -> Rdict:
    """Open or create the database in `path`. Exceptions from rocksdict propagate."""
    total, free = disk_space(path)
    can_flush = log is not TOLERATE_TORN_TAIL or free >= log_bytes(path) + SPARE_BYTES
    base_options = _base_options(total >= SMALL_DISK_BYTES, can_flush)
    options, family = (_tune(x, cache_bytes) for x in base_options)
    if not can_flush:  # one memtable must hold all logs
        family.set_write_buffer_size(8 * MEMTABLE_BYTES)
    options.set_wal_recovery_mode(log)
    options.set_max_open_files(open_files_max or open_tables_max())
    table_bytes = _scaled(TABLE_BYTES_MAX, total)
    options.set_max_manifest_file_size(max(MANIFEST_BYTES_MIN, table_bytes))
    options.set_max_log_file_size(min(INFO_LOG_BYTES_MAX, table_bytes))
    family.set_target_file_size_base(table_bytes)
    family.set_max_compaction_bytes(job_bytes_max(total))
    # On a disk that is short of space, the store resumes them once it knows the size of the jobs.
    family.set_disable_auto_compactions(free < WORKSPACE_BYTES_MAX)
    # Pass the column family's options explicitly. Otherwise rocksdict uses those stored in the
    # directory, and a changed setting would never reach an existing store.
    database = Rdict(str(path), options, {"default": family}, access or AccessType.read_write())
    if tables_at(database, 0) >= _NEW_TABLES_MAX:
        # After a repair, all tables are at level 0, and writes would be blocked until most of them
        # had been compacted.
        database.set_options(NO_WRITE_STALLS)
    return database


def _scaled(size: int, disk_size: int) -> int:
    return max(TABLE_BYTES_MIN, size * default_reserve(disk_size) // RESERVE_BYTES)


def job_bytes_max(disk_size: int) -> int:
    """Return the input at which RocksDB divides a compaction into jobs."""
    return _scaled(COMPACTION_BYTES_MAX, disk_size)


def memtable_bytes(workspace: int) -> int:
    """Return the size of a memtable, given the free space that flushes and jobs can rely on."""
    return min(MEMTABLE_BYTES, max(TABLE_BYTES_MIN, workspace // 24))


def workspace_options(workspace: int) -> dict[str, str]:
    """Return the options with which level 0 and the base level take a third of `workspace`."""
    memtable = memtable_bytes(workspace)
    return {
        "write_buffer_size": str(memtable),
        "arena_block_size": str(min(1 << 20, memtable // 8)),
        "max_bytes_for_level_base": str(max(4 * memtable, min(BASE_LEVEL_BYTES, workspace // 6))),
    }


def open_tables_max() -> int:
    """Return how many tables a database may keep open. It opens each on the first use."""
    limit = os.sysconf("SC_OPEN_MAX")
    return OPEN_FILES_MAX if limit < 0 else min(OPEN_FILES_MAX, int(limit * OPEN_FILES_SHARE))


def tables_at(database: Rdict, level: int) -> int:
    """Return the number of tables at a level."""
    return int(database.property_value(f"rocksdb.num-files-at-level{level}") or 0)


def is_near_write_stall(database: Rdict) -> bool:
    """Whether the last memtable is in use, or level 0 has half the tables that slow down writes."""
    unflushed = database.property_int_value("rocksdb.num-immutable-mem-table") or 0
    return unflushed >= _MEMTABLES_MAX - 1 or tables_at(database, 0) >= _NEW_TABLES_MAX // 2


def can_compact(job_bytes: int, free: int) -> bool:
    """Whether a compaction job with this input fits, along with concurrent writes."""
    return free >= job_bytes * 5 // 4 + memtable_bytes(free)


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


def log_files(path: Path) -> list[Path]:
    """Return the write-ahead logs, oldest first. The directory can have other `*.log` files."""
    logs = (file for file in path.glob("*.log") if file.stem.isdecimal())
    return sorted(logs, key=lambda file: int(file.stem))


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
    """Open the database in `path` read-only, without changing or locking any of its files.

    `substitutes` maps file names to substitutes. If it is given, the write-ahead log is ignored.
    The database is opened through a directory of links, which is created in `path` if the system's
    temporary directory is full, read-only or missing.
    """
    with ExitStack() as stack:
        try:
            database = stack.enter_context(_open_through_links(path, substitutes, None))
        except OSError:
            database = stack.enter_context(_open_through_links(path, substitutes, path))
        yield database


@contextmanager
def _open_through_links(
    path: Path, substitutes: Mapping[str, Path] | None, parent: Path | None
) -> Iterator[Rdict]:
    files = list(path.iterdir())
    with tempfile.TemporaryDirectory(".part", "dynamo-", parent) as folder:
        for file in files:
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
    return _tune(_base_options(preallocate)[0])


def _tune(options: Options, cache_bytes: int | None = None) -> Options:
    options.create_if_missing(True)
    options.set_write_buffer_size(MEMTABLE_BYTES)
    options.set_max_write_buffer_number(_MEMTABLES_MAX)
    # Every replica reads a key before writing it. For a new key, this filter saves the search.
    options.set_memtable_prefix_bloom_ratio(0.01)
    options.set_memtable_whole_key_filtering(True)
    options.set_max_background_jobs(2)
    options.set_max_open_files(open_tables_max())
    options.set_table_cache_num_shard_bits(0)  # a full shard would close tables below the limit
    options.set_level_compaction_dynamic_level_bytes(True)
    # Halves half-compressible data. It runs during the flush, so it slows neither gets nor commits.
    options.set_compression_type(DBCompressionType.lz4())
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    options.set_block_based_table_factory(_table_options(cache_bytes or BLOCK_CACHE_BYTES))
    return options


def _base_options(preallocate: bool, can_flush: bool = True) -> tuple[Options, Options]:
    """Return the options of the database and its column family for which rocksdict has no setter.

    A compaction must not verify a table's entry count, because a repaired table (`blocks`) still
    declares its original one.

    The partitioner gives each space its own tables. The delete markers of queues, such as hints and
    put ids, are then compacted without the values beside them, and earlier, because that is cheap.

    Unless `can_flush` is set, opening keeps the write-ahead logs instead of writing them to tables.

    rocksdict can load options only from a directory. The package includes one for each case, so
    that no writable directory is needed.
    """
    name = ("preallocate" if preallocate else "no_preallocate") if can_flush else "no_space"
    options, families = Options.load_latest(str(_OPTIONS / name))
    return options, families["default"]


def _table_options(cache_bytes: int) -> BlockBasedOptions:
    table = BlockBasedOptions()
    # Every seek reads the next block of each table, even if that is one large value. The shards of
    # an LRU cache are too small to keep such a block, so a seek took a millisecond per megabyte.
    table.set_block_cache(Cache.new_hyper_clock_cache(cache_bytes, 0))  # 0: any size of blocks
    table.set_checksum_type(ChecksumType.crc32c())  # `bit_flips` needs CRC-32C
    # A put of a new key reads first, and the filter shows in 0.5 us that no table has it. Indexes
    # and filters (under 10 bytes per key) stay outside the cache. Inside so small a cache, they
    # evicted each other and a get took 150 us.
    table.set_bloom_filter(10, False)
    return table
