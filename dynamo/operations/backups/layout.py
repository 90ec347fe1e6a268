"""Reads the node names and settings that a separate ring needs in order to restore a backup.

The nodes come from the saved cluster state. The saved configuration files list only the initial
members, some of which may have been replaced since.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from dynamo.admin.errors import Refused
from dynamo.client.formatting import natural_order
from dynamo.core.base.config import Config
from dynamo.core.base.messages import Malformed
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import fixed_settings, ring_clone
from dynamo.core.cluster.items import NODE, AccessKeyRecord
from dynamo.core.cluster.ring import Member
from dynamo.operations.backups.restore_access import items_of
from dynamo.operations.backups.stores import find_stores
from dynamo.server.config import ConfigError, read_sections
from dynamo.server.security.initial_keys import INITIAL_ADMIN
from dynamo.server.snapshots.manifest import CONFIG_FILE, DATA, BackupError, read_manifest
from dynamo.storage import StoreError
from dynamo.storage.offline import read_space


class BackupLayout(NamedTuple):
    """The nodes and the settings of a ring at the time of its backup."""

    names: list[str]
    partitions: int
    n: int
    first_site: str
    directory: Path  # of the whole backup
    label: str  # see `Settings`
    members: dict[str, Member]  # those whose addresses are known
    client_keys: dict[str, AccessKeyRecord]  # except for the initial admin key
    has_keys: bool
    files: dict[str, dict[str, Any]]  # the sections of each readable configuration file


def read_layout(backup: Path) -> BackupLayout:
    """Read the first readable part of a backup, or one node's part. Raises Refused."""
    errors, stores = [], find_stores(backup).values()
    for data in stores:
        try:
            return _read_part(data, _read_files([x.parent for x in stores]))
        except (BackupError, StoreError) as error:
            errors.append(error)
    raise Refused(f"cannot read the ring's layout from {backup}: {errors[0]}")


def _read_part(data: Path, files: dict[str, dict[str, Any]]) -> BackupLayout:
    saved = read_manifest(data.parent).get("members", ())
    label, rows = read_space(data, RING)
    partitions = sum(key.startswith(b"r/") for key in rows)
    _, names = ring_clone.node_names(rows, saved)
    if not partitions or not names:
        raise BackupError(f"the node of {data.parent} had not joined a ring")
    config = fixed_settings.with_stored_n(Config(), rows)
    weights, keys = ring_clone.weights(rows), items_of(rows, "k")
    return BackupLayout(
        names=sorted(names, key=natural_order),
        partitions=partitions,
        n=config.n,
        first_site=config.first_site,
        directory=data.parent.parent,
        label=label,
        members={
            name: Member(name, *record[1:])._replace(weight=weights.get(name) or 1)
            for name, record in items_of(rows, "n").items()
            if name in names
        },
        client_keys={
            name: key
            for name, key in keys.items()
            if key.publics and name != INITIAL_ADMIN and all(x[0] != NODE for x in key.allow)
        },
        has_keys=bool(keys),
        files=files,
    )


def absent_members(directory: Path) -> list[str]:
    """Return the members that have no store in the directory of a whole ring or backup."""
    stores = find_stores(directory)
    if next(iter(stores.values())) in (directory, directory / DATA):  # that of one node
        return []
    for data in stores.values():
        with suppress(StoreError, ValueError, Malformed):
            members = ring_clone.node_names(read_space(data, RING)[1], ())[1]
            is_short = len(stores) < len(members)  # a directory need not be named after its node
            return sorted(members - {*stores}, key=natural_order) if is_short else []
    return []


def _read_files(parts: list[Path]) -> dict[str, dict[str, Any]]:
    """A node that is configured by its environment saves an empty file, which is not valid."""
    files = {}
    for part in parts:
        with suppress(ConfigError):
            sections = read_sections(part / CONFIG_FILE)
            files[sections["node"]["name"]] = sections
    return files
