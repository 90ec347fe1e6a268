"""Finds the admin key that `dynamo config init` has written next to a ring's secret file."""

from __future__ import annotations

from pathlib import Path

from dynamo.net.key_files import SecretFileError, read_client_key
from dynamo.operations.configfiles.templates import ADMIN_FILE
from dynamo.server.config import Settings
from dynamo.server.security.keyring import server_keys


def find_admin_key(settings: Settings) -> Path | None:
    """Return the absolute path of the file, if it is for this ring and this user can read it."""
    file = settings.secret_file.with_name(ADMIN_FILE)
    return file if is_key_of(settings, file) else None


def is_key_of(settings: Settings, file: Path) -> bool:
    """Whether a file has a client key for a node's ring, which requires one."""
    if settings.key is None or not settings.cluster.secret:
        return False
    try:
        servers = read_client_key(file).servers
    except SecretFileError:
        return False
    return not {*servers}.isdisjoint(server_keys(settings.ring_secret.keys()))
