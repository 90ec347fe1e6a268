"""`dynamo quarantine`: export, restore or purge quarantined keys."""

from __future__ import annotations

import sys
from base64 import b64decode

import click

from dynamo.admin import suggest
from dynamo.admin.quarantine import KeyHolder, find_holders, release_keys, rows_by_key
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
    dynamo quarantine --url dynamo://10.0.0.9:7001 > taken.jsonl
    """
)
@click.option("--restore", "--offer", is_flag=True, help="Return the quarantined keys to the ring.")
@click.option("--purge", "--forget", is_flag=True, help="Delete the quarantined keys permanently.")
@click.option("--node", metavar="NODE", default="", help="Act only on keys held by NODE.")
def quarantine(shell: Shell, restore: bool, purge: bool, node: str) -> int:
    """Export, restore or purge quarantined keys.

    A node that missed a tombstone purge, because it was removed or has an old disk, quarantines
    values that may have been deleted. A duplicate process that has given up its node name also
    keeps the writes that only it accepted. `dynamo status` reports both cases. For corrupt keys,
    see `dynamo repair status` instead.

    By default, prints each key as a line of JSON for `dynamo import`. Exits with 4 if no keys are
    quarantined, which is the normal state.
    """
    if restore and purge:
        raise click.UsageError("--restore cannot be used with --purge")
    survey = collect_survey(shell.connection)
    holders = [one for one in find_holders(shell.connection, survey) if node in ("", one.name)]
    if restore or purge:
        return _release(shell, holders, "offer" if restore else "forget")
    return _export(shell, holders, survey.ring.partitions)


aside = alias(quarantine, "aside", "quarantine")


def _export(shell: Shell, holders: list[KeyHolder], partitions: int) -> int:
    from dynamo.bulk.records import format_line

    keys = deletes = 0
    for rows in rows_by_key(shell.connection, holders, partitions):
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
    shell.notify(f"{plural(keys, 'key')}{also}.")
    return exits.OK


def _release(shell: Shell, holders: list[KeyHolder], action: str) -> int:
    """Tell each holder to restore or purge its keys, and report the counts."""
    done: dict[str, int] = {}
    for holder in holders:
        if holder.is_duplicate:
            shell.notify(
                f"{holder.name} at {holder.address} is a duplicate process and can only "
                "export its keys: "
                f"{suggest.command('quarantine', url=f'dynamo://{holder.address}')} > taken.jsonl"
            )
            continue
        done[holder.name] = done.get(holder.name, 0) + release_keys(
            shell.connection, holder, action
        )
    if shell.json:
        shell.emit({"done": action, "keys": done})
    elif done:
        how = "queued for handoff to the ring" if action == "offer" else "purged"
        for name, keys in done.items():
            shell.print(f"{name}: {plural(keys, 'key')} {how}.")
    else:
        shell.notify("No keys are quarantined.")
    return exits.OK if done else exits.ABSENT
