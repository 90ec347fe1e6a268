"""The token that a gateway generates for its access key if it is started without --tokens.

Gateways of one user with the same key file share the token, and keep it across restarts.
"""

from __future__ import annotations

import os
import secrets
import stat
from hashlib import sha256
from pathlib import Path

from dynamo.client.errors import ConfigurationError
from dynamo.frontends.gateway.access import TOKEN
from dynamo.osutil.file_owners import ROOT
from dynamo.osutil.fsync import make_directory, write_synced

PREFIX = "dynamo_"  # lets `output_files` recognise the file
FILE_BYTES_MAX = 4096


def token_path(key: Path) -> Path:
    """Return the token file of an access key file.

    It is next to the key if the key and its directory belong to this user, or for root to any one
    user, and the directory is writable. Otherwise it is in this user's state directory.
    """
    beside, owner = key.with_name(f"{key.name}.token"), key.stat().st_uid
    is_own = key.parent.stat().st_uid == owner and os.geteuid() in (owner, ROOT)
    if is_own and os.path.lexists(beside):
        return beside
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    digest = sha256(os.fsencode(os.path.abspath(key))).hexdigest()[:16]
    in_state = Path(state, "dynamo", f"{key.name}.{digest}.token")
    if is_own and os.access(key.parent, os.W_OK) and not os.path.lexists(in_state):
        return beside
    return in_state


def load_token(path: Path, key: Path) -> str:
    """Return the token in `path`, and generate it first if the file is missing."""
    try:
        if not os.path.lexists(path):
            make_directory(path.parent)
            write_synced(path, f"{PREFIX}{secrets.token_hex(32)}\n", 0o600, replace=False)
    except OSError as error:
        raise ConfigurationError(
            f"cannot create the gateway's token file {path}: {error.strerror}",
            hint="Set XDG_STATE_HOME to a directory that this user may write, or add --tokens FILE",
        ) from None
    try:
        # The owner of the key gains nothing from knowing or choosing its token.
        return _read_private(path, owners=(os.geteuid(), key.stat().st_uid))
    except OSError as error:
        raise _unusable(path, f"cannot be read ({error.strerror})") from None


def _read_private(path: Path, owners: tuple[int, ...]) -> str:
    if not stat.S_ISREG(path.lstat().st_mode):
        raise _unusable(path, "is not a regular file")
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        status = os.fstat(file.fileno())
        token = file.read(FILE_BYTES_MAX).decode("latin-1").strip()
    if status.st_uid not in owners:
        raise _unusable(path, "belongs to another user")
    if status.st_mode & 0o077:
        mode = stat.S_IMODE(status.st_mode)
        raise _unusable(path, f"may be read or written by others (mode {mode:o})")
    if not TOKEN.fullmatch(token):
        raise _unusable(path, "does not contain a token")
    return token


def _unusable(path: Path, reason: str) -> ConfigurationError:
    return ConfigurationError(
        f"the gateway's token file {path} {reason}",
        hint="Delete it, so that the gateway generates a new token, or add --tokens FILE",
    )
