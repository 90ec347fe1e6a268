"""`dynamo import redis://...`: its checks and report."""

from __future__ import annotations

import os

import click

from dynamo.admin.progress import start_step
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import escaped, key_json, key_text, plural, value_text
from dynamo.client.options import bucket_name
from dynamo.operations.bulk.importing import PRESENT, WRITTEN, ImportStalled
from dynamo.operations.bulk.redis_import import COPYABLE, GONE, RedisImport, check_bucket
from dynamo.operations.bulk.redis_source import (
    PASSWORD_VARIABLE,
    RedisSource,
    RedisSourceError,
    TlsFiles,
    open_redis,
    parse_redis_url,
)

# The default bucket of each database in the gateway, whose modules need the web extra.
REDIS_BUCKETS = [f"redis{number}" for number in range(16)]
KEY_BYTES_SHOWN = 100


def import_redis(shell: Shell, url: str, bucket: str | None, tls: TlsFiles, dry_run: bool) -> int:
    address = parse_redis_url(url, os.fsencode(os.environ.get(PASSWORD_VARIABLE, "")))
    if any(tls) and not address.uses_tls:
        raise click.UsageError("--redis-ca, --redis-cert and --redis-key require rediss://")
    if tls.key and not tls.cert:
        raise click.UsageError("--redis-key requires --redis-cert")
    if bucket is None and address.database >= len(REDIS_BUCKETS):
        raise click.UsageError("the gateway serves databases 0 to 15: add --bucket, such as redis1")
    name = REDIS_BUCKETS[address.database] if bucket is None else bucket_name("--bucket", bucket)
    with open_redis(address, tls) as source:
        shell.connection.ring()
        if source.is_replica:
            shell.warn("this server is a replica, so it may lack keys or have old values.")
        job = RedisImport(source, shell.connection, name)
        stopped, code, is_checked = None, exits.OK, False
        try:
            with shell.progress_callback() as progress:
                check_bucket(source, shell.connection, name, progress)
                is_checked = True
                advance = start_step(progress, "keys", source.key_counts.get(address.database))
                (job.check if dry_run else job.store)(advance)
        except KeyboardInterrupt:
            stopped, code = "Interrupted", exits.INTERRUPTED
        except (ImportStalled, RedisSourceError) as error:
            stopped, code = str(error), exits.FAILED
    if shell.json:
        shell.emit(_result_json(source, job, name, dry_run, stopped))
    else:
        _report(shell, source, job, name, dry_run)
    if stopped:
        flag = " with --allow-reimport" if is_checked and not dry_run else ""
        advice = f"The import is incomplete, and can safely be repeated{flag}."
        shell.notify(f"Stopped: {escaped(stopped).rstrip('.')}. {advice}")
    return code or (exits.FAILED if job.skipped.counts else exits.OK)


def where_clients_look(database: int, bucket: str) -> str:
    """Say how Redis clients get the keys of a database from the bucket that they were put in."""
    if bucket in REDIS_BUCKETS:
        return (
            f"Redis clients of the gateway see {bucket} as database {REDIS_BUCKETS.index(bucket)}."
        )
    if database not in range(len(REDIS_BUCKETS)):
        database = 0
    return (
        f"Redis clients of the gateway look for database {database} in the bucket "
        f"{REDIS_BUCKETS[database]}, not in {escaped(bucket)}. Import with --bucket "
        f"{REDIS_BUCKETS[database]}, or give the gateway --redis-db {database}={escaped(bucket)}."
    )


def _other_databases(source: RedisSource) -> list[int]:
    return sorted(source.key_counts.keys() - {source.address.database})


def _result_json(
    source: RedisSource, job: RedisImport, bucket: str, dry_run: bool, stopped: str | None
) -> dict[str, object]:
    skipped = {
        reason: {
            "count": job.skipped.counts[reason],
            "keys": [key_json(key[:KEY_BYTES_SHOWN]) for key in keys],
        }
        for reason, keys in job.skipped.keys.items()
    }
    return {
        "source": str(source.address),
        "bucket": bucket,
        "dry_run": dry_run,
        "scanned": job.scanned,
        "written": job.outcomes[COPYABLE if dry_run else WRITTEN],
        "already_there": job.outcomes[PRESENT],
        "gone": job.outcomes[GONE],
        "skipped": skipped,
        "other_databases": _other_databases(source),
        "replica": source.is_replica,
        "stopped": stopped,
    }


def _report(
    shell: Shell, source: RedisSource, job: RedisImport, bucket: str, dry_run: bool
) -> None:
    outcomes, skipped = job.outcomes, job.skipped
    summary = (
        f"{outcomes[COPYABLE]:,} to import into {escaped(bucket)}"
        if dry_run
        else f"{outcomes[WRITTEN]:,} written to {escaped(bucket)}, "
        f"{outcomes[PRESENT]:,} already present"
    )
    if outcomes[GONE]:
        summary += f", {outcomes[GONE]:,} expired or deleted meanwhile"
    if skipped.counts:
        summary += f", {skipped.counts.total():,} skipped"
    shell.notify(f"{plural(job.scanned, 'key')} from {source.address}: {summary}.")
    for reason, keys in skipped.keys.items():
        names = ", ".join(value_text(key_text(key), KEY_BYTES_SHOWN) for key in keys)
        more = ", ..." * (skipped.counts[reason] > len(keys))
        shell.notify(escaped(f"  {reason}: {skipped.counts[reason]:,} ({names}{more})"))
        if advice := skipped.advice[reason]:
            shell.notify(f"    {escaped(advice)}")
    if others := _other_databases(source):
        listed = ", ".join(map(str, others))
        shell.notify(f"Other databases have keys too, and each needs its own import: {listed}.")
    shell.notify(where_clients_look(source.address.database, bucket))
    if dry_run:
        shell.notify("Dry run: nothing was written.")
