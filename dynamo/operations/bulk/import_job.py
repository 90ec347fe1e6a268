"""One import of a file, or a dry run of it."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain, islice
from typing import NamedTuple

from dynamo.admin import suggest
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import OTHER_BUCKETS, Risk
from dynamo.admin.progress import ProgressCallback, ProgressReport, ignore_progress
from dynamo.admin.repair import LossRecovery
from dynamo.client.api.raw import Raw
from dynamo.client.formatting import key_text
from dynamo.core.cluster.ring import split_key
from dynamo.operations.bulk.export_markers import MarkerCheck
from dynamo.operations.bulk.formats import (
    DataFileError,
    ReadOptions,
    Records,
    Row,
    dialects,
    escapes,
    find_field,
    open_records,
)
from dynamo.operations.bulk.formats.rows import TOO_LONG
from dynamo.operations.bulk.import_items import (
    ImportItem,
    ItemReader,
    RecordPosition,
    RecordProblems,
)
from dynamo.operations.bulk.importing import (
    BATCH_BYTES,
    BATCH_LINES,
    CALL_S,
    CALL_TRIES,
    NOT_RESTORED,
    PRESENT,
    WRITTEN,
    Importer,
    ImportStalled,
    unexpired,
)
from dynamo.operations.bulk.mapping import FieldOptions, RecordMapper, field_list
from dynamo.operations.bulk.readable import refuse_readable
from dynamo.operations.bulk.records import EXPIRED
from dynamo.operations.bulk.redis_changes import any_differs, has_keys, reimport_risk
from dynamo.operations.bulk.scratch import scratch_database

PROGRESS_ROWS = 500
READ_STEP = "records read"
TYPES_STEP = "records examined for their types"


class ImportResult(NamedTuple):
    """The number of records by outcome, and where to resume if the import stopped early."""

    written: int
    present: int
    not_restored: int
    interrupted: bool
    error: str  # why the import stopped, or ""
    resume_at: RecordPosition


@contextmanager
def open_import(
    file: str,
    bucket: str,
    reading: ReadOptions,
    fields: FieldOptions,
    start: RecordPosition,
    progress: ProgressCallback = ignore_progress,
) -> Iterator[ImportJob]:
    """Open a file, or stdin for "-". `bucket` is for the records that do not name one.

    `progress` reports on the inference of column types, which reads the whole file.
    """

    def on_examined(count: int) -> None:
        if not count % PROGRESS_ROWS:
            progress(ProgressReport(TYPES_STEP, count, None))

    reading = replace(reading, key=fields.key or ("key",))
    fields = replace(fields, decimal_comma=reading.decimal_comma)
    with open_records(file, reading, on_examined) as source, scratch_database() as scratch:
        _check_key_columns(source, reading.key, bool(fields.key))
        mapper = RecordMapper(bucket.encode(), fields, source.table is not None)
        yield ImportJob(source, mapper, start, scratch)


def _check_key_columns(source: Records, keys: tuple[str, ...], key_given: bool) -> None:
    table = source.table
    if table is None or not table.columns:
        return
    for key in keys:
        if find_field(table.columns, key) is None and (key_given or "_id" not in table.columns):
            raise DataFileError(
                f"the file was read as {source.format.upper()}, but its header on line "
                f"{table.header_line:,} has no column {key!r}. {field_list(table.columns)}",
                hint="Name the key column with --key. If the file has no header, name its columns "
                "with --columns. If the header was misread, use --delimiter, --header-line or "
                "--format",
            )


class ImportJob:
    """Call either `preview` or `store`. Both fill `skips` and `warnings`."""

    def __init__(
        self,
        source: Records,
        mapper: RecordMapper,
        start: RecordPosition,
        scratch: sqlite3.Connection,
    ) -> None:
        self.source = source
        self.start = start
        self.skips, self.warnings = RecordProblems(), RecordProblems()
        self._mapper = mapper
        self._markers = MarkerCheck()
        self._reader = ItemReader(mapper, start, scratch, self.skips, self.warnings)

    @property
    def records_read(self) -> int:
        """The number of records from `start` onwards, including invalid ones."""
        return self._reader.read

    @property
    def dialect(self) -> str:
        """The dialect of the file, or "" before its first record."""
        return self._mapper.dialect

    @property
    def redis_database(self) -> int | None:
        """The database that a Redis dump is from, or None for any other file."""
        return self._mapper.redis_database if self.dialect == dialects.REDIS else None

    def preview(self, limit: int, progress: ProgressCallback) -> list[ImportItem]:
        """Check the whole file without writing, and return its first items."""
        first: list[ImportItem] = []
        for item in self._reader.items(self._rows(progress)):
            if not unexpired(item.record, int(time.time() * 1000)):
                self.skips.add(EXPIRED, *item.position)
            elif len(first) < limit:
                first.append(item)
        self._reader.find_duplicates()
        self._add_file_warnings()
        return first

    def store(self, connection: AdminConnection, progress: ProgressCallback) -> ImportResult:
        """Store the records. An interrupt, a read error or a stall is part of the result."""
        client = connection.client(timeout=connection.timeout or CALL_S, tries=CALL_TRIES)
        raw = Raw(client)
        importer = Importer(raw)
        importer.skips, importer.warnings = self.skips, self.warnings
        interrupted, failure = False, ""
        recovery, is_copy = LossRecovery(connection), self._mapper.ignores_buckets
        try:
            items = self._reader.items(self._rows(progress))
            items = chain(self._check_redis_dump(connection, raw, items), items)
            self._store_items(connection, importer, items)
            is_backup = bool(importer.same_cluster or importer.outcomes[PRESENT]) and not is_copy
            recovery.finish(is_backup, not self._markers.gap and not any(self._markers.prefixes))
            if warning := recovery.warning():
                self.warnings.add("a loss remains", 1, 1, warning)
        except KeyboardInterrupt:
            interrupted = True
        except (ImportStalled, DataFileError, OSError) as error:
            failure = str(error)
        if not interrupted:
            self._reader.find_duplicates()
        self._add_file_warnings()
        return ImportResult(
            written=importer.outcomes[WRITTEN],
            present=importer.outcomes[PRESENT],
            not_restored=importer.outcomes[NOT_RESTORED],
            interrupted=interrupted,
            error=failure,
            resume_at=importer.resume_at or self.start,
        )

    def _check_redis_dump(
        self, connection: AdminConnection, raw: Raw, items: Iterator[ImportItem]
    ) -> list[ImportItem]:
        """Report the risk of importing a Redis dump again, and return the items that were read.

        The input cannot be read twice, so a dump that does not fit in one batch is not compared.
        """
        held = [*islice(items, 1)]
        if not held or self.redis_database is None:
            return held
        bucket = split_key(held[0].record.full)[0]
        if not has_keys(raw, bucket):
            return held
        size = held[0].size
        while len(held) < BATCH_LINES and size < BATCH_BYTES and (item := next(items, None)):
            held.append(item)
            size += item.size
        if len(held) == BATCH_LINES or size >= BATCH_BYTES or any_differs(raw, held):
            connection.accept_risk(reimport_risk(bucket))
        return held

    def _store_items(
        self, connection: AdminConnection, importer: Importer, items: Iterator[ImportItem]
    ) -> None:
        """Store the items, and report a risk before the first that overrides --bucket."""
        may_block = self.source.share is None
        held: list[ImportItem] = []

        def until_other_bucket() -> Iterator[ImportItem]:
            for item in items:
                if self._mapper.other_bucket(item.record):
                    held.append(item)
                    return
                yield item

        importer.store(until_other_bucket(), may_block)
        if held:
            bucket = self._mapper.other_bucket(held[0].record)
            undo = suggest.command("rollback", "BACKUP", bucket=bucket.decode(errors="replace"))
            effect = (
                f"line {held[0].position.line:,} names the bucket {key_text(bucket)}, so it is "
                "written there. --bucket applies only to records that name none, and --into to all"
            )
            way_back = f"Only a backup can undo the import, with: {undo}"
            connection.accept_risk(Risk(effect, way_back, OTHER_BUCKETS))
            importer.store(chain(held, items), may_block)

    def _rows(self, progress: ProgressCallback) -> Iterator[Row]:
        markers = self._markers
        for count, row in enumerate(self._source_rows(), 1):
            refuse_readable(row.value)
            markers.add(row.value)
            yield row
            if not count % PROGRESS_ROWS:
                share = self.source.share
                step = READ_STEP if share is None else f"read {share:.0%} of the file, records"
                progress(ProgressReport(step, count, None))
        if markers.gap:
            self.warnings.add("the export is incomplete", 1, 1, markers.gap)

    def _source_rows(self) -> Iterator[Row]:
        """Read the file. If its first value is too long, suggest reading the array inside it."""
        try:
            yield from self.source
        except DataFileError as error:
            if self.records_read or TOO_LONG not in str(error):
                raise
            if wrapper := self.source.wrapper():
                raise DataFileError(wrapper.advice) from None
            raise

    def _explain_wrapper(self) -> None:
        """Say how to import a file whose only value holds the records."""
        is_only_value = self.records_read == 1 and self.start == (1, 1)
        is_plain = self.dialect in ("", dialects.PLAIN)
        if not (is_only_value and is_plain and (wrapper := self.source.wrapper())):
            return
        for reason in ("no key", TOO_LONG):
            if reason in self.skips.examples:
                as_record = f". To import it as one record: {self.skips.examples[reason][1]}"
                advice = wrapper.advice + ("" if wrapper.is_geojson else as_record)
                self.skips.examples[reason] = 1, advice
                return
        if wrapper.is_geojson and not self.skips.counts:
            self.warnings.add("all features were read as one record", 1, 1, wrapper.advice)

    def _add_file_warnings(self) -> None:
        self._explain_wrapper()
        if (table := self.source.table) and (example := table.escaped_cell):
            line, cell = example
            label, advice = "backslash escapes that were not decoded", escapes.ADVICE
            if table.escape_style == escapes.CQLSH:
                label = "backslashes that may be escaped only once"
                advice = escapes.OLD_CQLSH_ADVICE
            self.warnings.add(label, line, 1, f"found {cell[:60]}. {advice}")
        for name, line, cell in self.source.mixed_columns:
            advice = f"found {cell[:40]!r}: correct it, or name the column's type with --types"
            self.warnings.add(f"column {name!r} has mixed types, so it stays text", line, 1, advice)
        for name in sorted(self._mapper.unseen):
            advice = "check the spelling in the options"
            self.warnings.add(f"no record has the field {name!r}", 1, 1, advice)
        if self.source.has_more_pages:
            advice = "the table may have more items; scan it without --limit or --max-items"
            self.warnings.add("the DynamoDB scan is incomplete", 1, 1, advice)
