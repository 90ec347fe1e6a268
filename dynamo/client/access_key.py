"""Reads the file of a client's access key."""

from __future__ import annotations

from pathlib import Path

from dynamo.client.errors import ConfigurationError
from dynamo.net.key_files import ClientKey, SecretFileError, read_client_key


def read_key(path: str) -> ClientKey | None:
    """Read a client's access key, or return None if `path` is empty. Raises ConfigurationError."""
    if not path:
        return None
    try:
        return read_client_key(Path(path).expanduser())
    except SecretFileError as error:
        raise ConfigurationError(str(error)) from None


def key_path(path: str) -> str:
    """Return a path of the access key file that stays valid if the working directory changes."""
    return str(Path(path).expanduser().absolute()) if path else ""
