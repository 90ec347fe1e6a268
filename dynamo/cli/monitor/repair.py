"""`dynamo repair`: trigger, control and monitor anti-entropy and scrubbing."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.survey import (
    ACCEPT,
    Answers,
    Survey,
    ask_those,
    gone_keys,
    keys_lost,
    survey,
)
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import BUCKET, Shell, command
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

if TYPE_CHECKING:
    from dynamo.cli.common.progress import ProgressDisplay

WAIT_S = 600.0
POLL_S, NUDGE_S = 0.2, 1.0
READY_S = 10.0
CONFIRM_S = 0.3  # shorter differences are writes in flight
SHOWN_MAX = 8
NO_ROWS = "0" * 16

VERBS = ("status", "pause", "resume", "accept")
MIB = 1 << 20
# IN SYNC is the age of the oldest successful comparison; DIFFER counts the keys that differed.
# PULLED and PUSHED count rows moved by anti-entropy. The last three columns describe the scrub.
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
Roots = dict[int, list[str | None]]  # partition -> each replica's Merkle root, or None


class PartitionRange(show.ParamType):
    """A partition number or range: 17, or 0..63."""

    name = "arcs"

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
    dynamo repair --read         scrub every row first
    dynamo repair status
    dynamo repair pause          until: dynamo repair resume
    dynamo repair resume --rate 2
    dynamo repair accept         acknowledge that lost keys are unrecoverable
    """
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
@BUCKET
@click.option("--read", is_flag=True, help="First read every row from disk to detect corruption.")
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
    read: bool,
    rate: float | None,
    dry_run: bool,
) -> int:
    """Run anti-entropy now and wait for the replicas to converge.

    Anti-entropy also runs continuously in the background; this command starts a round immediately.
    Exits with 5 if replicas still differ afterwards, or if a key has no intact replica.
    """
    options = {
        "--range": partition_ids,
        "--node": node,
        "--bucket": bucket,
        "--read": read,
        "--rate": rate,
        "--dry-run": dry_run,
    }
    _refuse_idle(verb, options)
    found = survey(shell.connection)
    if verb == "status":
        return _status(shell, found)
    chosen = _chosen(found, partition_ids, node)
    if dry_run:
        return _dry_run(shell, found, chosen)
    if rate is not None:
        _tell_nodes(shell, found, {"do": "rate", "bytes_per_s": round(rate * MIB)})
    if verb:
        return _accept(shell, found) if verb == "accept" else _turn(shell, found, verb)
    return _repair(shell, found, chosen, bucket, read)


def _refuse_idle(verb: str | None, options: dict[str, Any]) -> None:
    """Reject options that would have no effect in this mode."""
    if verb:
        beside, used = f"repair {verb}", ["--rate"] if verb == "resume" else []
    elif options["--dry-run"]:
        beside, used = "--dry-run", ["--dry-run", "--range", "--node"]
    else:
        return
    idle = [name for name, value in options.items() if value and name not in used]
    if idle:
        raise click.UsageError(f"{join_words(idle)} cannot be used with {beside}")


def _chosen(found: Survey, partition_ids: range | None, node: str | None) -> list[int]:
    owners = found.ring.owners
    if node is not None and node not in found.ring.nodes:
        raise Refused(f"there is no member {node!r}; members: {join_words(found.ring.nodes)}")
    if partition_ids is not None and partition_ids[-1] >= len(owners):
        raise Refused(
            f"there is no partition {partition_ids[-1]}: "
            f"this ring has partitions 0..{len(owners) - 1}"
        )
    return [
        partition
        for partition in partition_ids or range(len(owners))
        if node is None or node in owners[partition]
    ]


# --- comparing ------------------------------------------------------------------------------------


def _roots(shell: Shell, found: Survey, partition_ids: list[int]) -> Roots:
    """Fetch the Merkle roots of these partitions from their replicas."""
    answers = ask_those(shell.connection, found, reports.ROOTS)

    def said(name: str, partition: int) -> str | None:
        answer = answers.get(name)
        if answer is None or partition in answer["unknown"]:
            return None
        return str(answer["roots"].get(str(partition), NO_ROWS))

    return {
        partition: [said(name, partition) for name in found.ring.owners[partition]]
        for partition in partition_ids
    }


def _unequal(roots: Roots) -> list[int]:
    return [partition for partition, said in roots.items() if None in said or len(set(said)) > 1]


def _dry_run(shell: Shell, found: Survey, partition_ids: list[int]) -> int:
    differing = _unequal(_roots(shell, found, partition_ids))
    if differing:
        time.sleep(CONFIRM_S)
        differing = _unequal(_roots(shell, found, differing))
    if shell.json:
        shell.emit({"arcs": len(partition_ids), "differing": differing, "silent": found.silent})
    elif differing:
        shell.print(
            show.text(
                (
                    f"{plural(len(differing), 'partition differs', 'partitions differ')}",
                    "bold yellow",
                ),
                f" out of {len(partition_ids):,}: {_named(found, differing)}.",
            )
        )
        shell.say(f"\nNext: {suggest.command('repair')}")
    else:
        shell.print(f"All {len(partition_ids):,} partitions are in sync on all replicas.")
    return exits.UNHEALTHY if differing else exits.OK


def _named(found: Survey, partition_ids: list[int]) -> str:
    named = [
        f"{partition} ({', '.join(found.ring.owners[partition])})"
        for partition in partition_ids[:SHOWN_MAX]
    ]
    more = len(partition_ids) - SHOWN_MAX
    return ", ".join(named) + (f" and {more:,} more" if more > 0 else "")


def _repair(
    shell: Shell, found: Survey, partition_ids: list[int], bucket: str | None, read: bool
) -> int:
    began = time.monotonic()
    before = _brought(found.answers)
    if read:  # scrub first, so that anti-entropy repairs what it finds
        _read_all(shell, found)
    ask_those(shell.connection, found, reports.EXCHANGE)
    left: list[int] = []
    if bucket is not None:
        shell.connection.client(timeout=None).wait_converged(shell.timeout or WAIT_S, bucket=bucket)
    else:
        with shell.progress(len(partition_ids), "partitions") as progress:
            left = _await_equal(shell, found, partition_ids, progress)
    after = _await_ready(shell)
    lost, gone = lost_keys(ask_those(shell.connection, after, reports.REPAIR)), _all_gone(after)
    told = {
        "arcs": len(partition_ids),
        "differing": [partition for partition in left if not _misses(found, partition)],
        "unknown": [partition for partition in left if _misses(found, partition)],
        "rows_brought": max(0, _brought(after.answers) - before),
        "took_s": round(time.monotonic() - began, 3),
        "lost": [_key_json(full) for full in lost],
        "gone": gone,
        "silent": after.silent,
    }
    if shell.json:
        shell.emit(told)
    else:
        _tell(shell, found, told, bucket)
        _tell_lost(shell, lost)
        _tell_gone(shell, gone)
    return exits.UNHEALTHY if left or lost or gone else exits.OK


def _tell(shell: Shell, found: Survey, told: dict[str, Any], bucket: str | None) -> None:
    equal = told["arcs"] - len(told["differing"]) - len(told["unknown"])
    what = plural(equal, "partition is", "partitions are")
    if bucket is not None:
        what = f"Bucket {escaped(bucket)} is"
    rows = plural(told["rows_brought"], "row was", "rows were")
    shell.print(
        f"{what} in sync on all replicas; {rows} transferred in {duration_text(told['took_s'])}."
    )
    if differing := told["differing"]:
        shell.print(show.text(("DIFFERENT", "bold yellow"), f": {_named(found, differing)}."))
    if unknown := told["unknown"]:
        subject = plural(len(unknown), "partition has a replica", "partitions have a replica")
        why = f": {subject} that is not responding ({join_words(found.silent)})."
        shell.print(show.text(("NOT COMPARED", "bold yellow"), why))


def _misses(found: Survey, partition: int) -> bool:
    """Whether the partition cannot be compared because a replica is not responding."""
    return any(name in found.silent for name in found.ring.owners[partition])


def _await_ready(shell: Shell) -> Survey:
    """Survey the nodes once they have synced. Data still missing then has no replica."""
    found = survey(shell.connection)

    def look() -> bool:
        nonlocal found
        found = survey(shell.connection)
        return all(answer["ready"] for answer in found.answers.values())

    _until(READY_S, look)
    return found


def _brought(answers: Answers) -> int:
    """Count the rows transferred by anti-entropy since startup."""
    kinds = ("exchange_pulled", "exchange_pushed")
    return sum(answer["stats"].get(kind, 0) for answer in answers.values() for kind in kinds)


def _until(seconds: float, look: Callable[[], bool]) -> bool:
    """Poll until `look` returns true. Returns False on timeout."""
    deadline = time.monotonic() + seconds
    while not look():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True


def _await_equal(
    shell: Shell, found: Survey, partition_ids: list[int], progress: ProgressDisplay
) -> list[int]:
    """Wait for the partitions to sync, and return those that did not."""
    left = list(partition_ids)
    nudged = time.monotonic()

    def look() -> bool:
        nonlocal left, nudged
        if time.monotonic() - nudged >= NUDGE_S:
            nudged = time.monotonic()
            ask_those(shell.connection, found, reports.EXCHANGE)
        now = _unequal(_roots(shell, found, left))
        progress.advance(len(left) - len(now))
        left = now
        # Without the owners that do not answer there is nothing to wait for.
        return all(_misses(found, partition) for partition in left)

    _until(shell.timeout or WAIT_S, look)
    return left


def _read_all(shell: Shell, found: Survey) -> None:
    """Have every node read all its rows, and wait for that."""
    total = sum(answer["keys"] for answer in found.answers.values())
    _tell_nodes(shell, found, {"do": "read"})
    with shell.progress(None, f"rows read, of about {total:,}") as progress:

        def look() -> bool:
            answers = ask_those(shell.connection, found, reports.REPAIR)
            done = sum(answer["scrub"]["read"] for answer in answers.values())
            progress.advance(max(0, done - before - progress.done))
            return not any(answer["scrub"]["hurried"] for answer in answers.values())

        before = sum(answer["stats"].get("rows_scrubbed", 0) for answer in found.answers.values())
        if not _until(shell.timeout or WAIT_S, look):
            raise Unfinished(
                "the scrub did not finish in time and continues in the background",
                hint=f"See {suggest.command('repair status')}",
            )


# --- reporting ------------------------------------------------------------------------------------


def lost_keys(replies: dict[str, reports.Repair]) -> list[bytes]:
    """Return the quarantined full keys that no replica has been able to repair."""
    found = {bytes.fromhex(key) for report in replies.values() for key in report.get("lost", ())}
    return sorted(found)


def _key_json(full: bytes) -> dict[str, Any]:

    bucket, key = groups.split(full).bucket, (shown_group(full), shown_key(full))
    return {"bucket": bucket.decode(errors="replace"), **entry_json(*key)}


def _tell_lost(shell: Shell, lost: list[bytes]) -> None:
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


def _all_gone(found: Survey) -> dict[str, reports.Loss]:
    """Node -> keys that are gone with its disk."""
    gone = {name: gone_keys(answer) for name, answer in found.answers.items()}
    return {name: gap for name, gap in gone.items() if gap is not None}


def _tell_gone(shell: Shell, gone: dict[str, reports.Loss]) -> None:
    for name, gap in gone.items():
        text = f": {keys_lost(gap)}, which the disk of {name} has lost. No other node has them"
        shell.print(show.text(("LOST", "bold red"), f"{text}: {suggest.from_node(ACCEPT)}."))


def _accept(shell: Shell, found: Survey) -> int:
    """Acknowledge permanent data loss, which clears its finding."""
    gone = _all_gone(found)
    done = _tell_nodes(shell, found, {"do": "accept"}, gone)
    missing = [name for name in gone if name not in done]
    if shell.json:
        shell.emit({"accepted": {name: gone[name] for name in done}, "missing": missing})
    elif not gone:
        shell.print("No responding node has permanently lost keys.")
    else:
        for name in done:
            shell.print(f"Accepted the loss of {keys_lost(gone[name])} on {name}.")
        if missing:
            shell.print(f"Not confirmed by {join_words(missing)}.")
    return exits.UNHEALTHY if missing else exits.OK


def _tell_nodes(
    shell: Shell, found: Survey, what: dict[str, Any], names: Iterable[str] | None = None
) -> list[str]:
    """Send a repair command to `names`, or all responding nodes; return those that confirm."""
    done = []
    for name in found.answers if names is None else names:
        answer = shell.connection.transport.change(
            found.ring.nodes[name], "repair", what, shell.connection.query_timeout
        )
        if answer is not None and answer[0]:
            done.append(name)
    return done


def _turn(shell: Shell, found: Survey, verb: str) -> int:
    """Pause or resume background repair on all nodes."""
    done = _tell_nodes(shell, found, {"do": verb})
    missing = [name for name in found.ring.nodes if name not in done]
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


def _status(shell: Shell, found: Survey) -> int:
    replies = ask_those(shell.connection, found, reports.REPAIR)
    lost, gone = lost_keys(replies), _all_gone(found)
    if shell.json:
        shell.emit(
            {
                "nodes": list(replies.values()),
                "silent": found.silent,
                "lost": [_key_json(full) for full in lost],
                "gone": gone,
            }
        )
        return exits.UNHEALTHY if lost or gone else exits.OK
    rows = [_row(name, replies.get(name), found) for name in found.ring.nodes]
    shell.print(show.table(COLUMNS, rows, spare=("BYTES", "PUSHED", "PULLED", "LAST PASS")))
    shell.print()
    if not lost and not gone:
        shell.print("Every key checked so far has an intact replica.")
    _tell_lost(shell, lost)
    _tell_gone(shell, gone)
    return exits.UNHEALTHY if lost or gone else exits.OK


def _row(name: str, report: reports.Repair | None, found: Survey) -> tuple[Any, ...]:
    if report is None:
        return (name, show.text(("no response", "red")), *("–" for _ in COLUMNS[2:]))
    scrub, keys = report["scrub"], found.answers[name]["keys"]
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
