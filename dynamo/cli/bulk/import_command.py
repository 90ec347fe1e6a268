"""`dynamo import`: its options, dry run and report."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.bulk import importing, records
from dynamo.bulk.import_items import ImportItem, ItemReader, RecordPosition, RecordProblems
from dynamo.bulk.importing import NOT_RESTORED, PRESENT, WRITTEN, Importer, ImportStalled
from dynamo.bulk.mapping import FieldOptions, RecordMapper, field_list
from dynamo.bulk.scratch import scratch_database
from dynamo.cli.common import exits, show
from dynamo.cli.common.file_options import file_options
from dynamo.cli.common.progress import ProgressDisplay
from dynamo.cli.common.shared import Shell, command, repeat_command
from dynamo.client.api.raw import LenientCoder, Raw
from dynamo.client.formatting import (
    duration_text,
    escaped,
    key_json,
    key_text,
    plural,
    value_json,
    value_text,
)
from dynamo.client.options import bucket_name
from dynamo.core.base import groups
from dynamo.datafiles import (
    DataFileError,
    ReadOptions,
    Records,
    Row,
    dialects,
    find_field,
    open_records,
)

PREVIEWED = 5
PROGRESS_ROWS = 500


@command(
    "import",
    examples="""
    dynamo import shop.jsonl.gz              a file from `dynamo export`
    dynamo import users.csv --key id --types age=int --dry-run
    mongoexport -c users | dynamo import - -b users
    echo '{"key": "user:1", "value": {"name": "Ada"}}' | dynamo import -
    """,
)
@click.argument("file", metavar="FILE")
@click.option(
    "-b",
    "--bucket",
    metavar="NAME",
    help="Bucket for records that do not specify one. Default: the URL's bucket.",
)
@click.option("--dry-run", is_flag=True, help="Check the file and show the first records only.")
@click.option(
    "--key",
    multiple=True,
    metavar="FIELD",
    help="Store each record under this field. Repeat to join several fields with a colon.",
)
@click.option("--key-prefix", metavar="TEXT", help="Put TEXT before every key.")
@click.option("--group", metavar="FIELD", help="Group records by this field, sorted by --key.")
@click.option("--value", metavar="FIELD", help="Store this field instead of the whole record.")
@click.option("--omit", multiple=True, metavar="FIELD", help="Leave out a field. Can be repeated.")
@click.option("--ttl-field", metavar="FIELD", help="Field with the seconds until the key expires.")
@click.option("--expires-field", metavar="FIELD", help="Field with the time when the key expires.")
@click.option("--literal", is_flag=True, help='Do not decode {"raw": ...} and {"b64": ...} values.')
@click.option(
    "--dialect",
    type=click.Choice([dialects.PLAIN, dialects.MONGO, dialects.DYNAMODB, dialects.REDIS]),
    metavar="NAME",
    help="mongoexport, dynamodb, redis-dump, or plain for untyped JSON. Default: detected.",
)
@click.option("--redis-db", type=int, metavar="N", help="Import only this Redis database.")
@click.option("--from-line", type=click.IntRange(min=1), metavar="N", help="Start at line N.")
@click.option("--from-record", type=click.IntRange(min=1), metavar="N", help="Start at record N.")
@file_options
def import_(
    shell: Shell,
    file: str,
    bucket: str | None,
    dry_run: bool,
    from_line: int | None,
    from_record: int | None,
    key_prefix: str | None,
    reading: ReadOptions,
    **fields: Any,
) -> int:
    """Import JSON Lines, a JSON array, CSV or TSV from FILE, or from stdin if FILE is -.

    Recognizes gzip, and the output of `dynamo export`, mongoexport, DynamoDB and redis-dump. Other
    records need --key, or fields named "key" and "value". A record replaces the key's value. An
    interrupted import can safely be rerun. If any record is skipped, reports why and exits with 1.

    Lines from `dynamo export` never replace newer data: they become siblings of it, or are left out
    in a last-write-wins bucket. To undo writes, use `dynamo rollback`.
    """
    name = shell.connection.options().bucket if bucket is None else bucket_name("--bucket", bucket)
    options = FieldOptions(key_prefix=key_prefix or "", bucket_given=bucket is not None, **fields)
    if options.ttl_field and options.expires_field:
        raise click.UsageError("--ttl-field cannot be used with --expires-field")
    if not options.key_prefix.isprintable():
        raise click.UsageError("--key-prefix must be printable text")
    if not dry_run:
        shell.connection.ring()  # fail early if the ring is unreachable
    if file == "-" and sys.stdin.isatty():
        raise Refused("stdin is a terminal: specify a FILE, or pipe lines into the command")
    reading = replace(reading, key=options.key or ("key",))
    with open_records(file, reading) as source, scratch_database() as scratch:
        _check_columns(shell, source, reading, bool(options.key))
        mapper = RecordMapper(name.encode(), options, source.table is not None)
        start = RecordPosition(from_line or 1, from_record or 1)
        run = _Run(shell, file, source, mapper)
        intake = ItemReader(mapper, start, scratch, run.skips, run.warnings)
        return run.preview(intake) if dry_run else run.store(intake, start)


def _check_columns(shell: Shell, source: Records, reading: ReadOptions, key_given: bool) -> None:
    table = source.table
    if table is None:
        for_csv = reading.types or reading.columns or reading.delimiter or reading.lowercase_header
        if for_csv and not source.is_empty:
            raise click.UsageError("CSV options were given, but the file is JSON: see --format")
        return
    for key in reading.key if table.columns else ():
        if find_field(table.columns, key) is None and (key_given or "_id" not in table.columns):
            raise DataFileError(
                f"the file was read as {source.format.upper()}, but its header on line "
                f"{table.header_line:,} has no column {key!r}. {field_list(table.columns)}",
                hint="Name the key column with --key. If the header was misread, use --delimiter, "
                "--header-line, --columns or --format",
            )
    if table.titled:
        shell.say(f"The header is on line {table.header_line:,}; the lines above it are ignored.")


class _Run:
    """One import or dry run, and its report."""

    def __init__(self, shell: Shell, file: str, source: Records, mapper: RecordMapper) -> None:
        self._shell = shell
        self._file = file
        self._source = source
        self._mapper = mapper
        self._unit = "line" if source.format == "jsonl" else "record"
        self.skips, self.warnings = RecordProblems(), RecordProblems()

    def _rows(self, bar: ProgressDisplay) -> Iterator[Row]:
        for count, row in enumerate(self._source, 1):
            yield row
            if not count % PROGRESS_ROWS:
                if (share := self._source.share) is not None:
                    bar.rename(f"read {share:.0%} of the file, records")
                bar.advance(PROGRESS_ROWS)

    def preview(self, intake: ItemReader) -> int:
        shell, first = self._shell, list[ImportItem]()
        with shell.progress(None, "records read") as bar:
            for item in intake.items(self._rows(bar)):
                if not importing.unexpired(item.record, int(time.time() * 1000)):
                    self.skips.add(records.EXPIRED, *item.position)
                elif len(first) < PREVIEWED:
                    first.append(item)
            intake.find_duplicates()
        if first and not shell.json:
            rows = [row for item in first for row in _preview_rows(item)]
            shell.print(show.table((">LINE", "BUCKET", "KEY", "EXPIRES", "VALUE"), rows))
        result = {"dry_run": True, "records": [_preview_json(item) for item in first]}
        self._report(intake, result, f"{intake.read - self.skips.counts.total():,} to import")
        shell.say("Dry run: nothing was written.")
        return exits.FAILED if self.skips.counts else exits.OK

    def store(self, intake: ItemReader, start: RecordPosition) -> int:
        shell, code, stopped = self._shell, exits.OK, ""
        timeout = shell.timeout or importing.CALL_S
        load = Importer(Raw(shell.connection.client(timeout=timeout, tries=importing.CALL_TRIES)))
        load.skips, load.warnings = self.skips, self.warnings
        with shell.progress(None, "records read") as bar:
            try:
                load.store(intake.items(self._rows(bar)), may_block=self._source.share is None)
            except KeyboardInterrupt:
                code, stopped = exits.INTERRUPTED, "Interrupted"
            except (ImportStalled, DataFileError, OSError) as error:
                code, stopped = exits.FAILED, str(error)
            if code != exits.INTERRUPTED:
                intake.find_duplicates()
        written, there, kept = (load.outcomes[each] for each in (WRITTEN, PRESENT, NOT_RESTORED))
        resume = load.resume_at or start
        by_record = self._source.format == "json" or start.record > 1
        again = repeat_command(
            from_line=None if by_record else resume.line,
            from_record=resume.record if by_record else None,
        )
        result = {"written": written, "already_there": there, "stopped": stopped or None}
        result |= {"next_line": resume.line if stopped else None}
        result |= {"not_restored": kept} if kept else {}
        result |= {"resume": again} if stopped else {}
        summary = f"{written:,} written, {there:,} already present"
        self._report(intake, result, summary + (f", {kept:,} not restored" if kept else ""))
        if load.outdated is not None and load.same_cluster is not False:
            bucket = groups.split(load.outdated).bucket.decode(errors="surrogateescape")
            undo = suggest.command("rollback", self._file, bucket=bucket)
            shell.say(f"Import keeps newer data. To replace it with the saved values: {undo}")
        if code == exits.INTERRUPTED:
            shell.say("Writes that were in flight are not counted, but may have been stored.")
        if stopped:
            piped = ", with the same input on stdin" if self._file == "-" else ""
            shell.say(f"{escaped(stopped).rstrip('.')}. To resume{piped}:\n  {again}")
        return code or (exits.FAILED if self.skips.counts else exits.OK)

    def _report(self, intake: ItemReader, result: dict[str, Any], summary: str) -> None:
        shell, skips, doubts = self._shell, self.skips, self.warnings
        for name in sorted(self._mapper.unseen):
            doubts.add(
                f"no record has the field {name!r}", 1, 1, "check the spelling in the options"
            )
        if self._source.has_more_pages:
            advice = "the table may have more items; scan it without --limit or --max-items"
            doubts.add("the DynamoDB scan is incomplete", 1, 1, advice)
        if shell.json:
            head = {"file": None if self._file == "-" else self._file, "lines": intake.read}
            warnings = {"warnings": doubts.as_json()} if doubts.counts else {}
            shell.emit(head | result | {"skipped": skips.as_json()} | warnings)
            return
        dialect = self._mapper.dialect
        origin = f" from {dialect}" if dialect not in ("", dialects.PLAIN) else ""
        counted = plural(intake.read, self._unit) + (" read" if result.get("stopped") else "")
        skipped = f", {skips.counts.total():,} skipped" if skips.counts else ""
        shell.say(f"{counted}{origin}: {summary}{skipped}.")
        self._list(skips)
        if doubts.counts:
            shell.say("Warnings:")
            self._list(doubts)

    def _list(self, found: RecordProblems) -> None:
        previous = ""
        for reason, lines in found.reasons.items():
            count, (record, advice) = found.counts[reason], found.examples[reason]
            named = ", ".join(map(str, dict.fromkeys(lines))) + ", ..." * (count > len(lines))
            first = f"; first at record {record}" if self._source.format == "json" else ""
            self._shell.say(escaped(f"  {reason}: {count:,} (line {named}{first})"))
            if advice and advice != previous:
                self._shell.say(f"    {escaped(advice)}")
            previous = advice


def _values(item: ImportItem) -> Iterator[tuple[object, float | None]]:
    """Yield each value as a client would read it, and the seconds until it expires."""
    for payload in item.record.payloads:
        end_ms = item.record.ends_ms.get(payload)
        ttl_s = end_ms / 1000 - time.time() if end_ms else item.ttl_ms / 1000
        if ttl_s >= 0:
            yield LenientCoder().decode("", payload), ttl_s or None


def _preview_rows(item: ImportItem) -> Iterator[tuple[str, ...]]:
    full = item.record.full
    names = key_text(groups.split(full).bucket), value_text(records.key_label(full), 200)
    for value, ttl_s in _values(item):
        expires = f"in {duration_text(ttl_s)}" if ttl_s else "-"
        # repr distinguishes "7" from 7, and a datetime from its text.
        yield str(item.position.line), *names, expires, value_text(repr(value), 400)


def _preview_json(item: ImportItem) -> dict[str, object]:
    values = list(_values(item))
    return {
        "line": item.position.line,
        "bucket": key_json(groups.split(item.record.full).bucket),
        "key": records.key_field(item.record.full),
        "siblings": [value_json(value) for value, _ in values],
        "ttl": [ttl_s for _, ttl_s in values],
    }
