"""Limits processes to a share of a core, with control groups of version 1 or 2.

Each limited process gets a new group, and no existing group is changed. The groups are removed on
exit, by which time their processes must have ended.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Self

QUOTA_US_MIN = 1_000  # the kernel's
REMOVE_S = 10.0  # how long to wait for the processes of a group to end
PROC = Path("/proc/self")
ADVICE = "run as root, or in a control group (version 2) whose cpu controller is delegated to you"


class CpuLimits:
    """Groups that may each use `cores` of CPU time, enforced over periods of `period_ms`."""

    def __init__(self, cores: float, period_ms: float, proc: Path = PROC) -> None:
        """Raises ValueError if the limit is too small, or the cpu controller is unavailable."""
        period_us, quota_us = round(period_ms * 1_000), round(cores * period_ms * 1_000)
        if quota_us < QUOTA_US_MIN:
            raise ValueError(
                f"{cores:g} of a core is less than 1 ms in a period of {period_ms:g} ms: "
                "choose a longer period"
            )
        self._parent, self.version = _parent_group(proc)
        self._settings = {"cpu.max": f"{quota_us} {period_us}"}
        if self.version == 1:
            self._settings = {
                "cpu.cfs_period_us": f"{period_us}",
                "cpu.cfs_quota_us": f"{quota_us}",
            }
        self._groups: list[Path] = []

    def __enter__(self) -> Self:
        """Create an empty group, so that a lack of permission shows before any work is done."""
        try:
            self._create()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        deadline = time.monotonic() + REMOVE_S
        for group in self._groups:
            while group.exists():
                try:
                    group.rmdir()
                except OSError:  # a process is still exiting
                    if time.monotonic() > deadline:
                        break
                    time.sleep(0.05)
        if remaining := [str(group) for group in self._groups if group.exists()]:
            raise ValueError(f"could not remove the control groups {', '.join(remaining)}")

    def add(self, pid: int) -> None:
        """Limit a process with all its threads."""
        self._write(self._create() / "cgroup.procs", str(pid))

    def lift(self) -> None:
        """End the limits, for example so that the processes stop quickly."""
        name, unlimited = ("cpu.cfs_quota_us", "-1") if self.version == 1 else ("cpu.max", "max")
        for group in self._groups:
            with suppress(OSError):
                (group / name).write_text(unlimited)

    def _create(self) -> Path:
        group = self._parent / f"dynamo-bench-{os.getpid()}-{os.urandom(4).hex()}"
        self._groups.append(group)  # first, in case of an interrupt
        try:
            group.mkdir()
        except OSError as error:
            raise _refusal(self._parent, error) from None
        for name, value in self._settings.items():
            self._write(group / name, value)
        return group

    def _write(self, file: Path, text: str) -> None:
        try:
            file.write_text(text)
        except OSError as error:
            raise _refusal(file, error) from None


def _refusal(path: Path, error: OSError) -> ValueError:
    return ValueError(f"cannot limit CPU time: {path}: {error.strerror}; {ADVICE}")


def _parent_group(proc: Path) -> tuple[Path, int]:
    """Return the nearest group to this process whose children can have a limit, and its version."""
    try:
        memberships = [line.split(":", 2) for line in (proc / "cgroup").read_text().splitlines()]
        mounts = [line.split() for line in (proc / "mountinfo").read_text().splitlines()]
    except OSError:
        raise ValueError("cannot limit CPU time: control groups need Linux") from None
    for _, controllers, own in memberships:
        for _, _, _, root, point, *_, kind, _, options in mounts:
            if not Path(own).is_relative_to(root):
                continue
            below = Path(own).relative_to(root)
            if kind == "cgroup" and "cpu" in {*controllers.split(",")} & {*options.split(",")}:
                return point / below, 1
            if kind == "cgroup2" and not controllers:
                for group in (point / each for each in (below, *below.parents)):
                    with suppress(OSError):
                        if "cpu" in (group / "cgroup.subtree_control").read_text().split():
                            return group, 2
    raise ValueError(f"cannot limit CPU time: the cpu controller is not available; {ADVICE}")
