"""`dynamo quarantine`: export, restore or purge quarantined keys."""

from __future__ import annotations

import sys
from base64 import b64decode

import click

from dynamo.admin import suggest
from dynamo.admin.quarantine import (
    OLD_RELEASE,
    KeyHolder,
    find_holders,
    release_keys,
    rows_by_key,
    wait_until_compared,
)
from dynamo.admin.survey import collect_survey
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, alias, command
from dynamo.client.formatting import plural


@command(
    examples="""
    dynamo quarantine > kept.jsonl     export the keys, one per line
    dynamo import kept.jsonl           import them as siblings
    dynamo quarantine --restore        or restore them with their original versions
    dynamo quarantine --purge          or purge them
    dynamo quarantine --all > all.jsonl      include the outdated keys of removed nodes
    dynamo quarantine --url dynamo://10.0.0.9:7001 > taken.jsonl
    """
)
@click.option("--restore", "--offer", is_flag=True, help="Return the quarantined keys to the ring.")
@click.option("--purge", "--forget", is_flag=True, help="Delete the quarantined keys permanently.")
@click.option("--node", metavar="NODE", default="", help="Act only on keys held by NODE.")
@click.option(
    "--all",
    "outdated",
    is_flag=True,
    help="Include a removed node's older keys, which the ring has deleted or lost.",
)
def quarantine(shell: Shell, restore: bool, purge: bool, node: str, outdated: bool = False) -> int:
    """Export, restore or purge quarantined keys.

    A removed node quarantines its data, and offers those of its last writes that the ring lacks. A
    node with an old disk quarantines values that predate a tombstone purge. Some of these keys may
    have been deleted since; restoring them keeps newer values. A duplicate process that has given
    up its node name also keeps the writes that only it accepted. `dynamo status` reports all three.
    For corrupt keys, see `dynamo repair status` instead.

    By default, prints each key as a line of JSON for `dynamo import`. Exits with 4 if no keys are
    quarantined, which is the normal state.
    """
    if restore and purge:
        raise click.UsageError("--restore cannot be used with --purge")
    survey = collect_survey(shell.connection)
    holders = [one for one in find_holders(shell.connection, survey) if node in ("", one.name)]
    with shell.progress_callback() as progress:
        for holder in holders:
            wait_until_compared(shell.connection, holder, progress)
    if restore or purge:
        return _release(shell, holders, "offer" if restore else "forget", outdated)
    return _export(shell, holders, survey.ring.partitions, outdated)


aside = alias(quarantine, "aside", "quarantine")


def _export(shell: Shell, holders: list[KeyHolder], partitions: int, outdated: bool) -> int:
    from dynamo.bulk.records import format_line

    keys = deletes = 0
    for rows in rows_by_key(shell.connection, holders, partitions, outdated):
        deletes += any(row["deleted"] for row in rows)
        ends_ms = {b64decode(payload): end for row in rows for payload, end in row["values"]}
        if ends_ms:
            keys += 1
            full = bytes.fromhex(rows[0]["key"])
            sys.stdout.buffer.write(format_line(full, list(ends_ms), b"", list(ends_ms.values())))
    sys.stdout.buffer.flush()
    if not keys and not deletes:
        shell.notify("No keys are quarantined.")
        return exits.ABSENT
    also = f"; skipped the tombstones of {plural(deletes, 'key')}" if deletes else ""
    shell.notify(f"{plural(keys, 'key')}{also}. Some may have been deleted since.")
    return exits.OK


def _release(shell: Shell, holders: list[KeyHolder], action: str, outdated: bool) -> int:
    """Tell each holder to restore or purge its keys, and report the counts."""
    done: dict[str, int] = {}
    # A node of an earlier release cannot restore its keys, which must not hold back the others.
    for holder in sorted(holders, key=lambda holder: holder.removal_state == OLD_RELEASE):
        if holder.is_duplicate:
            shell.notify(
                f"{holder.name} at {holder.address} is a duplicate process and can only "
                "export its keys: "
                f"{suggest.command('quarantine', url=f'dynamo://{holder.address}')} > taken.jsonl"
            )
            continue
        with shell.progress_callback() as progress:
            keys = release_keys(shell.connection, holder, action, outdated, progress)
        if keys or not holder.removal_state:
            done[holder.name] = done.get(holder.name, 0) + keys
        if holder.name in done and not shell.json:
            restored = "restored" if holder.removal_state else "queued for handoff to the ring"
            how = restored if action == "offer" else "purged"
            shell.print(f"{holder.name}: {plural(keys, 'key')} {how}.")
    if shell.json:
        shell.emit({"done": action, "keys": done})
    elif not done:
        shell.notify("No keys are quarantined.")
    return exits.OK if done else exits.ABSENT
