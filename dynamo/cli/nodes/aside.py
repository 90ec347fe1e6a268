"""`dynamo aside`: export, restore or purge keys that nodes hold for operator review.

Several nodes may hold the same key. Rows arrive in ring order and are merged as a stream, with only
one page per node in memory.
"""

from __future__ import annotations

import heapq
import sys
from base64 import b64decode
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.admin.survey import Survey, survey
from dynamo.cli.common import exits
from dynamo.cli.common.changing import Contact, change
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import plural
from dynamo.core.base import reports
from dynamo.core.cluster.ring import storage_key
from dynamo.net.addresses import Address


class Holder(NamedTuple):
    """A process that holds keys for review."""

    name: str
    address: Address
    decides: bool  # whether it supports --offer and --forget; a duplicate can only export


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
    found = survey(shell.connection)
    holders = [one for one in _holders(shell, found) if node in ("", one.name)]
    if offer or forget:
        return _decide(shell, holders, "offer" if offer else "forget")
    return _print(shell, holders, found.ring.partitions)


def _holders(shell: Shell, found: Survey) -> list[Holder]:
    """Find the processes that hold keys for review, including those named in the URL."""
    holders = {
        address: Holder(name, _at(address), True) for name, (_, address) in found.set_aside.items()
    }
    for address, answer in shell.connection.transport.status(
        shell.connection.seeds(), reports.STATUS, shell.connection.query_timeout
    ).items():
        if answer.get("set_aside") and not answer.get("duplicate_of"):
            holders.setdefault(address, Holder(answer["node"], _at(address), True))
    for address, answer in found.others.items():
        if answer.get("taken_alone"):
            holders[address] = Holder(answer["node"], _at(address), False)
    return list(holders.values())


def _at(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return Address(host, int(port))


# --- listing --------------------------------------------------------------------------------------


def _print(shell: Shell, holders: list[Holder], partitions: int) -> int:
    from dynamo.bulk.records import line_of

    rows = heapq.merge(*(_rows(shell, one, partitions) for one in holders), key=lambda it: it[0])
    keys = deletes = 0
    for _, same in groupby(rows, key=lambda it: it[0]):
        told = [row for _, row in same]
        deletes += any(row["deleted"] for row in told)
        ends_ms = {b64decode(payload): end for row in told for payload, end in row["values"]}
        if ends_ms:
            keys += 1
            full = bytes.fromhex(told[0]["key"])
            sys.stdout.buffer.write(line_of(full, list(ends_ms), b"", list(ends_ms.values())))
    sys.stdout.buffer.flush()
    if not keys and not deletes:
        shell.say("No keys are set aside.")
        return exits.ABSENT
    also = f"; skipped the tombstones of {plural(deletes, 'key')}" if deletes else ""
    shell.say(f"{plural(keys, 'key')}{also}.")
    return exits.OK


def _rows(
    shell: Shell, holder: Holder, partitions: int
) -> Iterator[tuple[bytes, reports.AsideRow]]:
    """Storage key and row, in the order of the ring."""
    name, after, more = holder.name, "", True
    while more:
        asked = shell.connection.transport.status(
            {name: holder.address}, reports.ASIDE.about(after), shell.connection.query_timeout
        )
        answer = asked.get(name)
        if answer is None or "rows" not in answer:
            raise Refused(
                f"{name} did not respond within {shell.connection.query_timeout:g} s: try again"
            )
        for row in answer["rows"]:
            yield storage_key(bytes.fromhex(row["key"]), partitions), row
        after = answer["next"]
        more = bool(after)


# --- deciding -------------------------------------------------------------------------------------


def _decide(shell: Shell, holders: list[Holder], what: str) -> int:
    """Tell each holder to offer or purge its keys, and report the counts."""
    done: dict[str, int] = {}
    for holder in holders:
        if not holder.decides:
            shell.say(
                f"{holder.name} at {holder.address} is a duplicate process and can only "
                "export its keys: "
                f"{suggest.command('aside', url=f'dynamo://{holder.address}')} > taken.jsonl"
            )
            continue
        more = True
        while more:
            told = change(
                shell, Contact(holder.name, holder.address), reports.CHANGE_ASIDE, {"do": what}
            )
            done[holder.name] = done.get(holder.name, 0) + told["keys"]
            more = told["more"]
    if shell.json:
        shell.emit({"done": what, "keys": done})
    elif done:
        how = "queued for handoff to the ring" if what == "offer" else "purged"
        for name, keys in done.items():
            shell.print(f"{name}: {plural(keys, 'key')} {how}.")
    else:
        shell.say("No keys are set aside.")
    return exits.OK if done else exits.ABSENT
