"""Finds how much memory this process may use: the host's, or less under a control group."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

ROOT = Path("/")  # of /proc and the mounts that it lists
HOST, CONTROL_GROUP = "host", "control group"
# By file system type. Above `memory.high`, the kernel throttles a process almost to a halt.
LIMIT_FILES = {"cgroup": ("memory.limit_in_bytes",), "cgroup2": ("memory.max", "memory.high")}


class MemoryLimit(NamedTuple):
    """A number of bytes, and whether the `HOST` or a `CONTROL_GROUP` sets it."""

    size: int
    source: str


def lowest_limit() -> MemoryLimit | None:
    """Return the limit that applies to this process, or None if none is known."""
    limits = [MemoryLimit(size, CONTROL_GROUP) for size in _control_group_limits()]
    if (size := host_bytes()) > 0:
        limits.append(MemoryLimit(size, HOST))
    return min(limits, default=None)


def host_bytes() -> int:
    """The host's physical memory, or 0 if it is unknown."""
    try:
        return max(0, os.sysconf("SC_PHYS_PAGES")) * os.sysconf("SC_PAGE_SIZE")
    except AttributeError, ValueError, OSError:
        return 0


def _control_group_limits() -> Iterator[int]:
    """Yield the limits of this process's control groups and their parents."""
    groups = _own_groups()
    for kind, mounted_group, mount_point in _mounts():
        if kind not in groups:
            continue
        path = PurePosixPath()  # a container may see only its own group, under another name
        if groups[kind].is_relative_to(mounted_group) and ".." not in groups[kind].parts:
            path = groups[kind].relative_to(mounted_group)
        for group in (path, *path.parents):
            for name in LIMIT_FILES[kind]:
                if (text := _read(mount_point / group / name).strip()).isdecimal():
                    yield int(text)
        # Version 1 also reports the limits of parents that are not mounted.
        statistics = _read(mount_point / path / "memory.stat")
        yield from map(int, re.findall(r"^hierarchical_memory_limit (\d+)$", statistics, re.M))


def _own_groups() -> dict[str, PurePosixPath]:
    """The groups that can limit this process's memory, by file system type."""
    groups = {}
    for controllers, path in re.findall(r"^\d+:(.*?):(/.*)$", _read_proc("cgroup"), re.M):
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    return groups


def _mounts() -> Iterator[tuple[str, str, Path]]:
    """Yield the type, the topmost group and the mount point of each memory hierarchy."""
    pattern = r"^(?:\S+ ){3}(\S+) /(\S*) .* - (cgroup2?) \S+ (\S+)$"
    for group, mount_point, kind, options in re.findall(pattern, _read_proc("mountinfo"), re.M):
        if kind == "cgroup2" or "memory" in options.split(","):
            yield kind, _unescape(group), ROOT / _unescape(mount_point)


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _read_proc(name: str) -> str:
    return _read(ROOT / "proc/self" / name)


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
