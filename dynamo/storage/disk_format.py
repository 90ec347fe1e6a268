"""The keys and the format version of a data directory, which are the same for all engines.

    key on disk = one byte for the space | key

The store keeps two JSON rows in META, prefixed "store.": the directory's owner, and the outcome of
the last run (`runs`). The latter includes the directory's inode and creation time, so a restored
copy is detected and reported as unclean. A snapshot of the whole disk preserves both, and is
detected by the other nodes instead (see `rollback`).
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from dynamo.core.base import spaces
from dynamo.storage.contract import StoreMismatch

Changes = Mapping[bytes, bytes | None]  # on-disk key -> value, or None to delete the row
KeyRange = tuple[bytes, bytes]  # on-disk keys, start <= key < end

# A store gets BASE_FORMAT when it is opened. Formats 1 and 2 are subsets of it. It gets FORMAT only
# once it holds something that the previous release would misread, since that prevents a downgrade.
BASE_FORMAT, FORMAT = 3, 4

PREFIX = tuple(bytes([space]) for space in spaces.ALL)
_PREFIX_END = tuple(bytes([space + 1]) for space in spaces.ALL)
IDENTITY_KEY = PREFIX[spaces.META] + b"store.identity"
RUN_KEY = PREFIX[spaces.META] + b"store.run"


def upper_bound(space: int, end: bytes | None) -> bytes:
    """Return the exclusive on-disk upper bound of a range of `space` that ends at `end`."""
    return _PREFIX_END[space] if end is None else PREFIX[space] + end


def identity_row(cluster: str, node: str, format_number: int) -> bytes:
    """Encode a directory's format and owner."""
    return json.dumps({"format": format_number, "cluster": cluster, "node": node}).encode()


def current_format(row: bytes | None) -> int:
    """Return the format of a store with this identity row. If that is lost, assume the latest."""
    return FORMAT if row is None else max(BASE_FORMAT, int(json.loads(row)["format"]))


def check_identity(path: Path, row: bytes, cluster: str, node: str) -> None:
    """Raise StoreMismatch if an identity row names a newer format or another owner."""
    identity = json.loads(row)
    if identity["format"] > FORMAT:
        raise StoreMismatch(
            f"{path} was written in format {identity['format']}, but this version reads only up "
            f"to {FORMAT}: run a newer version, or empty the directory to restore it from the "
            "other replicas."
        )
    if identity["cluster"] != cluster:
        raise StoreMismatch(
            f"{path} belongs to cluster {identity['cluster']!r}, not to {cluster!r}. The cluster "
            "name, secret file and number of partitions must be those that the ring was created "
            "with: restore them, or give this node another directory."
        )
    if identity["node"] != node:
        raise StoreMismatch(
            f"{path} belongs to node {identity['node']!r}, not to {node!r}: give each node a "
            "directory of its own, or empty this one to start without data."
        )
