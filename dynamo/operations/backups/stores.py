"""Finds and opens the stores of stopped nodes and of backups, which may be corrupt."""

from __future__ import annotations

import logging
import os
import re
import shutil
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dynamo.admin.errors import Refused
from dynamo.client.errors import ConfigurationError
from dynamo.core.base import reports

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader

_INACTIVE = re.compile(r"\.before-|\.part$")  # replaced and incomplete data directories
_NODE_FILES = ("backup.json", "node.toml", "place")  # of a backup, a local node, a data directory


def find_stores(directory: Path) -> dict[str, Path]:
    """Find the data directories in `directory`, keyed by node name.

    A node whose database is gone is included, and its reader reports that.
    """
    from dynamo.storage.offline import is_store

    if not directory.is_dir():
        raise ConfigurationError(f"there is no directory {directory}")
    for path in (directory, directory / "data"):
        if is_store(path):
            return {directory.resolve().name: path}
    stores = {}
    for child in sorted(directory.iterdir()):
        if not _INACTIVE.search(child.name):
            within = [path for path in (child, child / "data") if is_store(path)]
            if within:
                stores[child.name] = within[0]
            elif _belongs_to_node(child):
                is_data = os.path.exists(child / "place")
                stores[child.name] = child if is_data else child / "data"
    if not any(is_store(path) or _is_unreadable(path) for path in stores.values()):
        raise ConfigurationError(
            f"{directory} contains no node data: specify the data_dir from a node's configuration "
            "file, or a backup"
        )
    return stores


def _is_unreadable(folder: Path) -> bool:
    try:
        os.scandir(folder).close()
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def _belongs_to_node(folder: Path) -> bool:
    """Whether a directory without a readable database is that of a node nevertheless."""
    if not folder.is_dir() or folder.name == "lost+found":
        return False
    signs = [folder.with_name(f"{folder.name}.toml"), *(folder / name for name in _NODE_FILES)]
    return not os.access(folder, os.R_OK | os.X_OK) or any(map(os.path.exists, signs))


def time_of_part(folder: Path, note: reports.BackupNote) -> int:
    """When a node's backup was taken, by the clocks of all parts of its run that are next to it."""
    from dynamo.server.snapshots.manifest import MANIFEST, BackupError, read_manifest, taken_ms

    notes = {note["node"]: note}
    for file in folder.absolute().parent.glob(f"*/{MANIFEST}") if "run" in note else ():
        with suppress(BackupError):
            if (other := read_manifest(file.parent)).get("run") == note["run"]:
                notes[other["node"]] = other
    return taken_ms([*notes.values()])


def time_of_stores(stores: Collection[Path]) -> int | None:
    """When some stores were backed up, or None unless each is that of a backup."""
    from dynamo.server.snapshots.manifest import BackupError, read_manifest, taken_ms

    folders = [store.absolute().parent for store in stores]
    try:
        notes = [*map(read_manifest, folders)]
    except BackupError:
        return None
    return taken_ms(notes) if len(notes) > 1 else time_of_part(folders[0], notes[0])


@contextmanager
def open_stores(
    stores: Mapping[str, Path], near: Path | None, older: bool
) -> Iterator[dict[str, SalvageReader]]:
    """Open the stores, keeping temporary files under `near`."""
    from dynamo.net.descriptors import raise_descriptor_limit
    from dynamo.storage import StoreLocked, StoreUnusable
    from dynamo.storage.engines import require_engine
    from dynamo.storage.offline import open_salvage_reader

    require_engine(stores.values())
    # Silence the store's repair logs; the final summary covers them.
    logging.getLogger("dynamo.storage").addHandler(logging.NullHandler())
    raise_descriptor_limit()
    try:
        scratch = Path(tempfile.mkdtemp(prefix="dynamo-salvage-", suffix=".part", dir=near))
    except OSError as error:
        advice = "" if near else ": set TMPDIR to another directory"
        raise StoreUnusable(f"cannot create temporary files ({error}){advice}") from None
    try:
        with ExitStack() as stack:
            yield {
                name: stack.enter_context(open_salvage_reader(path, scratch / name, older))
                for name, path in stores.items()
            }
    except StoreLocked as error:
        reason = str(error).partition(". ")[0]
        raise Refused(
            f"{reason}: stop it first. For a running ring, use `dynamo export FILE --url RING` or "
            "`dynamo backup DIR --url RING`",
            code="node_up",
        ) from None
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def nodes_with_losses(readers: Mapping[str, SalvageReader]) -> list[str]:
    """Return the nodes that had lost keys permanently, so that their values may be outdated."""
    from dynamo.core.rows.loss_ledger import has_permanent_loss

    return [name for name, store in readers.items() if has_permanent_loss(store.get)]
