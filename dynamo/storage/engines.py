"""Identifies the storage engine of a data directory, and chooses one for a new directory.

The file ENGINE names the engine. Directories from before 0.5.0 and RocksDB backups lack it, and
it can be lost or corrupted like any file, so an engine's data files take precedence.

A SQLite directory also has a RocksDB manifest that names an unknown comparator. A program that does
not read ENGINE therefore refuses it, instead of creating an empty RocksDB database there.
"""

from __future__ import annotations

from collections.abc import Iterable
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

ROCKSDB_PYTHON = "3.14"  # the latest version for which rocksdict has a build
ROCKSDB_ENVIRONMENT = f"~/dynamo-{ROCKSDB_PYTHON}"
CHANGE_DOCS = "`dynamo docs disks#change-the-engine`"


class EngineMissing(StoreUnusable):
    """This Python lacks rocksdict. Its advice changes no store, because that may be a backup."""

    def __init__(self, need: str, alternative: str = "") -> None:
        super().__init__(
            f"{need}, but rocksdict is not installed. It needs Python {ROCKSDB_PYTHON}. Run:\n"
            f"{rocksdb_setup()}\nThen repeat the command, with {ROCKSDB_ENVIRONMENT}/bin/dynamo "
            f"in place of dynamo{alternative and '. '}{alternative}"
        )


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
            f"that setting to keep using it. To change the engine, see {CHANGE_DOCS}"
        )
    engine = existing or wanted
    if engine == SQLITE or (engine == AUTO and not has_rocksdb()):
        return SQLITE
    if existing is None and not has_rocksdb():
        raise EngineMissing('node.engine is "rocksdb"', 'Or set node.engine to "sqlite"')
    if not has_rocksdb():
        other = f"Or keep this Python, and convert the node to SQLite: see {CHANGE_DOCS}"
        raise EngineMissing(f"{path} holds a RocksDB database", other)
    return ROCKSDB


def require_engine(stores: Iterable[Path]) -> None:
    """Raise EngineMissing unless this Python can read all of these stores."""
    for path in stores:
        if engine_of(path) == ROCKSDB and not has_rocksdb():
            raise EngineMissing(f"{path} holds a RocksDB database")


def rocksdb_setup() -> str:
    """The shell commands that install this release with rocksdict in ROCKSDB_ENVIRONMENT."""
    return (
        f"  python{ROCKSDB_PYTHON} -m venv {ROCKSDB_ENVIRONMENT}\n"
        f"  {ROCKSDB_ENVIRONMENT}/bin/pip install {quote(_own_source())}"
    )


def _own_source() -> str:
    """Return the argument with which pip has installed dynamo, or a placeholder if that is gone."""
    from importlib.metadata import distributions

    for installed in distributions(name="dynamo-ring"):
        if origin := installed.origin:
            if vcs := getattr(origin, "vcs_info", None):
                return f"{vcs.vcs}+{origin.url}@{vcs.commit_id}"
            if not origin.url.startswith("file:"):
                return str(origin.url)
            if (path := Path.from_uri(origin.url)).exists():
                return str(path)
    return "PATH_TO_THE_WHEEL_OF_DYNAMO"


def conversion_commands(path: Path) -> str:
    """The shell commands that convert a data directory to SQLite, and keep the original."""
    store, new, old = (quote(f"{path}{suffix}") for suffix in ("", ".new", ".old"))
    convert = f"{ROCKSDB_ENVIRONMENT}/bin/dynamo salvage {store} --into {new} --engine {SQLITE}"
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
