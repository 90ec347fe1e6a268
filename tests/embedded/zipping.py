"""Imitates a copy that has passed through a zip file."""

import shutil
from pathlib import Path


def zip_and_unpack(path: Path, copy: Path) -> None:
    """Copy a directory without its modes and its empty directories."""
    shutil.unpack_archive(shutil.make_archive(str(copy), "zip", path), copy)
    for file in sorted(copy.rglob("*"), reverse=True):
        file.chmod(0o755 if file.is_dir() else 0o644)
        if file.is_dir() and not any(file.iterdir()):
            file.rmdir()
