"""`dynamo quarantine`: export, restore or purge quarantined keys."""

from __future__ import annotations

from base64 import b64decode

import click

from dynamo.admin import suggest
from dynamo.admin.consequences import Risk
from dynamo.admin.errors import Refused
from dynamo.admin.quarantine import (
    KeyHolder,
    find_holders,
    find_unexamined,
    is_syncing,
    release_keys,
    rows_by_key,
    wait_until_compared,
)
from dynamo.admin.quarantine_advice import advise, describe_unexamined
from dynamo.admin.survey import Survey, collect_survey
from dynamo.cli.common import exits
from dynamo.cli.common.changing import YES
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import join_words, plural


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
@click.option(
    "--restore", is_flag=True, help="Return the keys to the ring, even if they were deleted."
)
@click.option("--purge", is_flag=True, help="Delete the quarantined keys permanently.")
@click.option("--node", metavar="NODE", default="", help="Act only on keys held by NODE.")
@click.option(
    "--all",
    "outdated",
    is_flag=True,
    help="Include a removed node's older keys, which the ring has deleted or lost.",
)
@click.option("--force", is_flag=True, help="With --purge, also act on members that are syncing.")
@YES
def quarantine(
    shell: Shell,
    restore: bool,
    purge: bool,
    node: str,
    outdated: bool = False,
    force: bool = False,
    yes: bool = False,
) -> int:
    """Export, restore or purge quarantined keys.

    A removed node quarantines its data, and offers those of its last writes that the ring lacks. A
    member with an outdated disk quarantines values that predate a tombstone purge; those that the
    other replicas lack were usually deleted. A duplicate process that has given up its node name
    also keeps the writes that only it accepted. `dynamo status` reports all three. For corrupt
    keys, see `dynamo repair status` instead.

    Restoring keeps newer values, but brings back keys that were deleted. Purging loses any write
    that only that node has, so export the keys first. While a member is syncing, its quarantine may
    hold the only copies of live keys, and --purge exits with 8.

    By default, prints each key as a line of JSON for `dynamo import`. Exits with 4 if it finds no
    quarantined keys, which is the normal state. It names the nodes that it cannot examine: members
    that are down, and removed nodes that are stopped or locked out. These do not change the exit
    code.
    """
    if restore and purge:
        raise click.UsageError("--restore cannot be used with --purge")
    if force and not purge:
        raise click.UsageError("--force requires --purge")
    survey = collect_survey(shell.connection)
    holders = [one for one in find_holders(shell.connection, survey) if node in ("", one.name)]
    unexamined = find_unexamined(shell.connection, survey, holders, node)
    if purge and not force:
        _check_synced(survey, holders)
    if purge and (removed := [x.name for x in holders if x.removal_state]):
        effect = f"this deletes the last copy of any write that only {join_words(removed)} had"
        shell.accept_risk(Risk(effect, "Only an earlier export of the quarantine can restore it"))
    with shell.progress_callback() as progress:
        for holder in holders:
            wait_until_compared(shell.connection, holder, progress)
    if restore or purge:
        action = "offer" if restore else "forget"
        counts = _release(shell, holders, action, outdated, force)
        has_keys = bool(counts)
        if shell.json:
            shell.emit({"done": action, "keys": counts, "unexamined": unexamined})
    else:
        has_keys = _export(shell, survey, holders, outdated)
        if shell.json and unexamined:
            shell.emit_summary({"unexamined": unexamined})
    if not has_keys:
        shell.notify(f"No keys are quarantined{' on the examined nodes' if unexamined else ''}.")
    for paragraph in describe_unexamined(unexamined):
        shell.notify(f"\n{paragraph}")
    return exits.OK if has_keys else exits.ABSENT


def _check_synced(survey: Survey, holders: list[KeyHolder]) -> None:
    """Refuse a purge while it is unknown which quarantined keys the other replicas have."""
    members = [x.name for x in holders if not x.removal_state and not x.is_duplicate]
    if names := [x for x in members if x in survey.replies and is_syncing(survey.replies[x])]:
        raise Refused(
            f"the quarantine of {join_words(names)} may hold the only copies of live keys until "
            "the replicas have synced: wait for that, or purge anyway with --force",
            then=suggest.command("repair"),
            code="not_ready",
        )


def _export(shell: Shell, survey: Survey, holders: list[KeyHolder], outdated: bool) -> bool:
    """Print the keys and the advice for each holder. Return whether there are any keys."""
    from dynamo.operations.bulk.records import format_line
    from dynamo.operations.bulk.streams import open_stdout

    keys = deletes = 0
    with open_stdout() as write:
        for rows in rows_by_key(shell.connection, holders, survey.ring.partitions, outdated):
            deletes += any(row["deleted"] for row in rows)
            ends_ms = {b64decode(payload): end for row in rows for payload, end in row["values"]}
            if ends_ms:
                keys += 1
                full = bytes.fromhex(rows[0]["key"])
                write(format_line(full, list(ends_ms), b"", list(ends_ms.values())))
    if not keys and not deletes:
        return False
    also = f"; skipped the tombstones of {plural(deletes, 'key')}" if deletes else ""
    shell.notify(f"{plural(keys, 'key')}{also}. Some may have been deleted since.")
    for holder in holders:
        if holder.name in survey.set_aside and not holder.is_duplicate:
            advice = advise(survey, holder.name)
            shell.notify(f"\n{holder.name}: {advice.reason}. {advice.choices}.")
    return True


def _release(
    shell: Shell, holders: list[KeyHolder], action: str, outdated: bool, force: bool
) -> dict[str, int]:
    """Tell each holder to restore or purge its keys. Print the counts, and return them by node."""
    done: dict[str, int] = {}
    for holder in holders:
        if holder.is_duplicate:
            shell.notify(
                f"{holder.name} at {holder.address} is a duplicate process and can only "
                "export its keys: "
                f"{suggest.command('quarantine', url=f'dynamo://{holder.address}')} > taken.jsonl"
            )
            continue
        with shell.progress_callback() as progress:
            keys = release_keys(shell.connection, holder, action, outdated, progress, force)
        if keys:
            done[holder.name] = done.get(holder.name, 0) + keys
        if keys and not shell.json:
            restored = "restored" if holder.removal_state else "queued for handoff to the ring"
            how = restored if action == "offer" else "purged"
            shell.print(f"{holder.name}: {plural(keys, 'key')} {how}.")
    return done
