"""`dynamo export`: write all keys in ring order, atomically and resumably.

Lines go to FILE.partial, which is renamed to FILE once synced. FILE.partial.info records the ring
and key selection. Because the lines are ordered, the last complete line is the resume position, and
a killed export loses at most the line being written. If too few replicas respond, the export
retries for a limited time.

If the name ends in .gz, the finished file is compressed into FILE. A pipe or device is written
directly, and cannot be resumed.
"""

from __future__ import annotations

import gzip
import json
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec

from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.bulk.progress import Advance
from dynamo.bulk.records import BadLine, format_line, parse_line
from dynamo.client.api.raw import Raw
from dynamo.client.calls.scan import Position, ScanWalk
from dynamo.client.errors import DynamoError
from dynamo.client.options import Level, bucket_name
from dynamo.core.base import messages as m
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.fsync import replace_synced, write_synced

CALL_S, CALL_TRIES = 5.0, 6
STALL_S = 30.0  # how long to retry while too few replicas respond
PAUSE_S = 0.2
CHUNK_BYTES = 1 << 20
GZIP_LEVEL = 6


class ExportTotals:
    """Export totals. `resumed` counts the keys written by an earlier run."""

    __slots__ = ("bytes", "keys", "resumed", "siblings")

    def __init__(self) -> None:
        self.keys = self.siblings = self.bytes = self.resumed = 0


class ExportScope(NamedTuple):
    """The ring and key selection, which must match for a run to resume a file."""

    cluster: str
    tag: str  # distinguishes rings with the same name
    partitions: int
    match: bytes
    allows_partial: bool = False  # whether partial results are accepted

    def info(self) -> dict[str, Any]:
        return ({"rest": True} if self.allows_partial else {}) | {
            "cluster": self.cluster,
            "ring": self.tag,
            "partitions": self.partitions,
            "match": self.match.hex(),
        }


class _Siblings(msgspec.Struct):
    siblings: list[msgspec.Raw]


_siblings_of = msgspec.json.Decoder(_Siblings).decode


class ExportFile:
    """The output file, which is FILE.partial until `finish` is called."""

    def __init__(self, path: Path, scope: ExportScope, totals: ExportTotals) -> None:
        self._compresses = path.suffix == ".gz"
        self.path = path = path.resolve() if path.is_symlink() else path
        self.partial = path.with_name(path.name + ".partial")
        self._info = path.with_name(path.name + ".partial.info")
        self._scope = scope
        self._totals = totals
        self._file: IO[bytes] | None = None

    def open(self, restart: bool) -> Position | None:
        """Open the partial file and return the position to resume after, if any."""
        position = None
        if self.path.exists():
            self.path.open("ab").close()  # a file that may not be written is not replaced either
        if restart or not self.partial.exists():
            self.partial.unlink(missing_ok=True)
            write_synced(self._info, json.dumps(self._scope.info()) + "\n")
        else:
            self._check()
            position = self._resume()
        self._file = self._open_draft(self.partial, "ab")
        return position

    def _open_draft(self, draft: Path, mode: str) -> IO[bytes]:
        """Open a file that will replace the output, with the owner and permissions of that."""
        file = draft.open(mode, CHUNK_BYTES)
        with suppress(OSError):  # there is no output yet, or only root may change the owner
            status = self.path.stat()
            draft.chmod(stat.S_IMODE(status.st_mode))
            if os.name == "posix":
                os.chown(draft, status.st_uid, status.st_gid)
        return file

    def _check(self) -> None:
        """Refuse to resume a different export, which would leave an undetectable gap."""
        try:
            saved = json.loads(self._info.read_text("utf-8"))
        except (OSError, ValueError):
            saved = None
        wanted = self._scope.info()
        whole = self._scope._replace(allows_partial=False).info()
        if saved == wanted:
            return
        if saved == whole:
            write_synced(self._info, json.dumps(wanted) + "\n")
            return
        if saved == whole | {"rest": True}:
            raise Refused(
                f"{self.partial} was written with --r 1, so keys may be missing from it. Resume "
                "with --r 1, or start over with --restart"
            )
        raise Refused(
            f"cannot resume: {self.partial} belongs to another export (a different ring, --bucket "
            "or --prefix). Choose another FILE, or start over with --restart"
        )

    def _resume(self) -> Position | None:
        """Remove an incomplete last line, count the others, and return the last position."""
        last, end = b"", 0
        with self.partial.open("r+b") as file:
            for line in file:
                if not line.endswith(b"\n"):
                    break
                last, end = line, end + len(line)
                try:
                    self._totals.siblings += len(_siblings_of(line).siblings)
                except msgspec.MsgspecError:
                    raise self._invalid_line() from None
                self._totals.keys += 1
            file.truncate(end)
        self._totals.bytes = end
        self._totals.resumed = self._totals.keys
        if not last:
            return None
        try:
            cursor = storage_key(parse_line(last, b"").full, self._scope.partitions)
        except BadLine:
            raise self._invalid_line() from None
        return partition_of_storage_key(cursor), cursor

    def _invalid_line(self) -> Refused:
        return Refused(f"{self.partial} contains an invalid line. Start over with --restart")

    def write(self, lines: bytes) -> None:
        assert self._file is not None, "opened before it is written"
        self._file.write(lines)

    def finish(self) -> None:
        """Sync the completed file, then rename it."""
        assert self._file is not None, "opened before it is finished"
        self._file.close()
        finished = self.partial
        if self._compresses:
            finished = self.partial.with_name(f"{self.partial.name}.gz")
            with (
                self.partial.open("rb") as lines,
                self._open_draft(finished, "wb") as file,
                gzip.GzipFile("", "wb", GZIP_LEVEL, file) as compressed,
            ):
                shutil.copyfileobj(lines, compressed, CHUNK_BYTES)
        replace_synced(finished, self.path)
        self.partial.unlink(missing_ok=True)
        self._info.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the partial file so that a later run can resume it."""
        if self._file is not None:
            self._file.close()


def is_stream(path: Path) -> bool:
    """Whether a path is a pipe, a device or a link to an open file, such as /dev/stdout."""
    is_descriptor = str(path.absolute()).startswith(("/dev/std", "/dev/fd/", "/proc/self/fd/"))
    return is_descriptor or (path.exists() and not path.is_file())


@contextmanager
def open_stream(path: Path) -> Iterator[Callable[[bytes], Any]]:
    """Yield a function that writes to such a path."""
    with ExitStack() as stack:
        file = stack.enter_context(path.open("ab"))
        if path.suffix == ".gz":
            yield stack.enter_context(gzip.GzipFile("", "wb", GZIP_LEVEL, file)).write
        else:
            yield file.write


class ExportJob:
    """One export of all buckets, or of a bucket or prefix. With r=1, it accepts partial results."""

    def __init__(
        self,
        connection: AdminConnection,
        bucket: str | None,
        prefix: str | bytes | None,
        r: Level | None,
    ) -> None:
        ring = connection.ring()
        match = _match(connection, bucket, prefix)
        self._raw = Raw(connection.client(timeout=connection.timeout or CALL_S, tries=CALL_TRIES))
        self._r = r
        self._position: Position | None = None
        self._complete = False
        tag = self._raw.tag()
        self.scope = ExportScope(ring.cluster, tag, ring.partitions, match, r in (1, "one"))
        self.totals = ExportTotals()

    @contextmanager
    def open_file(self, path: Path, restart: bool) -> Iterator[ExportFile]:
        """Open or resume an output file. It is renamed only if `run` completes in the block."""
        file = ExportFile(path, self.scope, self.totals)
        self._position = file.open(restart)
        try:
            yield file
        finally:
            if self._complete:
                file.finish()
            else:
                file.close()

    def run(
        self,
        write: Callable[[bytes], Any],
        progress: ProgressCallback,
        on_stall: Callable[[DynamoError], None],
    ) -> ScanWalk:
        """Write all remaining lines. The returned walk has the nodes that were skipped."""
        walk = self._raw.walk(self.scope.match, self._position, self._r)

        def advance(_: int) -> None:
            step = f"exported {walk.share:.0%} of the ring, keys"
            progress(ProgressReport(step, self.totals.keys - self.totals.resumed, None))

        export_keys(self._raw, walk, write, self.totals, advance, on_stall)
        self._complete = True
        return walk


def _match(connection: AdminConnection, bucket: str | None, prefix: str | bytes | None) -> bytes:
    """Return the full-key prefix that selects the keys to export."""
    if bucket is None and not prefix:
        return b""
    name = connection.options().bucket if bucket is None else bucket_name("--bucket", bucket)
    raw = prefix.encode() if isinstance(prefix, str) else prefix or b""
    return full_key(name.encode(), raw)


def export_keys(
    raw: Raw,
    walk: ScanWalk,
    write: Callable[[bytes], Any],
    totals: ExportTotals,
    advance: Advance,
    on_stall: Callable[[DynamoError], None] = lambda error: None,
) -> None:
    """Write a line for every key in the walk.

    Calls `advance` with the size of each batch, and `on_stall` with the first error of each stall.
    """
    while not walk.complete:
        rows = _fetch(raw, walk, on_stall)
        lines = []
        for full, row in rows:
            values = row.values
            totals.siblings += len(values)
            payloads = [value[m.VALUE_PAYLOAD] for value in values]
            ends_ms = [value[m.VALUE_EXPIRES_MS] if len(value) > 2 else 0 for value in values]
            lines.append(format_line(full, payloads, row.context, ends_ms, bool(row.identical)))
        text = b"".join(lines)
        write(text)
        totals.keys += len(rows)
        totals.bytes += len(text)
        advance(len(rows))


def _fetch(
    raw: Raw, walk: ScanWalk, on_stall: Callable[[DynamoError], None]
) -> list[tuple[bytes, m.ScanRow | m.GetOk]]:
    """Fetch the next keys, retrying temporary errors for up to `STALL_S`."""
    give_up_s = time.monotonic() + STALL_S
    waiting = False
    while True:
        try:
            return raw.fetch_values(walk)
        except DynamoError as error:
            if not error.retryable or time.monotonic() >= give_up_s:
                raise
            if not waiting:
                on_stall(error)
            waiting = True
            time.sleep(PAUSE_S)
