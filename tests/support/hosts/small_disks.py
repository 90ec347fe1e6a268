"""Small file systems, and another program that fills them."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest


@contextmanager
def small_disk(path: Path, size_mib: int) -> Iterator[Path]:
    """Mount a tmpfs, or skip the test without the privilege."""
    path.mkdir(parents=True, exist_ok=True)
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "none", str(path)]
    if subprocess.run(command, capture_output=True).returncode:
        pytest.skip("cannot mount a file system")
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", path], check=True)


def fill(disk: Path) -> Path:
    """Take all free space of a `small_disk`, and return the file that holds it."""
    assert disk.is_mount()
    other = disk / "other.log"
    with suppress(OSError), other.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 16))
    return other
