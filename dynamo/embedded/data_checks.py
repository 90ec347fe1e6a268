"""Refuses a ring's directory if its nodes would not find their data in it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from shlex import quote

from dynamo.client.errors import ConfigurationError
from dynamo.osutil.file_owners import OwnershipError, check_may_write, chown_advice
from dynamo.storage.engines import (
    ROCKSDB,
    ROCKSDB_PYTHON,
    conversion_commands,
    engine_of,
    is_rocksdb_installed,
    rocksdb_setup,
)

DATA = "data"


@contextmanager
def ownership_errors(path: Path | None) -> Iterator[None]:
    """Raise ConfigurationError, with the remedy, if another user's files prevent opening a ring."""
    try:
        try:
            yield
        except PermissionError:
            if path is not None:
                check_may_write(path)
                if advice := chown_advice(path):
                    raise OwnershipError(advice) from None
            raise
    except OwnershipError as error:
        raise ConfigurationError(str(error)) from None


def check_is_not_a_store(path: Path) -> None:
    """Raise ConfigurationError if `path` is a node's data directory instead of a ring's."""
    # A ring may share its directory with other files, which could look like those of a store.
    if (path / "ENGINE").exists() and engine_of(path) and not (path / "ring.json").exists():
        raise ConfigurationError(
            f"{path} is the data directory of one node, not the directory of a ring",
            hint=f"If `dynamo salvage` made it, it replaces NODE/{DATA} in the original ring's "
            "directory. Move it there, and open that ring",
        )


def node_directories(path: Path) -> list[Path]:
    """Return the directories of all nodes that were ever started, including former members."""
    return sorted(file.parent for file in path.glob("*/node.toml"))


def has_data(path: Path, names: Iterable[str]) -> bool:
    """Return whether any of these nodes has a store."""
    return any(engine_of(path / name / DATA) for name in names)


def check_nodes(path: Path, names: Sequence[str]) -> None:
    """Raise ConfigurationError unless the nodes of an existing ring can open their data."""
    engines = {name: engine_of(path / name / DATA) for name in names}
    for node in (path / name for name, engine in engines.items() if engine is None):
        if engine_of(node):
            old, new = quote(str(node)), quote(f"{node}.data")
            raise ConfigurationError(
                f"{node} holds a database that belongs in {node / DATA}. To move it, run:\n"
                f"  mv {old} {new} && mkdir {old} && mv {new} {old}/{DATA}"
            )
    stores = [path / name / DATA for name, engine in engines.items() if engine == ROCKSDB]
    if stores and not is_rocksdb_installed():
        raise ConfigurationError(
            f"the ring at {path} uses RocksDB, but rocksdict is not installed. Run this program "
            f"with Python {ROCKSDB_PYTHON}, or convert the ring to SQLite:\n{rocksdb_setup()}\n  "
            + "\n  ".join(conversion_commands(store) for store in stores)
        )
