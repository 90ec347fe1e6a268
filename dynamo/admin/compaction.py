"""Compacts the store of a running node."""

from __future__ import annotations

import time

from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.client.errors import DynamoError
from dynamo.core.base import reports
from dynamo.net.addresses import Address

POLL_S = 0.2
ATTEMPTS = 3


def compact_node(
    connection: AdminConnection, name: str, address: Address, progress: ProgressCallback
) -> tuple[int | None, int | None]:
    """Compact one node, and return its size on disk before and after; None if it is in memory."""

    def request(query: reports.Query[reports.Compaction]) -> reports.Compaction:
        for _ in range(ATTEMPTS):
            replies = connection.transport.status({name: address}, query, connection.query_timeout)
            if name in replies:
                return replies[name]
        raise DynamoError(connection.explained(name, "the node is not responding"))

    first = state = request(reports.COMPACT)
    while state["running"]:
        time.sleep(POLL_S)
        state = request(reports.COMPACTION)
        progress(ProgressReport("bytes on disk", state["disk_bytes"] or 0, None))
    if first["running"] and state["finished"] <= first["finished"]:
        raise DynamoError("the node restarted")
    if state["error"]:
        raise DynamoError(state["error"])
    return first["disk_bytes"], state["disk_bytes"]
