"""The clients' history: one JSON line when a call begins, and another when it ends.

Times are in microseconds on the machine's monotonic clock. A write is identified by its `uid`, the
first line of its value. `over` lists the newest writes that its context covers, as seen by its
client; older writes are covered transitively.
"""

from __future__ import annotations

import time
from pathlib import Path
from zlib import crc32

import msgspec

from dynamo.core.base.large_messages import PREVIEW_BYTES

GET, PUT, DELETE, UPDATE = "get", "put", "delete", "update"
ALONE = "alone"  # the key has a single writer
LOYAL = "loyal"  # the call belongs to a session of its user
LARGE_BYTES = 100_000
ONLY_VALUES = "only-values.txt"  # written by the nodes (see `preload`)
CORRUPT = "!"  # prefix for the uid of a corrupt value


class Step(msgspec.Struct, omit_defaults=True):
    """One request, including its retries. A call consists of zero or more requests."""

    kind: str
    key: str
    begun_us: int
    ended_us: int = 0
    status: str = ""  # as in `dynamo.sim.checkers.history`
    uid: str = ""
    over: list[str] = []
    unread: bool = False  # it replaces the value that it just found, but leaves siblings
    put_id: str = ""
    # If it may replace a value unseen (D8): when it was sent, the node's time that it echoed, and
    # the writes that a node found as the only value of a row that was unchanged since then.
    overwrite_us: int = 0
    seen_ms: int = 0
    only_values: list[str] = []
    shows: list[str] = []
    overwritten: bool = False  # it counts as overwritten by a concurrent plain put
    voices: int = 0  # nodes that contributed to the response
    attempts: int = 1
    twice: bool = False  # more than one node may have applied it
    strict: bool = False  # it required a quorum of real replicas
    frail: bool = False  # W is too low to survive the loss of a disk
    error: str = ""


class Call(msgspec.Struct, omit_defaults=True):
    """One call of one user."""

    who: str
    number: int
    verb: str
    key: str
    begun_us: int
    due_us: int
    ended_us: int = 0  # 0: it has not ended
    steps: list[Step] = []
    error: str = ""
    habit: str = ""  # ALONE, LOYAL
    amount: int = 0  # a counter's increment; for a set, 1 to add and -1 to remove
    element: str = ""
    found: int | list[str] | None = None  # a counter's value, a set's elements, a scan's keys


class View(msgspec.Struct):
    """What a node returned for a key at rest, reading from all replicas."""

    key: str
    node: str
    shows: list[str] | int


class Loss(msgspec.Struct):
    """A fault destroyed data on a disk."""

    node: str
    at_us: int


def now_us() -> int:
    return time.monotonic_ns() // 1_000


def text_of(uid: str) -> str:
    """Return the value of a write: its uid, followed by padding derived from the uid.

    Most values are short. One in a hundred is large enough to delay other frames on a slow link.
    """
    chance = crc32(uid.encode())
    size = LARGE_BYTES if chance % 100 == 0 else chance % 256
    return f"{uid}\n{(uid * size)[:size]}"


def uid_of(text: str, may_be_preview: bool = False) -> str:
    """Return the uid of a value, prefixed with CORRUPT if the value is corrupt."""
    uid = text.split("\n", 1)[0]
    whole = text_of(uid)
    is_preview = may_be_preview and text == whole[: PREVIEW_BYTES - 1]  # less the codec's tag
    return uid if text == whole or is_preview else CORRUPT + uid


def read_calls(directory: Path) -> list[Call]:
    """Return the last record of every call in a run, ordered by start time."""
    calls: dict[tuple[str, int], Call] = {}
    for file in sorted(directory.glob("history-*.jsonl")):
        for line in file.read_bytes().splitlines():
            call = msgspec.json.decode(line, type=Call)
            calls[call.who, call.number] = call
    _add_only_values([step for call in calls.values() for step in call.steps], directory)
    return sorted(calls.values(), key=lambda call: call.begun_us)


def _add_only_values(steps: list[Step], directory: Path) -> None:
    writes = {step.put_id: step for step in steps if step.uid}
    found: dict[tuple[str, int], list[str]] = {}
    for line in (directory / ONLY_VALUES).read_text("ascii").splitlines():
        seen_ms, put_id = line.split()
        if write := writes.get(put_id):
            found.setdefault((write.key, int(seen_ms)), []).append(write.uid)
    for step in steps:
        step.only_values = found.get((step.key, step.seen_ms), [])
