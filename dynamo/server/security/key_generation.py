"""Generate the access keys and cluster secret for `dynamo config init` and `dynamo.local`."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from dynamo.net.key_files import SecretFileError, write_secret
from dynamo.osutil.fsync import make_directory
from dynamo.server.security.initial_keys import ALL_NODES, INITIAL_ADMIN
from dynamo.server.security.keyring import (
    CLIENT,
    make_ring_secret,
    new_pair,
    port_pair,
    read_key,
    read_ring_secret,
    write_key,
)

SECRET = "cluster.secret"


class Keys(NamedTuple):
    """The nodes' public keys, the admin public key, and the newly created files."""

    nodes: dict[str, str]
    admin: str
    new_files: list[Path]


def new_ring_keys(directory: Path, names: list[str]) -> Keys:
    """Generate a cluster secret, a key for each node and an admin key.

    Existing keys are kept, so configuration files can be regenerated with --force.
    """
    secret = directory / SECRET
    new_files = [] if secret.exists() else [secret]
    make_ring_secret(secret)
    ring, ring_secret = read_ring_secret(secret)
    server = port_pair(ring_secret, CLIENT).public
    publics = {name: _key(directory, name, "", new_files) for name in names}
    return Keys(publics, _key(directory, INITIAL_ADMIN, server, new_files, ring), new_files)


def shared_secrets(directory: Path) -> list[Path]:
    """Generate a cluster secret, an admin key and one key for all nodes. Return the new files."""
    files = [directory / name for name in (SECRET, f"{INITIAL_ADMIN}.key", f"{ALL_NODES}.key")]
    for earlier, later in pairwise(files):
        if later.exists() and not earlier.exists():
            raise SecretFileError(
                f"{later} depends on {earlier}, which is missing: restore it, or choose an empty "
                "directory for a new ring"
            )
    make_directory(directory)
    keys, pair = new_ring_keys(directory, []), new_pair()
    fields = {"name": ALL_NODES, "public": pair.public, "secret": pair.secret, "admin": keys.admin}
    if not files[-1].exists() and write_secret(files[-1], fields):
        keys.new_files.append(files[-1])
    return keys.new_files


def join_keys(directory: Path, names: list[str]) -> None:
    """Generate a key for each joining node that has none."""
    for name in names:
        _key(directory, name, "", [])


def _key(directory: Path, name: str, server: str, new_files: list[Path], ring: str = "") -> str:
    path = directory / f"{name}.key"
    if not path.exists():
        write_key(path, name, new_pair(), server, ring=ring)
        new_files.append(path)
    return read_key(path)[1].public


def key_line(name: str, file: str = "") -> str:
    """Return the key_file setting for a [node] section."""
    return (
        f"# This node's access key. The ring accepts only registered keys: dynamo keys list\n"
        f"key_file = {json.dumps(file or f'{name}.key', ensure_ascii=False)}\n"
    )
