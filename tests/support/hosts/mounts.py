"""Mounts like those of a container, in a private mount namespace."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

UNSHARE = ["unshare", "--mount", "--propagation", "private"]


def run_with_private_mounts(script: str, *arguments: str | Path) -> str:
    """Run a shell script that must succeed, and return its output. Skips without the privilege."""
    probe = [*UNSHARE, "mount", "-t", "tmpfs", "none", "/dev/shm"]
    if not shutil.which("unshare") or subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("mount namespaces need root and util-linux")
    argv = [*UNSHARE, "sh", "-ec", script, "sh", *arguments]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout


def write_secret_volume(source: Path, volume: Path, mode: int, group: int | None) -> None:
    """Lay out the files of `source` as the kubelet does for a Secret. `group` is the fsGroup."""
    files = volume / "..2025_01_31_12_00_00.1234567890"
    shutil.copytree(source, files)
    (volume / "..data").symlink_to(files.name)
    for directory in volume, files:
        directory.chmod(0o755)
    for file in files.iterdir():
        os.chown(file, 0, group or 0)
        file.chmod(mode if group is None else mode | 0o440)
        (volume / file.name).symlink_to(f"..data/{file.name}")
