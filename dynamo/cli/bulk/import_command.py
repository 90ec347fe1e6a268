"""`dynamo import`: its options, dry run and report."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import click
from click.core import ParameterSource

from dynamo.admin.consequences import OTHER_BUCKETS, REIMPORT
from dynamo.admin.errors import Refused
from dynamo.cli.bulk.import_redis import import_redis, where_clients_look
from dynamo.cli.bulk.progress import single_display
from dynamo.cli.common import exits, show
from dynamo.cli.common.changing import YES
from dynamo.cli.common.file_options import file_options
from dynamo.cli.common.shared import DURATION, Shell, allow, command, repeat_command
from dynamo.client.api.raw import LenientCoder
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
from dynamo.operations.bulk import records
from dynamo.operations.bulk.formats import (
    ReadOptions,
    Records,
    dialects,
)
from dynamo.operations.bulk.import_items import ImportItem, RecordPosition, RecordProblems
from dynamo.operations.bulk.import_job import READ_STEP, ImportJob, open_import
from dynamo.operations.bulk.mapping import TTL_S_MAX, FieldOptions
from dynamo.operations.bulk.redis_source import TlsFiles, is_redis_url

PREVIEWED = 5
PEM_FILE = click.Path(exists=True, dir_okay=False)
# The parameters that apply to an import from a Redis server.
FOR_REDIS = {"file", "bucket", "dry_run", "redis_ca", "redis_cert", "redis_key"}
FOR_REDIS |= {"as_json", "url", "timeout", "yes", REIMPORT}


@command(
    "import",
    examples="""
    dynamo import shop.jsonl.gz              a file from `dynamo export`
    dynamo import shop.jsonl --into scratch  the same, into another bucket
    dynamo import users.csv --key id --types age=int --dry-run
    dynamo import users.tsv --key id --columns id,name --escapes postgres
    dynamo import redis://localhost:6379/0   for the gateway's Redis clients
    mongoexport -c users | dynamo import - -b users
    echo '{"key": "user:1", "value": {"name": "Ada"}}' | dynamo import -
    """,
)
@click.argument("file", metavar="FILE")
@click.option(
    "-b",
    "--bucket",
    metavar="NAME",
    help="Bucket for records that do not specify one. Default: the URL's bucket, or redisN for "
    "database N of a Redis server.",
)
@click.option("--into", metavar="NAME", help="Bucket for all records, even if they name another.")
@click.option("--dry-run", is_flag=True, help="Check the file and show the first records only.")
@click.option(
    "--key",
    multiple=True,
    metavar="FIELD",
    help="Store each record under this field. Repeat to join several fields with a colon.",
)
@click.option("--key-prefix", metavar="TEXT", help="Put TEXT before every key.")
@click.option("--group", metavar="FIELD", help="Group records by this field, sorted by --key.")
@click.option(
    "--numeric-sort",
    is_flag=True,
    help="With --group, sort by any number, including fractions. The keys are those of "
    "dynamo.number_key.",
)
@click.option("--value", metavar="FIELD", help="Store this field instead of the whole record.")
@click.option("--omit", multiple=True, metavar="FIELD", help="Leave out a field. Can be repeated.")
@click.option("--ttl-field", metavar="FIELD", help="Field with the seconds until the key expires.")
@click.option("--expires-field", metavar="FIELD", help="Field with the time when the key expires.")
@click.option(
    "--expire-after",
    type=DURATION,
    metavar="TIME",
    help="Add TIME to --expires-field, as MongoDB's expireAfterSeconds does.",
)
@click.option("--literal", is_flag=True, help='Do not decode {"raw": ...} and {"b64": ...} values.')
@click.option(
    "--dialect",
    type=click.Choice([dialects.PLAIN, dialects.MONGO, dialects.DYNAMODB, dialects.REDIS]),
    metavar="NAME",
    help="mongoexport, dynamodb, redis-dump, or plain for untyped JSON. Default: detected.",
)
@click.option(
    "--redis-db", type=int, metavar="N", help="Import only this database of a Redis dump."
)
@click.option("--redis-ca", type=PEM_FILE, help="rediss: also trust this certificate authority.")
@click.option("--redis-cert", type=PEM_FILE, help="rediss: present this client certificate.")
@click.option(
    "--redis-key", type=PEM_FILE, help="rediss: private key, unless it is in --redis-cert."
)
@click.option("--from-line", type=click.IntRange(min=1), metavar="N", help="Start at line N.")
@click.option("--from-record", type=click.IntRange(min=1), metavar="N", help="Start at record N.")
@file_options
@allow(OTHER_BUCKETS, "With --bucket, accept records that name another bucket.")
@allow(REIMPORT, "Import from Redis even if the bucket already has keys, and differs from it.")
@YES
def import_(
    shell: Shell,
    file: str,
    bucket: str | None,
    dry_run: bool,
    from_line: int | None,
    from_record: int | None,
    key_prefix: str | None,
    redis_ca: str | None,
    redis_cert: str | None,
    redis_key: str | None,
    reading: ReadOptions,
    into: str | None = None,
    yes: bool = False,
    **fields: Any,
) -> int:
    """Import JSON Lines, a JSON array, CSV or TSV from FILE, or from stdin if FILE is -.

    Recognises gzip, bzip2, xz and zstd, and the output of `dynamo export`, mongoexport, DynamoDB
    and redis-dump. Other records need --key, or fields named "key" and "value". A record replaces
    the key's value. An interrupted import can safely be rerun. If any record is skipped, reports
    why and exits with 1.

    Lines from `dynamo export` never replace newer data: they become siblings of it, or are left out
    in a last-write-wins bucket. To undo writes, use `dynamo rollback`.

    If FILE is a URL of the form redis://[USER@]HOST[:PORT][/DB], or rediss:// for TLS, copies the
    strings of that Redis database with their TTLs. The password is read from REDISCLI_AUTH or the
    URL. A bucket that has changed since an earlier import needs --allow-reimport. Requires
    dynamo-ring[redis]; see `dynamo docs import#moving-from-redis`.
    """
    tls = TlsFiles(redis_ca, redis_cert, redis_key)
    if is_redis_url(file):
        _reject_file_options()
        return import_redis(shell, file, bucket, tls, dry_run)
    if any(tls):
        raise click.UsageError("--redis-ca, --redis-cert and --redis-key require a rediss:// URL")
    name, fields["ignore_buckets"] = _bucket_of(shell, bucket, into), into is not None
    options = FieldOptions(key_prefix=key_prefix or "", bucket_given=bucket is not None, **fields)
    if options.ttl_field and options.expires_field:
        raise click.UsageError("--ttl-field cannot be used with --expires-field")
    if options.expire_after and (not options.expires_field or options.expire_after > TTL_S_MAX):
        raise click.UsageError(f"--expire-after needs --expires-field, and at most {TTL_S_MAX:,} s")
    if options.numeric_sort and (options.group is None or len(options.key) > 1):
        raise click.UsageError("--numeric-sort needs --group and a single --key")
    if not options.key_prefix.isprintable():
        raise click.UsageError("--key-prefix must be printable text")
    if not dry_run:
        shell.connection.ring()  # fail early if the ring is unreachable
    if file == "-" and sys.stdin.isatty():
        raise Refused("stdin is a terminal: specify a FILE, or pipe lines into the command")
    start = RecordPosition(from_line or 1, from_record or 1)
    with ExitStack() as stack:
        with shell.progress_callback() as progress:
            job = stack.enter_context(open_import(file, name, reading, options, start, progress))
        _check_format(shell, job.source, reading)
        code = _preview(shell, file, job) if dry_run else _store(shell, file, job)
        if job.redis_database is not None:
            shell.notify(where_clients_look(job.redis_database, name))
        return code


def _bucket_of(shell: Shell, bucket: str | None, into: str | None) -> str:
    if into is not None and bucket is not None:
        raise click.UsageError("--into cannot be used with --bucket")
    if into is not None:
        return bucket_name("--into", into)
    return shell.connection.options().bucket if bucket is None else bucket_name("--bucket", bucket)


def _reject_file_options() -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        name = parameter.name or ""
        if (
            name not in FOR_REDIS
            and context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        ):
            raise click.UsageError(f"{parameter.opts[-1]} applies to files, not to a Redis server")


def _check_format(shell: Shell, source: Records, reading: ReadOptions) -> None:
    table = source.table
    if table is None:
        for_csv = reading.types or reading.columns or reading.delimiter or reading.lowercase_header
        if (for_csv or reading.escapes) and not source.is_empty:
            raise click.UsageError("CSV options were given, but the file is JSON: see --format")
    elif table.titled:
        shell.notify(
            f"The header is on line {table.header_line:,}; the lines above it are ignored."
        )


def _preview(shell: Shell, file: str, job: ImportJob) -> int:
    with single_display(shell, READ_STEP) as progress:
        first = job.preview(PREVIEWED, progress)
    if first and not shell.json:
        rows = [row for item in first for row in _preview_rows(item)]
        shell.print(show.table((">LINE", "BUCKET", "KEY", "EXPIRES", "VALUE"), rows))
    fields = {"dry_run": True, "records": [_preview_json(item) for item in first]}
    _report(shell, file, job, fields, f"{job.records_read - job.skips.counts.total():,} to import")
    shell.notify("Dry run: nothing was written.")
    return exits.FAILED if job.skips.counts else exits.OK


def _store(shell: Shell, file: str, job: ImportJob) -> int:
    with single_display(shell, READ_STEP) as progress:
        result = job.store(shell.connection, progress)
    stopped = "Interrupted" if result.interrupted else result.error
    by_record = job.source.format == "json" or job.start.record > 1
    has_redis_keys = job.redis_database is not None and result.written > 0
    resume = repeat_command(
        from_line=None if by_record else result.resume_at.line,
        from_record=result.resume_at.record if by_record else None,
        allow_reimport=REIMPORT in shell.allowed or has_redis_keys,
    )
    fields: dict[str, Any] = {
        "written": result.written,
        "already_there": result.present,
        "stopped": stopped or None,
        "next_line": result.resume_at.line if stopped else None,
    }
    summary = f"{result.written:,} written, {result.present:,} already present"
    if result.not_restored:
        fields["not_restored"] = result.not_restored
        summary += f", {result.not_restored:,} not restored"
    if stopped:
        fields["resume"] = resume
    _report(shell, file, job, fields, summary)
    if result.interrupted:
        shell.notify("Writes that were in flight are not counted, but may have been stored.")
    if stopped:
        piped = ", with the same input on stdin" if file == "-" else ""
        shell.notify(f"{escaped(stopped).rstrip('.')}. To resume{piped}:\n  {resume}")
    if result.interrupted:
        return exits.INTERRUPTED
    return exits.FAILED if stopped or job.skips.counts else exits.OK


def _report(shell: Shell, file: str, job: ImportJob, fields: dict[str, Any], summary: str) -> None:
    if shell.json:
        head = {"file": None if file == "-" else file, "lines": job.records_read}
        warnings = {"warnings": job.warnings.as_json()} if job.warnings.counts else {}
        shell.emit(
            head | fields | {"skipped": job.skips.as_json()} | warnings, has_own_warnings=True
        )
        return
    origin = f" from {job.dialect}" if job.dialect not in ("", dialects.PLAIN) else ""
    unit = "line" if job.source.format == "jsonl" else "record"
    counted = plural(job.records_read, unit) + (" read" if fields.get("stopped") else "")
    skipped = f", {job.skips.counts.total():,} skipped" if job.skips.counts else ""
    shell.notify(f"{counted}{origin}: {summary}{skipped}.")
    _list_problems(shell, job.skips, job.source.format)
    if job.skips.counts.keys() == {records.EXPIRED} and not fields.get("stopped"):
        shell.notify("Only expired keys were skipped. They need no action, despite exit code 1.")
    if job.warnings.counts:
        shell.notify("Warnings:")
        _list_problems(shell, job.warnings, job.source.format)


def _list_problems(shell: Shell, problems: RecordProblems, file_format: str) -> None:
    previous = ""
    for reason, lines in problems.reasons.items():
        count, (record, advice) = problems.counts[reason], problems.examples[reason]
        listed = ", ".join(map(str, dict.fromkeys(lines))) + ", ..." * (count > len(lines))
        first = f"; first at record {record}" if file_format == "json" else ""
        shell.notify(escaped(f"  {reason}: {count:,} (line {listed}{first})"))
        if advice and advice != previous:
            shell.notify(f"    {escaped(advice)}")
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
