"""Lists, restores and purges the keys that nodes have quarantined for operator review.

Several nodes may hold the same key. Rows arrive in ring order and are merged as a stream, with only
one page per node in memory.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from dynamo.admin.changes import ContactNode, send_change
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused
from dynamo.admin.survey import Survey
from dynamo.core.base import reports
from dynamo.core.cluster.ring import storage_key
from dynamo.net.addresses import Address


class KeyHolder(NamedTuple):
    """A process that holds quarantined keys. A duplicate process can only export them."""

    name: str
    address: Address
    is_duplicate: bool = False


def find_holders(connection: AdminConnection, survey: Survey) -> list[KeyHolder]:
    """Find the processes that hold quarantined keys, including those named in the URL."""
    holders = {
        address: KeyHolder(name, _parse_address(address))
        for name, (_, address) in survey.set_aside.items()
    }
    silent = [survey.ring.nodes[name] for name in survey.silent]
    seeds = {text: seed for text, seed in connection.seeds().items() if seed not in silent}
    statuses = connection.transport.status(seeds, reports.STATUS, connection.query_timeout)
    for address, status in statuses.items():
        if status.get("set_aside") and not status.get("duplicate_of"):
            holders.setdefault(address, KeyHolder(status["node"], seeds[address]))
    for address, status in survey.duplicate_replies.items():
        if status.get("taken_alone"):
            holders[address] = KeyHolder(status["node"], _parse_address(address), True)
    return list(holders.values())


def _parse_address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return Address(host, int(port))


def rows_by_key(
    connection: AdminConnection, holders: list[KeyHolder], partitions: int
) -> Iterator[list[reports.AsideRow]]:
    """Yield the holders' rows for each quarantined key, in ring order."""

    def position(row: reports.AsideRow) -> bytes:
        return storage_key(bytes.fromhex(row["key"]), partitions)

    merged = heapq.merge(*(_rows(connection, holder) for holder in holders), key=position)
    for _, rows in groupby(merged, key=position):
        yield list(rows)


def _rows(connection: AdminConnection, holder: KeyHolder) -> Iterator[reports.AsideRow]:
    name, timeout = holder.name, connection.query_timeout
    cursor, more = "", True
    while more:
        query = reports.ASIDE.about(cursor)
        page = connection.transport.status({name: holder.address}, query, timeout).get(name)
        if page is None or "rows" not in page:
            raise Refused(
                f"{name} did not respond within {timeout:g} s: try again", code="node_down"
            )
        yield from page["rows"]
        cursor = page["next"]
        more = bool(cursor)


def release_keys(connection: AdminConnection, holder: KeyHolder, action: str) -> int:
    """Make a holder "offer" its keys to the ring or "forget" them, and return their number."""
    contact = ContactNode(holder.name, holder.address)
    keys, more = 0, True
    while more:
        batch = send_change(connection, contact, reports.CHANGE_ASIDE, {"do": action})
        keys += batch["keys"]
        more = batch["more"]
    return keys
