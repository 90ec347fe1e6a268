"""`dynamo node compact`: reclaim the disk space of deleted and overwritten values."""

from __future__ import annotations

import time

from dynamo.admin.changes import check_member
from dynamo.admin.compaction import compact_node
from dynamo.admin.progress import ProgressReport
from dynamo.admin.transport import Denied
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import duration_text, size_text
from dynamo.net.addresses import Address

SAY_EVERY_S = 5.0


def compact(shell: Shell, names: tuple[str, ...]) -> int:
    """Compact the named nodes, or all of them, and return the exit code."""
    nodes = shell.connection.nodes()
    for name in names:
        check_member(nodes, name)
    compacted, failed = {}, {}
    for name in names or nodes:
        try:
            before, after = _compact(shell, name, nodes[name])
        except Denied:
            raise
        except DynamoError as error:
            failed[name] = str(error)
            shell.notify(f"{name}: compaction failed: {error}")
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
    began = reported_at = time.monotonic()

    def show_progress(report: ProgressReport) -> None:
        nonlocal reported_at
        if (now := time.monotonic()) - reported_at >= SAY_EVERY_S:
            reported_at, size = now, size_text(report.done)
            shell.notify(f"  {name}: compacting for {duration_text(now - began)}, {size} on disk")

    return compact_node(shell.connection, name, address, show_progress)
