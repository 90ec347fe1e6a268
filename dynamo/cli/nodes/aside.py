"""`dynamo aside`: export, restore or purge keys that nodes hold for operator review."""

from __future__ import annotations

import sys
from base64 import b64decode

import click

from dynamo.admin import suggest
from dynamo.admin.quarantine import KeyHolder, find_holders, release_keys, rows_by_key
from dynamo.admin.survey import collect_survey
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import plural


@command(
    examples="""
    dynamo aside > kept.jsonl          export the keys, one per line
    dynamo import kept.jsonl           import them as siblings
    dynamo aside --offer               or restore them with their original versions
    dynamo aside --forget              or purge them
    dynamo aside --url dynamo://10.0.0.9:7001 > taken.jsonl
    """
)
@click.option("--offer", is_flag=True, help="Return the held keys to the ring.")
@click.option("--forget", is_flag=True, help="Purge the held keys permanently.")
@click.option("--node", metavar="NODE", default="", help="Act only on keys held by NODE.")
def aside(shell: Shell, offer: bool, forget: bool, node: str) -> int:
    """Export, restore or purge keys that nodes have set aside for operator review.

    A node that missed a tombstone purge, because it was removed or has an old disk, sets aside
    values that may have been deleted. A duplicate process that has given up its node name also
    keeps the writes that only it accepted. `dynamo status` reports both cases.

    By default, prints each key as a line of JSON for `dynamo import`. Exits with 4 if there are no
    such keys.
    """
    if offer and forget:
        raise click.UsageError("--offer cannot be used with --forget")
    survey = collect_survey(shell.connection)
    holders = [one for one in find_holders(shell.connection, survey) if node in ("", one.name)]
    if offer or forget:
        return _release(shell, holders, "offer" if offer else "forget")
    return _export(shell, holders, survey.ring.partitions)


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
        shell.notify("No keys are set aside.")
        return exits.ABSENT
    also = f"; skipped the tombstones of {plural(deletes, 'key')}" if deletes else ""
    shell.notify(f"{plural(keys, 'key')}{also}.")
    return exits.OK


def _release(shell: Shell, holders: list[KeyHolder], action: str) -> int:
    """Tell each holder to offer or purge its keys, and report the counts."""
    done: dict[str, int] = {}
    for holder in holders:
        if holder.is_duplicate:
            shell.notify(
                f"{holder.name} at {holder.address} is a duplicate process and can only "
                "export its keys: "
                f"{suggest.command('aside', url=f'dynamo://{holder.address}')} > taken.jsonl"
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
        shell.notify("No keys are set aside.")
    return exits.OK if done else exits.ABSENT
