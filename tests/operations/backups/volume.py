"""Limits the space in the directory to which backups are fetched."""

from __future__ import annotations

import errno
import io
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from dynamo.operations.backups import failed_runs, fetch, node_fetch
from tests.operations.backups.damage import files_in


class Volume:
    """Writes of fetched files fail while `folder` would exceed `capacity`."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.capacity: int | None = None
        self.refusals = 0
        volume = self

        class LimitedFile(io.FileIO):
            def write(self, data: bytes) -> int:
                if volume.capacity is not None and len(data) > volume.free:
                    super().write(data[: volume.free])
                    volume.refusals += 1
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                return super().write(data)

        monkeypatch.setattr(node_fetch, "open", LimitedFile, raising=False)
        monkeypatch.setattr(fetch.RunFetch, "_bytes_to_keep_free", lambda _: 0)
        usage = SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=self.free))
        monkeypatch.setattr(failed_runs, "shutil", usage)

    @property
    def used(self) -> int:
        sizes = {x.stat().st_ino: x.stat().st_size for x in files_in(self.folder)}
        return sum(sizes.values())

    @property
    def free(self) -> int:
        return max(0, (self.capacity or 0) - self.used)
