"""Definitions of earlier releases that have no direct successor.

Nothing in the package uses them. `moved.toml` makes them importable from their original modules.
"""

from __future__ import annotations

import os
import shutil
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple, TypeVar, get_origin

import msgspec

from dynamo.core.base import frames, messages
from dynamo.core.base.config import Config
from dynamo.core.cluster.ring import Ownership
from dynamo.core.coordinator.put_options import PutOptions
from dynamo.core.quorum.sites import NodePredicate, move_quorum, sources_needed
from dynamo.core.rows.quarantine import is_dead
from dynamo.core.values import dvv

if TYPE_CHECKING:
    from dynamo.admin.survey import Survey
    from dynamo.embedded.processes import NodeProcess

LINE_BYTES_MAX = 1 << 30
CLIENTS_BACKLOG_BYTES = 256 << 20
TOLD_LINES = 500
SMALL_BYTES = 512
RENAMED: dict[str, dict[str, str]] = {}
CONTENTS: dict[str, dict[str, str]] = {}
TEMPORARY = b"300"
CONNECT_MS_MAX = 3_000
UNREAD_BYTES_MAX = 64 << 10
MODIFY_PUTS_MAX = 2
LATE_MAX = 4
CHANGES_MAX = 6
TAIL_FLAGS, TAIL_TTL_MS, TAIL_PAYLOAD = 2, 3, 4
GROUP_WEIGHTS = {"row": 20, "range": 10, "scan": 1}
DISK_LOSSES = ((), ("wipe",), ("wipe", "rot"))
AVAILABLE_ACTIONS = (
    *("read", "modify", "auto", "remove", "cold", "chain", "storm", "extend", "amend", "count"),
    *("tag", "last", "guard", "discard", "cycle", "row", "range", "increment", "session"),
)
VARIED_ACTIONS = (
    *("blind", "auto", "remove", "cold", "chain", "churn", "borrow", "change", "extend", "count"),
    *("tag", "fill", "last", "guard", "row", "range", "session"),
)
AFTER_REMOVAL, REMOVAL_GAP = b"swept after removal", 10_000
COMPLETED, HAS_COMPLETED, BEFORE = b"sweep completed/", b"sweep completed", b"swept before"
WATCH, WATCH_END, KEYS = b"removed/", b"removed0", b"erased/"
KEYS_MAX, PARTITION_KEYS_MIN, ACTORS_MAX = 4_000_000, 100, 64
NOT_DELETED, DELETED, DELETED_NO_CLOCK = range(3)
STEP_ROWS = 2_000
UNKNOWN: tuple[int, list[Any], list[Any]] = (NOT_DELETED, [], [])
T = TypeVar("T")
Note = dict[str, Any]
B, N, S, L = bytes, int, str, list
SHAPES = {
    number: tuple(
        get_origin(field.type) or field.type
        for field in msgspec.structs.fields(kind)
        if field.required
    )
    for number, kind in messages.KINDS.items()
}
NAMES = {
    number: "".join(f"_{x}" if x.isupper() else x for x in kind.__name__)[1:].upper()
    for number, kind in messages.KINDS.items()
}


def check(message: Any, allowed: Iterable[Any] = messages.KINDS) -> tuple[Any, ...]:
    """Return the known fields of a message given as a sequence, or raise `Malformed`."""
    kinds = frozenset(messages.KINDS.get(kind, kind) for kind in allowed)
    decoded = frames.unpack(msgspec.msgpack.encode(message), kinds)
    return tuple(message[: 1 + len(decoded.__struct_fields__)])


def as_fields(register: Ownership) -> tuple[int, int, int, list[str], list[str]]:
    """Return a partition's ownership record as message fields."""
    return (*register[:3], list(register.current), list(register.next))


def lesson(req: int, partition: int, register: Ownership) -> tuple[Any, ...]:
    """Return the fields of a REGISTER message."""
    return (req, partition, *as_fields(register))


def reap_at_exit(
    owner: object, processes: Mapping[str, NodeProcess], temporary: Path | None
) -> weakref.finalize[..., Any]:
    """Kill `processes` and remove `temporary` when `owner` is collected or Python exits."""
    parent = os.getpid()

    def reap() -> None:
        if os.getpid() == parent:
            for process in processes.values():
                process.kill()
            if temporary is not None:
                shutil.rmtree(temporary, ignore_errors=True)

    return weakref.finalize(owner, reap)


def numbered(file: IO[bytes], first: int) -> Iterator[tuple[int, bytes]]:
    """The lines of a file from line `first` on, each with its number; blank ones are left out."""
    for number, line in enumerate(_lines(file), 1):
        if number >= first and not line.isspace():
            yield number, line


def _lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yield lines, truncating any that exceed the size limit."""
    while line := file.readline(LINE_BYTES_MAX + 1):
        yield line
        while len(line) > LINE_BYTES_MAX and not line.endswith(b"\n"):
            line = file.readline(LINE_BYTES_MAX + 1)


def count_lines(file: IO[bytes]) -> int:
    """Count the lines of a seekable file and rewind it."""
    chunks: Iterable[bytes] = iter(lambda: file.read(1 << 20), b"")
    count = sum(chunk.count(b"\n") for chunk in chunks)
    file.seek(0)
    return count


class Verdict(NamedTuple):
    """The health level of a ring, a one-sentence summary, and each problem."""

    level: str
    sentence: str
    problems: list[str]


def verdict(found: Survey, changes: Sequence[str] = (), closed: Sequence[str] = ()) -> Verdict:
    """Assess a survey, given membership changes in progress and members that refuse requests."""
    from dynamo.admin.health import findings
    from dynamo.admin.health.verdict import verdict as assess
    from dynamo.admin.membership import Membership

    class Given(Membership):
        def changes(self) -> list[str]:
            return list(changes)

        def refusals(self) -> dict[str, str]:
            return {text.partition(" ")[0]: text for text in closed}

    result = assess(findings.CheckInput(found, Given({}, None, [])))
    return Verdict(result.level, result.sentence, [each.what for each in result.findings])


def delegate(owner: type, component: str, names: str) -> None:
    """Make each of the space-separated `names` on `owner` an alias of `self.<component>.<name>`."""
    for name in names.split():

        def assign(self: object, value: object, name: str = name) -> None:
            setattr(getattr(self, component), name, value)

        setattr(owner, name, property(attrgetter(f"{component}.{name}"), assign))


class Requests:
    """A namespace for the components of a coordinator."""

    def __init__(self, **components: object) -> None:
        vars(self).update(components)


def answer_alone(requests: Any, client: Any, asked: messages.Get, skey: bytes) -> bool:
    """Serve a direct read. `requests` is a node, or anything else with its components."""
    response = requests.serving.direct_read(asked)
    if response is not None:
        requests.replies.reply(client, response)
    return response is not None


def words(key: str | bytes, bucket: str | None) -> str:
    """Format a key and bucket as command-line arguments."""
    from dynamo.admin import suggest

    word = suggest.shell_word(suggest.key(key))
    return f"{word} -b {suggest.shell_word(bucket)}" if bucket else word


def replicas_needed(config: Config, current: Sequence[str], is_force_removed: NodePredicate) -> int:
    """How many replicas of one site must respond before the partition can move to a new node."""
    return max(
        move_quorum(config, current, is_force_removed),
        sources_needed(config, current, is_force_removed, ""),
    )


def replicas_before(name: str, readers: tuple[str, ...]) -> tuple[str, ...]:
    return readers[: readers.index(name)] if name in readers else readers


class Volume(NamedTuple):
    """The amount of stored data. `size` is in bytes, relative to any fixed baseline."""

    size: int
    rows: int


def pending_bytes(database: Any, path: Path, tables: int, unflushed: int) -> int:
    """Return how much more the next flush and a running compaction may write as tables."""
    from dynamo.storage.database import COMPACTION_BYTES_MAX, MEMTABLE_BYTES

    is_compacting = database.property_int_value("rocksdb.num-running-compactions")
    job_bytes = min(tables, COMPACTION_BYTES_MAX) if is_compacting else 0
    return min(unflushed, MEMTABLE_BYTES) + job_bytes


def superseded_part(clock: dvv.Clock, wall_ms: int = 0) -> dvv.Clock:
    """The superseded, deleted or expired part of `clock`: all but each entry's newest values."""
    entries = []
    for actor, n, values in clock:
        top = next((i for i, value in enumerate(values) if is_dead(value, wall_ms)), len(values))
        if n > top:
            entries.append((actor, n - top, values[top:]))
    return entries


def put_options(mode: int, flags: int, w: int, pw: int, sites: int) -> PutOptions:
    return PutOptions(mode=mode, flags=flags, w=w, pw=pw, sites=0 if sites == 1 else sites)


def size_of(folder: Path) -> int:
    """The total size in bytes of the files in a directory."""
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
