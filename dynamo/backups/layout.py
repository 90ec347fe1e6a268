"""Reads the node names and settings that a separate ring needs in order to restore a backup.

They come from the saved cluster state. The saved configuration files list only the initial members,
some of which may have been replaced since.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from dynamo.admin.errors import Refused
from dynamo.backups.stores import find_stores
from dynamo.client.formatting import natural_order
from dynamo.core.base.config import Config
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import fixed_settings, ring_clone
from dynamo.server.backups.manifest import BackupError, read_manifest
from dynamo.storage import StoreError
from dynamo.storage.offline import read_space


class BackupLayout(NamedTuple):
    """The nodes and the fixed settings of a ring at the time of its backup."""

    names: list[str]
    partitions: int
    n: int
    first_site: str


def read_layout(backup: Path) -> BackupLayout:
    """Read the first readable part of a backup, or one node's part. Raises Refused."""
    errors = []
    for data in find_stores(backup).values():
        try:
            return _read_part(data)
        except (BackupError, StoreError) as error:
            errors.append(error)
    raise Refused(f"cannot read the ring's layout from {backup}: {errors[0]}")


def _read_part(data: Path) -> BackupLayout:
    saved = read_manifest(data.parent).get("members", ())
    rows = read_space(data, RING)[1]
    partitions = sum(key.startswith(b"r/") for key in rows)
    _, names = ring_clone.node_names(rows, saved)
    if not partitions or not names:
        raise BackupError(f"the node of {data.parent} had not joined a ring")
    config = fixed_settings.with_stored_n(Config(), rows)
    return BackupLayout(sorted(names, key=natural_order), partitions, config.n, config.first_site)
