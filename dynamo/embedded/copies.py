"""Turns a copied ring directory into an independent ring.

`ring.place` records the path and identity of the directory in which the ring was last opened. If
both differ, it was copied or moved to another file system, and the original may still be running.
A renamed directory keeps its identity, and a backup restored in place keeps its path.

All nodes of a copy are converted together, with a new cluster secret and new addresses.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from dynamo.client.errors import ConfigurationError
from dynamo.core.base.config import DEFAULT_SITE
from dynamo.core.cluster.ring import Member
from dynamo.embedded.layout import HOST, NodeEntry
from dynamo.osutil.fsync import update_synced
from dynamo.storage.engines import engine_of
from dynamo.storage.file_identity import identity_of, is_same

LOCATION_FILE = "ring.place"
SECRET = "cluster.secret"
# Files that identify the original's processes or let other users find them.
RUNTIME_FILES = ("*/node.pid", "*/node.run", "ring.run/users*", "ring.run/now*", "ring.run/sole")


def record_location(path: Path) -> None:
    """Record the directory's path and identity."""
    text = json.dumps({"path": str(path), "born": identity_of(path)}) + "\n"
    update_synced(path / LOCATION_FILE, text)


def is_copy(path: Path) -> bool:
    """Return whether the ring was last opened in another directory. False if there is no record."""
    try:
        noted = json.loads((path / LOCATION_FILE).read_text("utf-8"))
        return noted["path"] != str(path) and not is_same(noted["born"], identity_of(path))
    except OSError, ValueError, KeyError, TypeError:
        return False


def delete_runtime_files(path: Path) -> None:
    """Delete the files that refer to the original's processes."""
    for pattern in RUNTIME_FILES:
        for file in path.glob(pattern):
            file.unlink()


def make_independent(
    path: Path,
    entries: Sequence[NodeEntry],
    partitions: int,
    n: int,
    first_site: str = DEFAULT_SITE,
) -> None:
    """Convert the nodes of a copy into an independent ring on the ports in `entries`.

    The new secret is random, because the original's may have been published with the copy. Safe to
    repeat after an interruption. Raises ConfigurationError.
    """
    # Imported late, because only a copy needs them.
    from dynamo.net.key_files import SecretFileError
    from dynamo.server.disk import separate_ring
    from dynamo.storage import StoreDamaged, StoreError

    try:
        before = separate_ring.read_secret_file(path / SECRET)
        if before is None:
            return  # no node has ever started
        secret = separate_ring.derive_secret(before, os.urandom(16))
        folders = {entry.name: path / entry.name / "data" for entry in entries}
        held = {name: data for name, data in folders.items() if engine_of(data)}
        weights = separate_ring.weights(next(iter(held.values()))) if held else {}
        members = [
            Member(x.name, HOST, x.client_port, x.peer_port, x.zone, weights.get(x.name, 1))
            for x in entries
        ]
        relabel = partial(re.sub, r"/[0-9a-f]+,", f"/{secret.id},")
        for name, data in held.items():
            separate_ring.convert(
                data, name, separate_ring.RingLayout(members, partitions, n, first_site), relabel
            )
        secret.write(path / SECRET, replace=True)
    except StoreDamaged as error:
        raise ConfigurationError(
            f"{path} is an incomplete copy, probably made while the ring was writing: copy it "
            "again while the ring is closed"
        ) from error
    except (separate_ring.RestoreError, StoreError, SecretFileError) as error:
        raise ConfigurationError(
            f"{path} is a copy of another ring's directory and cannot be made independent: {error}"
        ) from error
