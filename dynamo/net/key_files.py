"""Secret files, written atomically and readable only by their owner.

They hold the ring's secret and the access keys of nodes and clients. Exceptions never include their
contents, because messages may be logged.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import stat
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dynamo.core.base.credentials import NOT_SHOWN, looks_like_a_secret
from dynamo.osutil.fsync import check_replaceable, write_synced
from dynamo.osutil.textfile import decode_text


class SecretFileError(ValueError):
    """A secret file cannot be read, written or trusted. The message says what to do."""


def write_secret(path: Path, fields: Mapping[str, str], replace: bool = False) -> bool:
    """Write and sync a secret file. If it exists and `replace` is false, return False instead.

    A file that is replaced keeps its owner, group and mode, or else SecretFileError is raised.
    """
    if replace and path.exists():
        check_secret_replaceable(path)
    try:
        return write_synced(path, json.dumps(fields) + "\n", 0o600, replace)
    except OSError as error:
        denied = isinstance(error, PermissionError)
        advice = ". Choose a directory that this user may write" if denied else ""
        raise SecretFileError(
            f"cannot create the secret file {path}: {error.strerror}{advice}"
        ) from None


def check_secret_replaceable(path: Path) -> None:
    """Raise SecretFileError unless a secret file can be replaced. Changes nothing."""
    if os.path.isfile(path.resolve().with_name("backup.json")):
        raise SecretFileError(f"{path} is part of a backup, which must not be changed: use a copy")
    try:
        check_replaceable(path.resolve())
    except OSError as error:
        advice = ". Replacing it requires root" if isinstance(error, PermissionError) else ""
        raise SecretFileError(
            f"cannot replace the secret file {path}: {error.strerror}{advice}"
        ) from None


def read_secret(
    path: Path, names: tuple[str, ...], private: bool = True, optional: tuple[str, ...] = ()
) -> dict[str, str] | None:
    """Read the named fields of a secret file. Returns None if its format is wrong.

    Raises SecretFileError if it is unreadable, or if `private` is set and other users have access.
    """
    try:
        status = path.stat()
        data = path.read_bytes()
        exposed = private and not _is_private(path, status)
    except OSError as error:
        if looks_like_a_secret(str(path)):
            text = f"cannot read a secret file: {error.strerror}. {NOT_SHOWN}"
            raise SecretFileError(text) from None
        raise SecretFileError(f"cannot read the secret file {path}: {error.strerror}") from None
    if exposed:
        in_kubernetes = "set defaultMode: 0440 on the volume and fsGroup on the pod instead"
        if _has_fs_group_mode(path, status):
            in_kubernetes = "also set fsGroupChangePolicy: OnRootMismatch on the pod"
        raise SecretFileError(
            f"the secret file {path} may be read or written by others "
            f"(mode {status.st_mode & 0o777:o}): run chmod 600 {shlex.quote(str(path))}. "
            f"In Kubernetes, {in_kubernetes}. "
            "Under WSL, chmod has no effect on Windows drives, so use your Linux home"
        )
    try:
        fields = json.loads(decode_text(data))
        chosen = {name: fields[name] for name in names} | {x: fields.get(x, "") for x in optional}
    except json.JSONDecodeError as error:
        if not all(f'"{name}"' in error.doc for name in names):
            return None
        raise SecretFileError(
            f"{path} is not valid JSON at line {error.lineno}, column {error.colno}: undo any "
            "edits, or copy the original file again"
        ) from None
    except ValueError, KeyError, TypeError:
        return None
    return chosen if all(type(value) is str for value in chosen.values()) else None


def _is_private(path: Path, status: os.stat_result) -> bool:
    """Whether only the owner, the group of a file owned by root, or one pod can read the file."""
    mode = status.st_mode & 0o777
    if os.name == "nt":
        return True  # access control lists decide, and the mode does not reflect them
    if not mode & 0o077 or (status.st_uid, mode) == (0, 0o440):
        return True
    # Only its pod can reach a Secret volume, whatever the mode. The volume is read-only, and its
    # files are links into a directory named like "..2025_01_31_12_00_00.123".
    in_volume = any(re.match(r"\.\.\d{4}_", part) for part in path.resolve().parts)
    return in_volume and bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def undo_fs_group(path: Path) -> None:
    """Make a private file or directory private again, if a pod's `fsGroup` has changed its mode.

    Any other mode is left for `read_secret` to refuse, as is a file that cannot be changed.
    """
    make_private(path, lambda status: _has_fs_group_mode(path, status))


def make_private(path: Path, condition: Callable[[os.stat_result], bool]) -> None:
    """Remove other users' access if `condition` holds. Ignores symbolic links and errors."""
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            if (status := os.fstat(descriptor)).st_mode & 0o077 and condition(status):
                os.fchmod(descriptor, status.st_mode & 0o700)
        finally:
            os.close(descriptor)


def _has_fs_group_mode(path: Path, status: os.stat_result) -> bool:
    """Whether a private file or directory looks as Kubernetes leaves it when it mounts a volume.

    It gives one of the pod's groups full access to everything, and makes directories setgid.
    """
    try:
        parent = path.parent.stat()
    except OSError:
        return False
    return (
        stat.S_IMODE(status.st_mode) == (0o2770 if stat.S_ISDIR(status.st_mode) else 0o660)
        and parent.st_mode & 0o2770 == 0o2770
        and status.st_gid == parent.st_gid
        and status.st_gid in (os.getegid(), *os.getgroups())
    )


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A CURVE key pair in Z85 encoding."""

    public: str
    secret: str = field(repr=False)

    def set_on_socket(self, socket: Any, server: str) -> None:
        """Set this key and the expected `server` key on a ZeroMQ socket before it connects."""
        socket.curve_serverkey = server.encode()
        socket.curve_publickey = self.public.encode()
        socket.curve_secretkey = self.secret.encode()


@dataclass(frozen=True, slots=True)
class ClientKey:
    """The credentials of a connecting side: its own key pair and the ring's public key.

    While the ring's secret is rotated, each node listens with `server` or with `other_server`.
    """

    name: str
    pair: KeyPair
    server: str
    other_server: str = ""
    ring: str = field(default="", compare=False)  # the ring's id; files before 0.7.0 have none

    @property
    def servers(self) -> list[str]:
        return [server for server in (self.server, self.other_server) if server]

    def set_on_socket(self, socket: Any) -> None:
        self.pair.set_on_socket(socket, self.server)

    def connect(self, socket: Any, place: str, retry_ms: int = 250) -> None:
        """Connect a socket that has IMMEDIATE set to an IP address and port, once per server key.

        Only the connection with the right key carries frames. The other fails every `retry_ms`.
        """
        if self.other_server:
            socket.reconnect_ivl = retry_ms
            self.pair.set_on_socket(socket, self.other_server)
            # The leading zero keeps ZeroMQ from ignoring the second connection as a duplicate.
            socket.connect("tcp://{}:0{}".format(*place.rsplit(":", 1)))
        self.set_on_socket(socket)
        socket.connect(f"tcp://{place}")


def read_client_key(path: Path) -> ClientKey:
    """Read a client key file written by `dynamo keys new`. Raises SecretFileError."""
    required = "name", "public", "secret", "server"
    fields = read_secret(path, required, optional=("other_server", "ring"))
    name, *keys = (fields or {"name": "", "public": ""}).values()
    if any(len(key) != 40 for key in keys[:3]) or len(keys[3]) not in (0, 40):
        raise SecretFileError(f"{path} is not a client key file: create one with `dynamo keys new`")
    return ClientKey(name, KeyPair(*keys[:2]), *keys[2:])
