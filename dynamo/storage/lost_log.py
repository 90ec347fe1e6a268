"""Describes a write-ahead log that another program has deleted, renamed or truncated.

The engines do not notice that, and keep syncing the file that they have open. The store therefore
examines its log between steps (`rocks_logs`, `sqlite.log_check`). It then copies the log's writes
into the database and starts a new log, or pauses its writes for as long as it cannot.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from pathlib import Path

DELETED, REPLACED, TRUNCATED = "deleted or renamed", "replaced", "truncated"
SHORTENED = "deleted, truncated or corrupted"  # found at a start, which cannot tell them apart

# What has become of the log's writes. These values are part of a node's status.
SAVED = "saved"
NEEDS_SPACE = "needs_space"  # they can be saved once the disk has room
IN_USE = "in_use"  # they can be saved once no other connection has the database open
UNREADABLE = "unreadable"  # they cannot be saved
MISSING = "missing"  # the store has started without them


@dataclass(slots=True)
class LostLog:
    """A change to a write-ahead log, and the state of the writes that were in it."""

    file: Path
    change: str
    state: str = MISSING
    found_s: float = field(default_factory=time.monotonic)

    def __str__(self) -> str:
        return (
            f"its write-ahead log {self.file} was {self.change}, probably by a job that deletes "
            "or rotates log files"
        )

    @property
    def pauses_writes(self) -> bool:
        return self.state not in (SAVED, MISSING)
