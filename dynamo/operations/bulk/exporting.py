"""`dynamo export`: write all keys in ring order, to a file (`export_file`) or a stream.

If too few replicas respond, the export retries for a limited time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import OVERWRITE, Risk
from dynamo.admin.errors import Refused
from dynamo.admin.progress import Advance, ProgressCallback, ProgressReport
from dynamo.admin.repair import corrupt_keys, permanent_losses
from dynamo.admin.survey import describe_loss, query_responding, survey_live_nodes
from dynamo.client.api.raw import Raw
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.calls.scan_cursors import Position
from dynamo.client.errors import AccessDenied, DynamoError
from dynamo.client.formatting import join_words, plural
from dynamo.client.options import Level, bucket_name
from dynamo.core.base import groups, reports
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.core.values.context import peek
from dynamo.operations.backups.ring_identity import running_ring
from dynamo.operations.bulk.export_file import ExportFile, ExportScope, ExportTotals
from dynamo.operations.bulk.export_markers import ExportOrigin, MarkedOutput
from dynamo.operations.bulk.readable import ReadableLines
from dynamo.operations.bulk.records import format_line

CALL_S, CALL_TRIES = 5.0, 6
STALL_S = 30.0  # how long to retry while too few replicas respond
PAUSE_S = 0.2


class ExportJob:
    """One export of all buckets, or of a bucket or prefix. With r=1, it accepts partial results.

    After `run`, `gaps` explains why keys may be missing although the scan was complete.
    """

    def __init__(
        self,
        connection: AdminConnection,
        bucket: str | None,
        prefix: str | bytes | None,
        r: Level | None,
        is_readable: bool = False,
    ) -> None:
        ring = connection.ring()
        if bucket is None and prefix and urlsplit(connection.resolved_url() or "").path[1:]:
            bucket = connection.options().bucket
        self.bucket = bucket
        match = _match(bucket, prefix)
        self._raw = Raw(connection.client(timeout=connection.timeout or CALL_S, tries=CALL_TRIES))
        self._raw.allow_lost()
        self._connection = connection
        self._r = r
        self._file: ExportFile | None = None
        self._position: Position | None = None
        self._complete = False
        tag = self._raw.tag()
        self._origin = ExportOrigin.of(running_ring(connection, ring, tag), match)
        self.scope = ExportScope(
            ring.cluster, tag, ring.partitions, match, r in (1, "one"), is_readable
        )
        self.totals = ExportTotals()
        self.gaps: list[str] = []

    @contextmanager
    def open_file(self, path: Path, restart: bool) -> Iterator[ExportFile]:
        """Open or resume an output file. It is renamed only if `run` completes in the block."""
        file = self._file = ExportFile(path, self.scope, self.totals)
        risk = file.replacement_risk(self._origin)
        if risk and self._may_have_keys():  # otherwise, `_finish` reports an empty export
            self._connection.accept_risk(risk)
            risk = None
        self._position = file.open(restart)
        try:
            yield file
        finally:
            if self._complete:
                self._finish(file, risk)
            else:
                file.close()

    def _may_have_keys(self) -> bool:
        with suppress(DynamoError):  # `run` retries or reports it
            return bool(self._raw.fetch(self._raw.walk(self.scope.match, None, self._r)))
        return True

    def _finish(self, file: ExportFile, risk: Risk | None) -> None:
        if not self.totals.keys and file.replaces_keys:
            effect = f"no key was found, so this replaces {file.path} with an empty export"
            way_back = "If the ring, bucket or prefix is wrong, export again with the right one"
            risk = Risk(effect, way_back, OVERWRITE)
        if risk:
            try:
                self._connection.accept_risk(risk)
            except BaseException:
                file.discard()
                raise
        file.finish()

    def run(
        self,
        write: Callable[[bytes], Any],
        progress: ProgressCallback,
        on_stall: Callable[[DynamoError], None],
    ) -> ScanWalk:
        """Write all remaining lines. The returned walk has the nodes that were skipped."""
        if self._file is not None and self._file.samples:
            _retry(partial(self._check_same_data, self._file), on_stall)
        output = MarkedOutput(write, self._file.take_last_line() if self._file else b"")
        gaps = _ring_gaps(self._connection)
        walk = self._raw.walk(self.scope.match, self._position, self._r)

        def advance(_: int) -> None:
            step = f"exported {walk.share:.0%} of the ring, keys"
            progress(ProgressReport(step, self.totals.keys - self.totals.resumed, None))

        is_readable = self.scope.is_readable  # if so, `output` gets no line to mark
        write_lines = write if is_readable else output.write
        export_keys(self._raw, walk, write_lines, self.totals, advance, on_stall, is_readable)
        self.gaps = [*dict.fromkeys(gaps + _ring_gaps(self._connection))]  # it may find corruption
        if walk.has_lost_range:
            self.gaps.append("some key ranges are lost. Values in those may also be outdated")
        may_have_skipped = walk.lost or (self.scope.allows_partial and self.totals.resumed)
        output.finish(self.totals.keys, bool(self.gaps or may_have_skipped), self._origin)
        self.totals.bytes += output.added_bytes
        self._complete = True
        return walk

    def _check_same_data(self, file: ExportFile) -> None:
        """Refuse to resume if the ring knows none of the sampled versions, nor their successors.

        A ring that was recreated with the same name and secret has the same scope.
        """
        for record in file.samples:
            try:
                current = self._raw.run(self._raw.read(record.full, 0, self._r))
            except DynamoError:
                if not self.scope.allows_partial:
                    raise
            else:
                if peek(current.context).keys() & peek(record.context or b"").keys():
                    return
        raise Refused(
            f"cannot resume: the ring no longer has the keys in {file.partial}, so it may have "
            "been recreated. Choose another FILE, or start over with --restart"
        )


def _ring_gaps(connection: AdminConnection) -> list[str]:
    """Describe acknowledged writes that a scan cannot see, according to the nodes' status."""
    gaps = []
    with suppress(AccessDenied):  # reading keys does not require access to the status
        survey = survey_live_nodes(connection)
        for name, loss in permanent_losses(survey).items():
            gaps.append(f"{name} has lost {describe_loss(loss)}")
        # A write that is on fewer than W replicas has hints for more than N-W.
        if len(targets := survey.hints_for()) > survey.ring.n - survey.w:
            gaps.append(f"hints for {join_words(targets)} have not been delivered")
        if any(reply.get("corrupt") for reply in survey.replies.values()) and (
            corrupt := corrupt_keys(query_responding(connection, survey, reports.REPAIR))
        ):
            gaps.append(f"the ring has {plural(len(corrupt), 'key')} with no intact replica")
    return gaps


def _match(bucket: str | None, prefix: str | bytes | None) -> bytes:
    """Return the match that selects the keys to export."""
    raw = prefix.encode() if isinstance(prefix, str) else prefix or b""
    if bucket is None:
        return groups.in_all_buckets(raw)
    return full_key(bucket_name("--bucket", bucket).encode(), raw)


def export_keys(
    raw: Raw,
    walk: ScanWalk,
    write: Callable[[bytes], Any],
    totals: ExportTotals,
    advance: Advance,
    on_stall: Callable[[DynamoError], None] = lambda error: None,
    is_readable: bool = False,
) -> None:
    """Write a line for every key in the walk.

    Calls `advance` with the size of each batch, and `on_stall` with the first error of each stall.
    """
    readable = ReadableLines()
    while not walk.complete:
        rows = _retry(partial(raw.fetch_values, walk), on_stall)
        lines = []
        for full, row in rows:
            values, identical = row.values, bool(row.identical)
            totals.siblings += len(values)
            if is_readable:
                lines.append(readable.line(full, values, identical))
                continue
            payloads = [value[m.VALUE_PAYLOAD] for value in values]
            ends_ms = [value[m.VALUE_EXPIRES_MS] if len(value) > 2 else 0 for value in values]
            lines.append(format_line(full, payloads, row.context, ends_ms, identical))
        totals.undecoded = readable.undecoded
        text = b"".join(lines)
        write(text)
        totals.keys += len(rows)
        totals.bytes += len(text)
        advance(len(rows))


def _retry[T](read: Callable[[], T], on_stall: Callable[[DynamoError], None]) -> T:
    """Call `read`, retrying temporary errors for up to `STALL_S`."""
    give_up_s = time.monotonic() + STALL_S
    waiting = False
    while True:
        try:
            return read()
        except DynamoError as error:
            if not error.retryable or time.monotonic() >= give_up_s:
                raise
            if not waiting:
                on_stall(error)
            waiting = True
            time.sleep(PAUSE_S)
