"""The access keys of a ring that was created with `auth=True`.

Both files are in the ring's directory, and only its owner can read them. All nodes share one key,
and all clients the other.
"""

from __future__ import annotations

from pathlib import Path

from dynamo.client.errors import ConfigurationError
from dynamo.embedded.copies import SECRET
from dynamo.net.key_files import SecretFileError, make_private, read_secret, undo_fs_group
from dynamo.osutil.file_owners import file_uid
from dynamo.server.security.initial_keys import ALL_NODES, INITIAL_ADMIN
from dynamo.server.security.key_generation import shared_secrets
from dynamo.server.security.keyring import read_ring_file, update_client_keys

CLIENT_FILE, NODES_FILE = f"{INITIAL_ADMIN}.key", f"{ALL_NODES}.key"
_FIELDS = ("name", "public", "secret")


def restore_modes(path: Path) -> None:
    """Make a ring's private files private again after a mount in a pod with `fsGroup`."""
    for name in (SECRET, CLIENT_FILE, NODES_FILE, "ring.run"):
        undo_fs_group(path / name)


def correct_modes(path: Path, has_auth: bool) -> None:
    """Make this user's private files private again, after a zip file has lost their modes.

    With authentication, the secret and the keys grant access to the ring. They stay refused until
    their owner has decided whether they were exposed.
    """
    for name in ("ring.run",) if has_auth else ("ring.run", SECRET):
        make_private(path / name, lambda status: status.st_uid == file_uid())


def prepare(path: Path, is_new: bool) -> None:
    """Create the keys of a new ring, or check those of an existing one. Raises ConfigurationError.

    A copied ring has a new secret, from which the server key in the client's file is derived.
    """
    client, nodes = path / CLIENT_FILE, path / NODES_FILE
    try:
        if is_new:
            shared_secrets(path)
        read_secret(nodes, _FIELDS)
        update_client_keys([client], read_ring_file(path / SECRET))
    except SecretFileError as error:
        raise ConfigurationError(
            f"the ring at {path} uses authentication, but {error}",
            hint="If a key is lost, `dynamo salvage` still reads the data",
        ) from None
