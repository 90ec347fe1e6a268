"""`dynamo node compact`: reclaim the disk space of deleted and overwritten values."""

from __future__ import annotations

import time

from dynamo.admin.errors import Refused
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import duration_text, join_words, size_text
from dynamo.core.base import reports
from dynamo.net.addresses import Address

POLL_S, SAY_EVERY_S = 0.2, 5.0
ATTEMPTS = 3


def compact(shell: Shell, names: tuple[str, ...]) -> int:
    """Compact the named nodes, or all of them, and return the exit code."""
    nodes = shell.connection.nodes()
    if unknown := [name for name in names if name not in nodes]:
        raise Refused(f"there is no member {unknown[0]!r}; members: {join_words(nodes)}")
    compacted, failed = {}, {}
    for name in names or nodes:
        try:
            before, after = _compact(shell, name, nodes[name])
        except DynamoError as error:
            failed[name] = str(error)
            shell.say(f"{name}: compaction failed: {error}")
            continue
        compacted[name] = {"bytes_before": before, "bytes_after": after}
        if shell.json:
            continue
        if before is None or after is None:
            shell.print(f"{name}: nothing to compact, because its data is in memory")
        else:
            shell.print(f"{name}: compacted from {size_text(before)} to {size_text(after)}")
    if shell.json:
        shell.emit({"nodes": compacted, "failed": failed})
    return exits.FAILED if failed else exits.OK


def _compact(shell: Shell, name: str, address: Address) -> tuple[int | None, int | None]:
    """Compact one node, and return its size on disk before and after."""

    def ask(query: reports.Query[reports.Compaction]) -> reports.Compaction:
        for _ in range(ATTEMPTS):
            answers = shell.connection.transport.status(
                {name: address}, query, shell.connection.query_timeout
            )
            if answers.get(name):
                return answers[name]
            if answers:
                raise DynamoError("the node runs a version before 0.4.0")
        raise DynamoError("the node is not responding")

    first = state = ask(reports.COMPACT)
    began = said = time.monotonic()
    while state["running"]:
        time.sleep(POLL_S)
        state = ask(reports.COMPACTION)
        if (now := time.monotonic()) - said >= SAY_EVERY_S:
            said, size = now, size_text(state["disk_bytes"] or 0)
            shell.say(f"  {name}: compacting for {duration_text(now - began)}, {size} on disk")
    if first["running"] and state["finished"] <= first["finished"]:
        raise DynamoError("the node restarted")
    if state["error"]:
        raise DynamoError(state["error"])
    return first["disk_bytes"], state["disk_bytes"]
