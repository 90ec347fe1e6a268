"""Merging the quarantined keys of several nodes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from dynamo.admin.quarantine import KeyHolder, rows_by_key
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.net.addresses import Address


def test_rows_of_several_holders_are_paged_and_grouped_by_key() -> None:
    keys = sorted((full_key(b"b", b"%d" % x) for x in range(3)), key=lambda x: storage_key(x, 8))
    held = {"n1": [keys[0], keys[2]], "n2": [keys[1], keys[2]]}

    def status(nodes: dict[str, Address], query: str, timeout: float) -> dict[str, Any]:
        (name,) = nodes
        page = int(query.removeprefix("aside ") or 0)
        return {name: {"rows": [{"key": held[name][page].hex()}], "next": "" if page else "1"}}

    connection: Any = SimpleNamespace(transport=SimpleNamespace(status=status), query_timeout=1)
    holders = [KeyHolder(name, Address("127.0.0.1", 1)) for name in held]
    groups = rows_by_key(connection, holders, 8)
    assert [[bytes.fromhex(row["key"]) for row in rows] for rows in groups] == [
        [keys[0]],
        [keys[1]],
        [keys[2], keys[2]],
    ]
