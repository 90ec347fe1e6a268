"""The output file of `dynamo export`, which is written atomically and can be resumed.

    FILE.partial        the lines so far, renamed to FILE once synced and read back
    FILE.partial.info   the ring and the key selection
    FILE.partial.sums   the CRC-32 of each line; locked while an export runs

Because the lines are ordered, the last complete line is the resume position. If the name ends in
.gz, the finished file is compressed into FILE.
"""

from __future__ import annotations

import gzip
import json
import os
import shutil
import zlib
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec

from dynamo.admin.consequences import Risk
from dynamo.admin.errors import Refused
from dynamo.admin.output_files import EXPORT_START, refuse_protected, replacement_risk
from dynamo.client.calls.scan_cursors import Position
from dynamo.client.errors import DynamoError
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster.ring import storage_key
from dynamo.operations.bulk.export_markers import ExportOrigin, read_origins
from dynamo.operations.bulk.records import BadLine, Record, parse_line
from dynamo.operations.bulk.streams import GZIP_LEVEL
from dynamo.osutil.file_owners import PRIVATE, check_links, inherit_access, private_opener
from dynamo.osutil.fsync import check_replaceable, sync, try_lock, write_synced

CHUNK_BYTES = 1 << 20
SUM_BYTES = 4
EMPTY_GZIP_BYTES = 20


class ExportTotals:
    """Export totals. `resumed` counts the keys written by an earlier run."""

    __slots__ = ("bytes", "keys", "resumed", "siblings", "undecoded")

    def __init__(self) -> None:
        self.keys = self.siblings = self.bytes = self.resumed = self.undecoded = 0


class ExportScope(NamedTuple):
    """The ring and key selection, which must match for a run to resume a file."""

    cluster: str
    tag: str  # distinguishes rings with the same name
    partitions: int
    match: bytes
    allows_partial: bool = False  # whether partial results are accepted
    is_readable: bool = False  # such an export is never resumed, and supersedes no file

    def info(self) -> dict[str, Any]:
        flags = {"rest": self.allows_partial, "readable": self.is_readable}
        return {name: True for name in flags if flags[name]} | {
            "cluster": self.cluster,
            "ring": self.tag,
            "partitions": self.partitions,
            "match": self.match.hex(),
        }


class _Siblings(msgspec.Struct):
    siblings: list[msgspec.Raw]


_siblings_of = msgspec.json.Decoder(_Siblings).decode


class ExportFile:
    """The output file, which is FILE.partial until `finish` is called.

    After `open`, `samples` has a few of the lines that an earlier run wrote.
    """

    def __init__(self, path: Path, scope: ExportScope, totals: ExportTotals) -> None:
        self._compresses = path.suffix == ".gz"
        check_links(path)
        self.path = path = path.resolve() if path.is_symlink() else path
        self.partial = path.with_name(path.name + ".partial")
        self._info = path.with_name(path.name + ".partial.info")
        self._sums_path = path.with_name(path.name + ".partial.sums")
        self._compressed = path.with_name(path.name + ".partial.gz")
        for file in (path, self.partial, self._info, self._sums_path, self._compressed):
            refuse_protected(file)
        self._scope = scope
        self._totals = totals
        self._file: IO[bytes]
        self._sums: IO[bytes]
        self._open = ExitStack()
        self._last_line = b""
        self.lines = 0  # in the partial file
        self.samples: list[Record] = []

    def open(self, restart: bool) -> Position | None:
        """Open the partial file and return the position to resume after, if any."""
        position = None
        if self.path.exists():
            self.path.open("ab").close()  # a file that may not be written is not replaced either
            check_replaceable(self.path)
        check_links(self.partial)
        with ExitStack() as stack:
            self._sums = stack.enter_context(self._open_draft(self._sums_path, "a+b"))
            if not try_lock(self._sums.fileno()):
                raise Refused(f"another export is writing {self.path}: choose another FILE")
            if self._scope.is_readable and not restart and self.partial.exists():
                self._check()
            if restart or self._scope.is_readable or not self.partial.exists():
                self.partial.unlink(missing_ok=True)
                self._sums.truncate(0)
                write_synced(self._info, json.dumps(self._scope.info()) + "\n", PRIVATE)
            else:
                self._check()
                position = self._resume()
            self._file = stack.enter_context(self._open_draft(self.partial, "ab"))
            self._open = stack.pop_all()
        return position

    def _open_draft(self, draft: Path, mode: str) -> IO[bytes]:
        """Open a file that will replace the output: with its owner and mode, or else private."""
        check_links(draft)
        file = open(draft, mode, CHUNK_BYTES, opener=private_opener)  # noqa: SIM115
        if os.name == "posix":
            with suppress(OSError):  # an earlier run may have left the draft with another mode
                os.fchmod(file.fileno(), PRIVATE)
        with suppress(OSError):  # `open` has checked that those of an existing output can be kept
            inherit_access(file.fileno(), self.path)
        return file

    def _check(self) -> None:
        """Refuse to resume a different export, which would leave an undetectable gap."""
        try:
            saved = json.loads(self._info.read_text("utf-8"))
        except OSError, ValueError:
            saved = None
        wanted = self._scope.info()
        whole = self._scope._replace(allows_partial=False).info()
        if saved == wanted:
            return
        if saved == whole:
            write_synced(self._info, json.dumps(wanted) + "\n", PRIVATE)
            return
        if saved == whole | {"rest": True}:
            raise Refused(
                f"{self.partial} was written with --r 1, so keys may be missing from it. Resume "
                "with --r 1, or start over with --restart"
            )
        raise Refused(
            f"cannot resume: {self.partial} belongs to another export (a different ring, --bucket, "
            "--prefix or --readable). Choose another FILE, or start over with --restart"
        )

    def _resume(self) -> Position | None:
        """Remove an incomplete last line, verify the others, and return the last position."""
        totals = self._totals
        self._sums.seek(0)
        unrecorded = bytearray()  # sums that an earlier release or a power failure left out
        with self.partial.open("r+b") as file:
            for line in file:
                recorded = self._sums.read(SUM_BYTES)
                if not line.endswith(b"\n"):
                    break
                if len(recorded) < SUM_BYTES:
                    unrecorded += _sum(line)
                elif recorded != _sum(line):
                    raise self._invalid_line()
                try:
                    totals.siblings += len(_siblings_of(line).siblings)
                except msgspec.MsgspecError:
                    raise self._invalid_line() from None
                self._last_line = line
                self.lines += 1
                totals.bytes += len(line)
                if self.lines.bit_count() <= 2:  # fewer than 1,000 lines of any file
                    self.samples.append(self._parse(line)._replace(payloads=[], ends_ms={}))
            file.truncate(totals.bytes)
        self._sums.truncate(self.lines * SUM_BYTES - len(unrecorded))
        self._sums.write(unrecorded)
        totals.keys = totals.resumed = self.lines
        if not self.lines:
            return None
        cursor = storage_key(self._parse(self._last_line).full, self._scope.partitions)
        return partition_of_storage_key(cursor), cursor

    def _parse(self, line: bytes) -> Record:
        try:
            return parse_line(line, b"")
        except BadLine:
            raise self._invalid_line() from None

    def _invalid_line(self) -> Refused:
        return Refused(f"{self.partial} contains an invalid line. Start over with --restart")

    def take_last_line(self) -> bytes:
        """Remove and return the last line of an earlier run, if any. Call this before `write`."""
        line, self._last_line = self._last_line, b""
        self.lines -= bool(line)
        self._file.truncate(self._totals.bytes - len(line))
        self._sums.truncate(self.lines * SUM_BYTES)
        return line

    def write(self, lines: bytes) -> None:
        sums = [*map(_sum, lines.splitlines(keepends=True))]
        self._sums.write(b"".join(sums))
        self._sums.flush()
        self._file.write(lines)
        self.lines += len(sums)

    def finish(self) -> None:
        """Sync the completed file, read it back, and rename it."""
        with self._open:
            self._file.close()
            finished = self.partial
            if self._compresses:
                self._open.callback(self._compressed.unlink, missing_ok=True)
                self._compress(finished := self._compressed)
            sync(finished)
            if not self._reads_back(finished):
                raise DynamoError(
                    f"{finished} differs from what was written, so the export was not completed",
                    hint="Check the disk, and start over with --restart",
                )
            finished.replace(self.path)
            sync(self.path.parent)
            self.partial.unlink(missing_ok=True)
            self._info.unlink(missing_ok=True)
        self._sums_path.unlink(missing_ok=True)

    def _compress(self, target: Path) -> None:
        target.unlink(missing_ok=True)
        with (
            self.partial.open("rb") as lines,
            self._open_draft(target, "xb") as file,
            gzip.GzipFile("", "wb", GZIP_LEVEL, file) as compressed,
        ):
            shutil.copyfileobj(lines, compressed, CHUNK_BYTES)

    def _reads_back(self, file: Path) -> bool:
        """Whether a file has exactly the lines that were written."""
        self._sums.seek(0)
        with (
            suppress(EOFError, zlib.error, gzip.BadGzipFile),
            gzip.open(file) if self._compresses else file.open("rb") as lines,
        ):
            are_equal = all(_sum(line) == self._sums.read(SUM_BYTES) for line in lines)
            return are_equal and not self._sums.read(1)
        return False

    @property
    def replaces_keys(self) -> bool:
        """Whether `finish` would replace a file that is not empty."""
        size = self.path.stat().st_size if self.path.exists() else 0
        return size > 0 and not (self._compresses and size == EMPTY_GZIP_BYTES)

    def replacement_risk(self, new: ExportOrigin) -> Risk | None:
        """Return the risk of replacing the output, unless it is an export that `new` supersedes."""
        if not self.replaces_keys:
            return None
        if self._scope.is_readable:
            return replacement_risk(self.path)
        origins: set[ExportOrigin] = set()
        is_export = False
        with (
            suppress(OSError, EOFError, zlib.error),
            gzip.open(self.path) if self._compresses else self.path.open("rb") as lines,
        ):
            if is_export := lines.read(len(EXPORT_START)) == EXPORT_START:
                lines.seek(0)
                origins = read_origins(lines)
        reasons = {_difference(old, new) for old in origins} or {"is not a complete export"}
        risk = replacement_risk(self.path, max(reasons)) if any(reasons) else None
        is_origin_unknown = is_export and not any(old.ring for old in origins)
        return risk._replace(flag="") if risk and is_origin_unknown else risk

    def discard(self) -> None:
        """Remove the partial file, and leave the output as it was."""
        self.close()
        for draft in (self.partial, self._info, self._sums_path):
            draft.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the partial file so that a later run can resume it."""
        self._open.close()


def _difference(old: ExportOrigin, new: ExportOrigin) -> str:
    """Say why one export does not supersede another, or return ""."""
    if old.ring is None or new.ring is None:
        return "is an export that does not name its ring"
    if old.ring.differs_from(new.ring):
        return "is an export of another ring"
    if old.bucket != new.bucket:
        return "is an export of other buckets"
    return "" if old.prefix.startswith(new.prefix) else "has keys outside this prefix"


def _sum(line: bytes) -> bytes:
    return zlib.crc32(line).to_bytes(SUM_BYTES)
