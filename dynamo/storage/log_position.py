"""Records outside the write-ahead log how far a run has written it.

A log that was emptied while the store was closed looks like one that had no writes. The next start
therefore compares the position that the engine has recovered with this record.

The record is written between steps and never synced, so it can be behind the log. It names its run,
because a run of a release before 0.10.0, or a restore, leaves it in place without updating it.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from dynamo.storage.runs import last_run_id, may_have_torn_log

POSITION_FILE = "position"

_RECORD = struct.Struct(">16sQQ")  # the run's id, and the positions written and synced


class LogPosition:
    """The record of the current run. A position is a number that increases with every write."""

    def __init__(self, path: Path) -> None:
        """Call this once the run has begun."""
        self._file = path / POSITION_FILE
        self._run_id = last_run_id(path).encode()
        self.written = self._synced = 0
        self._saved = b""

    def record(self, position: int, is_synced: bool) -> None:
        """Update the record. After an error, the next call tries again."""
        self.written = position
        if is_synced:
            self._synced = position
        content = _encode(self._run_id, position, self._synced)
        if content == self._saved:
            return
        with suppress(OSError):
            descriptor = os.open(self._file, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)
            with open(descriptor, "wb") as file:  # overwriting works on a full disk
                file.write(content)
            self._saved = content


def expected_position(path: Path) -> int:
    """The position that recovery must reach, or 0. Call this before a new run begins."""
    try:
        content = (path / POSITION_FILE).read_bytes()
        _, written, synced = _RECORD.unpack_from(content)
    except OSError, struct.error:
        return 0
    if not content.startswith(_encode(last_run_id(path).encode(), written, synced)):
        return 0
    return int(synced if may_have_torn_log(path) else written)


def _encode(run_id: bytes, written: int, synced: int) -> bytes:
    packed = _RECORD.pack(run_id, written, synced)
    return packed + crc32(packed).to_bytes(4)
