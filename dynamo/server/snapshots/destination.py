"""Refuses a destination at which the operator would not find a backup afterwards.

The node writes its backup, and may see other file systems than the operator does. A destination is
refused if the node deletes it itself, or if it is on a temporary mount that only the node has:

    systemd       PrivateTmp mounts a directory or a tmpfs that is deleted when the unit stops
    a container   the writable layer, a tmpfs and an emptyDir volume are deleted with the container

A mount that also holds the data directory belongs to a larger sandbox, such as a CI job, unless the
node is the container's only program. Without a mount table, as on macOS, mounts are not checked.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from dynamo.server.config import Settings
from dynamo.server.snapshots.manifest import BackupError

BACKUP_DIRECTORY = "/var/lib/dynamo-backups"
REMEDY = (
    "Use --fetch, or a persistent directory that the node can write to: the systemd unit and the "
    f"Compose file provide {BACKUP_DIRECTORY}"
)
PROC = Path("/proc")
TEMPORARY_TYPES = ("tmpfs", "ramfs", "devtmpfs", "overlay", "aufs", "fuse.fuse-overlayfs")
TEMPORARY_POINTS = ("/tmp", "/var/tmp")
_SCRATCH = re.compile(r"backup\.(fetch|part.*)|.*\.part")  # in the data directory


class Mount(NamedTuple):
    """A line of /proc/PID/mountinfo. Paths keep their octal escapes."""

    id: str
    device: str
    root: str  # the directory of the file system that is mounted
    point: str
    type: str
    is_read_only: bool
    is_inherited: bool  # it receives mount events from another namespace

    @classmethod
    def parse(cls, line: str) -> Mount:
        before, _, after = line.partition(" - ")
        ident, _, device, root, point, options, *tags = before.split(" ")
        is_inherited = any(tag.startswith("master:") for tag in tags)
        kind = after.partition(" ")[0]
        return cls(ident, device, root, point, kind, "ro" in options.split(","), is_inherited)


def check_destination(folder: Path, settings: Settings) -> None:
    """Raise BackupError if a backup in `folder` would vanish, or its mount is read-only."""
    try:
        problem = _problem(
            Path(os.path.realpath(folder)), Path(os.path.realpath(settings.data_dir))
        )
    except ValueError as error:
        raise BackupError(f"cannot write {folder}: {error}") from None
    if problem:
        raise BackupError(f"cannot write {folder}: {problem}. {REMEDY}")


def is_same_mount(first: Path, second: Path) -> bool:
    """Whether two paths, which need not exist, are known to be on one mount."""
    return _mount_id(first) == _mount_id(second) != ""


def _problem(folder: Path, data_dir: Path) -> str:
    """Return why a directory cannot hold a backup, or "". Both paths are resolved."""
    inside = folder.relative_to(data_dir).as_posix() if folder.is_relative_to(data_dir) else ""
    scratch = [f"{data_dir}.part", *os.environ.get("RUNTIME_DIRECTORY", "").split(":")]
    if _SCRATCH.fullmatch(inside.partition("/")[0]) or any(
        folder.is_relative_to(path) for path in scratch if path
    ):
        return "it is a temporary directory of the node, which is deleted without notice"
    mounts = _read_mounts("self")
    mount = mounts.get(_mount_id(folder))
    if mount is None:
        return ""
    if mount.is_read_only:
        return "the file system is read-only for the node"
    if mount.id == _mount_id(data_dir) and os.getpid() != 1:
        return ""
    if _is_private(mount, mounts):
        return "it is a private temporary directory, which is deleted when the node stops"
    if _is_container_command() and (mount.type in TEMPORARY_TYPES or "~empty-dir/" in mount.root):
        return "it is temporary storage of the node's container, and is deleted with the container"
    return ""


def _is_private(mount: Mount, mounts: dict[str, Mount]) -> bool:
    """Whether a mount is temporary, and was made for this process rather than for the machine."""
    if "/systemd-private-" in mount.root:
        return True
    if mount.type not in TEMPORARY_TYPES and mount.point not in TEMPORARY_POINTS:
        return False
    # Elsewhere than in /tmp, a mount that the node's parent has too was provided on purpose.
    outside = _read_mounts("1" if mount.point in TEMPORARY_POINTS else str(os.getppid()))
    if outside:
        locations = {_location(other, mount.point) for other in outside.values()}
        return (mount.device, mount.root) not in locations
    # ProtectProc hides other processes, but systemd lets a unit inherit the machine's mounts.
    return not mount.is_inherited and any(x.is_inherited for x in mounts.values() if x.point == "/")


def _location(mount: Mount, path: str) -> tuple[str, str] | None:
    """Return the device and the directory on it that a mount shows at `path`, if it covers it."""
    if not Path(path).is_relative_to(mount.point):
        return None
    return mount.device, str(mount.root / Path(path).relative_to(mount.point))


def _is_container_command() -> bool:
    """Whether a container runs this process as its command, directly or through a wrapper."""
    return os.getpid() == 1 or os.getppid() == os.getsid(0) == 1


def _read_mounts(process: str) -> dict[str, Mount]:
    """Return a process's mounts by id, or none if they cannot be read."""
    try:
        table = os.fsdecode((PROC / process / "mountinfo").read_bytes())
        return {mount.id: mount for mount in map(Mount.parse, filter(None, table.split("\n")))}
    except OSError, ValueError:
        return {}


def _mount_id(path: Path) -> str:
    """Return the id of the mount on which a path is or would be created, or "" if it is unknown."""
    existing = next(x for x in (path, *path.parents) if os.path.exists(x))
    try:
        descriptor = os.open(existing, getattr(os, "O_PATH", os.O_RDONLY))
        try:
            details = (PROC / "self" / "fdinfo" / str(descriptor)).read_text()
        finally:
            os.close(descriptor)
    except OSError:
        return ""
    match = re.search(r"^mnt_id:\s*(\d+)", details, re.MULTILINE)
    return match[1] if match else ""
