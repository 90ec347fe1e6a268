"""The access keys of an embedded ring, and the modes that keep its files private.

Both key files are in the ring's directory. All nodes share one key, and all clients the other. A
node whose store has no access keys takes them from the nodes' file when it starts.

That file is written last, and `ring.json` records authentication only once the nodes have started.
Until both exist, every start repeats the installation, so it can be interrupted at any point.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dynamo.client.errors import ConfigurationError
from dynamo.core.base.spaces import RING
from dynamo.embedded.copies import SECRET
from dynamo.embedded.data_checks import DATA, node_directories
from dynamo.net.key_files import (
    SecretFileError,
    make_private,
    read_client_key,
    read_secret,
    undo_fs_group,
)
from dynamo.osutil.file_owners import file_uid
from dynamo.osutil.fsync import sync
from dynamo.server.security.initial_keys import ALL_NODES, INITIAL_ADMIN
from dynamo.server.security.key_generation import shared_secrets
from dynamo.server.security.keyring import read_key, read_ring_file, update_client_keys
from dynamo.storage import StoreError
from dynamo.storage.engines import engine_of

CLIENT_FILE, NODES_FILE = f"{INITIAL_ADMIN}.key", f"{ALL_NODES}.key"
PRIVATE_FILES = (SECRET, CLIENT_FILE, NODES_FILE)


def restore_modes(path: Path) -> None:
    """Make a ring's private files private again after a mount in a pod with `fsGroup`."""
    for name in (*PRIVATE_FILES, "ring.run"):
        undo_fs_group(path / name)


def correct_modes(path: Path, keeps_keys: bool) -> None:
    """Make this user's files private, after an earlier release or a zip file has left them open.

    If the ring keeps its keys, and other accounts could read them, they stay refused until their
    owner has decided whether they were exposed.
    """
    files = [path / "ring.run", *node_directories(path)]
    if _is_shielded(path):
        files += [path / name for name in PRIVATE_FILES]
    elif not keeps_keys:
        files.append(path / SECRET)
    for file in files:
        make_private(file, lambda status: status.st_uid == file_uid())


def _is_shielded(path: Path) -> bool:
    """Return whether a directory or one of its parents keeps other accounts out."""
    return any(not directory.stat().st_mode & 0o011 for directory in (path, *path.parents))


def delete(path: Path) -> None:
    """Delete the key files, so that `install` generates new ones."""
    for name in (NODES_FILE, CLIENT_FILE):
        with suppress(FileNotFoundError):
            (path / name).unlink()
            sync(path)


def install(path: Path, names: Iterable[str]) -> None:
    """Make the stopped nodes `names` accept only the keys in the directory.

    Key files that are private are reused, because backups may depend on them. Raises
    ConfigurationError.
    """
    try:
        if not _are_reusable(path):
            delete(path)
        for name in names:
            _delete_stored_keys(path / name / DATA, name)
        shared_secrets(path)
    except (SecretFileError, StoreError) as error:
        raise ConfigurationError(
            f"cannot give the ring at {path} access keys: {error}",
            hint="To open it without authentication, pass auth=False",
        ) from None


def _are_reusable(path: Path) -> bool:
    with suppress(SecretFileError):
        admin = read_client_key(path / CLIENT_FILE).pair.public
        is_pair = read_secret(path / NODES_FILE, ("admin",)) == {"admin": admin}
        return is_pair and (path / SECRET).exists()
    return False


def _delete_stored_keys(data: Path, name: str) -> None:
    """They are outdated, or else any account could have added them without authentication."""
    if not engine_of(data):
        return
    from dynamo.storage import offline  # which Windows cannot import

    try:
        label, rows = offline.read_space(data, RING)
    except StoreError:
        return  # the node repairs or refuses such a store, and says why
    if keys := [key for key in rows if key.startswith(b"k/")]:
        offline.reassign(data, label, name, {RING: dict.fromkeys(keys)})


def check(path: Path) -> None:
    """Check the key files, and update the server key in the clients'. Raises ConfigurationError."""
    files = [path / name for name in PRIVATE_FILES]
    try:
        read_key(path / NODES_FILE)
        update_client_keys([path / CLIENT_FILE], read_ring_file(path / SECRET))
    except SecretFileError as error:
        if any(file.exists() and file.stat().st_mode & 0o077 for file in files):
            raise ConfigurationError(
                f"other accounts can read the access keys or the secret of the ring at {path}",
                hint=f"To have all its access keys replaced, delete {NODES_FILE}. To keep them, "
                f"run: chmod 600 {shlex.join(map(str, files))}",
            ) from None
        raise ConfigurationError(
            f"the ring at {path} uses authentication, but {error}",
            hint=f"If an access key is lost, delete {NODES_FILE}, and the ring replaces them all",
        ) from None
