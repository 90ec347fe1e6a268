"""`dynamo repair`: trigger, control and monitor anti-entropy and scrubbing."""

from __future__ import annotations

from typing import Any

import click

from dynamo.admin import suggest
from dynamo.admin.repair import (
    REPAIR_S,
    RepairOutcome,
    accept_losses,
    corrupt_keys,
    differing_partitions,
    healing_partitions,
    permanent_losses,
    run_repair,
    select_partitions,
    send_repair_command,
    serve_unsynced,
)
from dynamo.admin.survey import (
    LOSS_FIX,
    Survey,
    collect_survey,
    describe_loss,
    query_responding,
)
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import (
    duration_text,
    entry_json,
    entry_text,
    escaped,
    join_words,
    plural,
    size_text,
)
from dynamo.client.protocol.outcomes import shown_group, shown_key
from dynamo.core.base import groups, reports

SHOWN_MAX = 8

VERBS = ("status", "pause", "resume", "accept", "serve-unsynced")
MIB = 1 << 20
COLUMNS = (
    "NODE",
    "STATE",
    "IN SYNC",
    ">DIFFER",
    ">PULLED",
    ">PUSHED",
    ">BYTES",
    ">ROWS READ",
    "LAST PASS",
    ">CORRUPT",
)


class PartitionRange(show.ParamType):
    """A partition number or range: 17, or 0..63."""

    name = "partitions"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> range:
        if isinstance(value, range):
            return value
        first, dots, last = str(value).partition("..")
        last = last if dots else first
        if not (first.isdecimal() and last.isdecimal()) or int(first) > int(last):
            self.fail(
                f"{value!r} is not a partition range: use a value such as 17 or 0..63", param, ctx
            )
        return range(int(first), int(last) + 1)


@command(
    examples="""
    dynamo repair                sync all replicas and wait until they match
    dynamo repair --dry-run      list the partitions that differ
    dynamo repair --node n2      only the partitions of n2
    dynamo repair --scrub        scrub every row first
    dynamo repair status
    dynamo repair pause          until: dynamo repair resume
    dynamo repair resume --rate 2
    dynamo repair accept         acknowledge that lost keys are unrecoverable
    """,
    common_help={"timeout": "How long to wait for the scrub, and for the sync. Default: 10m."},
)
@click.argument("verb", metavar=f"[{'|'.join(VERBS)}]", type=click.Choice(VERBS), required=False)
@click.option(
    "--range",
    "partition_ids",
    type=PartitionRange(),
    metavar="A..B",
    help="Repair only these partitions.",
)
@click.option("--node", metavar="NODE", help="Repair only the partitions of NODE.")
@click.option("-b", "--bucket", metavar="NAME", help="Wait only for this bucket. Default: all.")
@click.option("--scrub", is_flag=True, help="First read every row from disk to detect corruption.")
@click.option(
    "--rate",
    type=click.FloatRange(0.001),
    metavar="MIB",
    help="Limit repair traffic to this many MiB/s per node, until the node restarts.",
)
@click.option(
    "--dry-run", is_flag=True, help="List the partitions that differ without repairing them."
)
def repair(
    shell: Shell,
    verb: str | None,
    partition_ids: range | None,
    node: str | None,
    bucket: str | None,
    scrub: bool,
    rate: float | None,
    dry_run: bool,
) -> int:
    """Run anti-entropy now and wait for the replicas to converge.

    Anti-entropy also runs continuously in the background; this command starts a round immediately.
    Exits with 5 if replicas still differ afterwards, or if a key has no intact replica.

    `repair pause` stops background repair on every node until `repair resume` or a restart. `repair
    accept` acknowledges that keys lost from every replica are unrecoverable, which clears that
    finding. Reads of the lost ranges then stop failing, and return what is left: a key can be
    missing, or have a value that was replaced or deleted.

    `repair serve-unsynced` resumes reads in a site whose nodes lost power with `durability =
    "interval"` and cannot reach another site to sync. Reads can then miss the writes of the last
    interval before that. It lasts until a node has synced or restarts, and nodes that started
    with an empty disk refuse it. It does not apply to a partition whose rows are in quarantine.
    Exits with 5 if some keys remain unreadable.

    `repair status` lists corrupt and lost keys, and each node's progress. IN SYNC is the age of its
    oldest successful sync, and DIFFER counts the keys that differed. PULLED, PUSHED and BYTES count
    what anti-entropy transferred. ROWS READ, LAST PASS and CORRUPT describe the scrub.
    """
    options = {
        "--range": partition_ids,
        "--node": node,
        "--bucket": bucket,
        "--scrub": scrub,
        "--rate": rate,
        "--dry-run": dry_run,
    }
    _reject_unused_options(verb, options)
    survey = collect_survey(shell.connection)
    if verb == "status":
        return _status(shell, survey)
    selected = select_partitions(survey, partition_ids, node)
    if dry_run:
        return _dry_run(shell, survey, selected)
    if rate is not None:
        send_repair_command(
            shell.connection, survey, {"do": "rate", "bytes_per_s": round(rate * MIB)}
        )
    if verb == "serve-unsynced":
        return _serve_unsynced(shell, survey)
    if verb:
        return _accept(shell) if verb == "accept" else _pause_or_resume(shell, survey, verb)
    return _repair(shell, survey, selected, bucket, scrub)


def _reject_unused_options(verb: str | None, options: dict[str, Any]) -> None:
    """Reject options that would have no effect in this mode."""
    if verb:
        beside, used = f"repair {verb}", ["--rate"] if verb == "resume" else []
    elif options["--dry-run"]:
        beside, used = "--dry-run", ["--dry-run", "--range", "--node"]
    else:
        return
    unused = [name for name, value in options.items() if value and name not in used]
    if unused:
        raise click.UsageError(f"{join_words(unused)} cannot be used with {beside}")


# --- comparing ------------------------------------------------------------------------------------


def _dry_run(shell: Shell, survey: Survey, partition_ids: list[int]) -> int:
    differing = differing_partitions(shell.connection, survey, partition_ids)
    if shell.json:
        shell.emit({"arcs": len(partition_ids), "differing": differing, "silent": survey.silent})
    elif differing:
        shell.print(
            show.text(
                (
                    f"{plural(len(differing), 'partition differs', 'partitions differ')}",
                    "bold yellow",
                ),
                f" out of {len(partition_ids):,}: {_partitions_text(survey, differing)}.",
            )
        )
        shell.notify(f"\nNext: {suggest.command('repair')}")
    else:
        shell.print(f"All {len(partition_ids):,} partitions are in sync on all replicas.")
    return exits.UNHEALTHY if differing else exits.OK


def _partitions_text(survey: Survey, partition_ids: list[int]) -> str:
    named = [
        f"{partition} ({', '.join(survey.ring.owners[partition])})"
        for partition in partition_ids[:SHOWN_MAX]
    ]
    more = len(partition_ids) - SHOWN_MAX
    return ", ".join(named) + (f" and {more:,} more" if more > 0 else "")


def _repair(
    shell: Shell, survey: Survey, partition_ids: list[int], bucket: str | None, scrub: bool
) -> int:
    with shell.progress_callback() as progress:
        outcome = run_repair(
            shell.connection,
            survey,
            partition_ids,
            bucket=bucket,
            scrub=scrub,
            timeout=shell.timeout or REPAIR_S,
            progress=progress,
        )
    if shell.json:
        shell.emit(
            {
                "arcs": len(partition_ids),
                "differing": outcome.differing,
                "unknown": outcome.not_compared,
                "rows_brought": outcome.rows_transferred,
                "took_s": round(outcome.took_s, 3),
                "lost": [_key_json(full) for full in outcome.corrupt_keys],
                "gone": outcome.losses,
                "silent": outcome.unresponsive,
            }
        )
    else:
        _print_outcome(shell, survey, len(partition_ids), outcome, bucket)
        _print_corrupt(shell, outcome.corrupt_keys)
        _print_losses(shell, outcome.losses)
    return exits.OK if outcome.ok else exits.UNHEALTHY


def _print_outcome(
    shell: Shell, survey: Survey, partitions: int, outcome: RepairOutcome, bucket: str | None
) -> None:
    equal = partitions - len(outcome.differing) - len(outcome.not_compared)
    what = plural(equal, "partition is", "partitions are")
    if bucket is not None:
        what = f"Bucket {escaped(bucket)} is"
    rows = plural(outcome.rows_transferred, "row was", "rows were")
    shell.print(
        f"{what} in sync on all replicas; {rows} transferred in {duration_text(outcome.took_s)}."
    )
    if differing := outcome.differing:
        shell.print(
            show.text(("DIFFERENT", "bold yellow"), f": {_partitions_text(survey, differing)}.")
        )
    if unknown := outcome.not_compared:
        subject = plural(len(unknown), "partition has a replica", "partitions have a replica")
        why = f": {subject} that is not responding ({join_words(survey.silent)})."
        shell.print(show.text(("NOT CHECKED", "bold yellow"), why))


# --- reporting ------------------------------------------------------------------------------------


def _key_json(full: bytes) -> dict[str, Any]:
    bucket, key = groups.split(full).bucket, (shown_group(full), shown_key(full))
    return {"bucket": bucket.decode(errors="replace"), **entry_json(*key)}


def _print_corrupt(shell: Shell, lost: list[bytes]) -> None:
    if not lost:
        return

    def named(full: bytes) -> str:
        bucket, key = groups.split(full).bucket, (shown_group(full), shown_key(full))
        return f"{entry_text(*key)} in {escaped(bucket.decode(errors='replace'))}"

    some = "; ".join(named(full) for full in lost[:SHOWN_MAX])
    more = f"; and {len(lost) - SHOWN_MAX:,} more: see --json" if len(lost) > SHOWN_MAX else ""
    text = (
        f": {plural(len(lost), 'key')} not intact on any responding replica: {some}{more}. "
        "Reads of such a key fail until it is written again."
    )
    shell.print(show.text(("CORRUPT", "bold red"), text))


def _print_losses(shell: Shell, gone: dict[str, reports.Loss]) -> None:
    for name, loss in gone.items():
        text = f": {describe_loss(loss)}, which the disk of {name} has lost. No other node has them"
        shell.print(show.text(("LOST", "bold red"), f"{text}: {suggest.from_node(LOSS_FIX)}."))


def _accept(shell: Shell) -> int:
    """Accept permanent data loss, which clears its finding and ends the errors of reads."""
    result = accept_losses(shell.connection)
    if shell.json:
        shell.emit({"accepted": result.accepted, "missing": result.unconfirmed})
    else:
        for name, loss in result.accepted.items():
            shell.print(f"Accepted the loss of {describe_loss(loss)} on {name}.")
        if result.problem:
            shell.print(f"{result.problem}.")
        elif not result.accepted:
            shell.print("No responding node has permanently lost keys.")
    return exits.UNHEALTHY if result.problem else exits.OK


def _serve_unsynced(shell: Shell, survey: Survey) -> int:
    done, missing = serve_unsynced(shell.connection, survey)
    if shell.json:
        shell.emit({"serving": done, "missing": missing})
    elif not done and not missing:
        shell.print("No reads are waiting for replicas to sync.")
    else:
        if done:
            shell.print(f"Reads now count {join_words(done)}, which may lack the latest writes.")
        if missing:
            shell.print(
                f"Reads still wait for {join_words(missing)}. A node cannot serve unsynced data if "
                "it started empty, or has yet to sync with a node of its own site."
            )
    return exits.UNHEALTHY if missing else exits.OK


def _pause_or_resume(shell: Shell, survey: Survey, verb: str) -> int:
    """Pause or resume background repair on all nodes."""
    done = send_repair_command(shell.connection, survey, {"do": verb})
    missing = [name for name in survey.ring.nodes if name not in done]
    if shell.json:
        shell.emit({"nodes": done, "missing": missing, "paused": verb == "pause"})
    else:
        how = "paused" if verb == "pause" else "resumed"
        shell.print(
            f"{join_words(done)} {how} background repair. Restarting a node clears its pause."
        )
        if missing:
            shell.print(f"Not confirmed by {join_words(missing)}.")
    return exits.UNHEALTHY if missing else exits.OK


def _status(shell: Shell, survey: Survey) -> int:
    replies = query_responding(shell.connection, survey, reports.REPAIR)
    lost, gone = corrupt_keys(replies), permanent_losses(survey)
    if shell.json:
        shell.emit(
            {
                "nodes": list(replies.values()),
                "silent": survey.silent,
                "lost": [_key_json(full) for full in lost],
                "gone": gone,
            }
        )
        return exits.UNHEALTHY if lost or gone else exits.OK
    rows = [_row(name, replies.get(name), survey) for name in survey.ring.nodes]
    shell.print(show.table(COLUMNS, rows, spare=("BYTES", "PUSHED", "PULLED", "LAST PASS")))
    shell.print()
    if healing := healing_partitions(survey):
        shell.print(
            f"The repair of lost rows in {plural(len(healing), 'partition')} has not ended."
        )
    elif not lost and not gone:
        shell.print("Every key checked so far has an intact replica.")
    _print_corrupt(shell, lost)
    _print_losses(shell, gone)
    return exits.UNHEALTHY if lost or gone else exits.OK


def _row(name: str, report: reports.Repair | None, survey: Survey) -> tuple[Any, ...]:
    if report is None:
        return (name, show.text(("no response", "red")), *("–" for _ in COLUMNS[2:]))
    scrub, keys = report["scrub"], survey.replies[name]["keys"]
    state = "paused" if report["paused"] else "scrubbing" if scrub["hurried"] else "on"
    share = f" ({min(100, 100 * scrub['rows'] // keys)} %)" if keys else ""
    return (
        name,
        show.text((state, "yellow" if report["paused"] else "")),
        f"{duration_text(report['oldest_ms'] / 1000)} ago",
        f"{sum(keys_differed for _, _, _, keys_differed, _ in report['pairs']):,}",
        f"{report['pulled']:,}",
        f"{report['pushed']:,}",
        size_text(report["bytes"]),
        f"{scrub['rows']:,}{share}",
        f"{duration_text(scrub['ago_ms'] / 1000)} ago" if scrub["ago_ms"] >= 0 else "–",
        f"{scrub['found']:,}",
    )
