"""Identifies the storage engine of a data directory, and chooses one for a new directory.

The file ENGINE names the engine. Directories from before 0.5.0 and RocksDB backups lack it, and
it can be lost or corrupted like any file, so an engine's data files take precedence.

A SQLite directory also has a RocksDB manifest that names an unknown comparator. A program that does
not read ENGINE therefore refuses it, instead of creating an empty RocksDB database there.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from shlex import quote

from dynamo.osutil.fsync import update_synced
from dynamo.storage.contract import StoreMismatch, StoreUnusable

AUTO, ROCKSDB, SQLITE = "auto", "rocksdb", "sqlite"
ENGINES = (AUTO, ROCKSDB, SQLITE)
TITLES = {ROCKSDB: "RocksDB", SQLITE: "SQLite"}

ENGINE_FILE = "ENGINE"
SQLITE_FILE = "store.sqlite"

_MANIFEST = "MANIFEST-000001"
_COMPARATOR = b"dynamo.sqlite (requires dynamo 0.5 or later)"
# One log record: masked CRC-32C, length, type "full", then the tag and length of the comparator.
_MANIFEST_RECORD = bytes.fromhex("89363c2e 2e00 01 01 2c") + _COMPARATOR


def engine_of(path: Path) -> str | None:
    """The engine of the database in `path`, even an incomplete one, or None if there is none."""
    try:
        names = [file.name for file in path.iterdir()]
    except OSError:
        return None
    has_sqlite = any(name.startswith(SQLITE_FILE) for name in names)
    has_tables = any(name[0].isdigit() and name.endswith((".sst", ".log")) for name in names)
    if has_sqlite != has_tables:
        return SQLITE if has_sqlite else ROCKSDB
    if (recorded := _recorded(path)) in TITLES:
        return recorded
    has_manifest = any(name.startswith(("CURRENT", "MANIFEST-")) for name in names)
    return ROCKSDB if has_tables or has_manifest else None


def choose_engine(path: Path, wanted: str = AUTO) -> str:
    """Return the engine with which to open `path`. Raises StoreUnusable."""
    existing = engine_of(path)
    if existing is None and (unknown := _recorded(path)):
        raise StoreMismatch(
            f"{path} uses the unknown storage engine {unknown!r:.40}: run a newer version"
        )
    if existing is not None and wanted not in (AUTO, existing):
        raise StoreMismatch(
            f'{path} holds a {TITLES[existing]} database, but node.engine is "{wanted}". Remove '
            "that setting to keep using it. To change the engine, start the node with an empty "
            "directory if other replicas have its data, or convert it:\n  "
            + conversion_commands(path, wanted)
        )
    engine = existing or wanted
    if engine == SQLITE or (engine == AUTO and not has_rocksdb()):
        return SQLITE
    if existing is None and not has_rocksdb():
        raise StoreUnusable(
            'node.engine is "rocksdb", but rocksdict is not installed: run pip install rocksdict '
            'on a Python version that it supports, or set node.engine to "sqlite"'
        )
    if not has_rocksdb():
        raise StoreUnusable(
            f"{path} holds a RocksDB database, but rocksdict is not installed. Run pip install "
            "rocksdict on a Python version that it supports. Or move to SQLite: start the node "
            "with an empty directory if other replicas have its data, or run this where "
            f"rocksdict is installed:\n  {conversion_commands(path)}"
        )
    return ROCKSDB


def conversion_commands(path: Path, engine: str = SQLITE) -> str:
    """The shell commands that convert a data directory in place, and keep the original."""
    store, new, old = (quote(f"{path}{suffix}") for suffix in ("", ".new", ".old"))
    convert = f"dynamo salvage {store} --into {new} --engine {engine}"
    return f"{convert} && mv {store} {old} && mv {new} {store}"


def is_rocksdb_installed() -> bool:
    """Like `has_rocksdb`, but without loading the library into this process."""
    return find_spec("rocksdict") is not None


def has_rocksdb() -> bool:
    """Whether rocksdict is installed. A broken installation raises ImportError."""
    try:
        import_module("rocksdict")
    except ModuleNotFoundError as error:
        if error.name != "rocksdict":
            raise
        return False
    return True


def record_engine(path: Path, engine: str) -> None:
    """Record a directory's engine. For SQLite, call this before creating the database."""
    files = {ENGINE_FILE: f"{engine}\n".encode()}
    if engine == SQLITE:
        files |= {_MANIFEST: _MANIFEST_RECORD, "CURRENT": f"{_MANIFEST}\n".encode()}
    for name, content in files.items():
        update_synced(path / name, content)


def _recorded(path: Path) -> str:
    try:
        return (path / ENGINE_FILE).read_text(errors="replace").strip()
    except OSError:
        return ""
